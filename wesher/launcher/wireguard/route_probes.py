"""Keep the previous release from mistaking this host's neighbours for lost clients during an upgrade's trial.

The previous release supervises the trial, and takes a client for cut off if a UDP socket that is connected to its
discard port gets another source address than before. If that release reached an attached subnet directly, this happens
to every client there, although the host still answers them (wesher/warden/subnet_rules.py). So during the trial,
that port of these clients is routed as their answers are.
"""

from __future__ import annotations

import socket
import sys
from contextlib import closing, suppress
from typing import Final

from privhelper import rtnetlink
from privhelper.bounds import MAIN_TABLE, Address
from privhelper.netlink import CREATE, attribute, attributes
from privhelper.protocol import Rule
from privhelper.routing import encode_selectors
from wesher.common.config.options import DISCARD_PORT
from wesher.launcher.wireguard.link import open_rtnetlink

_DISCARD: Final = (DISCARD_PORT, DISCARD_PORT)
_NOT_FOREIGN: Final = attribute(rtnetlink.FRA_PROTOCOL, bytes([rtnetlink.PROTOCOL_KERNEL]))  # so the helper stays put


def exempt_probes(client: Address) -> None:
    """Route the probes for `client` to its own network. Raises OSError."""
    with closing(open_rtnetlink()) as routing:
        to = rtnetlink.as_network(client)
        rule = Rule(to, MAIN_TABLE, protocol=socket.IPPROTO_UDP, destination_ports=_DISCARD)
        routing.change(rtnetlink.NEW_RULE, encode_selectors(rule) + _NOT_FOREIGN, CREATE)  # it comes first


def remove_probe_exemptions() -> None:
    ports = b"".join(port.to_bytes(2, sys.byteorder) for port in _DISCARD)
    with suppress(OSError), closing(open_rtnetlink()) as routing:
        for rule in routing.dump(rtnetlink.GET_RULE, rtnetlink.EVERYTHING, bytes):
            is_for_discard_port = attributes(rule, rtnetlink.ROUTE.size).get(rtnetlink.FRA_DPORT_RANGE) == ports
            if is_for_discard_port and _NOT_FOREIGN in rule:
                routing.change(rtnetlink.DELETE_RULE, rule)
