"""`privileges.md`: the tables, and the words between them."""

from __future__ import annotations

from typing import Final

from security.privileges import REWRITE, calls
from security.privileges.facts import COLUMNS, SPLIT, Table
from security.privileges.questions import NO, ONLY_SECCOMP

_HEAD: Final = f"""\
# Privileges of each process

`{REWRITE}` wrote this page from running processes, as root in the lab of the tests. Do not edit it.
`tests/e2e/test_privileges.py` reads the processes again, and fails if the page differs.

- [SECURITY.md](../SECURITY.md) says what an attacker can do with these privileges.
- [Processes](../docs/internals/processes.md) says what each descriptor is for.

The tables show wesher as one command, started by root, with `--sandbox strict` and wireguard-go.

| value | meaning |
|---|---|
| `split:` | The value for two services, if it differs. They have no log process and no wireguard-go of their own. |
| `wesher`, `wesher-priv` | the two users of `--user` |
| `as started` | The process has what its parent had, such as a shell or a service manager. |

If the kernel has WireGuard, there is no wireguard-go.
"""

_WORDS: Final = {
    "Processes": """\
- **MDWE** forbids memory that is writable and executable. It needs Linux 6.3. If the kernel lacks it, the log says so.
- **Limits:** if the limit for descriptors is lower already, it stays. wireguard-go needs threads.
- **Two services:** the agent starts without a capability. So it can neither empty its bounding set nor set securebits.
  With no_new_privs, the bounding set gives it nothing.""",
    "Files": """\
In this table and the next ones, each process tried the action, and `yes` or `no` is the result. `seccomp` means that
the filter prevents the action, and that on some kernels nothing else does.

Landlock allows these actions, if uid and mode of the file allow them too:

- The agent reads `/etc` and the real directory of `resolv.conf`. It reads, writes, makes, renames and removes plain
  files in its state directory. In its runtime directory it can only remove files. With `--routes`, it also reads the
  verdicts in `/run/wesher.gateway`.
- wireguard-go reads and executes its program and libraries. It reads five files that Go and the C library need.
- The log process reads and executes programs and libraries.
- The helper can open no file.

Landlock does not restrict stat(2). So agent and wireguard-go see which files exist, as far as their users may.""",
    "Network": """\
Landlock allows only the agent to connect by TCP: to the cluster port, the ports of `--join` and `--routes`, and 53.
Before Linux 6.7, landlock does not restrict TCP, so the agent can connect to every port. It never restricts UDP.""",
    "Memory": "",
    "Signals": """\
Only wireguard-go has a system call for signals, and only for its own threads. From Linux 6.12 on, landlock forbids
signals too, except to the helper. Otherwise the kernel would not end wireguard-go when the helper dies.""",
}

_CALLS: Final = """\
## System calls

This table comes from `wesher/launcher/sandbox/profiles.py`. If a row has several values, each is meant.

- `yes`: the kernel carries out the call.
- `killed`: the kernel kills the process (SIGSYS).
- The name of an error: the call fails with this error.
- `0, not done`: the call reports success, and does nothing.

A call or an argument that is not in the table kills the agent and the helper. The log process and wireguard-go get
ENOSYS, because they are programs of other projects. A call number of another architecture kills each process.
"""


def render(tables: dict[str, Table]) -> str:
    """The whole file. Raises ValueError where something could not be seen."""
    if missing := unseen(tables):
        raise ValueError(f"not to be seen on this machine: {', '.join(missing)}")
    parts = [_HEAD]
    for title, table in tables.items():
        parts += [f"## {title}\n", *([_WORDS[title] + "\n"] if _WORDS[title] else []), _markdown(table)]
    return "\n".join([*parts, _CALLS, *calls.table(), ""])


def unseen(tables: dict[str, Table]) -> list[str]:
    """Of what there is a row and no knowledge."""
    return [row for table in tables.values() for row, cells in table.items() if None in cells.values()]


def cells(text: str) -> dict[str, Table]:
    """The tables of facts that a rendered file holds."""
    found: dict[str, Table] = {}
    for section in text.split("\n## ")[1:]:
        title, _, body = section.partition("\n")
        rows = [line.strip("| ").split(" | ") for line in body.splitlines() if line.startswith("| ")]
        found[title] = {row: dict(zip(COLUMNS, said, strict=False)) for row, *said in rows[1:]}
    return found


def reconcile(seen: dict[str, Table], documented: dict[str, Table]) -> dict[str, Table]:
    """Return `seen` without what is particular to this kernel, so that one page is true for all of them."""
    return {
        title: {
            row: {
                name: _reconcile_cell(cell, documented.get(title, {}).get(row, {}).get(name))
                for name, cell in said.items()
            }
            for row, said in table.items()
        }
        for title, table in seen.items()
    }


def _reconcile_cell(seen: str | None, documented: str | None) -> str | None:
    """Keep the documented value if this kernel can't show the fact, or denies what others leave to the filter."""
    if seen is None or (documented == ONLY_SECCOMP and set(seen.split(SPLIT)) <= {NO, ONLY_SECCOMP}):
        return documented
    return seen


def _markdown(table: Table) -> str:
    head = ["| | " + " | ".join(COLUMNS) + " |", "|---|" + "---|" * len(COLUMNS)]
    return "\n".join(
        [*head, *(f"| {row} | {' | '.join(map(str, said.values()))} |" for row, said in table.items()), ""]
    )
