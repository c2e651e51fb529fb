"""The node that serves a mesh file's guests, driven through `wesher rpc`. tests/deploy adds wesher-owner."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Network
from typing import Any, Final

import pytest
from nacl.public import PrivateKey

from tests.e2e.diagnosis import findings
from tests.e2e.test_guests import overlay_address
from tests.lab import Lab, Node, bound, until, wesher_command
from tests.lab.datagrams import open_socket, stream_datagrams
from tests.lab.guests import FILE, LINK, connect, look_up
from tests.lab.mesh import await_mesh, start
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import (
    CutOffGuests,
    Done,
    Facts,
    GetFacts,
    Guest,
    KnownGuest,
    Refusal,
    RememberGuests,
    RetireGuests,
    ServeGuests,
)
from wesher.common.wording.text import Name

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

NET: Final = IPv4Network("172.27.80.0/22")
OVERLAY: Final = IPv4Network("10.0.0.0/8")
RETIRED: Final = "/etc/default/wesher.retired-guests"
MASQUERADE_ALL: Final = "table ip other { chain out { type nat hook postrouting priority srcnat - 1; masquerade; }; }"

MAX_LOST_DATAGRAMS: Final = 0 if int(os.uname().release.partition(".")[0]) >= 7 else 10
"""Linux 6.1 drops the guests' packets for an instant when their table is replaced (`_make_reach_rule`), and 7.3
doesn't. In the emulator, that instant lasts for about three datagrams, and the test has two of them."""


def make_key(number: int) -> PrivateKey:
    return PrivateKey(bytes([number]) * 32)


def make_guest(name: str, number: int) -> Guest:
    key = bytes(make_key(number).public_key)
    return Guest(
        name=Name(name), reach=(OVERLAY, NET), address=NET[number], public_key=key, has_names=True, is_from_file=True
    )


ANNA, BOB = make_guest("anna", 2), make_guest("bob", 3)
SERVE: Final = ServeGuests(net=NET, host="192.0.2.1", port=51821, guests=(ANNA, BOB))
RETIRE_ANNA: Final = RetireGuests(keys=(bytes(make_key(2).public_key),), addresses=(NET[2],))


def ask(node: Node, request: object, unit: str = "wesher") -> Any:
    node.write("/run/request", protocol.encode(request))
    done = node.run("sh", "-c", f"{wesher_command()} rpc --unit {unit} </run/request")
    return protocol.decode(done.stdout.encode(), Done, Facts, Refusal, protocol.ProbeAdmission)


def tell(node: Node, request: object, unit: str = "wesher") -> None:
    assert isinstance(answer := ask(node, request, unit), Done), answer


def count_peers(node: Node) -> int:
    return len(node.run("wg", "show", LINK, "peers").stdout.split())


def receive_source(receiver: socket.socket, timeout_s: float = 1) -> str | None:
    receiver.settimeout(timeout_s)
    with suppress(TimeoutError):
        return str(receiver.recvfrom(1)[1][0])
    return None


def send(source: Node, target: Node, address: object, posing_as: object = "") -> str | None:
    """Return the source address with which a datagram arrives, if it does."""
    with open_socket(source.inside.pid, str(posing_as)) as sender, open_socket(target.inside.pid) as receiver:
        receiver.bind(("", 0))
        with suppress(OSError):
            sender.sendto(b"x", (str(address), receiver.getsockname()[1]))
        return receive_source(receiver)


@dataclass
class Scene:
    hub: Node
    database: Node
    anna: Node
    bob: Node

    def connect(self, device: Node, number: int) -> None:
        self.switch_on(device, number)
        until(lambda: device.ping(overlay_address(self.database)), 20, "the guest reaches the database")

    def switch_on(self, device: Node, number: int) -> None:
        """The device sends all private addresses into its tunnel, whatever it was told."""
        key = encode_key(ask(self.hub, GetFacts()).guest_interface.public_key)
        connect(
            device,
            f"[Interface]\nPrivateKey = {encode_key(bytes(make_key(number)))}\n"
            f"Address = {NET[number]}\nDNS = {NET[1]}\n"
            f"[Peer]\nPublicKey = {key}\nEndpoint = {self.hub.address}:51821\nAllowedIPs = {OVERLAY}, {NET}\n",
        )


@pytest.fixture
def served(make_lab: Callable[[int], Lab]) -> Scene:
    """A hub that was a router before wesher, and a database that accepts its guests' network."""
    scene = Scene(*make_lab(4).nodes)
    scene.hub.run("sh", "-ec", f"echo WESHER_ROUTES={NET} >>/etc/default/wesher; echo 1 >/proc/sys/net/ipv4/ip_forward")
    start(scene.hub, "--routes", str(NET))
    start(scene.database, "--join", scene.hub.address, "--accept-routes", str(NET))
    await_mesh([scene.hub, scene.database])
    return scene


@pytest.fixture
def hub(make_lab: Callable[[int], Lab]) -> Node:
    """A node on which wesher is stopped."""
    return make_lab(1).nodes[0]


@pytest.mark.covers("T-96")
def test_a_guest_has_its_own_address_which_nobody_else_can_use_or_connect_to(served: Scene) -> None:
    hub, database, anna, bob = served.hub, served.database, served.anna, served.bob
    target = overlay_address(database)
    tell(hub, SERVE)
    served.connect(anna, 2)
    served.connect(bob, 3)
    assert look_up(anna, f"{database.name}.mesh") == target
    for source in (database, bob, hub):
        assert send(source, anna, ANNA.address) is None, source.name
    for source in (database, bob):
        assert send(source, hub, NET[1]) is None, source.name
    for source, address in ((bob, NET[2]), (hub, NET[2]), (hub, NET[1])):
        assert send(source, database, target, posing_as=address) is None, source.name

    bob.run("wg-quick", "down", "office")
    bob.inside.ip(*(f"route add {network} via {hub.address}" for network in (NET, target)))
    assert (send(bob, anna, ANNA.address), send(bob, hub, NET[1])) == (None, None)
    for address in (NET[2], NET[99]):  # a node that was offline may still admit a removed guest's
        assert send(bob, database, target, posing_as=address) is None

    hub.run("nft", "flush", "ruleset")
    assert (send(anna, database, target), send(database, anna, ANNA.address)) == (None, None)
    assert send(bob, database, target, posing_as=ANNA.address) is None
    hub.run("sed", "-i", "/WESHER_ROUTES/d", "/etc/default/wesher")
    hub.wesher("gateway")
    hub.run("nft", MASQUERADE_ALL)
    until(lambda: send(anna, database, target) == str(ANNA.address), 5, "nothing masquerades the guest")


def test_200_guests_come_and_go_without_interrupting_another(served: Scene) -> None:
    hub, target = served.hub, overlay_address(served.database)
    tell(hub, replace(SERVE, guests=(ANNA,)))
    served.connect(served.anna, 2)
    crowd = [make_guest(f"guest{number}", number) for number in range(3, 202)]
    with stream_datagrams(served.anna.inside.pid, served.database.inside.pid, target, [7]) as tally:
        tell(hub, replace(SERVE, guests=(ANNA, *crowd)))
        served.connect(served.bob, 201)
        assert (count_peers(hub), look_up(served.bob, served.database.name)) == (200, target)
        tell(hub, RetireGuests(addresses=tuple(NET[number] for number in range(3, 202))))
        assert (count_peers(hub), served.bob.ping(target)) == (1, False)
    assert tally.sent - tally.arrived[7] <= MAX_LOST_DATAGRAMS


@pytest.mark.covers("T-96")
def test_an_adopted_guest_keeps_its_configuration_but_no_connection_under_its_nodes_address(served: Scene) -> None:
    hub, database, anna = served.hub, served.database, served.anna
    target = overlay_address(database)
    hub.run("sed", "-i", "s/^WESHER_ROUTES/#&/", "/etc/default/wesher")
    connect(anna, hub.wesher("guest", "add", "anna", "--endpoint", hub.address, "--net", str(NET)).stdout)
    hub.run("sed", "-i", "s/^#WESHER_ROUTES/WESHER_ROUTES/", "/etc/default/wesher")
    hub.wesher("gateway")
    until(lambda: anna.ping(target), 20, "the guest is connected")
    (found,) = ask(hub, GetFacts()).guests
    assert (found.is_from_file, found.last_handshake_s is None) == (False, False)
    assert (send(database, anna, found.address), send(database, hub, NET[1])) == (None, None)
    assert isinstance(ask(hub, SERVE), Refusal)
    with open_socket(anna.inside.pid) as client, open_socket(database.inside.pid) as server:
        server.bind(("", 7))
        server.settimeout(bound(5))
        client.sendto(b"x", (target, 7))
        translated = server.recvfrom(1)[1]
        assert translated[0] == overlay_address(hub)
        for _ in range(2):  # a router forwards port 443
            tell(hub, replace(SERVE, port=443, guests=(found,)))
        client.sendto(b"x", (target, 7))
        server.sendto(b"x", translated)
        assert (receive_source(server), receive_source(client)) == (None, None)
    until(lambda: send(anna, database, target) == str(found.address), 5, "it has its own address")


def test_the_interface_follows_the_requests_and_keeps_its_key(hub: Node) -> None:
    tell(hub, replace(SERVE, guests=()))
    first = ask(hub, GetFacts()).guest_interface
    assert (first.net, first.port, first.is_up, first.is_from_file) == (NET, 51821, True, True)
    for interruption in (f"ip link delete {LINK}", f"wg set {LINK} peer {encode_key(RETIRE_ANNA.keys[0])} remove"):
        hub.run(*interruption.split())
        assert not ask(hub, GetFacts()).guest_interface.is_up
        tell(hub, SERVE)
        facts = ask(hub, GetFacts())
        assert (facts.guest_interface, facts.guests, count_peers(hub)) == (first, SERVE.guests, 2)

    larger = NET.supernet(new_prefix=16)
    tell(hub, replace(SERVE, net=larger, port=51900))
    assert ask(hub, GetFacts()).guest_interface == replace(first, net=larger, port=51900)
    assert hub.run("wg", "show", LINK, "listen-port").stdout == "51900\n"
    for name in ("anna", "bob"):
        assert f"wesher-owner revoke {name}" in hub.wesher("guest", "remove", name).stderr
    assert count_peers(hub) == 0
    assert "wesher-owner guest add" in hub.wesher("guest", "add", "phone", check=False).stderr

    tell(hub, SERVE)
    hub.write("/etc/default/wesher", f"WESHER_ROUTES={NET}\n".encode())
    assert str(NET) not in hub.wesher("leave", check=False).stderr
    hub.write("/etc/default/wesher", b"")
    facts = ask(hub, GetFacts())
    assert (facts.guest_interface, facts.guests) == (replace(first, is_up=False, is_dormant=True), ())
    tell(hub, SERVE)
    tell(hub, ServeGuests(net=None))
    assert (LINK in hub.links(), hub.run("nft", "list", "ruleset").stdout) == (False, "")
    tell(hub, SERVE)
    assert ask(hub, GetFacts()).guest_interface == first


def test_the_age_of_the_interface_only_starts_again_with_the_interface(hub: Node) -> None:
    tell(hub, SERVE)
    until(lambda: ask(hub, GetFacts()).guest_link_age_s >= 2, 10, "the interface ages")
    tell(hub, replace(SERVE, guests=(BOB,)))
    assert ask(hub, GetFacts()).guest_link_age_s >= 2

    hub.run("ip", "link", "delete", LINK)
    assert ask(hub, GetFacts()).guest_link_age_s is None
    deleted_at = time.monotonic()
    tell(hub, SERVE)
    assert ask(hub, GetFacts()).guest_link_age_s <= time.monotonic() - deleted_at


def test_a_guest_that_is_cut_off_can_return_and_stays_on_record(hub: Node) -> None:
    anna = KnownGuest(name=ANNA.name, public_key=RETIRE_ANNA.keys[0], address=NET[2])
    tell(hub, RememberGuests(guests=(anna,)))
    assert isinstance(ask(hub, RememberGuests(guests=(replace(anna, name=Name(f"x\n{NET[3]}")),))), Refusal)
    tell(hub, SERVE)
    tell(hub, CutOffGuests(keys=RETIRE_ANNA.keys))
    facts = ask(hub, GetFacts(with_agent=False))
    assert (count_peers(hub), facts.guests, facts.known_guests) == (1, (BOB,), (anna,))
    tell(hub, SERVE)
    assert count_peers(hub) == 2


@pytest.mark.covers("T-97")
def test_a_bad_request_changes_nothing(hub: Node) -> None:
    hub.inside.ip("route add blackhole 172.29.0.0/16")
    tell(hub, RETIRE_ANNA)
    tell(hub, replace(SERVE, guests=(BOB,)))
    before = hub.read(FILE)

    carol = make_guest("carol", 4)
    bad_guests = [replace(carol, name=Name("x\n[Interface]\nPostUp = id"))]
    for address in (ANNA.address, BOB.address, NET[1], OVERLAY[5], None):
        bad_guests.append(replace(carol, address=address))
    for key in (ANNA.public_key, BOB.public_key, None):
        bad_guests.append(replace(carol, public_key=key))

    bad_requests = [replace(SERVE, guests=(BOB, guest)) for guest in bad_guests]
    for net in ("172.29.4.0/24", "10.1.0.0/24", "8.8.8.0/24"):
        bad_requests.append(replace(SERVE, guests=(), net=IPv4Network(net)))
    for port in (0, 51900):
        bad_requests.append(replace(SERVE, guests=(), port=port))
    bad_requests.append(replace(SERVE, guests=(), host="$(id)"))

    with open_socket(hub.inside.pid) as other_program:
        other_program.bind(("", 51900))
        for request in bad_requests:
            assert isinstance(ask(hub, request), Refusal), request
    assert (hub.read(FILE), count_peers(hub)) == (before, 1)


@pytest.mark.covers("T-97")
def test_a_guest_is_cut_off_despite_damaged_files_and_full_disks(hub: Node) -> None:
    tell(hub, SERVE)
    hub.write(RETIRED, b"")
    intact = hub.read(FILE)
    assert isinstance(ask(hub, SERVE), Refusal)
    hub.write(FILE, intact.replace(b"10.0.0.0/8", b"nonsense"))
    tell(hub, RETIRE_ANNA)
    facts = ask(hub, GetFacts())
    assert (count_peers(hub), facts.retired.keys, RETIRED in facts.guests_problem) == (1, RETIRE_ANNA.keys, True)

    for path in (FILE, RETIRED):
        content = hub.read(path)
        hub.run("mount", "-t", "tmpfs", "-o", "size=1", "tmpfs", path.rpartition("/")[0])
        hub.write(path, content)
    assert "No space" in ask(hub, RetireGuests(addresses=(NET[3],))).text
    assert count_peers(hub) == 0


def test_a_damaged_list_of_removed_guests_is_reported_until_it_is_replaced(served: Scene) -> None:
    for node in (served.hub, served.database):
        tell(node, RETIRE_ANNA)
    served.hub.write(RETIRED, served.hub.read(RETIRED) + bytes(8))
    assert RETIRED in str(findings(served.hub))
    served.hub.write(RETIRED, served.database.read(RETIRED))
    assert RETIRED not in str(findings(served.hub))
    tell(served.hub, replace(SERVE, guests=(BOB,)))


def test_only_serving_guests_needs_wireguard_tools(hub: Node) -> None:
    hub.run("sh", "-ec", 'for name in wg wg-quick nft; do mount --bind /dev/null "$(command -v $name)"; done')
    tell(hub, RETIRE_ANNA)
    assert ask(hub, GetFacts()).retired.addresses == RETIRE_ANNA.addresses
    assert hub.run("stat", "-c", "%a", RETIRED).stdout == "600\n"
    assert ask(hub, replace(SERVE, guests=())).text.endswith(" wireguard-tools nftables")


@pytest.mark.covers("T-96")
def test_another_mesh_on_the_host_neither_sees_nor_meets_the_guests(served: Scene) -> None:
    """Its overlay net lies within the guests' reach, and its other node would even accept their addresses."""
    hub, stranger = served.hub, served.bob
    hub.write("/etc/default/wesher-lab", b"WESHER_OVERLAY_NET=10.71.0.0/16\n")
    options = ("--interface=lab", "--overlay-net=10.71.0.0/16", "--cluster-port=7947", "--wireguard-port=51822")
    start(hub, *options, "--static-addresses", "--address=10.71.0.1", f"--routes={NET}", "--no-etc-hosts")
    start(
        stranger, *options, "--static-addresses", "--address=10.71.0.2", f"--accept-routes={NET}", "--join", hub.address
    )
    until(lambda: hub.ping("10.71.0.2"), 20, "the second mesh is up")
    tell(hub, SERVE)
    facts = ask(hub, GetFacts(), "wesher@lab")
    assert (facts.guests, facts.guest_interface) == ((), None)
    assert isinstance(ask(hub, SERVE, "wesher@lab"), Refusal)
    assert isinstance(ask(hub, RETIRE_ANNA, "wesher@lab"), Refusal)
    tell(hub, ServeGuests(net=None), "wesher@lab")
    tell(hub, SERVE)
    served.connect(served.anna, 2)
    assert (send(served.anna, hub, "10.71.0.1"), send(served.anna, stranger, "10.71.0.2")) == (None, None)


def test_a_node_reports_that_it_lacks_wireguard_tools_before_it_is_asked_to_serve(hub: Node) -> None:
    assert not ask(hub, GetFacts()).missing_guest_programs
    hub.run("sh", "-ec", 'mount --bind /dev/null "$(command -v wg-quick)"')
    assert "wireguard-tools" in ask(hub, GetFacts()).missing_guest_programs
