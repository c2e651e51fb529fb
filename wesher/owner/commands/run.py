"""`run`: any other wesher command, on several nodes. It never gets a signature."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.owner import terminal
from wesher.owner.local.project import Project, select_logins
from wesher.owner.process import Outcome
from wesher.owner.remote.connection import SSH_FAILED
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host


def run(project: Project, nodes: Sequence[str], words: Sequence[str]) -> int:
    """Return the highest exit status."""

    def run_there(host: Host) -> Outcome:
        done = host.run(["wesher", *words], timeout_s=CHANGE_TIMEOUT_S)
        if done.status in (127, SSH_FAILED):
            raise host.explain(done, "the connection is lost")
        return done

    logins = select_logins(project.read_trusted().inventory, nodes)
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
