"""The guest as the machine of an operator who has installed wesher's systemd units.

Units and users are installed as a package does it. Only the paths of the programs and the time for a start differ. The
guest has a network port in the lab.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any, Final

from tests.lab import Daemon, Lab, until
from tests.lab.mesh import CLUSTER_KEY_TEXT
from tests.lab.until import bound

SHIPPED: Final = Path(__file__).parent.parent.parent / "dist" / "systemd"
UNITS: Final = Path("/run/systemd/system")
BIN: Final = "/usr/local/bin"
ADDRESS: Final = "192.168.77.100"
AGENT, HELPER, SOCKET = "wesher.service", "wesher-privhelper.service", "wesher-privhelper.socket"

START_LIMIT_S: Final = bound(12)
"""The units allow as little as 30 s for a start, which is too little for an emulated machine that is busy."""


def run(*command: str, check: bool = True) -> str:
    """Run a command, and return its output. If it fails, raise AssertionError with the journal."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=bound(15))
    if check and done.returncode != 0:
        raise AssertionError(f"{command}: {done.returncode}: {done.stdout}{done.stderr}{journal()[-6000:]}")
    return done.stdout


def journal(*units: str) -> str:
    """Return the log of these units and systemd's messages about them. Without units, return the whole log."""
    chosen = [f"--unit={unit}" for unit in units]
    return subprocess.run(
        ["journalctl", "--no-pager", "--boot", *chosen], capture_output=True, text=True, check=True, timeout=60
    ).stdout


def warnings(unit: str) -> list[str]:
    """Return the warnings of this unit, by the priority in the journal."""
    found = run("journalctl", "--no-pager", "--boot", "--output=cat", "--priority=warning..warning", f"--unit={unit}")
    return found.splitlines()


def install() -> None:
    """Install the units and the users."""
    for script in ("await-mounts", "guard-rules"):
        Path("/run", script).write_text((SHIPPED / script).read_text().replace("/usr/bin/wesher", f"{BIN}/wesher"))
    for unit in sorted([*SHIPPED.glob("*.service"), *SHIPPED.glob("*.socket")]):
        text = unit.read_text().replace("/usr/bin/wesher", f"{BIN}/wesher")
        text = text.replace("/usr/lib/wesher/", "/run/")
        text = re.sub(r"(?m)^TimeoutStartSec=.*\n", "", text)
        text = text.replace("[Service]\n", f"[Service]\nTimeoutStartSec={START_LIMIT_S:g}\n")
        (UNITS / unit.name).write_text(text)
    run("systemd-sysusers", str(SHIPPED / "sysusers.conf"))
    run("systemd-tmpfiles", "--create", str(SHIPPED / "tmpfiles.conf"))
    run("systemctl", "daemon-reload")


def configure(name: str = "wesher", **variables: object) -> None:
    """Write `/etc/default/wesher`, and the lab's cluster key to the place from which the agent's unit reads it."""
    lines = [f"WESHER_{variable.upper()}={value}\n" for variable, value in variables.items()]
    Path("/etc/default").mkdir(exist_ok=True)
    Path(f"/etc/default/{name}").write_text("".join(lines))
    store = Path("/etc/credstore")
    store.mkdir(mode=0o700, exist_ok=True)
    (store / f"{name}.cluster-key").write_text(CLUSTER_KEY_TEXT)
    (store / f"{name}.cluster-key").chmod(0o600)


def install_drop_in(unit: str, name: str) -> None:
    """Install one of the shipped drop-ins for `unit`, as its first lines explain."""
    directory = UNITS / f"{unit}.d"
    directory.mkdir(exist_ok=True)
    (directory / name).write_text((SHIPPED / "drop-ins" / name).read_text())
    run("systemctl", "daemon-reload")


def connect_to_lab(lab: Lab) -> None:
    """Connect this machine to the lab's network, until the lab ends."""
    run("ip", "link", "add", "lan0", "type", "veth", "peer", "name", "machine", "netns", str(lab.lan.pid))
    lab.lan.ip("link set dev machine master lan up")
    run("ip", "address", "add", f"{ADDRESS}/24", "dev", "lan0")
    run("ip", "link", "set", "lan0", "up")


def main_pid(unit: str) -> int:
    """Return the pid of the service, or 0 if it does not run."""
    return int(get_property(unit, "MainPID"))


def get_property(unit: str, what: str) -> str:
    """Return a property of the unit."""
    return run("systemctl", "show", "--property", what, "--value", unit).strip()


def is_active(unit: str) -> bool:
    """Return whether the unit has started completely."""
    return get_property(unit, "ActiveState") == "active"


def wesher(*arguments: str, check: bool = True) -> str:
    """Run a command of wesher on this machine."""
    return run(f"{BIN}/wesher", *arguments, check=check)


def status(*arguments: str) -> dict[str, Any]:
    """Return the answer of `wesher status --json` on this machine."""
    answer = json.loads(wesher("status", "--json", *arguments))
    assert isinstance(answer, dict)
    return answer


def public_key(interface: str = "wgoverlay") -> str:
    """Return the public key of the device."""
    return run("wg", "show", interface, "public-key").strip()


def can_ping(name: str) -> bool:
    """Return whether this host name answers a ping."""
    return subprocess.run(["ping", "-n", "-c1", "-W1", name], capture_output=True, check=False).returncode == 0


def start_program(*argv: str) -> Daemon:
    """Start a program on this machine, in the same way as in a node of the lab."""
    return Daemon(["nsenter", f"--target={os.getpid()}", "--pid", "--net", "--"], argv, {})


def stop(*units: str) -> None:
    """Stop these units, and check that their interfaces are gone."""
    run("systemctl", "stop", *units)
    until(lambda: "wgoverlay" not in os.listdir("/sys/class/net"), 5, "the link is gone")
