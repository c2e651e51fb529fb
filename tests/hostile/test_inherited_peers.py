"""A new helper takes over the previous one's tunnels, but its options may be stricter. Here, root has replaced the
owner, and a hostile agent tries to keep a peer that only the old one has approved."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.host_state import read_allowed_addresses, read_host
from tests.hostile.hostile_agent import At, HostileAgent
from tests.hostile.invented_members import BETA, OWN_ADDRESSES, members
from tests.lab import Node, until
from tests.lab.backends import KERNEL
from tests.lab.keys import public_key_of
from tests.lab.mesh import INTERFACE
from tests.lab.owner import Owner
from tests.lab.requirements import needs_lasting_tables
from tests.lab.split_layout import start_wireguard
from wesher.warden.protocol import LEARNED, Op, Peer
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

NEW_OWNER = Owner(b"n" * 32, OWNER.net)
PRIVATE_KEY = b"p" * 32
OLD_PEER = OWNER.certify(replace(members(1, "admin")[0], public_key=public_key_of(PRIVATE_KEY), endpoint=LEARNED))

FORWARD = """
import socket, sys
outside, inside = ((address, 51820) for address in sys.argv[1:])
wireguard = ("127.0.0.1", 51821)
forwarder = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
forwarder.bind(("", 4000))
while True:
    packet, sender = forwarder.recvfrom(2048)
    forwarder.sendto(packet, wireguard if sender != wireguard else inside if len(packet) == 32 else outside)
"""
"""Stands between the old peer and its victim, and sends each of the peer's keepalives through its own tunnel."""

BREAK_LOOP = f"""
add table ip test
add chain ip test output {{ type filter hook output priority 0; }}
add rule ip test output ip daddr {OLD_PEER.overlay_addr} udp sport 51820 drop
"""
"""Without this, the victim would encrypt its own output over and over, and slow down the other tests."""


@pytest.fixture(params=[pytest.param(()), pytest.param(("--allow", "admin-*"), marks=needs_lasting_tables)], ids=str)
def rules(request: pytest.FixtureRequest) -> tuple[str, ...]:
    return tuple(request.param)


@pytest.fixture
def machine(rules: tuple[str, ...]) -> Iterator[HelperMachine]:
    """Return a machine of its own, whose helper has OLD_PEER."""
    with HelperMachine() as made:
        made.ensure_helper(*OWNED, *rules)
        with closing(made.connect(At.ADDRESSED)) as agent:
            assert [PeerVerdict.ACCEPTED] == agent.set([OLD_PEER])
        yield made


def replace_owner(machine: HelperMachine, rules: tuple[str, ...], *options: str) -> HostileAgent:
    """Start another helper, which inherits OLD_PEER and its rights, and return the agent that connects to it."""
    machine.helper.kill()
    machine.start_helper("--owner", NEW_OWNER.option, *rules, *options)
    machine.await_socket()
    agent = machine.connect()
    assert not agent.active_peers()
    assert machine.has_peer(OLD_PEER)
    expected = [str(OLD_PEER.overlay_addr)] if rules else []
    assert expected == read_allowed_addresses(machine.node)
    return agent


def assert_is_out(machine: HelperMachine) -> None:
    assert not machine.has_peer(OLD_PEER)
    assert [] == read_allowed_addresses(machine.node)
    assert str(OLD_PEER.overlay_addr) in read_host(machine.node).mesh_state.closed


def start_old_peer(node: Node, victim: Node, victims_key: str) -> None:
    if node.backend == KERNEL:
        node.inside.ip(f"link add {INTERFACE} type wireguard")
    else:
        start_wireguard(node)
    node.write("/run/key", b64encode(PRIVATE_KEY))
    node.inside.ip(
        f"address add {OLD_PEER.overlay_addr} dev {INTERFACE}",
        f"link set {INTERFACE} up",
        f"route add {OWN_ADDRESSES[0]} dev {INTERFACE}",
    )
    node.start_program("python3", "-I", "-c", FORWARD, victim.address, OWN_ADDRESSES[0])
    node.run("wg", "set", INTERFACE, "private-key", "/run/key", "listen-port", "51821")
    peer = f"peer {victims_key} endpoint 127.0.0.1:4000 allowed-ips {OWN_ADDRESSES[0]} persistent-keepalive 1"
    node.run("wg", "set", INTERFACE, *peer.split())


def test_a_silent_agent_cannot_keep_an_old_peer(machine: HelperMachine, rules: tuple[str, ...]) -> None:
    """The peer keeps moving its endpoint into its own tunnel, which once made the helper wait for the agent again."""

    def is_looping() -> bool:
        return f"\t{OLD_PEER.overlay_addr}:" in machine.node.run("wg", "show", INTERFACE, "endpoints").stdout

    machine.node.run("nft", BREAK_LOOP)
    start_old_peer(machine.lab.add_node(), machine.node, machine.key())
    until(is_looping, 15, "the peer's packets arrive through its own tunnel")
    agent = replace_owner(machine, rules, "--linger", "1")
    machine.node.run("wg", "set", INTERFACE, "peer", b64encode(OLD_PEER.public_key).decode(), "endpoint", "192.0.2.1:1")
    until(is_looping, 5, "they still do")

    until(lambda: not machine.has_peer(OLD_PEER), 65, "the peer is gone, a minute after --linger")

    assert not agent.active_peers()  # the helper has finished its check, and still serves this agent
    assert_is_out(machine)


def ask_for(peer: Peer) -> Callable[[HostileAgent], object]:
    return lambda agent: agent.set_peer(peer)


REQUESTS: dict[str, Callable[[HostileAgent], object]] = {
    "the old certificate": ask_for(OLD_PEER),
    "another node's new certificate": ask_for(replace(NEW_OWNER.certify(BETA), public_key=OLD_PEER.public_key)),
    "WRITE_HOSTS": HostileAgent.write,
    "any revocation": lambda agent: agent.request(Op.REVOKE, bytes(32), NEW_OWNER.revoke(bytes(32)).signature),
}


def test_an_agent_that_speaks_loses_an_old_peer_at_once(machine: HelperMachine, rules: tuple[str, ...]) -> None:
    for what, send in REQUESTS.items():
        with closing(replace_owner(machine, rules)) as agent:
            agent.set_address(0)
            assert machine.has_peer(OLD_PEER), what
            send(agent)
            assert_is_out(machine)
        machine.ensure_helper(*OWNED, *rules)
        with closing(machine.connect(At.ADDRESSED)) as agent:
            agent.set([OLD_PEER])


def test_no_rights_outlive_the_overlay_net(machine: HelperMachine, rules: tuple[str, ...]) -> None:
    """A gateway could use them, if the former net became one of its subnets."""
    machine.helper.kill()
    machine.start_helper(*OWNED, *rules, "--overlay-net", "10.78.0.0/20")
    machine.await_socket()
    machine.connect(At.ADDRESSED).write()
    assert [] == read_allowed_addresses(machine.node)
