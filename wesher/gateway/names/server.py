"""The guests' name server. It listens on their link's address, over UDP and TCP, and gives each query a thread.

Queries for other names are passed on unchanged, each from a new port. Nothing is cached, so no guest can plant an
answer for another.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from privhelper.netlink import FAMILY
from wesher.common.dns.messages import parse_query
from wesher.common.dns.transport import MAX_MESSAGE_BYTES, receive, send
from wesher.common.host.users import drop_all_privileges
from wesher.common.output.messages import UserError
from wesher.gateway.names.answers import Directory, answer
from wesher.gateway.names.resolvers import resolve
from wesher.gateway.names.service import Client, read_clients
from wesher.gateway.names.sources import read_directory
from wesher.gateway.rules import NAMES_PORT

_IP_FREEBIND: Final = 15  # from ip(7); IPv6 sockets take it too
_RECEIVE_BUFFER_BYTES: Final = 1 << 18  # several times the burst that the firewall allows a guest

_IDLE_CHECK_S: Final = 2.0  # how soon an idle server notices that it is no longer needed
_CLIENT_TIMEOUT_S: Final = 10.0
_MAX_THREADS_PER_GUEST: Final = 128  # a browser asks for many names at once, but one guest must not starve the rest

_Slots = defaultdict[Address, threading.Semaphore]
"""How many more threads each guest may have."""


def serve() -> None:
    """Answer queries until no guest may use the name server any more. Raises UserError if the port can't be opened, or
    the address of the guests' link changes."""
    clients = read_clients()
    if clients is None:
        return
    address = clients.server
    slots: _Slots = defaultdict(lambda: threading.Semaphore(_MAX_THREADS_PER_GUEST))

    with _listen(address, socket.SOCK_DGRAM) as udp, _listen(address, socket.SOCK_STREAM) as tcp:
        drop_all_privileges()
        while True:
            readable, _, _ = select.select([udp, tcp], [], [], _IDLE_CHECK_S)
            clients = read_clients()
            if clients is None:
                return
            if clients.server != address:
                raise UserError("the guest interface has a new address; run: sudo wesher gateway")

            askers = {**clients.guests, address: Client()}  # this host may ask whether the server is up
            if udp in readable:
                with suppress(OSError):
                    _accept_datagram(udp, askers, slots)
            if tcp in readable:
                with suppress(OSError):
                    _accept_connection(tcp, askers, slots)


def _accept_datagram(udp: socket.socket, askers: Mapping[Address, Client], slots: _Slots) -> None:
    """Receive a query, and answer it in a thread if it is from one of the `askers`."""
    message, sender = udp.recvfrom(MAX_MESSAGE_BYTES)
    guest = ip_address(sender[0])
    if guest in askers:
        _start_thread(partial(_serve_datagram, udp, sender, message, askers[guest]), slots[guest])


def _accept_connection(tcp: socket.socket, askers: Mapping[Address, Client], slots: _Slots) -> None:
    """Accept a connection, and serve it in a thread if it is from one of the `askers`. Otherwise, close it."""
    connection, sender = tcp.accept()
    guest = ip_address(sender[0])
    if guest not in askers:
        connection.close()
        return

    has_started = _start_thread(partial(_serve_connection, connection, askers[guest]), slots[guest])
    if not has_started:
        connection.close()


def _listen(address: Address, kind: socket.SocketKind) -> socket.socket:
    """Open a socket that works whenever the link has the address, even after the link was recreated."""
    listener = socket.socket(FAMILY[address.version], kind | socket.SOCK_NONBLOCK)
    try:
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        is_tcp = kind == socket.SOCK_STREAM
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)  # with UDP, it would share the port
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        listener.bind((str(address), NAMES_PORT))
        if is_tcp:
            listener.listen()
    except OSError as error:
        listener.close()
        raise UserError(
            f"port {NAMES_PORT} cannot be used for the guests' name server: {error.strerror}; "
            f"see: sudo ss -lntup sport = {NAMES_PORT}"
        ) from None
    return listener


def _start_thread(work: Callable[[], None], slots: threading.Semaphore) -> bool:
    """Do `work` in the background and return True, unless the guest or the system has no thread to spare."""

    def run() -> None:
        try:
            with suppress(OSError):
                work()
        finally:
            slots.release()

    if not slots.acquire(blocking=False):
        return False
    try:
        threading.Thread(target=run, daemon=True).start()
    except RuntimeError:
        slots.release()
        return False
    return True


def _serve_datagram(udp: socket.socket, sender: tuple[str, int], message: bytes, client: Client) -> None:
    response = _respond(message, client, socket.SOCK_DGRAM)
    if response:
        udp.sendto(response, sender)


def _serve_connection(connection: socket.socket, client: Client) -> None:
    with connection:
        connection.settimeout(_CLIENT_TIMEOUT_S)
        while response := _respond(receive(connection), client, socket.SOCK_STREAM):
            send(connection, response)


def _respond(message: bytes, client: Client, kind: socket.SocketKind) -> bytes | None:
    """Return the response, or None for a malformed query. Raises OSError if this host's files can't be read."""
    query = parse_query(message)
    if query is None:
        return None
    directory = _read_directory_once_a_second(client.interface, int(time.monotonic()))
    response = answer(query, directory, client.reach, has_exit=client.has_exit)
    if response:
        return response
    return resolve(query, message, kind, client.reach, directory)


@lru_cache(maxsize=32)
def _read_directory_once_a_second(interface: str, _second: int) -> Directory:
    """Return the names of the mesh on `interface`. `_second` is only there to make the cached result expire."""
    return read_directory(interface) if interface else Directory({})
