"""Become the owner of a mesh that is running, without interrupting its tunnels.

A *Go node* runs the older wesher that was written in Go. It can't be approved, so the others only admit it if their
setting `unsigned` has its name. With `unsigned=all`, a node admits anyone who has the cluster key.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.key import OwnerKey
from wesher.owner.remote.session import Session
from wesher.owner.rollout import stepwise
from wesher.owner.rollout.signing import Signing
from wesher.owner.survey.hosts import START_TIMEOUT_S

_PLAIN_HOST_NAME_REGEX: Final = "[A-Za-z0-9._-]{1,64}"


def check_adoptable(session: Session, nodes: Mapping[str, Running], hosts: Collection[str]) -> list[str]:
    """Check that the `nodes` are one whole mesh, all of whose members are among the `hosts`, or raise CommandError.

    `hosts` are the names that the user has listed, and `nodes` those of them that run in a mesh. Go nodes needn't be
    listed, but the user is asked whether to keep them.

    Return the names of the Go nodes. The list is empty if the mesh is adopted already, which means that every node has
    an owner, and none has `unsigned=all`.
    """
    _check_nobody_is_left_out(nodes, hosts)
    is_adopted = all(node.owners and node.unsigned != "all" for node in nodes.values())
    if is_adopted:
        return []

    # If one node doesn't see another alive, they may be in different meshes. But it may just be restarting, so wait.
    if census.find_gap(nodes):
        gap = stepwise.await_contact(session, nodes, signers=None, timeout_s=START_TIMEOUT_S)
        if gap:
            raise CommandError(f"{gap}; list only nodes of one mesh, and hosts that are in none")
    return _confirm_go_nodes(nodes, hosts)


def _confirm_go_nodes(nodes: Mapping[str, Running], hosts: Collection[str]) -> list[str]:
    """Return the names of the mesh's Go nodes. Raises CommandError if one isn't safe to put into `unsigned`, or if the
    user doesn't want to keep them."""
    go_names = set()
    for member in census.chain_members(nodes.values()):
        if member.is_go and member.is_expected and member.name.raw not in hosts:
            go_names.add(member.name)
    names = sorted(go_names)
    if not names:
        return []

    lowercase_hosts = {host.lower() for host in hosts}
    for name in names:
        is_plain_host_name = re.fullmatch(_PLAIN_HOST_NAME_REGEX, name.raw)
        # A Go node called "all" would give us `unsigned=all`, which lets every unapproved node in.
        if not is_plain_host_name or name.raw == "all":
            raise CommandError(f"the Go node {name} needs a plain host name other than 'all'; rename it")
        if name.raw.lower() in lowercase_hosts:
            raise CommandError(f"the Go node {name} could impersonate a node, because names ignore case; rename it")

    terminal.confirm(
        "Keep them in the mesh?",
        f"These nodes run the Go wesher and cannot be approved: {', '.join(map(str, names))}",
        "As long as they remain, anyone with the cluster key can impersonate them, and read and disrupt gossip.",
        option="",  # no option such as --yes can answer this in advance
        no="nothing was changed; replace the Go nodes",
    )
    return [name.raw for name in names]


def _check_nobody_is_left_out(nodes: Mapping[str, Running], hosts: Collection[str]) -> None:
    """Check that each member that needs an approval is among the `hosts`. Raises CommandError for any other.

    A member needs one if it is in the mesh or may come back by itself (`is_expected`), has none yet, and is no Go node.
    """
    left_out = set()
    for node in nodes.values():
        for member in census.list_members(node):
            needs_approval = member.is_expected and not member.is_go and member.signer is None
            if needs_approval and member.name.raw not in hosts:
                left_out.add(member.name)

    if left_out:
        raise CommandError(
            f"the mesh also includes {abbreviate_list(sorted(left_out))}; list every node, writing local for this "
            "computer, or if one no longer exists, run this on another: sudo wesher forget NAME"
        )


def adopt(
    session: Session,
    key: OwnerKey,
    inventory: Inventory,
    nodes: Mapping[str, Running],
    go_names: Sequence[str],
    *,
    yes: bool,
) -> dict[str, Running]:
    """Give a running mesh its owners, approve its nodes, and then shut out all others but the Go nodes. Return the
    nodes' new state. Raises CommandError if the user declines, or a node fails.

    A node that has an owner rejects unapproved peers, so each node gets `unsigned=all` along with its owners, and keeps
    it until all are approved. A repeated run doesn't reopen a node that has an owner.
    """
    arguments = [f"owner={describe_value(inventory.owner_keys)}", "unsigned=all"]
    ownerless = [name for name, node in nodes.items() if not node.owners]
    stepwise.change_each(session, "setting the owner", dict.fromkeys(ownerless, arguments))

    # Approve each node at the address that it has, and wait until all see each other approved.
    nodes = stepwise.survey_all(session, nodes)
    signing = Signing.open(key, inventory, nodes)
    for name, node in nodes.items():
        signing.approve_in_place(name, node)
    signing.deliver(session, signing.sign(yes=yes))
    stepwise.require_contact(session, nodes, inventory.owner_keys)

    # Replace `unsigned=all` with the names of the Go nodes, which shuts out every other unapproved node.
    nodes = stepwise.survey_all(session, nodes)
    _check_nobody_is_left_out(nodes, session.hosts)  # one may have joined meanwhile
    still_open = {name: [f"unsigned={','.join(go_names)}"] for name, node in nodes.items() if node.unsigned == "all"}
    if still_open:
        stepwise.change_each(session, "blocking unapproved nodes", still_open)
        stepwise.require_contact(session, nodes, inventory.owner_keys)
        nodes = stepwise.survey_all(session, nodes)
    stepwise.check_closed(nodes)  # raises if any node still has `unsigned=all`
    return nodes
