"""A mixed cluster in the lab. Each machine runs the real wesher, or a Go peer with the settings of a Go wesher.

The cluster is complete if every node knows every other node, and if the data for WireGuard is right on each.
"""

from __future__ import annotations

import re
import signal
import time
from base64 import b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from nacl.public import PrivateKey

from tests.interop.go import JOINED, OVERLAY_NET, Event, GoPeer, GoPeers, WesherMeta
from tests.lab import Lab, Node, until
from tests.lab.layouts import Running
from tests.lab.mesh import INTERFACE, managed_names, public_key, start, states, status
from wesher.warden.addressing import derive

RESTART_LINES = (
    r"Refuting an alive message for '{name}'",  # the others remember its last start, with the old key
    r"Refuting a (suspect|dead) message \(from: ",  # the others have noticed its end
)
"""Lines in the log of a Go node that has started again with the same name."""

_STREAM_CUT = "(connection refused|connection reset by peer|EOF|broken pipe)"

MISSED_AGENT = rf"other probes failed|Failed fallback ping|(Push/Pull with \S+ failed:|[Ff]ailed to) .*{_STREAM_CUT}"
"""What a Go node logs if its probe or its periodic state exchange happens to meet an agent that is restarting."""

DEVICE_FILE = "/run/device"
"""The settings that a Go peer's WireGuard device got, on its machine."""

Member = GoPeer | Running


@dataclass(frozen=True)
class Peer:
    """One WireGuard peer of a device, as wg(8) shows it."""

    public_key: str
    endpoint: str
    allowed_ips: str


@dataclass(frozen=True)
class Device:
    """The WireGuard device of a node, as wg(8) shows it."""

    public_key: str
    peers: frozenset[Peer]


def device(node: Node) -> Device:
    """Return the node's overlay device. Raise AssertionError if there is none."""
    interface, *peers = (line.split("\t") for line in node.run("wg", "show", INTERFACE, "dump").stdout.splitlines())
    return Device(interface[1], frozenset(Peer(fields[0], fields[2], fields[3]) for fields in peers))


def overlay(name: str) -> str:
    """Return the first overlay address of a name."""
    return str(derive(OVERLAY_NET, name.encode(), 0))


def give_tunnels(theirs: Node, *ours: Node) -> WesherMeta:
    """Give the machine of a Go peer a WireGuard device, with tunnels to the present keys of `ours`. Return the metadata
    that the Go peer must announce."""
    key = PrivateKey.generate()
    lines = ["[Interface]", f"PrivateKey={b64encode(bytes(key)).decode()}", "ListenPort=51820"]
    for node in ours:
        lines += ["[Peer]", f"PublicKey={public_key(node)}", f"Endpoint={node.address}:51820"]
        lines += [f"AllowedIPs={overlay(node.name)}/32"]
    theirs.write(DEVICE_FILE, "\n".join([*lines, ""]).encode())
    theirs.run("wireguard-go", INTERFACE)
    theirs.run("wg", "setconf", INTERFACE, DEVICE_FILE)
    theirs.run("ip", "address", "add", f"{overlay(theirs.name)}/32", "dev", INTERFACE)
    theirs.run("ip", "link", "set", "dev", INTERFACE, "up")
    for node in ours:
        theirs.run("ip", "route", "add", overlay(node.name), "dev", INTERFACE)
    return WesherMeta(overlay(theirs.name), b64encode(bytes(key.public_key)).decode())


@dataclass
class MixedCluster:
    """The programs on the nodes of a lab. A node without an entry in `running` runs no program, and is no member."""

    lab: Lab
    go_peers: GoPeers
    running: dict[str, Member] = field(default_factory=dict)
    shape: str = "master"
    _former: set[str] = field(default_factory=set)  # the names of the nodes whose program has ended at some time

    def node(self, name: str) -> Node:
        """Return the machine with this name."""
        return next(node for node in self.lab.nodes if node.name == name)

    @property
    def python(self) -> list[Node]:
        """The machines that run wesher."""
        ours = {name for name, member in self.running.items() if not isinstance(member, GoPeer)}
        return [node for node in self.lab.nodes if node.name in ours]

    @property
    def go(self) -> list[GoPeer]:
        """The Go peers that run."""
        return [member for member in self.running.values() if isinstance(member, GoPeer)]

    def other(self, node: Node) -> Node:
        """Return a machine that runs a program, as a contact for `node`."""
        return next(other for other in self.lab.nodes if other is not node and other.name in self.running)

    # --- one machine

    def start_go(
        self, node: Node, join: Node | None, *, wide: bool = False, again: bool = False, **timings: float
    ) -> GoPeer:
        """Start a Go peer with a new key.

        wide: it listens on every address, and announces its address in 16 bytes.
        again: it has run before with the same name.
        """
        address = "0.0.0.0" if wide else node.address
        meta = WesherMeta.of(node.name, self.shape)
        contacts = [join.address] if join else []
        allowed_lines = RESTART_LINES if again else ()
        peer = self.go_peers.start(
            node.name, address, node=node, meta=meta, join=contacts, allow=allowed_lines, **timings
        )
        self.running[node.name] = peer
        if join is not None:
            assert peer.answer(JOINED)["count"] == 1, f"{node.name} could not join {join.name}: {peer.last_words()}"
        return peer

    def start_python(
        self,
        node: Node,
        join: Node | None,
        *,
        wide: bool = False,
        begin: Callable[..., Running] = start,
        forget: bool = False,
    ) -> Running:
        """Start wesher. Without `join`, it finds the others only by its state file. With `forget`, delete this file
        first."""
        if forget:
            node.run("sh", "-c", f"rm -f {node.state_dir}/*")
        bind = () if wide else ("--bind-addr", node.address)
        daemon = begin(node, *bind, *(("--join", join.address) if join else ()))
        self.running[node.name] = daemon
        until(lambda: status(node), 10, f"{node.name} is up")
        return daemon

    def kill(self, node: Node) -> None:
        """Kill the program on a node, so that it sends no message."""
        member = self._remove(node)
        member.kill()
        if not isinstance(member, GoPeer):
            until(lambda: INTERFACE not in node.links(), 5, f"{node.name} has no link")

    def leave(self, node: Node) -> None:
        """Let the program on a node leave the cluster and end."""
        member = self._remove(node)
        if isinstance(member, GoPeer):
            member.leave()
        else:
            member.signal(signal.SIGTERM)
            code = member.wait(15)
            assert code == 0, f"{node.name} exited with status {code}:\n{member.stderr_text()}"

    def forget(self, node: Node) -> None:
        """Have the mesh forget a node that has stopped, which releases its name."""
        self.other(node).wesher("forget", node.name)
        self._former.remove(node.name)

    def allow_unreachable(self, node: Node) -> None:
        """Allow the log lines that Go nodes write if they cannot reach `node`. Call this before a cut of the
        network."""
        self.go_peers.allow(rf"(Push/Pull with {node.name} failed|Failed fallback ping): .*(timeout|no route to host)")
        self.go_peers.allow(rf"[Ff]ailed to .*(timeout|no route to host)( from={re.escape(node.address)}:|$)")
        for line in RESTART_LINES:
            self.go_peers.allow(line)

    def _remove(self, node: Node) -> Member:
        """Remove the node from `running`, and return its program. Allow the log lines of Go nodes that still try to
        reach it."""
        self.go_peers.allow(rf"(Push/Pull with {node.name} failed|Failed fallback ping): .*{_STREAM_CUT}")
        self.go_peers.allow(rf"[Ff]ailed to .*{_STREAM_CUT} from={re.escape(node.address)}:")
        self._former.add(node.name)
        return self.running.pop(node.name)

    # --- all machines

    def assert_whole(self) -> None:
        """Raise AssertionError unless every node knows exactly the running ones, with their names, addresses and
        keys, and wesher still holds the names of those that have stopped."""
        devices = {node.name: device(node) for node in self.python}
        keys = {name: found.public_key for name, found in devices.items()}
        keys |= {peer.name: self._announced(peer).public_key for peer in self.go}
        assert keys.keys() == self.running.keys()

        for node in self.python:
            self._assert_peers_and_names(node, devices[node.name].peers, keys)
        for peer in self.go:
            self._assert_go_reads(peer, keys)

    def _assert_peers_and_names(self, node: Node, peers: frozenset[Peer], keys: dict[str, str]) -> None:
        """Check a wesher node's `peers` and its hosts file. `keys` has the public key of each running node."""
        other_nodes = [self.node(name) for name in keys if name != node.name]
        wanted = {
            Peer(keys[other.name], f"{other.address}:51820", f"{overlay(other.name)}/32") for other in other_nodes
        }
        assert peers == wanted, f"{node.name}: peers {peers ^ wanted} differ"
        names = (keys.keys() | self._former) - {node.name}
        assert managed_names(node) == {name: overlay(name) for name in names}, f"{node.name}: names"

    def await_whole(self, within: float, what: str) -> float:
        """Wait until `assert_whole` raises no error, and return the seconds."""

        def whole() -> bool:
            self.assert_whole()
            return True

        return until(whole, within, what)

    def await_dead(self, names: Sequence[str], since: float, marks: dict[str, int], within: float) -> None:
        """Wait until every node knows that `names` have failed.

        since: time.monotonic() at their end. marks: the result of `mark_all` at that time.
        """
        known: dict[str, float] = {}

        def everywhere() -> bool:
            for node in self.python:
                if node.name not in known and all(states(node).get(name) == "failed" for name in names):
                    known[node.name] = time.monotonic() - since
            for peer in self.go:
                leaves = (peer.seen("leave", since=marks[peer.name], name=name) for name in names)
                if peer.name not in known and all(leaves):
                    known[peer.name] = time.monotonic() - since
            return known.keys() == self.running.keys()

        until(everywhere, within, f"the death of {' and '.join(names)} is known on all {len(self.running)} nodes")
        python = sorted(known[node.name] for node in self.python)
        go = sorted(known[peer.name] for peer in self.go)
        print(
            f"  on Python nodes after {python[0]:.2f} to {python[-1]:.2f} s, on Go nodes {go[0]:.2f} to {go[-1]:.2f} s"
        )

    def mark_all(self) -> dict[str, int]:
        """Return the present position in the events of each Go peer."""
        return {peer.name: peer.mark() for peer in self.go}

    def _announced(self, peer: GoPeer) -> WesherMeta:
        assert isinstance(peer.meta, WesherMeta)
        return peer.meta

    def _assert_go_reads(self, peer: GoPeer, keys: dict[str, str]) -> None:
        members = peer.members()
        assert members.keys() == keys.keys(), f"{peer.name}: members {sorted(members.keys() ^ keys.keys())} differ"
        for name, member in members.items():
            wanted: Event = WesherMeta(overlay(name), keys[name], self.shape).read
            assert member["read"][self.shape] == wanted, f"{peer.name} reads {member['read']} of {name}"
            assert member["addr"] == self.node(name).address
