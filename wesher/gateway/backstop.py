"""The *backstop*: a table that keeps a gateway closed while a firewall reload has removed its own (rules.py).

wesher has turned forwarding on, so without any table, the host would be an open router. The backstop belongs to a
netlink socket of the watcher, so no other program can remove it. It only drops what the gateway's table would have
dropped or changed first, and therefore has no effect while that is in place:

    a packet                                                              is dropped if
    from a guest                                                          the gateway's table hasn't marked it
    that another host sends through a closed interface (system.py)        it is no reply, and root hasn't asked for it
    from a node to a subnet                                               it hasn't been masqueraded

What leaves a bridge as it came in is spared, because the bridge may merely be switching it.

The table also keeps the kernel's NAT running, so open connections carry on through a reload.

Before Linux 5.12, no table can have an owner. interlock.py then still cuts off the IPv4 guests.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import ip_network
from typing import Final

from privhelper.access import commit
from privhelper.netlink import Netlink, connect
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.host import nftables as nft
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.nftables import Chain, Comparison, Direction, Hook, Status, TableFlag
from wesher.common.output.messages import UserError
from wesher.gateway.rules import FILTERED_MARK, Forwarding
from wesher.gateway.system import select_bridges

_FAMILIES: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}

# Each comes just after the gateway's own chain at that hook.
_ARRIVING_PRIORITY: Final = -109
_CROSSING_PRIORITY: Final = 1
_LEAVING_PRIORITY: Final = 101


class Backstop:
    """Holds the table for as long as this process lives."""

    def __init__(self) -> None:
        self._owner: Netlink | None = None
        self._chains: list[Chain] = []

    def update(self, forwarding: Forwarding, closed_interfaces: Mapping[int, Collection[str]]) -> None:
        """Bring the table in line with the plan, and with the interfaces that are closed for each IP version. Raises
        UserError if the kernel refuses."""
        chains = _list_chains(forwarding, closed_interfaces)
        if chains == self._chains:
            return

        try:
            if self._owner is None and nft.can_own_tables():
                self._owner = Netlink(connect(NETLINK_NETFILTER))
            if self._owner is not None:
                table = f"wesher-guard/gateway.{self._owner.port} "  # for the space, see `nft.add_twins`
                commit(self._owner, nft.replace_table(table, TableFlag.OWNER, chains))
        except OSError as error:
            raise UserError(f"the gateway cannot be protected from firewall reloads: {error.strerror}") from None
        self._chains = chains


def _list_chains(forwarding: Forwarding, closed_interfaces: Mapping[int, Collection[str]]) -> list[Chain]:
    arriving = []
    if forwarding.guests:
        arriving.append(
            nft.match_input(GUESTS_INTERFACE) + nft.match_without_mark(FILTERED_MARK) + nft.count_and_drop()
        )

    crossing = [
        nft.match_direction(Direction.REPLY) + nft.accept(),
        nft.match_status(Status.DNAT, is_set=True) + nft.accept(),
    ]
    for overlay in forwarding.overlays:
        for net in overlay.forward_from:
            crossing.append(nft.match_output(overlay.interface) + nft.match_source(net) + nft.accept())
    for version, interfaces in closed_interfaces.items():
        bridges = select_bridges(interfaces)
        for interface in sorted(set(interfaces) - forwarding.list_interfaces()):
            conditions = nft.match_family(_FAMILIES[version]) + nft.match_input(interface)
            if interface in bridges:
                conditions += nft.match_output(interface, Comparison.NOT_EQUAL)
            crossing.append(conditions + nft.count_and_drop())

    is_untranslated = nft.match_direction(Direction.ORIGINAL)
    is_untranslated += nft.match_status(Status.SNAT | Status.DNAT, is_set=False)
    leaving = []
    for overlay in forwarding.overlays:
        for subnet in overlay.subnets:
            to_subnet = nft.match_input(overlay.interface) + nft.match_destination(subnet)
            leaving.append(to_subnet + is_untranslated + nft.count_and_drop())

    return [
        Chain("arriving", arriving, Hook.PREROUTING, _ARRIVING_PRIORITY),
        Chain("crossing", crossing, Hook.FORWARD, _CROSSING_PRIORITY),
        Chain("keep_nat_running", [], Hook.POSTROUTING, _LEAVING_PRIORITY, "nat"),
        Chain("leaving", leaving, Hook.POSTROUTING, _LEAVING_PRIORITY),
    ]
