"""Restart wesher's services after an upgrade, and stop them for good before an uninstall."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

from wesher.admin.diagnosis.host.settings_file import find_mistake
from wesher.admin.installer.layout import CURRENT
from wesher.admin.settings.service import STOP_TIMEOUT_S, kill_if_stopping
from wesher.common.host.files import read_text
from wesher.common.host.programs import ProgramResult, find_program, run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import (
    has_systemd,
    is_unbooted_image,
    show_unit,
)

_AGENT: Final = re.compile(r"wesher(@.+)?\.service")
_HELPERS: Final = ("wesher-privhelper*",)
_OTHERS: Final = (
    "wesher@*",
    "wesher-wireguard-go*",
    "wesher-443*",
    "wesher-block*",
    "wesher-domains*",
    "wesher-egress*",
    "wesher-hosts*",
    "wesher-mounts*",
    "wesher-rules*",
    "wesher-settings*",
    "wesher-gateway*",
    "wesher-names*",
    "wesher-connections*",
    "wg-quick@wesher-guests.*",
)


class _Python(NamedTuple):
    """The directory of the `release` that a service runs, and the path of its `program`, or "" if that is hidden."""

    release: str
    program: str


def find_running() -> dict[str, str]:
    """Map each service that is running a release's Python to the directory of that release."""
    return {unit: python.release for unit, python in _find_pythons().items()}


def find_outdated(release: str) -> dict[str, str]:
    """Like `find_running`, for the services that run anything but the present files of `release`.

    Asking the processes means that a second run finishes what an interrupted one began. It also leaves out a Go wesher,
    and wireguard-go, whose restart would interrupt every tunnel.
    """
    current = os.path.realpath(f"{release}/bin/python")
    return {unit: python.release for unit, python in _find_pythons().items() if python.program != current}


def _find_pythons() -> dict[str, _Python]:
    """Map each service that is running a release's Python to that Python."""
    root = re.escape(os.path.realpath(ROOT))
    release = rf"{root}/[^/]+"  # any directory directly under ROOT
    deleted_mark = re.escape(" (deleted)")  # /proc appends this if the file has been deleted or replaced
    python_path = re.compile(f"(?P<release>{release})/bin/python({deleted_mark})?")

    pythons = {}
    for unit in _list_active("wesher*.service"):
        pid = _show(unit, "MainPID")
        has_process = pid != "0"
        program = _find_running_program(pid)
        if match := python_path.fullmatch(program):
            pythons[unit] = _Python(release=match["release"], program=program)
        elif _AGENT.fullmatch(unit) and has_process and not program:
            # The agent is running, but /proc shows no program for it. A hostile agent can cause that by exiting only
            # its main thread. List it anyway, under the current release. Its empty `program` makes `find_outdated`
            # report it, so that it gets restarted.
            pythons[unit] = _Python(release=os.path.realpath(CURRENT), program="")
    return pythons


def _find_running_program(pid: str) -> str:
    """Return the path of a process's program, or "". A hostile process can rewrite its command line, so that is only
    used if /proc/PID/exe can't be read, as when root lacks CAP_SYS_PTRACE."""
    try:
        return os.readlink(f"/proc/{pid}/exe")
    except OSError:
        path = read_text(f"/proc/{pid}/cmdline").partition("\0")[0]
        return os.path.realpath(path) if path else ""


def find_mistake_in_settings(units: Iterable[str]) -> str:
    """Return why one of the running `units`, or an agent that starts at boot, would refuse its settings, or "". A file
    may have been edited since the start, and an older release may have overlooked a mistake."""
    enabled_units = [link.name for link in _find_boot_links("wesher*.service")]
    for unit in filter(_AGENT.fullmatch, dict.fromkeys([*units, *enabled_units])):
        if fault := find_mistake(Instance.of_unit(unit)):
            return f"{unit} would refuse its settings: {fault.values['mistake']}"
    return ""


def list_agents() -> list[str]:
    """Return the agents' units that are running, or that systemd is trying to start."""
    return [unit for unit in _list_active("wesher*.service") if _AGENT.fullmatch(unit)]


def identify_starts(units: Iterable[str]) -> dict[str, str]:
    """Return a text for each unit that changes whenever it restarts, and is empty while it isn't active."""
    starts = {}
    for unit in units:
        properties = show_unit(unit, "ActiveState", "InvocationID")
        starts[unit] = properties["InvocationID"] if properties["ActiveState"] == "active" else ""
    return starts


def is_in_use() -> bool:
    """Return whether an agent is running, or will be after the next boot."""
    enabled = [link.name for link in _find_boot_links("wesher*.service")]
    active = _list_active("wesher*")
    return any(_AGENT.fullmatch(unit) for unit in enabled + active)


def _find_boot_links(pattern: str) -> Iterator[Path]:
    """Return the links by which the units that match `pattern` are enabled."""
    return Path("/etc/systemd/system").glob(f"*.wants/{pattern}")


def restart(units: list[str]) -> list[str]:
    """Restart the units together, so that each helper hands its tunnels to the next. Return those that failed."""
    if not units:
        return []
    with suppress(TimeoutError):
        if _run_jobs("restart", units).returncode == 0:
            return []
    return [unit for unit in units if _show(unit, "ActiveState") != "active"]


def _run_jobs(verb: Literal["restart", "stop"], units: list[str]) -> ProgramResult:
    """Run systemctl, and kill any agent that holds it up. Raises TimeoutError."""
    with suppress(TimeoutError):
        return run_program("systemctl", verb, *units, timeout_s=STOP_TIMEOUT_S)

    for agent in list_agents():
        kill_if_stopping(agent)
    # This joins the jobs that are left. Another `restart` would begin them again.
    joining_verb = "start" if verb == "restart" else verb
    return run_program("systemctl", joining_verb, *units)


def stop_everything() -> None:
    """Leave every mesh, disable the units, and undo what outlives them: forwarding rules and blocked routes. Raises
    UserError if a service won't stop."""
    if has_systemd():
        _leave_every_mesh()  # after a mere stop, the other nodes would keep this node's name reserved
        _stop_and_disable_units()
    elif is_unbooted_image():
        for pattern in (*_HELPERS, *_OTHERS, "wesher.service"):
            for link in _find_boot_links(pattern):
                link.unlink()

    if os.path.exists("/sys/class/net/wesher-guests") and find_program("wg-quick"):
        run_program("wg-quick", "down", "wesher-guests")
    if os.path.isdir("/run/wesher.gateway"):
        _run_wesher("gateway", "--remove")

    # Leaving a mesh also removes the routes that block its addresses. With systemd, this is the second call: between
    # the first one and the disabling of the units, a helper may have started and added those routes again.
    _leave_every_mesh()
    if has_systemd():
        _stop_active(*_OTHERS)  # `wesher gateway` starts its watcher again if it has to leave a table
        run_program("systemctl", "reset-failed", *_HELPERS, *_OTHERS)

        from wesher.launcher.names.domain_handover import forget_all_domains  # noqa: PLC0415 - pyroute2 is slow to import

        forget_all_domains()  # a node that never got into the mesh had nothing to leave

    for directory in (*Path("/var/lib").glob("wesher-priv*"), *Path("/var/lib").glob("wesher.connections*")):
        with suppress(OSError):  # a directory that isn't empty stays, because it may hold a node key or a record
            directory.rmdir()


def _stop_and_disable_units() -> None:
    """Stop wesher's units, clear their failures, and disable them. Raises UserError if one won't stop."""
    # take-over.sh may just have given the name wesher.service back to a Go wesher.
    unit_file = _show("wesher.service", "FragmentPath") or os.devnull
    is_ours = "--helper-socket" in read_text(unit_file)
    other_patterns = (*_OTHERS, "wesher.service") if is_ours else _OTHERS

    _stop_active(*_HELPERS)  # helpers first, because their agents then leave the mesh
    _stop_active(*other_patterns)

    for pattern in (*_HELPERS, *other_patterns):
        run_program("systemctl", "reset-failed", pattern)
        for link in _find_boot_links(pattern):
            run_program("systemctl", "disable", link.name)


def _stop_active(*patterns: str) -> None:
    units = _list_active(*patterns)
    if not units:
        return
    done = _run_jobs("stop", units)
    if done.returncode != 0:
        raise UserError(f"cannot stop wesher's services: {done.stderr.strip()}")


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
