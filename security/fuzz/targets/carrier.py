"""Split the bytes of a tunnel over TCP into packets, as a relay does for any stranger.

Promises:

- The reader raises only WireError.
- The packets are exactly what was sent, wherever TCP has cut the stream.
"""

from wesher.wire.carrier import PREAMBLE, PacketReader, encode_packets
from wesher.wire.errors import WireError


def check(data: bytes) -> None:
    """The first byte is the size of the pieces in which the others arrive."""
    size, stream = 1 + int.from_bytes(data[:1]), data[1:]
    reader, packets = PacketReader(expects_preamble=True), []
    try:
        for start in range(0, len(stream), size):
            reader.feed(stream[start : start + size])
            packets += reader.read(size)
    except WireError:
        pass
    assert not packets or stream.startswith(PREAMBLE + encode_packets(packets))
