"""The names of the nftables table and sets behind --allow."""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256

from privhelper.bounds import Address
from wesher.warden.options import Pinned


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
        digest = sha256(pattern.encode()).hexdigest()
        return f"ipv{pinned.overlay_net.version}_names_group_{digest}"
    escaped = re.sub(r"[^a-z0-9]", lambda match: f"_{ord(match[0]):02x}", pattern.lower())
    return f"ipv{pinned.overlay_net.version}_{escaped}"


def name_guest_set(addresses: Iterable[Address]) -> str:
    """Return the name of the set for these guests. It is a hash of the content, so a set never changes, and is replaced
    together with its rules."""
    content = b"".join(sorted(address.packed for address in addresses))
    return f"guests_{sha256(content).hexdigest()}"
