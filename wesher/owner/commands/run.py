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
    "why",
)
"""The first words of the commands that change nothing, whatever follows. Any other may, including one that only a newer
node knows, or a leading option, which starts the daemon."""

_READ_ONLY_WITHOUT_ARGUMENTS: Final = ("release-name", "set")


def run(project: Project, nodes: Sequence[str], words: Sequence[str], *, yes: bool) -> int:
    """Run `wesher WORDS` on the nodes, show what each has printed, and return the highest exit status. If the command
    may change them, ask first. Raises CommandError."""

    def run_there(host: Host) -> Outcome:
        done = host.run(["wesher", *words], timeout_s=CHANGE_TIMEOUT_S)
        if done.status in (127, SSH_FAILED):
            raise host.explain(done, "the connection is lost")
        return done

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
        outcomes = session.each(f"running wesher {words[0]}", run_there)
    for name, done in outcomes.items():
        lines = done.output.decode("latin-1").removesuffix("\n").split("\n") if done.output else []
        if len(logins) == 1:
            terminal.show_verbatim(*lines)
        else:
            terminal.show(terminal.Table((), [(f"{name}:", one) for one in lines]))
        terminal.quote(name, done.error_lines)
    return max((*(done.status for done in outcomes.values()), int(bool(session.failures))))


def _is_read_only(words: Sequence[str]) -> bool:
    if len(words) == 1 and words[0] in _READ_ONLY_WITHOUT_ARGUMENTS:
        return True
    return words[0] in _READ_ONLY_COMMANDS or " ".join(words[:2]) in _READ_ONLY_COMMANDS
