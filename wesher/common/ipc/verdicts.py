"""The file in which `wesher gateway` tells the agents whether this host really forwards to each subnet.

No agent can write it, and nothing flows back. Its first line is the time on the monotonic clock at which it expires.
Each further line has a mesh's interface, a subnet, and a code from wording/faults.py:

    81234.5
    wgoverlay 192.168.7.0/24 ACCEPTED
    wgoverlay 192.168.8.0/24 GATEWAY_NO_ROUTE
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from privhelper.bounds import Network
from wesher.common.wording.faults import Fault

GATEWAY_DIR: Final = "/run/wesher.gateway"  # with a dot, since the agent of wesher@gateway owns /run/wesher-gateway
VERDICTS_FILE: Final = f"{GATEWAY_DIR}/verdicts"

VERDICT_LIFETIME_S: Final = 20.0
"""Long enough for a watcher to start after a single run, or to be restarted."""

Verdicts = Mapping[tuple[str, Network], Fault]


def format_verdicts(verdicts: Verdicts, expires_at: float) -> str:
    lines = [f"{interface} {subnet} {fault.name}\n" for (interface, subnet), fault in verdicts.items()]
    return "".join([f"{expires_at:.1f}\n", *lines])


def find_verdict(text: str, interface: str, subnet: Network, now: float) -> Fault:
    """Return why the subnet isn't forwarded, or Fault.ACCEPTED if it is. `text` is empty if there is no file."""
    first_line, _, verdict_lines = text.partition("\n")
    codes = {}
    for line in verdict_lines.splitlines():
        interface_and_subnet, _, code = line.rpartition(" ")
        codes[interface_and_subnet] = code

    try:
        verdict = Fault[codes[f"{interface} {subnet}"]]
        expires_at = float(first_line)
    except (KeyError, ValueError):
        return Fault.GATEWAY_NOT_SET_UP
    return verdict if now < expires_at else Fault.GATEWAY_UNWATCHED
