"""Read a day of the record of connections, which root takes from the recorder's user, and the values of --to and
--since. Promises:

- Reading a day raises nothing, and the values raise only ValueError.
- Each entry is shown as printable text, reaches wesher-owner unchanged, and is the same once it has been stored again.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final

from wesher.admin.connections.files import decode_days, encode_line
from wesher.admin.connections.search import select
from wesher.common.connections import wording
from wesher.common.connections.arguments import Destination
from wesher.common.connections.entries import MAX_TIME, Connection, Excerpt, Gap, SearchRecord, Visit
from wesher.common.host.deadlines import parse_start
from wesher.common.rpc import protocol

_NOW: Final = 1_800_000_000


def check(data: bytes) -> None:
    text = data.decode(errors="surrogateescape")
    with suppress(ValueError):
        Destination.parse(text)
    with suppress(ValueError):
        assert 0 <= parse_start(text, _NOW) <= _NOW

    excerpt = select(decode_days([(0, data)], since=0), SearchRecord(since=0), MAX_TIME)
    assert protocol.decode(protocol.encode(excerpt), Excerpt) == excerpt
    entries: list[Connection | Visit | Gap] = [*excerpt.connections, *excerpt.visits, *excerpt.gaps]
    for entry in entries:
        assert all(cell.isprintable() for cell in wording.to_row(entry))
        wording.to_public_json(entry)
        line = encode_line(replace(entry, count=1))  # a sum may be more than one line can have
        assert list(decode_days([(0, line.encode("ascii"))], since=0)) == [entry]
