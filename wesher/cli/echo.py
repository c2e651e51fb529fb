"""ICMP echo requests through the system's program ping(8). It may send them also for users without privileges."""

from __future__ import annotations

import re
from typing import Final

from privhelper.addressing import Address
from wesher.cli.control_client import CommandError
from wesher.launcher.processes.spawn import run_program

MAX_SECONDS: Final = 3
"""Seconds until an address counts as silent. An idle tunnel needs a handshake first, which one lost packet delays."""

_INTERVAL_S: Final = 0.4  # seconds between two requests
_GRACE_S: Final = 5.0  # how long ping may overrun its own deadline before it is killed
_HEADER_BYTES: Final = {4: 28, 6: 48}  # of IP and ICMP
_TIME: Final = re.compile(r"\btime[=<]([0-9.]+) ms")


def measure_round_trip(
    address: Address, packet_bytes: int | None = None, max_seconds: int = MAX_SECONDS
) -> float | None:
    """Return the milliseconds until `address` answers. Return None if it does not, or if the system lets this process
    send no echo requests. With `packet_bytes`, each packet has this size, and is never fragmented. Raises CommandError
    if there is no program ping."""
    headers = _HEADER_BYTES[address.version]
    size = () if packet_bytes is None else ("-M", "do", "-s", str(packet_bytes - headers))
    command = ["ping", "-n", "-c", "2", "-i", str(_INTERVAL_S), "-w", str(max_seconds), *size, str(address)]
    try:
        done = run_program(*command, timeout_s=max_seconds + _GRACE_S)
    except FileNotFoundError:
        raise CommandError("the program ping is missing; install the package iputils-ping") from None
    except PermissionError:  # Debian's ping has a capability that some containers may not have
        return None
    except TimeoutError:
        return None
    times = _TIME.findall(done.stdout)
    return float(times[-1]) if times else None  # the first packet may have waited for the handshake
