"""The warden's logic on a fake machine, with a clock that the test moves. It gets requests as bytes."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network, ip_address
from typing import Self

from privhelper.bounds import Address
from tests.contract.fakes import FakeMachine, public_half
from tests.lab.owner import Owner
from wesher.agent.helper.client import encode_request
from wesher.warden.addressing import derive
from wesher.warden.mesh import NewRules
from wesher.warden.options import AccessRule, Alias, Pinned
from wesher.warden.protocol import LEARNED, NAME, Op, Peer, Topic, decode_request
from wesher.warden.repairs import Repairs
from wesher.warden.rules import HostsVerdict, PeerVerdict, Surroundings, add_suffix

NET = IPv4Network("10.0.0.0/8")
PINNED = Pinned(
    node_name="self",
    overlay_net=NET,
    interface="wgoverlay",
    wireguard_port=51820,
    mtu=1420,
    max_peers=1000,
    keepalive=0,
    etc_hosts=True,
    hosts_file="/etc/hosts",
    hosts_suffix="",
)
OWNER = Owner()
OWNED = replace(PINNED, owners=(OWNER.public_key,))
"""The options in a mesh with an owner."""
OWN_ADDRESS = derive(NET, b"self", 0)
DAY_S = 86400.0
LINGER_S = 300.0
TOKEN = Owner(b"t" * 32)
OWN_KEY = public_half(b"key 1")
"""The public key that the launcher gave to the device."""


def peer(name: str, number: int = 1, host: int = 1) -> Peer:
    """Return a peer that the rules accept."""
    return Peer(
        (number + 1).to_bytes(4, "big") * 7 + b"\x11" * 4,
        ip_address(0xC0000200 + host % 255),
        derive(NET, name.encode(), 0),
        name,
    )


A, B, C = (peer(name, number, number) for number, name in enumerate(("node-a", "node-b", "node-c"), start=1))


def signed(of: Peer) -> Peer:
    """Return the peer with a certificate of the owner."""
    return OWNER.certify(of)


def line(of: Peer) -> tuple[Address, str]:
    """Return the peer's line in the hosts file: address and name."""
    return of.overlay_addr, of.name


def by_token(of: Peer, prefix: str = "node-") -> Peer:
    """Return the peer with a certificate of TOKEN."""
    return OWNER.certify(of, TOKEN, prefix)


def moved(of: Peer, attempt: int = 1) -> Peer:
    """Return the peer at another of the addresses of its name."""
    return replace(of, overlay_addr=derive(NET, of.name.encode(), attempt))


class Helper:
    """One helper after another on the same machine. Requests raise Violation and OSError, as in the server."""

    def __init__(
        self, pinned: Pinned = PINNED, surroundings: Surroundings | None = None, machine: FakeMachine | None = None
    ) -> None:
        self.machine = machine = machine or FakeMachine()
        self.kernel = machine.kernel
        self.device = machine.device
        self.link = machine.link
        self.hosts = machine.hosts

        self.link.around = surroundings or Surroundings()
        self.now = 0.0
        self.start(pinned)
        self.check()
        self.kernel.forget()

    def start(self, pinned: Pinned) -> None:
        """Start a helper on whatever the last one has left. It has yet to run its first check."""
        self.pinned = pinned
        self.mesh = self.machine.start_helper(pinned, lambda: self.now, private_key=b"key 1", linger_s=LINGER_S)
        self.repairs = Repairs(self.mesh)

    def restarted(self, pinned: Pinned | None = None) -> Self:
        """Hand everything over to the next helper, which may have other options."""
        self.mesh.save()
        self.start(pinned or self.pinned)
        self.check()
        return self

    def stop(self, *, is_service: bool) -> None:
        """Do what the helper does after SIGTERM."""
        self.mesh.take_down()
        self.mesh.close_hosts_file(is_blocked_at_boot=is_service)

    def rebooted(self) -> Self:
        """Cut the power, and start the next helper."""
        self.link.lose()
        self.link.blocked.clear()
        self.start(self.pinned)
        self.check()
        return self

    def check(self) -> list[str]:
        return self.repairs.check()

    def wait(self, seconds: float) -> None:
        """Let time pass, and run a check."""
        self.now += seconds
        self.check()

    def reload(self, allow: tuple[AccessRule, ...], aliases: tuple[Alias, ...] = ()) -> None:
        """Give the running helper new access rules and aliases, as root does. Raises OSError."""
        patterns = {rule.pattern: rule.pattern for rule in allow}
        self.machine.access.new_rules = allow
        self.mesh.replace_rules(NewRules(allow, patterns, 0, self.mesh.greeting, aliases))
        self.pinned = replace(self.pinned, allow=allow, aliases=aliases)

    # --- requests

    def send(self, op: Op, *fields: object) -> bytes:
        return self.mesh.handle(*decode_request(encode_request(op, *fields), has_owner=bool(self.pinned.owners)))

    def set(self, wanted: Peer) -> PeerVerdict:
        return PeerVerdict(*self.send(Op.SET_PEER, wanted))

    def drop(self, *peers: Peer, is_forgotten: bool = False) -> None:
        """Drop the peers, and write the names."""
        for dropped in peers:
            self.send(Op.DROP_PEER, dropped.public_key, is_forgotten)
        self.send(Op.WRITE_HOSTS)

    def revoke(self, key: bytes) -> None:
        self.send(Op.REVOKE, key, OWNER.revoke(key).signature)

    def addressed(self) -> Self:
        self.send(Op.SET_ADDR, 0)
        return self

    def configured(self, *peers: Peer) -> Self:
        """Set the address and the peers, which must be accepted, write the names, and clear the record of steps."""
        self.addressed()
        assert [self.set(wanted) for wanted in peers] == [PeerVerdict.ACCEPTED] * len(peers)
        self.send(Op.WRITE_HOSTS)
        self.kernel.forget()
        return self

    def read_names(self) -> dict[str, HostsVerdict]:
        """Return the names that the agent is told are held or refused."""
        records = NAME.iter_unpack(self.send(Op.READ, Topic.NAMES, 0))
        return {name.decode(): HostsVerdict(verdict) for _, name, verdict in records}

    # --- the machine

    def has(self, *peers: Peer) -> bool:
        """Return whether the device and the routes have exactly what `peers` need. WireGuard may have learned any
        endpoint for a peer behind NAT."""
        endpoints = {}
        for wanted in peers:
            if wanted.endpoint == LEARNED:
                endpoints[wanted.public_key] = self.device.peers.get(wanted.public_key)
            else:
                endpoints[wanted.public_key] = wanted.endpoint

        return (
            self.device.peers == endpoints
            and self.device.allowed == {p.overlay_addr: p.public_key for p in peers}
            and self.link.routes == {p.overlay_addr for p in peers}
        )

    @property
    def lines(self) -> frozenset[tuple[Address, str]]:
        """The other nodes' lines in the hosts file."""
        return frozenset(self.hosts.lines) - self.own_lines

    @property
    def own_lines(self) -> frozenset[tuple[Address, str]]:
        own_name = add_suffix(self.pinned, self.pinned.node_name)
        return frozenset((address, name) for address, name in self.hosts.lines if name == own_name)

    def is_down(self) -> bool:
        """Return whether the peers, the key, the link and its routes are gone."""
        is_device_empty = not self.device.peers and not self.device.allowed and self.device.key is None
        return is_device_empty and not self.link.is_there and self.link.address is None and not self.link.routes

    def pop_steps(self) -> list[tuple[str, object]]:
        """Return the steps since the last call, without reads."""
        steps = [step for step in self.kernel.done if step[0] != "read"]
        self.kernel.forget()
        return steps


def lines_of(*peers: Peer) -> frozenset[tuple[Address, str]]:
    return frozenset(map(line, peers))
