"""What one node lets in. A rule opens the node itself or, if it has a destination, that part of a subnet.

This is the only code that evaluates access rules. `plan`, `access`, `why`, the report, the assertions and the lock-out
check all ask it, and launcher/firewall/access_table.py and gateway/rules.py compile its grants for the kernel.
tests/contract/test_one_answer.py sends packets through those tables to hold them all to one answer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, lru_cache
from itertools import chain

from privhelper.bounds import Address, Network
from wesher.common.caches import cache_per_node
from wesher.common.config.guests import GuestAddress, leave_out_guests, select_guest_nets
from wesher.common.config.options import NOBODY, describe_value, parse_access_rules
from wesher.common.config.patterns import NameIndex, PatternIndex
from wesher.common.config.ports import ALL_PORTS, ALL_TRAFFIC, NO_PORTS, Ports
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions
from wesher.common.policy.grants import STRANGER, FromGuest, FromNode, Grant, Source, Target
from wesher.warden.options import AcceptedSubnet, AccessRule
from wesher.warden.rules import matches_name


class _Access:
    """The grants that admit some source. It remembers its answers, since a thousand sources may ask the same."""

    def __init__(self, grants: Sequence[Grant], *, is_filtered: bool) -> None:
        self.grants = grants
        self._is_filtered = is_filtered
        self.targets = list(dict.fromkeys(grant.target for grant in grants))
        self._closed_ports: dict[Target, Ports] = {}

    def find_closed_ports(self, target: Target) -> Ports:
        if not self._is_filtered:
            return NO_PORTS
        ports = self._closed_ports.get(target)
        if ports is None:
            ports = self._closed_ports[target] = _find_uncovered(target, self.targets)
        return ports


@dataclass(frozen=True, eq=False)
class Policy:
    """The four settings that decide what a node lets in, and what follows from them.

    rules      `allow`. Without any, the node doesn't filter.
    guests     `guests`: the names by which the node knows the guests' addresses. A guest with two hubs has two.
    subnets    `routes`: where the node forwards to, as a gateway
    accepted   `accept-routes`: the subnets that it reaches through other nodes, and from which it takes packets
    """

    rules: tuple[AccessRule, ...] = ()
    guests: tuple[GuestAddress, ...] = ()
    subnets: tuple[Network, ...] = ()
    accepted: tuple[AcceptedSubnet, ...] = ()

    @classmethod
    def of(cls, settings: Settings) -> Policy:
        """Return the policy of a node with these settings. Invalid rules admit nobody."""
        return _share_policy(*map(settings.get_explicit, ("allow", "guests", "routes", "accept-routes")))

    @classmethod
    def of_options(cls, options: StartOptions) -> Policy:
        subnets = tuple(route.network for route in options.routes)
        return cls(tuple(options.allow), tuple(options.guests), subnets, tuple(options.accept_routes))

    @classmethod
    def parse(cls, allow: str) -> Policy:
        """Return a policy with only rules, from the value of `allow`. Raises ValueError if that is invalid."""
        return cls(parse_access_rules(allow) if allow else ())

    @classmethod
    def granting(cls, grants: Iterable[Grant]) -> Policy:
        """Return a policy that allows these grants, and nothing else."""
        rules = dict.fromkeys(grant.to_rule() for grant in grants if grant.names)
        return cls(tuple(rules) or (NOBODY,))

    def format_rules(self) -> str:
        """Return the value of `allow`."""
        return describe_value(self.rules)

    # --- Who is who

    @cached_property
    def guest_names(self) -> frozenset[str]:
        return frozenset(guest.name for guest in self.guests)

    @cached_property
    def guests_by_address(self) -> Mapping[Address, str]:
        return {guest.address: guest.name for guest in self.guests}

    @cached_property
    def guest_nets(self) -> Sequence[Network]:
        """The advertised and accepted subnets that contain a guest."""
        return select_guest_nets([*self.subnets, *(route.network for route in self.accepted)], self.guests)

    def interpret(self, name: str) -> Source:
        """Return whom a name in the rules stands for: the guest that has it or, if there is none, a node."""
        return FromGuest(name) if name in self.guest_names else FromNode(name)

    def identify(self, address: Address, via: str | None = None) -> Source | None:
        """Return as whom the rules judge a packet from a subnet, or None if no tunnel takes it.

        `via` is the gateway that has sent the packet, if that is known.
        """
        if not self.accepts(address, via):
            return None
        name = self.guests_by_address.get(address)
        return STRANGER if name is None else FromGuest(name)

    # --- Routes

    def advertises(self, address: Address) -> bool:
        return any(address in subnet for subnet in self.subnets)

    def accepts(self, address: Address, via: str | None = None) -> bool:
        """Return whether the node exchanges packets with `address` through the gateway `via`, or through any."""
        gateways = self.list_gateways(address)
        if via is None or not gateways:
            return bool(gateways)
        return matches_name(gateways, via)

    def may_route(self, subnet: Network, gateway: str) -> bool:
        """Return whether the node may send anything for `subnet` to this gateway, or is a gateway of that subnet too.

        `gateway` can also be a pattern, of whose nodes any will do.
        """
        if any(subnet.overlaps(own) for own in self.subnets):
            return True
        for route in self.accepted:
            is_allowed = matches_name(route.gateways, gateway) or _intersect_patterns([gateway], route.gateways)
            if is_allowed and subnet.overlaps(route.network):
                return True
        return False

    def list_gateways(self, address: Address) -> list[str]:
        """Return the patterns of the nodes that may be this node's gateway to `address`."""
        patterns: list[str] = []
        for route in self.accepted:
            if address in route.network:
                patterns += route.gateways or ["*"]
        return patterns

    def find_route(self, address: Address) -> Network | None:
        """Return the accepted or advertised subnet that contains `address`, if there is one."""
        for subnet in (*(route.network for route in self.accepted), *self.subnets):
            if address in subnet:
                return subnet
        return None

    # --- What is open

    @property
    def is_filtering(self) -> bool:
        return bool(self.rules)

    @cached_property
    def is_wide_open(self) -> bool:
        """Whether every node reaches every port of this one, as without rules or with a rule such as `*`."""
        return self.allows(FromNode("*"), Target(ALL_PORTS))

    @cached_property
    def grants(self) -> Sequence[Grant]:
        """One grant for each rule, or none for `allow=none`. A node without rules has the grant `*`, although its
        subnets are open too."""
        if not self.rules:
            return [Grant(("*",))]
        return [Grant.of(rule) for rule in self.rules if rule != NOBODY]

    @cached_property
    def node_rules(self) -> tuple[AccessRule, ...]:
        """The rules for the helper, which only deals with nodes. They lack the guests' names."""
        return leave_out_guests(self.rules, self.guests)

    @property
    def node_patterns(self) -> list[str]:
        """The distinct lists of names in the `node_rules`. The kernel has a set of addresses for each."""
        return list(dict.fromkeys(rule.pattern for rule in self.node_rules))

    @cached_property
    def node_grants(self) -> Sequence[Grant]:
        """The `grants` as they apply to nodes, in the same order. One that only names guests is left without names."""
        node_names = {}
        for names in {grant.names for grant in self.grants}:  # many rules may have the same long list
            node_names[names] = tuple(name for name in names if name not in self.guest_names)
        return [Grant(node_names[grant.names], grant.target) for grant in self.grants]

    @cached_property
    def _index_for_nodes(self) -> PatternIndex[list[int]]:
        return _index_positions(self.node_grants)

    @cached_property
    def _index_for_guests(self) -> PatternIndex[list[int]]:
        return _index_positions(self.grants)

    def _find_positions(self, source: Source) -> list[int]:
        """Return where the grants that admit `source` are among the `grants`."""
        if source == STRANGER and self.is_filtering:
            return []
        index = self._index_for_guests if isinstance(source, FromGuest) else self._index_for_nodes
        return sorted(chain.from_iterable(index.find(source.name)))

    @cached_property
    def _find_access(self) -> Callable[[Source], _Access]:
        """Given a source, return what it is granted. The members of a large group all get the same object."""

        @cache
        def share(positions: tuple[int, ...]) -> _Access:
            return _Access([self.grants[position] for position in positions], is_filtered=self.is_filtering)

        @cache_per_node
        def find(source: Source) -> _Access:
            return share(tuple(self._find_positions(source)))

        return find

    def list_grants(self, source: Source) -> list[Grant]:
        """Return the `grants` that admit `source`. A node gains nothing by taking a guest's name."""
        return list(self._find_access(source).grants)

    def list_targets(self, source: Source) -> list[Target]:
        """Return what the rules open to `source`, without repetitions."""
        return list(self._find_access(source).targets)

    def admits(self, source: Source) -> bool:
        """Return whether anything is open to `source`."""
        return bool(self._find_access(source).grants)

    def select_admitted(self, guests: Sequence[GuestAddress]) -> list[GuestAddress]:
        """Return those of the `guests` to which anything is open."""
        index = self._index_for_guests
        return [guest for guest in guests if index.find(guest.name)]

    def group_by_grant(self, sources: Iterable[Source]) -> list[tuple[Grant, list[Source]]]:
        """Return each of the `grants`, with those of the `sources` that it admits."""
        admitted: list[list[Source]] = [[] for _ in self.grants]
        for source in sources:
            for position in self._find_positions(source):
                admitted[position].append(source)
        return list(zip(self.grants, admitted, strict=True))

    def list_admitted_nodes(self, nodes: NameIndex) -> list[Sequence[str]]:
        """Return, for each of the `grants`, the names of the `nodes` that it admits."""
        return [nodes.select(grant.names) for grant in self.node_grants]

    def list_admitted_guests(self, guests: NameIndex) -> list[Sequence[str]]:
        """Like `list_admitted_nodes`, for guests."""
        return [guests.select(grant.names) for grant in self.grants]

    def find_closed_ports(self, source: Source, target: Target) -> Ports:
        """Return the ports of `target` that are closed to `source` at any address of its destination."""
        return self._find_access(source).find_closed_ports(target)

    def find_open_ports(self, source: Source, place: Target = Target()) -> Ports:  # noqa: B008 - it is immutable
        """Return the ports of `place` that are open to `source` at every address. The default is the node itself."""
        return place.ports - self.find_closed_ports(source, place)

    def allows(self, source: Source, target: Target) -> bool:
        """Return whether `source` reaches all of `target`."""
        return not self.find_closed_ports(source, target)

    def allows_any(self, source: Source, target: Target) -> bool:
        """Return whether `source` reaches any part of `target`. Without a destination, the subnets count too, so that
        an assertion such as must-deny = ["ci"] leaves no way in."""
        if not self.is_filtering:
            return True
        for granted in self.list_targets(source):
            place = granted.destination if target.destination is None else target.destination
            if target._replace(destination=place).intersect(granted):
                return True
        return False

    @cached_property
    def exposed_ports(self) -> Ports:
        """The ports of the node itself that are open to anybody at all."""
        return Ports.union(grant.target.ports for grant in self.grants if grant.target.destination is None)

    @cached_property
    def named_ports(self) -> Ports:
        """Those of the `exposed_ports` that a rule lists, and doesn't merely open along with all others."""
        return Policy.granting(grant for grant in self.grants if not grant.target.has_all_ports).exposed_ports

    def restrict_to(self, subnet: Network) -> Policy:
        """Return what this node, as a gateway, lets into `subnet`. Each grant has a destination within that."""
        if not self.is_filtering:
            return replace(self, rules=(Grant(("*",), Target(ALL_TRAFFIC, subnet)).to_rule(),))
        grants = []
        for grant in self.grants:
            if target := grant.target.intersect(Target(ALL_TRAFFIC, subnet)):
                grants.append(Grant(grant.names, target))
        return replace(self, rules=Policy.granting(grants).rules)

    # --- Changes

    def list_gains(self, since: Policy) -> list[Grant]:
        """Return what this policy allows and the earlier one didn't, as grants with only those names and ports.

        A name that is no longer a guest's counts, because a node of that name now gets the guest's rights. For the
        guests that are new, see `list_guest_gains`. To get the losses, swap the two policies.
        """
        if since is self:
            return []

        gains = []
        unchanged_grants = set(since.grants) if since.guest_names <= self.guest_names else set()
        grants = list(self.grants)
        if not self.is_filtering:
            grants += [Grant(("*",), Target(ALL_TRAFFIC, subnet)) for subnet in self.subnets]
        for grant in grants:
            if grant in unchanged_grants:
                continue
            names_by_ports: dict[Ports, list[str]] = {}
            for name in grant.names:
                if ports := since.find_closed_ports(self.interpret(name), grant.target):
                    names_by_ports.setdefault(ports, []).append(name)
            for ports, names in names_by_ports.items():
                gains.append(Grant(tuple(names), Target(ports, grant.target.destination)))
        return gains

    def list_guest_gains(self, since: Policy) -> dict[Target, list[GuestAddress]]:
        """Return what this policy opens to its guests and the earlier one didn't, each with the guests that gain it.

        A guest that is new, or has a new address, gains at that address all that the rules give its name.
        """
        known_guests = set(since.guests)
        have_rules_changed = since.rules != self.rules

        @cache
        def list_gained_targets(access: _Access, earlier_access: _Access | None) -> list[Target]:
            targets = []
            for target in access.targets:
                ports = earlier_access.find_closed_ports(target) if earlier_access else Ports.union([target.ports])
                if ports:
                    targets.append(Target(ports, target.destination))
            return list(dict.fromkeys(targets))

        guests_by_target: dict[Target, list[GuestAddress]] = {}
        for guest in self.guests:
            source = FromGuest(guest.name)
            is_new = guest not in known_guests
            if not is_new and not have_rules_changed:
                continue
            earlier_access = None if is_new else since._find_access(source)
            for target in list_gained_targets(self._find_access(source), earlier_access):
                guests_by_target.setdefault(target, []).append(guest)
        return guests_by_target

    def turns_filtering_off(self, since: Policy) -> bool:
        """Return whether the change from the earlier policy removes the last rule, or opens every port to every node.

        Removing the rule `*` counts too, because even that keeps out the hosts that go around the tunnels.
        """
        if not since.is_filtering:
            return False
        return not self.is_filtering or (self.is_wide_open and not since.is_wide_open)

    def without_names(self, names: Collection[str]) -> Policy:
        """Return the policy with these names struck from its rules. Patterns that match them stay."""
        if not self.is_filtering:
            return self
        grants = [grant.with_names(name for name in grant.names if name not in names) for grant in self.grants]
        return replace(self, rules=Policy.granting(grants).rules)

    def intersect(self, wanted: Policy) -> Policy:
        """Return a policy that allows only what both do, with the guests that both have, and this one's routes.

        The `wanted` rules keep their form as far as possible. A guest that is dropped is also struck from the rules,
        where its name would otherwise admit a node.
        """
        wanted_guests = set(wanted.guests)
        guests = tuple(guest for guest in self.guests if guest in wanted_guests)
        dropped_names = self.guest_names.difference(guest.name for guest in guests)

        if not wanted.is_filtering:
            return replace(self.without_names(dropped_names), guests=guests)
        wanted = wanted.without_names(dropped_names)
        if not self.is_filtering:
            return replace(self, rules=wanted.rules, guests=guests)

        common_grants = []
        for grant in wanted.grants:
            # The names that lose nothing stay together in one rule.
            covered_names = {name for name in grant.names if self.allows(self.interpret(name), grant.target)}
            common_grants.append(grant.with_names(name for name in grant.names if name in covered_names))

            other_names = [name for name in grant.names if name not in covered_names]
            if not other_names:
                continue
            for limit in self.grants:
                if target := grant.target.intersect(limit.target):
                    names = _intersect_patterns(other_names, limit.names)
                    common_grants.append(Grant(tuple(name for name in names if name not in dropped_names), target))
        return replace(self, rules=Policy.granting(common_grants).rules, guests=guests)


@lru_cache(maxsize=1024)
def _share_policy(allow: str, guests: str, routes: str, accept_routes: str) -> Policy:
    """Return one object for all the nodes that have these settings, so that its indexes are only built once."""
    settings = Settings().with_values(
        {"allow": allow, "guests": guests, "routes": routes, "accept-routes": accept_routes}
    )
    subnets = tuple(route.network for route in settings.routes)
    return Policy(settings.allow, settings.guests, subnets, settings.accept_routes)


def _index_positions(grants: Sequence[Grant]) -> PatternIndex[list[int]]:
    """Return an index that finds, for a name, the positions of the grants with each list of names that matches it."""
    positions: dict[tuple[str, ...], list[int]] = {}
    for position, grant in enumerate(grants):
        positions.setdefault(grant.names, []).append(position)
    return PatternIndex(positions.items())


def _find_uncovered(wanted: Target, granted: Sequence[Target]) -> Ports:
    """Return the ports of `wanted` that the `granted` targets leave closed at any address of its destination."""
    open_ports = []
    partial_targets = []
    for target in granted:
        if target.applies_to(wanted):
            open_ports.append(target.ports)
        elif target.destination is not None and wanted.applies_to(target):
            partial_targets.append(target)

    ports = wanted.ports - Ports.union(open_ports)
    if not ports or not partial_targets or wanted.destination is None:
        return ports

    # Rules for the parts of a subnet may cover it together, so try each half on its own.
    return Ports.union(_find_uncovered(Target(ports, half), partial_targets) for half in wanted.destination.subnets())


def _intersect_patterns(first: Sequence[str], second: Sequence[str]) -> list[str]:
    """Return patterns for the names that both lists match. If two patterns overlap, one contains the other."""
    in_first = PatternIndex([(first, True)])
    in_second = PatternIndex([(second, True)])
    patterns = [pattern for pattern in first if in_second.find(pattern)]
    patterns += [pattern for pattern in second if in_first.find(pattern)]
    return list(dict.fromkeys(patterns))
