"""The part of the mesh file that isn't settings: the mesh itself, its groups, and how to log in to its nodes.

    overlay-net = "10.70.0.0/16"             above the first section
    owners = ["ssh-ed25519 AAAA... anna"]
    publisher = "ssh-ed25519 AAAA..."        signs the releases

    ["@admins"]
    members = ["anna", "ops-*"]

    [db1]
    ssh = "admin@192.0.2.7"                  or "local", or false for a node that nobody logs in to
    podman = "wesher-agent"                  or docker, or kubectl = "NAMESPACE/POD/CONTAINER"
    unit = "wesher@lab"                      instead, for a second mesh on that host
    address = "10.70.0.5"

The file may come from git, so it can't name a command or an option. Those belong in the user's ssh configuration.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.guests import GuestAddress
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.config.options import (
    describe_value,
    parse_access_rule,
    parse_name_pattern,
    parse_overlay_addr,
    parse_overlay_net,
    parse_owners,
)
from wesher.common.mesh_file.guests import (
    GuestEntry,
    GuestNet,
    Locate,
    Tunnel,
    is_guest_section,
    read_guest_sections,
    take_guest_nets,
)
from wesher.common.wording.advice import Setup
from wesher.common.wording.text import replace_unprintable, shorten
from wesher.warden.addressing import MAX_NAME, is_edge
from wesher.warden.rules import HostsVerdict, judge_host_name, matches_name

LOCAL: Final = "local"
"""The destination that stands for the computer on which wesher-owner runs."""

HEAD_KEYS: Final = ("overlay-net", "owners", "publisher")
_SERVICE_KEYS: Final = ("podman", "docker", "kubectl", "unit")  # each names the container or unit that runs a node
_MAX_NESTED_MEMBERS: Final = 1_000_000  # in the whole file: a group of 1,000 within each of 1,000 others

LOGIN_KEYS: Final = ("ssh", *_SERVICE_KEYS, "sudo")

_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"
_DESTINATION: Final = rf"(?:ssh://)?(?:{_WORD}@)?[A-Za-z0-9_][A-Za-z0-9_.:-]{{0,252}}"
"""ssh would take a leading dash for an option, and a ProxyCommand hands the rest to a shell."""

_UNIT: Final = r"wesher(?:@[A-Za-z0-9_][A-Za-z0-9_-]{0,14})?"
"""The instance's name is also that of its interface, and part of the names of root's files."""


class Login(NamedTuple):
    """How to run commands on a node. `wrapper` are the words that run one in the node's container, and `instance` is
    `lab` for wesher@lab."""

    destination: str
    wrapper: tuple[str, ...] = ()
    needs_root: bool = True
    instance: str = ""

    @property
    def unit(self) -> str:
        return f"wesher@{self.instance}" if self.instance else "wesher"

    @property
    def is_personal(self) -> bool:
        """Whether it leads to another node for each colleague who shares the file."""
        return self.is_local and not self.wrapper

    @property
    def is_local(self) -> bool:
        return self.destination == LOCAL

    @property
    def host(self) -> str:
        """The destination without its user, and without a port in the form ssh://HOST:PORT."""
        host = self.destination.removeprefix("ssh://").rpartition("@")[2]
        return host.partition(":")[0] if self.destination.startswith("ssh://") else host

    def adapt_commands(self, text: str) -> str:
        """Make the commands in a fix act on this node, and not on the host's first mesh."""
        return Setup(self.instance, self.unit).adapt_commands(text) if self.instance else text

    def __str__(self) -> str:
        if self.instance:
            return f"{self.destination} unit {self.unit}"
        words = [self.destination]
        if self.wrapper and self.needs_root:
            words.append("sudo")
        words += self.wrapper
        return " ".join(words)


class OwnerEntry(NamedTuple):
    """An owner's public key. Anybody who can edit the file chooses the `comment`."""

    key: bytes
    comment: str = ""

    @classmethod
    def parse(cls, text: str) -> OwnerEntry:
        """Accept the line of a .pub file, or only its second word. Raises ValueError."""
        line = text.removeprefix("\ufeff").strip().removeprefix("ssh-ed25519")
        try:
            word, *comment = line.split(maxsplit=1)
            (key,) = parse_owners(word)
        except ValueError:
            message = "an owner is the line of an ssh-ed25519 public key file"
            if other_type := re.match(r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]{1,40}", line):
                message += f", and this is {other_type[0]}"
            raise ValueError(message) from None
        return cls(key, shorten(replace_unprintable("".join(comment)), 64))

    @property
    def line(self) -> str:
        return f"ssh-ed25519 {describe_value((self.key,))} {self.comment}".rstrip()

    @property
    def fingerprint(self) -> str:
        return make_ssh_fingerprint(describe_value((self.key,)))

    def __str__(self) -> str:
        return f"{self.fingerprint} {self.comment}".rstrip()


def make_ssh_fingerprint(key: str) -> str:
    """Return what `ssh-keygen -l` shows for the second word of a public key file. Raises ValueError."""
    digest = hashlib.sha256(base64.b64decode(key, validate=True)).digest()
    return f"SHA256:{base64.b64encode(digest).decode('ascii').rstrip('=')}"


@dataclass(frozen=True)
class Inventory:
    """All that the mesh file says apart from settings.

    A node's login in `nodes` is None if the file says that it has none. The names of `groups` begin with @, and
    their members are names and patterns, including those of the groups that they contain.
    """

    net: Network | None = None
    owners: Sequence[OwnerEntry] = ()
    publisher: str = ""  # the first two words of a public key file
    groups: Mapping[str, Sequence[str]] = field(default_factory=dict)
    nodes: Mapping[str, Login | None] = field(default_factory=dict)
    addresses: Mapping[str, Address] = field(default_factory=dict)  # by name in lower case
    guest_nets: Mapping[str, GuestNet] = field(default_factory=dict)  # by the serving node
    guests: Mapping[str, GuestEntry] = field(default_factory=dict)

    @cached_property
    def tunnels(self) -> Sequence[tuple[str, Tunnel]]:
        """The tunnels of all guests, each with its guest's name."""
        return [(name, tunnel) for name, guest in self.guests.items() for tunnel in guest.tunnels]

    @cached_property
    def guests_by_address(self) -> Mapping[Address, str]:
        return {tunnel.address: name for name, tunnel in self.tunnels}

    @cached_property
    def hubs_by_address(self) -> Mapping[Address, str]:
        """The hub behind which each of the guests' addresses lies."""
        return {tunnel.address: tunnel.via for _, tunnel in self.tunnels}

    @cached_property
    def guests_by_key(self) -> Mapping[bytes, str]:
        return {tunnel.public_key: name for name, tunnel in self.tunnels}

    @property
    def guest_addresses(self) -> list[GuestAddress]:
        return sorted(GuestAddress(name, tunnel.address) for name, tunnel in self.tunnels)

    @property
    def serving_keys(self) -> set[bytes]:
        """The values of `guest-key`."""
        return {served.key for served in self.guest_nets.values() if served.key}

    def list_guests_of(self, node_name: str) -> dict[str, GuestEntry]:
        return dict(self._guests_by_hub.get(node_name, {}))

    @cached_property
    def _guests_by_hub(self) -> Mapping[str, Mapping[str, GuestEntry]]:
        guests_by_hub: dict[str, dict[str, GuestEntry]] = {}
        for name, tunnel in self.tunnels:
            guests_by_hub.setdefault(tunnel.via, {})[name] = self.guests[name]
        return guests_by_hub

    @property
    def owner_keys(self) -> tuple[bytes, ...]:
        return tuple(owner.key for owner in self.owners)

    @property
    def logins(self) -> dict[str, Login]:
        return {name: login for name, login in self.nodes.items() if login is not None}

    def find_node(self, name: str) -> str | None:
        """Return a node's name as the file spells it, or None if the file has no such node."""
        return self._spellings.get(name.lower())

    @cached_property
    def _spellings(self) -> Mapping[str, str]:
        return {node.lower(): node for node in self.nodes}

    def expand(self, word: str) -> Sequence[str]:
        """Return the patterns that a group or a pattern stands for. Raises ValueError."""
        if not word.startswith("@"):
            return [parse_name_pattern(_refuse_final_dot(word))]
        if word not in self.groups:
            raise ValueError(f"there is no group {word}{suggest(word, self.groups)}")
        return self.groups[word]


def matches(patterns: Collection[str], name: str) -> bool:
    """Like `matches_name`, except that an empty group matches nothing. `name` may itself be a pattern, and then
    matches if all of its names do."""
    return bool(patterns) and matches_name(patterns, name)


def overlaps(patterns: Collection[str], other: str) -> bool:
    """Return whether any name matches both one of `patterns` and the pattern `other`."""
    return matches(patterns, other) or any(matches([other], pattern) for pattern in patterns)


def suggest(word: str, known: Iterable[str]) -> str:
    """Return "; did you mean ...?" with the `known` word that is closest to `word`, or "" if none is close."""
    by_lower_case = {other.lower(): other for other in known}
    closest = get_close_matches(word.lower(), by_lower_case, n=1)
    return f"; did you mean {by_lower_case[closest[0]]}?" if closest else ""


def take_inventory(tables: dict[str, Any], locate: Locate) -> Inventory:
    """Remove the inventory from a parsed file, so that only settings remain, and return it. Raises ValueError for the
    first mistake."""
    inventory = _take_head(tables, locate)
    guest_names = [name for name, table in tables.items() if is_guest_section(table)]
    guest_tables = {name: tables.pop(name) for name in guest_names}
    inventory = _take_groups_and_nodes(tables, inventory, locate)

    hosts = _list_guest_hosts(tables.keys(), inventory.nodes)
    guest_nets = take_guest_nets(tables, hosts, inventory.net, locate, has_owners=bool(inventory.owners))

    other_titles = {title.lower() for title in tables}
    guests = read_guest_sections(guest_tables, guest_nets, other_titles, locate)
    return replace(inventory, guest_nets=guest_nets, guests=guests)


def _take_head(tables: dict[str, Any], locate: Locate) -> Inventory:
    """Remove the keys above the first section, and return an inventory that has only those."""
    head = {}
    for key in HEAD_KEYS:
        if key in tables and not isinstance(tables[key], dict):  # a dict is a section with that title
            head[key] = tables.pop(key)

    net = None
    if "overlay-net" in head:
        with locate("", "overlay-net"):
            net = parse_overlay_net(_require_text("overlay-net", head["overlay-net"]))
    with locate("", "owners"):
        owners = _read_owners(head.get("owners", []), net)
    with locate("", "publisher"):
        publisher = read_publisher(head["publisher"]) if "publisher" in head else ""
    return Inventory(net=net, owners=owners, publisher=publisher)


def _read_owners(value: object, net: Network | None) -> list[OwnerEntry]:
    owners = [OwnerEntry.parse(line) for line in require_list("owners", value)]
    if not owners:
        return []
    keys = tuple(owner.key for owner in owners)
    parse_owners(describe_value(keys))  # together, they must be valid as the option --owner
    if net is None:
        raise ValueError("a file with owners needs overlay-net too, because their signatures only hold for one net")
    return owners


def _take_groups_and_nodes(tables: Mapping[str, Any], head: Inventory, locate: Locate) -> Inventory:
    """Remove each section's members, login and address from `tables`, and return `head` with those added. `head` is the
    inventory so far, made from the keys above the first section."""
    groups: dict[str, list[str]] = {}
    nodes: dict[str, Login | None] = {}
    addresses: dict[str, Address] = {}
    holders: dict[object, str] = {}  # the node that has each name, login and address
    for name, table in tables.items():
        if not isinstance(table, dict):
            continue

        if name.startswith("@"):
            with locate(name, "members"):
                groups[name] = _read_members(name, table.pop("members", None))

        login_keys = [key for key in LOGIN_KEYS if key in table]
        if login_keys:
            with locate(name, login_keys[0]):
                check_node_name(name)
                login = _take_login(table)
                is_login_unique = login is not None and not login.is_personal
                for value in (name.lower(), login) if is_login_unique else (name.lower(),):
                    if holders.setdefault(value, name) != name:
                        raise ValueError(f"{name} and {holders[value]} have the same name or login")
            nodes[name] = login

        if "address" in table:
            with locate(name, "address"):
                address = _read_address(table.pop("address"), head.net)
                if holders.setdefault(address, name) != name:
                    raise ValueError(f"{address} is also the address of {holders[address].lower()}")
                check_node_name(name)
            addresses[name.lower()] = address
    return replace(head, groups=_flatten_groups(groups, locate), nodes=nodes, addresses=addresses)


def _list_guest_hosts(titles: Iterable[str], nodes: Mapping[str, Login | None]) -> set[str]:
    """Return the sections that could serve guests: the nodes with a login outside containers, and the single names
    whose section says nothing about a login."""
    # A node that has been revoked has no login, but keeps its guests for the day when it is rebuilt.
    node_names = {name.lower() for name in nodes}
    without_login = [title for title in titles if re.fullmatch(_WORD, title) and title.lower() not in node_names]
    outside_containers = [name for name, login in nodes.items() if login and not login.wrapper]
    return {*without_login, *outside_containers}


def check_node_name(name: str) -> str:
    """Return `name` if a single node may have it, or else raise ValueError."""
    _refuse_final_dot(name)
    if not re.fullmatch(_WORD, name) or name == LOCAL or judge_host_name(name) is not HostsVerdict.ACCEPTED:
        if len(name) > MAX_NAME:
            raise ValueError(f"{name!r} is too long; a node's name has at most {MAX_NAME} characters")
        raise ValueError(f"{name!r} is not the name of one node; use letters, digits and dashes, as in web-1")
    return name


def _refuse_final_dot(name: str) -> str:
    """Return `name`, or raise ValueError if it is written as in a DNS zone, and so would match no device."""
    if name.endswith("."):
        raise ValueError(f"no device's name ends in a dot; write {name.rstrip('.')}")
    return name


def check_destination(text: object) -> str:
    """Return `text` if it is safe to pass to ssh as a destination, and can lead to a host. Raises ValueError."""
    form = 'a destination such as "admin@192.0.2.7", "local" or false'
    if isinstance(text, str) and " " in text:
        form += ", without spaces; options belong in ~/.ssh/config"
    destination = _require_text("ssh", text, _DESTINATION, form)

    if destination.lower() in ("false", "true", "no", "none"):
        raise ValueError(f"ssh would look for a host called {destination}; for no login, write false without quotes")
    if destination.count(":") == 1 and not destination.startswith("ssh://"):  # an IPv6 address has more
        host, _, port = destination.partition(":")
        example = f"ssh://{host}:{port if port.isdigit() else 2222}"
        raise ValueError(f"ssh would take all of {destination} for the host's name; for a port, write {example}")
    return destination


def require_list(key: str, value: object) -> list[str]:
    """Return `value` if it is a list of non-empty strings, or else raise ValueError."""
    if not isinstance(value, list) or not all(isinstance(item, str) and item for item in value):
        raise ValueError(f'{key} must be a list of strings, as in ["...", "..."], and none of them empty')
    return value


def _require_text(key: str, value: object, pattern: str = ".+", form: str = "a string") -> str:
    if not isinstance(value, str) or not re.fullmatch(pattern, value):
        raise ValueError(f"{key} must be {form}")
    return value


def read_publisher(value: object) -> str:
    """Return the type and the key from the line of an SSH public key file, without its comment."""
    pattern = r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]+ (?:[A-Za-z0-9+/]{4})+(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?(?: .*)?"
    text = " ".join(value.split()) if isinstance(value, str) else value
    line = _require_text("publisher", text, pattern, "the line of an SSH public key file")
    return " ".join(line.split()[:2])


def _read_members(group: str, value: object) -> list[str]:
    if value is None:
        raise ValueError(f'the group {group} needs its members, as in members = ["anna", "ops-*"]')
    members = require_list("members", value)
    for member in members:
        if member.startswith("@"):  # `_flatten_groups` checks it
            continue
        if not NAME_PATTERN.fullmatch(member):
            raise ValueError(f"{member!r} is not a node's name or a pattern; give each name its own quotes")
        parse_access_rule(_refuse_final_dot(member))
    return members


def _flatten_groups(groups: Mapping[str, list[str]], locate: Locate) -> dict[str, list[str]]:
    """Return the groups, with each group among their members replaced by that one's members.

    Raises ValueError if such a group doesn't exist, if a group contains itself, or if the result is too large.
    """
    subgroups = {name: [member for member in members if member.startswith("@")] for name, members in groups.items()}
    for name, members in subgroups.items():
        if unknown := [member for member in members if member not in groups]:
            with locate(name, "members"):
                raise ValueError(f"there is no group {unknown[0]}{suggest(unknown[0], groups.keys() - {name})}")
    try:
        innermost_first = list(TopologicalSorter(subgroups).static_order())
    except CycleError as error:
        cycle = error.args[1][::-1]
        with locate(cycle[0], "members"):
            raise ValueError(f"a group cannot contain itself, but {shorten(' contains '.join(cycle), 200)}") from None

    flat = dict(groups)
    members_left = _MAX_NESTED_MEMBERS
    for name in innermost_first:
        if not subgroups[name]:
            continue
        members_left -= sum(len(flat[subgroup]) for subgroup in subgroups[name])
        if members_left < 0:
            with locate(name, "members"):
                raise ValueError(f"groups take over {_MAX_NESTED_MEMBERS:,} members from others; use patterns")
        members = [pattern for member in groups[name] for pattern in flat.get(member, [member])]
        flat[name] = list(dict.fromkeys(members))
    return flat


def _take_login(table: dict[str, Any]) -> Login | None:
    """Remove the LOGIN_KEYS from a section, and return its login, or None for `ssh = false`. Raises ValueError if they
    are invalid or don't go together."""
    if not isinstance(table.get("sudo", True), bool):
        raise ValueError("sudo must be true or false, without quotes")

    destination = table.pop("ssh", None)
    needs_root_by_default = "kubectl" not in table
    needs_root = table.pop("sudo", needs_root_by_default)
    container_or_unit = {key: table.pop(key) for key in _SERVICE_KEYS if key in table}

    is_container = "podman" in container_or_unit or "docker" in container_or_unit or "kubectl" in container_or_unit
    if len(container_or_unit) > 1 or not (needs_root or is_container):
        raise ValueError(
            "a node has at most one of podman, docker, kubectl and unit, and only a container goes with sudo = false"
        )

    if destination is None:
        raise ValueError('this section needs its login too, as in ssh = "admin@192.0.2.7" or ssh = "local"')
    if not container_or_unit:
        if destination is False:  # ssh = false
            return None
        return Login(check_destination(destination))

    key, value = container_or_unit.popitem()  # the only one
    if key == "unit":
        unit = _require_text("unit", value, _UNIT, 'a service such as "wesher@lab"')
        _, _, instance = unit.partition("@")
        return Login(check_destination(destination), instance=instance)
    wrapper = _make_wrapper(key, value)
    return Login(check_destination(destination), wrapper, needs_root=needs_root)


def _make_wrapper(engine: str, value: object) -> tuple[str, ...]:
    """Return the words with which podman, docker or kubectl runs a command in the container that `value` names."""
    if engine != "kubectl":
        container = _require_text(engine, value, _WORD, "the name of the agent's container")
        return (engine, "exec", "-i", container)

    path = _require_text(engine, value, f"(?:{_WORD}/){{1,2}}{_WORD}", "[NAMESPACE/]POD/CONTAINER")
    *namespace, pod, container = path.split("/")
    options = [f"--namespace={namespace[0]}"] if namespace else []
    return (engine, "exec", "-i", *options, pod, "-c", container, "--")


def _read_address(value: object, net: Network | None) -> Address:
    """Parse a node's overlay address. Raises ValueError if it doesn't suit `net`."""
    address = parse_overlay_addr(_require_text("address", value))
    if net is not None and (address not in net or is_edge(net, address)):
        raise ValueError(f"{address} is not an address for a node in the overlay net {net}")
    return address
