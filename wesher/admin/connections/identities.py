"""Who has an address, and which rules admit them. This asks root's files and the helper's, and never the agent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from ipaddress import ip_network
from typing import NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.settings import Settings
from wesher.common.connections.entries import Connection, SourceKind
from wesher.common.policy.grants import FromGuest, FromNode, Grant, Target
from wesher.common.policy.policy import Policy
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.common.wording.text import Name
from wesher.gateway.kernel_routes import read_other_addresses
from wesher.gateway.roster import Roster, read_roster
from wesher.launcher.names.recorded_names import read_recorded_names


class Identity(NamedTuple):
    kind: SourceKind
    name: Name | None


@dataclass(frozen=True)
class Identities:
    """What this node knows at one moment: its rules in force, and the names of the other `nodes` and its own guests."""

    net: Network
    policy: Policy
    nodes: Mapping[Address, str]
    roster: Roster | None = None
    own_addresses: frozenset[Address] = frozenset()  # only those of a gateway, which may lie in its subnets

    @cached_property
    def _guests(self) -> Mapping[Address, str]:
        own_guests = self.roster.guests if self.roster else ()
        return {**self.policy.guests_by_address, **{address: name.raw for name, address in own_guests}}

    def identify(self, address: Address) -> Identity:
        if address in self._guests:
            return Identity("guest", Name(self._guests[address]))
        if address in self.nodes:
            return Identity("node", Name(self.nodes[address]))
        return Identity("node" if address in self.net else "other", None)

    def list_grants(self, entry: Connection) -> list[Grant]:
        """Return the rules that admit this connection. If it is from an unknown node, return all that might."""
        if self.roster is not None and entry.destination in self.roster.public_addresses:
            return []  # that is up to the other node's rules
        if entry.source is not None:
            source = FromGuest(entry.source.raw) if entry.kind == "guest" else FromNode(entry.source.raw)
            grants: Sequence[Grant] = self.policy.list_grants(source)
        elif entry.kind == "node":
            grants = self.policy.grants
        else:
            return []

        is_own = not self.policy.advertises(entry.destination) or entry.destination in self.own_addresses
        target = Target(entry.ports, ip_network(entry.destination), is_own)
        return [grant for grant in grants if grant.target.intersect(target)]


def read_identities(settings: Settings, roster: Roster | None) -> Identities:
    """Return what the node with these `settings` knows now. The rules are those of its helper, even one that has
    exited, because they may have changed since the `settings` were read. Raises OSError."""
    interface = settings.get_text("interface")
    helper = ConfiguredSettings(interface)
    if helper.recall("interface") is not None:
        settings = settings.with_values({name: helper.recall(name) or "" for name in ("allow", "guests")})

    nodes = read_recorded_names(settings.get_text("key-dir"), interface)
    policy = Policy.of(settings)
    own_addresses = frozenset(read_other_addresses(tunnels=()) if policy.subnets else ())
    return Identities(settings.parse("overlay-net"), policy, nodes, roster, own_addresses)


def read_own_guests(settings: Settings) -> Roster | None:
    """Return the guests that the node with these `settings` serves, or None if they belong to another mesh on its host.
    Raises OSError or ValueError."""
    roster = read_roster()
    return roster if roster.mesh in (None, settings.get_text("interface")) else None


def digest_rule(grant: Grant) -> str:
    """Return what `State.rules` has in place of the rule's text, which can be very long."""
    return sha256(str(grant).encode()).hexdigest()[:16]
