"""Who can reach what across the mesh, by the settings in force. `access`, `why` and the report all read it from here.

Each node's `Policy` says what it lets in. This adds the way there: a node must have a route to a subnet, a hub must
forward its guest's packets, and the destination must take those from that hub.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from ipaddress import ip_network
from typing import NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.patterns import NameIndex
from wesher.common.policy.grants import FromGuest, FromNode, Grant, Source, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name
from wesher.owner.fleet.fleet import Fleet, NodeState
from wesher.owner.fleet.guests import ServedGuest


class Admission(NamedTuple):
    """The nodes and guests that one of a node's grants admits, if their packets get there."""

    grant: Grant
    nodes: Sequence[str]
    guests: Sequence[ServedGuest]


def identify_guest(served: ServedGuest, node: str, policy: Policy, *, is_added_by_hand: bool) -> Source | None:
    """Return the source that the rules of `node` see in a guest's packets: the guest itself, or its hub.

    Return None if the node, with this `policy`, accepts no packet from that guest at all.
    """
    hub, guest = served
    if guest.is_expired:
        return None
    if hub == node:
        return FromGuest(guest.name.raw)
    if is_added_by_hand or guest.address is None:  # its hub masquerades it
        return FromNode(hub)
    return policy.identify(guest.address, via=hub)


def locate(node: NodeState, policy: Policy) -> Target:
    """Return the target with which to ask a node's `policy` about its overlay address. If the node advertises a subnet
    that contains that address, a rule for the subnet opens it too."""
    if node.address is not None and policy.advertises(node.address):
        return Target(destination=ip_network(node.address), is_own=True)
    return Target()


class Access:
    """Says which nodes and guests each node of one fleet admits. A *grant* is a rule that opens ports to some names.

    Most nodes share their policy with many others, so the answers are cached by policy.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._hubs = {served.via for served in fleet.guests}
        self._admissions: dict[tuple[Policy, str], list[Admission]] = {}

    @cached_property
    def everyone(self) -> Mapping[str, Member]:
        """All members of the mesh, by name, as the other nodes see them.

        A node's member list lacks the node itself. So a running node that no other lists gets a stand-in entry, which
        counts as approved by the node's first owner, if it has one.
        """
        members = {}
        for name, node in self._fleet.running.items():
            signer = node.owners[0] if node.owners else None
            members[name] = Member(name=Name(name), state="alive", signer=signer)
        return members | dict(self._fleet.seen)  # the entries from the member lists replace the stand-ins

    @cached_property
    def _node_names(self) -> NameIndex:
        """Every name that a rule could match. That includes those in the setting `unsigned`, which need no approval, so
        that anyone with the cluster key can connect under them."""
        names = [*self.everyone, *self._fleet.inventory.nodes]
        for node in self._fleet.running.values():
            names += list_unsigned_names(node.unsigned)
        return NameIndex(sorted(names))

    def identify(self, served: ServedGuest, node: str, policy: Policy) -> Source | None:
        """Like `identify_guest`, for one of the fleet's guests."""
        is_added_by_hand = served.guest in self._fleet.added_by_hand[served.via]
        return identify_guest(served, node, policy, is_added_by_hand=is_added_by_hand)

    def list_admissions(self, node: str, policy: Policy) -> Sequence[Admission]:
        """Return the nodes and guests that each grant admits, on a `node` with this `policy`.

        The admitted nodes may include `node` itself, because all nodes with the same policy share one answer.
        """
        # A hub needs an answer of its own: it recognizes the guests that it serves, whatever its policy says of them.
        key = (policy, node if node in self._hubs else "")
        if key not in self._admissions:
            self._admissions[key] = self._find_admissions(node, policy)
        return self._admissions[key]

    def _find_admissions(self, node: str, policy: Policy) -> list[Admission]:
        """Return the nodes and guests that each grant admits, on a `node` with this `policy`, without any caching."""
        # Group the guests by the source that the node sees in their packets. If a hub masquerades a guest, the source
        # is that hub.
        guests_by_source: dict[Source, list[ServedGuest]] = {}
        for served in self._list_candidates(node, policy):
            if source := self.identify(served, node, policy):
                guests_by_source.setdefault(source, []).append(served)

        # These two have one item for each of the policy's grants, in the same order.
        admitted_nodes = policy.list_admitted_nodes(self._node_names)
        admitted_sources = policy.group_by_grant(guests_by_source)

        admissions = []
        for nodes, (grant, sources) in zip(admitted_nodes, admitted_sources, strict=True):
            guests = [served for source in sources for served in guests_by_source[source]]
            admissions.append(Admission(grant, nodes, guests))
        return admissions

    def _list_candidates(self, node: str, policy: Policy) -> Sequence[ServedGuest]:
        """Return the guests that the node might admit, so that a large mesh needn't test every guest on every node.

        A hub, or a node without rules, might admit any guest. Every other node only admits the guests whose addresses
        are in its policy, and the masqueraded ones, whose packets come from their hub's address.
        """
        if not policy.is_filtering or node in self._hubs:
            return self._fleet.guests

        candidates = list(self._masqueraded_guests)
        for address in policy.guests_by_address:
            candidates += self._guests_by_address.get(address, ())
        return candidates

    @cached_property
    def _masqueraded_guests(self) -> Sequence[ServedGuest]:
        """The guests that were added by hand. Their packets come from their hub's address."""
        fleet = self._fleet
        return [
            ServedGuest(hub, guest)
            for hub, guest in fleet.guests
            if guest in fleet.added_by_hand[hub] or not guest.address
        ]

    @cached_property
    def _guests_by_address(self) -> Mapping[Address, Sequence[ServedGuest]]:
        """The guests whose packets keep their own source address, by that address. Each value is a list, because two
        hubs may report guests with the same address."""
        guests: dict[Address, list[ServedGuest]] = {}
        for hub, config in self._fleet.configs.items():
            for guest in config.hub.guests:
                if guest.address:
                    guests.setdefault(guest.address, []).append(ServedGuest(hub, guest))
        return guests

    def lacks_route(self, source: str, gateway: str, subnet: Network) -> bool:
        """Return whether the node `source` has no route to `subnet` through this gateway. If its routes are unknown, it
        gets the benefit of the doubt."""
        node = self._fleet.nodes.get(source)
        return node is not None and node.routes is not None and not node.routes.may_route(subnet, gateway)


def list_unsigned_names(unsigned: str) -> list[str]:
    """Return the names in a node's setting `unsigned`, which lists the nodes that it admits without an approval."""
    return sorted(set(unsigned.split(",")) - {"", "all"})
