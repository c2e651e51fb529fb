"""A fake member that answers pings by TCP and UDP on one port of 127.0.0.1. It can also lose a part of them."""

from __future__ import annotations

import os
import select
import socket
import threading
from types import TracebackType
from typing import Self

from wesher.common.wire.codec import encode
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Ack, ErrorReply, Ping
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream


class FakeMember:
    """A member that answers pings. `tcp` and `udp` show whether it answers by these protocols. Datagrams above
    `max_datagram_bytes` are lost, as on a path with a small MTU.

    A ping can name the address for the reply, and memberlist uses this address since version 0.2. Without
    `uses_reply_address`, the reply goes to the sender of the ping. Without `reaches_reply_address`, a reply to the
    named address is lost."""

    def __init__(
        self,
        key: bytes,
        *,
        tcp: bool = True,
        udp: bool = True,
        max_datagram_bytes: int = 65536,
        uses_reply_address: bool = True,
        reaches_reply_address: bool = True,
    ) -> None:
        self._keyring = Keyring([key])
        self._answers_udp = udp
        self._max_datagram_bytes = max_datagram_bytes
        self._uses_reply_address = uses_reply_address
        self._reaches_reply_address = reaches_reply_address

        self._udp, listener = _on_one_port()
        self.port: int = self._udp.getsockname()[1]
        self._tcp = listener if tcp else None
        if not tcp:
            listener.close()

        self._end, self._ended = os.pipe()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._ended)
        self._thread.join()
        os.close(self._end)
        self._udp.close()
        if self._tcp is not None:
            self._tcp.close()

    def _run(self) -> None:
        listening = [self._end, self._udp, *([self._tcp] if self._tcp is not None else [])]
        while self._end not in (readable := select.select(listening, [], [])[0]):
            if self._udp in readable:
                self._handle_datagram(*self._udp.recvfrom(65536))
            elif self._tcp is not None:
                self._serve(self._tcp.accept()[0])

    def _handle_datagram(self, data: bytes, source: tuple[str, int]) -> None:
        if not self._answers_udp or len(data) > self._max_datagram_bytes:
            return
        try:
            messages = decrypt_packet(data, self._keyring).messages
        except WireError:
            return
        for message in messages:
            assert isinstance(message, Ping)
            assert message.node == ""
            has_reply_address = self._uses_reply_address and message.source_port
            to = (socket.inet_ntoa(message.source_addr), message.source_port) if has_reply_address else source
            if to == source or self._reaches_reply_address:
                self._udp.sendto(encrypt_packet([encode(Ack(message.seq_no))], self._keyring, os.urandom(12)), to)

    def _serve(self, connection: socket.socket) -> None:
        reader = StreamReader(self._keyring)
        with connection:
            while data := connection.recv(65536):
                try:
                    message = reader.feed(data)
                except WireError:
                    connection.sendall(encrypt_stream(encode(ErrorReply("no")), self._keyring, os.urandom(12)))
                    return
                if isinstance(message, Ping):
                    connection.sendall(encrypt_stream(encode(Ack(message.seq_no)), self._keyring, os.urandom(12)))
                    return


def _on_one_port() -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a TCP listener on the same free port of 127.0.0.1."""
    while True:
        listener = socket.create_server(("127.0.0.1", 0))
        udp = socket.socket(type=socket.SOCK_DGRAM)
        try:
            udp.bind(listener.getsockname())
        except OSError:  # another program has the port for UDP
            listener.close()
            udp.close()
        else:
            return udp, listener
