"""Encode messages for a stream, also those that only other applications of memberlist send."""

from wesher.common.wire.codec import encode
from wesher.common.wire.messages import Message, MessageType, UserMessage
from wesher.common.wire.structs import write_struct


def encode_for_stream(message: Message) -> bytes:
    """Return `message` as memberlist encodes it in a stream. There, a user message begins with its length."""
    if isinstance(message, UserMessage):
        return bytes([MessageType.USER]) + write_struct({b"UserMsgLen": len(message.payload)}) + message.payload
    return encode(message)
