"""Parse a resolver's response to a query for example.org. Promises:

- Nothing is raised.
- Only a response with the query's id is accepted.
"""

from __future__ import annotations

from typing import Final

from wesher.common.dns.messages import encode_query, parse_query, parse_response

QUERY: Final = b"\x12\x34" + encode_query("example.org")[2:]


def check(data: bytes) -> None:
    query = parse_query(QUERY)
    assert query is not None
    if (response := parse_response(query, data)) is not None:
        assert data[:2] == response.message[:2] == QUERY[:2]
