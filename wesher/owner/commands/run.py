"""`run`: any other wesher command, on several nodes. It never gets a signature."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final

from wesher.owner import terminal
from wesher.owner.local.project import Project, select_logins
from wesher.owner.process import Outcome
from wesher.owner.remote.connection import SSH_FAILED
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host

_READ_ONLY_COMMANDS: Final = (
    "--help",
    "--version",
    "-h",
    "check",
    "connections",
    "events",
    "graph",
    "guest list",
    "help",
    "invite",
    "ip",
    "key list",
    "key show",
    "members",
    "ping",
    "set --check",
    "status",
    "version",
    "whois",
    "why",
)
"""The first words of the commands that change nothing, whatever follows. Any other command may change a node, including
one that only a newer node knows, and one that begins with an option, which starts the daemon."""

_READ_ONLY_WITHOUT_ARGUMENTS: Final = ("release-name", "set")

_COMMAND_NOT_FOUND: Final = 127  # the shell's exit status


def run(project: Project, nodes: Sequence[str], words: Sequence[str], *, yes: bool) -> int:
    """Run `wesher WORDS` on the nodes, show what each has printed, and return the highest exit status. A node that
    couldn't run the command counts as 1.

    If the command may change the nodes, ask first. Raises CommandError if the user declines, or a node has no login.
    """
    logins = select_logins(project.read_trusted().inventory, nodes)
    if not _is_read_only(words):
        terminal.confirm(
            "Run it?",
            f"This command may change {', '.join(logins)}:",
            terminal.Verbatim([f"    wesher {shlex.join(words)}"]),
            is_given=yes,
            option="--yes before the nodes' names",
            no="nothing was changed",
        )

    with project.open_session() as session:
        session.log_in(logins)
        outcomes = session.each(f"running wesher {words[0]}", lambda host: _run_wesher(host, words))
    for name, outcome in outcomes.items():
        _show_outcome(name, outcome, with_name=len(logins) != 1)

    statuses = [outcome.status for outcome in outcomes.values()]
    statuses.append(1 if session.failures else 0)
    return max(statuses)


def _run_wesher(host: Host, words: Sequence[str]) -> Outcome:
    """Run `wesher WORDS` on one host. Raises HostError if wesher isn't installed there, or ssh fails."""
    outcome = host.run(["wesher", *words], timeout_s=CHANGE_TIMEOUT_S)
    if outcome.status in (_COMMAND_NOT_FOUND, SSH_FAILED):
        raise host.explain(outcome, "the connection is lost")
    return outcome


def _show_outcome(name: str, outcome: Outcome, *, with_name: bool) -> None:
    """Print a node's output, and quote its errors. `with_name` puts the node's name before each line of output."""
    lines = []
    if outcome.output:
        lines = outcome.output.decode(errors="replace").removesuffix("\n").split("\n")

    if with_name:
        rows = [(f"{name}:", line) for line in lines]
        terminal.show(terminal.Table((), rows))
    else:
        terminal.show_verbatim(*lines)
    terminal.quote(name, outcome.error_lines)


def _is_read_only(words: Sequence[str]) -> bool:
    """Return whether `wesher WORDS` certainly changes nothing."""
    if len(words) == 1 and words[0] in _READ_ONLY_WITHOUT_ARGUMENTS:
        return True
    return words[0] in _READ_ONLY_COMMANDS or " ".join(words[:2]) in _READ_ONLY_COMMANDS
