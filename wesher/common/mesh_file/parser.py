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
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple

from privhelper.addressing import Network
from wesher.common.access.rules import Rules
from wesher.common.config.changes import SETTABLE, add_items, check_settings, check_value, find_setting, is_list
from wesher.common.config.guests import GuestAddress
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.config.options import (
    NO_RULES,
    Option,
    check_node_names,
    parse_access_rule,
    parse_subnet,
)
from wesher.common.config.patterns import PatternIndex
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.guests import SERVING_KEYS, Locate
from wesher.common.mesh_file.inventory import (
    HEAD_KEYS,
    LOGIN_KEYS,
    Inventory,
    check_node_name,
    matches,
    overlaps,
    require_list,
    suggest,
    take_inventory,
)
from wesher.common.policy.exit_filter import DEFAULT_PUBLIC_PORTS
from wesher.common.policy.grants import Grant, contains
from wesher.common.policy.policy import Policy
from wesher.common.policy.ports import Ports, merge_ports
from wesher.common.wire.endpoint import is_private

MAX_FILE_BYTES: Final = 1 << 20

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

_CONFLICT_MARKER: Final = r"([<|=>])\1{6}"  # git's <<<<<<<, |||||||, ======= and >>>>>>>


class Section(NamedTuple):
    """The settings and assertions in one section.

    `patterns` are what the `title` stands for. `values` are as in the settings file, by the name of the setting. Each
    assertion is its kind, must-allow or must-deny, and what it is about.
    """

    title: str
    patterns: Sequence[str]
    values: Mapping[str, str]
    assertions: Sequence[tuple[str, Grant]] = ()
    public_ports: Ports | None = None  # None if the section doesn't say
    public_addresses: Sequence[IPv4Address] = ()

    def list_asserted_sources(self) -> list[str]:
        """Return the names and patterns whose access the assertions are about."""
        sources: list[str] = []
        for _kind, assertion in self.assertions:
            sources += assertion.names
        return sources


@dataclass(frozen=True)
class MeshFile:
    """What the file asks for. The `select` methods take a node's name, or a pattern for the nodes of a token."""

    inventory: Inventory
    sections: Sequence[Section]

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

    def select_public_ports(self, node_name: str) -> Ports:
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
        addresses = self.inventory.guest_addresses
        texts = {guest.name: str(guest) for guest in addresses}

        @cache  # most nodes share their rules with others
        def admit(allow: str) -> tuple[str, set[str]]:
            names = [guest.name for guest in Policy.parse(allow).select_admitted(addresses)]
            return ",".join(texts[name] for name in names), {self.inventory.guests[name].via for name in names}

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
        return Settings(selected)

    def select_policy(self, node_name: str) -> Policy:
        return Policy.of(self.select(node_name))

    def select_guests(self, node_name: str) -> list[GuestAddress]:
        return list(self.select(node_name).guests)

    def select_rules(self, node_name: str) -> Rules:
        return self.select_written(node_name).allow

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

    def select_required(self, node_name: str) -> Rules:
        return [assertion.to_rule() for assertion in self.select_assertions(node_name, "must-allow")]

    def overlooks(self, node_name: str) -> bool:
        """Return whether the file has access rules, but says nothing about this node's, as after a typo."""
        return self.has_rules and ALLOW not in self.select_written(node_name)

    def may_relay(self, node_name: str) -> bool:
        return allows_relaying(self.select_written(node_name))

    def list_doubts(self, names: Collection[str]) -> Iterator[str]:
        """Yield a warning for each section or name in an assertion that is probably misspelled, given the `names` that
        the mesh knows."""
        nodes = [*self.inventory.nodes, *names]
        devices = [*nodes, *self.inventory.guests]
        for section in self.sections:
            title = section.title
            is_public = section.public_ports is not None or section.public_addresses
            is_used = section.values or section.assertions or is_public or title.lower() in self.inventory.addresses
            if is_used and section.patterns and not any(matches(section.patterns, node) for node in nodes):
                yield f'the section ["{title}"] matches no node yet{suggest(title, nodes)}'

            for source in section.list_asserted_sources():
                if not any(matches([source], device) for device in devices):
                    yield f'{source} in an assertion of ["{title}"] matches no device yet{suggest(source, nodes)}'

    def list_idle_assertions(self, names: Collection[str], former_guests: Collection[str] = ()) -> Iterator[str]:
        """Yield an error for each assertion that can't fail, because its section or a name in it matches no node.

        The `names` count as nodes, and the `former_guests` as guests, in addition to those that the file lists.
        """
        guest_names = {*self.inventory.guests, *former_guests}
        node_names = [*self.inventory.nodes, *names]

        def matches_a_node(patterns: Sequence[str]) -> bool:
            return any(overlaps(patterns, name) for name in node_names)

        for section in self.sections:
            is_empty_group = not section.patterns
            if is_empty_group or not section.assertions:
                continue

            title = section.title
            if not matches_a_node(section.patterns):
                yield f'the section ["{title}"] has assertions, but matches no node{suggest(title, node_names)}'
            for source in section.list_asserted_sources():
                if "*" in source or source in guest_names:  # a pattern may match a node that joins later
                    continue
                if not matches_a_node([source]):
                    yield f'{source} in an assertion of ["{title}"] is not a node{suggest(source, node_names)}'


def list_subnets(routes: str) -> list[Network]:
    """Return the networks in the value of one of the ROUTE_SETTINGS. Raises ValueError."""
    return [parse_subnet(item.partition("=")[0].strip()) for item in routes.split(",") if item]


def decode_mesh_file(content: bytes) -> str:
    """Return the file's text, without a byte order mark. Raises ValueError if it is too large, or isn't UTF-8."""
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"the file is larger than {MAX_FILE_BYTES >> 10} KiB; is it the right one?")
    try:
        return content.decode().lstrip("\ufeff")
    except UnicodeDecodeError as error:
        number = len(content[: error.start + 1].splitlines())
        raise ValueError(f"line {number}: this is not UTF-8 text") from None


def allows_relaying(settings: Mapping[str, str]) -> bool:
    """Return whether a public node with these settings is a relay. Raises ValueError."""
    return all(check_settings({variable: settings.get(variable, "")}).can_relay for variable in _RELAY_VARIABLES)


def parse_mesh_file(content: bytes, *, check_assertions: bool = True) -> MeshFile:
    """Parse and check a whole mesh file. Raises ValueError for the first mistake, with its line. A failed assertion is
    such a mistake."""
    text = decode_mesh_file(content)
    tables = _parse_toml(text)
    locate = partial(_locating, text)

    inventory = take_inventory(tables, locate)
    sections = [_read_section(title, table, inventory, locate) for title, table in tables.items()]
    file = MeshFile(inventory, sections)

    _check_combined_rules(file, locate)
    for via, served in inventory.guest_nets.items():
        with locate(via, "guest-net"):
            _check_guest_net(file, served.net)
    if check_assertions:
        _check_assertions(file, locate)
    return file


def _parse_toml(text: str) -> dict[str, Any]:
    """Return the tables in `text`. Raises ValueError, with a hint at the likely cause, if it is invalid."""
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        for number, line in enumerate(text.split("\n"), start=1):
            if re.match(_CONFLICT_MARKER, line):
                raise ValueError(
                    f"line {number}: this is a merge conflict; resolve it, and remove its markers"
                ) from None

        if str(error).startswith(("Cannot declare", "Cannot overwrite")):
            hint = "write each section and key only once"
        else:
            hint = 'write sections as ["db*"], and text in quotes'
        raise ValueError(f"invalid TOML: {error}; {hint}") from None


def _check_combined_rules(file: MeshFile, locate: Locate) -> None:
    """Raise ValueError if a section's rules, together with those of other sections, are too many for a node."""
    guests = file.inventory.guest_addresses
    for section in file.sections:
        if "allow" not in section.values:
            continue
        with locate(section.title, "allow"):
            for pattern in section.patterns:
                check_node_names(file.select_written(pattern).parse("allow") or (), guests)


def _check_guest_net(file: MeshFile, net: Network) -> None:
    """Raise ValueError if the guest network overlaps a subnet that any section advertises or accepts."""
    for section in file.sections:
        for name in ROUTE_SETTINGS:
            for subnet in list_subnets(section.values.get(name, "")):
                if net.overlaps(subnet):
                    raise ValueError(
                        f'{net} overlaps {subnet} in ["{section.title}"]; guests need a network of their own'
                    )


def _read_section(title: str, table: Any, inventory: Inventory, locate: Locate) -> Section:
    """Return the settings and assertions in a section. Raises ValueError for the first mistake."""
    if not isinstance(table, dict):
        with locate("", title):
            fix = suggest(title, HEAD_KEYS) or '; put ["*"] above it'
            raise ValueError(f"{title} is outside any section{fix}")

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
            if isinstance(value, dict):
                raise ValueError(f'a name with a dot needs quotes, as in ["{title}.{key}"]')
            if key in SHARED_PORTS and title != "*":
                raise ValueError(f'{key} must be the same on every node, so it can only be in ["*"]')

            if key in _ASSERTIONS:
                rules = _expand_groups(require_list(key, value), inventory)
                assertions += [(key, Grant.parse(rule)) for rule in rules]
            else:
                values[key] = _format_value(key, value, inventory)
    return Section(title, patterns, values, assertions, public_ports, public_addresses)


def _read_public_ports(value: object) -> Ports:
    """Return the ranges in a list such as `[443, "8000-8099"]`, or the default for "". Raises ValueError."""
    if value == "":
        return DEFAULT_PUBLIC_PORTS
    if not isinstance(value, list) or not all(re.fullmatch("[0-9-]+", str(item)) for item in value):
        raise ValueError('public-ports must be a list of ports and ranges, as in [443, "8000-8099"]')

    ranges: list[tuple[int, int]] = []
    for item in value:
        ranges += Grant.parse(f"*:{item}").target.ports
    return merge_ports(ranges)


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
    if fix := suggest(name, (*_ASSERTIONS, *LOGIN_KEYS, *SERVING_KEYS, "members", "public-ports", "public-addresses")):
        raise ValueError(f"there is no setting {name!r}{fix}")


def _format_value(name: str, value: object, inventory: Inventory) -> str:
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
        text = _format_rules(value, inventory)
    elif isinstance(value, str | int | float):
        text = str(value)
    elif value == []:
        raise ValueError(f'{name} is an empty list; for the default, which has no items, write ""')
    elif isinstance(value, list) and is_list(option):
        text = ",".join(require_list(name, value))
    else:
        raise ValueError(f"{name} must be {_describe_form(option)}")

    check_value(option, text)
    if name == "accept-routes":
        for routes in value if isinstance(value, list) else [text]:
            _refuse_ambiguous_gateways(routes)
    return text


def _refuse_ambiguous_gateways(routes: str) -> None:
    """Raise ValueError for a string such as `NET,NET=gw1`, which would accept the first subnet from any node."""
    items = routes.split(",")
    unrestricted = [item for item in items if "=" not in item]
    if unrestricted and len(unrestricted) < len(items):
        raise ValueError(
            f"a comma ends an item, so this would accept {unrestricted[0]} from any node; write a list, with each "
            "subnet and its gateways as a string of its own"
        )


def _format_rules(value: object, inventory: Inventory) -> str:
    """Return the value of `allow`, a list or a comma-separated string, with its groups expanded."""
    rules = _split_rules(value) if isinstance(value, str) else require_list("allow", value)
    text = ",".join(_expand_groups(rules, inventory))
    return text or NO_RULES


def _split_rules(text: str) -> list[str]:
    """Return the rules in a comma-separated string. Raises ValueError if only some of them have ports or a destination,
    because `anna,bob:22` reads as one rule, but would open every port to anna."""
    texts = text.split(",")
    grants = [Grant.parse(rule.replace("@", "")) for rule in texts]  # a group counts even if it is empty
    forms = {(grant.target.has_all_ports, grant.target.destination is None) for grant in grants}
    without_ports = ["+".join(grant.names) for grant in grants if grant.target.has_all_ports]
    if without_ports and len(forms) > 1:
        raise ValueError(
            f"a comma ends a rule, so this would open every port to {without_ports[0]}; put + between names, "
            'as in "anna+bob:22", or write a list, with each rule as a string of its own'
        )
    return texts


def _describe_form(option: Option) -> str:
    if is_list(option):
        return "a list of strings"
    return "a single value" if option.metavar else "true or false"


def _expand_groups(rules: Sequence[str], inventory: Inventory) -> Iterator[str]:
    """Yield the `rules` with each group replaced by its members. A rule that only names empty groups is left out."""
    for rule in rules:
        if "," in rule:
            raise ValueError("a rule cannot contain a comma; write each as a string of its own, with + between ports")
        who, colon, target = rule.partition(":")

        names: list[str] = []
        for word in who.split("+"):
            names += inventory.expand(word)
        if names:
            yield f"{'+'.join(names)}{colon}{target}"
        else:
            parse_access_rule(f"nobody{colon}{target}")  # its target must still be valid


def _check_assertions(file: MeshFile, locate: Locate) -> None:
    for section in file.sections:
        for kind, assertion in section.assertions:
            with locate(section.title, kind):
                _check_assertion(file, section, assertion, is_must_allow=kind == "must-allow")


def _check_assertion(file: MeshFile, section: Section, assertion: Grant, *, is_must_allow: bool) -> None:
    """Raise ValueError unless the assertion, a must-allow or a must-deny, holds on every node of `section`.

    A token may later admit a node that the file doesn't list, even under a guest's name. The assertion must hold for
    such a node too. So `node` (which is connected to) and `source` (which connects) can be patterns, such as db*.
    `_narrow` explains which patterns are tried.
    """
    # Any section may give some of this one's nodes other rules or routes.
    patterns_with_rules: list[str] = []
    for other in file.sections:
        if "allow" in other.values or "routes" in other.values:
            patterns_with_rules += other.patterns

    target = assertion.target
    for node in _narrow(section.patterns, patterns_with_rules):
        policy = file.select_policy(node)
        sources = _narrow(assertion.names, [name for grant in policy.grants for name in grant.names])
        is_single_node = not node.endswith("*") and node not in file.inventory.guests
        if is_single_node and node in sources:
            sources.remove(node)  # no rule applies to a node's connections to itself

        if is_must_allow:
            _check_is_routed(file, node, target.destination)
            wrong_sources = [source for source in sources if not policy.allows(policy.interpret(source), target)]
            access = f"cannot reach {target}"
        else:
            wrong_sources = [source for source in sources if policy.allows_any(policy.interpret(source), target)]
            access = f"can reach {target}".replace("every port", "a port")

        if wrong_sources:
            source = wrong_sources[0]
            cause = "" if policy.is_filtering else ", which has no access rules"
            raise ValueError(f"the assertion fails: {source} {access} on {node}{cause}{_make_hint(file, source, node)}")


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


def _narrow(patterns: Sequence[str], candidates: Iterable[str]) -> list[str]:
    """Return the `candidates` that lie within `patterns`, and then the `patterns` themselves, all in lower case.

    Trying these is as good as trying every name that `patterns` match. Suppose that an assertion is for db*, and the
    file has rules for db1* and web*. The result is then db1* and db*:

    - db1* stands for the names that start with db1, which have rules of their own.
    - db* stands for all its other names, which the file treats alike.
    - web* is left out, because it shares no name with db*.

    No pattern can overlap db* only partly. A * only comes at the end, so of two patterns that share a name, one
    contains the other.
    """
    index = PatternIndex([(patterns, True)])
    within = [pattern.lower() for pattern in (*candidates, *patterns) if index.find(pattern)]
    return list(dict.fromkeys(within))


def find_line(text: str, title: str, key: str = "") -> int | None:
    """Return the index of the line with a section's header, or on which its `key` begins, or None if there is none.

    The part above the first section has the title "". This searches the text, because tomllib keeps no positions.
    """
    current_title = ""
    for number, line in enumerate(text.split("\n")):
        if line.lstrip().startswith("["):
            with suppress(ValueError, RecursionError):  # a line of a nested list
                (current_title,) = tomllib.loads(f"{line}\n").keys()
                if current_title == title and not key:
                    return number
        elif key and current_title == title and _begins_key(line, key):
            return number
    return None


def _begins_key(line: str, key: str) -> bool:
    return re.match(rf"""\s*["']?{re.escape(key)}["']?\s*[=.]""", line) is not None


@contextmanager
def _locating(text: str, title: str, key: str = "") -> Iterator[None]:
    """Add the line of a section's `key` to any ValueError."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"line {_find_nearest_line(text, title, key) + 1}: {error}") from None


def _find_nearest_line(text: str, title: str, key: str) -> int:
    """Like `find_line`, but fall back on the section's header, then on a key `title` in the head, and then on 0."""
    for place in ((title, key), (title, ""), ("", title)):
        index = find_line(text, *place)
        if index is not None:
            return index
    return 0
