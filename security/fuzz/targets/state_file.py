"""Read a state file.

Promises:

- The parser raises only StateError, and the error quotes nothing of the file.
- An accepted state survives writing and reading, and the written file causes no remark.
"""

import json

from wesher.common.state.saved_state import StateError, parse_state, render_state
from wesher.common.wire.limits import CLUSTER_KEY_SIZE

SECRET = b"U0VDUkVU"
"""A seed has this text in the place of a key. No reason may quote it."""


def check(data: bytes) -> None:
    """Check one state file."""
    try:
        state = parse_state(data)
    except StateError as error:
        assert error.reason.isascii()
        assert len(error.reason) < 100
        assert SECRET.decode() not in error.reason
        return
    assert state.cluster_key is None or len(state.cluster_key) == CLUSTER_KEY_SIZE
    written = render_state(state)
    again = parse_state(written)
    assert again == state
    assert again.remark is None
    assert render_state(again) == written
    assert isinstance(json.loads(written), dict)
