"""Decode the agent's requests to the helper.

An attacker who controls the agent can write any bytes to the helper.

Promises:

- The decoder raises only Violation.
- Every request has one encoding. So the encoder writes exactly the bytes that the decoder accepted.
"""

from privhelper.protocol import MAX_MESSAGE, Violation
from tests.lab.helper_protocol import encode_request
from tests.lab.helper_side import decode_request


def check(data: bytes) -> None:
    """Check the bytes as a request."""
    try:
        sequence, request = decode_request(data)
    except Violation:
        return
    assert len(data) <= MAX_MESSAGE
    assert encode_request(sequence, request) == data
