"""The answer of `wesher-owner access`: a row for each rule in force, with the nodes and guests that it lets through.

A `Destination` is a node whose rules are shown, and a *source* is a node or guest that might connect to it. A rule can
have a `destination` as well, which is the network that it is limited to. A *label* is the text under which the table
shows a device. A guest's `reach` is the list of networks to which its hub forwards its packets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.config.expiry import format_expiry
from wesher.common.config.patterns import PatternIndex
from wesher.common.config.ports import ALL_TRAFFIC, PROTOCOLS, Ports
from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet.access import Access, Admission, list_unsigned_names, locate
from wesher.owner.fleet.drift import find_deviations, list_setting_drift
from wesher.owner.fleet.fleet import Fleet, NodeState
from wesher.owner.fleet.gateways import Resident
from wesher.owner.fleet.guests import drop_guest_nets, find_expiry_problem
from wesher.owner.fleet.names import NameInUse, list_names_in_use
from wesher.owner.views import firewalls
from wesher.owner.views.effects import GroupNames
from wesher.owner.views.exits import ExitView
from wesher.owner.views.members import describe_members, members_to_json
from wesher.warden.rules import covers

_MAX_NAMES: Final = 400  # in one cell

_CONTAINERS_NOTE: Final = (
    "A host's containers and virtual machines count as the host: they have its access to other nodes, and reach every "
    "port of their own."
)


class Permission(NamedTuple):
    """Whom one access rule of a node admits, and to what. The fields are those of --json.

    destination   the network that the rule is limited to, or None if it opens the node itself
    ports         the ports that the rule opens, or None for all
    rule          the names in the rule. It is None if the node has no rules, and "none" if they admit nobody.
    admits        the labels of the devices that the rule lets through
    subnets       those of a gateway without rules, which are open too
    unrouted      the nodes that the rule names, but that have no route to its `destination` or to the `subnets`
    """

    node: str
    destination: str | None
    ports: str | None
    rule: str | None
    admits: Sequence[str]
    subnets: Sequence[str]
    unrouted: Sequence[str] = ()

    @property
    def row(self) -> tuple[str, ...]:
        """The cells of its row in the table."""
        if self.rule == "none":
            return self.node, "", "none", "none", "nobody"

        if self.destination:
            destination = self.destination
        elif self.subnets:
            destination = f"itself, {', '.join(self.subnets)}"
        else:
            destination = ""

        admitted = abbreviate_list(self.admits, _MAX_NAMES) or "nobody yet"
        if self.unrouted:
            admitted += f"; no route to the subnet: {abbreviate_list(self.unrouted, _MAX_NAMES)}"
        return self.node, destination, self.ports or "all", self.rule or "no rules: wide open", admitted


class Detour(NamedTuple):
    """Whom a gateway's rule lets through to a node's address in a subnet. The fields are those of --json."""

    node: str
    address: str
    ports: str | None
    through: str
    admits: Sequence[str]

    @property
    def row(self) -> tuple[str, ...]:
        return self.node, self.address, self.ports or "all", self.through, abbreviate_list(self.admits, _MAX_NAMES)


class Destination(NamedTuple):
    """What some rows are about: one node, or all the `nodes` of a token that have the same `policy`."""

    label: str
    policy: Policy
    nodes: Sequence[NodeState]

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.nodes]


def list_destinations(fleet: Fleet) -> list[Destination]:
    """Return the nodes whose rules `access` shows: those that the user has chosen, and then the members without a
    login.

    A node is left out if we don't know the policy that it runs with (`in_force`). The nodes that have joined with the
    same token become a single destination if they have the same policy.
    """
    destinations = []
    for name in fleet.chosen:
        node = fleet.nodes.get(name)
        if node and node.in_force:
            destinations.append(Destination(name, node.in_force, [node]))

    # A member's label is the pattern of its token, such as `web*`, or else its own name.
    nodes_by_label: dict[str, dict[Policy, list[NodeState]]] = {}
    for member in fleet.members:
        node = fleet.nodes[member.name]
        if node.in_force:
            nodes_by_label.setdefault(member.label, {}).setdefault(node.in_force, []).append(node)
    for label, nodes_by_policy in nodes_by_label.items():
        for policy, nodes in nodes_by_policy.items():
            is_token = label.endswith("*")
            examples = f" ({abbreviate_list([Name(node.name) for node in nodes], 3)})" if is_token else ""
            destinations.append(Destination(f"{label}{examples}", policy, nodes))
    return destinations


class AccessView:
    """Collects the rows of the table, and a sentence for each port that the user has asked about.

    `from_option` is the value of --from, or "" without that option, and `patterns` are the names that it stands for.
    The devices that match the patterns are *selected*, and only they are shown as sources.
    """

    def __init__(self, fleet: Fleet, from_option: str, patterns: Sequence[str]) -> None:
        self._fleet = fleet
        self._from_option = from_option
        self._patterns = PatternIndex([(patterns, True)])  # `find(name)` is empty unless the device is selected
        self._access = Access(fleet)
        self._groups = GroupNames(fleet.inventory)
        self._selected_guests = [served for served in fleet.guests if self._patterns.find(served.guest.name.raw)]
        self._exits = ExitView(fleet, self._selected_guests)

        self._destinations: list[Destination] = []
        self._permissions: list[Permission] = []
        self._detours: list[Detour] = []
        self._answers: list[str] = []  # the sentences about single ports
        self._guest_labels: dict[tuple[object, ...], list[str]] = {}  # the cache of `_label_guests`

    def add(self, destination: Destination, ports: Sequence[Ports | None]) -> None:
        """Add the rows for the rules that open these `ports` of the destination, and a sentence about each port.

        Each of the `ports` is a single one, or None for all. None adds a row for every rule, but no sentence.
        """
        self._destinations.append(destination)
        # If a hub has failed, its guests are missing, and a port could wrongly be called closed.
        hubs = self._fleet.inventory.guest_nets.keys()
        knows_all_guests = hubs.isdisjoint(self._fleet.failures)

        added: list[Permission] = []
        for port in ports:
            permissions = list(self._list_permissions(destination, port))
            added += [permission for permission in permissions if permission not in added]  # ports may share a rule
            self._detours += [detour for detour in self._list_detours(destination, port) if detour not in self._detours]
            if port is not None and knows_all_guests:
                self._answers += self._answer(destination, port)
        self._permissions += added

    def _answer(self, destination: Destination, port: Ports) -> Iterator[str]:
        """Yield the sentences about one port. If it names no protocol, and the rules treat TCP and UDP differently,
        each of those gets its own."""
        variants = [Ports.of(port.select(protocol), protocol) for protocol in PROTOCOLS if port.select(protocol)]
        rights = [(self._list_admitted(destination, one), self._list_detours(destination, one)) for one in variants]
        if rights[0] == rights[-1]:
            variants = [port]
        for variant in variants:
            detours = self._list_detours(destination, variant)
            if self._list_admitted(destination, variant) or not detours:
                yield self._describe_port(destination, variant)
            for node, address, _, gateway, admitted in detours:
                sources = abbreviate_list(admitted, _MAX_NAMES)
                yield f"Port {variant} of {node} is open to {sources} at its address {address}, through {gateway}."
            yield from self._exits.describe_port(destination.names, variant)

    def _list_admitted(self, destination: Destination, port: Ports) -> list[str]:
        """Return the labels of the selected devices that the rules let through to a port."""
        permissions = self._list_permissions(destination, port)
        return list(dict.fromkeys(name for permission in permissions for name in permission.admits))

    def _list_detours(self, destination: Destination, port: Ports | None) -> list[Detour]:
        """Return the gateways' rules that open the `port`, or any, at an address that the destination has in a subnet.
        Its own rules don't apply there."""
        detours = []
        for gateway, (name, address) in self._residents:
            if name not in destination.names:
                continue
            place = Target(port or ALL_TRAFFIC, ip_network(address))
            for permission in self._list_permissions(gateway, port, place):
                if admitted := [label for label in permission.admits if label != name]:
                    detours.append(Detour(name, str(address), permission.ports, gateway.label, admitted))
        return detours

    @cached_property
    def _residents(self) -> Sequence[tuple[Destination, Resident]]:
        """Each gateway, with each node to which it leads."""
        residents = []
        for name, node in self._fleet.nodes.items():
            if node.in_force:
                gateway = Destination(str(Name(name)), node.in_force, [node])
                for subnet in drop_guest_nets(node.in_force.subnets, self._fleet.inventory):
                    residents += [(gateway, resident) for resident in self._fleet.residents.find(name, subnet)]
        return residents

    def _list_permissions(
        self, destination: Destination, port: Ports | None, host: Target | None = None
    ) -> Iterator[Permission]:
        """Yield a row of the table for each of the destination's rules.

        Given a `port`, only the rules that open it on the node itself are included, and given a `host` in a subnet,
        only those that open that. With --from, a rule is left out if it names none of the selected devices. Without any
        of these, a node that admits nobody gets a row that says so.
        """
        policy = destination.policy
        node = destination.nodes[0]  # it stands for all of them, since they share the policy
        if not policy.grants and not port and not self._from_option:
            yield Permission(destination.label, destination=None, ports=None, rule="none", admits=[], subnets=[])

        addresses = [ip_network(node.address) for node in destination.nodes if node.address]
        peer_labels = self._label_known_peers(node.name)
        for admission in self._access.list_admissions(node.name, policy):
            # An admission is one rule (`grant`) with the nodes and guests that it names.
            target = admission.grant.target  # the ports and the network that the rule opens
            if host:
                part = target.intersect(host) if policy.is_filtering else host
                if part is None:
                    continue
                target = Target(target.ports, part.destination)
            elif port:
                opens_node_itself = target.applies_to(locate(node, policy))
                if not opens_node_itself or not target.ports & port:
                    continue

            # Without rules, the subnets behind the node are open too, apart from the guests' networks, to which nobody
            # can connect. A question about one port concerns the node alone.
            subnets = []
            if not policy.is_filtering and not port:
                subnets = drop_guest_nets(policy.subnets, self._fleet.inventory)

            # A rule for a subnet is of no use to a node that has no route there, so such nodes are listed separately.
            source_labels = self._select_sources(admission.nodes, destination, peer_labels)
            subnets_needing_route = [target.destination] if target.destination and (host or not port) else subnets
            unrouted = {}
            for name, label in source_labels.items():
                if subnets_needing_route and self._lacks_route(name, destination, subnets_needing_route):
                    unrouted[name] = label
            if target.destination is None:  # even the unrouted nodes reach the node itself
                admitted = list(source_labels.values())
            else:
                admitted = [label for name, label in source_labels.items() if name not in unrouted]

            opened_networks = [target.destination] if target.destination else [*addresses, *subnets]
            admitted += self._label_guests(admission, node.name, opened_networks)
            if self._from_option and not admitted and not unrouted:
                continue

            yield Permission(
                node=destination.label,
                destination=str(target.destination) if target.destination else None,
                ports=None if target.has_all_ports else str(target.ports),
                rule=self._groups.describe(admission.grant.names) if policy.is_filtering else None,
                admits=admitted,
                subnets=[str(subnet) for subnet in subnets],
                unrouted=list(unrouted.values()),
            )

    def _lacks_route(self, source: str, destination: Destination, subnets: Sequence[Network]) -> bool:
        """Return whether the node `source` has a route to none of the `subnets` through the destination."""
        gateways = destination.names
        return all(self._access.lacks_route(source, gateway, subnet) for gateway in gateways for subnet in subnets)

    @cached_property
    def _labels_of_all_nodes(self) -> Mapping[str, str]:
        """The label of each node that is selected as a source, by its name, according to all nodes' reports."""
        return self._label_members(self._access.everyone.values())

    def _label_known_peers(self, name: str) -> Mapping[str, str]:
        """Return the label of each selected source that the node `name` knows as a peer, by the source's name.

        A node can only be reached by the peers that it knows, so we go by its own list of members if we can. If we have
        no report from it, we assume that it knows all nodes. A node may also shorten its report by leaving out the
        healthy members (`omitted_members`), and we then assume that it knows each node that it hasn't mentioned.
        """
        node = self._fleet.running.get(name)
        if node is None:
            return self._labels_of_all_nodes
        if node.omitted_members and not node.members and not node.unsigned:  # a shortcut: the report names nobody
            return self._labels_of_all_nodes

        # The setting `unsigned` lists the names that the node admits without an approval. Anyone with the cluster key
        # can join under such a name, so show it as a source even if no member has it now.
        members = {name: Member(name=Name(name), state="left") for name in list_unsigned_names(node.unsigned)}
        members |= {member.name.raw: member for member in node.members}
        own_labels = self._label_members(members.values())
        if not node.omitted_members:
            return own_labels
        omitted_labels = {name: label for name, label in self._labels_of_all_nodes.items() if name not in members}
        return omitted_labels | own_labels

    def _label_members(self, members: Collection[Member]) -> dict[str, str]:
        """Return a label such as `web1` or `web1 (not approved)` for each member that is selected as a source, by its
        name.

        A revoked member is left out. One that is offline counts, because it has its rights again when it returns.
        """
        labels = {}
        for member in members:
            if member.state != "revoked" and self._patterns.find(member.name.raw):
                # `signer` is the owner who has approved the member. An "absent" node is one that we expect but that
                # isn't in the mesh, so its lack of a signer says nothing.
                is_unapproved = self._fleet.inventory.owners and not member.signer and member.state != "absent"
                labels[member.name.raw] = f"{member.name} (not approved)" if is_unapproved else str(member.name)
        return labels

    def _select_sources(
        self, admitted_names: Sequence[str], destination: Destination, peer_labels: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the labels of the destination's peers that a rule admits, by their names.

        A destination that is a single node isn't listed as its own source. If it consists of several nodes that share a
        token, they are listed, because they can reach each other.
        """
        own_name = destination.nodes[0].name if len(destination.nodes) == 1 else None
        return {name: peer_labels[name] for name in admitted_names if name in peer_labels and name != own_name}

    def _label_guests(self, admission: Admission, node: str, opened_networks: Sequence[Network]) -> list[str]:
        """Return a label such as `bob (guest of hub1)` for each selected guest that can use one of the `node`'s rules.

        The rule must admit the guest, and its hub must forward its packets to one of the `opened_networks`.
        """
        useful_reaches = set()  # those that lead to any of the opened networks
        for reach in self._reaches:
            if any(network.overlaps(opened) for network in reach for opened in opened_networks):
                useful_reaches.add(reach)

        # Nodes with the same policy share one Admission object, so the cache usually has their labels already.
        key = id(admission), frozenset(useful_reaches)
        if key not in self._guest_labels:
            labels = []
            for hub, guest in admission.guests:
                if guest.reach in useful_reaches and self._patterns.find(guest.name.raw):
                    labels.append(f"{guest.name} (its own guest)" if hub == node else f"{guest.name} (guest of {hub})")
            self._guest_labels[key] = labels
        return self._guest_labels[key]

    @cached_property
    def _reaches(self) -> Collection[tuple[Network, ...]]:
        """The distinct values of `reach` among the selected guests. Many share one, which is then only tested once."""
        return {served.guest.reach for served in self._selected_guests}

    def _describe_port(self, destination: Destination, port: Ports) -> str:
        """Return a sentence that says who can reach one port."""
        subject = f"Port {port} of {destination.label}"
        number = port[0].first
        if number in self._own_ports:
            return f"{subject} is one of wesher's own, to which no access rule applies."

        admitted = abbreviate_list(self._list_admitted(destination, port), _MAX_NAMES)
        if not admitted:
            return f"{subject} is closed to {self._from_option or 'all other nodes'}."

        # The rules admit somebody, but the host's own firewalls (`ingress`) may still drop the connection.
        facts = self._fleet.facts.get(destination.label)
        if facts and facts.ingress and port.select("tcp") and (dropping := facts.ingress.list_dropping(number)):
            return f"{subject} would be open to {admitted}, but its firewall ({dropping[0].name}) closes it for TCP."
        return f"{subject} is open to {admitted}."

    @cached_property
    def _own_ports(self) -> Collection[int]:
        """The ports that wesher itself uses. All nodes have the same two."""
        return {port for facts in self._fleet.facts.values() for port in facts.saved_settings.own_ports}

    def _list_names(self) -> list[NameInUse]:
        """Return the aliases and split domains that lead to the destinations, or into their subnets."""
        nodes = {name.lower() for destination in self._destinations for name in destination.names}
        subnets = {subnet for destination in self._destinations for subnet in destination.policy.subnets}
        return [
            used
            for used in list_names_in_use(self._fleet.facts)
            if used.node in nodes or any(covers(subnets, address) for address in used.addresses)
        ]

    def to_json(self) -> dict[str, object]:
        """Return the result of `access --json`. `rules` has the rows of the main table, and `exits` has what guests can
        reach at the nodes' public addresses."""
        names = {name for destination in self._destinations for name in destination.names}
        return {
            "rules": [permission._asdict() for permission in self._permissions],
            "through_subnets": [detour._asdict() for detour in self._detours],
            "exits": [access._asdict() for access in self._exits.list_access(names)],
            "names": [{"name": used.name, "target": used.target, "nodes": used.nodes} for used in self._list_names()],
            "members": members_to_json(self._fleet.members),
            "errors": {name: " ".join(lines) for name, lines in self._fleet.failures.items()},
        }

    def describe(self) -> list[terminal.Shown]:
        """Return the result of `access`: the sentences that answer the user's question, the table of rules, the members
        without a login, what guests reach through exit nodes, and the notes about guests."""
        parts: list[terminal.Shown] = list(self._answers)

        # If --from has selected no rule at all, say so instead of printing nothing.
        is_all_closed = not (self._permissions or self._detours or self._fleet.failures)  # a failed node may be open
        if not parts and self._from_option and self._destinations and is_all_closed:
            labels = abbreviate_list([destination.label for destination in self._destinations])
            # A guest with an exit node may still reach ports at the nodes' public addresses.
            place = " in the mesh" if any(served.guest.has_exit for served in self._selected_guests) else ""
            parts.append(f"No port of {labels} is open to {self._from_option}{place}.")
        if parts and self._permissions:
            parts.append("")

        rows = [permission.row for permission in self._permissions]
        parts.append(terminal.Table(("NODE", "DESTINATION", "PORTS", "RULE", "ADMITS"), rows))
        parts += describe_members(self._fleet)

        if detour_rows := [detour.row for detour in self._detours]:
            parts += ["", terminal.Table(("NODE", "SUBNET ADDRESS", "PORTS", "THROUGH", "OPEN TO"), detour_rows)]

        names = {name for destination in self._destinations for name in destination.names}
        if exit_rows := [access.row for access in self._exits.list_access(names)]:
            parts += ["", terminal.Table(("NODE", "PUBLIC ADDRESS", "PORTS", "THROUGH", "OPEN TO"), exit_rows)]

        if name_rows := [(used.name, used.target, abbreviate_list(used.nodes, 20)) for used in self._list_names()]:
            parts += ["", terminal.Table(("NAME", "STANDS FOR", "ON"), name_rows)]

        # The notes warn where an exit node lets guests bypass a node's rules, which is moot for a wide open node.
        filtering = [destination for destination in self._destinations if not destination.policy.is_wide_open]
        filtering_names = [name for destination in filtering for name in destination.names]
        notes = [*self._exits.list_notes(filtering_names, self._fleet.inventory), *self._list_guest_notes()]
        if filtering:
            notes.append(_CONTAINERS_NOTE)
        notes = list(dict.fromkeys(notes))  # both of a guest's hubs report its expiry
        if notes:
            parts += ["", *notes]
        return parts

    def _list_guest_notes(self) -> Iterator[str]:
        """Yield the notes about each hub's guests: when their access expires, and that root on the hub can pose as
        them."""
        inventory = self._fleet.inventory
        hubs_of_selected_guests = [served.via for served in self._selected_guests]
        for hub in dict.fromkeys((*inventory.guest_nets, *hubs_of_selected_guests)):  # the file's hubs come first
            guests = [served.guest for served in self._selected_guests if served.via == hub]
            if expired := [guest.name for guest in guests if guest.is_expired]:
                yield f"The access of {abbreviate_list(expired, _MAX_NAMES)} has expired."
            for guest in guests[:_MAX_NAMES]:
                if guest.expires_at is not None and not guest.is_expired:
                    yield f"The access of {guest.name} expires at {format_expiry(guest.expires_at)}."

            # This matters if --from selects one of the hub's guests, or the hub itself.
            if guests or (self._patterns.find(hub) and inventory.list_guests_of(hub)):
                yield f"Root on {hub} can pose as any guest that it serves."


def show_caveats(fleet: Fleet) -> None:
    """Warn of whatever may make the rights in the table differ from what devices really reach.

    That is an old gateway, a node that accepts names without approval, guests that differ from the file or
    won't expire on time, and a host's own firewall.
    """
    for warning in fleet.old_gateways.values():
        terminal.warn(warning)

    chosen_facts = {name: fleet.facts[name] for name in fleet.chosen if name in fleet.running}
    for name, facts in chosen_facts.items():
        node = fleet.running[name]
        warnings_by_setting = find_deviations(fleet.inventory, name, node)
        if text := warnings_by_setting.get("unsigned"):  # that setting lists the names that need no approval
            terminal.warn(text)
        if node.guests:
            differing_settings = list_setting_drift(fleet.file, facts)
            if "guests" in differing_settings or "accept-routes" in differing_settings:
                terminal.warn(f"the guests of {name}, or their gateways, differ from the file; see: wesher-owner plan")

    for hub in fleet.inventory.guest_nets:
        if hub in fleet.facts and (text := find_expiry_problem(fleet.inventory, fleet.facts[hub])):
            terminal.warn(text)
    firewalls.quote_closed_ports(fleet.file, chosen_facts, with_notes=True)
