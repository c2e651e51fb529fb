"""Read the state of hosts that may be about to join the mesh, and of the nodes that they are joining."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts, Running
from wesher.owner.fleet import census
from wesher.owner.local.project import list_logins
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import Host, NotInstalled, Unreachable

START_TIMEOUT_S: Final = 30.0  # for a node that is restarting
GOSSIP_TIMEOUT_S: Final = 90.0  # for a change to reach every node


def inspect_host(host: Host) -> Facts | None:
    """Return the host's facts, or None if wesher isn't installed."""
    try:
        facts = host.ask(GetFacts(with_statements=True), Facts)
    except NotInstalled:
        return None
    if facts.is_member and not facts.running:  # a member that is only restarting must not be taken for a new host
        return await_start(host)
    return facts


def await_start(host: Host) -> Facts:
    """Return the host's facts as soon as wesher runs there, or as they are when time is up."""
    ask_for_facts = partial(host.ask, GetFacts(with_statements=True), Facts)
    return retry(START_TIMEOUT_S, ask_for_facts, is_good=lambda facts: facts.running)


def survey_mesh(session: Session, inventory: Inventory) -> dict[str, Facts]:
    """Log in to the file's nodes, and return their facts and statements. Raises CommandError unless one is running."""
    session.log_in(list_logins(inventory))
    facts = session.survey(with_statements=True)
    if not census.list_running(facts):
        raise CommandError("no node of the mesh answers")
    return facts


def excuse_future_nodes(session: Session, nodes: Mapping[str, Running]) -> None:
    """Drop the failed logins to machines that the file lists, but of which the running `nodes` have never heard.

    A section is often written before its machine joins, and ssh may not even find that machine until then.
    """
    member_names = {member.name.raw for member in census.chain_members(nodes.values())}
    future_nodes = []
    for name, failure in session.failures.items():
        if name not in member_names and isinstance(failure, Unreachable | NotInstalled):
            future_nodes.append(name)

    for name in future_nodes:
        del session.failures[name]
    session.dismiss(future_nodes)
