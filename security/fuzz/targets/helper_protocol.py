"""Decode the agent's requests to the helper.

An attacker who controls the agent can write any bytes to the helper. The server has checked the first one, which is the
version. Promises:

- The decoder raises only Violation.
- An accepted request has the size of its layout, and means the same after the agent's encoder has written it again.
- A peer's name is one printable word, and without an owner the peer has no certificate.
"""

from dataclasses import astuple

from wesher.agent.helper.client import encode_request
from wesher.warden.addressing import MAX_NAME
from wesher.warden.protocol import Peer, Violation, decode_request


def check(data: bytes) -> None:
    """Check the bytes as a request, in a mesh with an owner and in one without."""
    for has_owner in (False, True):
        try:
            op, arguments = decode_request(data, has_owner=has_owner)
        except Violation:
            continue
        encoded = encode_request(op, *arguments)
        assert (len(encoded), encoded[1]) == (len(data), data[1])
        _, again = decode_request(encoded, has_owner=has_owner)
        assert again == arguments
        match arguments:
            case (Peer() as peer,):
                assert astuple(peer) == astuple(again[0])  # a comparison of peers leaves out the one-off commands
                assert 0 < len(peer.name) <= MAX_NAME
                assert all("!" <= letter <= "~" for letter in peer.name)
                assert has_owner or not peer.certificate
