"""The result of one survey. `status`, `access`, `why` and `report` display it, and changes/plan.py compares it with the
mesh file.

It holds what the nodes have said, and any of them may be hostile. The properties draw each conclusion from that once.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from privhelper.bounds import Address
from wesher.common.connections.entries import RuleUses
from wesher.common.mesh_file.guests import Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.node_config.config import NodeConfig, list_added_by_hand, read_config
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Guest, Health, Member, Running
from wesher.common.wording.text import Name
from wesher.owner.fleet import census
from wesher.owner.fleet.endpoints import EndpointCheck
from wesher.owner.fleet.gateways import Residents, add_implied, describe_implied, list_implied_on, read_policy
from wesher.owner.fleet.guest_history import GuestHistory, UnconfirmedRevocation
from wesher.owner.fleet.guests import ServedGuest, list_served
from wesher.owner.fleet.members import MemberState
from wesher.owner.login_path import Jump, LoginPath


@dataclass(frozen=True, slots=True)
class NodeState:
    """One node, with or without a login.

    in_force   the policy that it runs with, or None if that is unknown
    routes     the same, or at least its subnets and accepted routes, which a member can report without its rules
    """

    name: str
    address: Address | None
    in_force: Policy | None
    routes: Policy | None


@dataclass(frozen=True, kw_only=True)
class OwnRecords:
    """What this computer knows, and no node can hide or change."""

    logins: Collection[str] = ()  # the nodes for which it has one
    revoked_nodes: Collection[str] = ()  # their keys, in base64
    revoked_guests: Collection[bytes] = ()
    unconfirmed: Collection[UnconfirmedRevocation] = ()  # of guests, by their hubs
    is_owner: bool = False
    guest_keys: Collection[bytes] = ()  # the hubs' public keys, where it has a copy of the private one


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """The mesh at the time `now`, next to the `file` that describes it. The mappings are by the nodes' names.

    chosen           the nodes with a login that the user has asked about
    facts            of the nodes that have answered. Of one that has failed otherwise, it is only what root can tell.
    failures         the error of each node that has failed
    outsiders        the error of each host whose facts are not those of a node in this mesh
    members          the selected members that have no login
    selected_tokens  the patterns of the selected tokens, even of those that have no node at the moment

    A survey only fills in the rest if its command needs that:

    health           the nodes' own checks
    endpoints        the result of a handshake with each hub
    rule_uses        when each access rule was last used
    other_members    the members without a login that weren't selected, for the sake of their routes
    login_paths      the connections of this command's logins, as this computer sees them
    reported_paths   the same, as each node sees its own
    jumps            the connections with which jump hosts continue them
    looked_up        the addresses at which ssh and the guests reach each node
    """

    file: MeshFile
    now: float
    own: OwnRecords = field(default_factory=OwnRecords)
    chosen: Sequence[str] = ()
    facts: Mapping[str, Facts] = field(default_factory=dict)
    failures: Mapping[str, Sequence[str]] = field(default_factory=dict)
    outsiders: Mapping[str, str] = field(default_factory=dict)
    members: Sequence[MemberState] = ()
    selected_tokens: Sequence[str] = ()

    health: Mapping[str, Health] = field(default_factory=dict)
    endpoints: Mapping[str, EndpointCheck] = field(default_factory=dict)
    rule_uses: Mapping[str, RuleUses] = field(default_factory=dict)
    other_members: Sequence[MemberState] = ()
    login_paths: Sequence[LoginPath] = ()
    reported_paths: Mapping[str, LoginPath] = field(default_factory=dict)
    jumps: Sequence[Jump] = ()
    looked_up: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def inventory(self) -> Inventory:
        return self.file.inventory

    @cached_property
    def running(self) -> Mapping[str, Running]:
        return census.list_running(self.facts)

    @cached_property
    def seen(self) -> Mapping[str, Member]:
        """The members that any node lists, by name, apart from revoked ones. If the nodes disagree about a member's
        state, the most alive one counts."""
        return {member.name.raw: member for member in census.list_others(self.running.values(), known=())}

    @cached_property
    def names(self) -> Sequence[str]:
        """The names of all nodes in the file or in the mesh. They are safe to show."""
        unlisted = [str(member.name) for name, member in self.seen.items() if name not in self.inventory.nodes]
        return [*self.inventory.nodes, *unlisted]

    @cached_property
    def tokens(self) -> Sequence[str]:
        """The patterns of all tokens that aren't revoked."""
        return census.list_tokens(self.running.values(), self.inventory)

    @cached_property
    def unlisted(self) -> Sequence[Member]:
        """The members that the mesh file should list, but doesn't."""
        return census.list_unlisted(self.running.values(), self.inventory)

    @cached_property
    def nodes(self) -> Mapping[str, NodeState]:
        """The address and policy of every node: first the running ones that have answered, and then the members without
        a login."""
        nodes = {}
        for name, node in self.running.items():
            facts = self.facts[name]
            policy = read_policy(facts, self.inventory, facts.settings_in_force)
            nodes[name] = NodeState(name, node.address, in_force=policy, routes=policy)

        # A member without a login only reports a hash of its rules, so its policy may be unknown while its routes are
        # known. That is why NodeState has both.
        for state in (*self.members, *self.other_members):
            inferred = state.infer_policy(self.file)
            in_force = inferred and add_implied(state.member, inferred, self.inventory)
            nodes[state.name] = NodeState(state.name, state.member.address, in_force, state.routes)
        return nodes

    @cached_property
    def old_gateways(self) -> Mapping[str, str]:
        """A warning for each running node and selected member on which wesher 1.0 opens more than its rules say."""
        warnings = {}
        for name in self.running:
            facts = self.facts[name]
            if implied := list_implied_on(facts, Policy.of(facts.settings_in_force), self.inventory):
                warnings[name] = describe_implied(name, implied, has_login=not facts.is_container)
        for state in self.members:
            policy = state.infer_policy(self.file)
            if policy and (implied := list_implied_on(state.member, policy, self.inventory)):
                warnings[state.name] = describe_implied(str(state.member.name), implied, has_login=False)
        return warnings

    @cached_property
    def residents(self) -> Residents:
        return Residents(self.facts)

    @cached_property
    def down(self) -> set[str]:
        """The names of the nodes that are down.

        Either the host has answered and its agent isn't running, or we have no answer from the host, and the other
        nodes list it but none of them as alive.
        """
        stopped = self.facts.keys() - self.running.keys()
        lost = {name for name, member in self.seen.items() if member.state != "alive" and name not in self.facts}
        return stopped | lost

    @cached_property
    def firewalled(self) -> set[str]:
        """The nodes whose own firewall keeps the others out."""
        return {name for name, health in self.health.items() if health.is_firewalled}

    @property
    def has_dead_endpoint(self) -> bool:
        return any(check.is_failure for check in self.endpoints.values())

    @cached_property
    def guests(self) -> Sequence[ServedGuest]:
        """The guests that any node serves, whether or not the file has them."""
        return list_served(self.facts)

    @cached_property
    def configs(self) -> Mapping[str, NodeConfig]:
        """What each node that has answered has of the things that the mesh file decides."""
        return {name: read_config(node) for name, node in self.facts.items()}

    @cached_property
    def added_by_hand(self) -> Mapping[str, Sequence[Guest]]:
        """For each node that has answered, the guests that it serves besides those in its entry of `configs`."""
        return {name: list_added_by_hand(node) for name, node in self.facts.items()}

    @cached_property
    def guest_history(self) -> GuestHistory:
        return GuestHistory.pool(self.facts, self.own.revoked_guests)

    def depends_on(self, guest: str, hub: str) -> bool:
        """Return whether this is the guest's only hub, or the only one of its two that may work."""
        entry = self.inventory.guests.get(guest)
        if entry is None:  # it was added by hand, or else it is on its way out
            return any(served.name.raw == guest for served in self.added_by_hand.get(hub, ()))
        if self.guest_history.find_witness(entry):  # it is revoked
            return False
        if len(entry.tunnels) == 1:
            return entry.hubs == [hub]
        usable_hubs = [tunnel.via for tunnel in entry.tunnels if not self._is_broken(tunnel)]
        return usable_hubs == [hub]

    def _is_broken(self, tunnel: Tunnel) -> bool:
        """Return whether a guest's tunnel is known not to work."""
        check = self.endpoints.get(tunnel.via)
        has_dead_endpoint = check is not None and check.is_failure
        is_unserved = tunnel.via in self.facts and (tunnel.via, tunnel.public_key) not in self._served_keys
        return tunnel.via in self.down or has_dead_endpoint or is_unserved

    @cached_property
    def _served_keys(self) -> Collection[tuple[str, bytes | None]]:
        return {(via, guest.public_key) for via, guest in self.guests}

    def list_lingering_guests(self, hub: str) -> list[Name]:
        """Return the revoked guests that this node still serves, or hasn't confirmed to have cut off."""
        names = {revocation.guest for revocation in self.own.unconfirmed if revocation.hub == hub}
        if hub in self.facts:
            revoked_keys = self.guest_history.revoked_keys
            names.update(guest.name for guest in self.facts[hub].guests if guest.public_key in revoked_keys)
        return sorted(names)

    def is_in_mesh(self, name: str) -> bool:
        """Return whether this node has answered, and not another mesh on its host."""
        return name in self.facts and name not in self.outsiders
