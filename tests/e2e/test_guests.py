"""Phones and laptops with the official WireGuard app (`wesher guest`). The laptop here has only wg-quick, and the text
that the command has printed. It is behind a router, and the member that serves it is in a cloud."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import NamedTuple

import pytest

from tests.e2e.diagnosis import why
from tests.lab import Cloud, Kind, Lab, Node, Router, make_public, until, wesher_command
from tests.lab.faults import expect_cause
from tests.lab.guests import FILE, LINK, connect
from tests.lab.mesh import await_mesh, managed_names, overlay_addresses, start, start_mesh, status
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

NETWORK, NAS, PRINTER = "192.168.7.0/24", "192.168.7.50", "192.168.7.60"
OFFICE, DESK = "192.168.9.0/24", "192.168.9.50"


class Guests(NamedTuple):
    """The member `server` in a cloud, the public member `database`, and the laptop."""

    server: Node
    database: Node
    laptop: Node


def overlay_address(node: Node) -> str:
    (address,) = overlay_addresses(node)
    return address


def count_received_bytes(server: Node) -> int:
    """Return the number of bytes that the only guest has sent."""
    return int(server.run("wg", "show", LINK, "transfer").stdout.split()[1])


@pytest.fixture
def guests(make_lab: Callable[[int], Lab]) -> Guests:
    """Return a mesh of two members, and a laptop behind a router. Each member has a network behind it. The server leads
    to two hosts, and accepts the network behind the other member."""
    lab = make_lab(5)
    server, database, laptop, nas, desk = lab.nodes
    Cloud(lab, [server])
    make_public(database)
    Router(lab, [laptop], Kind.RANDOM)
    for member, host, network in ((server, nas, NETWORK), (database, desk, OFFICE)):
        addresses = [f"address add {network.replace('0/24', str(number))}/24 dev lan" for number in (50, 60)]
        host.inside.ip(f"link add name lan type veth peer name lan netns {member.inside.pid}", "link set dev lan up")
        host.inside.ip(*addresses)
        member.inside.ip(f"address add {network.replace('0/24', '1')}/24 dev lan", "link set dev lan up")
        member.run("sh", "-c", f"echo WESHER_ROUTES={network} >>/etc/default/wesher")
        member.wesher("gateway")
    start(database, "--routes", OFFICE)
    start(server, "--join", database.address, "--routes", NETWORK, "--accept-routes", OFFICE)
    await_mesh([server, database])
    return Guests(server, database, laptop)


@pytest.mark.smoke
def test_a_laptop_reaches_members_and_networks_with_the_printed_text_alone(guests: Guests) -> None:
    """Later changes do not interrupt its tunnel. When its access ends, it reaches nothing."""
    server, database, laptop = guests
    until(lambda: status(server)["node"]["gossip_addr"].startswith(server.address), 20, "it has its public address")
    settings = server.wesher("guest", "add", "laptop").stdout
    assert f"\nEndpoint = {server.address}:51821\nAllowedIPs = 10.0.0.0/8, {NETWORK}, {OFFICE}\n" in settings
    connect(laptop, settings)
    for target in (overlay_address(database), overlay_address(server), NAS, DESK):
        until(lambda t=target: laptop.ping(t), 5, f"the laptop reaches {target}")
    assert laptop.run("ping", "-c1", "-M", "do", "-s", "1252", overlay_address(database)).returncode == 0

    (entry,) = json.loads(server.wesher("guest", "list", "--json").stdout)["guests"]
    assert entry["last_handshake_s"] is not None
    assert re.fullmatch(r"laptop +172\.31\.87\.\d+ +\d+[sm] ago .* 10\.0\.0\.0/8, 192\.168\.7\.0/24, 192\.168\.9\.0/24",
        server.wesher("guest", "list").stdout.splitlines()[1])  # fmt: skip

    before = count_received_bytes(server)
    server.wesher("guest", "add", "phone")
    server.wesher("guest", "remove", "phone")
    assert laptop.ping(NAS)
    assert count_received_bytes(server) > before  # for a new peer, WireGuard would begin at 0

    server.wesher("guest", "remove", "laptop")
    assert not laptop.ping(NAS)
    assert LINK not in server.links()
    assert server.run("ls", "/etc/wireguard").stdout == ""
    assert server.ping(database.name)


@pytest.mark.covers("T-68")
def test_a_changed_app_reaches_no_more_than_the_guest_may(guests: Guests) -> None:
    """Neither another host, nor another member, nor the serving one."""
    server, database, laptop = guests
    settings = server.wesher("guest", "add", "laptop", "--endpoint", server.address, "--reach", f"{NAS}/32").stdout
    connect(
        laptop,
        settings.replace(f"AllowedIPs = {NAS}/32", f"AllowedIPs = {NETWORK}, {OFFICE}, 10.0.0.0/8, 172.31.87.0/24"),
    )
    until(lambda: laptop.ping(NAS), 5, "it reaches the NAS")
    forbidden = (PRINTER, DESK, "192.168.7.1", "172.31.87.1", *map(overlay_address, (server, database)))
    assert [target for target in forbidden if laptop.ping(target)] == []


def test_a_guest_whose_target_has_no_route_gets_a_warning_and_why_knows_both(guests: Guests) -> None:
    server = guests.server
    add = ("guest", "add", "--endpoint", server.address, "--reach")
    assert "warning" not in server.wesher(*add, f"{NAS},{DESK}", "laptop").stderr
    assert "default route leads to 192.168.44.5/32; " in server.wesher(*add, "192.168.44.5", "tablet").stderr
    assert why(server, "192.168.44.5").text == expect_cause(Fault.NO_SUBNET, name="192.168.44.5")
    assert "tablet is a guest" in server.wesher("why", "tablet", check=False).stderr


def test_a_guest_that_cannot_be_added_changes_nothing(guests: Guests) -> None:
    """A name could put settings into the file. The private key of a guest is in no file."""
    server, _, _ = guests
    add = ("guest", "add", "--endpoint", "vpn.example.org:443")
    private_key = re.findall("PrivateKey = (.*)", server.wesher(*add, "phone").stdout)
    before = server.read(FILE)
    assert len(private_key) == 1
    found = server.run("grep", "-rlF", "--", *private_key, "/etc", "/run", "/var/lib", "/tmp", check=False)
    assert (found.returncode, found.stdout) == (1, "")
    assert server.run("stat", "-c", "%U %a", FILE).stdout == "root 600\n"
    assert b"\nListenPort = 443\n" in before

    for name in ("phone", "a\n[Peer]", "a]", "a#b", "a b", "", "-a", "a" * 33):
        assert server.wesher(*add, "--", name, check=False).returncode in (1, 2)
    for options, reason in {
        ("--reach", "fd00::/8"): "guests with an address from 172.31.87.0/24 cannot reach fd00::/8; pass IPv4 networks",
        ("--reach", "0.0.0.0/0"): "0.0.0.0/0 cannot be a subnet route",
        ("--net", "192.168.5.0/24"): "the guests already have addresses from 172.31.87.0/24; leave out --net",
        ("--endpoint", "https://vpn.example.org"): "is not a valid endpoint; use HOST or HOST:PORT",
        ("--net", "192.168.9.1/32"): "pass a single network with room for several guests",
    }.items():
        assert reason in server.wesher(*add, *options, "tablet", check=False).stderr
    assert server.read(FILE) == before

    server.run("mount", "--bind", "-o", "ro", "/etc/wireguard", "/etc/wireguard")
    for command in ((*add, "tablet"), ("guest", "remove", "phone")):
        assert f"{FILE} cannot be written: Read-only file system" in server.wesher(*command, check=False).stderr
    server.run("umount", "/etc/wireguard")
    server.wesher("guest", "remove", "phone")
    for options, reason in {
        ("--net", NETWORK): f"this host or the mesh already uses {NETWORK}; choose another network with --net",
        (
            "--endpoint",
            "vpn.example.org:51820",
        ): "UDP port 51820 cannot be used for guests: Address already in use; choose",
    }.items():
        assert reason in server.wesher(*add, *options, "tablet", check=False).stderr
    rules = server.run("nft", "list", "ruleset").stdout
    server.run("ip", "link", "add", LINK, "type", "bridge")  # another program has taken the name
    assert "the guest interface cannot be changed; " in server.wesher(*add, "tablet", check=False).stderr
    assert server.run("nft", "list", "ruleset").stdout == rules
    assert server.run("ls", "/etc/wireguard").stdout == ""


def test_a_file_that_wg_quick_refuses_comes_with_a_name_that_it_takes(make_lab: Callable[[int], Lab]) -> None:
    server, laptop = make_lab(2).nodes
    start_mesh([server])

    def add(name: str) -> list[str]:
        """Return the file names that the command suggests."""
        command = f"{wesher_command()} guest add {name} --endpoint {server.address} >/run/{name}.conf"
        return re.findall(r"(\S+\.conf),", server.run("sh", "-ec", command).stderr)

    assert add("phone") == []
    (suggested,) = add("christina-laptop")
    for name, status_code in (("christina-laptop.conf", 1), (suggested, 0)):
        laptop.write(f"/run/{name}", server.read("/run/christina-laptop.conf"))
        assert laptop.run("wg-quick", "up", f"/run/{name}", check=False).returncode == status_code


def test_guests_of_an_ipv6_mesh_have_ipv6_addresses(make_lab: Callable[[int], Lab]) -> None:
    server, database, laptop = make_lab(3).nodes
    start_mesh([server, database], "--overlay-net", "fd00::/8")
    settings = server.wesher("guest", "add", "laptop", "--endpoint", f"[{server.address6}]").stdout
    connect(laptop, settings)
    until(lambda: laptop.ping(managed_names(server)[database.name]), 5, "the laptop reaches the other member")


def test_a_guest_can_be_added_next_to_a_full_tunnel_vpn(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    node.inside.ip("route add 0.0.0.0/1 dev eth0", "route add 128.0.0.0/1 dev eth0", "route add 172.16.0.0/12 dev eth0")
    start(node)
    until(lambda: status(node), 10, "it is up")
    assert "Address = 192.168.187." in node.wesher("guest", "add", "phone", "--endpoint", node.address).stdout


def test_a_member_that_phones_cannot_reach_asks_for_an_endpoint(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    start(node)
    until(lambda: status(node), 10, "it is up")
    assert (
        f"phones cannot reach {node.address}; run this on a public node, or pass --endpoint"
        in node.wesher("guest", "add", "phone", check=False).stderr
    )


@pytest.mark.parametrize(("port", "capabilities"), [(51821, 0), (443, 1 << 10)], ids=["none", "CAP_NET_BIND_SERVICE"])
def test_the_guests_port_is_served_by_the_kernel_or_from_a_sandbox(
    make_lab: Callable[[int], Lab], port: int, capabilities: int
) -> None:
    server, laptop = make_lab(2).nodes
    start(server)
    until(lambda: status(server), 10, "the server is up")
    connect(laptop, server.wesher("guest", "add", "laptop", "--endpoint", f"{server.address}:{port}").stdout)
    until(lambda: laptop.ping(overlay_address(server)), 10, "the laptop reaches the server")

    pids = set(re.findall(r"pid=(\d+)", server.run("ss", "-lunp", f"sport = {port}").stdout))
    assert pids or LINK in server.run("ip", "link", "show", "type", "wireguard").stdout
    for pid in pids:
        process = dict(re.findall(r"(\w+):\t(.*)", server.run("cat", f"/proc/{pid}/status").stdout))
        assert "0" not in process["Uid"].split()
        assert (int(process["CapPrm"], 16), process["NoNewPrivs"], process["Seccomp"]) == (capabilities, "1", "2")
