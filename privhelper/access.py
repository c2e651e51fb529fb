"""The helper's half of access rules (--allow): keeping one nftables set per name pattern up to date.

Each set holds the overlay addresses of the peers whose names match its pattern. The table and the rules that consult
the sets come from the launcher (wesher/launcher/wireguard/access_table.py), along with the netlink socket that owns the
table, so no other program can change or flush it. Later rules come from root (reload.py).
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from privhelper.bounds import Address
from privhelper.netlink import CREATE, Change, Netlink, attribute, nested

# <linux/netfilter/nfnetlink.h> and <linux/netfilter/nf_tables.h>
INET: Final = b"\1\0\0\0"  # struct nfgenmsg, for the family that covers both IP versions
DELETE_TABLE: Final = 0xA02
_ADD_ELEMENTS: Final = 0xA0C
_GET_ELEMENTS: Final = 0xA0D
DELETE_ELEMENTS: Final = 0xA0E
_BATCH_BEGIN: Final = Change(0x10, b"\0\0\0\x0a")  # the body selects the subsystem, nftables
_BATCH_END: Final = Change(0x11, b"\0\0\0\x0a")
_NFTA_TABLE: Final = 1  # the same in every kind of message
_NFTA_SET: Final = 2
_NFTA_ELEMENTS: Final = 3
_NFTA_LIST_ELEM: Final = 1
_NFTA_SET_ELEM_KEY: Final = 1
_NFTA_DATA_VALUE: Final = 1


def encode_text(kind: int, text: str) -> bytes:
    return attribute(kind, text.encode() + b"\0")


def encode_table(name: str) -> bytes:
    """Encode the start of any message about the table `name`, or about something in it."""
    return INET + encode_text(_NFTA_TABLE, name)


def commit(netfilter: Netlink, changes: Iterable[Change]) -> None:
    """Make all `changes` at once, or none. Raises OSError."""
    netfilter.change_together([_BATCH_BEGIN, *changes, _BATCH_END])


class AccessSets:
    """The sets of the `table` that the socket `netfilter` owns. `sets` has their names by pattern. Methods raise
    OSError if the kernel refuses a change."""

    def __init__(self, netfilter: Netlink, table: str, sets: Mapping[str, str]) -> None:
        self._netfilter = netfilter
        self._table = encode_table(table)
        self._sets = sets

    def grant(self, address: Address, patterns: Collection[str]) -> None:
        """Add `address` to the sets for `patterns`."""
        changes = [Change(_ADD_ELEMENTS, self._encode(pattern, address), CREATE) for pattern in patterns]
        if changes:
            commit(self._netfilter, changes)

    def withdraw(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Remove `address` from the sets, except from those for the patterns `except_for`.

        It asks the kernel which sets have the address, because deleting a missing element fails, and the rollback takes
        milliseconds. Adding it first in the same transaction won't do: a packet that overlaps the commit can find it.
        """
        changes = []
        for pattern in self._sets.keys() - except_for:
            element = self._encode(pattern, address)
            if self._netfilter.exists(_GET_ELEMENTS, element):
                changes.append(Change(DELETE_ELEMENTS, element))
        if changes:
            commit(self._netfilter, changes)

    def prepare(self, sets: Mapping[str, str], transactions: Iterable[Iterable[Change]]) -> None:
        """Add what new rules need, including their `sets`.

        Those are kept up to date from now on, even if `switch` fails. Otherwise later rules could come to use a set
        with an address that has changed hands.
        """
        self._sets = {**self._sets, **sets}
        for changes in transactions:
            commit(self._netfilter, changes)

    def switch(self, sets: Mapping[str, str], changes: Iterable[Change]) -> None:
        """Commit the `changes` that replace all rules at once, and delete the sets other than `sets`."""
        commit(self._netfilter, changes)
        self._sets = sets

    def delete_table(self) -> None:
        """Stop filtering. Only call this once there are no tunnels."""
        commit(self._netfilter, [Change(DELETE_TABLE, self._table)])

    def _encode(self, pattern: str, address: Address) -> bytes:
        element = nested(_NFTA_LIST_ELEM, nested(_NFTA_SET_ELEM_KEY, attribute(_NFTA_DATA_VALUE, address.packed)))
        return self._table + encode_text(_NFTA_SET, self._sets[pattern]) + nested(_NFTA_ELEMENTS, element)
