"""The names of the nftables table and sets behind --allow."""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256

from privhelper.addressing import Address
from privhelper.options import Pinned


def name_table(interface: str) -> str:
    """Return the table's name. Its trailing space is what lets `nft list ruleset >/etc/nftables.conf` work.

    nft prints the name without quotes, so the saved file describes a different table, without the space. If it
    described ours, the kernel would refuse the whole file, because that table belongs to another process.
    """
    return f"wesher-{interface} "


def name_set(pinned: Pinned, pattern: str) -> str:
    """Return the name of the set for `pattern`, such as `ipv4_web_2a` for `web*`. nft can read it back."""
    if "+" in pattern:
        # A group's names wouldn't fit into the 255 bytes that the kernel allows. Two groups with the same hash would
        # have each other's rights, and so would a node whose name reads like one, but no escaped name contains `_g`.
        return f"ipv{pinned.overlay_net.version}_names_group_{sha256(pattern.encode()).hexdigest()}"
    escaped = re.sub(r"[^a-z0-9]", lambda found: f"_{ord(found[0]):02x}", pattern.lower())
    return f"ipv{pinned.overlay_net.version}_{escaped}"


def name_guest_set(addresses: Iterable[Address]) -> str:
    """A set of guests is named after its content, so it never changes, and is replaced together with its rules."""
    return f"guests_{sha256(b''.join(sorted(one.packed for one in addresses))).hexdigest()}"
