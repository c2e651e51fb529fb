"""Outgoing TCP connections to other nodes, including those that also answer at a second port.

Some networks let out nothing but TCP port 443, so a node's firewall may redirect that port to its cluster port. A
contact such as `vps.example.org:443` in --join says so. Connections to the cluster port at that contact's addresses
then try both ports, and use whichever connects first. The cluster port gets a head start, because the redirect may be
lost one day, or a web server may take its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from privhelper.bounds import Address
from wesher.common.config.options import Contact
from wesher.common.wire.endpoint import Endpoint

HEAD_START_S: Final = 0.25
"""How long the cluster port is tried alone. RFC 8305 recommends this delay for the same choice between IP versions."""

MAX_ADDRESSES_PER_CONTACT: Final = 64  # a DNS answer may have thousands

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class Dialler:
    """Opens TCP connections for a node that gossips at `cluster_port`."""

    def __init__(self, cluster_port: int) -> None:
        self._cluster_port = cluster_port
        self._addresses: dict[Contact, Sequence[Address]] = {}
        self.other_ports: Mapping[Address, int] = {}
        """The ports other than the cluster port that --join names, by address. It is replaced when it changes."""

    def on_contact_resolved(self, contact: Contact, endpoints: Sequence[Endpoint]) -> None:
        """Record where a contact is now. If its name stops resolving, the last addresses remain."""
        if contact.port in (0, self._cluster_port):
            return
        self._addresses[contact] = [endpoint.ip for endpoint in endpoints[:MAX_ADDRESSES_PER_CONTACT]]

        other_ports: dict[Address, int] = {}
        for known_contact, addresses in self._addresses.items():
            for ip in addresses:
                other_ports[ip] = known_contact.port
        self.other_ports = other_ports

    async def connect(self, make_protocol: ProtocolFactory, to: Endpoint) -> None:
        """Connect to `to`, and call `make_protocol` at most once. Raise the OSError of `to` if no port answers."""
        if to.port == self._cluster_port and to.ip in self.other_ports:
            await _connect_to_either(make_protocol, to, Endpoint(to.ip, self.other_ports[to.ip]))
        else:
            await asyncio.get_running_loop().create_connection(make_protocol, str(to.ip), to.port)


async def _connect_to_either(make_protocol: ProtocolFactory, preferred: Endpoint, other: Endpoint) -> None:
    """Connect to `preferred` or `other`, and use the first connection that is made.

    `other` is tried as soon as `preferred` has failed, or has not connected within HEAD_START_S. Raise OSError if both
    fail, or if the first connection fails while it is being set up.
    """
    race = _ConnectionRace(make_protocol)
    attempts = [asyncio.create_task(race.attempt(preferred))]
    try:
        await asyncio.wait(attempts, timeout=HEAD_START_S)
        if race.first_connected is None:
            attempts.append(asyncio.create_task(race.attempt(other)))
        for finished in asyncio.as_completed(attempts):
            is_connection_ready = await finished
            if is_connection_ready:
                return
    finally:
        for task in attempts:
            task.cancel()

    if race.first_connected is not None:  # that connection has failed while it was being set up
        raise race.errors[race.first_connected]
    raise race.errors[preferred]


class _ConnectionRace:
    """Competing attempts to connect. The first to succeed gets the protocol from `make_protocol`."""

    def __init__(self, make_protocol: ProtocolFactory) -> None:
        self._make_protocol = make_protocol
        self.first_connected: Endpoint | None = None
        self.errors: dict[Endpoint, OSError] = {}

    async def attempt(self, to: Endpoint) -> bool:
        """Connect to `to`, and return whether that was the first connection and is ready. Failures go to `errors`."""
        try:
            await asyncio.get_running_loop().create_connection(lambda: self._on_connected(to), str(to.ip), to.port)
        except OSError as error:
            self.errors[to] = error
            return False
        return self.first_connected == to

    def _on_connected(self, to: Endpoint) -> asyncio.BaseProtocol:
        if self.first_connected is not None:  # both connected within one iteration of the event loop
            return HangUp()
        self.first_connected = to
        return self._make_protocol()


class HangUp(asyncio.Protocol):
    """Closes its connection at once."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()
