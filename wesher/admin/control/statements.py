"""Hand signed statements to the daemon, which verifies them and gossips them to every node."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Final

from wesher.admin.control.command_answers import AcceptedStatements
from wesher.admin.control.daemon import Daemon
from wesher.common.wire.extensions import SignedStatement

_MAX_STATEMENTS: Final = 10
"""Per request: the agent reads 4 KiB, and a statement takes up to 284 bytes."""


def send_statements(daemon: Daemon, statements: Sequence[SignedStatement]) -> None:
    """Send the statements to the daemon, and return once it has applied them. Raises UserError if it refuses them or
    doesn't answer."""
    signed = [base64.b64encode(bytes(statement)).decode("ascii") for statement in statements]
    for start in range(0, len(signed), _MAX_STATEMENTS):
        daemon.post(AcceptedStatements, {"statements": signed[start : start + _MAX_STATEMENTS]})
