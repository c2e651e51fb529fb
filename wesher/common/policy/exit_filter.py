"""What an exit node lets its guests reach at the other nodes' public addresses.

A guest arrives there from the exit node's address, which a firewall may trust. So the exit node applies each node's
access rules on its behalf. `wesher-owner apply` tells it the addresses and the rules; nothing here comes from gossip.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address
from typing import Annotated, Final

from privhelper.bounds import Address
from wesher.common.config.options import parse_access_rules, parse_port
from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.common.parsing.fields import make_pattern_validator
from wesher.common.policy.grants import FromGuest, Target
from wesher.common.policy.policy import Policy
from wesher.common.ranges import Ranges

DEFAULT_PUBLIC_PORTS: Final = ((80, 80), (443, 443))


def _check_rules(text: str) -> str:
    parse_access_rules(text)
    return text


_Port = Annotated[int, lambda number: parse_port(str(number))]


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicAddress:
    """One address of a node, at which a guest reaches the `public_ports`, and whatever the rules in `allow` open to it.

    An address may be listed several times, as for nodes behind one router. A port then has to be open in each entry.
    """

    node: Annotated[str, make_pattern_validator("[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")]
    address: Annotated[IPv4Address, IPv4Address]
    allow: Annotated[str, _check_rules]
    public_ports: tuple[tuple[_Port, _Port], ...]


@dataclass(frozen=True, slots=True)
class ExitFilter:
    """The addresses that an exit node filters. It leaves all others open."""

    entries: tuple[PublicAddress, ...] = ()

    def find_open_ports(self, guest: str) -> dict[IPv4Address, Ports]:
        """Return what the guest of this name reaches at each of the addresses."""
        open_ports: dict[IPv4Address, Ports] = {}
        for entry in self.entries:
            closed_ports = _find_closed_ports(entry.allow, entry.public_ports, guest)
            open_ports[entry.address] = open_ports.get(entry.address, ALL_TRAFFIC) - closed_ports
        return open_ports

    def is_open(self, guest: str, address: Address, port: int) -> bool:
        """Return whether the guest reaches this TCP port."""
        entries = tuple(entry for entry in self.entries if entry.address == address)
        open_ports = ExitFilter(entries).find_open_ports(guest).values()
        return all(ports & Ports.one(port, "tcp") for ports in open_ports)

    def is_same_for(self, guests: Iterable[str], other: "ExitFilter") -> bool:
        """Return whether both filters list the same addresses, and leave the same ports open there to these guests."""
        return all(self.find_open_ports(guest) == other.find_open_ports(guest) for guest in guests)

    def narrow(self, entries: Iterable[PublicAddress]) -> "ExitFilter":
        """Return the filter that closes whatever this one or the `entries` do."""
        return ExitFilter(tuple(dict.fromkeys((*self.entries, *entries))))

    def describe_addresses(self) -> dict[IPv4Address, str]:
        """Return words such as `45.33.2.2 (db1)` for each address."""
        nodes: dict[IPv4Address, dict[str, None]] = {}
        for entry in self.entries:
            nodes.setdefault(entry.address, {})[entry.node] = None
        return {address: f"{address} ({', '.join(names)})" for address, names in nodes.items()}


_parse_rules: Final = lru_cache(maxsize=256)(Policy.parse)


@lru_cache(maxsize=4096)  # most nodes share their rules with others
def _find_closed_ports(allow: str, public_ports: Ranges, guest: str) -> Ports:
    closed_ports = _parse_rules(allow).find_closed_ports(FromGuest(guest), Target())
    return closed_ports - Ports.of(public_ports)
