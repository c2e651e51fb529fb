"""A hijacked agent connects only where its job takes it. tests/deploy/test_egress.py has the service."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from privhelper.access import commit
from tests.hostile.local_services import DONE, METADATA, SERVICES, list_forbidden, make_attack
from tests.lab import Daemon, Lab, Node, until
from tests.lab.faults import assert_reports
from tests.lab.installation import patch_package
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, await_mesh, start, status
from tests.lab.namespaces import inside
from tests.lab.owned_table import delete_owned_table
from tests.lab.split_layout import Split, as_user, start_agent, start_helper, start_split, start_wireguard
from wesher.common.host import nftables
from wesher.common.host.nftables import TableFlag
from wesher.common.wording.faults import Fault
from wesher.launcher.firewall.names import name_lasting_table

pytestmark = pytest.mark.root

Begin = Callable[..., Daemon | Split]
in_each_layout = pytest.mark.parametrize("begin", [start, start_split], ids=["by hand", "split"])

WITHOUT_LANDLOCKS_PORTS = "_TCP = AccessNet.NONE\nRuleset.allow_port = lambda *_: None"  # as before Linux 6.7
HIDES = """
import time
from wesher.warden.protocol import VERSION, Op
def schedule_garbage_collection():
    os.close(1), os.close(2)
    os.write(HELPER_FD, bytes([VERSION, Op.BYE]))
    os.close(HELPER_FD)
    while True:
        time.sleep(1)
"""
SEND = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('127.0.0.1', 11211))"


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab(2) as lab:
        yield lab


def can_send_locally(node: Node, uid: int) -> bool:
    return node.run(*as_user(uid), "/usr/bin/python3", "-Ic", SEND, check=False).returncode == 0


def make_call(from_port: int, host: str, port: int, payload: bytes = b"") -> str:
    return f"import socket; s = socket.socket(type=2); s.bind(('', {from_port})); s.sendto({payload!r}, {host, port})"


def check(node: Node) -> str:
    return node.wesher("status", "--check", check=False).stdout


@in_each_layout
def test_the_agent_reaches_its_health_check_and_the_dns_but_no_service_that_trusts_the_host(
    lab: Lab, begin: Begin
) -> None:
    node, neighbour = lab.nodes
    node.run("ip", "route", "add", "default", "via", neighbour.address)
    neighbour.run("ip", "address", "add", METADATA, "dev", "lo")
    services = [host.start_program("/usr/bin/python3", "-Ic", SERVICES) for host in lab.nodes]
    until(lambda: all("ready" in service.stdout_text() for service in services), 10, "the services listen")

    forbidden = list_forbidden(node.address, neighbour.address)
    needed = [f"tcp {neighbour.address} 80", "udp 127.0.0.53 53", f"tcp {METADATA} 53"]
    patch_package(node, "wesher.agent", process=make_attack([*forbidden, *needed]))
    patch_package(node, "wesher.launcher.sandbox", landlock=WITHOUT_LANDLOCKS_PORTS)

    subnet = f"{node.address.rpartition('.')[0]}.0/24"
    daemon = begin(node, "--routes", f"{subnet}={neighbour.address}:80", "--join", "vps.example.org:80")

    def list_reached() -> set[str]:
        reached: set[str] = set()
        for service in services:
            reached.update(service.stdout_text().splitlines())
        return reached

    until(lambda: DONE in daemon.stderr_text() and list_reached() >= {*needed}, 20, "the agent has tried everything")
    assert list_reached() & {*forbidden} == set()
    assert can_send_locally(node, AGENT_UID + 10), "other users are not affected"


@in_each_layout
def test_two_meshes_that_share_a_user_both_work_and_stay_confined(lab: Lab, begin: Begin) -> None:
    first, second = lab.nodes
    other = "--interface", "wglab", "--cluster-port", "7947", "--wireguard-port", "51821", "--no-etc-hosts"
    for arguments in (("--overlay-net", "10.70.0.0/16"), ("--overlay-net", "10.71.0.0/16", *other)):
        begin(first, *arguments)
        begin(second, *arguments, "--join", first.address)
    for interface in ("wgoverlay", "wglab"):
        until(lambda i=interface: [one["state"] for one in status(second, i)["peers"]] == ["alive"], 20, "joined")
    assert not can_send_locally(second, AGENT_UID)


def test_by_hand_the_table_survives_a_flush_and_then_a_crash_until_the_node_leaves(lab: Lab) -> None:
    node = lab.nodes[0]
    daemon = start(node)
    until(lambda: status(node), 20, "up")
    node.run("nft", "flush", "ruleset")
    assert not can_send_locally(node, AGENT_UID)
    until(lambda: "wesher-egress" in node.run("nft", "list", "tables").stdout, 5, "the helper has restored its copy")
    daemon.kill()
    assert not can_send_locally(node, AGENT_UID)
    node.run("ip", "link", "delete", "wgoverlay", check=False)  # the kernel's WireGuard stays
    node.wesher("leave")
    assert can_send_locally(node, AGENT_UID)


@pytest.mark.cures("AGENT_NOT_CONFINED")
def test_a_saved_copy_blocks_no_new_port_and_the_loss_of_the_table_is_reported(lab: Lab) -> None:
    node, other = lab.nodes
    split = start_split(node)
    until(lambda: status(node), 20, "up")
    assert check(node) == ""
    node.run("sh", "-c", "(echo flush ruleset; nft list ruleset) >/run/saved.nft")
    split.kill()

    start(other, "--cluster-port", "7947")
    split = start_split(node, "--cluster-port", "7947")
    until(lambda: status(node), 20, "up again")
    node.run("nft", "-f", "/run/saved.nft")
    dial = f"import socket; socket.create_connection(('{other.address}', 7947), 5)"
    node.run(*as_user(AGENT_UID), "/usr/bin/python3", "-Ic", dial)
    assert check(node) == ""

    delete_owned_table(node, split)
    node.run("nft", "-f", "/run/saved.nft")
    until(lambda: not can_send_locally(node, AGENT_UID), 5, "the helper has restored its copy")
    lasting_table = name_lasting_table("wgoverlay")
    with inside(node.inside), nftables.open_netfilter() as netfilter:  # an empty table looks fine to the helper
        commit(netfilter, [nftables.delete_table(lasting_table), nftables.add_table(lasting_table, TableFlag(0))])
    assert can_send_locally(node, AGENT_UID)
    assert_reports(check(node), Fault.AGENT_NOT_CONFINED)
    in_container = node.run(*as_user(AGENT_UID), wesher_command(), "status", "--check", check=False)
    assert_reports(in_container.stdout, Fault.AGENT_NOT_CONFINED)

    split.kill()
    start_split(node, "--cluster-port", "7947")
    until(lambda: status(node), 20, "restarted")
    assert check(node) == ""
    node.wesher("leave")
    assert "wesher-egress" not in node.run("nft", "list", "tables").stdout


@pytest.mark.cures("PORT_NOT_PERMITTED")
def test_a_helper_that_lacks_the_agents_ports_is_reported(lab: Lab) -> None:
    node = lab.nodes[0]
    wireguard = start_wireguard(node)
    split = Split(node, wireguard, start_helper(node), start_agent(node, "--cluster-port", "7947"))
    until(lambda: status(node), 20, "up")
    assert_reports(node.wesher("status").stdout, Fault.PORT_NOT_PERMITTED, number=7947)
    split.kill()
    start_split(node, "--cluster-port", "7947")
    until(lambda: status(node), 20, "restarted")
    assert check(node) == ""


@pytest.mark.parametrize(("port", "payload"), [(7946, b""), (51820, b""), (40000, b"\2\0\0\0")])
def test_a_privileged_port_is_answered_once_it_has_called(lab: Lab, port: int, payload: bytes) -> None:
    """A NAT may map a node there, or the operator's own WireGuard may have its server there."""
    node, other = lab.nodes
    knock = make_call(700, node.address, port, payload)
    answer = f"import socket; socket.socket(type=2).sendto(b'', ('{other.address}', 700))"
    start(node)
    until(lambda: status(node), 20, "up")
    assert node.run(*as_user(AGENT_UID), "/usr/bin/python3", "-Ic", answer, check=False).returncode != 0
    other.run("/usr/bin/python3", "-Ic", knock)
    node.run(*as_user(AGENT_UID), "/usr/bin/python3", "-Ic", answer)


def test_a_local_service_that_answers_wireguard_stays_closed(lab: Lab) -> None:
    """The agent can have WireGuard send there, by calling it a carrier."""
    node = lab.nodes[0]
    start(node)
    until(lambda: status(node), 20, "up")
    node.run("/usr/bin/python3", "-Ic", make_call(11211, "127.0.0.1", 51820))
    assert not can_send_locally(node, AGENT_UID)


def test_by_hand_an_agent_that_closes_its_output_still_dies_with_the_helper(lab: Lab) -> None:
    node = lab.nodes[0]
    patch_package(node, "wesher.agent", process=HIDES)
    daemon = start(node)
    daemon.wait(20)
    until(lambda: not node.run("ss", "-Hlun", "sport", "7946").stdout, 5, "the agent is gone")


@in_each_layout
def test_without_nftables_the_node_starts_and_warns_once(lab: Lab, begin: Begin) -> None:
    node, other = lab.nodes
    patch_package(node, "wesher.common.host", netfilter="NETLINK_NETFILTER = 31")  # a protocol that no kernel has
    daemon = begin(node)
    start(other, "--join", node.address)
    await_mesh(lab.nodes)
    assert daemon.stderr_text().count("nf_tables") == 1
    assert_reports(check(node), Fault.GUARD_REFUSED)
