"""What nodes of a mesh with an owner exchange outside envelopes, protected only by the cluster key.

A node *knocks* to ask another for its certificate. The answer comes from that node's *door* (swim/door.py), which keeps
nodes that aren't members away from gossip.

    knock           f1 | the WireGuard key of the node that knocks, 32
    request         the same, followed by | its gossip key, 32 | its name      a knock that also asks for approval
    with digests    f3 | the WireGuard key, 32 | the body of an extension message of kind 16
                                                                               a knock from a node that has revocations
    door's answer   f2 | extension messages of kind 5: first the sender's own certificate, then other statements

Anybody with the cluster key can read and forge these, which does no harm because each statement is signed, and a
request is merely listed. The only other messages that count without an envelope are short, and `decode_short_message`
and `read_ping` decode them.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple

from wesher.common.wire.codec import decode_packet_message, decode_stream_message
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.extensions import (
    Chain,
    RevocationDigests,
    SignedStatement,
    StatementList,
    decode_extensions,
    encode_extensions,
    make_statement_lists,
)
from wesher.common.wire.limits import MAX_SENT_STATEMENTS, MAX_STATEMENTS
from wesher.common.wire.messages import MessageType, Ping, StreamMessage

MAX_SHORT_MESSAGE_BYTES: Final = 160
"""Enough for a ping, an ack, an error, and an address request or report, with the longest name that a node can have."""

_PADDED_PING: Final = re.compile(rb"(\0\x83\xa7Ballast)\xda..\0*", re.DOTALL)
"""The start of a ping that measures the MTU (diagnosis/probes.py). It counts as short, because the padding is cut off
before decoding. Other long pings aren't decoded at all: nine kilobytes of nested arrays would take milliseconds."""

_KNOCK: Final = re.compile(bytes([MessageType.KNOCK]) + rb"(.{32})(?:(.{32})([!-~]{1,64}))?", re.DOTALL)
"""The name in a request has to be one that an owner could sign."""

_KNOCK_WITH_DIGESTS: Final = re.compile(bytes([MessageType.KNOCK_WITH_DIGESTS]) + rb"(.{32})(.*)", re.DOTALL)

_MAX_ANSWER_MESSAGES: Final = 1 + ceil(MAX_SENT_STATEMENTS / MAX_STATEMENTS)


class Knock(NamedTuple):
    """The WireGuard key of a node that knocks, and the digests of its revocations, if it has any."""

    public_key: bytes
    digests: RevocationDigests | None = None


def encode_knock(public_key: bytes, digests: RevocationDigests | None = None) -> bytes:
    if digests is None:
        return bytes([MessageType.KNOCK]) + public_key
    return bytes([MessageType.KNOCK_WITH_DIGESTS]) + public_key + bytes(digests)


def read_knock(data: bytes) -> Knock | None:
    """Return the knock or the start of the request in `data`, or None if `data` is something else."""
    if match := _KNOCK.fullmatch(data):
        return Knock(match[1])
    if match := _KNOCK_WITH_DIGESTS.fullmatch(data):
        with suppress(WireError):
            return Knock(match[1], RevocationDigests.from_bytes(match[2]))
    return None


class ApprovalRequest(NamedTuple):
    """What a node without a certificate says about itself. Nothing proves any of it."""

    name: str
    public_key: bytes
    gossip_key: bytes


def encode_request(request: ApprovalRequest) -> bytes:
    return encode_knock(request.public_key) + request.gossip_key + request.name.encode()


def read_request(data: bytes) -> ApprovalRequest | None:
    """Return the request for approval in `data`, or None if `data` is a plain knock or something else."""
    match = _KNOCK.fullmatch(data)
    if match is None:
        return None
    public_key, gossip_key, name = match.groups()
    if not name:
        return None
    return ApprovalRequest(name.decode("ascii"), public_key, gossip_key)


@dataclass(frozen=True, slots=True)
class DoorAnswer:
    """The answer to a knock. `chain` is the sender's certificate, and is empty if it has none. No signature has been
    checked."""

    chain: Chain
    statements: tuple[SignedStatement, ...] = ()

    @classmethod
    def from_bytes(cls, data: bytes) -> DoorAnswer:
        """Decode the answer to a knock. Raise WireError if `data` is something else, or is malformed."""
        if not is_door_answer(data):
            raise WireError(Reason.UNSUPPORTED_TYPE, "not the answer to a knock")
        certificate, *other_messages = decode_extensions(data[1:], _MAX_ANSWER_MESSAGES)
        if not isinstance(certificate, StatementList):
            raise WireError(Reason.MALFORMED, "the answer to a knock lacks its certificate")

        statements: list[SignedStatement] = []
        for message in other_messages:
            if isinstance(message, StatementList):
                statements += message.statements
        return cls(certificate.statements, tuple(statements))

    def __bytes__(self) -> bytes:
        messages = [StatementList(self.chain), *make_statement_lists(self.statements)]
        return bytes([MessageType.DOOR_ANSWER]) + encode_extensions(messages)


def is_door_answer(data: bytes) -> bool:
    return data[:1] == bytes([MessageType.DOOR_ANSWER])


def decode_short_message(data: bytes) -> StreamMessage | None:
    """Return the stream message in `data`, or None if it is too long, compressed or invalid."""
    if len(data) > MAX_SHORT_MESSAGE_BYTES:
        return None
    try:
        return decode_stream_message(data)
    except WireError:
        return None


def read_ping(data: bytes) -> Ping | None:
    """Return the ping that is a datagram's whole plaintext, or None if `data` is anything else."""
    if padded := _PADDED_PING.match(data):
        data = padded[1] + b"\xc0" + data[padded.end() :]  # msgpack's nil takes the place of the padding
    if len(data) > MAX_SHORT_MESSAGE_BYTES:
        return None

    try:
        message = decode_packet_message(data)
    except WireError:
        return None
    return message if isinstance(message, Ping) else None
