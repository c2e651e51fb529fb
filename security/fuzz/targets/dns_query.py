"""Parse and answer a guest's DNS query. The input is the message. Promises:

- Nothing is raised.
- A response has the query's id and question, fits into 512 bytes, and is not itself taken for a query.
- The resolvers only get queries of the class IN, and none for a name under `mesh`, a zone transfer or ANY.
- A guest learns neither the address nor the name of a host outside its reach.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import Final

from wesher.common.config.names import parse_aliases, parse_split_dns
from wesher.common.dns.messages import parse_query
from wesher.gateway.names.answers import Directory, add_short_names, answer, encode_failure

_NAS: Final = IPv4Address("192.168.7.20")
_DIRECTORY: Final = Directory(
    add_short_names({"db1": IPv4Address("10.0.0.1"), "web1.corp.example": IPv6Address("fd00::1"), "nas": _NAS}),
    parse_aliases(f"nas={_NAS}"),
    parse_split_dns("office.example=10.1.0.1,1.10.in-addr.arpa=10.1.0.1"),
)
_REACH: Final = (IPv4Network("10.0.0.0/8"),)
_HEADER_BYTES: Final = 12


def check(data: bytes) -> None:
    """Answer the query as the server does if no resolver responds."""
    if (query := parse_query(data)) is None:
        return
    question_bytes = len(query.parsed.question[0].name.to_wire() or b"") + 4  # with the type and the class
    question = data[_HEADER_BYTES:][:question_bytes]
    if (response := answer(query, _DIRECTORY, _REACH)) is None:
        assert question.endswith(b"\0\1")
        assert question[-4:-2] not in (b"\0\xfb", b"\0\xfc", b"\0\xff")
        assert not query.name.endswith(".mesh")
        response = encode_failure(query)
    assert response[:2] == data[:2]
    assert response[_HEADER_BYTES:].startswith(question)
    assert len(response) <= 512
    records = response[_HEADER_BYTES + question_bytes :]
    assert _NAS.packed not in records
    assert b"\3nas" not in records
    assert parse_query(response) is None
