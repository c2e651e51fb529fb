"""Run `wesher check`, and parse its findings."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import NamedTuple

from tests.e2e.refusals import everything
from tests.lab import Daemon, Node, until
from tests.lab.installation import has_faulty_wireguard_go
from tests.lab.lab import wesher_command
from tests.lab.mesh import (
    CLUSTER_KEY_TEXT,
    KEY_FILE,
    USERS,
    start,
    status,
)
from wesher.common.wording.faults import Fault

WESHER = wesher_command()


class Checked(NamedTuple):
    """The exit status of a check, and its findings for each subject."""

    code: int
    findings: dict[str, list[tuple[str, str]]]

    def of(self, level: str) -> dict[str, str]:
        """Return the text for each subject that has a finding of this level. No subject may have two of them."""
        found = [(what, text) for what, said in self.findings.items() for at, text in said if at == level]
        assert len(dict(found)) == len(found)
        return dict(found)


def check(node: Node, *arguments: str, by: tuple[str, ...] = (), env: Mapping[str, str] | None = None) -> Checked:
    """Run a check, and assert that it changes nothing. `by` is the beginning of its command line, which chooses the
    user."""
    before = everything(node)
    program = node.start_program(*by, WESHER, "check", "--json", *arguments, env=env)
    code = program.wait(30)
    assert everything(node) == before
    assert program.stderr_text() == ""
    findings: dict[str, list[tuple[str, str]]] = {}
    for finding in json.loads(program.stdout_text())["findings"]:
        if finding["text"] == str(Fault.FAULTY_WIREGUARD_GO()) and has_faulty_wireguard_go():
            continue
        findings.setdefault(finding["what"], []).append((finding["level"], finding["text"]))
    return Checked(code, findings)


def last_words(daemon: Daemon) -> tuple[int, str]:
    """Return the exit status and the only line of a start that fails."""
    code = daemon.wait(15)
    (line,) = daemon.stderr_text().splitlines()
    return code, line.removeprefix("wesher: error: ")


def mesh_of_one(node: Node, begin: Callable[[Node], Daemon] = start) -> None:
    """Start a node that others can join."""
    begin(node)
    until(lambda: status(node), 10, "up")


def check_join(node: Node, other: Node, *arguments: str) -> Checked:
    """Run a check on `node`, with `other` as its contact."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    return check(node, "--user", USERS, "--cluster-key-file", KEY_FILE, "--join", other.address, *arguments)
