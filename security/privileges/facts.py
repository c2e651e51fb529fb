"""Read all facts of the document from two machines of the lab, one in each layout.

Machines, kernels and ways to start differ, so the document does not show their values. The code compares numbers with
those of this process, and writes `as started` if they are equal. If this kernel lacks a feature or forbids the
question, the fact is None.
"""

from __future__ import annotations

import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Final

from privhelper import sandbox
from security.privileges import questions
from security.privileges.asked import Stopped, cannot_ask, stopped
from security.privileges.calls import PROFILES
from security.privileges.questions import Witness
from tests.lab import Lab, Node, children, until
from tests.lab.backends import USERSPACE
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, HELPER_UID, KEY_FILE, USERS, status
from tests.lab.namespaces import ENV
from tests.lab.processes import all_of, descriptors, proc_status
from tests.lab.split_layout import as_user, start_split
from wesher.common.host.users import is_mdwe_supported
from wesher.launcher.log_process import COMMAND

COLUMNS: Final = ("agent", "warden", "helper", "log process", "wireguard-go")
NOT_THERE: Final = "not there"
SPLIT: Final = "; split: "
Table = dict[str, dict[str, str | None]]
"""The facts by row and by process. None means that this machine cannot show the fact."""

_PR_GET_DUMPABLE: Final = 3
_PR_GET_SECUREBITS: Final = 27
_PR_GET_MDWE: Final = 66

_SETS: Final = {"CapEff": "effective", "CapPrm": "permitted", "CapInh": "inheritable", "CapAmb": "ambient"}
_SECUREBITS: Final = ("NOROOT", "NO_SETUID_FIXUP", "KEEP_CAPS", "NO_CAP_AMBIENT_RAISE")
_LIMITS: Final = {
    "Max open files": "NOFILE",
    "Max processes": "NPROC",
    "Max core file size": "CORE",
    "Max locked memory": "MEMLOCK",
    "Max msgqueue size": "MSGQUEUE",
}
_OWNERS: Final = {AGENT_UID: "wesher", HELPER_UID: "wesher-priv", 0: "root"}
_TUN_FD: Final = 3
_SIGNALLED: Final = dict(zip(COLUMNS, questions.SIGNALLED, strict=False))


@dataclass(frozen=True, slots=True)
class Place:
    """A node, the host pids of the processes in the tables, and those of all processes that they could signal."""

    node: Node
    found: Mapping[str, int]
    signalled: Mapping[str, int]
    strangers: Mapping[int, int]
    """For each uid, one process that is not part of wesher."""

    def seen_by(self, pid: int) -> dict[str, int]:
        """Return the pids as the process `pid` sees them."""
        stranger = self.strangers[int(proc_status(pid)["Uid"].split()[0])]
        inner = {said: _inner(other) for said, other in self.signalled.items()}
        return inner | {questions.STRANGER: _inner(stranger), "a process of root's": 1}


def read(*options: str) -> dict[str, Table]:
    """Start both layouts with `options`. Return every table by its title, with both layouts merged."""
    with _places(options) as (launched, split):
        tables = [_tables(launched), _tables(split)]
        for place in (launched, split):
            assert status(place.node), "a process has come to harm by being asked"
    merged: dict[str, Table] = {}
    for title, table in tables[0].items():
        merged[title] = {row: _merged(cells, tables[1][title][row]) for row, cells in table.items()}
    return merged


def _merged(launched: dict[str, str | None], split: dict[str, str | None]) -> dict[str, str | None]:
    """Merge both layouts. The split layout has no log process, and its wireguard-go belongs to the administrator."""
    cells: dict[str, str | None] = {}
    for name in COLUMNS:
        launched_cell = launched[name]
        split_cell = split.get(name, launched_cell)
        if launched_cell is None or split_cell is None:
            cells[name] = None
        elif split_cell in (launched_cell, NOT_THERE):
            cells[name] = launched_cell
        else:
            cells[name] = launched_cell + SPLIT + split_cell
    return cells


@contextmanager
def _places(options: Sequence[str]) -> Iterator[tuple[Place, Place]]:
    """Start both layouts. The launcher gets a terminal, so that the tables show which process keeps it."""
    with ExitStack() as stack:
        first, second = (stack.enter_context(Lab(1, backend=USERSPACE)).nodes[0] for _ in range(2))
        first.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
        command = f"{wesher_command()} --user {USERS} --cluster-key-file {KEY_FILE} {shlex.join(options)}"
        terminal = first.start_program("script", "--quiet", "--return", "--command", command, "/dev/null")
        split = start_split(second, *options)
        for node in (first, second):
            until(partial(status, node), 15, f"{node.name} is up")
        found = {_name_of(argv): pid for pid, argv in children(terminal.pid).items()}
        services = {"agent": split.agent_pid, "warden": split.pid, "helper": all_of(split)["helper"]}
        yield (
            _place(first, {name: found[name] for name in COLUMNS}),
            _place(second, services, {"wireguard-go": split.wireguard_pid}),
        )


def _place(node: Node, found: Mapping[str, int], besides: Mapping[str, int] = MappingProxyType({})) -> Place:
    strangers = {uid: node.start_program(*as_user(uid), "sleep", "infinity").pid for uid in (AGENT_UID, HELPER_UID)}
    return Place(node, found, {_SIGNALLED[name]: pid for name, pid in {**found, **besides}.items()}, strangers)


def _name_of(argv: list[str]) -> str:
    modules = {"wesher.agent": "agent", "wesher.warden": "warden", "privhelper": "helper", COMMAND[-1]: "log process"}
    return next((name for module, name in modules.items() if module in argv), Path(argv[0]).name)


def _inner(pid: int) -> int:
    return int(proc_status(pid)["NSpid"].split()[-1])


def _tables(place: Place) -> dict[str, Table]:
    found: dict[str, Table] = {}
    for name, pid in place.found.items():
        for title, said in _of_one(place, name, pid).items():
            for row, cell in said.items():
                found.setdefault(title, {}).setdefault(row, {})[name] = cell
    return found


def _of_one(place: Place, name: str, pid: int) -> dict[str, dict[str, str | None]]:
    """Return one process's column of each table."""
    told = _told_by_proc(name, pid)
    if cannot_ask() is not None:
        return {"Processes": told | _asked(None)} | _answers(None, name)
    with stopped(pid) as process:
        witness = Witness(place.node, process, PROFILES.get(name) if _filters(pid) else None, place.seen_by(pid))
        return {"Processes": told | _asked(process)} | _answers(witness, name)


# --- /proc -------------------------------------------------------------------------------------------------------


def _told_by_proc(name: str, pid: int) -> dict[str, str | None]:
    """Return the facts that /proc shows about a process."""
    fields = _read_status_of_threads(pid)
    our_status = proc_status(os.getpid())
    filters = _filters(pid)
    capabilities = {f"capabilities, {said}": _capabilities(fields[field], "") for field, said in _SETS.items()}
    no_new_privs = "yes" if fields["NoNewPrivs"] == "1" else "no"
    session = "its own" if os.getsid(pid) == pid else "as started"
    terminal = "none" if _terminal(pid) == 0 else "the operator's"
    return {
        "uid": _owner(fields["Uid"]),
        "gid": _owner(fields["Gid"]),
        "other groups": fields["Groups"] or "none",
        **capabilities,
        "capabilities, bounding set": _capabilities(fields["CapBnd"], our_status["CapBnd"]),
        "no_new_privs": no_new_privs,
        "seccomp": _describe_seccomp(fields["Seccomp"], filters),
        "session": session,
        "controlling terminal": terminal,
        "limits": _limits(pid),
        "descriptors": _given(pid) if name == "wireguard-go" else _descriptors(pid),
        "environment": _environment(pid),
    }


def _read_status_of_threads(pid: int) -> dict[str, str]:
    """Return the fields of the process's status, each with the values that its threads have."""
    fields = {}
    for key in _status(f"/proc/{pid}"):
        fields[key] = _one({_status(task)[key] for task in _tasks(pid)})
    return fields


def _describe_seccomp(mode: str, filters: int) -> str:
    if filters == 0:
        return "none"
    noun = "filters" if filters > 1 else "filter"
    return f"mode {mode}, {filters} {noun}"


def _filters(pid: int) -> int:
    """Count the process's seccomp filters, without those that this process has too, such as a container's."""
    return int(proc_status(pid)["Seccomp_filters"]) - int(proc_status(os.getpid())["Seccomp_filters"])


def _tasks(pid: int) -> list[str]:
    return [f"/proc/{pid}/task/{task}" for task in os.listdir(f"/proc/{pid}/task")]


def _status(path: str) -> dict[str, str]:
    wanted = ("Uid", "Gid", "Groups", *_SETS, "CapBnd", "NoNewPrivs", "Seccomp", "Seccomp_filters")
    lines = (line.partition(":") for line in Path(f"{path}/status").read_text().splitlines())
    return {name: value.strip() for name, _, value in lines if name in wanted}


def _one(values: set[str]) -> str:
    """Return the value that all threads share. If they differ, return all values, so that the comparison fails."""
    return " or ".join(sorted(values))


def _owner(ids: str) -> str:
    return _one({_OWNERS.get(int(number), number) for number in ids.split()})


def _capabilities(held: str, as_started: str) -> str:
    if held == as_started:
        return "as started"
    bits = [bit for bit in range(64) if int(held, 16) >> bit & 1]
    return ", ".join("CAP_NET_ADMIN" if bit == sandbox.NET_ADMIN else f"capability {bit}" for bit in bits) or "none"


def _terminal(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[4])


def _limits(pid: int) -> str:
    """Return the hard limits. If a soft limit differs from the hard limit, return both."""
    our_limits = _soft_and_hard(os.getpid())
    limits = _soft_and_hard(pid)
    if all(our_limits[name][1] == limits[name][1] for name in limits):
        return "as started"

    by_value: dict[str, list[str]] = {}
    for name, (soft, hard) in limits.items():
        said = hard if soft == hard else f"{soft} of {hard}"
        # The highest number of threads depends on the machine. The table says only whether threads are forbidden.
        by_value.setdefault("as started" if name == "NPROC" and hard != "0" else said, []).append(name)
    return ", ".join(f"{' '.join(names)} {value}" for value, names in by_value.items())


def _soft_and_hard(pid: int) -> dict[str, tuple[str, str]]:
    found = {}
    for line in Path(f"/proc/{pid}/limits").read_text().splitlines():
        limit, soft, hard = re.split(r"\s{2,}", line)[:3]
        if limit in _LIMITS:
            found[_LIMITS[limit]] = (soft, hard)
    return {name: found[name] for name in _LIMITS.values()}


def _descriptors(pid: int) -> str:
    """Count the descriptors by kind. Read until two counts agree, because a status request opens one for a moment."""
    looks: list[Counter[str]] = [descriptors(pid)]

    def agree() -> bool:
        looks.append(descriptors(pid))
        return looks[-1] == looks[-2]

    until(agree, 5, "descriptors are at rest")
    kinds = Counter[str]()
    for kind, number in looks[-1].items():
        kinds["operator's output" if kind == "output" or kind.startswith("/dev/pts/") else kind] += number
    return ", ".join(kind if number == 1 else f"{kind} ({number})" for kind, number in sorted(kinds.items()))


def _given(pid: int) -> str:
    """Return the descriptors that wireguard-go gets at its start. The number of the others depends on its release."""
    words = {"pipe": "pipe", "/dev/net/tun": "TUN"}
    targets = [os.readlink(f"/proc/{pid}/fd/{fd}").partition(":[")[0] for fd in range(_TUN_FD + 1)]
    listener = ["UAPI listener"] if descriptors(pid)["unix"] else []
    return ", ".join([*(words.get(target, target) for target in targets), *listener]) + "; opens its own"


def _environment(pid: int) -> str:
    entries = Path(f"/proc/{pid}/environ").read_bytes().decode().split("\0")
    names = {entry.partition("=")[0] for entry in entries if entry}
    return "as started" if names >= set(ENV) else " ".join(sorted(names))


# --- asked -------------------------------------------------------------------------------------------------------


def _asked(process: Stopped | None) -> dict[str, str | None]:
    """Return the facts that only prctl(2) shows."""

    def of(option: int, say: Callable[[int], str], *, there: bool = True) -> str | None:
        if process is None or not there:
            return None
        return say(process.call("prctl", option, 0, 0, 0, 0))

    def say_flag(answer: int) -> str:
        return "no" if answer == 0 else "yes"

    has_mdwe = is_mdwe_supported()
    return {
        "securebits": of(_PR_GET_SECUREBITS, _securebits),
        "dumpable": of(_PR_GET_DUMPABLE, say_flag),
        "MDWE": of(_PR_GET_MDWE, say_flag, there=has_mdwe),
    }


def _securebits(bits: int) -> str:
    there = [name for index, name in enumerate(_SECUREBITS) if bits >> 2 * index & 1]
    locked = [name for index, name in enumerate(_SECUREBITS) if bits >> 2 * index + 1 & 1]

    parts = []
    if there:
        parts.append(" ".join(there))
    if len(locked) == len(_SECUREBITS):
        parts.append("all locked")
    elif locked:
        parts.append(f"locked: {' '.join(locked)}")
    return ", ".join(parts) or "none"


def _answers(witness: Witness | None, name: str) -> dict[str, dict[str, str | None]]:
    return {
        title: {said: _answer(witness, name, title, said) for said in table}
        for title, table in questions.TABLES.items()
    }


def _answer(witness: Witness | None, name: str, title: str, said: str) -> str | None:
    other = said.removeprefix("signal ")
    if other == _SIGNALLED[name]:
        return "itself"
    if witness is None or (name in PROFILES and not questions.can_be_denied(title, said)):
        return None
    if other in _SIGNALLED.values() and other not in witness.others:
        return NOT_THERE
    return questions.ask(witness, questions.TABLES[title][said])
