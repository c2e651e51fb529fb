"""The links on which ifupdown runs a DHCP client.

BusyBox's udhcpc, and dhclient with an infinite lease, add an address just as an administrator would. The helper would
take the lease's network for a configured one, and unblock the nodes' addresses in it. Only the host's configuration
tells the two apart. Other programs that manage a network mark their leases in the kernel (warden/host_networks.py).
"""

from __future__ import annotations

import re
from contextlib import suppress
from glob import glob
from typing import Final

from wesher.common.host.files import read_text

_FILES: Final = ("/etc/network/interfaces", "/etc/network/interfaces.d/*", "/run/network/interfaces.d/*")

_STANZA_START: Final = re.compile(r"^[ \t]*iface[ \t]+", re.MULTILINE)
_USES_DHCP: Final = re.compile(r"\A\S+[ \t]+inet[ \t]+dhcp\b|^[ \t]*(use[ \t]+dhcp\b|wpa-roam\b)", re.MULTILINE)
"""The method in interfaces(5), ifupdown-ng's form of it, or a Wi-Fi link whose method depends on the network."""


def read_dhcp_links() -> tuple[str, ...]:
    """Return the names of those links, whether or not they exist now. A file that can't be read is skipped."""
    names = []
    for pattern in _FILES:
        for path in glob(pattern):
            with suppress(OSError):
                names += parse_dhcp_links(read_text(path))
    return tuple(names)


def parse_dhcp_links(text: str) -> list[str]:
    _, *stanzas = _STANZA_START.split(text.replace("\\\n", " "))
    return [stanza.split()[0] for stanza in stanzas if _USES_DHCP.search(stanza)]
