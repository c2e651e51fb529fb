"""What stops working when devices are revoked, and which of the command's own logins depend on it.

A node, guest or subnet is *lost* if the mesh can no longer reach it after the revocation.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from privhelper.bounds import Address, Network
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.project import Project
from wesher.owner.login_path import LoginPath
from wesher.owner.remote.paths import is_in_mesh
from wesher.owner.remote.watchlist import DistrustedDevice


@dataclass(frozen=True, slots=True)
class Outage:
    """The nodes, guests and subnets that a revocation cuts off. It tells which of our own logins would go with them.

    It is built only from what this computer knows, because a node could otherwise hold up a revocation by lying.
    """

    inventory: Inventory
    nodes: Sequence[DistrustedDevice]  # each with all the addresses that it may have
    guest_addresses: Collection[Address]  # of the revoked guests
    subnets: Collection[Network]  # those that have no other gateway

    def cuts(self, path: LoginPath) -> bool:
        """Return whether a login with this path stops working."""
        if self._is_lost(path.source) or self._is_lost_node(path.target):
            return True

        # A lost subnet only matters to a login that starts in the mesh, since others don't use the mesh's gateways.
        is_from_mesh = is_in_mesh(path.source, self.inventory)
        return is_from_mesh and any(path.target in subnet for subnet in self.subnets)

    def protect_logins(self, paths: Mapping[str, LoginPath], cut_off: Collection[str]) -> None:
        """Raise CommandError if the revocation would cut off our login to a node that stays in the mesh.

        `paths` has the source and target address of our login to each node. `cut_off` are the values of --cut-off: the
        sources, as guests' names or as addresses, whose logins the user has agreed to lose.
        """
        lost_nodes = {node.name for node in self.nodes}
        for node, path in paths.items():
            source = self.inventory.guests_by_address.get(path.source, str(path.source))
            is_allowed = source in cut_off or str(path.source) in cut_off
            if self.cuts(path) and node not in lost_nodes and not is_allowed:
                raise CommandError(
                    f"nothing was changed, because that would cut off your own login to {node}, from {source}; log in "
                    f"another way or, if you mean it, add: --cut-off {source}"
                )

    def _is_lost(self, address: Address) -> bool:
        """Return whether the address is that of a revoked device, or of a guest that a revoked node serves."""
        if address in self.guest_addresses or self._is_lost_node(address):
            return True
        lost_nodes = {node.name for node in self.nodes}
        return self.inventory.hubs_by_address.get(address) in lost_nodes

    def _is_lost_node(self, address: Address) -> bool:
        """Return whether this is an overlay address that may belong to a revoked node, or to a node that has joined
        with a revoked token."""
        if self.inventory.net is None or address not in self.inventory.net:
            return False
        # Each entry of `self.nodes` is a revoked node, with its addresses in `hosts`, or a token, with its `ranges`.
        return any(str(address) in node.hosts or any(address in net for net in node.ranges) for node in self.nodes)


def read_gateways(project: Project) -> dict[Network, set[str]]:
    """Return the gateways that the mesh file gives each subnet. A file that can't be read has none, because it must not
    hold up a revocation."""
    try:
        file = project.read(check_assertions=False)
    except (CommandError, OSError):
        return {}

    gateways: dict[Network, set[str]] = {}
    for node in file.inventory.nodes:
        settings = file.select_written(node)  # without what follows from its guests
        for subnet in settings.list_subnets("routes"):
            gateways.setdefault(subnet, set()).add(node)
    return gateways


def list_lost_subnets(gateways: Mapping[Network, Collection[str]], lost_nodes: Collection[str]) -> list[Network]:
    """Return the subnets that have no `gateways` but the `lost_nodes`, which may include the patterns of tokens."""
    return [subnet for subnet, names in gateways.items() if all(matches(lost_nodes, name) for name in names)]


def warn_of_lost_subnets(
    file_gateways: Mapping[Network, Collection[str]],
    nodes: Mapping[str, Running],
    lost_nodes: Collection[str],
    inventory: Inventory,
) -> None:
    """Warn of the subnets whose only gateways are among the `lost_nodes`.

    The gateways are those in the file, and those that the running `nodes` see advertised, which may have been set up by
    hand. The guests' own networks are left out, because the commands say elsewhere what happens to guests.
    """
    gateways = {subnet: set(names) for subnet, names in file_gateways.items()}
    for member in census.chain_members(nodes.values()):
        if member.is_expected:  # it is in the mesh, or may come back by itself
            for subnet in member.subnets:
                gateways.setdefault(subnet, set()).add(member.name.raw)
    for name, node in nodes.items():
        for route in node.routes:
            gateways.setdefault(route.subnet, set()).add(name)

    guest_nets = [served.net for served in inventory.guest_nets.values()]
    subnets = [str(subnet) for subnet in list_lost_subnets(gateways, lost_nodes) if subnet not in guest_nets]
    if subnets:
        terminal.warn(
            f"this takes away the only gateway to {abbreviate_list(subnets)}, which the mesh then cannot reach"
        )


def warn_of_lost_relay(nodes: Mapping[str, Running], lost_nodes: Collection[str]) -> None:
    """Warn if the `lost_nodes` include the last public node, which the nodes behind NAT or a firewall need as their
    relay.

    `lost_nodes` are names or patterns. There is no warning if only one node stays, or if the running `nodes` can't tell
    whether some node that stays is public.
    """
    # For each node that is in the mesh or may come back: whether it is behind NAT or a firewall, or None if unknown.
    other_members = census.list_others(nodes.values(), known=nodes)
    is_hidden = {member.name.raw: member.is_hidden for member in other_members if member.is_expected}
    is_hidden |= {name: node.is_hidden for name, node in nodes.items()}

    staying = [name for name in is_hidden if not matches(lost_nodes, name)]
    is_public_node_lost = any(is_hidden[name] is False for name in is_hidden.keys() - staying)
    if is_public_node_lost and len(staying) > 1 and all(is_hidden[name] for name in staying):
        terminal.warn("this takes away the last public node, so nodes in different networks may lose their tunnels")
