"""Plans and assertions, compared with what the real kernel lets through.

The launcher's code loads a gateway's rules, the helper's fills the sets, and each node and guest then sends TCP and UDP
to each address and port. A TUN device stands in for the tunnels, and a later chain records which packets have survived.
"""

from __future__ import annotations

import fcntl
import json
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import product
from random import Random
from typing import NamedTuple

import pytest

from privhelper.access import AccessSets
from privhelper.addressing import Address, Network
from privhelper.netlink import Netlink, connect
from privhelper.options import AccessRule, Pinned
from privhelper.protocol import Peer
from privhelper.rules import list_access_patterns
from tests.lab import Lab, Node
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNER
from wesher.common.access.policy import list_gains
from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import check_settings
from wesher.common.config.guests import leave_out_guests
from wesher.common.config.options import is_open_to
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.launcher.wireguard.access_names import name_set, name_table
from wesher.launcher.wireguard.access_table import open_access_table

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
PORT_LISTS = ("", ":22", ":443+23", ":255-512", ":1-22+256-65535")
PORTS = (1, 22, 23, 24, 255, 256, 443, 513, 65535)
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

FIRST_SOURCE_PORT = 40000
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001  # <linux/if_tun.h>
WITNESS = """table inet witness {
    set passed { type inet_service; flags dynamic; size 4096; }
    chain after { type filter hook prerouting priority 0; meta l4proto { tcp, udp } add @passed { th sport } drop; }
}"""


class Probe(NamedTuple):
    name: str
    address: Address
    port: int
    protocol: int

    def is_within(self, rule: AccessRule) -> bool:
        return matches(rule.names, self.name) and is_open_to(rule, self.address, self.port)

    def encode(self, source: Address, source_port: int) -> bytes:
        syn, datagram = struct.pack("!8xHH4x", 0x5002, 999), struct.pack("!H6x", 12)
        body = struct.pack("!HH", source_port, self.port) + (syn if self.protocol == socket.IPPROTO_TCP else datagram)
        ends = source.packed + self.address.packed
        if source.version == 6:
            return struct.pack("!IHBB", 6 << 28, len(body), self.protocol, 64) + ends + body
        head = struct.pack("!HH4xBB", 0x4500, 20 + len(body), 64, self.protocol)
        return head + (-sum(struct.unpack("!9H", head + ends)) % 0xFFFF).to_bytes(2) + ends + body


class Gateway:
    def __init__(self, node: Node, stack: ExitStack, overlay: Network, subnet: Network, head: str) -> None:
        self._head = head
        self._node, self._stack, self._subnet = node, stack, subnet
        self._owner: socket.socket | None = None
        self._pinned = Pinned("gw", overlay, "wgoverlay", 51820, 1420, 99, 0, False, address=overlay[1])
        self._sources = {name: overlay[number] for number, name in enumerate((*LISTED, *UNLISTED), 10)}
        targets, protocols = (overlay[1], subnet[5], subnet[127], subnet[128]), (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
        self.probes = [Probe(*one) for one in product(self._sources, targets, PORTS, protocols)]
        with inside(node.inside):
            self._tunnel = stack.enter_context(open("/dev/net/tun", "r+b", buffering=0))  # noqa: SIM115
        fcntl.ioctl(self._tunnel, TUNSETIFF, struct.pack("16sH22x", b"wgoverlay", TUN_WITHOUT_HEADER))
        node.inside.ip("link set wgoverlay up", f"address add {overlay[1]} dev wgoverlay")
        node.run("nft", WITNESS)

    def parse(self, allow: Sequence[str], assertion: str = "") -> MeshFile:
        return parse_mesh_file(f"{self._head}[gw]\nallow = {json.dumps(allow)}\n{assertion}".encode())

    def draw_rule(self, rng: Random) -> str:
        part = rng.choice((self._subnet, *self._subnet.subnets(), self._subnet[5]))
        destination = rng.choice(("", f":[{part}]" if part.version == 6 else f":{part}"))
        return "+".join(rng.sample(SOURCES, rng.choice((1, 1, 2)))) + destination + rng.choice(PORT_LISTS)

    def list_passing(self, file: MeshFile) -> set[Probe]:
        """Replace the rules as a restart does, and send every probe."""
        shared = {"WESHER_OWNER": OWNER.option, "WESHER_OVERLAY_NET": str(self._pinned.overlay_net)}
        options = check_settings(shared | file.select("gw"))
        pinned = replace(self._pinned, allow=options.allow, accept_routes=options.accept_routes)
        with inside(self._node.inside):
            self._owner = open_access_table(pinned, 7946, self._owner or connect(NETLINK_NETFILTER), options.guests)
        assert self._owner is not None
        pinned = replace(pinned, allow=leave_out_guests(pinned.allow, options.guests))
        names = {one.pattern: name_set(pinned, one.pattern) for one in pinned.allow}
        sets = AccessSets(Netlink(self._stack.enter_context(self._owner)), name_table("wgoverlay"), names)
        for name, address in self._sources.items():
            patterns = list_access_patterns(pinned, Peer(bytes(32), address, address, name))
            sets.withdraw(address, except_for=patterns)
            sets.grant(address, patterns)
        self._node.run(
            "sh", "-ec", "nft flush set inet witness passed; echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum"
        )
        sources = self._sources | dict(file.inventory.guest_addresses)
        for port, probe in enumerate(self.probes, FIRST_SOURCE_PORT):
            self._tunnel.write(probe.encode(sources[probe.name], port))
        listed = json.loads(self._node.run("nft", "--json", "list set inet witness passed").stdout)["nftables"][1][
            "set"
        ]
        return {self.probes[port - FIRST_SOURCE_PORT] for port in listed.get("elem", ())}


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
    (assertion,) = gateway.parse([text]).select_rules("gw")
    results = [probe in passing for probe in gateway.probes if probe.is_within(assertion)]
    outcome = (holds(gateway, allow, f'must-allow = ["{text}"]'), holds(gateway, allow, f'must-deny = ["{text}"]'))
    assert outcome == (all(results), not any(results)), (allow, text)
    return outcome


def test_plans_and_assertions_say_exactly_what_the_kernel_does(gateway: Gateway) -> None:
    rng = Random(1)
    allow: list[str] = []
    outcomes = set()
    rules = gateway.parse(allow).select_rules("gw")
    passing: set[Probe] = set()
    for _ in range(60):
        old_rules = rules
        passed_before = passing
        allow = rng.sample(allow, min(len(allow), 3))
        allow += [gateway.draw_rule(rng) for _ in range(rng.choice((1, 2, 12)))]
        file = gateway.parse(allow)
        rules = file.select_rules("gw")
        passing = gateway.list_passing(file)

        gains = list(list_gains(old_rules, rules))
        opened = passing - passed_before
        planned = {probe for gain, probe in product(gains, gateway.probes) if probe.is_within(gain)}
        assert opened <= planned <= passing, allow
        for gain in gains:
            for name in gain.names:
                new_ports = {probe.port for probe in opened if probe.is_within(gain._replace(pattern=name))}
                assert new_ports == set(filter(gain.covers, PORTS)), (old_rules, gain)

        for _ in range(4):
            text = gateway.draw_rule(rng)
            outcomes.add(check_assertions(gateway, allow, text, passing))
    assert len(outcomes) == 3


def test_two_groups_never_share_their_rights(gateway: Gateway) -> None:
    passing = gateway.list_passing(gateway.parse(["@admins:22", f"{TWIN_OF_ADMINS}:443"]))
    assert {(one.name, one.port) for one in passing} == {("anna", 22), ("bob", 22), ("ci1", 443)}
