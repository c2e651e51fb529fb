"""Remove the routing rules that the installer of 1.0.0 adds while it is on trial.

They send UDP for the discard port of this host's clients to its own network, although that is an accepted subnet. If
the trial of going back to 1.0.0 fails, that release is no longer there to remove them.
"""

from __future__ import annotations

import sys
from contextlib import closing, suppress
from typing import Final

from privhelper import rtnetlink
from privhelper.netlink import attribute, attributes
from wesher.common.config.options import DISCARD_PORT
from wesher.launcher.wireguard.link import open_rtnetlink

_DISCARD: Final = (DISCARD_PORT, DISCARD_PORT)
_NOT_FOREIGN: Final = attribute(rtnetlink.FRA_PROTOCOL, bytes([rtnetlink.PROTOCOL_KERNEL]))


def remove_probe_exemptions() -> None:
    ports = b"".join(port.to_bytes(2, sys.byteorder) for port in _DISCARD)
    with suppress(OSError), closing(open_rtnetlink()) as routing:
        for rule in routing.dump(rtnetlink.GET_RULE, rtnetlink.EVERYTHING, bytes):
            is_for_discard_port = attributes(rule, rtnetlink.ROUTE.size).get(rtnetlink.FRA_DPORT_RANGE) == ports
            if is_for_discard_port and _NOT_FOREIGN in rule:
                routing.change(rtnetlink.DELETE_RULE, rule)
