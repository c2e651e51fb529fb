"""Decode wesher's extension messages, from a user message or from the state at the end of a push/pull.

Promises:

- The decoder raises only WireError.
- Accepted bytes are exactly the bytes that wesher would write.
- The number of extension messages stays within the limit.
- Each statement of an owner can be read, or is ignored.
- A rules report that is accepted can be passed on to wesher-owner, so one member can't spoil the answers of others.
"""

import json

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
        words = decode_extensions(data)
    except WireError as error:
        assert error.code in {"empty", "truncated", "unsupported_type", "bad_name", "malformed", "too_many"}
        return
    assert is_extension_payload(data)
    assert 1 <= len(words) <= MAX_EXTENSION_MESSAGES
    told = [word.handshakes for word in words if isinstance(word, HandshakeReport)]
    assert all(len(tunnels) <= MAX_HANDSHAKES for tunnels in told)
    names = [word.node for word in words if isinstance(word, ForgetMessage)]
    names += [tunnel.peer for tunnels in told for tunnel in tunnels]
    assert all(0 < len(name.encode("utf-8", "surrogateescape")) <= MAX_NAME_BYTES for name in names)
    assert encode_extensions(words) == data
    for report in (word for word in words if isinstance(word, RulesReport)):
        parse_json(json.dumps(rules_report_to_json(report)).encode(), ReportedRules)
    known = Statements()
    for signed in (signed for word in words if isinstance(word, StatementList) for signed in word.statements):
        known.add(signed)
        assert not known.add(signed)
