"""Predict what another node would lose on this one under a new name, for `wesher-owner rename`.

The renamed node's own trial can't tell, because its tunnels work whatever the rules at their other ends say.
wesher-owner is logged in to every node while it asks, so each of its logins is an open connection somewhere, even one
through a jump host or a gateway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from privhelper.addressing import Address
from privhelper.options import AcceptedSubnet, AccessRule
from privhelper.rules import matches_name
from wesher.admin.control.command_answers import ListedMember
from wesher.admin.settings.access import is_named
from wesher.admin.settings.clients import Client
from wesher.common.access.policy import allows_all
from wesher.common.config.options import describe_value, is_open_to


class Loss(NamedTuple):
    text: str
    cuts_connection: bool = False


@dataclass(frozen=True, slots=True)
class Renaming:
    node: ListedMember
    new_name: str

    def list_lost_access(self, rules: Sequence[AccessRule], clients: Collection[Client]) -> Iterator[Loss]:
        """A rule that stops matching is no loss if those for the new name allow as much."""
        kept = [rule for rule in rules if matches_name(rule.names, self.new_name)]
        used = [client for client in clients if client.address == self.node.overlay_addr]
        for rule in rules:
            if not is_named(rule, self.node) or allows_all(rules, self.new_name, rule):
                continue
            old, new = describe_value((rule,)), describe_value((rule._replace(pattern=self.new_name),))
            yield Loss(f"the rule {old} would no longer match; {self.new_name} needs allow+={new}")
            cut = (one for one in used if is_open_to(rule, one.local, one.port))
            for port in sorted({one.port for one in cut if not any(is_open_to(other, *one[1:]) for other in kept)}):
                yield Loss(f"that would cut off an open connection to port {port}", cuts_connection=True)

    def list_lost_routes(
        self, accepted: Sequence[AcceptedSubnet], members: Sequence[ListedMember], contacted: Collection[Address]
    ) -> Iterator[Loss]:
        """`contacted` are the addresses to which this node has connections through its tunnels."""
        for route in accepted:
            gateways = [
                one
                for one in members
                if route.network in one.subnets and one.state == "alive" and matches_name(route.gateways, one.name.raw)
            ]
            if self.node not in gateways or matches_name(route.gateways, self.new_name):
                continue
            yield Loss(f"accept-routes={describe_value((route,))} would no longer match; add {self.new_name} to it")
            if gateways == [self.node] and any(address in route.network for address in contacted):
                yield Loss(f"that would cut off an open connection to {route.network}", cuts_connection=True)
