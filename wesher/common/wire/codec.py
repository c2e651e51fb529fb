"""Encode and decode single messages: a type byte and a struct (protocol 3.4).

structs.py reads a struct in every form that Go accepts, and this module then validates the values that Go doesn't but
should (protocol 8.1). A bad push/pull entry is dropped on its own if the others are readable.

The names in ping, suspect and dead messages may be empty, as in Go. A ping without a name is for any node.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from wesher.common.caches import cache_per_node
from wesher.common.wire.errors import Reason, UnsendableError, WireError
from wesher.common.wire.limits import (
    MAX_ERROR_TEXT_BYTES,
    MAX_NAME_BYTES,
    MAX_PUSH_PULL_NODES,
    MAX_RECEIVED_META_BYTES,
    MAX_SENT_META_BYTES,
    MAX_USER_STATE_BYTES,
    VSN_SIZE,
)
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    ErrorReply,
    IndirectPing,
    Message,
    MessageType,
    Nack,
    NodeState,
    PacketMessage,
    Ping,
    PushNodeState,
    PushPull,
    StreamMessage,
    Suspect,
    UserMessage,
)
from wesher.common.wire.structs import Fields, StructReader, read_struct, write_struct

_ADDRESS_SIZES = (4, 16)
_UINT32 = (1 << 32) - 1
_MAX_CACHED_ENTRY_BYTES = 1024  # more than an honest one needs, but unknown fields could make it much longer

_M = TypeVar("_M")

PUSH_PULL_FIELDS: Final = (b"Nodes", b"UserStateLen", b"Join")
USER_FIELDS: Final = (b"UserMsgLen",)
"""The fields of structs that announce the bytes after them."""


class _Kind(NamedTuple):
    """A kind of field, with the functions that convert a value for sending and read it back."""

    write: Callable[[Any], object]
    read: Callable[[Fields, bytes], object]


def encode(message: Message) -> bytes:
    """Return `message` with its type byte, as memberlist encodes it (protocol 3.4). A UserMessage gets its packet form,
    and sequence numbers and incarnations wrap at 2**32. Raise UnsendableError for values that no node may send."""
    if isinstance(message, UserMessage):
        return bytes([MessageType.USER]) + message.payload

    if isinstance(message, PushPull):
        header = {
            b"Nodes": len(message.nodes),
            b"UserStateLen": len(message.user_state),
            b"Join": message.join,
        }
        states = map(_write_node_state, message.nodes)
        return b"".join([bytes([MessageType.PUSH_PULL]), write_struct(header), *states, message.user_state])

    type_byte, write = _WRITERS[type(message)]
    return type_byte + write(message)


def decode_packet_message(data: bytes) -> PacketMessage:
    """Decode one message of a packet. `data` begins with the type byte. Raise WireError if the message is bad."""
    return _decode(data, _PACKET_MESSAGES)


def decode_stream_message(data: bytes) -> StreamMessage:
    """Decode the message of a stream, from its type byte on. Ignore further bytes. Raise WireError if it is bad."""
    return _decode(data, _STREAM_MESSAGES)


def _decode(data: bytes, decoders: Mapping[int, Callable[[bytes], _M]]) -> _M:
    """Decode `data` with the decoder for its type byte. Raise WireError if there is none, or if the message is bad."""
    if not data:
        raise WireError(Reason.EMPTY, "a message without a type byte")
    decode_body = decoders.get(data[0])
    if decode_body is None:
        raise WireError(Reason.UNSUPPORTED_TYPE, f"message type {data[0]}")
    return decode_body(data[1:])


def _make_struct_writer(kind: type) -> Callable[[Any], bytes]:
    """Return a function that encodes a message of the class `kind` as a msgpack struct. The fields that say
    where a ping comes from (`_SOURCE`) are omitted if they are empty."""
    # The class declares its attributes in the order in which FIELDS lists their names on the wire.
    attributes = kind.__dict__["__slots__"]

    # This is worked out once, because `write` runs for every message.
    fields = []
    for (name, field), attribute in zip(FIELDS[kind].items(), attributes, strict=True):
        is_always_sent = name not in _SOURCE
        fields.append((name, attribute, field.write, is_always_sent))

    def write(message: Any) -> bytes:
        values = {}
        for name, attribute, write_value, is_always_sent in fields:
            value = getattr(message, attribute)
            if value or is_always_sent:
                values[name] = write_value(value)
        return write_struct(values)

    return write


def _make_struct_reader(kind: type[_M]) -> Callable[[bytes], _M]:
    """Return a function that decodes a struct into a message of the class `kind`, and validates each field."""
    fields = FIELDS[kind]
    names = tuple(fields)

    def read(body: bytes) -> _M:
        received = read_struct(names, body)
        return kind(*[field.read(received, name) for name, field in fields.items()])

    return read


def _decode_stream_user(body: bytes) -> UserMessage:
    """Decode a user message in its stream form: a struct that announces a length, and then that many bytes."""
    reader = StructReader(body)
    length = reader.read(USER_FIELDS).signed(b"UserMsgLen")
    return UserMessage(_slice_exactly(body, reader.offset, length))


def _decode_push_pull(body: bytes) -> PushPull:
    """Decode a push/pull. Entries are split first, so that a bad one goes to `rejected` without spoiling others."""
    reader = StructReader(body)
    header = reader.read(PUSH_PULL_FIELDS)
    entries = [_take_entry_bytes(reader, body) for _ in range(_read_node_count(header))]
    user_state = _slice_exactly(body, reader.offset, _read_user_state_size(header))

    nodes: list[PushNodeState] = []
    rejected: list[WireError] = []
    for entry in entries:
        try:
            # `_recall_node_state` is `_read_node_state` with a cache, which an oversized entry must not fill.
            read = _recall_node_state if len(entry) <= _MAX_CACHED_ENTRY_BYTES else _read_node_state
            nodes.append(read(entry))
        except WireError as error:
            rejected.append(error.strip_traceback())
    return PushPull(header.flag(b"Join"), tuple(nodes), user_state, tuple(rejected))


def _read_node_count(header: Fields) -> int:
    count = header.signed(b"Nodes")
    if not 0 <= count <= MAX_PUSH_PULL_NODES:
        raise WireError(Reason.TOO_MANY, f"{count} nodes in a push/pull")
    return count


def _read_user_state_size(header: Fields) -> int:
    size = header.signed(b"UserStateLen")
    if size > MAX_USER_STATE_BYTES:
        raise WireError(Reason.TOO_LARGE, f"{size} bytes of user state")
    return size


def _take_entry_bytes(reader: StructReader, body: bytes) -> bytes:
    """Advance `reader` past the next entry, and return that entry undecoded."""
    start = reader.offset
    reader.skip()
    return body[start : reader.offset]


# --- field values: reading an invalid one raises WireError, and writing one raises UnsendableError


def _slice_exactly(data: bytes, start: int, size: int) -> bytes:
    """Return `size` bytes from `start` on. Raise WireError if `size` is negative, or `data` has too few."""
    if not 0 <= size <= len(data) - start:
        raise WireError(Reason.TRUNCATED, f"{size} bytes announced, {len(data) - start} there")
    return data[start : start + size]


def _read_name(fields: Fields, key: bytes) -> str:
    raw = fields.octets(key)
    if len(raw) > MAX_NAME_BYTES:
        raise WireError(Reason.BAD_NAME, f"{key.decode()}: {len(raw)} bytes")
    return fields.text(key)


def _read_nonempty_name(fields: Fields, key: bytes) -> str:
    name = _read_name(fields, key)
    if not name:
        raise WireError(Reason.BAD_NAME, "a member without a name")
    return name


def _read_address(fields: Fields, key: bytes) -> bytes:
    addr = fields.octets(key)
    if len(addr) not in _ADDRESS_SIZES:
        raise WireError(Reason.BAD_ADDRESS, f"{key.decode()}: {len(addr)} bytes")
    return addr


def _read_address_or_empty(fields: Fields, key: bytes) -> bytes:
    return _read_address(fields, key) if fields.octets(key) else b""


def _read_error_text(fields: Fields, key: bytes) -> str:
    size = len(fields.octets(key))
    if size > MAX_ERROR_TEXT_BYTES:
        raise WireError(Reason.TOO_LARGE, f"an error text of {size} bytes")
    return fields.text(key)


def _read_meta(fields: Fields, key: bytes) -> bytes:
    meta = fields.octets(key)
    if len(meta) > MAX_RECEIVED_META_BYTES:
        raise WireError(Reason.BAD_META, f"{len(meta)} bytes of metadata")
    return meta


def _read_vsn(fields: Fields, key: bytes) -> bytes:
    """Read the protocol versions. Raise WireError unless they are 6 consistent bytes, because Go nodes would drop every
    push/pull that carried them (protocol 4.3)."""
    vsn = fields.octets(key)
    if len(vsn) != VSN_SIZE:
        raise WireError(Reason.BAD_VSN, f"a Vsn of {len(vsn)} bytes")

    # The lowest, highest and current version of memberlist's protocol, and then of the application's ("delegate").
    pmin, pmax, pcur, dmin, dmax, dcur = vsn
    if not (1 <= pmin <= pcur <= pmax and dmin <= dcur <= dmax):
        raise WireError(Reason.BAD_VSN, f"Vsn {vsn.hex()}")
    return vsn


def _read_state(fields: Fields, key: bytes) -> NodeState:
    state = fields.signed(key)
    try:
        return NodeState(state)
    except ValueError:
        raise WireError(Reason.BAD_STATE, f"node state {state}") from None


def _encode_text(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _validate_address(addr: bytes) -> bytes:
    if len(addr) not in _ADDRESS_SIZES:
        raise UnsendableError(f"an address of {len(addr)} bytes")
    return addr


def _encode_meta(meta: bytes) -> bytes | None:
    """Return `meta` after checking its size, or None (msgpack's nil) if it is empty."""
    if len(meta) > MAX_SENT_META_BYTES:
        raise UnsendableError(f"{len(meta)} bytes of metadata")
    return meta or None


def _validate_vsn(vsn: bytes) -> bytes:
    """Return `vsn`, or raise UnsendableError if it isn't 6 bytes long, which would crash old Go nodes."""
    if len(vsn) != VSN_SIZE:
        raise UnsendableError(f"a Vsn of {len(vsn)} bytes")
    return vsn


def _validate_port(value: int) -> int:
    if not 0 <= value <= 0xFFFF:
        raise UnsendableError(f"port {value}")
    return value


def _wrap_uint32(value: int) -> int:
    """Wrap `value` at 2**32, as Go does. Raise UnsendableError if it is negative."""
    if value < 0:
        raise UnsendableError(f"a negative number: {value}")
    return value & _UINT32


# --- the tables

_NUMBER: Final = _Kind(_wrap_uint32, lambda fields, key: fields.unsigned(key, 32))
_PORT: Final = _Kind(_validate_port, lambda fields, key: fields.unsigned(key, 16))
_NAME: Final = _Kind(_encode_text, _read_name)
_MEMBER_NAME: Final = _Kind(_encode_text, _read_nonempty_name)
_ADDRESS: Final = _Kind(_validate_address, _read_address)
_META: Final = _Kind(_encode_meta, _read_meta)
_VSN: Final = _Kind(_validate_vsn, _read_vsn)

_SOURCE: Final = {
    b"SourceAddr": _Kind(bytes, _read_address_or_empty),
    b"SourcePort": _PORT,
    b"SourceNode": _NAME,
}
"""The sender's address and name. They are sent only if they are set, because memberlist 0.1 does not know them."""

_ACCUSATION: Final = {b"Incarnation": _NUMBER, b"Node": _NAME, b"From": _NAME}  # a leave of memberlist 0.1 has no From

FIELDS: Final[Mapping[type, Mapping[bytes, _Kind]]] = {
    Ping: {b"SeqNo": _NUMBER, b"Node": _NAME, **_SOURCE},
    IndirectPing: {
        b"SeqNo": _NUMBER,
        b"Target": _ADDRESS,
        b"Port": _PORT,
        b"Node": _NAME,
        b"Nack": _Kind(bool, Fields.flag),
        **_SOURCE,
    },
    Ack: {b"SeqNo": _NUMBER, b"Payload": _Kind(lambda payload: payload or None, Fields.octets)},
    Nack: {b"SeqNo": _NUMBER},
    Suspect: _ACCUSATION,
    Dead: _ACCUSATION,
    Alive: {
        b"Incarnation": _NUMBER,
        b"Node": _MEMBER_NAME,
        b"Addr": _ADDRESS,
        b"Port": _PORT,
        b"Meta": _META,
        b"Vsn": _VSN,
    },
    PushNodeState: {
        b"Name": _MEMBER_NAME,
        b"Addr": _ADDRESS,
        b"Port": _PORT,
        b"Meta": _META,
        b"Incarnation": _NUMBER,
        b"State": _Kind(int, _read_state),
        b"Vsn": _VSN,
    },
    ErrorReply: {b"Error": _Kind(_encode_text, _read_error_text)},
}
"""Each struct's fields by their Go names, in the order of the attributes here. Go declares them in the same order,
which matters for a struct that is sent as an array (protocol 3.3)."""

_TYPES: Final[Mapping[type, MessageType]] = {
    Ping: MessageType.PING,
    IndirectPing: MessageType.INDIRECT_PING,
    Ack: MessageType.ACK,
    Nack: MessageType.NACK,
    Suspect: MessageType.SUSPECT,
    Dead: MessageType.DEAD,
    Alive: MessageType.ALIVE,
    ErrorReply: MessageType.ERROR,
}

_WRITERS: Final = {kind: (bytes([number]), _make_struct_writer(kind)) for kind, number in _TYPES.items()}

# From one push/pull to the next, nearly all entries stay the same.
_read_node_state = _make_struct_reader(PushNodeState)
_recall_node_state = cache_per_node(_read_node_state)
_write_node_state = cache_per_node(_make_struct_writer(PushNodeState))

_PACKET_MESSAGES: Final[Mapping[int, Callable[[bytes], PacketMessage]]] = {
    **{_TYPES[kind]: _make_struct_reader(kind) for kind in (Ping, IndirectPing, Ack, Suspect, Alive, Dead, Nack)},
    MessageType.USER: UserMessage,
}

_STREAM_MESSAGES: Final[Mapping[int, Callable[[bytes], StreamMessage]]] = {
    **{_TYPES[kind]: _make_struct_reader(kind) for kind in (Ping, Ack, ErrorReply)},
    MessageType.PUSH_PULL: _decode_push_pull,
    MessageType.USER: _decode_stream_user,
}
