"""Fixtures that run the command line in this process. `wesher check` runs on a host with a known name and address, and
the other commands ask a daemon."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace

import pytest

from wesher.admin.readiness import start
from wesher.agent.address import advertised
from wesher.cli import main as cli
from wesher.common.address import lookup
from wesher.common.host.addresses import InterfaceAddress
from wesher.common.wording.advice import Setup, update_setup
from wesher.launcher import plan

Run = Callable[..., tuple[int, str, str]]
GetFindings = Callable[..., list[tuple[str, str]]]


@pytest.fixture(autouse=True)
def by_hand(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Each test starts with the fixes for a wesher that is run by hand, on a host with sudo."""
    monkeypatch.setattr(cli, "_is_sudo_installed", lambda: True)
    yield
    update_setup(**asdict(Setup()))


def set_addresses(monkeypatch: pytest.MonkeyPatch, *found: InterfaceAddress) -> None:
    """Give this host only these addresses, and no default route."""
    ours = [entry.address for entry in found]
    monkeypatch.setattr(plan, "find_guest_interfaces", dict)
    reader = SimpleNamespace(read=lambda: list(found), close=lambda: None)
    for module in (plan, start):
        monkeypatch.setattr(module, "InterfaceReader", lambda *_: reader)
    monkeypatch.setattr(plan, "find_default_route_sources", list)
    monkeypatch.setattr(lookup, "find_default_route_sources", list)
    monkeypatch.setattr(lookup, "find_source_address", lambda _: None)
    monkeypatch.setattr(advertised, "is_of_this_host", ours.__contains__)


@pytest.fixture
def directory() -> Iterator[Path]:
    """Make a directory that every user may enter."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chmod(path, 0o755)
        yield Path(path)


@pytest.fixture
def run(directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `wesher check` on a host named node-a with one private address. It returns the exit
    status, stdout and stderr."""
    monkeypatch.setattr(plan.socket, "gethostname", lambda: "node-a")
    address = InterfaceAddress("eth0", IPv4Address("192.168.1.10"), 24)
    set_addresses(monkeypatch, address)
    if os.geteuid() == 0:  # in a container, it lacks capabilities that a start needs, but a check doesn't
        monkeypatch.setattr(plan, "has_capability", lambda _: True)
    (directory / "hosts").write_text("127.0.0.1 localhost\n192.0.2.9 printer\n")

    def run(*arguments: str, env: Mapping[str, str] | None = None) -> tuple[int, str, str]:
        for name in [name for name in os.environ if name.startswith("WESHER_")]:
            monkeypatch.delenv(name)
        ours = {"STATE_DIR": "state", "RUNTIME_DIR": "run", "HOSTS_FILE": "hosts"}
        ours = {f"WESHER_{name}": str(directory / file) for name, file in ours.items()}
        if os.geteuid() == 0:
            ours["WESHER_USER"] = "64001:64002"
        for name, value in (ours | dict(env or {})).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(sys, "argv", ["wesher", "check", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        code = caught.value.code
        out, err = capsys.readouterr()
        return (code if isinstance(code, int) else 0), out, err

    return run


@pytest.fixture
def get_findings(run: Run) -> GetFindings:
    """Return a function that runs a check, and returns the levels and texts of its findings about one subject."""

    def get_findings(subject: str, *arguments: str, env: Mapping[str, str] | None = None) -> list[tuple[str, str]]:
        code, out, err = run("--json", *arguments, env=env)
        findings = json.loads(out)["findings"]
        assert err == ""
        assert code == (4 if any(finding["level"] == "error" for finding in findings) else 0)
        return [(finding["level"], finding["text"]) for finding in findings if finding["what"] == subject]

    return get_findings


@pytest.fixture
def helper(directory: Path) -> Iterator[socket.socket]:
    """Return the listening socket of a helper. Every user may connect to it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as listener:
        listener.bind(str(directory / "helper.sock"))
        os.chmod(directory / "helper.sock", 0o666)
        listener.listen()
        yield listener


@pytest.fixture
def ask_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `wesher` and asks the daemon in tmp_path. It returns the exit status, stdout and
    stderr."""
    for name in [name for name in os.environ if name.startswith("WESHER_")]:
        monkeypatch.delenv(name)

    def run(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setenv("WESHER_RUNTIME_DIR", str(tmp_path))
        monkeypatch.setattr(sys, "argv", ["wesher", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        code = caught.value.code
        out, err = capsys.readouterr()
        return (code if isinstance(code, int) else 0), out, err

    return run


def subprocess_run(*arguments: str, **env: str) -> tuple[int, str, str]:
    """Run `python -m wesher` in a new process, as a user does. No test gets as far as a launch."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("WESHER_")}
    done = subprocess.run(
        [sys.executable, "-m", "wesher", *arguments],
        env=clean | env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        cwd=Path(__file__).parents[2],
    )
    return done.returncode, done.stdout, done.stderr
