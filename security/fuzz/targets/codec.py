"""Decode one message, type byte first, as part of a packet and as part of a stream.

Promises:

- The decoder raises only WireError.
- The encoder writes an accepted message in the one form that wesher sends.
- The decoder reads this form as the same message.
"""

from tests.lab.stream_messages import encode_for_stream
from wesher.common.wire.codec import decode_packet_message, decode_stream_message, encode
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.limits import MAX_ERROR_TEXT_BYTES, MAX_NAME_BYTES, MAX_RECEIVED_META_BYTES
from wesher.common.wire.messages import Alive, ErrorReply, Message, PushNodeState, PushPull

_CODES = {reason.value for reason in Reason}


def check(data: bytes) -> None:
    """Check one message."""
    try:
        message: Message = decode_packet_message(data)
    except WireError as error:
        assert error.code in _CODES
    else:
        _check_values(message)
        assert decode_packet_message(encode(message)) == message
    try:
        message = decode_stream_message(data)
    except WireError as error:
        assert error.code in _CODES
        return
    _check_values(message)
    written = encode_for_stream(message)
    again = decode_stream_message(written)
    assert again == message
    assert written == encode_for_stream(again)


def _check_values(message: Message) -> None:
    match message:
        case Alive(node=name):
            _check_member(name, message)
        case PushPull(nodes=nodes):
            for node in nodes:
                _check_member(node.name, node)
        case ErrorReply(text):
            assert len(_raw(text)) <= MAX_ERROR_TEXT_BYTES


def _check_member(name: str, member: Alive | PushNodeState) -> None:
    assert 0 < len(_raw(name)) <= MAX_NAME_BYTES
    assert len(member.addr) in {4, 16}
    assert len(member.meta) <= MAX_RECEIVED_META_BYTES
    assert 0 <= member.port < 1 << 16
    assert 0 <= member.incarnation < 1 << 32


def _raw(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")
