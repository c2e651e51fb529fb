"""The preflight waits for what ends by itself, and names the cause of what does not."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.unit.default_options import DEFAULTS
from wesher.launcher import preflight
from wesher.launcher.preflight import Preflight
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import backend
from wesher.launcher.wireguard.backend import make_no_wireguard_error

USE_PORT = "import socket, sys; s = socket.socket(2, 2); s.bind(('', 0)); print(s.getsockname()[1]); sys.stdin.read()"


@pytest.fixture
def ending(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a program with the name of wireguard-go, which uses a UDP port until its input ends."""
    program = tmp_path / "wireguard-go"
    program.write_text(f"#!{sys.executable} -u\n{USE_PORT}\n")
    program.chmod(0o755)
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


def test_a_start_waits_for_the_wireguard_go_of_an_earlier_run(
    ending: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It uses the port until it has ended. Another port would not help, because all nodes have the same one."""
    assert ending.stdout is not None
    port = int(ending.stdout.readline())
    with closing(Preflight(replace(DEFAULTS, wireguard_port=port))) as checks:
        with pytest.raises(LaunchError, match="Address already in use; stop the program shown by"):
            checks.check_port()
        monkeypatch.setattr(preflight.time, "sleep", lambda _: ending.communicate())
        checks.check_port(preflight.EXIT_TIMEOUT_S)


def test_another_program_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight.wireguard_go, "is_any_running", lambda: False)
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("", 0))
        pinned = replace(DEFAULTS, wireguard_port=taken.getsockname()[1])
        with closing(Preflight(pinned)) as checks, pytest.raises(LaunchError, match="Address already in use"):
            checks.check_port(float("inf"))


@pytest.mark.parametrize(
    ("installed", "remedy"), [([], "modprobe"), ([os.uname().release], "modprobe"), (["0.0-new"], "reboot")]
)
def test_after_an_upgrade_of_the_kernel_the_remedy_is_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, installed: list[str], remedy: str
) -> None:
    """The modules of the running kernel are gone. A container often has no modules at all."""
    monkeypatch.setattr(backend, "_MODULES", str(tmp_path))
    for release in installed:
        (tmp_path / release).mkdir()
    assert remedy in str(make_no_wireguard_error("auto", "wgoverlay"))
