"""`wesher guest add --names` on a host without systemd. The laptop has wg-quick, and the C library's resolver."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.lab import Lab, Node, make_public, until
from tests.lab.firewall_rules import ONLY_ANSWERS, rules
from tests.lab.guests import FILE, LINK, connect, look_up
from tests.lab.lab import wesher_command
from tests.lab.mesh import await_mesh, overlay_addresses, rename, start, start_mesh, status
from tests.lab.namespaces import inside
from tests.lab.resolver import RESOLVER_ADDRESS, Resolver
from wesher.common.dns.messages import encode_query

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

WEBSITE, WEBSITE_ADDRESS = "www.example.org", "45.33.80.80"
IPV6_SITE, IPV6_ADDRESS = "ipv6.example.org", "2a01:4f8:99::22"
SERVER = "172.31.87.1"
TO_REAL_PORT = f"""
table ip sly {{
    chain out {{
        type nat hook output priority -100
        meta l4proto {{ tcp, udp }} th dport 53 dnat to {SERVER}:653
    }}
}}
"""


@pytest.fixture
def nodes(make_lab: Callable[[int], Lab]) -> Iterator[list[Node]]:
    """Return four public machines. The first has a resolver, which knows WEBSITE."""
    lab = make_lab(4)
    machines = list(lab.nodes)
    for machine in machines:
        make_public(machine)
    resolver = Resolver(lab)
    resolver.records |= {WEBSITE: WEBSITE_ADDRESS, IPV6_SITE: IPV6_ADDRESS, "gone.mesh": WEBSITE_ADDRESS}
    machines[0].write("/etc/resolv.conf", f"nameserver {RESOLVER_ADDRESS}\n".encode(), 0o644)
    with resolver.serving():
        yield machines


def list_servers(node: Node) -> list[int]:
    """Return the pid of the node's name server, as the host sees it, if it has one."""
    namespace, found = os.readlink(f"/proc/{node.inside.pid}/ns/net"), []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if b"serve-names" in (process / "cmdline").read_bytes() and os.readlink(process / "ns/net") == namespace:
                found.append(int(process.name))
        except OSError:
            continue
    return found


def check_flood(server: Node, flooder: Node, port: int, victim: Node) -> None:
    """Check that the victim's query finds room behind a flood. The name server stands still, so speed is no help."""
    with inside(flooder.inside):
        flood = socket.socket(type=socket.SOCK_DGRAM)
    with inside(victim.inside):
        asking = socket.socket(type=socket.SOCK_DGRAM)
    until(lambda: len(list_servers(server)) == 1, 10, "there is one server")
    (pid,) = list_servers(server)
    with flood, asking:
        os.kill(pid, signal.SIGSTOP)
        for _ in range(15):  # in bursts that fit into the tunnel's queue
            for _ in range(100):
                flood.sendto(encode_query("mesh"), (SERVER, port))
            time.sleep(0.01)
        until(lambda: flooder.ping(SERVER), 5, "the flood has arrived")  # the flood can push a ping out of a queue
        asking.sendto(encode_query("mesh"), (SERVER, 53))
        until(lambda: victim.ping(SERVER), 5, "the query has arrived")
        os.kill(pid, signal.SIGCONT)
        until(lambda: select.select([asking], [], [], 0)[0], 3, "the victim has its answer")


def test_a_guest_knows_the_nodes_as_they_come_and_go_and_all_other_names(nodes: list[Node]) -> None:
    server, database, laptop, late = nodes
    server.write_hosts(server.hosts() + b"45.33.9.9 secret\n")
    start_mesh([server, database])
    connect(laptop, server.wesher("guest", "add", "laptop", "--names").stdout)
    (own,), (other,) = overlay_addresses(server), overlay_addresses(database)

    wanted = {
        database.name: other,
        f"{database.name}.mesh": other,
        f"{server.name.upper()}.Mesh": own,
        WEBSITE: WEBSITE_ADDRESS,
        "secret": None,
        "gone.mesh": None,
    }
    assert {name: look_up(laptop, name) for name in wanted} == wanted
    assert look_up(laptop, database.name, over_tcp=True) == other
    assert "\nlaptop  172.31.87." in server.wesher("status").stdout
    (guest,) = json.loads(server.wesher("status", "--json").stdout)["guests"]
    assert (guest["name"], guest["names"], guest["exit"]) == ("laptop", True, False)

    start(late, "--join", server.address)
    await_mesh([server, database, late])
    until(lambda: {look_up(laptop, late.name)} == {*overlay_addresses(late)}, 5, "the new node has a name")
    late.wesher("leave")
    until(lambda: look_up(laptop, late.name) is None, 10, "the name has left with its node")

    agent = server.daemons[0].agent_pid
    os.kill(agent, signal.SIGSTOP)
    assert (look_up(laptop, database.name), look_up(laptop, WEBSITE)) == (other, WEBSITE_ADDRESS)
    os.kill(agent, signal.SIGCONT)

    assert "this host still serves its guests" in server.wesher("leave").stdout
    until(lambda: (look_up(laptop, database.name), look_up(laptop, server.name)) == (None, None), 10, "no node is left")
    assert look_up(laptop, WEBSITE) == WEBSITE_ADDRESS
    server.wesher("guest", "remove", "laptop")
    until(lambda: not list_servers(server), 10, "the server has exited with the last guest")


@pytest.mark.covers("T-90")
def test_only_guests_with_names_get_an_answer_from_a_server_without_privileges(nodes: list[Node]) -> None:
    server, neighbour, laptop, phone = nodes
    start(server)
    until(lambda: status(server), 10, "it is up")
    settings = server.wesher("guest", "add", "laptop", "--reach", SERVER).stdout
    assert not list_servers(server)
    connect(phone, server.wesher("guest", "add", "phone", "--names", "--reach", SERVER).stdout)
    until(lambda: len(list_servers(server)) == 1, 10, "there is one server")
    (pid,) = list_servers(server)
    process = Path(f"/proc/{pid}/status").read_text()
    assert "Uid:\t65534\t65534\t65534" in process
    assert f"CapPrm:\t{0:016}" in process

    connect(laptop, settings)
    for asker in (laptop, neighbour):
        until(lambda a=asker: a.ping(SERVER), 5, "it reaches the server's address")
        asker.write("/etc/resolv.conf", f"nameserver {SERVER}\n".encode(), 0o644)
        assert look_up(asker, WEBSITE) is None
        rules(asker, TO_REAL_PORT)
        asker.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/tcp_syn_retries")  # the resolver has no limit of its own
        assert look_up(asker, WEBSITE) is look_up(asker, server.name, over_tcp=True) is None
        until(lambda: look_up(phone, WEBSITE), 5, "the phone has names")
        check_flood(server, asker, 653, phone)

    laptop.run("sh", "-ec", "wg-quick down office; nft delete table ip sly")
    connect(laptop, server.wesher("guest", "add", "tablet", "--names", "--reach", SERVER).stdout)
    until(lambda: look_up(laptop, WEBSITE), 5, "the tablet has names")
    check_flood(server, laptop, 53, phone)


def test_names_work_with_another_interface_a_suffix_and_ipv6(nodes: list[Node]) -> None:
    server, database, laptop, _ = nodes
    options = ("--interface", "lab", "--overlay-net", "fd00::/8", "--hosts-suffix", "corp.example")
    server.write("/etc/default/wesher", b"WESHER_INTERFACE=lab\nWESHER_OVERLAY_NET=fd00::/8\n")
    start(server, *options)
    start(database, *options, "--join", server.address)
    until(lambda: b"corp.example" in server.hosts() and b"corp.example" in database.hosts(), 20, "they have met")
    add = ("guest", "add", "--interface", "lab", "laptop")
    assert "--exit needs guests with IPv4 addresses" in server.wesher(*add, "--exit", check=False).stderr
    connect(laptop, server.wesher(*add, "--names").stdout)
    for node in (server, database):
        address = json.loads(node.wesher("status", "--interface", "lab", "--json").stdout)["node"]["overlay_addr"]
        assert {look_up(laptop, node.name + domain) for domain in ("", ".mesh", ".corp.example")} == {address}
        assert laptop.ping(address)


def test_the_public_name_of_a_node_does_not_lead_into_the_mesh(nodes: list[Node]) -> None:
    server, website, laptop, _ = nodes
    rename(server, "hub.example.org")
    rename(website, WEBSITE)
    start(server)
    start(website, "--join", server.address)
    until(lambda: WEBSITE.encode() in server.hosts(), 20, "they have met")
    connect(laptop, server.wesher("guest", "add", "laptop", "--names").stdout)
    (own,), (other,) = overlay_addresses(server), overlay_addresses(website)

    wanted = {"www.mesh": other, WEBSITE: WEBSITE_ADDRESS, "hub.example.org": own}
    assert {name: look_up(laptop, name) for name in wanted} == wanted


def test_a_guest_gets_no_ipv6_address_that_its_exit_would_swallow(nodes: list[Node]) -> None:
    server, _, laptop, phone = nodes
    start_mesh([server])
    connect(laptop, server.wesher("guest", "add", "laptop", "--exit").stdout)
    connect(phone, server.wesher("guest", "add", "phone", "--names").stdout)

    def look_up_ipv6(device: Node) -> list[str]:
        return device.run("getent", "--service=dns", "hosts", IPV6_SITE, check=False).stdout.split()[:1]

    until(lambda: look_up(laptop, WEBSITE) and look_up(phone, WEBSITE), 10, "both have names")
    assert (look_up_ipv6(laptop), look_up_ipv6(phone)) == ([], [IPV6_ADDRESS])


def test_the_printed_fixes_bring_the_names_back(nodes: list[Node]) -> None:
    server, _, laptop, _ = nodes
    start(server)
    until(lambda: status(server), 10, "it is up")
    connect(laptop, server.wesher("guest", "add", "laptop", "--names").stdout)

    def follow_fix(problem: str) -> None:
        assert look_up(laptop, WEBSITE) is None
        (line,) = server.wesher("status", "--check", check=False).stdout.splitlines()
        assert problem in line
        server.run(
            "sh", "-ec", line.partition("run: sudo ")[2].replace("wesher gateway", f"{wesher_command()} gateway")
        )
        until(lambda: look_up(laptop, WEBSITE) == WEBSITE_ADDRESS, 30, "the names are back")
        assert server.wesher("status", "--check").stdout == ""

    rules(server, ONLY_ANSWERS.replace("iifname lo accept", "iifname lo accept\nudp dport { 53, 51821 } accept"))
    server.wesher("gateway")
    follow_fix("table inet filter drops the guests' DNS queries")
    server.run("nft", "insert rule inet filter input udp dport 51821 drop")
    follow_fix("UDP port 51821")
    until(lambda: len(list_servers(server)) == 1, 10, "there is one server")
    os.kill(*list_servers(server), signal.SIGKILL)
    follow_fix("the guests' name server is not responding")
    server.run("wg-quick", "down", LINK)
    assert "problem: the guests have no access" in server.wesher("status").stdout


def test_a_node_without_a_hosts_file_refuses_names(nodes: list[Node]) -> None:
    server = nodes[0]
    start(server, "--no-etc-hosts")
    until(lambda: status(server), 10, "it is up")
    assert "this node writes none" in server.wesher("guest", "add", "laptop", "--names", check=False).stderr
    assert server.run("test", "-e", FILE, check=False).returncode == 1
