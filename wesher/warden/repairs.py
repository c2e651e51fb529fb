"""Undoing other programs' changes to the link, the routes and WireGuard's port. The agent looks after the peers."""

from dataclasses import dataclass

from privhelper.bounds import Address
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.mesh import Mesh, try_all


@dataclass(eq=False)
class Repairs:
    """The whole periodic check: that of `mesh`, and then the comparison of the kernel's state with it."""

    mesh: Mesh
    _host_addresses: frozenset[Address] = frozenset()  # as of the last check
    _counts_at_last_repair: tuple[int, int] | None = None  # of the host's changes, and of the mesh's failures

    def check(self, *, may_repair: bool = True) -> list[str]:
        """Run `Mesh.check`, and with `may_repair`, undo other programs' changes. Return a short label for each repair.

        Raises TunnelsLost if the link or its key is gone. If a step fails with OSError, the others still run, and the
        first such error is raised.
        """
        if self.mesh.is_down:
            return []

        repaired: list[str] = []
        steps = [self.mesh.check, self._follow_host_addresses]
        if may_repair:  # `try_all` ignores what a step returns, so these two put their labels into `repaired`
            steps.append(lambda: repaired.extend(self._repair_routes()))
            steps.append(lambda: repaired.extend(self._repair_port()))
        try_all(*steps)
        return repaired

    def _follow_host_addresses(self) -> None:
        """Set WireGuard's port again if this host has lost an address outside the mesh. Otherwise wireguard-go would
        keep sending from the lost address."""
        addresses = self.mesh.host.surroundings().addresses
        lost_addresses = self._host_addresses - addresses
        lost_outside_mesh = lost_addresses - self.mesh.blocked.keys()  # our overlay addresses are among the blocked
        if lost_outside_mesh:
            self.mesh.device.listen()
        self._host_addresses = addresses

    def _repair_routes(self) -> list[str]:
        """Repair the link and the routes, and return a short label for each repair."""
        mesh = self.mesh
        repaired = mesh.routes.repair_link()

        # A router's routing table takes long to read, so do that only after a change to the host or a failure of ours.
        counts = (mesh.host.count_changes(), mesh.failure_count)
        if counts != self._counts_at_last_repair:
            repaired += self._repair_routing_table()
            self._counts_at_last_repair = counts
        return repaired

    def _repair_routing_table(self) -> list[str]:
        """Remove leftover tunnel routes, restore our address and routes, and return a short label for each repair."""
        mesh = self.mesh
        present = mesh.host.read_own_routes()
        peer_addresses = {*mesh.peers.by_address, *mesh.unconfirmed.values()}

        # Remove our tunnel routes whose peer is gone. We block every address before we give it a tunnel route, so a
        # route for any other address is another program's, and stays.
        tunnelled_by_us = present.routed & mesh.blocked.keys()
        leftover_addresses = tunnelled_by_us - peer_addresses
        for address in leftover_addresses:
            mesh.remove_tunnel(address)

        repaired = mesh.routes.repair(present, mesh.blocked, tunnelled=peer_addresses)

        # A restored tunnel route has the link's MTU, but a relayed peer needs a smaller one.
        for peer in mesh.peers.by_key.values():
            if peer.relay_port:
                mesh.routes.route_peer(peer.overlay_addr, is_relayed=True)
        return repaired

    def _repair_port(self) -> list[str]:
        """Restore WireGuard's port, and return ["port"] if it was wrong. Raises TunnelsLost if another program has
        changed the device's key."""
        reading = self.mesh.device.read()
        if not reading.has_key:  # we don't keep the private key, so only the next launcher can restore it
            raise TunnelsLost(f"another program changed the key of interface {self.mesh.pinned.interface}")
        if reading.port == self.mesh.pinned.wireguard_port:
            return []
        self.mesh.device.listen()
        return ["port"]
