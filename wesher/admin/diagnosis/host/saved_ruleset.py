"""Find a copy of the table of --allow that `nft list ruleset` has saved, and that would stay once it is loaded.

Such a copy is a table of its own (privhelper/access.py), and normally vanishes when nft exits. With nft 1.1 and Linux
6.9 it has the flag `persist`, though, and then keeps dropping whatever was forbidden when it was saved. A node
with access rules has a keeper that deletes the copy (launcher/firewall/keeper.py), so it only harms a node without any.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from wesher.common.host.files import read_text
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.launcher.wireguard.access_names import name_table

_RULESET_FILES: Final = ("/etc/nftables.conf", "/etc/sysconfig/nftables.conf", "/etc/nftables.nft")


def find_saved_access_rules(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault for each file that has a lasting copy. Files that this user can't read are skipped."""
    table = name_table(interface).rstrip()
    for path in _RULESET_FILES:
        with suppress(OSError):
            if re.search(rf"^table inet {re.escape(table)} .*\n\s*flags .*persist", read_text(path), re.MULTILINE):
                yield Fault.SAVED_ACCESS_RULES(path=path, table=table)
