"""Change the owners of running nodes, without interrupting their tunnels.

A node shows its peers the certificate from the first of its owners that has signed one. So before an owner is removed,
each node's list is reordered to start with those who stay, and no node drops the owner until all show such a
certificate. Those changes are made with `wesher set --force`, because the holder of the old key could otherwise provoke
the node into rolling them back.

The mesh file may be out of date, so we change one entry of each node's own list, and never copy the file's.
"""

from __future__ import annotations

from collections.abc import Mapping

from wesher.common.config.options import describe_value
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.remote.session import Session
from wesher.owner.rollout import stepwise

OwnersByNode = Mapping[str, tuple[bytes, ...]]
"""For each node, the keys that its setting `owner` should have, in order."""


def add_to_nodes(session: Session, nodes: Mapping[str, Running], owner_key: bytes) -> dict[str, Running]:
    """Put an owner at the end of each node's list, unless it has them already, and return the nodes' new state."""
    wanted = {name: tuple(dict.fromkeys([*node.owners, owner_key])) for name, node in nodes.items()}
    _set_owners(session, "adding the owner", nodes, wanted, force=False)
    return _check_owners(session, wanted)


def add_as_first_owner(session: Session, nodes: Mapping[str, Running], owner_key: bytes) -> None:
    """Put a new owner at the start of each node's list, so that the node presents that owner's certificate once it has
    one. Nodes that have the owner already are left alone.

    A node has at most four owners, so a full list loses its last one. This is the first step in replacing all of them.
    """
    wanted = {}
    for name, node in nodes.items():
        if owner_key not in node.owners:
            wanted[name] = (owner_key, *node.owners[:3])
    _set_owners(session, "adding the new owner", nodes, wanted, force=True)


def drop_from_nodes(session: Session, nodes: Mapping[str, Running], leaver_key: bytes) -> dict[str, Running]:
    """Remove an owner from each node, and return the nodes' new state. First the key moves to the end of each list, so
    that the node shows another owner's certificate."""
    without_leaver = {}
    with_leaver_last = {}
    for name, node in nodes.items():
        without_leaver[name] = tuple(key for key in node.owners if key != leaver_key)
        if leaver_key in node.owners[:-1]:
            with_leaver_last[name] = (*without_leaver[name], leaver_key)

    _set_owners(session, "switching its certificate", nodes, with_leaver_last, force=True)
    return hand_over(session, without_leaver)


def hand_over(session: Session, wanted: OwnersByNode) -> dict[str, Running]:
    """Give each node exactly its `wanted` owners, and return the nodes' new state.

    First wait until all nodes present a certificate from one of those owners, because their peers would otherwise drop
    their tunnels along with the old owner. If that takes too long, warn and go on.
    """
    signers: set[bytes] = set()
    for owners in wanted.values():
        signers.update(owners)
    still_missing = stepwise.await_contact(session, wanted, signers)  # a description, or "" if all went well
    if still_missing:
        terminal.warn(f"{still_missing}, so their tunnel may be interrupted")

    nodes = stepwise.survey_all(session, wanted)
    _set_owners(session, "removing the old owner", nodes, wanted, force=True)
    return _check_owners(session, wanted)


def _set_owners(
    session: Session, activity: str, nodes: Mapping[str, Running], wanted: OwnersByNode, *, force: bool
) -> None:
    """Give each node its `wanted` owners, unless it has them already. Raises CommandError if one fails."""
    options = ["--force"] if force else []
    arguments = {}
    for name, owners in wanted.items():
        if owners != nodes[name].owners:
            arguments[name] = [*options, f"owner={describe_value(owners)}"]
    stepwise.change_each(session, activity, arguments)


def _check_owners(session: Session, wanted: OwnersByNode) -> dict[str, Running]:
    """Return the nodes' new state. Raises CommandError unless each runs with its `wanted` owners."""
    nodes = stepwise.survey_all(session, wanted)
    unchanged = [name for name, owners in wanted.items() if nodes[name].owners != owners]
    if unchanged:
        raise CommandError(f"{abbreviate_list(unchanged)} still runs with the previous owners; restart wesher there")
    return nodes
