"""The nftables table of the access rules (--allow): the members of its sets of nodes, and root's new rules.

The table and its rules come from the launcher (wesher/launcher/firewall/access_table.py), along with the netlink
socket that owns the table, so no other program can change or flush it. Each rule admits the overlay addresses in one
set. The warden says which addresses those are, but it never sends a rule. Later rules are transactions that root has
compiled and written to a file, which neither we nor the warden can write.

The table stays when we exit, because the kernel keeps it, or systemd its socket. If it is missing all the same, the
guard drops whatever comes from a tunnel.
"""

import errno
import json
import os
import zlib
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from privhelper.bounds import Address, make_refusal
from privhelper.netlink import CREATE, Change, Netlink, attribute, decode_changes, nested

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


class _NewRules(NamedTuple):
    node_sets: frozenset[str]
    preparation: list[list[Change]]  # several transactions
    switch: list[Change]


class AccessTable:
    """The `table` that the socket `netfilter` owns. `rules_fd` is root's file, if there is one. Methods raise OSError.

    `node_sets` names the sets whose members the warden may change, and only root's file replaces them. The table has
    other sets too, such as those of guests and of ports.
    """

    def __init__(self, netfilter: Netlink, table: str, node_sets: Collection[str], rules_fd: int | None = None) -> None:
        self.node_sets = frozenset(node_sets)
        self._netfilter = netfilter
        self._table = encode_table(table)
        self._rules_fd = rules_fd

    def add_members(self, members: Iterable[tuple[Address, str]]) -> None:
        """Add each address to the set that is named with it."""
        changes = [Change(_ADD_ELEMENTS, self._encode_element(address, name), CREATE) for address, name in members]
        if changes:
            commit(self._netfilter, changes)

    def remove_members(self, members: Iterable[tuple[Address, str]]) -> None:
        """Remove each address from the set that is named with it.

        It asks the kernel which sets have the address, because deleting a missing element fails, and the rollback takes
        milliseconds. Adding it first in the same transaction won't do: a packet that overlaps the commit can find it.
        """
        elements = [self._encode_element(address, name) for address, name in members]
        present = [element for element in elements if self._netfilter.exists(_GET_ELEMENTS, element)]
        if present:
            commit(self._netfilter, [Change(DELETE_ELEMENTS, element) for element in present])

    def prepare(self, checksum: int) -> None:
        """Add the sets and chains that root's new rules need, and that no rule uses yet."""
        new_rules = self._read_new_rules(checksum)
        self.node_sets |= new_rules.node_sets
        for changes in new_rules.preparation:
            commit(self._netfilter, changes)

    def switch(self, checksum: int) -> None:
        """Replace all rules at once with root's new ones, and delete the sets that only the old ones needed."""
        new_rules = self._read_new_rules(checksum)
        commit(self._netfilter, new_rules.switch)
        self.node_sets = new_rules.node_sets

    def delete(self) -> None:
        """Stop filtering. Only call this once there are no tunnels."""
        commit(self._netfilter, [Change(DELETE_TABLE, self._table)])

    def _read_new_rules(self, checksum: int) -> _NewRules:
        """Return the rules in root's file, provided that root has finished writing it, and that it is still the text
        which the warden has read."""
        text = b""
        if self._rules_fd is not None:
            text = os.pread(self._rules_fd, os.fstat(self._rules_fd).st_size, 0)
        if not text.endswith(b"\n") or compute_checksum(text) != checksum:
            raise make_refusal("access rules that root has not written")

        try:
            values = json.loads(text)
            preparation = [decode_changes(changes) for changes in values["preparation"]]
            return _NewRules(frozenset(values["sets"].values()), preparation, decode_changes(values["switch"]))
        except (AttributeError, KeyError, TypeError, ValueError):
            raise OSError(errno.EBADMSG, "their file is malformed") from None

    def _encode_element(self, address: Address, set_name: str) -> bytes:
        element = nested(_NFTA_LIST_ELEM, nested(_NFTA_SET_ELEM_KEY, attribute(_NFTA_DATA_VALUE, address.packed)))
        return self._table + encode_text(_NFTA_SET, set_name) + nested(_NFTA_ELEMENTS, element)


def compute_checksum(text: bytes) -> int:
    """Return a checksum that tells one file of root's from the next. Nobody else can write one, so CRC-32 will do."""
    return zlib.crc32(text)
