"""Undoing other programs' changes to the link, the routes and WireGuard's port. The agent looks after the peers."""

from dataclasses import dataclass

from privhelper.addressing import Address
from privhelper.lifetime import TunnelsLost
from privhelper.mesh import Mesh, try_all


@dataclass(eq=False)
class Repairs:
    """The whole periodic check: that of `mesh`, and then the comparison of the kernel's state with it."""

    mesh: Mesh
    _host_addresses: frozenset[Address] = frozenset()  # as of the last check
    _compared_at: tuple[int, int] | None = None  # the counts of changes and failures when the routes were last right

    def check(self, *, may_repair: bool = True) -> list[str]:
        """Run `Mesh.check`, and if we `may_repair`, return a short label for each thing that was wrong.

        Raises TunnelsLost if the link or its key is gone. If a step fails with OSError, the others still run, and the
        first such error is raised.
        """
        if self.mesh.is_down:
            return []

        repaired: list[str] = []
        steps = [self.mesh.check, self._follow_host_addresses]
        if may_repair:
            steps.append(lambda: repaired.extend(self._repair_routes()))
            steps.append(lambda: repaired.extend(self._repair_port()))
        try_all(*steps)
        return repaired

    def _follow_host_addresses(self) -> None:
        """Set WireGuard's port again if this host has lost an address outside the mesh. Until then, wireguard-go would
        keep sending from that address."""
        addresses = self.mesh.host.surroundings().addresses
        lost_addresses = self._host_addresses - addresses
        if lost_addresses - self.mesh.blocked.keys():
            self.mesh.device.listen()
        self._host_addresses = addresses

    def _repair_routes(self) -> list[str]:
        """Repair the link, and the routes too if anything has changed or failed since they were last right."""
        mesh = self.mesh
        repaired = mesh.routes.repair_link()
        counts = mesh.host.count_changes(), mesh.failure_count
        if counts == self._compared_at:  # a router's table is too long to read for nothing
            return repaired

        present = mesh.host.read_own_routes()
        tunnelled = {*mesh.peers.by_address, *mesh.unconfirmed.values()}
        left_behind = (present.routed & mesh.blocked.keys()) - tunnelled  # tunnel routes whose peer is gone
        for address in left_behind:
            mesh.remove_tunnel(address)
        repaired += mesh.routes.repair(present, mesh.blocked, tunnelled)

        for peer in mesh.peers.by_key.values():
            if peer.relay_port:  # a restored route lacks the smaller MTU
                mesh.routes.route_peer(peer.overlay_addr, is_relayed=True)
        self._compared_at = counts
        return repaired

    def _repair_port(self) -> list[str]:
        """Restore WireGuard's port. Raises TunnelsLost if another program has changed the device's key."""
        reading = self.mesh.device.read()
        if not reading.has_key:  # we don't keep the private key, so only the next launcher can restore it
            raise TunnelsLost(f"another program changed the key of interface {self.mesh.pinned.interface}")
        if reading.port == self.mesh.pinned.wireguard_port:
            return []
        self.mesh.device.listen()
        return ["port"]
