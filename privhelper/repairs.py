"""Undoing other programs' changes to the link, the routes and WireGuard's port. The agent looks after the peers."""

from dataclasses import dataclass

from privhelper.addressing import Address
from privhelper.lifetime import TunnelsLost
from privhelper.mesh import Mesh, try_all


@dataclass(eq=False)
class Repairs:
    mesh: Mesh
    _host_addresses: frozenset[Address] = frozenset()  # as of the last check
    _compared_at: tuple[int, int] | None = None  # the counts of changes and failures when the routes were last right

    def check(self, *, may_repair: bool = True) -> list[str]:
        """Run `Mesh.check`, and if we `may_repair`, return a short label for each thing that was wrong.

        Raises TunnelsLost. If a step fails with OSError, the others still run, and the first such error is raised.
        """
        repaired: list[str] = []
        steps = [self.mesh.check, self._follow_host_addresses]
        if may_repair:
            steps += [lambda: repaired.extend(self._repair_routes()), lambda: repaired.extend(self._repair_port())]
        if not self.mesh.is_down:
            try_all(*steps)
        return repaired

    def _follow_host_addresses(self) -> None:
        """wireguard-go keeps sending from an address that this host has lost, until its port is set again."""
        addresses = self.mesh.host.surroundings().addresses
        if self._host_addresses - addresses - self.mesh.blocked.keys():
            self.mesh.device.listen()
        self._host_addresses = addresses

    def _repair_routes(self) -> list[str]:
        mesh = self.mesh
        repaired = mesh.routes.repair_link()
        counts = mesh.host.count_changes(), mesh.failure_count
        if counts != self._compared_at:  # a router's table is too long to read for nothing
            found = mesh.host.read_own_routes()
            tunnelled = {*mesh.peers.by_address, *mesh.unconfirmed.values()}
            for address in (found.routed & mesh.blocked.keys()) - tunnelled:
                mesh.remove_tunnel(address)
            repaired += mesh.routes.repair(found, mesh.blocked, tunnelled)
            for peer in mesh.peers.by_key.values():
                if peer.relay_port:
                    mesh.routes.route_peer(peer.overlay_addr, is_relayed=True)
            self._compared_at = counts
        return repaired

    def _repair_port(self) -> list[str]:
        reading = self.mesh.device.read()
        if not reading.has_key:  # we don't keep the private key, so only the next launcher can restore it
            raise TunnelsLost(f"another program changed the key of interface {self.mesh.pinned.interface}")
        if reading.port == self.mesh.pinned.wireguard_port:
            return []
        self.mesh.device.listen()
        return ["port"]
