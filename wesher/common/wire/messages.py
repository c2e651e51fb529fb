"""The messages of the protocol, as values (protocol 3.4).

Names are `str`, decoded as UTF-8 with surrogateescape, so invalid bytes survive and two names are equal if their bytes
are.

Addresses are the raw bytes as sent, 4 or 16. They are never normalised here: an IPv4 address has two forms, and Go
compares the bytes.

Sequence numbers and incarnations are uint32. The message with the highest incarnation of a member counts.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from wesher.common.wire.errors import WireError
from wesher.common.wire.limits import VSN


class MessageType(IntEnum):
    """The first byte of a message (protocol 1.1)."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    HAS_CRC = 12
    ERROR = 13
    ENVELOPE = 240  # this and the next three are wesher's own (envelope.py, knock.py)
    KNOCK = 241
    DOOR_ANSWER = 242
    KNOCK_WITH_DIGESTS = 243
    HAS_LABEL = 244


class NodeState(IntEnum):
    """The state of a node in an entry of a push/pull (protocol 3.4). LEFT exists since memberlist 0.1.6."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks whether `node` is there; if it is empty, any node answers. The ack goes to `source_addr` and `source_port`
    if they are set (since memberlist 0.2.0), and otherwise to the packet's source."""

    seq_no: int
    node: str
    source_addr: bytes = b""
    source_port: int = 0
    source_node: str = ""


@dataclass(frozen=True, slots=True)
class IndirectPing:
    """Asks another member, the intermediary, to ping `node` at `target`:`port` for the sender. Port 0 means the
    intermediary's own port. If `nack` is set, the intermediary also reports when `node` doesn't answer."""

    seq_no: int
    target: bytes
    port: int
    node: str
    nack: bool
    source_addr: bytes = b""
    source_port: int = 0
    source_node: str = ""


@dataclass(frozen=True, slots=True)
class Ack:
    """The answer to the ping with the same number. wesher's only payloads are in probing/idleness.py and dozing.py."""

    seq_no: int
    payload: bytes = b""


@dataclass(frozen=True, slots=True)
class Nack:
    """An intermediary's report that the target of an indirect ping did not answer."""

    seq_no: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """A report by `accuser` (the field From) that `node` did not answer. `node` was known with `incarnation`."""

    incarnation: int
    node: str
    accuser: str


@dataclass(frozen=True, slots=True)
class Dead:
    """A report by `accuser` (the field From) that `node` is dead. If both are the same node, the node has left."""

    incarnation: int
    node: str
    accuser: str


@dataclass(frozen=True, slots=True)
class Alive:
    """An announcement of `node` with its address and metadata. Port 0 means the receiver's own port."""

    incarnation: int
    node: str
    addr: bytes
    port: int
    meta: bytes
    vsn: bytes = VSN


@dataclass(frozen=True, slots=True)
class UserMessage:
    """Bytes that memberlist hands to the application. wesher sends its extension messages (extensions.py) in them."""

    payload: bytes = field(repr=False)  # may contain a cluster key, and a repr ends up in logs


@dataclass(frozen=True, slots=True)
class PushNodeState:
    """An entry of a push/pull: one node as the sender knows it."""

    name: str
    addr: bytes
    port: int
    meta: bytes
    incarnation: int
    state: NodeState
    vsn: bytes = VSN


@dataclass(frozen=True, slots=True)
class PushPull:
    """One side of a push/pull: all members that the sender knows. `rejected` has an error for each received entry that
    could not be decoded, and is therefore missing from `nodes`."""

    join: bool  # the sender has just started, or looks for lost members
    nodes: tuple[PushNodeState, ...]
    user_state: bytes = field(default=b"", repr=False)  # may contain cluster keys
    rejected: tuple[WireError, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """The answer to a request over a stream that a node cannot read, or refuses."""

    error: str


RATE_LIMIT_ERROR_TEXT: Final = "too much was asked from this address; try again later"
"""The error with which a node refuses a sender that has exceeded its rate limit."""

PacketMessage = Ping | IndirectPing | Ack | Nack | Suspect | Dead | Alive | UserMessage
StreamMessage = Ping | Ack | PushPull | UserMessage | ErrorReply
Message = PacketMessage | StreamMessage
