"""What the nodes say about the mesh, compared with the file: its owners, and the members that have no login."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from wesher.common.admission.statements import Statements
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Member, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal

_BY_LIVENESS: Final = ("alive", "suspect", "failed", "absent", "left", "revoked")
_HOST_NAME: Final = re.compile("[A-Za-z0-9._-]{1,64}")  # nothing that a shell would interpret


def list_running(facts: Mapping[str, Facts]) -> dict[str, Running]:
    return {name: one.running for name, one in facts.items() if one.running is not None}


def list_members(node: Running) -> list[Member]:
    """A node that waits for its approval lists the contact in its token as a member too, but knows no key for it."""
    is_waiting = node.owners and node.unsigned != "all" and not node.is_approved
    return [one for one in node.members if one.public_key or not is_waiting]


def list_others(nodes: Iterable[Running], known: Collection[str]) -> list[Member]:
    """Return the members apart from the `known` names, each as the node sees it that finds it most alive."""
    best: dict[str, Member] = {}
    for member in (one for node in nodes for one in list_members(node) if one.name.raw not in known):
        other = best.setdefault(member.name.raw, member)
        if _BY_LIVENESS.index(member.state) < _BY_LIVENESS.index(other.state):
            best[member.name.raw] = member
    return [best[name] for name in sorted(best) if best[name].state != "revoked"]


def list_unlisted(nodes: Iterable[Running], inventory: Inventory) -> list[Member]:
    """Return the members that the file has forgotten. Nobody logs in to Go nodes, or to those that a token admits."""
    others = list_others(nodes, inventory.nodes)
    return [one for one in others if one.is_expected and not one.token and not one.is_go]


def describe_unlisted(members: Collection[Member]) -> str:
    names = abbreviate_list([one.name for one in members])
    return (
        f"the mesh file has no login for {names}; if your copy is up to date, add one with `wesher-owner add`, or "
        "write ssh = false in its section"
    )


def require_all_listed(nodes: Iterable[Running], inventory: Inventory) -> None:
    """Raise CommandError if the file omits a node, because a check that skips one must not pass."""
    if unlisted := list_unlisted(nodes, inventory):
        raise CommandError(describe_unlisted(unlisted))


def list_names(nodes: Iterable[Running], inventory: Inventory) -> list[str]:
    """Return the names of all nodes, safe to show."""
    return [*inventory.nodes, *(str(one.name) for one in list_others(nodes, inventory.nodes))]


def list_other_owners(nodes: Iterable[Running], inventory: Inventory) -> list[OwnerEntry]:
    """Return the owners that some node has and the file lacks."""
    keys = dict.fromkeys(key for node in nodes for key in node.owners)
    return [OwnerEntry(key) for key in keys if key not in inventory.owner_keys]


def compare_owners(nodes: Mapping[str, Running], inventory: Inventory) -> Iterator[str]:
    """Describe each owner on whom the nodes and the file disagree. Either may be out of date, so no fix copies the
    file's whole list."""
    yield from _describe_missing_owners(nodes, inventory)
    for owner in list_other_owners(nodes.values(), inventory) if inventory.owners else ():
        obeying = abbreviate_list([name for name, node in nodes.items() if owner.key in node.owners])
        yield (
            f"{owner} is an owner of {obeying}, but is not in the mesh file; if your copy is up to date, run: "
            f"wesher-owner owners remove {owner.fingerprint}"
        )


def _describe_missing_owners(nodes: Mapping[str, Running], inventory: Inventory) -> Iterator[str]:
    for owner in inventory.owners:
        if lacking := [name for name, node in nodes.items() if owner.key not in node.owners]:
            yield (
                f"{owner} is in the mesh file, but is not an owner of {abbreviate_list(lacking)}, and may have been "
                "removed; update your copy or, if they should be one, pass their key to `wesher-owner owners add`"
            )


def require_current_owners(nodes: Mapping[str, Running], inventory: Inventory) -> None:
    """Raise CommandError unless the file's owners are fit to give to a new node.

    An old checkout or a reverted commit needs no `trust`, and would bring back an owner who has left. One node that
    lacks an owner is enough, since the others may have missed the removal. It takes all of them to claim a further one.
    """
    owned = {name: node for name, node in nodes.items() if node.owners}
    others = list_other_owners(owned.values(), inventory)
    is_behind = any(all(one.key in node.owners for node in owned.values()) for one in others)
    for difference in (compare_owners if is_behind else _describe_missing_owners)(owned, inventory):
        raise CommandError(difference)


def quote_unsigned(nodes: Mapping[str, Running]) -> None:
    """The file has no say in this setting, which gives the rights of some names to anyone with the cluster key."""
    for name, node in nodes.items():
        if node.unsigned:
            terminal.quote(name, [f"it accepts these names without approval: {node.unsigned}"])


def list_go_names(nodes: Collection[Running], inventory: Inventory) -> set[str]:
    """Return the names that may be in `unsigned`: those of the Go nodes that the `nodes` still know.

    Anyone with the cluster key can pose as a Go node with a name that is unsigned, so one that has the name of a login,
    a guest or an approved node doesn't count. Access rules ignore case, and so does this comparison."""
    taken = {name.lower() for name in (*inventory.logins, *inventory.guests)}
    for node in nodes:
        taken.update(certificate.name.lower() for certificate in Statements(node.statements).certificates)
    names = {member.name.raw for node in nodes for member in node.members if member.is_go}
    return {name for name in names if name.lower() not in taken and name != "all"}


def make_unsigned_fix(unsigned: Collection[str], go_names: Collection[str]) -> str:
    """Return the arguments of `wesher set` that leave only `go_names` in a node's `unsigned`, or "" if it has no other.

    They never add a name, because a node has supplied both lists. The change is forced, since it may well cut off a
    node that has taken one of the names."""
    surplus = [name for name in unsigned if name not in go_names]
    if not surplus:
        return ""
    if len(surplus) < len(unsigned) and all(_HOST_NAME.fullmatch(name) for name in surplus):
        return f"--force unsigned-={','.join(surplus)}"
    return "--force unsigned="


def find_gap(nodes: Mapping[str, Running], signers: Collection[bytes] | None = None) -> str:
    """Name two nodes of which one doesn't see the other alive, and approved by one of any `signers`."""
    for name, node in nodes.items():
        alive = (one for one in node.members if one.state == "alive")
        seen = {one.name.raw for one in alive if signers is None or one.signer in signers}
        if other := next((one for one in nodes if one != name and one not in seen), None):
            return f"{name} cannot see {other}" + ("" if signers is None else " as an approved node")
    return ""
