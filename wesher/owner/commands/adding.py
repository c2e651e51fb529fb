"""`add`: bring new or rebuilt hosts into the mesh."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.owner.local.project import Project, parse_hosts, write_logins
from wesher.owner.rollout.enrolment import Choices, Enrolment
from wesher.owner.rollout.signing import check_is_owner
from wesher.owner.survey.hosts import inspect_host
from wesher.owner.terminal import noting


def add(project: Project, words: Sequence[str], choices: Choices) -> None:
    """Add the hosts in `words` to the mesh and to its file. Raises CommandError if any of them fails."""
    hosts = parse_hosts(project.read_trusted().inventory, words)
    file = project.read_trusted(edit=write_logins(hosts))  # only in memory; `Enrolment` writes the logins later
    check_is_owner(project.key, file.inventory)
    release = choices.read_release(project, file.inventory)

    with project.open_session() as session:
        session.log_in(hosts)
        facts = session.each("looking for wesher", inspect_host, hosts)
        session.require(hosts, "nothing was changed")
        if release is None:
            release = choices.find_default_release(facts)
        with noting("add did not finish. Run the same command again."):
            Enrolment(project, session, file, facts, choices, release).run()
