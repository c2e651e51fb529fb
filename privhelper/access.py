"""The helper's half of access rules (--allow): keeping one nftables set per name pattern up to date.

Each set holds the overlay addresses of the peers whose names match its pattern. The table and the rules that consult
the sets come from the launcher (wesher/launcher/wireguard/access_table.py), along with the netlink socket that owns the
table, so no other program can change or flush it.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from privhelper.addressing import Address
from privhelper.netlink import CREATE, Change, Netlink, attribute, nested
from privhelper.policy import Pinned, select_access_rules
from privhelper.protocol import Peer

# <linux/netfilter/nfnetlink.h> and <linux/netfilter/nf_tables.h>
INET: Final = b"\1\0\0\0"  # struct nfgenmsg, for the family that covers both IP versions
DELETE_TABLE: Final = 0xA02
_ADD_ELEMENTS: Final = 0xA0C
_DELETE_ELEMENTS: Final = 0xA0E  # all of them, if the message lists none
_BATCH_BEGIN: Final = Change(0x10, b"\0\0\0\x0a")  # the body selects the subsystem, nftables
_BATCH_END: Final = Change(0x11, b"\0\0\0\x0a")
_NFTA_TABLE: Final = 1  # the same in every kind of message
_NFTA_SET: Final = 2
_NFTA_ELEMENTS: Final = 3
_NFTA_LIST_ELEM: Final = 1
_NFTA_SET_ELEM_KEY: Final = 1
_NFTA_DATA_VALUE: Final = 1

_ELEMENTS_PER_MESSAGE: Final = 1000  # an attribute holds 64 KiB


def name_table(interface: str) -> str:
    """Return the table's name. Its trailing space is what lets `nft list ruleset >/etc/nftables.conf` work.

    nft prints the name without quotes, so the saved file describes a different table, without the space. If it
    described ours, the kernel would refuse the whole file, because that table belongs to another process.
    """
    return f"wesher-{interface} "


def name_set(pinned: Pinned, pattern: str) -> str:
    """Return the name of the set for `pattern`, such as `ipv4_web_2a` for `web*`. nft can read it back."""
    escaped = re.sub(r"[^a-z0-9]", lambda found: f"_{ord(found[0]):02x}", pattern.lower())
    return f"ipv{pinned.overlay_net.version}_{escaped}"


def encode_text(kind: int, text: str) -> bytes:
    return attribute(kind, text.encode() + b"\0")


def encode_table(name: str) -> bytes:
    """Encode the start of any message about the table `name`, or about something in it."""
    return INET + encode_text(_NFTA_TABLE, name)


def commit(netfilter: Netlink, changes: Iterable[Change]) -> None:
    """Make all `changes` at once, or none. Raises OSError."""
    netfilter.change_together([_BATCH_BEGIN, *changes, _BATCH_END])


class AccessSets:
    """The sets of the table that the socket `netfilter` owns. Methods raise OSError if the kernel refuses a change."""

    def __init__(self, netfilter: Netlink, pinned: Pinned) -> None:
        self._netfilter = netfilter
        self._pinned = pinned
        self._table = encode_table(name_table(pinned.interface))
        self._written: dict[str, set[Address]] = {}  # by pattern; at first, a set has what the previous helper wrote

    def admit(self, peers: Sequence[Peer]) -> None:
        """Grant `peers` the access that the rules give their names, and remove every other address from the sets."""
        wanted: dict[str, set[Address]] = {rule.pattern: set() for rule in self._pinned.allow}
        for peer in peers:
            for rule in select_access_rules(self._pinned.allow, peer):
                wanted[rule.pattern].add(peer.overlay_addr)
        for pattern, addresses in wanted.items():
            if self._written.get(pattern) != addresses:
                self._written.pop(pattern, None)  # unknown if the next line fails
                self._replace_elements(name_set(self._pinned, pattern), addresses)
                self._written[pattern] = addresses

    def delete_table(self) -> None:
        """Stop filtering. Only call this once there are no tunnels."""
        commit(self._netfilter, [Change(DELETE_TABLE, self._table)])

    def _replace_elements(self, name: str, addresses: Collection[Address]) -> None:
        """Empty and refill a set in one step, so that an address that stays in it loses no packet."""
        target = self._table + encode_text(_NFTA_SET, name)
        elements = [_encode_element(address) for address in addresses]
        changes = [Change(_DELETE_ELEMENTS, target)]
        for start in range(0, len(elements), _ELEMENTS_PER_MESSAGE):
            part = nested(_NFTA_ELEMENTS, *elements[start : start + _ELEMENTS_PER_MESSAGE])
            changes.append(Change(_ADD_ELEMENTS, target + part, CREATE))
        commit(self._netfilter, changes)


def _encode_element(address: Address) -> bytes:
    return nested(_NFTA_LIST_ELEM, nested(_NFTA_SET_ELEM_KEY, attribute(_NFTA_DATA_VALUE, address.packed)))
