"""`privileges.md`: the tables, and the words between them."""

from __future__ import annotations

from typing import Final

from security.privileges import REWRITE, calls
from security.privileges.facts import COLUMNS, SPLIT, Table
from security.privileges.questions import NO, ONLY_SECCOMP

_HEAD: Final = f"""\
# Privileges of each process

This page is generated from running processes, so don't edit it: run `{REWRITE}` as root instead.
`tests/e2e/test_privileges.py` fails if it is out of date. [Compromised processes](compromised-processes.md) explains
what these privileges are worth to an attacker, and [Processes](../docs/internals/processes.md) what each file
descriptor is for.

The tables show wesher running as a single command, started by root, with `--sandbox strict`. They include wireguard-go,
which runs only if the kernel has no WireGuard.

| notation | meaning |
|---|---|
| `split:` | the value when agent and helper are separate services, which start no log process or wireguard-go |
| `wesher`, `wesher-priv` | the two users named by `--user` |
| `as started` | inherited from the parent, such as a shell or a service manager |
"""

_WORDS: Final = {
    "Processes": """\
MDWE forbids memory that is both writable and executable, and needs Linux 6.3. A file descriptor limit that is already
lower than shown is left alone, and wireguard-go keeps its process limit because it needs threads.

As a separate service, the agent starts without capabilities, so it can neither empty its bounding set nor set its
securebits. With `no_new_privs`, the bounding set gains it nothing.""",
    "Files": """\
In this table and the following ones, `yes` or `no` is what happened when the process tried the action. `seccomp` means
that the filter prevents it, and that on some kernels nothing else would.

Subject to the usual file permissions, Landlock allows the following:

- The agent can read `/etc` and the directory that `resolv.conf` really lives in, and with `--routes`, also
  `/run/wesher.gateway`. It can read, write, create, rename and remove regular files in its state directory, but can
  only remove files from its runtime directory.
- wireguard-go can read and execute its own program and libraries, and read five files that Go and the C library need.
- The log process can read and execute programs and libraries.
- The warden and the helper can't open any file.

Landlock doesn't restrict stat(2), so a process that may call it can still see which files exist.""",
    "Network": """\
Only the agent may open TCP connections, and only to the cluster port, port 53, and the ports in `--join` and
`--routes`. Landlock enforces that list from Linux 6.7 on, but doesn't restrict UDP. On older kernels too, an nftables
table [limits the agent's TCP and UDP](sandboxes.md#where-the-agent-can-connect). The first row below only tries the
discard port, which that table allows at any address.""",
    "Memory": "",
    "Signals": """\
seccomp lets only wireguard-go send signals, and only to its own threads. From Linux 6.12 on, Landlock restricts signals
too. The warden is exempt from that, or the kernel couldn't kill the helper and wireguard-go when the warden dies.""",
}

_CALLS: Final = """\
## System calls

This table is generated from `wesher/launcher/sandbox/profiles.py`. Where a row lists several calls or values, it
applies to each of them. Only the bundled wireguard-go gets the options of `IPPROTO_UDP`; any other gets `ENOSYS`.

- `yes`: the call is allowed.
- `killed`: the kernel kills the process with SIGSYS.
- An errno name: the call fails with that error.
- `0, not done`: the call reports success without doing anything.

Any call or argument that isn't listed kills the agent, the warden or the helper. The log process and wireguard-go come
from other projects, so they get ENOSYS instead. A system call for another architecture kills any of the five.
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
    return {title: _reconcile_table(table, documented.get(title, {})) for title, table in seen.items()}


def _reconcile_table(seen: Table, documented: Table) -> Table:
    table: Table = {}
    for row, seen_cells in seen.items():
        documented_cells = documented.get(row, {})
        table[row] = {name: _reconcile_cell(cell, documented_cells.get(name)) for name, cell in seen_cells.items()}
    return table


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
