"""The names of the nftables table and sets behind --allow."""

from __future__ import annotations

import re

from privhelper.addressing import fnv1a_128
from privhelper.options import Pinned


def name_table(interface: str) -> str:
    """Return the table's name. Its trailing space is what lets `nft list ruleset >/etc/nftables.conf` work.

    nft prints the name without quotes, so the saved file describes a different table, without the space. If it
    described ours, the kernel would refuse the whole file, because that table belongs to another process.
    """
    return f"wesher-{interface} "


def name_set(pinned: Pinned, pattern: str) -> str:
    """Return the name of the set for `pattern`, such as `ipv4_web_2a` for `web*`. nft can read it back."""
    if "+" in pattern:  # a group's names wouldn't fit into the 255 bytes that the kernel allows
        return f"ipv{pinned.overlay_net.version}_group_{fnv1a_128(pattern.encode()):032x}"
    escaped = re.sub(r"[^a-z0-9]", lambda found: f"_{ord(found[0]):02x}", pattern.lower())
    return f"ipv{pinned.overlay_net.version}_{escaped}"
