"""The DNS server of the lab's Internet, for names such as the dynamic one that follows a router's address."""

from __future__ import annotations

import select
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from typing import Final

from tests.lab.internet import attach
from tests.lab.lab import Lab, Node
from tests.lab.namespaces import inside

RESOLVER_ADDRESS: Final = "45.33.53.53"

_HEADER: Final = struct.Struct("!6H")  # id, flags, and the number of records in each section
_RECORD: Final = struct.Struct("!3HIH")  # name, type, class, TTL, and the length of the address that follows
_RESPONSE: Final = 0x8180
_NXDOMAIN: Final = 3
_NAME_IN_QUESTION: Final = 0xC000 | _HEADER.size
_ADDRESS_TYPES: Final = {4: 1, 6: 28}  # A and AAAA, by IP version


class Resolver:
    """Answers queries for the addresses in `records`. Call `serve` whenever `socket` is readable.

    It notes the names that it is `asked` for. It is on the lab's Internet, unless it is given a `host` and one of
    that host's addresses.
    """

    def __init__(self, lab: Lab, host: Node | None = None, address: str = RESOLVER_ADDRESS) -> None:
        self.records: dict[str, str] = {}
        self.asked: list[str] = []
        if host is None:
            host = lab.add_node()
            host.inside.ip("address flush dev eth0 scope global", *attach("eth0", address))
        with inside(host.inside):
            self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((address, 53))

    def serve(self) -> None:
        """Answer one query."""
        query, client = self.socket.recvfrom(512)
        with suppress(OSError):
            self.socket.sendto(self._answer(query), client)

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Answer queries in a thread during the block, and close the socket after it."""
        is_over = threading.Event()

        def run() -> None:
            while not is_over.is_set():
                if select.select([self.socket], [], [], 0.1)[0]:
                    self.serve()

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
            self.socket.close()

    def _answer(self, query: bytes) -> bytes:
        labels = []
        at = _HEADER.size
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        question = query[_HEADER.size : at + 5]

        self.asked.append(".".join(labels).lower())
        address = self.records.get(self.asked[-1])
        answers = []
        kind = int.from_bytes(question[-4:-2])
        if address and kind == _ADDRESS_TYPES[ip_address(address).version]:
            packed = ip_address(address).packed
            answers.append(_RECORD.pack(_NAME_IN_QUESTION, kind, 1, 0, len(packed)) + packed)

        flags = _RESPONSE if address else _RESPONSE | _NXDOMAIN
        header = _HEADER.pack(_HEADER.unpack_from(query)[0], flags, 1, len(answers), 0, 0)
        return b"".join((header, question, *answers))
