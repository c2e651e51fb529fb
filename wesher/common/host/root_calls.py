"""Everything that a reader (reader.py) can ask of root's process.

A reader may have been taken over by the agent, so root only serves the calls that the command has named. Those in
WITH_RECORD take bytes from the reader. The others have all their arguments from before the fork.
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Final


class RootCall(IntEnum):
    PRINT_OUTPUT = auto()
    PRINT_ERROR = auto()
    MEASURE_TERMINAL = auto()
    PROMPT_FOR_ADDRESS = auto()

    FIND_RUNTIME_DIRECTORY = auto()
    CONNECT_TO_AGENT = auto()
    DESCRIBE_STOPPED_SERVICE = auto()

    PING = auto()
    LIST_PING_VERSIONS = auto()
    DESCRIBE_PING_BAN = auto()

    LOOK_UP_PORT = auto()
    LIST_INPUT_CHAINS = auto()
    IS_UFW_ENABLED = auto()
    READ_INGRESS = auto()
    INSPECT_HOST = auto()
    INSPECT_SETTINGS = auto()

    LIST_GUESTS = auto()
    SAMPLE_GUESTS = auto()
    READ_GUESTS_PORT = auto()

    READ_KEY_AND_STATE = auto()
    RETURN_RESULT = auto()


WITH_RECORD: Final = frozenset(
    (RootCall.PRINT_OUTPUT, RootCall.PRINT_ERROR, RootCall.PING, RootCall.LOOK_UP_PORT, RootCall.RETURN_RESULT)
)

PRINTING: Final = (RootCall.PRINT_OUTPUT, RootCall.PRINT_ERROR)

FOR_EVERY_COMMAND: Final = (
    *PRINTING,
    RootCall.MEASURE_TERMINAL,
    RootCall.FIND_RUNTIME_DIRECTORY,
    RootCall.CONNECT_TO_AGENT,
    RootCall.DESCRIBE_STOPPED_SERVICE,
)

FOR_PINGS: Final = (RootCall.PING, RootCall.LIST_PING_VERSIONS, RootCall.DESCRIBE_PING_BAN)

FOR_DIAGNOSIS: Final = (*FOR_PINGS, RootCall.LOOK_UP_PORT, RootCall.LIST_INPUT_CHAINS, RootCall.IS_UFW_ENABLED)
"""To test tunnels, and to say whether this host's firewall is why one doesn't work."""

FOR_DEVICES: Final = (*FOR_DIAGNOSIS, RootCall.SAMPLE_GUESTS, RootCall.READ_GUESTS_PORT)
"""To watch one of this node's guests."""
