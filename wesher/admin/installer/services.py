"""Restart wesher's services after an upgrade, and stop them for good before an uninstall."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from wesher.admin.installer.layout import CURRENT
from wesher.admin.settings.service import STOP_TIMEOUT_S, kill_if_stopping
from wesher.common.config.changes import check_settings
from wesher.common.host.files import read_text
from wesher.common.host.programs import ProgramResult, find_program, run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import NoUnit, has_systemd, is_unbooted_image, read_service, show_unit

_AGENT: Final = re.compile(r"wesher(@.+)?\.service")
_HELPERS: Final = ("wesher-privhelper*",)
_OTHERS: Final = (
    "wesher@*",
    "wesher-wireguard-go*",
    "wesher-443*",
    "wesher-block*",
    "wesher-egress*",
    "wesher-hosts*",
    "wesher-mounts*",
    "wesher-rules*",
    "wesher-gateway*",
    "wesher-names*",
    "wg-quick@wesher-guests.*",
)


def find_running() -> dict[str, str]:
    """Map each service that is running a release's Python to the directory of that release."""
    return {unit: release for unit, (release, _) in _find_pythons().items()}


def find_outdated(release: str) -> dict[str, str]:
    """Like `find_running`, for the services that run anything but the present files of `release`.

    Asking the processes means that a second run finishes what an interrupted one began. It also leaves out a Go wesher,
    and wireguard-go, whose restart would interrupt every tunnel.
    """
    current = os.path.realpath(f"{release}/bin/python")
    return {unit: directory for unit, (directory, path) in _find_pythons().items() if path != current}


def _find_pythons() -> dict[str, tuple[str, str]]:
    """Map services to their release and their program. A hostile agent can hide its program by exiting only its main
    thread, and then counts as an outdated process of the current release."""
    python = re.compile(rf"({re.escape(os.path.realpath(ROOT))}/[^/]+)/bin/python( \(deleted\))?")
    pythons = {}
    for unit in _list_active("wesher*.service"):
        pid = _show(unit, "MainPID")
        path = _find_running_program(pid)
        if found := python.fullmatch(path):
            pythons[unit] = found[1], path
        elif not path and pid != "0" and _AGENT.fullmatch(unit):
            pythons[unit] = os.path.realpath(CURRENT), path
    return pythons


def _find_running_program(pid: str) -> str:
    """A hostile process can rewrite its command line, so that is only used if root lacks CAP_SYS_PTRACE."""
    try:
        return os.readlink(f"/proc/{pid}/exe")
    except OSError:
        path = read_text(f"/proc/{pid}/cmdline").partition("\0")[0]
        return path and os.path.realpath(path)


def find_mistake_in_settings(units: Iterable[str]) -> str:
    """Return why one of the running units would fail to restart, or "". A file may have been edited since the start."""
    for unit in filter(_AGENT.fullmatch, units):
        try:
            check_settings(read_service(unit).variables)
        except NoUnit:
            continue
        except ValueError as error:
            return f"{unit} would not start again ({error}); correct that in {Instance.of_unit(unit).settings_file}"
    return ""


def list_agents() -> list[str]:
    """Return the agents' units that are running, or that systemd is trying to start."""
    return [*filter(_AGENT.fullmatch, _list_active("wesher*.service"))]


def identify_starts(units: Iterable[str]) -> dict[str, str]:
    """Return a text for each unit that changes whenever it restarts, and is empty while it isn't active."""
    shown = {unit: show_unit(unit, "ActiveState", "InvocationID") for unit in units}
    return {unit: now["InvocationID"] if now["ActiveState"] == "active" else "" for unit, now in shown.items()}


def is_in_use() -> bool:
    """Return whether an agent is running, or will be after the next boot."""
    links = (link.name for link in Path("/etc/systemd/system").glob("*.wants/wesher*.service"))
    return any(_AGENT.fullmatch(unit) for unit in (*links, *_list_active("wesher*")))


def restart(units: list[str]) -> list[str]:
    """Restart the units together, so that each helper hands its tunnels to the next. Return those that failed."""
    with suppress(TimeoutError):
        if not units or _run_jobs("restart", units).returncode == 0:
            return []
    return [unit for unit in units if _show(unit, "ActiveState") != "active"]


def _run_jobs(verb: Literal["restart", "stop"], units: list[str]) -> ProgramResult:
    """Run systemctl, and kill any agent that holds it up. Raises TimeoutError."""
    with suppress(TimeoutError):
        return run_program("systemctl", verb, *units, timeout_s=STOP_TIMEOUT_S)
    for agent in list_agents():
        kill_if_stopping(agent)
    return run_program("systemctl", "start" if verb == "restart" else verb, *units)  # joins the jobs that are left


def stop_everything() -> None:
    """Leave every mesh, disable the units, and undo what outlives them: forwarding rules and blocked routes. Raises
    UserError if a service won't stop."""
    if has_systemd():
        _leave_every_mesh()  # after a mere stop, the other nodes would hold this node's name
        # take-over.sh may just have given the name wesher.service back to a Go wesher.
        is_ours = "--helper-socket" in read_text(_show("wesher.service", "FragmentPath") or os.devnull)
        others = (*_OTHERS, "wesher.service") if is_ours else _OTHERS
        for patterns in (_HELPERS, others):  # helpers first, because their agents then leave the mesh
            if (units := _list_active(*patterns)) and (done := _run_jobs("stop", units)).returncode != 0:
                raise UserError(f"cannot stop wesher's services: {done.stderr.strip()}")
        for pattern in (*_HELPERS, *others):
            run_program("systemctl", "reset-failed", pattern)
            for link in Path("/etc/systemd/system").glob(f"*.wants/{pattern}"):
                run_program("systemctl", "disable", link.name)
    elif is_unbooted_image():
        for pattern in (*_HELPERS, *_OTHERS, "wesher.service"):
            for link in Path("/etc/systemd/system").glob(f"*.wants/{pattern}"):
                link.unlink()
    if os.path.exists("/sys/class/net/wesher-guests") and find_program("wg-quick"):
        run_program("wg-quick", "down", "wesher-guests")
    if os.path.isdir("/run/wesher.gateway"):
        _run_wesher("gateway", "--remove")
    _leave_every_mesh()  # no helper can start and block the addresses again now
    for directory in Path("/var/lib").glob("wesher-priv*"):
        with suppress(OSError):  # it may hold a node key
            directory.rmdir()


def _leave_every_mesh() -> None:
    for record in Path("/var/lib").glob("wesher-priv*/*.blocked"):
        _run_wesher("leave", "--interface", record.stem, WESHER_KEY_DIR=str(record.parent))


def _run_wesher(*arguments: str, **variables: str) -> None:
    run_program(sys.executable, "-I", "-m", "wesher", *arguments, variables=variables)


def _list_active(*patterns: str) -> list[str]:
    states = "--state=active,activating,reloading,deactivating"
    lines = run_program("systemctl", "list-units", "--plain", "--no-legend", "--full", states, *patterns).stdout
    return [line.split()[0] for line in lines.splitlines()]


def _show(unit: str, name: str) -> str:
    return show_unit(unit, name)[name]
