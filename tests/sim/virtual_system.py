"""Replacements for the operating system's clocks, random numbers and logs.

In `virtual_system`, the code of `wesher/agent` gets the clock and the random numbers of the event loop that runs now.
Its log messages also go there. Everything else of the agent is real.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final
from unittest.mock import patch

from tests.sim.loop import LogLine, VirtualLoop
from tests.sim.sockets import Ports
from tests.sim.underlay import START
from tests.sim.world.host import TUNNEL_INDEX
from wesher.agent.relay.forwarding import Index
from wesher.common.host.clock import EPOCH_2020
from wesher.common.wording.faults import Fault


def _process() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


def _network() -> Ports:
    network = _process().network
    assert isinstance(network, Ports)
    return network


class _Random:
    """Replaces the module `random`."""

    @staticmethod
    def uniform(low: float, high: float) -> float:
        return _process().rng.uniform(low, high)


class _Time:
    """Replaces the module `time`."""

    strftime = time.strftime
    gmtime = time.gmtime

    @staticmethod
    def monotonic() -> float:
        """Return the monotonic time of the process."""
        return _process().time()

    @staticmethod
    def time() -> float:
        """Return the time on the machine's clock."""
        return EPOCH_2020 + _process().calendar()


class _Secrets:
    """Replaces the module `secrets`."""

    @staticmethod
    def randbits(bits: int) -> int:
        """Return random bits from the seed of the process."""
        return _process().rng.getrandbits(bits)

    @staticmethod
    def token_bytes(size: int) -> bytes:
        """Return random bytes from the seed of the process."""
        return _process().rng.randbytes(size)


class _Socket:
    """Replaces the module `socket`. The code that starts a session with the helper needs only one function of it."""

    @staticmethod
    def gethostname() -> str:
        """Return the name of the machine."""
        return _process().name


class _RelayIndexFile:
    """Replaces the file in which a relay keeps its indexes from one agent to the next."""

    def __init__(self, _path: str) -> None:
        self._indexes: list[Index] = _process().files.setdefault("relay", [])

    def add(self, index: Index) -> None:
        self._indexes.append(index)

    def load(self) -> list[Index]:
        return [index for index in self._indexes if index.expires_at > _process().time()]

    async def keep_saving(self) -> None:
        pass


class _ToProcess(logging.Handler):
    """Writes log messages to the log of the process that runs now."""

    def __init__(self, report: Callable[[str], None] | None) -> None:
        super().__init__()
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        process = _process()
        process.log_lines.append(LogLine(process.get_uptime(), record.levelno, record.getMessage()))
        if self._report is not None:
            level = record.levelname.lower()
            text = record.getMessage()
            self._report(f"{process.get_uptime() - START:9.3f}      {process.name}: {level}: {text}")


_PACKAGES: Final = ("wesher.agent.", "wesher.common.address.", "wesher.common.host.")
_EVERYWHERE: Final = {
    "time": _Time,
    "uptime": lambda: _process().get_uptime(),
    "secrets": _Secrets,
    "find_default_route_sources": lambda: _network().list_addresses(),
    "find_ipv6_sender": lambda: next((ip for ip in _network().list_addresses() if ip.version == 6), None),
    "find_source_address": lambda to: _network().find_source(to),
    "is_broadcast": lambda _: False,
    "is_of_this_host": lambda ip: _network().has_address(ip),
    "send_into_tunnel": lambda to, own_addr: _network().send_into_tunnel(to, own_addr),
    "connect_on_loopback": lambda port: _network().connect_on_loopback(port),
    "read_interface_index": lambda _: TUNNEL_INDEX,
}
"""The replacements for these names in all modules of _PACKAGES, so that a new use cannot reach the real system."""

_IN_ONE_MODULE: Final = {
    "tunnels.tunnels.RelayIndexFile": _RelayIndexFile,
    "subnets._read_forwarding_verdict": lambda *_: Fault.ACCEPTED,
    "tunnels.first_packets.random": _Random,
    "helper.session.socket": _Socket,
    "api.status.VERSION": "0",
    "local_node.VERSION": "0.1.0",  # it is gossiped, so each release would otherwise change what every seed does
}


@contextmanager
def virtual_system(*, level: int = logging.WARNING, report: Callable[[str], None] | None = None) -> Iterator[None]:
    """Run agents in virtual time. Keep their log messages from `level` on, and pass them to `report`."""
    log = logging.getLogger("agent")
    handler = _ToProcess(report)
    former_level = log.level
    propagates = log.propagate

    with ExitStack() as replaced:
        for module in [module for name, module in sys.modules.items() if name.startswith(_PACKAGES)]:
            for name in _EVERYWHERE.keys() & vars(module).keys():
                replaced.enter_context(patch.object(module, name, _EVERYWHERE[name]))
        for name, what in _IN_ONE_MODULE.items():
            replaced.enter_context(patch(f"wesher.agent.{name}", what))

        log.addHandler(handler)
        log.setLevel(level)
        log.propagate = False
        try:
            yield
        finally:
            log.removeHandler(handler)
            log.setLevel(former_level)
            log.propagate = propagates
