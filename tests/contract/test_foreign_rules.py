"""What wesher predicts of another program's firewall, compared with what the kernel does."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import ip_network
from random import Random
from typing import Final

import pytest

from tests.lab import Lab, Node
from tests.lab.namespaces import inside
from wesher.admin.diagnosis.host.ingress_rules import read_ingress
from wesher.common.firewalls.ingress import Ingress

pytestmark = pytest.mark.root

PORTS: Final = range(1, 9)
UNDERSTOOD: Final = (
    *("", "", 'iifname "lo"', 'iifname != "l*"', 'iifname "eth0"', "ct state new", "ct state invalid"),
    *("ip saddr 127.0.0.0/8", "ip saddr != 192.0.2.0/24", "ip daddr 192.0.2.1", "ip6 saddr ::1", "meta nfproto ipv4"),
)
UNKNOWN: Final = ("meta mark 0", "meta mark 1", "fib daddr type local", "ip saddr 127.0.0.1", "meta length > 999")


@pytest.fixture
def node() -> Iterator[Node]:
    with Lab(1) as lab:
        yield lab.nodes[0]


def read(node: Node) -> Ingress:
    with inside(node.inside):
        return read_ingress("lo", ip_network("127.0.0.0/8"), ())


def invent_table(random: Random, conditions: tuple[str, ...]) -> str:
    def invent_rules(*targets: str) -> Iterator[str]:
        for _ in range(random.randrange(5)):
            low, high = sorted(random.sample(PORTS, 2))
            ports = random.choice(["", "!= "]) + random.choice([f"{low}", f"{low}-{high}", f"{{ {low}, {high} }}"])
            match = random.choice([*[f"tcp dport {ports}"] * 4, f"udp dport {ports}", "meta l4proto tcp", ""])
            actions = ["accept", "drop", "return", *(f"{verb} {one}" for one in targets for verb in ("jump", "goto"))]
            yield f"{random.choice(conditions)} {match} {random.choice(actions)};"

    return f"""flush ruleset
    table inet other {{
        chain inner {{ {" ".join(invent_rules())} }}
        chain outer {{ {" ".join(invent_rules("inner"))} }}
        chain input {{
            type filter hook input priority 0; policy {random.choice(["accept", "drop"])};
            ct state established accept; {" ".join(invent_rules("inner", "outer"))}
        }}
    }}"""


def list_silent_ports(node: Node) -> set[int]:
    """On loopback, a refusal arrives before `connect` has returned."""
    with inside(node.inside), ExitStack() as stack:
        sockets = {port: stack.enter_context(socket.socket()) for port in PORTS}
        for port, sock in sockets.items():
            sock.setblocking(False)
            sock.connect_ex(("127.0.0.1", port))
        return {port for port, sock in sockets.items() if not select.select([], [sock], [], 0.005)[1]}


@pytest.mark.parametrize("unknown", [(), UNKNOWN], ids=["understood", "partly unknown"])
def test_only_certain_drops_are_reported(node: Node, unknown: tuple[str, ...]) -> None:
    """If all conditions are understood, none is missed either."""
    for seed in range(80):
        node.inside.nft(table := invent_table(Random(seed), (*UNDERSTOOD, *unknown)))
        predicted, silent = {*filter(read(node).list_dropping, PORTS)}, list_silent_ports(node)
        assert predicted <= silent if unknown else predicted == silent, table


@pytest.mark.parametrize("iptables", ["iptables-nft", "iptables-legacy"])
def test_the_published_port_of_a_container_does_not_count_as_dropped(node: Node, iptables: str) -> None:
    for words in (
        "-P INPUT DROP",
        "-t nat -N DOCKER",
        "-t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER",
        "-t nat -A DOCKER ! -i docker0 -p tcp --dport 5 -j DNAT --to-destination 172.17.0.2:80",
        "-t nat -A DOCKER -d 192.0.2.1 -p tcp --dport 6 -j DNAT --to-destination 172.17.0.3:80",
    ):
        node.run(iptables, *words.split())
    assert {*PORTS} - {*filter(read(node).list_dropping, PORTS)} == {5}
