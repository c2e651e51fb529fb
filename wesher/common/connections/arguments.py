"""The values of --from and --to, which `wesher connections` and `wesher-owner connections` read alike."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.config.ports import PortRange
from wesher.common.connections.wording import get_protocol_number
from wesher.common.parsing.fields import read_address


def find_address(word: str) -> Address | None:
    """Return the IP address that `word` is, with or without brackets, or None if it is something else."""
    with suppress(ValueError):
        return read_address(word.strip("[]"))
    return None


class Destination(NamedTuple):
    """The value of --to. It has at most one of `name` and `address`. A `port` or `protocol` of 0 means any."""

    name: str = ""
    address: Address | None = None
    port: int = 0
    protocol: int = 0

    @classmethod
    def parse(cls, text: str) -> Destination:
        """Read `db1`, `db1:5432`, `192.168.7.5:53/udp`, `[fd00::1]:22` or `:22`. Raises ValueError for a bad port."""
        if address := find_address(text):
            return cls(address=address)
        if ":" not in text:
            return cls(name=text)

        host, _, port = text.rpartition(":")
        first, last, protocol = PortRange.parse(port)
        if first != last:
            raise ValueError(f"'{port}' is more than one port; name one, as in db1:5432, or none")
        address = find_address(host)
        return cls("" if address else host, address, first, get_protocol_number(protocol))
