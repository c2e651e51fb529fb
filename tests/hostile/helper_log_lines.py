"""All lines that a helper can log. They never have any text from the agent.

So an agent cannot deceive people, terminals or programs that read the log.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import Final


class Violation(StrEnum):
    """The reasons that the helper gives for stopping after a request."""

    OPERATION = "unknown operation"
    LENGTH = "wrong length"
    ATTEMPT = "unknown attempt"
    TOPIC = "unknown topic"
    NO_OWNER = "revocation without an owner"
    NAME = "invalid name"
    ADDRESS = "invalid address"
    PORTS = "two ports"
    SUBNET = "subnet not accepted"
    NO_ADDRESS = "peer before address"
    AFTER_BYE = "request after BYE"


REPAIRS: Final = ("alias", "MTU", "link down", "routing rule", "address", "routes", "port")
_REPAIR: Final = "|".join(REPAIRS)

KNOWN_LINES: Final = (
    *(f"ERROR helper: stopping after a protocol violation: {reason}" for reason in Violation),
    r"WARNING helper: the agent has disconnected",
    r"ERROR helper: the agent is not reading its replies; disconnecting it",
    r"ERROR helper: the agent did not stop within 10 s; disconnecting it",
    r"ERROR helper: the agent uses a different protocol version; restart wesher-privhelper",
    r"WARNING helper: refused a connection from uid \d+, which is not the agent's; see --agent-uid",
    r"WARNING helper: no agent connected within \d+ s; removing all tunnels and exiting",
    rf"WARNING helper: repaired: ({_REPAIR})(, ({_REPAIR}))*",
    r"WARNING helper: another file has replaced the hosts file; restarting to open it, while the tunnels stay up",
    r"WARNING helper: another file has replaced resolv\.conf; restarting to open it, while the tunnels stay up",
    r"ERROR helper: stopping: interface \S+ was deleted",
    r"ERROR helper: stopping: another program changed the key of interface \S+",
    r"ERROR helper: (cannot repair the network settings|cannot remove everything): [A-Za-z /-]+",
    r"WARNING helper: cannot record the blocked addresses and their names for the next boot: [A-Za-z /-]+",
    r"WARNING helper: sandbox without [A-Za-z0-9 ,.()]+",
)
_LINE: Final = re.compile(rf"\d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d,\d\d\d ({'|'.join(KNOWN_LINES)})")
_AT_START: Final = re.compile(
    r"[0-9-]+ [0-9:,]+ WARNING helper: networks of this host lie inside the overlay net [0-9a-f./: ,]*( \\u2026)?; "
    r"nodes with an address there are refused"
    r"|wesher: warning: created the node key /var/lib/wesher-priv/\S+; an owner must approve it, "
    r"see: sudo wesher status"
)


def find_unknown_lines(lines: Iterable[str]) -> list[str]:
    """Return the lines that no helper writes."""
    return [line for line in lines if not _LINE.fullmatch(line) and not _AT_START.fullmatch(line)]
