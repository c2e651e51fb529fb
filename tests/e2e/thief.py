"""Somebody who gossips by hand from a machine of the lab: with the cluster key alone, or with a node's keys as well."""

from __future__ import annotations

import base64
import secrets
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from ipaddress import ip_address

from tests.lab import Node, bound, until
from tests.lab.mesh import CLUSTER_KEY, INTERFACE
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import certify, gossip_key_of
from wesher.common.wire.codec import decode_stream_message, encode
from wesher.common.wire.envelope import Envelope, GossipKey
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import Chain
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import DoorAnswer, is_door_answer
from wesher.common.wire.messages import Ack, IndirectPing, PacketMessage, Ping, PushNodeState, PushPull, StreamMessage
from wesher.common.wire.packet import decode_packet, decrypt_datagram, encrypt_packet, join_parts
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.common.wire.view_query import make_view_query

GOSSIP_PORT, OWN_PORT = 7946, 17946
KEYRING = Keyring([CLUSTER_KEY])
NODE_KEY = f"/var/lib/wesher-priv/{INTERFACE}.key"

DIVERT = """
table ip thief {{
    chain in {{ type nat hook prerouting priority dstnat; udp dport {} redirect to :{}; }}
}}
"""


def make_datagram(plain: bytes) -> bytes:
    return encrypt_packet([plain], KEYRING, secrets.token_bytes(12))


def make_request(plain: bytes) -> bytes:
    return encrypt_stream(plain, KEYRING, secrets.token_bytes(12))


class Thief:
    """Root on `node`, whose keys he has read while it ran. He knows the public keys of the `victims`.

    He shows `chain` on his envelopes, which at first is the node's certificate. If it is empty, he uses no envelope.
    """

    def __init__(self, node: Node, victims: Sequence[Node]) -> None:
        self.chain: Chain = (certify(node),)
        self._node = node
        self._keys = {victim: gossip_key_of(victim) for victim in victims}
        node_key = base64.b64decode(node.read(NODE_KEY))
        self._key = GossipKey(blake2b(b"wesher gossip key", key=node_key, digest_size=32).digest())

    def tell(self, victim: Node, *messages: PacketMessage) -> None:
        """Send a datagram, and return once the victim has handled it, as its answer to a ping after it shows."""
        with self._open_socket(victim, socket.SOCK_DGRAM) as udp:
            udp.connect((victim.address, GOSSIP_PORT))

            def is_handled() -> bool:
                udp.send(self._pack(victim, messages))
                udp.send(make_datagram(encode(Ping(1, ""))))
                return bool(udp.recv(65536))

            udp.settimeout(1)
            until(is_handled, 10, f"{victim.name} has read the thief's datagram")

    def ask_for_members(self, victim: Node) -> StreamMessage | DoorAnswer:
        return self.ask(victim, encode(make_view_query(None)))

    def read_members(self, victim: Node) -> dict[str, PushNodeState]:
        """Return the victim's members by name, for which the thief must be one himself."""
        answer = self.ask_for_members(victim)
        assert isinstance(answer, PushPull), answer
        return {entry.name: entry for entry in answer.nodes}

    def ask(self, victim: Node, message: bytes) -> StreamMessage | DoorAnswer:
        """Send a request over TCP, and return the answer."""
        request = self._seal(victim, message)
        reader = StreamReader(KEYRING)
        answer = None
        with self._open_socket(victim, socket.SOCK_STREAM) as stream:
            stream.settimeout(bound(5))
            stream.connect((victim.address, GOSSIP_PORT))
            stream.sendall(make_request(request))
            while answer is None:
                data = stream.recv(65536)
                assert data, f"{victim.name} has closed the connection without an answer"
                answer = reader.decrypt(data)

        if is_door_answer(answer):
            return DoorAnswer.from_bytes(answer)
        if self.chain:
            answer = self._key.open(Envelope.from_bytes(answer), self._keys[victim], Envelope.from_bytes(request).nonce)
        return decode_stream_message(answer)

    @contextmanager
    def lying_to(self, victim: Node, make_lies: Callable[[], Iterable[PacketMessage]]) -> Iterator[None]:
        """Take over the node's UDP port for the block. Acknowledge the victim's pings, whoever they are meant for, and
        once it has been heard from, send it `make_lies()` several times a second."""
        self._node.inside.nft(DIVERT.format(GOSSIP_PORT, OWN_PORT))
        is_over = threading.Event()

        def lie() -> None:
            heard_from = None
            while not is_over.is_set():
                acks = []
                with suppress(OSError, WireError):  # he can't open what is meant for the members that he poses as
                    data, source = udp.recvfrom(65536)
                    plain = self._key.open(Envelope.from_bytes(decrypt_datagram(data, KEYRING)), self._keys[victim])
                    messages = decode_packet(plain).messages
                    pings = [message for message in messages if isinstance(message, Ping | IndirectPing)]
                    heard_from = source
                    acks = [Ack(ping.seq_no) for ping in pings]
                if heard_from is not None:
                    udp.sendto(self._pack(victim, [*acks, *make_lies()]), heard_from)

        with self._open_socket(victim, socket.SOCK_DGRAM) as udp:
            udp.bind(("", OWN_PORT))
            udp.settimeout(0.2)
            thread = threading.Thread(target=lie)
            thread.start()
            try:
                yield
                assert thread.is_alive(), "the thief has stopped lying"
            finally:
                is_over.set()
                thread.join()

    def _open_socket(self, victim: Node, kind: socket.SocketKind) -> socket.socket:
        with inside(self._node.inside):
            return socket.socket(socket.AF_INET if ip_address(victim.address).version == 4 else socket.AF_INET6, kind)

    def _pack(self, victim: Node, messages: Sequence[PacketMessage]) -> bytes:
        return make_datagram(self._seal(victim, join_parts([*map(encode, messages)])))

    def _seal(self, victim: Node, message: bytes) -> bytes:
        if not self.chain:
            return message
        return bytes(self._key.seal(message, self.chain, self._keys[victim], secrets.token_bytes(24)))
