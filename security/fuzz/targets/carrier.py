"""Split the bytes of a tunnel over TCP into packets, and check them as a preamble.

Promises:

- No preamble is valid without the key.
- The reader raises only WireError.
- The packets are exactly what was sent, wherever TCP has cut the stream.
"""

from wesher.agent.mesh.relay.carrier_format import PacketReader, encode_packets, read_preamble
from wesher.common.wire.errors import WireError


def check(data: bytes) -> None:
    """The first byte is the size of the pieces in which the others arrive."""
    size = 1 + int.from_bytes(data[:1])
    stream = data[1:]
    reader = PacketReader()
    packets = []
    try:
        for start in range(0, len(stream), size):
            reader.feed(stream[start : start + size])
            packets += reader.read(size)
    except WireError:
        pass
    assert stream.startswith(encode_packets(packets))
    assert read_preamble(data, [b"no input was made with this key."], bytes(32)) is None
