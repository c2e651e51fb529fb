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
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

from privhelper.addressing import Address, Network, is_edge
from privhelper.rules import HostsVerdict, judge_host_name, matches_name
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
    is_guest_section,
    read_guest_sections,
    take_guest_nets,
)
from wesher.common.wording.advice import Setup
from wesher.common.wording.text import replace_unprintable, shorten

LOCAL: Final = "local"
"""The destination that stands for the computer on which wesher-owner runs."""

HEAD_KEYS: Final = ("overlay-net", "owners", "publisher")
LOGIN_KEYS: Final = ("ssh", "podman", "docker", "kubectl", "unit", "sudo")

_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"
_DESTINATION: Final = rf"(?:ssh://)?(?:{_WORD}@)?[A-Za-z0-9_][A-Za-z0-9_.:-]{{0,252}}"
"""ssh would take a leading dash for an option, and a ProxyCommand hands the rest to a shell."""

_UNIT: Final = r"wesher(?:@[A-Za-z0-9_][A-Za-z0-9_-]{0,14})?"
"""The instance's name is also that of its interface, and part of the names of root's files."""


class Login(NamedTuple):
    """`wrapper` are the words that run a command in the node's container. `instance` is `lab` for wesher@lab."""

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
        return " ".join((self.destination, *["sudo"] * (self.needs_root and bool(self.wrapper)), *self.wrapper))


class OwnerEntry(NamedTuple):
    """An owner's public key. Anybody who can edit the file chooses the `comment`."""

    key: bytes
    comment: str = ""

    @classmethod
    def parse(cls, text: str) -> OwnerEntry:
        """Accept the line of a .pub file, or only its second word. Raises ValueError."""
        word, _, comment = text.strip().removeprefix("ssh-ed25519 ").partition(" ")
        try:
            (key,) = parse_owners(word)
        except ValueError:
            raise ValueError("an owner is the line of an ssh-ed25519 public key file") from None
        return cls(key, shorten(replace_unprintable(comment), 64))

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


@dataclass(frozen=True, slots=True)
class Inventory:
    """`nodes` have no login if the file says that this is intended. The names of `groups` begin with @."""

    net: Network | None = None
    owners: Sequence[OwnerEntry] = ()
    publisher: str = ""  # the first two words of a public key file
    groups: Mapping[str, Sequence[str]] = field(default_factory=dict)
    nodes: Mapping[str, Login | None] = field(default_factory=dict)
    addresses: Mapping[str, Address] = field(default_factory=dict)  # by name in lower case
    guest_nets: Mapping[str, GuestNet] = field(default_factory=dict)  # by the serving node
    guests: Mapping[str, GuestEntry] = field(default_factory=dict)

    @property
    def guest_addresses(self) -> list[GuestAddress]:
        return sorted(GuestAddress(name, one.address) for name, one in self.guests.items())

    @property
    def serving_keys(self) -> set[bytes]:
        """The values of `guest-key`."""
        return {served.key for served in self.guest_nets.values() if served.key}

    def list_guests_of(self, node_name: str) -> dict[str, GuestEntry]:
        return {name: one for name, one in self.guests.items() if one.via == node_name}

    @property
    def owner_keys(self) -> tuple[bytes, ...]:
        return tuple(one.key for one in self.owners)

    @property
    def logins(self) -> dict[str, Login]:
        return {name: login for name, login in self.nodes.items() if login is not None}

    def find_node(self, name: str) -> str | None:
        """Return the name as the file spells it."""
        return next((one for one in self.nodes if one.lower() == name.lower()), None)

    def expand(self, word: str) -> Sequence[str]:
        """Return the patterns that a group or a pattern stands for. Raises ValueError."""
        if not word.startswith("@"):
            return [parse_name_pattern(word)]
        if word not in self.groups:
            raise ValueError(f"there is no group {word}{suggest(word, self.groups)}")
        return self.groups[word]


def matches(patterns: Collection[str], name: str) -> bool:
    """Like `matches_name`, except that an empty group matches nothing. `name` may itself be a pattern, and then
    matches if all of its names do."""
    return bool(patterns) and matches_name(patterns, name)


def overlaps(patterns: Collection[str], other: str) -> bool:
    """Return whether any name matches both one of `patterns` and the pattern `other`."""
    return matches(patterns, other) or any(matches([other], one) for one in patterns)


def suggest(word: str, known: Iterable[str]) -> str:
    return "".join(f"; did you mean {one}?" for one in get_close_matches(word, [*known], 1))


def take_inventory(tables: dict[str, Any], locate: Locate) -> Inventory:
    """Remove the inventory from a parsed file, and return it. Raises ValueError."""
    head = {key: tables.pop(key) for key in HEAD_KEYS if not isinstance(tables.get(key, {}), dict)}
    with locate("", "overlay-net"):
        net = parse_overlay_net(_require_text("overlay-net", head["overlay-net"])) if "overlay-net" in head else None
    with locate("", "owners"):
        owners = [*map(OwnerEntry.parse, require_list("owners", head.get("owners", [])))]
        if owners:
            parse_owners(describe_value(tuple(one.key for one in owners)))
        if owners and net is None:
            raise ValueError("a file with owners needs overlay-net too, because their signatures only hold for one net")
    with locate("", "publisher"):
        publisher = _read_publisher(head["publisher"]) if "publisher" in head else ""
    guest_tables = {name: tables.pop(name) for name in [*tables] if is_guest_section(tables[name])}
    groups, nodes, addresses = dict[str, list[str]](), dict[str, Login | None](), dict[str, Address]()
    for name, table in ((name, table) for name, table in tables.items() if isinstance(table, dict)):
        if name.startswith("@"):
            with locate(name, "members"):
                groups[name] = _read_members(name, table.pop("members", None))
        if keys := [key for key in LOGIN_KEYS if key in table]:
            with locate(name, keys[0]):
                nodes[name] = _check_is_new(check_node_name(name), _take_login(table), nodes)
        if "address" in table:
            with locate(name, "address"):
                addresses[check_node_name(name).lower()] = _read_address(table.pop("address"), net, addresses)
    # A node that has been revoked has no login, but keeps its guests for the day when it is rebuilt.
    hosts = [name for name in tables if re.fullmatch(_WORD, name) and name.lower() not in map(str.lower, nodes)]
    hosts += [name for name, login in nodes.items() if login and not login.wrapper]
    guest_nets = take_guest_nets(tables, hosts, net if owners else None, locate)
    guests = read_guest_sections(guest_tables, guest_nets, {*map(str.lower, tables)}, locate)
    return Inventory(net, owners, publisher, groups, nodes, addresses, guest_nets, guests)


def check_node_name(name: str) -> str:
    """Raises ValueError."""
    if not re.fullmatch(_WORD, name) or name == LOCAL or judge_host_name(name) is not HostsVerdict.ACCEPTED:
        raise ValueError(f"{name!r} is not the name of one node; use letters, digits and dashes, as in web-1")
    return name


def check_destination(text: object) -> str:
    """Raises ValueError."""
    return _require_text("ssh", text, _DESTINATION, 'a destination such as "admin@192.0.2.7", "local" or false')


def require_list(key: str, value: object) -> list[str]:
    """Raises ValueError unless `value` is a list of non-empty strings."""
    if not isinstance(value, list) or not all(isinstance(item, str) and item for item in value):
        raise ValueError(f"{key} must be a list of strings")
    return value


def _require_text(key: str, value: object, pattern: str = ".+", form: str = "a string") -> str:
    if not isinstance(value, str) or not re.fullmatch(pattern, value):
        raise ValueError(f"{key} must be {form}")
    return value


def _read_publisher(value: object) -> str:
    pattern = r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]+ (?:[A-Za-z0-9+/]{4})+(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?(?: .*)?"
    return " ".join(_require_text("publisher", value, pattern, "the line of an SSH public key file").split()[:2])


def _read_members(group: str, value: object) -> list[str]:
    if value is None:
        raise ValueError(f'the group {group} needs its members, as in members = ["anna", "ops-*"]')
    for member in require_list("members", value):
        if not NAME_PATTERN.fullmatch(member):
            raise ValueError(f"{member!r} is not a node's name or a pattern; a group cannot contain another")
        parse_access_rule(member)
    return require_list("members", value)


def _take_login(table: dict[str, Any]) -> Login | None:
    found = {key: table.pop(key) for key in LOGIN_KEYS if key in table}
    destination, needs_root = found.pop("ssh", None), found.pop("sudo", "kubectl" not in found)
    if len(found) > 1 or not isinstance(needs_root, bool) or not (needs_root or found.keys() - {"unit"}):
        raise ValueError(
            "a node has at most one of podman, docker, kubectl and unit, and only a container goes with sudo = false"
        )
    if destination is False and not found:
        return None
    if "unit" in found:
        unit = _require_text("unit", found["unit"], _UNIT, 'a service such as "wesher@lab"')
        return Login(check_destination(destination), instance=unit.partition("@")[2])
    wrapper: tuple[str, ...] = ()
    for engine, value in found.items():
        if engine == "kubectl":
            text = _require_text(engine, value, f"(?:{_WORD}/){{1,2}}{_WORD}", "[NAMESPACE/]POD/CONTAINER")
            *namespace, pod, container = text.split("/")
            wrapper = (engine, "exec", "-i", *(f"--namespace={one}" for one in namespace), pod, "-c", container, "--")
        else:
            wrapper = (engine, "exec", "-i", _require_text(engine, value, _WORD, "the name of the agent's container"))
    return Login(check_destination(destination), wrapper, needs_root)


def _check_is_new(name: str, login: Login | None, nodes: Mapping[str, Login | None]) -> Login | None:
    is_shared = login is None or login.is_personal
    for other, other_login in nodes.items():
        if other.lower() == name.lower() or (other_login == login and not is_shared):
            raise ValueError(f"{name} and {other} have the same name or login")
    return login


def _read_address(value: object, net: Network | None, others: Mapping[str, Address]) -> Address:
    address = parse_overlay_addr(_require_text("address", value))
    if net is not None and (address not in net or is_edge(net, address)):
        raise ValueError(f"{address} is not an address for a node in the overlay net {net}")
    if other := next((name for name, taken in others.items() if taken == address), None):
        raise ValueError(f"{address} is also the address of {other}")
    return address
