"""Parse and answer a guest's DNS query. The input is the message. Promises:

- Nothing is raised.
- A response has the query's id and question, fits into 512 bytes, and is not itself taken for a query.
- The resolvers only get queries of the class IN, and none for a name under `mesh`, a zone transfer or ANY.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import Final

from wesher.common.dns.messages import parse_query
from wesher.gateway.names.answers import add_aliases, answer, encode_failure

_NAMES: Final = add_aliases({"db1": IPv4Address("10.0.0.1"), "web1.corp.example": IPv6Address("fd00::1")})
_HEADER_BYTES: Final = 12


def check(data: bytes) -> None:
    """Answer the query as the server does if no resolver responds."""
    if (query := parse_query(data)) is None:
        return
    question_bytes = len(query.parsed.question[0].name.to_wire() or b"") + 4  # with the type and the class
    question = data[_HEADER_BYTES:][:question_bytes]
    if (response := answer(query, _NAMES)) is None:
        assert question.endswith(b"\0\1")
        assert question[-4:-2] not in (b"\0\xfb", b"\0\xfc", b"\0\xff")
        assert not query.name.endswith(".mesh")
        response = encode_failure(query)
    assert response[:2] == data[:2]
    assert response[_HEADER_BYTES:].startswith(question)
    assert len(response) <= 512
    assert parse_query(response) is None
