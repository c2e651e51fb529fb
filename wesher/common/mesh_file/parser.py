"""The mesh file, which has the inventory (inventory.py) and the settings of all nodes.

    ["*"]                       a section is a group, or a pattern of node names as in an access rule
    mtu = 1380                  a later section overrides a single value
    allow = ["@admins:22"]      and adds to a list, unless it restores the default with ""
    must-deny = ["web*:22"]     an assertion about the section's nodes, as is must-allow
    public-ports = [443]        what exits leave open at the nodes' public addresses; a later section replaces it

The whole file is always checked, so that a mistake stops the first node and not only the ones that it concerns.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache, partial
from ipaddress import IPv4Address
from itertools import chain, product
from typing import Any, Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.config.changes import (
    SETTABLE,
    add_items,
    check_is_settable,
    check_settings,
    check_value,
    find_setting,
    is_list,
    respell_setting,
)
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.config.names import resolve_destinations
from wesher.common.config.options import (
    Option,
)
from wesher.common.config.patterns import NameIndex, PatternIndex
from wesher.common.config.ports import PortRange
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.guests import GUEST_KEYS, SERVING_KEYS, Locate
from wesher.common.mesh_file.inventory import (
    HEAD_KEYS,
    LOGIN_KEYS,
    Inventory,
    check_node_name,
    matches,
    require_list,
    suggest,
    take_inventory,
)
from wesher.common.mesh_file.names import collect_aliases
from wesher.common.mesh_file.rules import RuleReader, fit_rules
from wesher.common.mesh_file.syntax import NEWER_WESHER, decode_mesh_file, locating, parse_toml
from wesher.common.policy.exit_filter import DEFAULT_PUBLIC_PORTS
from wesher.common.policy.grants import Grant, Target, contains
from wesher.common.policy.policy import Policy
from wesher.common.ranges import Ranges, merge_ranges
from wesher.common.wire.endpoint import is_private
from wesher.warden.options import Alias

ALLOW: Final = SETTABLE["allow"].env_var
GUESTS: Final = SETTABLE["guests"].env_var
ACCEPT_ROUTES: Final = SETTABLE["accept-routes"].env_var
ROUTE_SETTINGS: Final = ("routes", "accept-routes")
SHARED_PORTS: Final = ("cluster-port", "wireguard-port")

_REFUSALS: Final = {
    **dict.fromkeys(("owner", "owners", "overlay-net", "publisher"), "it belongs above the first section"),
    "unsigned": "wesher-owner changes it in an order that keeps the tunnels up",
    "node-name": "a node's section is its name; see `wesher-owner rename --help`",
    "guests": "each guest has a section of its own; see `wesher-owner guest add --help`",
    "address-range": "it comes from the token that has admitted the node",
}

_ASSERTIONS: Final = ("must-allow", "must-deny")
_RELAY_VARIABLES: Final = ("WESHER_NO_RELAY", "WESHER_BIND_ADDR", "WESHER_BIND_IFACE")
_OTHER_KEYS: Final = (*_ASSERTIONS, *LOGIN_KEYS, *SERVING_KEYS, "members", "public-ports", "public-addresses")

_EVERYBODY: Final = ("any", "all", "anyone", "everyone", "everybody")  # as other firewalls and people say it
_MAX_SUGGESTIONS: Final = 10  # each compares a word with all names


class Section(NamedTuple):
    """The settings and assertions in one section.

    `patterns` are what the `title` stands for. `values` are as in the settings file, by the name of the setting. Each
    assertion is its kind, must-allow or must-deny, and what it is about.
    """

    title: str
    patterns: Sequence[str]
    values: Mapping[str, str]
    assertions: Sequence[tuple[str, Grant]] = ()
    public_ports: Ranges | None = None  # None if the section doesn't say
    public_addresses: Sequence[IPv4Address] = ()

    def list_asserted_sources(self) -> list[str]:
        """Return the names and patterns whose access the assertions are about."""
        sources: list[str] = []
        for _kind, assertion in self.assertions:
            sources += assertion.names
        return sources

    def list_admitted_sources(self) -> list[str]:
        """Return the names and patterns in the section's access rules."""
        rules = Settings().with_values(self.values).allow
        patterns = dict.fromkeys(rule.pattern for rule in rules)
        return list(dict.fromkeys("+".join(patterns).split("+")))


@dataclass(frozen=True)
class MeshFile:
    """What the file asks for. The `select` methods take a node's name, or a pattern for the nodes of a token."""

    inventory: Inventory
    sections: Sequence[Section]
    aliases: Mapping[str, Alias] = field(default_factory=dict)  # those of all sections, by name

    @property
    def has_rules(self) -> bool:
        return any(section.values.get("allow") for section in self.sections)

    @cached_property
    def patterns(self) -> list[str]:
        """The names and patterns that the file tells apart. Any node has the settings of the narrowest that matches.

        A guest's name counts too, because a node that the file doesn't list may have the same.
        """
        patterns = [*self.inventory.nodes, *self.inventory.guest_nets]
        for section in self.sections:
            if section.values or section.public_ports is not None:
                patterns += section.patterns
        patterns.append("*")
        return list(dict.fromkeys(pattern.lower() for pattern in patterns))

    @property
    def public_addresses(self) -> dict[str, Sequence[IPv4Address]]:
        """The values of `public-addresses`, by node."""
        addresses = {}
        for section in self.sections:
            if section.public_addresses:
                addresses[self.inventory.find_node(section.title) or section.title] = section.public_addresses
        return addresses

    @cached_property
    def advertised_subnets(self) -> dict[Network, list[str]]:
        """Each subnet in a `routes`, with the names and patterns of its gateways."""
        # A removed node's name may linger in a group. Its rules have gone with its section, so it would look wide open.
        titles = {section.title.lower() for section in self.sections}
        gateways: dict[Network, list[str]] = {}
        for pattern in self.patterns:
            if pattern.endswith("*") or pattern in titles:
                for subnet in self.select_written(pattern).list_subnets("routes"):
                    gateways.setdefault(subnet, []).append(pattern)
        return gateways

    def select_public_ports(self, node_name: str) -> Ranges:
        """Return the ports at the node's public addresses that every guest with an exit may reach."""
        for section in reversed(self.select_sections(node_name)):
            if section.public_ports is not None:
                return section.public_ports
        return DEFAULT_PUBLIC_PORTS

    def leave_out_guests(self, names: Collection[str]) -> MeshFile:
        """Return the file as it would be without the sections of these guests."""
        guests = {name: entry for name, entry in self.inventory.guests.items() if name not in names}
        return replace(self, inventory=replace(self.inventory, guests=guests))

    @cached_property
    def _section_index(self) -> PatternIndex[Section]:
        return PatternIndex((section.patterns, section) for section in self.sections)

    def select_sections(self, node_name: str) -> Sequence[Section]:
        return self._section_index.find(node_name)

    def select(self, node_name: str) -> Settings:
        """Return the settings that the file has for this node. An empty value means the default.

        Besides those that are written in its sections, three follow from the file's guests:

        guests          the guests that the node admits, which means that it opens a port to them
        routes          the guests' network that the node itself serves
        accept-routes   the network of each admitted guest, but only via the node that serves it. WireGuard then drops
                        packets with a guest's address from any other node, so no other node can pose as a guest.
        """
        settings = self.select_written(node_name)
        guests, hubs = self._admit_guests(settings.get_explicit("allow"))
        if guests:
            settings = settings.with_values({"guests": guests})

        for hub, served in self.inventory.guest_nets.items():
            if hub.lower() == node_name.lower():
                name, route = "routes", str(served.net)
            elif hub in hubs:
                name, route = "accept-routes", f"{served.net}={hub}"
            else:
                continue
            settings = settings.with_values({name: add_items(SETTABLE[name], settings.get_explicit(name), route)})
        return settings

    @cached_property
    def _admit_guests(self) -> Callable[[str], tuple[str, set[str]]]:
        """Given a value of `allow`, return the value of `guests` that goes with it, and the nodes that serve those."""
        texts: dict[str, list[str]] = {}
        for guest in self.inventory.guest_addresses:
            texts.setdefault(guest.name, []).append(str(guest))
        guest_names = NameIndex(texts)

        @cache  # most nodes share their rules with others
        def admit(allow: str) -> tuple[str, set[str]]:
            name_lists = {grant.names for grant in Policy.parse(allow).grants}
            names = sorted(set().union(*map(guest_names.select, name_lists)))
            hubs = {hub for name in names for hub in self.inventory.guests[name].hubs}
            return ",".join(text for name in names for text in texts[name]), hubs

        return admit

    def select_written(self, node_name: str) -> Settings:
        """Like `select`, without what follows from the guests."""
        selected: dict[str, str] = {}
        for section in self.select_sections(node_name):
            for name, value in section.values.items():
                option = SETTABLE[name]
                if is_list(option) and value:
                    selected[option.env_var] = add_items(option, selected.get(option.env_var, ""), value)
                else:
                    selected[option.env_var] = value
        if ALLOW in selected:
            selected[ALLOW] = fit_rules(selected[ALLOW])
        return Settings(selected)

    def select_policy(self, node_name: str) -> Policy:
        return Policy.of(self.select(node_name))

    def select_subnets(self, node_name: str) -> list[Network]:
        """Return the subnets that the node advertises or accepts, apart from the networks of guests."""
        settings = self.select_written(node_name)
        return list(dict.fromkeys((*settings.list_subnets("routes"), *settings.list_subnets("accept-routes"))))

    def select_assertions(self, node_name: str, kind: str) -> list[Grant]:
        """Return the node's assertions of one `kind`, which is must-allow or must-deny."""
        assertions = []
        for section in self.select_sections(node_name):
            assertions += [assertion for its_kind, assertion in section.assertions if its_kind == kind]
        return assertions

    def overlooks(self, node_name: str) -> bool:
        """Return whether the file has access rules, but says nothing about this node's, as after a typo."""
        return self.has_rules and ALLOW not in self.select_written(node_name)

    def may_relay(self, node_name: str) -> bool:
        return allows_relaying(self.select_written(node_name))

    def list_doubts(self, names: Collection[str]) -> Iterator[str]:
        """Yield a warning for each section or name that probably isn't what was meant, given the `names` that the mesh
        knows."""
        node_names = [*self.inventory.nodes, *names]
        nodes = NameIndex(node_names)
        tokens = PatternIndex([(names, True)])  # some of the names are tokens' patterns
        devices = NameIndex([*node_names, *self.inventory.guests])
        suggest_node = _make_suggester(node_names)

        for section in self.sections:
            title = section.title
            is_public = section.public_ports is not None or section.public_addresses
            is_used = section.values or section.assertions or is_public or title.lower() in self.inventory.addresses
            if is_used and section.patterns and not any(nodes.select(section.patterns)):
                if any(devices.select(section.patterns)):
                    yield f'the section ["{title}"] matches only guests, which use the settings of their hub'
                else:
                    yield f'the section ["{title}"] matches no node yet{suggest_node(title)}'

            for source in section.list_asserted_sources():
                if not any(devices.select([source])):
                    yield f'{source} in an assertion of ["{title}"] matches no device yet{suggest_node(source)}'

            for route in Settings().with_values(section.values).accept_routes:
                if route.gateways and not nodes.select(route.gateways) and not any(map(tokens.find, route.gateways)):
                    yield (
                        f'["{title}"] accepts {route.network} only from {"+".join(route.gateways)}, which matches no '
                        "node; if the subnet has no gateway any more, delete it from accept-routes"
                    )

            # A rule may well name a node that only a token will admit, so only other firewalls' habits are doubted.
            for source in section.list_admitted_sources():
                fix = _explain_foreign_source(source)
                if fix and not any(devices.select([source])):
                    yield f'{source} in a rule of ["{title}"] is taken for a name, which no device has{fix}'

    def list_idle_assertions(self, names: Collection[str], former_guests: Collection[str] = ()) -> Iterator[str]:
        """Yield an error for each assertion that can't fail, because its section or a name in it matches no node.

        The `names` count as nodes, and the `former_guests` as guests, in addition to those that the file lists.
        """
        guest_names = {*self.inventory.guests, *former_guests}
        node_names = [*self.inventory.nodes, *names]  # some may be patterns
        narrower = NameIndex(node_names)
        broader = PatternIndex([(node_names, True)])
        suggest_node = _make_suggester(node_names)

        def matches_a_node(patterns: Sequence[str]) -> bool:
            return any(narrower.select(patterns)) or any(map(broader.find, patterns))

        for section in self.sections:
            is_empty_group = not section.patterns
            if is_empty_group or not section.assertions:
                continue

            title = section.title
            if not matches_a_node(section.patterns):
                yield f'the section ["{title}"] has assertions, but matches no node{suggest_node(title)}'
            for source in section.list_asserted_sources():
                if "*" in source or source in guest_names:  # a pattern may match a node that joins later
                    continue
                if not matches_a_node([source]):
                    yield f'{source} in an assertion of ["{title}"] is not a node{suggest_node(source)}'


def _make_suggester(names: Collection[str]) -> Callable[[str], str]:
    """Return a function that suggests a fix for a word that is none of the `names`, for the first few such words."""
    fixes: dict[str, str] = {}

    def suggest_name(word: str) -> str:
        if word not in fixes and len(fixes) < _MAX_SUGGESTIONS:
            fixes[word] = _explain_foreign_source(word) or suggest(word, names)
        return fixes.get(word, "")

    return suggest_name


def _explain_foreign_source(name: str) -> str:
    """Return the fix if `name` is what another firewall would take for everybody or for an address, or else ""."""
    if name.lower() in _EVERYBODY:
        return "; did you mean *, which stands for everybody?"
    if re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9.]*\*?", name):
        return "; name the device, because rules don't go by address"
    return ""


def allows_relaying(settings: Mapping[str, str]) -> bool:
    """Return whether a public node with these settings is a relay. Raises ValueError."""
    return all(_is_relay_setting(variable, settings.get(variable, "")) for variable in _RELAY_VARIABLES)


@cache  # a rollout asks about every node before each turn
def _is_relay_setting(variable: str, value: str) -> bool:
    return check_settings({variable: value}).can_relay


def parse_mesh_file(content: bytes, *, check_assertions: bool = True) -> MeshFile:
    """Parse and check a whole mesh file. Raises ValueError for the first mistake, with its line. A failed assertion is
    such a mistake."""
    text = decode_mesh_file(content)
    tables = parse_toml(text)
    locate = partial(locating, text)

    inventory = take_inventory(tables, locate)
    rules = RuleReader(inventory)

    # The aliases come first, because a rule in any section can have one as its destination.
    aliases_by_section = {}
    for title, table in tables.items():
        if isinstance(table, dict) and "aliases" in table:
            with locate(title, "aliases"):
                value = _format_value("aliases", table["aliases"], rules)
            aliases_by_section[title] = Settings().with_values({"aliases": value}).aliases
    aliases = collect_aliases(aliases_by_section, inventory, tables, locate)

    sections = []
    for title, table in tables.items():
        tables_by_node = _resolve_destinations(title, table, aliases, locate)
        section = _read_section(title, table, inventory, rules, locate)
        sections.append(section)
        for node, own_table in tables_by_node.items():
            with locate(title, next(iter(own_table))):
                if not matches(section.patterns, node):
                    raise ValueError(f"a rule's destination is an alias of {node}, so move it to that node's section")
            sections.append(_read_section(title, own_table, inventory, rules, locate)._replace(patterns=[node]))
    file = MeshFile(inventory, sections, aliases)

    for via, served in inventory.guest_nets.items():
        with locate(via, "guest-net"):
            _check_guest_net(file, served.net)
    _check_combined_lists(file, locate)
    if check_assertions:
        _check_assertions(file, locate)
    return file


def _check_combined_lists(file: MeshFile, locate: Locate) -> None:
    """Raise ValueError if a section's rules or names, together with those of other sections, are too many for a node,
    or don't go together."""
    for section, name in product(file.sections, ("allow", "aliases", "split-dns")):
        if name not in section.values:
            continue
        with locate(section.title, name):
            for pattern in section.patterns:
                try:
                    file.select_written(pattern).parse(name)
                except ValueError as error:
                    raise ValueError(f"{name}, with all sections for {pattern}: {error}") from None


def _check_guest_net(file: MeshFile, net: Network) -> None:
    """Raise ValueError if the guest network overlaps a subnet that any section advertises or accepts."""
    for section in file.sections:
        for name in ROUTE_SETTINGS:
            for subnet in Settings().with_values(section.values).list_subnets(name):
                if net.overlaps(subnet):
                    raise ValueError(
                        f'{net} overlaps {subnet} in ["{section.title}"]; guests need a network of their own'
                    )


def _resolve_destinations(
    title: str, table: Any, aliases: Mapping[str, Alias], locate: Locate
) -> dict[str, dict[str, list[str]]]:
    """Replace the aliases in the rules and assertions of a section's `table`, since nodes only take addresses.

    A rule whose destination is a node only concerns that node. Move those to a further table for each node, and return
    these. Raises ValueError for a mistake.
    """
    tables_by_node: dict[str, dict[str, list[str]]] = {}
    if not aliases or not isinstance(table, dict):
        return tables_by_node

    for key in ("allow", *_ASSERTIONS):
        value = table.get(key)
        with locate(title, key):
            texts = value.split(",") if isinstance(value, str) and key == "allow" else value
            if not isinstance(texts, list):
                continue
            resolved = [part for text in require_list(key, texts) for part in resolve_destinations(text, aliases)]
            if resolved == [("", text) for text in texts]:
                continue
            if isinstance(value, str) and len(texts) > 1:
                raise ValueError("with an alias, allow must be a list, with each rule as a string of its own")

        table[key] = [rule for node, rule in resolved if not node]
        for node, rule in resolved:
            if node:
                tables_by_node.setdefault(node, {}).setdefault(key, []).append(rule)
    return tables_by_node


def _read_section(title: str, table: Any, inventory: Inventory, rules: RuleReader, locate: Locate) -> Section:
    """Return the settings and assertions in a section. Raises ValueError for the first mistake."""
    if not isinstance(table, dict):
        if isinstance(table, list) and table and isinstance(table[0], dict):
            with locate(title):
                raise ValueError(f'a section has single brackets, as in ["{title}"]')
        with locate("", title):
            if title in SETTABLE or title in _OTHER_KEYS:
                fix = suggest(title, HEAD_KEYS) or '; put ["*"] above it'
                raise ValueError(f"{title} is outside any section{fix}")
            raise ValueError(f"{title} is outside any section{suggest(title, HEAD_KEYS)}{NEWER_WESHER}")

    with locate(title):
        if not NAME_PATTERN.fullmatch(title.removeprefix("@")):
            raise ValueError('a section is one name, or the start of one followed by *, as in ["db*"]')
        patterns = inventory.expand(title)

    public_ports = None
    if "public-ports" in table:
        with locate(title, "public-ports"):
            public_ports = _read_public_ports(table.pop("public-ports"))
    public_addresses = []
    if "public-addresses" in table:
        with locate(title, "public-addresses"):
            check_node_name(title)
            texts = require_list("public-addresses", table.pop("public-addresses"))
            public_addresses = [_parse_public_address(text) for text in texts]

    values = {}
    assertions = []
    for key, value in table.items():
        with locate(title, key):
            if isinstance(value, dict) and key not in SETTABLE and key not in _OTHER_KEYS:
                raise ValueError(f'a name with a dot needs quotes, as in ["{title}.{_join_dotted_name(key, value)}"]')
            if key in SHARED_PORTS and title != "*":
                raise ValueError(f'{key} must be the same on every node, so it can only be in ["*"]')

            if key in _ASSERTIONS:
                assertions += [(key, assertion) for assertion in rules.read_assertions(key, value)]
            else:
                values[key] = _format_value(key, value, rules)
    return Section(title, patterns, values, assertions, public_ports, public_addresses)


def _join_dotted_name(label: str, table: dict[str, Any]) -> str:
    """Return the rest of a name such as db1.example.com, of which TOML has made one table for each label."""
    for key, value in table.items():
        if isinstance(value, dict):
            return f"{label}.{_join_dotted_name(key, value)}"
    return label


def _read_public_ports(value: object) -> Ranges:
    """Return the ranges in a list such as `[443, "8000-8099"]`, or the default for "". Raises ValueError."""
    if value == "":
        return DEFAULT_PUBLIC_PORTS
    if not isinstance(value, list) or not all(re.fullmatch("[0-9-]+", str(item)) for item in value):
        raise ValueError('public-ports must be a list of ports and ranges without protocols, as in [443, "8000-8099"]')
    ranges = [PortRange.parse(str(item)) for item in value]
    return merge_ranges((first, last) for first, last, _ in ranges)


def _parse_public_address(text: str) -> IPv4Address:
    with suppress(ValueError):
        address = IPv4Address(text)
        if not is_private(address):
            return address
    raise ValueError(f"{text!r} is not a public IPv4 address, and an exit leads to no others; leave it out")


def _check_setting_name(name: str) -> None:
    """Raise ValueError if `name` doesn't belong in a section, or resembles one of the keys that aren't settings."""
    if name in _REFUSALS:
        raise ValueError(f"{name} cannot be set in a section, because {_REFUSALS[name]}")
    if name in SETTABLE:
        return
    if name == "members":
        raise ValueError(f"there is no setting {name!r}; only a group has members")
    if name in GUEST_KEYS:
        raise ValueError(f"only a guest has {name}, and its section needs guest-of and public-key")
    check_is_settable(name)

    spelling = respell_setting(name)
    fix = suggest(spelling, (*SETTABLE, *_OTHER_KEYS, "address")) or "; `wesher set --help` lists the settings"
    raise ValueError(f"there is no setting {name!r}{fix}{NEWER_WESHER}")


def _format_value(name: str, value: object, rules: RuleReader) -> str:
    """Return the TOML `value` of the setting `name` as the settings file has it. Raises ValueError if there is no such
    setting, or the value doesn't suit it."""
    _check_setting_name(name)
    option = find_setting(name)
    is_flag = option.metavar is None
    is_access_rules = name == "allow" and value != ""  # "" restores the default, as for any other setting

    if isinstance(value, bool):  # first, because a bool would pass for an int
        if not is_flag:
            raise ValueError(f"{name} must be {_describe_form(option)}")
        text = "1" if value else ""
    elif is_access_rules and isinstance(value, str | list):
        text = rules.format_allow(value)
    elif isinstance(value, str | int | float):
        text = str(value)
    elif value == []:
        raise ValueError(f'{name} is an empty list; for the default, which has no items, write ""')
    elif isinstance(value, list) and is_list(option):
        text = ",".join(require_list(name, value))
    else:
        raise ValueError(f"{name} must be {_describe_form(option)}")

    _check_value(name, text)
    if name == "accept-routes":
        for routes in value if isinstance(value, list) else [text]:
            _refuse_ambiguous_gateways(routes)
    return text


@lru_cache(maxsize=256)  # many sections have the same values
def _check_value(name: str, text: str) -> None:
    check_value(SETTABLE[name], text)


def _refuse_ambiguous_gateways(routes: str) -> None:
    """Raise ValueError for a string such as `NET,NET=gw1`, which would accept the first subnet from any node."""
    items = routes.split(",")
    unrestricted = [item for item in items if "=" not in item]
    if unrestricted and len(unrestricted) < len(items):
        raise ValueError(
            f"a comma ends an item, so this would accept {unrestricted[0]} from any node; write a list, with each "
            "subnet and its gateways as a string of its own"
        )


def _describe_form(option: Option) -> str:
    if is_list(option):
        return "a list of strings"
    return "a single value" if option.metavar else "true or false"


def _check_assertions(file: MeshFile, locate: Locate) -> None:
    """Raise ValueError unless each assertion holds on every node of its section.

    A token may later admit a node that the file doesn't list, even under a guest's name. An assertion must hold for
    such a node too. So the node that is connected to and the source that connects can be patterns, such as db*.
    `_narrow` explains which patterns are tried.
    """
    # Any section may give some of another one's nodes other rules or routes.
    patterns: list[str] = []
    for section in file.sections:
        if "allow" in section.values or "routes" in section.values:
            patterns += section.patterns
    patterns_with_rules = NameIndex(patterns)

    find_wrong_sources = cache(list_wrong_sources)  # most nodes share their policy with others
    for section in file.sections:
        nodes = _narrow(section.patterns, patterns_with_rules) if section.assertions else []
        for (kind, assertion), node in product(section.assertions, nodes):
            with locate(section.title, kind):
                is_must_allow = kind == "must-allow"
                if is_must_allow:
                    _check_is_routed(file, node, assertion.target.destination)

                policy = file.select_policy(node)
                is_single_node = not node.endswith("*") and node not in file.inventory.guests
                for source in find_wrong_sources(policy, assertion, is_must_allow=is_must_allow):
                    if is_single_node and source == node:  # no rule applies to a node's connections to itself
                        continue
                    access = describe_wrong_access(assertion, is_must_allow=is_must_allow)
                    cause = "" if policy.is_filtering else ", which has no access rules"
                    hint = _make_hint(file, source, node)
                    on_gateway = Target(assertion.target.ports)
                    if is_must_allow and policy.allows(policy.interpret(source), on_gateway):
                        rule = assertion.with_names([source])
                        hint = f'; a rule without a destination only opens the node itself, so add "{rule}" to allow'
                    raise ValueError(f"the assertion fails: {source} {access} on {node}{cause}{hint}")


def list_wrong_sources(policy: Policy, assertion: Grant, *, is_must_allow: bool) -> list[str]:
    """Return the names and patterns for which the `policy` breaks a must-allow or a must-deny."""
    name_lists = dict.fromkeys(grant.names for grant in policy.grants)
    sources = _narrow(assertion.names, NameIndex(chain.from_iterable(name_lists)))
    if is_must_allow:
        return [source for source in sources if not policy.allows(policy.interpret(source), assertion.target)]
    return [source for source in sources if policy.allows_any(policy.interpret(source), assertion.target)]


def describe_wrong_access(assertion: Grant, *, is_must_allow: bool) -> str:
    if is_must_allow:
        return f"cannot reach {assertion.target}"
    return f"can reach {assertion.target.describe(all_ports='a port')}"


def _make_hint(file: MeshFile, source: str, node: str) -> str:
    """Return the end of the message for an assertion that fails because of a node that may not exist yet, or ""."""
    if node in file.inventory.guests:
        return "; a node may have this guest's name, so give the name rules, or leave it out of this section"
    if "*" in source or "*" in node:
        return "; a pattern includes the nodes that may join later"
    return ""


def _check_is_routed(file: MeshFile, node: str, destination: Network | None) -> None:
    """Raise ValueError if the file sets the node's routes, and none of them contains the `destination`."""
    if destination is None:
        return
    settings = file.select_written(node)
    if not settings.has("routes"):  # routes that the file doesn't mention may have been set by hand
        return
    if not any(contains(subnet, destination) for subnet in settings.list_subnets("routes")):
        raise ValueError(f"the assertion fails: {destination} is not within one of the routes of {node}")


def _narrow(patterns: Sequence[str], candidates: NameIndex) -> list[str]:
    """Return the `candidates` that lie within `patterns`, and then the `patterns` themselves, all in lower case.

    Trying these is as good as trying every name that `patterns` match. Suppose that an assertion is for db*, and the
    file has rules for db1* and web*. The result is then db1* and db*:

    - db1* stands for the names that start with db1, which have rules of their own.
    - db* stands for all its other names, which the file treats alike.
    - web* is left out, because it shares no name with db*.

    No pattern can overlap db* only partly. A * only comes at the end, so of two patterns that share a name, one
    contains the other.
    """
    return list(dict.fromkeys(pattern.lower() for pattern in (*candidates.select(patterns), *patterns)))
