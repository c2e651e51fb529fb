"""A crowd: one machine that plays hundreds of members, for a real node that is being measured.

tests/interop/large_cluster_member.py gossips for them, and responder.py answers WireGuard. Neither is taken at its
word. Each method waits until the node's own WireGuard device shows the effect, and raises AssertionError otherwise.
"""

import json
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tests.interop.mixed_cluster import overlay
from tests.interop.silent_members import SILENT, SilentMember, make_silent_members, start_announcer
from tests.lab import Node, bound, until
from tests.lab.mesh import INTERFACE, managed_names, peer_keys
from wesher.agent.swim.config import SwimConfig, push_pull_interval
from wesher.common.host.clock import seconds_since_2020
from wesher.common.metadata.node import AddressClaim

RESPONDER: Final = Path(__file__).with_name("responder.py").read_text()
ORDERS: Final = "/run/orders.sock"
NETWORK: Final = f"{SILENT}/20"

SPARE_MEMBERS: Final = 50  # for later joins, and in place of those whose overlay addresses collide
TIMEOUT_S: Final = 120

MIN_SHARE: Final = 0.8
"""The share of the pings and push/pulls due that must have been answered. Timers run late on a busy machine."""


def _make_members(count: int, claim: AddressClaim | None, taken_names: Sequence[str]) -> list[SilentMember]:
    """Return up to `count` members whose overlay addresses differ from each other, and from those of `taken_names`."""
    by_address = {overlay(member.name): replace(member, claim=claim) for member in make_silent_members(count)}
    for name in taken_names:
        by_address.pop(overlay(name), None)
    return list(by_address.values())


class Crowd:
    """`size` members on `machine`, including the one that has the machine's own address. They are wesher nodes with
    working tunnels or, as the worst case, Go nodes whose tunnels never work."""

    def __init__(self, machine: Node, node: Node, size: int, *, is_go: bool = False) -> None:
        self._machine = machine
        self._node = node
        self._is_go = is_go
        claim = None if is_go else AddressClaim(0, seconds_since_2020())
        announcer = SilentMember(machine.name, machine.address, claim)
        played = _make_members(size + SPARE_MEMBERS, claim, taken_names=(node.name, announcer.name))
        self.members = [announcer, *played[: size - 1]]
        self.spares = played[size - 1 :]
        self._keys = {member.name: member.peer.public_key for member in (announcer, *played)}

        machine.inside.ip(f"route add local {NETWORK} dev lo")
        # Through a gateway, because all namespaces share one neighbour table, of 1,024 entries by default.
        node.inside.ip(f"route add {NETWORK} via {machine.address}")
        if not is_go:
            private_keys = {member.address: member.private_key.hex() for member in (announcer, *played)}
            machine.write("/run/keys.json", json.dumps(private_keys).encode())
            machine.write("/run/responder.py", RESPONDER.encode())
            machine.start_program(sys.executable, "/run/responder.py", "/run/keys.json")
        start_announcer(machine, announcer, self.members[1:], ORDERS)
        self._await(lambda: machine.run("ss", "-Hlx", "src", ORDERS).stdout, "the crowd listens")

    def meet(self) -> None:
        """Introduce all members to a node that was started without `--join`."""
        self._order("meet", self._node.address)
        self.await_mesh()

    def leave(self, member: SilentMember) -> None:
        self._machine.inside.ip(f"route add blackhole {member.address} table local")
        self.members.remove(member)
        self._order("leave", member.name)
        self.await_mesh()

    def join(self, member: SilentMember) -> None:
        """Add one of the `spares`, or a member that has left."""
        self._machine.run("ip", "route", "flush", "table", "local", member.address)
        self.members.append(member)
        self._order("join", member.plan)
        self.await_mesh()

    def await_mesh(self) -> None:
        """Wait until the node has every member's name, exactly these peers, and a handshake where one is possible."""
        names = {member.name for member in self.members}
        keys = {self._keys[name] for name in names}
        self._await(lambda: names <= managed_names(self._node).keys(), f"the node has {len(names)} names")
        self._await(lambda: peer_keys(self._node) == keys, f"the node has {len(keys)} peers")
        if not self._is_go:
            self._await(lambda: self._count_handshakes() == len(keys), f"{len(keys)} tunnels have had a handshake")

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Assert that the members ping and push/pull as often as real ones during the block, and all stay alive."""
        began = time.monotonic()
        before = self._order("report")
        yield
        elapsed_s = time.monotonic() - began
        after = self._order("report")

        mesh = SwimConfig.mesh()
        intervals_s = {
            "pings": mesh.probe_interval,
            "pulls": push_pull_interval(mesh.push_pull_interval, len(self.members) + SPARE_MEMBERS),
        }
        for what, interval_s in intervals_s.items():
            answered = after[what] - before[what]
            due = int(MIN_SHARE * elapsed_s / interval_s)
            assert answered >= due, (
                f"the node answered {answered} {what} in {elapsed_s:.0f} s, instead of {due} or more"
            )

        strays = set(after["live"]) ^ {self._node.name, *(member.name for member in self.members)}
        assert not strays, f"gossip is wrong about whether these are alive: {sorted(strays)}"
        self.await_mesh()

    def _count_handshakes(self) -> int:
        lines = self._node.run("wg", "show", INTERFACE, "latest-handshakes").stdout.splitlines()
        return sum(line.split()[1] != "0" for line in lines)

    def _order(self, *order: object) -> dict[str, Any]:
        self._assert_running()
        report = ""
        with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionError):  # the assertion says why
            connection.settimeout(bound(TIMEOUT_S))
            connection.connect(f"{self._machine.inside.root}{ORDERS}")
            connection.sendall(json.dumps(order).encode() + b"\n")
            with connection.makefile() as file:
                report = file.read()
        assert report, f"the crowd has crashed: {self._machine.daemons[-1].last_words(10)}"
        return dict(json.loads(report))

    def _await(self, condition: Callable[[], object], what: str) -> None:
        until(lambda: self._list_exited() or condition(), TIMEOUT_S, what, interval=0.1)
        self._assert_running()

    def _list_exited(self) -> list[str]:
        daemons = (*self._machine.daemons, *self._node.daemons)
        return [daemon.last_words(10) for daemon in daemons if not daemon.alive()]

    def _assert_running(self) -> None:
        assert not (exited := self._list_exited()), "\n".join(exited)
