"""Decode wesher's extension messages, from a user message or from the state at the end of a push/pull.

Promises:

- The decoder raises only WireError.
- Accepted bytes are exactly the bytes that wesher would write.
- The number of extension messages stays within the limit.
- Each statement of an owner can be read, or is ignored.
- A rules report that is accepted can be passed on to wesher-owner, so one member can't spoil the answers of others.
"""

import json
from collections.abc import Sequence

from wesher.agent.api.topology import rules_report_to_json
from wesher.common.admission.statements import Statements
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.rpc.rules_reports import ReportedRules
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    ForgetMessage,
    HandshakeReport,
    RulesReport,
    StatementList,
    decode_extensions,
    encode_extensions,
    is_extension_payload,
)
from wesher.common.wire.limits import MAX_EXTENSION_MESSAGES, MAX_HANDSHAKES, MAX_NAME_BYTES


def check(data: bytes) -> None:
    """Check the extension messages of one payload."""
    try:
        messages = decode_extensions(data)
    except WireError as error:
        assert error.code in {"empty", "truncated", "unsupported_type", "bad_name", "malformed", "too_many"}
        return

    assert is_extension_payload(data)
    assert 1 <= len(messages) <= MAX_EXTENSION_MESSAGES
    _check_limits(messages)
    assert encode_extensions(messages) == data

    for message in messages:
        if isinstance(message, RulesReport):
            parse_json(json.dumps(rules_report_to_json(message)).encode(), ReportedRules)

    known = Statements()
    for message in messages:
        if isinstance(message, StatementList):
            for signed in message.statements:
                known.add(signed)
                assert not known.add(signed)


def _check_limits(messages: Sequence[object]) -> None:
    """Check the number of handshakes in each report, and the lengths of the nodes' names."""
    names = [message.node for message in messages if isinstance(message, ForgetMessage)]
    for message in messages:
        if isinstance(message, HandshakeReport):
            assert len(message.handshakes) <= MAX_HANDSHAKES
            names += [handshake.peer for handshake in message.handshakes]
    assert all(0 < len(name.encode("utf-8", "surrogateescape")) <= MAX_NAME_BYTES for name in names)
