"""Two nodes behind routers, a public relay, and traffic that shows which path their tunnel takes."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import permutations
from typing import Final

from tests.lab import Backbone, Kind, Lab, Node, Pinging, Router, bound, connect_ipv6, make_public, until
from tests.lab.backbone import DELAY_S
from tests.lab.mesh import INTERFACE, await_mesh, count_relayed, public_key, read_counter, read_metrics, start, status
from tests.lab.namespaces import inside
from tests.lab.pinging import Exchange, find_longest_pause

DIRECT_WITHIN_S: Final = 10
SWITCH_S: Final = 0.5
FALLBACK_S: Final = 5

DIRECT: Final = [("direct", "punched")] * 2


@dataclass
class Homes:
    """`laptop` is behind the first of `routers`, and `desk` behind the second."""

    relay: Node
    laptop: Node
    desk: Node
    routers: tuple[Router, Router]
    backbone: Backbone

    def start(self, begin: Callable[..., object] = start, *laptop_options: str) -> None:
        """Start the mesh, and wait until all nodes ping each other."""
        begin(self.relay)
        until(lambda: status(self.relay), 10, "the relay is up")
        begin(self.laptop, "--join", self.relay.address, *laptop_options)
        begin(self.desk, "--join", self.relay.address)
        await_mesh([self.relay, self.laptop, self.desk])

    def ping(self, every: float = 0.02) -> Pinging:
        return Pinging(self.laptop.start_program, self.desk.name, every)

    def is_direct(self, exchanges: list[Exchange]) -> bool:
        return self.backbone.find_direct_since(exchanges, *self.routers) is not None

    def await_direct(self, list_exchanges: Callable[[], list[Exchange]]) -> None:
        """Wait until the wire shows that the exchanges are direct, and print how long that took from the first."""
        until(lambda: self.is_direct(list_exchanges()), DIRECT_WITHIN_S + 2, "the exchanges stay direct", 0.2)
        exchanges = list_exchanges()
        if since := self.backbone.find_direct_since(exchanges, *self.routers):
            print(f"direct after {since - exchanges[0].sent_at:.1f} s of traffic")

    def punch(self) -> None:
        """Make the tunnel direct, and leave it idle."""
        pinging = self.ping(0.2)
        self.await_direct(lambda: pinging.exchanges)
        pinging.losses()
        until(lambda: self.list_paths() == DIRECT, 5, "both ends have settled on the direct path")

    def assert_relay_is_unused(self, pinging: Pinging) -> None:
        before = count_relayed(self.relay)
        keep_pinging(pinging, 2)
        assert count_relayed(self.relay) == before > 0

    def cut(self) -> None:
        """Drop all packets between the two routers."""
        self.backbone.cut(*self.routers)
        self.backbone.cut(*reversed(self.routers))

    def count_attempts(self) -> list[int]:
        return [read_counter(node, "wesher_nat_traversals_total") for node in (self.laptop, self.desk)]

    def list_paths(self) -> list[tuple[str, str]]:
        """Return the path and its reason, from the laptop's metrics and the desk's."""
        return [
            re.findall(rf'peer="{other.name}",path="(.+?)",reason="(.+?)"', read_metrics(node))[0]
            for node, other in permutations((self.laptop, self.desk))
        ]

    def read_endpoint(self) -> str:
        """Return the address at which the laptop's WireGuard has the desk."""
        lines = self.laptop.run("wg", "show", INTERFACE, "endpoints").stdout.splitlines()
        return dict(map(str.split, lines))[public_key(self.desk)].rpartition(":")[0].strip("[]")

    @contextmanager
    def connect(self) -> Iterator[tuple[socket.socket, socket.socket]]:
        """Yield the laptop's and the desk's end of a TCP connection through the tunnel."""
        address = self.laptop.resolve(self.desk.name)
        timeout = bound(10)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with ExitStack() as stack:
            with inside(self.desk.inside):
                listener = stack.enter_context(socket.create_server((address, 0), family=family))
            with inside(self.laptop.inside):
                client = stack.enter_context(socket.create_connection(listener.getsockname()[:2], timeout))
            server = stack.enter_context(listener.accept()[0])
            server.settimeout(timeout)
            yield client, server


@contextmanager
def build_homes(lab: Lab, *kinds: Kind, has_ipv6: bool = False, delay_s: float = DELAY_S) -> Iterator[Homes]:
    """Place the three nodes of `lab`, behind ordinary home routers unless two `kinds` are given."""
    relay, laptop, desk = lab.nodes
    make_public(relay)
    first, second = kinds or (Kind.KEEP, Kind.KEEP)
    routers = Router(lab, [laptop], first), Router(lab, [desk], second)
    if has_ipv6:
        connect_ipv6(*routers)
    with Backbone(lab, delay_s) as backbone:
        yield Homes(relay, laptop, desk, routers, backbone)


def keep_pinging(pinging: Pinging, seconds: float, within: float = FALLBACK_S) -> None:
    """Wait for the answer to a ping that is sent at least `seconds` from now."""
    time.sleep(seconds)
    now = time.time()
    until(lambda: pinging.exchanges[-1].sent_at > now, within, "the pings are answered", 0.2)


def assert_pauses_below(limit_s: float, pinging: Pinging) -> None:
    """Check the stream so far. A busy machine gets more time, as in `until`."""
    pause_s = find_longest_pause(pinging.exchanges, pinging.every)
    print(f"longest pause: {pause_s:.2f} s (bound {bound(limit_s):g} s)")
    assert pause_s < bound(limit_s)
