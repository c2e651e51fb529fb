"""What the running nodes say about the mesh's owners and members, and how that compares with the mesh file.

A *Go node* runs the original wesher, which is written in Go, and can't be approved. A node with owners only
admits it if its setting `unsigned`, the list of names that need no approval, has the Go node's name or is "all".
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from privhelper.bounds import Network
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Statements
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.rpc.protocol import (
    Facts,
    Member,
    Running,
)
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.warden.owner import is_signed

_LIVENESS_RANKS: Final = {"alive": 0, "suspect": 1, "failed": 2, "absent": 3, "left": 4, "revoked": 5}
_HOST_NAME: Final = re.compile("[A-Za-z0-9._-]{1,64}")  # nothing that a shell would interpret


def list_running(facts: Mapping[str, Facts | None]) -> dict[str, Running]:
    """Return the state of each node on which wesher is running. The facts of a host without wesher are None."""
    nodes = {}
    for name, host_facts in facts.items():
        if host_facts is not None and host_facts.running is not None:
            nodes[name] = host_facts.running
    return nodes


def list_members(node: Running) -> list[Member]:
    """Return a node's member list, without its placeholders as far as we can recognise them.

    While a node is alone or waits for its approval, it lists each address that it has been told to join as if that were
    a member. Such a *placeholder* has no public key.
    """
    # Where members need no approval, a missing key doesn't tell a placeholder from a real member, so keep them all.
    if not node.owners or node.unsigned == "all":
        return list(node.members)
    if not node.is_approved:
        return [member for member in node.members if member.public_key]
    # An approved node has joined the mesh, so an entry without a key counts too, unless nobody has answered from there.
    return [member for member in node.members if member.public_key or not _is_placeholder(member)]


def _is_placeholder(member: Member) -> bool:
    """Return whether an entry only stands for an address to join, from which no node has ever answered."""
    return member.state == "failed" and member.address is None and member.version is None


def chain_members(nodes: Iterable[Running]) -> Iterator[Member]:
    """Yield every entry of each node's member list, so the same member usually comes several times."""
    for node in nodes:
        yield from node.members


def list_others(nodes: Iterable[Running], known: Collection[str]) -> list[Member]:
    """Return the members apart from the `known` names and the revoked ones, sorted by name. Where the nodes disagree
    about a member, the most alive view of it counts."""
    known = set(known)
    most_alive: dict[str, Member] = {}
    for node in nodes:
        for member in list_members(node):
            name = member.name.raw
            if name in known:
                continue
            if name not in most_alive or _LIVENESS_RANKS[member.state] < _LIVENESS_RANKS[most_alive[name].state]:
                most_alive[name] = member

    members = [most_alive[name] for name in sorted(most_alive)]
    return [member for member in members if member.state != "revoked"]


def list_unlisted(nodes: Iterable[Running], inventory: Inventory) -> list[Member]:
    """Return the members that the mesh file should list, but doesn't. It needn't list Go nodes, or nodes that a token
    has admitted, because nobody logs in to those."""
    members = list_others(nodes, known=inventory.nodes)
    return [member for member in members if member.is_expected and not member.token and not member.is_go]


def describe_unlisted(members: Collection[Member]) -> str:
    """Return the warning about `members` that are in the mesh, but missing from the mesh file."""
    names = abbreviate_list([member.name for member in members])
    return (
        f"the mesh file has no login for {names}; if your copy is up to date, add one with `wesher-owner add`, or "
        "write ssh = false in its section"
    )


def list_names(nodes: Iterable[Running], inventory: Inventory) -> list[str]:
    """Return the names of all nodes in the file or in the mesh, escaped so that they are safe to show."""
    names = list(inventory.nodes)
    names += [str(member.name) for member in list_others(nodes, inventory.nodes)]
    return names


def list_other_owners(nodes: Iterable[Running], inventory: Inventory) -> list[OwnerEntry]:
    """Return the owners that some node has and the file lacks."""
    keys: list[bytes] = []
    for node in nodes:
        keys += node.owners
    return [OwnerEntry(key) for key in dict.fromkeys(keys) if key not in inventory.owner_keys]


def list_unanimous_owners(owners: Iterable[OwnerEntry], nodes: Collection[Running]) -> list[OwnerEntry]:
    """Return those of the `owners` that every node has."""
    unanimous = []
    for owner in owners:
        if all(owner.key in node.owners for node in nodes):
            unanimous.append(owner)
    return unanimous


def compare_owners(nodes: Mapping[str, Running], inventory: Inventory) -> Iterator[str]:
    """Yield a warning for each owner whom only the nodes or only the file have.

    Either side may be out of date, so each fix concerns one owner, and none copies the file's whole list to the nodes.
    """
    if not inventory.owners:
        return
    yield from describe_missing_owners(nodes, inventory)
    for owner in list_other_owners(nodes.values(), inventory):
        obeying = abbreviate_list([name for name, node in nodes.items() if owner.key in node.owners])
        yield (
            f"{owner} is an owner of {obeying}, but is not in the mesh file; if your copy is up to date, run: "
            f"wesher-owner owners remove {owner.fingerprint}"
        )


def describe_missing_owners(nodes: Mapping[str, Running], inventory: Inventory) -> Iterator[str]:
    """Yield a warning for each of the file's owners that some of the `nodes` don't have."""
    for owner in inventory.owners:
        lacking = [name for name, node in nodes.items() if owner.key not in node.owners]
        if lacking:
            yield (
                f"{owner} is in the mesh file, but is not an owner of {abbreviate_list(lacking)}, and may have been "
                "removed; update your copy or, if they should be one, pass their key to `wesher-owner owners add`"
            )


def list_go_names(nodes: Collection[Running], inventory: Inventory) -> set[str]:
    """Return the names that a node may safely keep in `unsigned`: those of the Go nodes that the `nodes` still know.

    Anyone with the cluster key can pose as a Go node, under the name of another device. If that name got into
    `unsigned`, they would gain that device's access. So the names of logins, guests and approved nodes are left out.
    Access rules ignore case, and so does this comparison.
    """
    go_names = {member.name.raw for member in chain_members(nodes) if member.is_go}
    go_names.discard("all")  # which would mean every node
    if not go_names:
        return set()

    reserved_names = {name.lower() for name in (*inventory.logins, *inventory.guests)}
    for statements in {frozenset(node.statements) for node in nodes}:  # most nodes have the same
        for certificate in Statements(statements).certificates:
            reserved_names.add(certificate.name.lower())
    return {name for name in go_names if name.lower() not in reserved_names}


def make_unsigned_fix(unsigned: Collection[str], go_names: Collection[str]) -> str:
    """Return the arguments of `wesher set` that remove all but the `go_names` from a node's setting `unsigned`, or ""
    if there is nothing to remove.

    Both lists come from nodes, which may be hostile, so the arguments only ever remove names. They include --force,
    because the change may well cut off a member that has taken one of those names.
    """
    surplus = [name for name in unsigned if name not in go_names]
    if not surplus:
        return ""

    # Empty the whole setting if no name is to stay, or if a surplus name wouldn't be safe to paste into a shell.
    has_go_name = len(surplus) < len(unsigned)
    if has_go_name and all(_HOST_NAME.fullmatch(name) for name in surplus):
        return f"--force unsigned-={','.join(surplus)}"  # `-=` removes items from a list
    return "--force unsigned="


def find_gap(nodes: Mapping[str, Running], signers: Collection[bytes] | None = None) -> str:
    """Return a sentence about the first node that doesn't see another one alive, or "" if all see each other.

    With `signers`, which are owners' keys, each must also see that one of those has approved the other.
    """
    for name, node in nodes.items():
        alive = [member for member in node.members if member.state == "alive"]
        seen_names = {member.name.raw for member in alive if signers is None or member.signer in signers}
        for other in nodes:
            if other == name or other in seen_names:
                continue
            if signers is None:
                return f"{name} cannot see {other}"
            return f"{name} cannot see {other} as an approved node"
    return ""


def pool_statements(nodes: Iterable[Running], owners: Sequence[bytes], net: Network) -> list[SignedStatement]:
    """Return the approvals, tokens and revocations that any of the nodes holds, each once. Nodes may be hostile, so a
    statement only counts if one of the `owners` has signed it."""
    offered: list[SignedStatement] = []
    for node in nodes:
        offered += node.statements

    unique = dict.fromkeys(offered)
    return [signed for signed in unique if is_signed(tuple(owners), net, signed.statement, signed.signature)]


def list_tokens(nodes: Iterable[Running], inventory: Inventory) -> list[str]:
    """Return the name patterns, such as `web*`, of the tokens that aren't revoked. The `nodes` must have been asked for
    their signed statements."""
    if not inventory.net:
        return []
    signed = pool_statements(nodes, inventory.owner_keys, inventory.net)
    return sorted({f"{Name(token.prefix)}*" for token in Statements(signed).tokens})


def find_approved_keys(inventory: Inventory, facts: Mapping[str, Facts], revoked: Collection[str]) -> dict[str, bytes]:
    """Return the public key of each running node, by name, if an owner has approved that key under that name.

    The `facts` must include the nodes' signed statements. `revoked` has the keys that the user has revoked from this
    computer, which count even if every node hides the revocation.
    """
    if inventory.net is None:
        return {}
    nodes = list_running(facts)
    signed = pool_statements(nodes.values(), inventory.owner_keys, inventory.net)

    approved = {}
    for certificate in Statements(signed).certificates:
        node = nodes.get(certificate.name)
        if node is None or node.public_key != certificate.public_key:
            continue
        if encode_key(certificate.public_key) not in revoked:
            approved[certificate.name] = certificate.public_key
    return approved
