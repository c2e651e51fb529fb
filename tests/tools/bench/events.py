"""How soon a laptop behind NAT is back in the mesh after waking, a spell offline, a move and a reboot.

Each time runs from the return of its network until a ping is answered. A namespace can't be suspended, so the laptop's
processes are frozen instead. Unlike in a real suspend, CLOCK_MONOTONIC and the kernel's WireGuard keep running.
"""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from threading import Lock
from typing import Final

from tests.lab import Daemon, Lab, Node, Router, until
from tests.lab.mesh import peer_keys
from tests.tools.bench.first_ping import make_server, time_first_pings
from tests.tools.bench.node import Contender, Program
from tests.tools.bench.table import Result

ABSENCES_S: Final = (30, 33.1, 36.2, 39.3, 42.4)
"""Long enough for the laptop to count as failed, and uneven, so that the rounds meet timers at different points."""

RETAINED_S: Final = 300
"""The default of --retain-failed. A sleep lasts this much longer, so that tunnels, sessions and NAT mappings expire."""

WIFI_S: Final = 2  # to join a network, after waking or after leaving another
USE_S: Final = 8  # before each event, so that NAT traversal has finished
SLOT_S: Final = 4  # several times what a daemon needs to start

HOME_ADDRESS, CAFE_ADDRESS = "192.168.1.10", "192.168.8.10"


class Timetable:
    """Lets meshes wait side by side, but start and recover one at a time. With a lock instead, the length of an absence
    would depend on the queue."""

    def __init__(self) -> None:
        self._lock = Lock()
        self.free_at = 0.0

    def book(self, earliest: float) -> float:
        """Return the start of a slot that nobody else has."""
        with self._lock:
            start = max(earliest, self.free_at)
            self.free_at = start + SLOT_S
            return start


_TIMETABLE: Final = Timetable()


def measure_events(program: Contender, away_s: float, asleep_s: float, use_s: float = USE_S) -> Iterator[Result]:
    """Put one laptop through all events, each time with its tunnels in use."""
    _sleep_until(_TIMETABLE.book(time.monotonic()))
    with Lab(3) as lab:
        server, desk, laptop = lab.nodes
        make_server(server)
        Router(lab, [desk])
        home = Router(lab)
        cafe = Router(lab)
        home.plug_in(laptop, HOME_ADDRESS, 24)
        program.start_mesh(server, [desk, laptop])
        daemon = laptop.daemons[-1]

        def prepare(absence_s: float) -> float:
            """Use the tunnels until it is time to leave, and return the time to be back."""
            for node in (server, desk):
                until(partial(laptop.ping, node.name), 60, f"the laptop pings {node.name}")
            back_at = _TIMETABLE.book(time.monotonic() + use_s + absence_s)
            _sleep_until(back_at - absence_s - use_s)
            pings = [laptop.start_program("ping", "-ni0.2", node.name) for node in (server, desk)]
            _sleep_until(back_at - absence_s)
            for ping in pings:
                if ping.alive():
                    ping.kill()
            return back_at

        def measure(event: str, began: float) -> Iterator[Result]:
            for whom, seconds in time_first_pings(laptop, server, desk, began).items():
                yield Result(f"{event} to first ping of {whom}, s", seconds)

        back_at = prepare(asleep_s + WIFI_S)
        with _frozen(daemon):
            _stay_offline(laptop, back_at - WIFI_S)
        if isinstance(program, Program) and asleep_s > RETAINED_S:
            assert len(peer_keys(server)) == 1, "the server hasn't dropped the sleeping laptop"
        _sleep_until(back_at)
        yield from measure("waking", _connect(laptop, home, HOME_ADDRESS))

        _stay_offline(laptop, prepare(away_s))
        yield from measure("back online", _connect(laptop, home, HOME_ADDRESS))

        _stay_offline(laptop, prepare(WIFI_S))
        yield from measure("move", _connect(laptop, cafe, CAFE_ADDRESS))

        back_at = prepare(away_s)
        _shut_down(laptop, daemon)
        _stay_offline(laptop, back_at)
        began = _connect(laptop, cafe, CAFE_ADDRESS)
        program.start_laptop(laptop, server)
        yield from measure("reboot", began)
        _sleep_until(_TIMETABLE.free_at)  # closing the lab takes CPU time too


@contextmanager
def _frozen(daemon: Daemon) -> Iterator[None]:
    daemon.signal(signal.SIGSTOP)
    children = daemon.children()
    for pid in children:
        os.kill(pid, signal.SIGSTOP)
    yield
    for pid in children:
        os.kill(pid, signal.SIGCONT)
    daemon.signal(signal.SIGCONT)


def _shut_down(node: Node, daemon: Daemon) -> None:
    """Stop the daemon as systemd would, and remove what wouldn't survive a reboot."""
    daemon.signal(signal.SIGTERM)
    daemon.wait(30)
    until(lambda: not node.inside.processes(), 30, "all processes have exited")
    node.run("sh", "-ec", "rm -rf /run/*; nft flush ruleset; ip route flush type unreachable")
    assert not node.run("wg", "show", "interfaces").stdout, "a tunnel has outlived its daemon"


def _stay_offline(node: Node, back_at: float) -> None:
    node.inside.ip("address flush dev eth0 scope global", "link set dev eth0 down")
    _sleep_until(back_at)


def _connect(node: Node, router: Router, address: str) -> float:
    """Return the time at which the node has its address and its default route."""
    node.inside.ip("link set dev eth0 up")
    until(lambda: "state UP" in node.run("ip", "link", "show", "eth0").stdout, 10, "the link has a carrier")
    router.plug_in(node, address, 24)
    return time.time()


def _sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
