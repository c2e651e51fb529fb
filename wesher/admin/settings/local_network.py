"""Begin, show and end the use of a local network that an accepted subnet hides (launcher/routing/local_use.py).

Each function returns the lines to print.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from privhelper.bounds import Network
from privhelper.sandbox import NET_ADMIN
from wesher.common.host.users import has_capability
from wesher.common.output.messages import CommandError
from wesher.common.wording.advice import adapt_commands
from wesher.launcher.routing.local_use import begin_use, end_use, list_parts_in_use

_NONE_IN_USE: Final = "no local address is in use"


def use_local_network(parts: Sequence[Network], minutes: int) -> list[str]:
    """Send `parts` to the local network. Raises CommandError."""
    _require_root()
    interfaces = begin_use(parts, minutes * 60)
    lines = [
        f"{part} now goes to the local network on {name}, unencrypted"
        for part, name in zip(parts, interfaces, strict=True)
    ]
    ending = f"this lasts {minutes} min, or until the network changes; to end it now, run: sudo wesher use-local --off"
    return [*lines, adapt_commands(ending)]


def describe_local_use() -> list[str]:
    return [f"{part} goes to the local network, unencrypted" for part in list_parts_in_use()] or [_NONE_IN_USE]


def end_local_use() -> list[str]:
    """Put all parts back into the tunnel. Raises CommandError."""
    _require_root()
    return [f"{part} no longer goes to the local network" for part in end_use()] or [_NONE_IN_USE]


def _require_root() -> None:
    if not has_capability(NET_ADMIN):
        raise CommandError("this needs root; use sudo")
