"""The sizes of the wire format, each with its reason.

Some limits, such as the size of a datagram, are imposed by other nodes. The rest protect this one: an attacker with the
cluster key can get their own messages dropped, but cannot exhaust its memory.

This is the most that one datagram or stream can cost. The first column adds received and decompressed bytes. "Limit" is
the limit of a stream, which `wesher/agent/swim/streams/table.py` sets: 2.2 MiB for 1000 peers.

                          bytes            parts, entries  memory while it is read      work, in lines of Python
    a datagram            64 Ki + 64 Ki    512             6 MiB                        8/byte, 128/part
    a stream              limit + limit    8192            7 times the limit, 4 MiB     8/byte, 128/entry
    an incomplete stream  limit            -               the blob, and an eighth      a few for each received piece

Memory: msgpack needs 4 MiB, because it makes room for the values of an array as soon as it reads the array's header. An
array has up to MAX_BYTE_ARRAY_LENGTH values, and arrays can be nested 1024 levels deep. The rest is a copy of the bytes
for each layer, and an error for each dropped part.
"""

from typing import Final

# --- the same on every node

VSN: Final = bytes([1, 5, 2, 0, 0, 0])
"""The protocol versions that each node announces: lowest, highest and current one of memberlist (PMin, PMax, PCur),
then of the application (DMin, DMax, DCur). All known nodes send these. Others can break push/pulls (protocol 4.3)."""

VSN_SIZE: Final = 6
"""Bytes of the protocol versions. Go nodes read all six without checking the length first."""

CLUSTER_KEY_SIZE: Final = 32
"""Bytes of a cluster key, for AES-256. The Go wesher accepts no other size."""

SIGNATURE_SIZE: Final = 64
"""Bytes of an owner's signature."""

DIGEST_SIZE: Final = 32
"""Bytes of the hash by which two nodes compare their sets of certificates."""

REVOCATION_DIGEST_SIZE: Final = 16
"""Bytes of the hash of one owner's revocations. Only that owner can sign any, so nobody else can search for a pair of
sets that collide."""

OWNER_ID_SIZE: Final = 4
"""Bytes at the start of an owner's public key that say whose revocations a digest covers."""

NONCE_SIZE: Final = 12
"""Bytes of AES-GCM's nonce. It is sent in cleartext, after the version byte of the encryption."""

# --- sizes in a datagram

UDP_BUFFER_SIZE: Final = 1400
"""The most bytes that this node puts into one datagram, as memberlist does. No known MTU between clouds is smaller."""

MAX_DATAGRAM_BYTES: Final = 65536
"""Bytes that memberlist reads of one datagram. UDP's own limit is a little lower."""

COMPOUND_HEADER_BYTES: Final = 2
"""Bytes of a compound message (compound.py) before the lengths of its parts: type and count."""

COMPOUND_PART_OVERHEAD_BYTES: Final = 2
"""Bytes that each part of a compound needs in addition to its own: a length, uint16."""

ENCRYPTION_OVERHEAD_BYTES: Final = 29
"""Bytes that the encryption adds to a plaintext: version, nonce and GCM tag. Version 1 has no padding."""

CRC_OVERHEAD_BYTES: Final = 5
"""Bytes of the CRC layer before the plaintext of a packet: type and CRC-32."""

MAX_COMPOUND_PARTS: Final = 127
"""Parts that this node puts into one compound, because memberlist before 0.2.4 misreads more. It reads up to 255."""

MAX_COMPOUND_PART_BYTES: Final = 65535
"""Bytes of one part, whose length is a uint16. memberlist doesn't check this, and would send a corrupt compound."""

# --- limits for a message

MAX_SENT_META_BYTES: Final = 512
"""Bytes of metadata that this node sends for a member. A Go node cannot announce more either (MetaMaxSize)."""

MAX_RECEIVED_META_BYTES: Final = 512
"""Bytes of metadata that this node accepts from others. memberlist stores up to 64 KiB, and passes them on."""

MAX_NAME_BYTES: Final = 255
"""Bytes of a node's name: longer than any host name, yet short enough that many names take little memory."""

MAX_ERROR_TEXT_BYTES: Final = 1024
"""Bytes of the text in an error message (protocol 1.9). The text is only logged."""

MAX_STRUCT_FIELDS: Final = 64
"""Fields of one struct. The largest known struct has 8, which leaves room for later versions to add more."""

MAX_BYTE_ARRAY_LENGTH: Final = 512
"""Bytes of a field that is sent as an array of integers, which Go decoders accept. This is enough for metadata."""

# --- limits for a received packet

MAX_NESTING: Final = 3
"""Layers of compress and compound around a message. Go nodes use two. More layers multiply a compression bomb."""

MAX_DECOMPRESSED_PACKET_BYTES: Final = 64 * 1024
"""Bytes to which all compress layers of one datagram may expand together. LZW can reach 1240:1."""

MAX_PACKET_PARTS: Final = 512
"""Messages, compounds and compress messages in one datagram: enough for two full compounds. 1400 bytes hold 120."""

COMPRESSED_LIMIT_DIVISOR: Final = 2
"""The compressed bytes of a layer may be at most the decompression limit divided by this number, because LZW codes cost
more time than other bytes. A push/pull of 2000 members needs a quarter of what is allowed."""

# --- limits for a received stream

MAX_STREAM_BLOB_BYTES: Final = 20 * 1024 * 1024
"""Bytes of a stream's encrypted blob, as in memberlist. The blob is buffered before its tag can be checked."""

MAX_DECOMPRESSED_STREAM_BYTES: Final = 20 * 1024 * 1024
"""Bytes to which a stream's compress layer may expand. memberlist has no limit or 40 MiB, depending on its version."""

MAX_PUSH_PULL_NODES: Final = 8192
"""Entries of one push/pull: a little more than the 8001 members that a node can know."""

MAX_USER_STATE_BYTES: Final = 1024 * 1024
"""Bytes of the user state in a push/pull (protocol 4.2). wesher's extension messages need much less."""

MAX_EXTENSION_MESSAGES: Final = 104
"""Extension messages that are read from one user state. A push/pull has up to 12 cluster keys, 64 forget messages,
three digests and 24 lists of statements."""

MAX_FORGET_MESSAGES: Final = 64
"""Forget messages that this node keeps and sends. Each comes from a `wesher forget`, and is at most a day old."""

MAX_OWNERS: Final = 4
MAX_UNSIGNED: Final = 100  # names
MAX_ACCEPTED_ROUTES: Final = 16  # the helper protocol has one bit for each
MAX_GATEWAYS: Final = 8  # names per subnet
"""These four limit a node's settings, and so the lists in its rules report."""

MAX_STATEMENTS: Final = 204
"""Statements of owners in one extension message. With the longest ones, they fill the 65535 bytes of a message."""

MAX_SENT_STATEMENTS: Final = 4800
"""Statements of owners in one push/pull. With the longest certificates, they nearly fill MAX_USER_STATE_BYTES."""

MAX_HANDSHAKES: Final = 252
"""Handshakes of tunnels in one extension message. With the longest names, they fill the 65535 bytes of a message."""
