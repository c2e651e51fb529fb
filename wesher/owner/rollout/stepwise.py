"""Change a setting on all nodes that must change it together, such as their owners.

No node may begin a step before all have finished the previous one, or tunnels would go down. Each procedure looks at
what the nodes run with, so a repeated run carries on where the last one has stopped.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial

from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet.census import find_gap
from wesher.owner.remote.session import Session, read_running, retry
from wesher.owner.remote.ssh import Host, InContainer
from wesher.owner.survey.hosts import GOSSIP_TIMEOUT_S, START_TIMEOUT_S
from wesher.owner.views.members import quote_unsigned


def change_each(session: Session, activity: str, words: Mapping[str, Sequence[str]]) -> None:
    """Run `wesher set` on one node at a time. `words` has the arguments for each node, by its name.

    Raises CommandError as soon as a node fails, unless the node runs in a container. A container can't change its own
    settings, and names the variables that it needs instead. So we go on, and raise one error for all containers at
    the end.
    """
    containers = []
    for name, arguments in words.items():
        run_set = partial(Host.run_ok, words=["wesher", "set", *arguments])
        session.each(activity, run_set, [name])
        if isinstance(session.failures.get(name), InContainer):
            containers.append(name)
        else:
            session.require([name], consequence="stopped")

    if containers:
        raise CommandError(
            f"recreate the containers of {abbreviate_list(containers)} with these variables, one node at a time; then "
            "run the same command again, and it carries on from here"
        )


def survey_all(session: Session, names: Collection[str]) -> dict[str, Running]:
    """Return the state of each node, waiting for any that is restarting. Raises CommandError unless all answer."""

    def read(host: Host) -> Running:
        return retry(START_TIMEOUT_S, lambda: read_running(host, with_statements=True))

    nodes = session.each("reading its state", read, names)
    session.require(names, consequence="stopped")
    return nodes


def await_contact(
    session: Session, names: Collection[str], signers: Collection[bytes] | None, timeout_s: float = GOSSIP_TIMEOUT_S
) -> str:
    """Wait until the nodes see each other alive and, unless `signers` is None, approved by one of those owners.

    Return "" once they do, or else a description of what is still missing when time is up.
    """

    def describe_gap() -> str:
        nodes, failures = session.try_each(read_running, names)
        if failures:
            return f"wesher is not responding on {abbreviate_list(list(failures))}"
        return find_gap(nodes, signers)

    with terminal.step(abbreviate_list(list(names)), "waiting until they see each other"):
        return retry(timeout_s, describe_gap, is_good=lambda gap: not gap)


def require_contact(session: Session, names: Collection[str], signers: Collection[bytes]) -> None:
    """Wait until the nodes see each other approved by one of the `signers`. Raises CommandError on timeout."""
    if gap := await_contact(session, names, signers):
        raise CommandError(f"{gap}; see: wesher-owner status")


def check_closed(nodes: Mapping[str, Running]) -> None:
    """Check that no node has `unsigned=all`, which would admit anyone with the cluster key, and raise CommandError if
    one has. Also show the user any single names that a node accepts without approval."""
    for name, node in nodes.items():
        if node.unsigned == "all":
            raise CommandError(
                f"{name} runs with unsigned=all, which admits anyone with the cluster key; if you have already changed "
                f"that, restart wesher there; otherwise, run: wesher-owner run {name} set --force unsigned="
            )
    quote_unsigned(nodes)
