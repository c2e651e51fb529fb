"""Predict what another node would lose on this one under a new name, for `wesher-owner rename`.

The renamed node's own trial can't tell, because its tunnels work whatever the rules at their other ends say.
wesher-owner is logged in to every node while it asks, so each of its logins is an open connection somewhere, even one
through a jump host or a gateway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.admin.control.command_answers import ListedMember
from wesher.admin.settings.access import locate
from wesher.admin.settings.clients import Client
from wesher.common.config.options import describe_value
from wesher.common.policy.grants import FromNode
from wesher.common.policy.policy import Policy
from wesher.warden.options import AcceptedSubnet
from wesher.warden.rules import matches_name


class Loss(NamedTuple):
    text: str
    cuts_connection: bool = False


@dataclass(frozen=True, slots=True)
class Renaming:
    """Another `node` that is about to take `new_name`."""

    node: ListedMember
    new_name: str

    def list_lost_access(self, policy: Policy, clients: Collection[Client]) -> Iterator[Loss]:
        """Yield what the renamed node could no longer reach on this host, which has this `policy`.

        There is a loss for each rule whose access the node would lose. It is followed by a loss for each port of that
        rule at which one of the `clients` (the open connections) would be cut off.
        """
        renamed = FromNode(self.new_name)
        own_clients = [client for client in clients if client.address == self.node.overlay_addr]
        blocked_clients = [client for client in own_clients if not policy.allows(renamed, locate(client))]

        for grant in policy.list_grants(FromNode(self.node.name.raw)):
            if policy.allows(renamed, grant.target):
                continue
            needed = grant.with_names([self.new_name])
            yield Loss(f"the rule {grant} would no longer match; {self.new_name} needs allow+={needed}")

            cut_ports = {client.port for client in blocked_clients if grant.target.intersect(locate(client))}
            for port in sorted(cut_ports):
                yield Loss(f"that would cut off an open connection to port {port}", cuts_connection=True)

    def list_lost_routes(
        self, accepted: Sequence[AcceptedSubnet], members: Sequence[ListedMember], contacted: Collection[Address]
    ) -> Iterator[Loss]:
        """Yield each `accepted` subnet that would lose the renamed node as a gateway, and whether that cuts off a
        connection. `contacted` are the addresses to which this node has connections through its tunnels."""
        for route in accepted:
            gateways = [member for member in members if _is_live_gateway(member, route)]
            if self.node not in gateways or matches_name(route.gateways, self.new_name):
                continue
            yield Loss(f"accept-routes={describe_value((route,))} would no longer match; add {self.new_name} to it")

            is_only_gateway = gateways == [self.node]
            if is_only_gateway and any(address in route.network for address in contacted):
                yield Loss(f"that would cut off an open connection to {route.network}", cuts_connection=True)


def _is_live_gateway(member: ListedMember, route: AcceptedSubnet) -> bool:
    return route.network in member.subnets and member.state == "alive" and matches_name(route.gateways, member.name.raw)
