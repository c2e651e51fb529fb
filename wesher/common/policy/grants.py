"""The terms of a question about access: may this *source* reach that *target*? A *grant* says that some may."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.options import describe_value, parse_access_rule
from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.warden.options import AccessRule


@dataclass(frozen=True, slots=True)
class FromNode:
    """The node with this name, or all the nodes that match this pattern."""

    name: str


@dataclass(frozen=True, slots=True)
class FromGuest:
    """The guest that the receiving node knows by this name."""

    name: str


Source = FromNode | FromGuest
"""A node and a guest may have the same name without having the same rights, so a source says which it is."""

STRANGER: Final = FromNode("")
"""A sender without a name, such as a host in a subnet. No rule admits it, not even `*`."""


def contains(outer: Network, inner: Network) -> bool:
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


class Target(NamedTuple):
    """Some ports at a `destination`, which is part of a subnet or, if it is None, the node itself.

    In a question, `is_own` says that the destination is one of the node's own addresses. A gateway's address in its
    subnet is open to whoever has a rule for either.
    """

    ports: Ports = ALL_TRAFFIC
    destination: Network | None = None
    is_own: bool = False

    @classmethod
    def at(cls, port: int, address: Address | None = None, *, is_own: bool = False) -> Target:
        """Return one TCP port of the node itself, or of the host at `address`."""
        return cls(Ports.one(port, "tcp"), None if address is None else ip_network(address), is_own)

    @property
    def has_all_ports(self) -> bool:
        return self.ports == ALL_TRAFFIC

    def applies_to(self, other: Target) -> bool:
        """Return whether this target's destination includes all of the other one's, whatever their ports are."""
        if self.destination is None:
            return other.destination is None or other.is_own
        return other.destination is not None and contains(self.destination, other.destination)

    def intersect(self, other: Target) -> Target | None:
        """Return what the two targets have in common, or None if that is nothing."""
        if self.applies_to(other):  # if two networks overlap, one contains the other
            narrower = other
        elif other.applies_to(self):
            narrower = self
        else:
            return None

        if other.has_all_ports:
            return narrower._replace(ports=self.ports)
        if self.has_all_ports:
            return narrower._replace(ports=other.ports)
        ports = self.ports & other.ports
        return narrower._replace(ports=ports) if ports else None

    def __str__(self) -> str:
        return self.describe()

    def describe(self, all_ports: str = "every port") -> str:
        """Return words such as `ports 80, 443 of 192.168.7.0/24`."""
        text = self.ports.describe(all_ports)
        return text if self.destination is None else f"{text} of {self.destination}"


class Grant(NamedTuple):
    """Whoever has one of the `names`, or matches one that ends in `*`, may reach the `target`. Names are lower case."""

    names: tuple[str, ...]
    target: Target = Target()

    @classmethod
    def of(cls, rule: AccessRule) -> Grant:
        return cls(_split_names(rule.pattern), Target(Ports.decode(rule.ports), rule.destination))

    @classmethod
    def parse(cls, text: str) -> Grant:
        """Read one access rule. Raises ValueError if it is invalid."""
        return cls.of(parse_access_rule(text))

    def to_rule(self) -> AccessRule:
        return AccessRule("+".join(self.names), self.target.ports.encode(), self.target.destination)

    def with_names(self, names: Iterable[str]) -> Grant:
        return Grant(tuple(names), self.target)

    def __str__(self) -> str:
        """Return the grant as it is written in `allow`."""
        return describe_value((self.to_rule(),))


@lru_cache(maxsize=256)  # a large group may be in many rules
def _split_names(pattern: str) -> tuple[str, ...]:
    return tuple(pattern.split("+")) if pattern else ()
