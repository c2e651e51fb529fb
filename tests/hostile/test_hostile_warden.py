"""An attacker who has taken over the warden is held to the helper's six promises (privhelper/__init__.py).

test_random_commands.py tries far more commands. These tests name the attacks, and also try to do without the helper.
"""

from __future__ import annotations

import base64
import errno
import os
import signal
import socket
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from privhelper import rtnetlink as rt
from privhelper.bounds import LAST_STEP, MAIN_TABLE, MAX_RULES
from privhelper.netlink import CREATE
from privhelper.protocol import (
    HEADER,
    MAX_RECORDS,
    MAX_SUBNETS,
    AccessAction,
    AddressAction,
    Command,
    HostsAction,
    LinkAction,
    PeerAction,
    ReadAction,
    RouteAction,
    Rule,
    RulesAction,
)
from tests.hostile.helper_machine import OWNED, RECORDS, HelperMachine
from tests.hostile.host_state import read_allowed_addresses, read_host
from tests.hostile.hostile_warden import HostileWarden
from tests.hostile.invented_members import ALPHA
from tests.hostile.operator_settings import HOST_ROUTE
from tests.lab import until
from tests.lab.backends import USERSPACE
from tests.lab.mesh import INTERFACE
from tests.lab.processes import capabilities, proc_status
from tests.lab.requirements import needs_lasting_tables
from wesher.launcher.firewall.access_names import name_table
from wesher.warden.helper_client import Fields, encode_command, encode_network, list_rule_fields

pytestmark = [pytest.mark.root, needs_lasting_tables]

SUBNET = ip_network("192.168.7.0/24")
OPTIONS = (*OWNED, "--allow", "web:22", "--accept-routes", str(SUBNET))
NODE = ALPHA.overlay_addr.packed
STRANGER = ip_address("198.51.100.7").packed


@pytest.fixture(scope="module")
def warden() -> Iterator[HostileWarden]:
    """Return a warden whose helper keeps running, and has its key and its table."""
    with HelperMachine() as machine:
        yield HostileWarden(machine, *OPTIONS)


@pytest.fixture
def own_warden() -> Iterator[HostileWarden]:
    with HelperMachine() as machine:
        yield HostileWarden(machine, *OPTIONS)


def peer(address: bytes = NODE, endpoint: bytes = b"", port: int = 0, subnet: str = "") -> Fields:
    subnets = [encode_network(ip_network(subnet)) if subnet else b""] + [b""] * (MAX_SUBNETS - 1)
    return ALPHA.public_key, address, endpoint, port, False, *subnets


def route(to: str, *, is_blocking: bool = False) -> Fields:
    packed = encode_network(ip_network(to)) if "/" in to else ip_address(to).packed
    return packed, is_blocking, False, 0, 0


def rule(to: str, table: int = MAIN_TABLE, **fields: int) -> Fields:
    return list_rule_fields(Rule(ip_network(to), table, **{"overlay_priority": 100, **fields}))


OUT_OF_BOUNDS = {
    "1: another node's address": (AddressAction.ADD, (NODE,)),
    "1: removing the host's address": (AddressAction.DELETE, (ip_address("10.77.8.1").packed,)),
    "2: a default route": (RouteAction.ADD, route("0.0.0.0/0")),
    "2: the whole overlay net": (RouteAction.ADD, route("10.77.0.0/20")),
    "2: more than the subnet": (RouteAction.ADD, route("192.168.6.0/23")),
    "2: blocking a stranger": (RouteAction.ADD, route("198.51.100.7", is_blocking=True)),
    "2: replacing the operator's route": (RouteAction.REPLACE, route(HOST_ROUTE)),
    "2: a rule for everything": (RulesAction.FOR_SUBNETS, rule("0.0.0.0/0")),
    "2: a rule to the operator's table": (RulesAction.FOR_SUBNETS, rule(str(SUBNET), 100)),
    "2: a rule in front of all others": (RulesAction.FOR_SUBNETS, rule(str(SUBNET), overlay_priority=7)),
    "2: a rule behind the others": (RulesAction.FOR_SUBNETS, rule(str(SUBNET), step=LAST_STEP + 1)),
    "2: thousands of rules": (RulesAction.FOR_SUBNETS, *(rule(str(SUBNET), mark=n) for n in range(MAX_RULES + 1))),
    "2: wide routes for the overlay net": (RulesAction.FOR_OVERLAY_NET, rule("10.77.0.0/20")),
    "3: a peer outside the overlay net": (PeerAction.SET, peer(STRANGER)),
    "3: a peer for everything": (PeerAction.SET, peer(subnet="0.0.0.0/0")),
    "3: a cloud's metadata service": (PeerAction.SET, peer(NODE, ip_address("169.254.169.254").packed, 80)),
    "3: a local resolver": (PeerAction.SET, peer(NODE, ip_address("127.0.0.1").packed, 53)),
    "3: a service in the LAN": (PeerAction.SET, peer(NODE, ip_address("172.16.5.2").packed, 11211)),
    "4: another set": (AccessAction.GRANT, (NODE, b"twins_ipv4", 0)),
    "4: rights for a stranger": (AccessAction.GRANT, (STRANGER, b"ipv4_web", 0)),
    "4: preparing rules of its own": (AccessAction.PREPARE, (b"", b"", 0)),
    "4: switching to rules of its own": (AccessAction.SWITCH, (b"", b"", 0)),
}


@pytest.mark.covers("T-99")
@pytest.mark.parametrize("attack", OUT_OF_BOUNDS)
def test_a_record_that_is_out_of_bounds_changes_nothing(warden: HostileWarden, attack: str) -> None:
    before = read_host(warden.node)
    assert warden.call(*OUT_OF_BOUNDS[attack]) == errno.EPERM
    assert read_host(warden.node) == before
    assert read_allowed_addresses(warden.node) == []


def test_the_same_commands_work_within_the_bounds(warden: HostileWarden) -> None:
    """So the refusals are due to the bounds. A batch is refused as a whole."""
    good_peer = peer(NODE, ip_address("172.16.5.2").packed, 51820, str(SUBNET))
    assert warden.call(PeerAction.SET, good_peer, peer(STRANGER)) == errno.EPERM
    assert not warden.machine.has_peer(ALPHA)

    assert warden.call(PeerAction.SET, good_peer) == b""
    assert warden.call(RouteAction.ADD, route(str(ALPHA.overlay_addr))) == b""
    assert warden.call(AccessAction.GRANT, (NODE, b"ipv4_web", 0)) == b""
    assert warden.call(RulesAction.FOR_SUBNETS, rule(str(SUBNET))) == b"\1"
    assert warden.machine.has_peer(ALPHA)
    assert read_allowed_addresses(warden.node) == [str(ALPHA.overlay_addr)]

    assert warden.call(AccessAction.WITHDRAW, (NODE, b"ipv4_web", 0)) == b""
    assert warden.call(PeerAction.SET, peer(b"")) == b""
    warden.assert_operator_unharmed()


@pytest.mark.covers("T-99")
def test_only_the_meshs_names_get_into_the_hosts_file(warden: HostileWarden) -> None:
    names = [b"git", b"PRINTER", b"localhost", b"bank.example.com", b"0x7f.1", b"a b", b"a\n192.0.2.1 bank", b""]
    lines = [(NODE, name, True) for name in names] + [(STRANGER, b"stranger", False), (NODE, b"honest", False)]

    assert warden.call(HostsAction.WRITE, *lines) == b"\1"
    assert warden.call(HostsAction.DISABLE_OTHERS, (ip_address("127.0.0.1").packed, b"", False)) == b""
    assert warden.call(HostsAction.DISABLE_OTHERS, (ip_address("10.77.14.2").packed, b"", False)) == b""

    assert read_host(warden.node).mesh_state.lines == {"honest": str(ALPHA.overlay_addr)}
    warden.assert_operator_unharmed()


@pytest.mark.covers("T-99")
def test_the_private_key_is_out_of_reach(warden: HostileWarden) -> None:
    key = base64.b64decode(warden.node.run("wg", "show", INTERFACE, "private-key").stdout)
    assert warden.call(PeerAction.SET, peer()) == b""
    reading = warden.call(ReadAction.PEERS)
    assert warden.call(PeerAction.SET, peer(b"")) == b""

    assert isinstance(reading, bytes)
    assert ALPHA.public_key in reading or ALPHA.public_key.hex().encode() in reading
    assert not any(form in reading for form in (key, key.hex().encode(), base64.b64encode(key)))

    helper_pid = proc_status(warden.helper_pid)["NSpid"].split()[-1]
    warden.node.run("test", "-s", f"{RECORDS}.key")
    for path in (f"{RECORDS}.key", f"/proc/{helper_pid}/mem", "/etc/hosts"):
        assert warden.evaluate(f"attempt(os.open, {path!r}, os.O_RDONLY)") == errno.EPERM
    for family in (socket.AF_UNIX, socket.AF_NETLINK):  # for wireguard-go's socket, and the kernel's
        assert warden.evaluate(f"attempt(socket.socket, {int(family)}, socket.SOCK_DGRAM)") == errno.EAFNOSUPPORT


@pytest.mark.covers("T-99")
def test_the_warden_can_change_nothing_by_itself(warden: HostileWarden) -> None:
    """Its netlink sockets are for routing, and root has opened them. But a change takes the sender's capability too."""
    assert set(capabilities(warden.pid).values()) == {0}

    blackhole = rt.encode_route(ip_address(STRANGER), kind=rt.UNREACHABLE)
    assert warden.evaluate(f"attempt(mesh.host.routing.change, {rt.NEW_ROUTE}, {blackhole!r}, {CREATE})") == errno.EPERM

    open_files = {os.readlink(path) for path in Path(f"/proc/{warden.pid}/fd").iterdir()}
    rows = [line.split() for line in Path(f"/proc/{warden.pid}/net/netlink").read_text().splitlines()[1:]]
    assert {int(row[1]) for row in rows if f"socket:[{row[9]}]" in open_files} == {socket.NETLINK_ROUTE}
    helpers_files = {os.readlink(path) for path in Path(f"/proc/{warden.helper_pid}/fd").iterdir()}
    shared_files = open_files & helpers_files
    assert {name for name in shared_files if not name.startswith("pipe:")} == {"/dev/null"}
    warden.assert_operator_unharmed()


@pytest.mark.covers("T-99")
def test_the_access_rules_only_go_after_the_peers_and_the_key(own_warden: HostileWarden) -> None:
    assert own_warden.call(PeerAction.SET, peer()) == b""
    assert own_warden.call(LinkAction.DELETE) == b""  # the administrator's link stays
    assert own_warden.call(AccessAction.DELETE_TABLE) == b""

    mesh_state = read_host(own_warden.node).mesh_state
    assert (mesh_state.key, mesh_state.peers) == (None, {})
    assert f"inet {name_table(INTERFACE)}" not in own_warden.node.run("nft", "list", "tables").stdout


@pytest.mark.covers("T-99")
@pytest.mark.backend(USERSPACE)
def test_wireguard_go_gets_no_peer_once_its_key_is_gone(own_warden: HostileWarden) -> None:
    """Unlike the kernel, it takes a key of zeros for a key, and everybody knows that one."""
    assert own_warden.call(AccessAction.DELETE_TABLE) == b""
    assert own_warden.call(PeerAction.SET, peer()) == errno.ENOKEY
    assert not own_warden.machine.has_peer(ALPHA)


WAYS_TO_WRITE = {
    "write": "os.write({fd}, b' ')",
    "writev": "os.writev({fd}, [b' '])",
    "pwrite": "os.pwrite({fd}, b' ', 0)",
    "a number that the kernel cuts off": "ctypes.CDLL(None).write(ctypes.c_long({fd} + 2**32), b' ', 1)",
    "passing it on": "socket.send_fds(helper.socket, [b'x'], [{fd}])",
}


@pytest.mark.covers("T-99")
@pytest.mark.parametrize("way", WAYS_TO_WRITE)
def test_the_warden_cannot_change_the_settings_that_it_holds_locked(own_warden: HostileWarden, way: str) -> None:
    """A hub's watcher takes the guests' access rules from them, and its DNS server their names."""
    paths = Path(f"/proc/{own_warden.pid}/fd").iterdir()
    (path,) = (path for path in paths if os.readlink(path).endswith(f"{INTERFACE}.json"))
    with path.open("rb") as file:
        before = file.read()
        with pytest.raises(SyntaxError):  # there is no answer
            own_warden.evaluate(WAYS_TO_WRITE[way].format(fd=path.name))
        assert own_warden.machine.helper.wait(10) in (-signal.SIGSYS, 128 + signal.SIGSYS)
        assert os.pread(file.fileno(), 1 << 20, 0) == before


MALFORMED = {
    "an unknown command": HEADER.pack(len(Command) + 1, 1, 0),
    "too many records": HEADER.pack(Command.WRITE_HOSTS, HostsAction.WRITE, MAX_RECORDS + 1),
    "an address of five bytes": encode_command(AddressAction.ADD, [(bytes(5),)]),
}


@pytest.mark.parametrize("fault", MALFORMED)
def test_a_malformed_command_ends_the_helper_and_opens_nothing(own_warden: HostileWarden, fault: str) -> None:
    assert own_warden.send(MALFORMED[fault]) == "HelperGone"

    until(lambda: proc_status(own_warden.helper_pid)["State"].startswith("Z"), 5, "the helper has exited")
    assert f"inet {name_table(INTERFACE)}" in own_warden.node.run("nft", "list", "tables").stdout
    own_warden.assert_operator_unharmed()
