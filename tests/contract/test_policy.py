"""Plans and assertions, compared with what the real kernel lets through.

Each node and guest sends TCP and UDP to each address and port of a gateway. test_one_answer.py does the same for the
output of wesher-owner's commands.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from ipaddress import ip_address, ip_network
from itertools import product
from random import Random
from typing import NamedTuple

import pytest

from privhelper.bounds import Address, Network
from tests.contract.kernel_table import KernelTable, Packet
from tests.lab import Lab, Node
from tests.lab.owned_daemons import OWNER
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.common.policy.grants import Grant

pytestmark = pytest.mark.root

TWIN_OF_ADMINS = (
    "ci1+ci-vcgv77rqswxi0izi4wvnlunzik9ie8opcdb0b2b8+ci-3xh8mo553jewv31dzc5l35p3cz5r1rkohwyq6kxr+"
    "ci-zupja416reioj53wzhkn9z7mer2hzx449hkp6w7j+ci-mlnn3e40zmoqby3setrh1ckanmzkempxnoyx8dn0+"
    "ci-lxeri4hsmbslwmmfwe7yximvjj9t03velcf3r270+ci-h3oce74gma1qi168sjclo5kzg1jee3u4894bguec+"
    "ci-3nmfdtzj33bm6ly2ua0zm6218qot6p7i0jdr7333+ci-cm9p3tcyjprwtlmc4lxqrep2m3u0pf5wrptqa259"
)
"""These names have the same 128-bit FNV-1a hash as `anna+bob`."""

# There is a probe for every case that these rules can tell apart, so the comparison works in both directions.
LISTED = ("anna", "bob", "ci1", "Web1")
UNLISTED = ("web2", "web-7", "web-api", "web-admin", "other")
SOURCES = (*LISTED, "*", "web*", "web-*", "WEB-a*", "web-admin", "@admins")
PORT_LISTS = (
    "",
    ":22",
    ":443+23",
    ":255-512",
    ":1-22+256-65535",
    ":22/tcp",
    ":23/udp+22",
    ":255-512/udp",
    ":*/tcp",
    ":*",
)
PORTS = (1, 22, 23, 24, 255, 256, 443, 513, 65535)
PROTOCOLS = (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
HEAD = '["@admins"]\nmembers = ["anna", "bob"]\n' + "".join(f"[{name}]\nssh = false\n" for name in LISTED)

GUESTS = {"bob": ip_address("172.27.80.2"), "web-admin": ip_address("172.27.80.3"), "web2": ip_address("172.27.80.4")}
"""In one variant, these are guests instead of nodes."""
HEAD_WITH_GUESTS = (
    f'owners = ["ssh-ed25519 {OWNER.option}"]\noverlay-net = "10.70.0.0/16"\n'
    + HEAD.replace("[bob]\nssh = false\n", "")
    + '[hub]\nssh = "hub"\nguest-net = "172.27.80.0/22"\nguest-endpoint = "vpn.example.com"\n'
    + "".join(
        f'[{name}]\nguest-of = "hub"\naddress = "{address}"\npublic-key = "{encode_key(address.packed * 8)}"\n'
        for name, address in GUESTS.items()
    )
)


def covers(grant: Grant, port: int, protocol: int) -> bool:
    names = ("", "tcp" if protocol == socket.IPPROTO_TCP else "udp")
    return any(first <= port <= last and name in names for first, last, name in grant.target.ports)


class Probe(NamedTuple):
    name: str
    address: Address
    port: int
    protocol: int
    is_to_gateway: bool

    def is_within(self, grant: Grant) -> bool:
        destination = grant.target.destination
        is_there = self.is_to_gateway if destination is None else self.address in destination
        return matches(grant.names, self.name) and is_there and covers(grant, self.port, self.protocol)


class Gateway:
    def __init__(self, node: Node, stack: ExitStack, overlay: Network, subnet: Network, head: str) -> None:
        self._head = head
        self._subnet = subnet
        self._overlay = overlay
        self._table = KernelTable(node, stack, overlay[1])
        self._nodes = {name: overlay[number] for number, name in enumerate((*LISTED, *UNLISTED), 10)}
        targets = (overlay[1], subnet[5], subnet[127], subnet[128])
        self.probes = [Probe(*one, one[1] == overlay[1]) for one in product(self._nodes, targets, PORTS, PROTOCOLS)]

    def parse(self, allow: Sequence[str], assertion: str = "") -> MeshFile:
        section = f'[gw]\nroutes = "{self._subnet}"\nallow = {json.dumps(allow)}\n{assertion}'
        return parse_mesh_file(f"{self._head}{section}".encode())

    def draw_rule(self, rng: Random) -> str:
        part = rng.choice((self._subnet, *self._subnet.subnets(), self._subnet[5]))
        destination = rng.choice(("", f":[{part}]" if part.version == 6 else f":{part}"))
        return "+".join(rng.sample(SOURCES, rng.choice((1, 1, 2)))) + destination + rng.choice(PORT_LISTS)

    def list_passing(self, file: MeshFile) -> set[Probe]:
        """Replace the rules as a restart does, and send every probe."""
        shared = {"WESHER_OWNER": OWNER.option, "WESHER_OVERLAY_NET": str(self._overlay)}
        self._table.load(shared | file.select("gw"), self._nodes)

        sources = self._nodes | dict(file.inventory.guest_addresses)
        probes = {Packet(sources[one.name], one.address, one.port, one.protocol): one for one in self.probes}
        return {probes[packet] for packet in self._table.list_passing(list(probes))}


@pytest.fixture(
    params=[
        ("10.70.0.0/16", "192.168.7.0/24", HEAD),
        ("fd70::/64", "fd07::/120", HEAD),
        ("10.70.0.0/16", "192.168.7.0/24", HEAD_WITH_GUESTS),
    ],
    ids=["ipv4", "ipv6", "guests"],
)
def gateway(request: pytest.FixtureRequest) -> Iterator[Gateway]:
    with Lab(1) as lab, ExitStack() as stack:
        overlay, subnet, head = request.param
        yield Gateway(lab.nodes[0], stack, ip_network(overlay), ip_network(subnet), head)


def holds(gateway: Gateway, allow: Sequence[str], assertion: str) -> bool:
    try:
        gateway.parse(allow, assertion)
    except ValueError as error:
        if "assertion fails" not in str(error):
            raise
        return False
    return True


def check_assertions(gateway: Gateway, allow: Sequence[str], text: str, passing: set[Probe]) -> tuple[bool, bool]:
    """Return whether `text` holds as must-allow and as must-deny, and check both against the `passing` probes."""
    (assertion,) = gateway.parse([text]).select_policy("gw").grants
    results = [probe in passing for probe in gateway.probes if probe.is_within(assertion)]
    # Without a destination, must-deny is about the subnet too.
    is_reached = any(probe._replace(is_to_gateway=True).is_within(assertion) for probe in passing)
    outcome = (holds(gateway, allow, f'must-allow = ["{text}"]'), holds(gateway, allow, f'must-deny = ["{text}"]'))
    assert outcome == (all(results), not is_reached), (allow, text)
    return outcome


def test_plans_and_assertions_say_exactly_what_the_kernel_does(gateway: Gateway) -> None:
    rng = Random(1)
    allow: list[str] = []
    outcomes = set()
    policy = gateway.parse(allow).select_policy("gw")
    passing: set[Probe] = set()
    for _ in range(60):
        old_policy = policy
        passed_before = passing
        allow = rng.sample(allow, min(len(allow), 3))
        allow += [gateway.draw_rule(rng) for _ in range(rng.choice((1, 2, 12)))]
        file = gateway.parse(allow)
        policy = file.select_policy("gw")
        passing = gateway.list_passing(file)

        gains = policy.list_gains(since=old_policy)
        opened = passing - passed_before
        planned = {probe for gain, probe in product(gains, gateway.probes) if probe.is_within(gain)}
        assert opened <= planned <= passing, allow
        for gain in gains:
            for name in gain.names:
                new_ports = {probe[2:4] for probe in opened if probe.is_within(gain.with_names([name]))}
                assert new_ports == {port for port in product(PORTS, PROTOCOLS) if covers(gain, *port)}, (
                    old_policy,
                    gain,
                )

        for _ in range(4):
            text = gateway.draw_rule(rng)
            outcomes.add(check_assertions(gateway, allow, text, passing))
    assert len(outcomes) == 3


def test_two_groups_never_share_their_rights(gateway: Gateway) -> None:
    passing = gateway.list_passing(gateway.parse(["@admins:22", f"{TWIN_OF_ADMINS}:443"]))
    assert {(one.name, one.port) for one in passing} == {("anna", 22), ("bob", 22), ("ci1", 443)}
