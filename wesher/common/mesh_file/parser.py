"""The mesh file, which has the inventory (inventory.py) and the settings of all nodes.

    ["*"]                       a section is a group, or a pattern of node names as in an access rule
    mtu = 1380                  a later section overrides a single value
    allow = ["@admins:22"]      and adds to a list, unless it restores the default with ""
    must-deny = ["web*:22"]     an assertion about the section's nodes, as is must-allow

The whole file is always checked, so that a mistake stops the first node and not only the ones that it concerns.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import allows_all, allows_any, describe_target, parse_rules
from wesher.common.access.rules import Rules
from wesher.common.config.changes import SETTABLE, add_items, check_settings, check_value, find_setting, is_list
from wesher.common.config.guests import GuestAddress, list_admitted
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.config.options import (
    NO_RULES,
    NOBODY,
    check_node_names,
    describe_value,
    parse_access_rule,
    parse_routes,
    parse_subnet,
)
from wesher.common.mesh_file.guests import SERVING_KEYS, Locate
from wesher.common.mesh_file.inventory import (
    HEAD_KEYS,
    LOGIN_KEYS,
    Inventory,
    matches,
    overlaps,
    require_list,
    suggest,
    take_inventory,
)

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


class Section(NamedTuple):
    """`patterns` are what the `title` stands for. `values` are as in the settings file, by the name of the setting."""

    title: str
    patterns: Sequence[str]
    values: Mapping[str, str]
    assertions: Sequence[tuple[str, AccessRule]] = ()


@dataclass(frozen=True, slots=True)
class MeshFile:
    inventory: Inventory
    sections: Sequence[Section]

    @property
    def has_rules(self) -> bool:
        return any(one.values.get("allow") for one in self.sections)

    @property
    def patterns(self) -> list[str]:
        """The names and patterns that the file tells apart. Any node has the settings of the narrowest that matches.

        A guest's name counts too, because a node that the file doesn't list may have the same.
        """
        named = (pattern for one in self.sections if one.values for pattern in one.patterns)
        return [*dict.fromkeys(map(str.lower, (*self.inventory.nodes, *self.inventory.guest_nets, *named, "*")))]

    def leave_out_guests(self, names: Collection[str]) -> MeshFile:
        """Return the file as it would be without the sections of these guests."""
        guests = {name: entry for name, entry in self.inventory.guests.items() if name not in names}
        return replace(self, inventory=replace(self.inventory, guests=guests))

    def select(self, node_name: str) -> dict[str, str]:
        """Return the settings that the file has for this node, by variable. An empty value means the default."""
        selected = self.select_written(node_name)
        for name, items in self._derive_guest_settings(node_name):
            option = SETTABLE[name]
            selected[option.env_var] = add_items(option, selected.get(option.env_var, ""), items)
        return selected

    def _derive_guest_settings(self, node_name: str) -> Iterator[tuple[str, str]]:
        """WireGuard takes an accepted subnet's packets only from its gateway, so no other node can pose as a guest."""
        if admitted := self.select_guests(node_name):
            yield "guests", describe_value(tuple(admitted))
        serving = {self.inventory.guests[one.name].via for one in admitted}
        for via, served in self.inventory.guest_nets.items():
            if via.lower() == node_name.lower():
                yield "routes", str(served.net)
            elif via in serving:
                yield "accept-routes", f"{served.net}={via}"

    def select_guests(self, node_name: str) -> list[GuestAddress]:
        """Return the guests to which the node opens any port."""
        guests = self.inventory.guest_addresses
        return guests and list_admitted(self.select_rules(node_name), guests)

    def select_subnets(self, node_name: str) -> list[Network]:
        """Return the subnets that the node advertises or accepts, apart from the networks of guests."""
        selected = self.select_written(node_name)
        texts = (selected.get(SETTABLE[name].env_var, "") for name in ROUTE_SETTINGS)
        return [*dict.fromkeys(subnet for text in texts for subnet in list_subnets(text))]

    def select_written(self, node_name: str) -> dict[str, str]:
        """Like `select`, without what follows from the guests."""
        selected: dict[str, str] = {}
        for section in (one for one in self.sections if one.values and matches(one.patterns, node_name)):
            for name, value in section.values.items():
                option, old = SETTABLE[name], selected.get(SETTABLE[name].env_var, "")
                selected[option.env_var] = add_items(option, old, value) if is_list(option) and value else value
        return selected

    def select_rules(self, node_name: str) -> Rules:
        return parse_rules(self.select_written(node_name).get(ALLOW, ""))

    def select_required(self, node_name: str) -> Rules:
        """Return the node's assertions of the kind must-allow."""
        sections = (one for one in self.sections if one.assertions and matches(one.patterns, node_name))
        return [rule for one in sections for kind, rule in one.assertions if kind == "must-allow"]

    def overlooks(self, node_name: str) -> bool:
        """Return whether the file has access rules, but says nothing about this node's, as after a typo."""
        return self.has_rules and ALLOW not in self.select_written(node_name)

    def may_relay(self, node_name: str) -> bool:
        return allows_relaying(self.select_written(node_name))

    def list_doubts(self, names: Collection[str]) -> Iterator[str]:
        """Yield a warning for each section that is probably misspelled, given the `names` that the mesh knows."""
        known = [*self.inventory.nodes, *names]
        for title, patterns, values, assertions in self.sections:
            is_used = values or assertions or title.lower() in self.inventory.addresses
            if is_used and patterns and not any(matches(patterns, name) for name in known):
                yield f'the section ["{title}"] matches no node yet{suggest(title, known)}'
            sources = (name for _, rule in assertions for name in rule.names)
            for source in (
                one for one in sources if not any(matches([one], name) for name in (*known, *self.inventory.guests))
            ):
                yield f'{source} in an assertion of ["{title}"] matches no device yet{suggest(source, known)}'

    def list_idle_assertions(self, names: Collection[str], former_guests: Collection[str] = ()) -> Iterator[str]:
        """Yield an error for each assertion that can't fail, because its section or a name in it matches no node."""
        guests = {*self.inventory.guests, *former_guests}
        known = [*self.inventory.nodes, *names]

        def is_known(patterns: Sequence[str]) -> bool:
            return any(overlaps(patterns, name) for name in known)

        for title, patterns, _, assertions in (one for one in self.sections if one.assertions and one.patterns):
            if not is_known(patterns):
                yield f'the section ["{title}"] has assertions, but matches no node{suggest(title, known)}'
            for source in (name for _, rule in assertions for name in rule.names):
                if "*" not in source and source not in guests and not is_known([source]):
                    yield f'{source} in an assertion of ["{title}"] is not a node{suggest(source, known)}'


def list_subnets(routes: str) -> list[Network]:
    """Return the networks in the value of one of the ROUTE_SETTINGS. Raises ValueError."""
    return [parse_subnet(item.partition("=")[0].strip()) for item in routes.split(",") if item]


def decode_mesh_file(content: bytes) -> str:
    """Raises ValueError."""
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
    """Raises ValueError, whose message has the line. A failed assertion is such an error."""
    text = decode_mesh_file(content)
    try:
        tables = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        for number, line in enumerate(text.split("\n"), start=1):
            if re.match(r"([<|=>])\1{6}", line):
                raise ValueError(
                    f"line {number}: this is a merge conflict; resolve it, and remove its markers"
                ) from None
        is_repeated = str(error).startswith(("Cannot declare", "Cannot overwrite"))
        hint = (
            "write each section and key only once" if is_repeated else 'write sections as ["db*"], and text in quotes'
        )
        raise ValueError(f"invalid TOML: {error}; {hint}") from None
    locate = partial(_locating, text)
    inventory = take_inventory(tables, locate)
    file = MeshFile(inventory, [_read_section(title, table, inventory, locate) for title, table in tables.items()])
    for section in (one for one in file.sections if "allow" in one.values):
        with locate(section.title, "allow"):
            for pattern in section.patterns:  # together with those of other sections, the rules may be too many
                check_node_names(file.select_rules(pattern), inventory.guest_addresses)
    for via, served in inventory.guest_nets.items():
        with locate(via, "guest-net"):
            _check_guest_net(file, served.net)
    for section in file.sections if check_assertions else ():
        for kind, assertion in section.assertions:
            with locate(section.title, kind):
                _check_assertion(file, section, assertion, is_allowed=kind == "must-allow")
    return file


def _check_guest_net(file: MeshFile, net: Network) -> None:
    for section in file.sections:
        subnets = (one for name in ROUTE_SETTINGS for one in list_subnets(section.values.get(name, "")))
        if other := next(filter(net.overlaps, subnets), None):
            raise ValueError(f'{net} overlaps {other} in ["{section.title}"]; guests need a network of their own')


def _read_section(title: str, table: Any, inventory: Inventory, locate: Locate) -> Section:
    if not isinstance(table, dict):
        with locate("", title):
            raise ValueError(f"{title} is outside any section" + (suggest(title, HEAD_KEYS) or '; put ["*"] above it'))
    with locate(title):
        if not NAME_PATTERN.fullmatch(title.removeprefix("@")):
            raise ValueError('a section is one name, or the start of one followed by *, as in ["db*"]')
        patterns = inventory.expand(title)
    values, assertions = {}, []
    for key, value in table.items():
        with locate(title, key):
            if isinstance(value, dict):
                raise ValueError(f'a name with a dot needs quotes, as in ["{title}.{key}"]')
            if key in SHARED_PORTS and title != "*":
                raise ValueError(f'{key} must be the same on every node, so it can only be in ["*"]')
            if key in _ASSERTIONS:
                assertions += [(key, parse_access_rule(one)) for one in _expand(require_list(key, value), inventory)]
            else:
                values[key] = _format_value(key, value, inventory)
    return Section(title, patterns, values, assertions)


def _format_value(name: str, value: object, inventory: Inventory) -> str:
    if name in _REFUSALS:
        raise ValueError(f"{name} cannot be set in a section, because {_REFUSALS[name]}")
    if name not in SETTABLE and (fix := suggest(name, (*_ASSERTIONS, *LOGIN_KEYS, *SERVING_KEYS, "members"))):
        raise ValueError(f"there is no setting {name!r}" + (fix if name != "members" else "; only a group has members"))
    option = find_setting(name)
    match value:
        case bool() if option.metavar is None:
            text = "1" if value else ""
        case str() | list() if name == "allow" and value != "":
            rules = value.split(",") if isinstance(value, str) else require_list(name, value)
            text = ",".join(_expand(rules, inventory)) or NO_RULES
        case str() | int() | float() if not isinstance(value, bool):
            text = str(value)
        case []:
            raise ValueError(f'{name} is an empty list; for the default, which has no items, write ""')
        case list() if is_list(option):
            text = ",".join(require_list(name, value))
        case _:
            form = "a list of strings" if is_list(option) else "a single value" if option.metavar else "true or false"
            raise ValueError(f"{name} must be {form}")
    check_value(option, text)
    return text


def _expand(rules: Sequence[str], inventory: Inventory) -> Iterator[str]:
    """Replace each group by its members. A rule for nobody is left out."""
    for who, colon, rest in (rule.partition(":") for rule in rules):
        if "," in who + rest:
            raise ValueError("a rule cannot contain a comma; write each as a string of its own, with + between ports")
        if names := [name for word in who.split("+") for name in inventory.expand(word)]:
            yield f"{'+'.join(names)}{colon}{rest}"
        else:
            parse_access_rule(f"nobody{colon}{rest}")


def _check_assertion(file: MeshFile, section: Section, assertion: AccessRule, *, is_allowed: bool) -> None:
    """A pattern stands for every name that it matches, because a token may admit nodes that the file doesn't list.
    Patterns nest, so it is enough to try the assertion's own, and the narrower ones of sections and rules. Such a node
    may even have a guest's name, so that is no reason to skip it."""
    sections = [one for one in file.sections if "allow" in one.values or "routes" in one.values]
    for node in _narrow(section.patterns, (pattern for one in sections for pattern in one.patterns)):
        rules = file.select_rules(node)
        named = (name for rule in rules if rule != NOBODY for name in rule.names)
        sources = _narrow(assertion.names, named)
        if node in sources and not node.endswith("*") and node not in file.inventory.guests:
            sources.remove(node)  # no rule applies to a node's connections to itself
        if is_allowed:
            _check_is_routed(file, node, assertion.destination)
            wrong = [source for source in sources if not allows_all(rules, source, assertion)]
        else:
            wrong = [source for source in sources if allows_any(rules, source, assertion)]
        if wrong:
            verb, target = "cannot" if is_allowed else "can", describe_target(assertion)
            target = target if is_allowed else target.replace("every port", "a port")
            cause = "" if rules else ", which has no access rules"
            hint = "; a pattern includes the nodes that may join later" if "*" in wrong[0] + node else ""
            if node in file.inventory.guests:
                hint = "; a node may have this guest's name, so give the name rules, or leave it out of this section"
            raise ValueError(f"the assertion fails: {wrong[0]} {verb} reach {target} on {node}{cause}{hint}")


def _check_is_routed(file: MeshFile, node: str, destination: Network | None) -> None:
    """Routes that the file doesn't mention may have been set by hand."""
    if destination is None or (text := file.select_written(node).get("WESHER_ROUTES")) is None:
        return
    routes = parse_routes(text) if text else ()
    if not any(destination[0] in one.network and destination[-1] in one.network for one in routes):
        raise ValueError(f"the assertion fails: {destination} is not within one of the routes of {node}")


def _narrow(patterns: Sequence[str], others: Iterable[str]) -> list[str]:
    """Return the `others` that lie within `patterns`, and then those themselves, in lower case."""
    return [*dict.fromkeys(one.lower() for one in (*others, *patterns) if matches(patterns, one))]


def find_line(text: str, title: str, key: str = "") -> int | None:
    """Return the index of the line with a section's header, or on which its `key` begins. The head has the title "".
    tomllib keeps no positions."""
    current = ""
    for number, line in enumerate(text.split("\n")):
        if line.lstrip().startswith("["):
            with suppress(ValueError, RecursionError):  # a line of a nested list
                current = next(iter(tomllib.loads(f"{line}\n")))
                if current == title and not key:
                    return number
        elif key and current == title and re.match(rf"""\s*["']?{re.escape(key)}["']?\s*[=.]""", line):
            return number
    return None


@contextmanager
def _locating(text: str, title: str, key: str = "") -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        places = (title, key), (title, ""), ("", title)
        number = next((found for place in places if (found := find_line(text, *place)) is not None), 0)
        raise ValueError(f"line {number + 1}: {error}") from None
