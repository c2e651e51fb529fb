"""Every option does what its help says. The tests look at real nodes: the link, WireGuard, the hosts file,
and the other members' view. test_refusals.py has the wrong values."""

import json
import signal
from collections.abc import Callable
from functools import partial
from ipaddress import ip_network
from typing import Any

import pytest

from tests.e2e.fake_members import let_in
from tests.lab import Lab, Node, until
from tests.lab.faults import expect_cause
from tests.lab.lab import wesher_command
from tests.lab.layouts import SPLIT, Layout
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY_TEXT,
    INTERFACE,
    KEY_FILE,
    USERS,
    join_up,
    managed_names,
    overlay_addresses,
    peer_keys,
    rename,
    start,
    start_mesh,
    status,
)
from tests.lab.split_layout import as_user, helper_socket, start_agent, start_helper, start_wireguard
from tests.lab.turns import on_ipv4
from wesher.common.metadata.node import MetaFormat, NodeMeta, encode
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root

HOSTS = b"127.0.0.1\tlocalhost\n"


@pytest.fixture
def pair(make_lab: Callable[[int], Lab]) -> list[Node]:
    """Return two machines."""
    return make_lab(2).nodes


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


def peers(node: Node, interface: str = INTERFACE) -> dict[str, dict[str, Any]]:
    """Return the other members by name, as `wesher status` shows them."""
    return {peer["name"]: peer for peer in status(node, interface)["peers"]}


def refusals(node: Node) -> dict[str, tuple[str, str]]:
    """Return the reasons for each refused member by name: the one for the peer, and the one for the hosts line."""
    return {entry["name"]: (entry["peer_reason"], entry["hosts_reason"]) for entry in status(node)["refused"]}


def mtu(node: Node, interface: str = INTERFACE) -> int:
    """Return the MTU of the overlay link."""
    (link,) = json.loads(node.run("ip", "-json", "link", "show", "dev", interface).stdout)
    return int(link["mtu"])


def listening(node: Node, port: int) -> set[str]:
    """Return the protocols and addresses on which a program listens on this port."""
    lines = node.run("ss", "-Hlntu", "sport", "=", f":{port}").stdout.splitlines()
    return {f"{fields[0]} {fields[4].rpartition(':')[0]}" for fields in map(str.split, lines)}


def in_tunnel(node: Node, other: Node, interface: str = INTERFACE) -> bool:
    """Return whether the overlay address of `other` answers through the tunnel."""
    return node.ping(peers(node, interface)[other.name]["overlay_addr"])


def await_tunnels(nodes: list[Node]) -> None:
    """Wait until each node reaches each other node by its overlay address. The hosts files do not matter."""
    for node in nodes:
        for other in nodes:
            if other is not node:
                until(partial(in_tunnel, node, other), 15, f"{node.name} reaches {other.name} through the overlay")


# --- the link and WireGuard


@pytest.mark.covers("C-37", "C-38", "C-40", "C-80")
@on_ipv4
@pytest.mark.smoke
def test_the_options_set_interface_mtu_keepalive_and_ports(pair: list[Node], layout: Layout) -> None:
    """They apply to the link, to WireGuard and to the gossip sockets. All nodes of a mesh must have the same ports."""
    ports = ("--wireguard-port", "51999", "--cluster-port", "7950")
    options = ("--interface", "wg7", "--mtu", "1380", "--keepalive", "17", *ports)
    first, second = pair

    layout.start(first, *options)
    layout.start(second, "--join", first.address, *options)

    for node, other in ((first, second), (second, first)):
        # With a keepalive, both nodes begin a handshake at the same moment. If the two handshakes disturb each other,
        # WireGuard begins again after 5 s.
        until(partial(in_tunnel, node, other, "wg7"), 30, f"{node.name} reaches {other.name}")
        assert mtu(node, "wg7") == 1380
        assert node.run("wg", "show", "wg7", "listen-port").stdout.strip() == "51999"
        (keepalive,) = node.run("wg", "show", "wg7", "persistent-keepalive").stdout.splitlines()
        assert keepalive.split()[1] == "17"
        (endpoint,) = node.run("wg", "show", "wg7", "endpoints").stdout.splitlines()
        assert endpoint.split()[1] == f"{other.address}:51999"
        assert peers(node, "wg7")[other.name]["gossip_addr"] == f"{other.address}:7950"
        assert (listening(node, 7950), listening(node, 7946)) == ({"udp *", "tcp *"}, set())
        assert set(managed_names(node, "wg7")) == {other.name}
        assert node.run("test", "-S", "/run/wesher/wg7.sock", check=False).returncode == 0
        assert json.loads(node.read("/var/lib/wesher/wg7.json"))["ClusterKey"] == CLUSTER_KEY_TEXT


@pytest.mark.covers("C-63", "C-80", "C-82")
@on_ipv4
def test_the_defaults_are_those_of_the_original(pair: list[Node]) -> None:
    """They are interface wgoverlay, MTU 1420, ports 51820 and 7946, no keepalive, and a /32 from 10.0.0.0/8."""
    first, second = pair
    start_mesh(pair)

    assert mtu(first) == 1420
    assert first.run("wg", "show", INTERFACE, "listen-port").stdout.strip() == "51820"
    assert first.run("wg", "show", INTERFACE, "persistent-keepalive").stdout.split()[1] == "off"
    assert listening(first, 7946) == {"udp *", "tcp *"}
    assert overlay_addresses(first) == {"10.59.73.60"}
    assert first.run("wg", "show", INTERFACE, "allowed-ips").stdout.split()[1] == "10.59.76.237/32"
    assert peers(first)["node2"]["gossip_addr"] == f"{second.address}:7946"


@pytest.mark.covers("C-39", "C-51")
@pytest.mark.parametrize("net", ["10.64.0.0/12", "172.20.1.2/16", "10.9.0.0/21", "fd00:77::/32", "fd00:77::/61"])
def test_every_overlay_net_gives_addresses(pair: list[Node], net: str) -> None:
    """The original refuses prefixes that are no multiple of 8. Like the original, wesher clears the host bits."""
    start(pair[0], "--overlay-net", net)
    start(pair[1], "--overlay-net", net, "--join", pair[0].address)

    await_tunnels(pair)
    for node in pair:
        own = derive(ip_network(net, strict=False), node.name.encode(), 0)
        assert overlay_addresses(node) == {str(own)}


# --- the hosts file


def test_the_hosts_file_option_chooses_the_file(pair: list[Node], layout: Layout) -> None:
    """/etc/hosts stays as it is. The other lines in the chosen file stay too."""
    before = [node.hosts() for node in pair]
    for node in pair:
        node.write("/run/names", HOSTS, mode=0o644)
    layout.start(pair[0], "--hosts-file", "/run/names")
    layout.start(pair[1], "--hosts-file", "/run/names", "--join", pair[0].address)

    line = b"10.59.76.237\tnode2\t# ! managed automatically by wesher interface wgoverlay\n"
    until(lambda: line in pair[0].read("/run/names"), 10, "node2 is in the chosen file")
    assert pair[0].read("/run/names").startswith(HOSTS)
    assert [node.hosts() for node in pair] == before


@pytest.mark.covers("C-41")
def test_no_etc_hosts_leaves_the_hosts_file_unchanged(pair: list[Node], layout: Layout) -> None:
    """The tunnels work without names."""
    before = [node.hosts() for node in pair]

    layout.start(pair[0], "--no-etc-hosts")
    layout.start(pair[1], "--no-etc-hosts", "--join", pair[0].address)

    await_tunnels(pair)
    assert [node.hosts() for node in pair] == before
    assert refusals(pair[0]).get("node2", ("", ""))[0] == ""


def test_a_hosts_suffix_limits_the_names_in_the_hosts_file(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """A plain name gets the suffix, and a name that ends with it stays as it is. A member with another domain gets no
    hosts line, but has its tunnel."""
    first, plain, inside, outside = make_lab(4).nodes
    for node, name in ((inside, "db.Mesh.example"), (outside, "db.elsewhere.example")):
        rename(node, name)
    layout.start(first, "--hosts-suffix", "mesh.example")
    for node in (plain, inside, outside):
        start(node, "--join", first.address)

    until(lambda: len(peer_keys(first)) == 3, 15, "all are peers")

    until(lambda: set(managed_names(first)) == {"node2.mesh.example", "db.Mesh.example"}, 10, "the file has two names")
    until(lambda: refusals(first), 10, "the third name is judged")  # which waits for that node's first handshake
    assert refusals(first) == {"db.elsewhere.example": ("", expect_cause(Fault.HOSTS_OTHER_DOMAIN))}
    assert first.resolve("node2.mesh.example") == derive(ip_network("10.0.0.0/8"), b"node2", 0).compressed
    until(lambda: {"node1"} == set(managed_names(plain)), 10, "without the option, only names without a domain count")
    outsider = peers(first)["db.elsewhere.example"]["overlay_addr"]
    until(lambda: first.ping(outsider), 5, "the one outside is reached by its address")


# --- peers


def test_a_member_beyond_max_peers_is_refused_and_reported(lab: Lab, layout: Layout) -> None:
    """The active peers stay."""
    first, second, third = lab.nodes
    join_up(layout.start, [first, second], "--max-peers", "1")
    (key,) = peer_keys(first)

    start(third, "--join", first.address)

    until(lambda: refusals(first), 10, "one is refused")
    assert refusals(first) == {third.name: (expect_cause(Fault.PEER_TOO_MANY), "")}
    assert (peer_keys(first), set(managed_names(first))) == ({key}, {second.name})
    assert status(first)["mesh"]["size"] == 3


@pytest.mark.covers("C-84")
def test_the_option_chooses_the_format_of_the_metadata(lab: Lab) -> None:
    """The members see each other's format. Without Go members, `auto` is the newer one."""
    first, second, third = lab.nodes
    start(first)
    start(second, "--join", first.address, "--meta-format", "0.2")
    start(third, "--join", first.address, "--meta-format", "0.3")

    forms = {first.name: "0.3", second.name: "0.2", third.name: "0.3"}
    for node in lab.nodes:
        others = {name: form for name, form in forms.items() if name != node.name}
        until(lambda n=node, o=others: {p: peers(n)[p]["meta_format"] for p in peers(n)} == o, 10, "as it was given")
    await_tunnels(lab.nodes)


@pytest.mark.covers("C-84")
def test_the_automatic_format_follows_the_go_members(lab: Lab) -> None:
    """A member announces itself like Go 0.2.6, without an address claim. It can read only the older format."""
    first, second, go = lab.nodes
    start_mesh([first, second])
    assert peers(first)[second.name]["meta_format"] == "0.3"
    address = derive(ip_network("10.0.0.0/8"), b"old", 0)
    let_in(go, {"old": encode(NodeMeta(address, b"\x42" * 32, MetaFormat.V02, None))}, first.address)

    until(lambda: peers(first)[second.name]["meta_format"] == "0.2", 15, "node2 speaks 0.2")
    until(lambda: peers(second)[first.name]["meta_format"] == "0.2", 15, "node1 speaks 0.2")
    await_tunnels([first, second])


@pytest.mark.covers("C-79")
@pytest.mark.parametrize("profiles", [("lan", "lan"), ("wan", "wan"), ("mesh", "wan")])
def test_every_timing_profile_makes_a_mesh(pair: list[Node], profiles: tuple[str, str]) -> None:
    """A profile affects only its own node, so different profiles work together."""
    start(pair[0], "--profile", profiles[0])
    start(pair[1], "--profile", profiles[1], "--join", pair[0].address)

    await_tunnels(pair)


# --- addresses


@pytest.mark.covers("C-35", "C-36")
@on_ipv4
def test_a_node_binds_and_announces_the_given_address(pair: list[Node], layout: Layout) -> None:
    """The address comes from --bind-addr, or is the first one of --bind-iface. Gossip does not listen on others."""
    first, second = pair
    second.run("ip", "address", "add", "192.168.77.102/24", "dev", "eth0")
    layout.start(first, "--bind-addr", first.address)
    layout.start(second, "--bind-iface", "eth0", "--join", first.address)

    await_tunnels(pair)
    for node, other in ((first, second), (second, first)):
        assert listening(node, 7946) == {f"udp {node.address}", f"tcp {node.address}"}
        assert peers(node)[other.name]["gossip_addr"] == f"{other.address}:7946"


@pytest.mark.covers("C-66")
@pytest.mark.hosts("plain", because="elsewhere, the first node announces the address of the default route")
def test_a_node_announces_its_public_address(pair: list[Node]) -> None:
    """It does so even if it has a private one, as the original does. Gossip still listens on every address."""
    for number, node in enumerate(pair, start=1):
        node.run("ip", "address", "add", f"8.8.8.{number}/24", "dev", "eth0")

    start(pair[0])
    start(pair[1], "--join", "8.8.8.1")

    await_tunnels(pair)
    assert listening(pair[0], 7946) == {"udp *", "tcp *"}
    # On a busy machine, the node may correct its first choice after the join.
    until(lambda: peers(pair[0])["node2"]["gossip_addr"] == "8.8.8.2:7946", 15, "the address is announced")
    until(lambda: peers(pair[0])["node2"]["endpoint"] == "8.8.8.2", 5, "the tunnel leads there")


@on_ipv4
def test_advertise_addr_is_the_address_that_a_node_announces(pair: list[Node], layout: Layout) -> None:
    """The others see it in gossip, and send WireGuard's packets there. It does not depend on the bound address."""
    first, second = pair
    first.run("ip", "address", "add", "192.168.77.101/24", "dev", "eth0")
    # The node's answers come from this address, as with a NAT. WireGuard uses the source of the last valid packet as
    # the endpoint.
    first.run("ip", "route", "replace", "192.168.77.0/24", "dev", "eth0", "src", "192.168.77.101")

    layout.start(first, "--advertise-addr", "192.168.77.101")
    layout.start(second, "--join", first.address)

    until(partial(in_tunnel, second, first), 15, "node2 reaches node1")
    assert peers(second)[first.name]["gossip_addr"] == "192.168.77.101:7946"
    assert status(first)["node"]["gossip_addr"] == "192.168.77.101:7946"
    (endpoint,) = second.run("wg", "show", INTERFACE, "endpoints").stdout.splitlines()
    assert endpoint.split()[1] == "192.168.77.101:51820"
    assert listening(first, 7946) == {"udp *", "tcp *"}


@pytest.mark.covers("C-43")
@on_ipv4
def test_ip_as_name_makes_the_bind_address_the_name(pair: list[Node]) -> None:
    """The overlay address follows from this name. There is no hosts line for it, because it is no host name."""
    first, second = pair
    start(first, "--ip-as-name", "--bind-addr", first.address)
    start(second, "--join", first.address)

    until(lambda: peer_keys(second), 15, "it is a peer")
    own = derive(ip_network("10.0.0.0/8"), first.address.encode(), 0)
    assert (status(first)["node"]["name"], overlay_addresses(first)) == (first.address, {str(own)})
    until(lambda: second.ping(str(own)), 5, "and is reached")
    until(lambda: refusals(second), 10, "its name is judged")
    assert managed_names(second) == {}
    assert refusals(second) == {first.address: ("", expect_cause(Fault.HOSTS_ADDRESS_LITERAL))}
    until(lambda: set(managed_names(first)) == {second.name}, 5, "the other has a name")


@pytest.mark.covers("C-43")
@on_ipv4
def test_ip_as_name_without_a_bind_address_keeps_the_host_name(node: Node) -> None:
    """The original does the same. Otherwise each such node would have the name 0.0.0.0."""
    start(node, "--ip-as-name")

    until(lambda: status(node)["node"]["name"] == node.name, 10, "it has its host's name")


@pytest.mark.covers("C-33")
@on_ipv4
@pytest.mark.parametrize(
    "contacts",
    ["node1-underlay", "node1-underlay:7946", "192.168.77.99,192.168.77.1", "fd77::1", "[fd77::1]:7946,"],
)
def test_a_contact_can_be_a_name_or_an_address_with_or_without_a_port(pair: list[Node], contacts: str) -> None:
    """One contact that answers is enough."""
    start(pair[0])
    until(lambda: status(pair[0]), 10, "node1 is up")

    start(pair[1], "--join", contacts)

    until(lambda: set(peers(pair[1])) == {"node1"}, 15, "joined")


@pytest.mark.covers("C-59")
def test_a_node_without_an_answer_tries_again_and_logs_it(pair: list[Node]) -> None:
    """The log has the original's message."""
    daemon = start(pair[1], "--join", pair[0].address)
    said = "could not join cluster, retrying in "
    until(lambda: daemon.stderr_text().count(said) >= 2, 15, "it has tried twice")

    start(pair[0])

    until(lambda: set(peers(pair[1])) == {"node1"}, 30, "joined")


# --- files, users, output


def test_the_options_choose_the_state_and_runtime_directories(node: Node) -> None:
    """wesher makes missing directories, and gives them to the agent. The commands have the same option."""
    daemon = start(node, "--state-dir", "/var/lib/a/state", "--runtime-dir", "/run/a/sockets")
    until(lambda: node.wesher("status", "--runtime-dir", "/run/a/sockets"), 10, "up")

    assert json.loads(node.read("/var/lib/a/state/wgoverlay.json"))["ClusterKey"] == CLUSTER_KEY_TEXT
    owners = {path: (node.inside.root / path).stat() for path in ("var/lib/a/state", "run/a/sockets")}
    assert {path: info.st_uid for path, info in owners.items()} == dict.fromkeys(owners, AGENT_UID)
    assert {path: info.st_mode & 0o777 for path, info in owners.items()} == {
        "var/lib/a/state": 0o700,
        "run/a/sockets": 0o755,
    }
    assert node.wesher("status", check=False).returncode == 3
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(15) == 0
    others = {name for name in node.run("ls", "/run", "/var/lib").stdout.split() if "wesher" in name}
    assert others == {"wesher-priv"}  # the helper's own, which these options don't move


@pytest.mark.parametrize("users", ["one:two", "61005:two", "one:61006", "one"])
def test_the_users_can_be_names_or_numbers(node: Node, users: str) -> None:
    """If there is only one user, it is the agent's. The helper then has its default user."""
    for name, number in (("one", 61005), ("two", 61006), ("wesher-priv", 61006)):
        node.run("useradd", "--system", "--no-create-home", "--non-unique", "--uid", str(number), name)

    daemon = node.start("--user", users)

    until(lambda: status(node), 10, "up")
    uids = {(node.inside.root / f"/proc/{pid}").stat().st_uid for pid in (daemon.agent_pid, daemon.pid)}
    assert uids == {61005, 61006}


@pytest.mark.covers("C-31")
def test_the_command_line_wins_over_the_environment(node: Node) -> None:
    """Variables without an option on the command line count too."""
    variables = {"WESHER_MTU": "1300", "WESHER_KEEPALIVE": "9", "WESHER_INTERFACE": "wg8", "WESHER_NO_ETC_HOSTS": "1"}

    daemon = node.start("--user", USERS, "--mtu", "1400", env={**variables, "WESHER_CLUSTER_KEY": CLUSTER_KEY_TEXT})

    until(lambda: status(node, "wg8"), 10, "up")
    assert mtu(node, "wg8") == 1400
    assert node.wesher("key", "show", "--interface", "wg8").stdout.strip() == CLUSTER_KEY_TEXT
    assert daemon.stderr_text() == ""


def test_helper_and_agent_can_have_the_same_environment(node: Node) -> None:
    """Each ignores the variables of the other. The command line wins in both."""
    variables = {"WESHER_MTU": "1300", "WESHER_KEEPALIVE": "9", "WESHER_JOIN": "192.168.77.99", "WESHER_LINGER": "60"}
    start_wireguard(node)

    helper = start_helper(node, "--mtu", "1400", env=variables)
    agent = start_agent(node, "--mtu", "1400", "--join", node.address, env=variables)

    until(lambda: status(node), 10, "up")
    assert mtu(node) == 1400
    assert helper.stderr_text() == agent.stderr_text() == ""


def test_the_cluster_key_can_be_a_credential(node: Node, layout: Layout) -> None:
    """systemd's LoadCredential=cluster-key gives the directory in a variable."""
    node.run("install", "-d", "-m", "755", "/run/credentials")
    node.write("/run/credentials/cluster-key", CLUSTER_KEY_TEXT.encode(), mode=0o400)
    environment = {"CREDENTIALS_DIRECTORY": "/run/credentials"}
    if layout is SPLIT:
        node.run("chown", str(AGENT_UID), "/run/credentials/cluster-key")
        start_wireguard(node)
        start_helper(node)
        agent = (*as_user(AGENT_UID), wesher_command(), "--helper-socket", helper_socket())
        node.start_program(*agent, env=environment)
    else:
        node.start("--user", USERS, env=environment)

    until(lambda: node.wesher("key", "show").stdout.strip() == CLUSTER_KEY_TEXT, 10, "the key is the credential")


def test_a_key_on_the_command_line_wins_over_the_credential(node: Node) -> None:
    """Options on the command line win over everything else."""
    node.run("install", "-d", "-m", "755", "/run/credentials")
    node.write("/run/credentials/cluster-key", b"QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUE=")

    node.start("--user", USERS, "--cluster-key", CLUSTER_KEY_TEXT, env={"CREDENTIALS_DIRECTORY": "/run/credentials"})

    until(lambda: node.wesher("key", "show").stdout.strip() == CLUSTER_KEY_TEXT, 10, "the key is the one typed")


@pytest.mark.covers("C-34")
def test_init_from_the_environment_acts_at_every_start_and_warns(node: Node) -> None:
    """As in the original, each start makes a new cluster. Usually this is a mistake in a unit file, so there is a
    warning."""
    keys = []
    for _ in range(2):
        daemon = node.start("--user", USERS, env={"WESHER_INIT": "true"})
        until(lambda: status(node), 10, "up")
        warning = (
            "wesher: warning: WESHER_INIT is set, so every start creates a new mesh; unset it after the first start"
        )
        assert daemon.stderr_text().splitlines()[0] == warning
        keys.append(node.wesher("key", "show").stdout.strip())
        daemon.signal(signal.SIGTERM)
        assert daemon.wait(15) == 0

    assert keys[0] != keys[1]
    assert json.loads(node.read("/var/lib/wesher/wgoverlay.json.old-1"))["ClusterKey"] == keys[0]


@pytest.mark.covers("C-47")
@pytest.mark.parametrize("value", ["0", "false"])
def test_a_switch_can_be_off_in_the_environment(node: Node, value: str) -> None:
    """The node makes no new cluster, and writes the hosts file."""
    start(node, "--init")
    until(lambda: status(node), 10, "up")
    assert node.daemons[0].stderr_text() == ""
    node.daemons[0].signal(signal.SIGTERM)
    assert node.daemons[0].wait(15) == 0

    daemon = node.start("--user", USERS, env={"WESHER_INIT": value, "WESHER_NO_ETC_HOSTS": value})

    until(lambda: node.wesher("key", "show").stdout.strip() == CLUSTER_KEY_TEXT, 10, "up with the same key")
    assert daemon.stderr_text() == ""


@pytest.mark.covers("C-42", "C-46")
@pytest.mark.parametrize(
    "words", [("agent",), ("--log-level", "debug", "agent"), ("--log-level=debug", "agent"), ("--log-level", "debug")]
)
def test_the_command_agent_starts_the_daemon(node: Node, words: tuple[str, ...]) -> None:
    """wesher without a command does the same. As in the original, the log level can come before the command, or
    alone."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())

    daemon = node.start(*words, "--user", USERS, "--cluster-key-file", KEY_FILE)

    until(lambda: status(node), 10, "up")
    until(lambda: ("DEBUG agent: " in daemon.stderr_text()) == (words != ("agent",)), 10, "the log has this level")


@pytest.mark.covers("C-60")
def test_every_line_of_a_json_log_is_json(node: Node) -> None:
    """This is true for helper and agent. Each line has a time, a level, a logger and a message."""
    start_wireguard(node)
    helper = start_helper(node, "--log-format", "json", "--log-level", "debug")
    agent = start_agent(node, "--log-format", "json", "--log-level", "debug")
    until(lambda: status(node), 10, "up")
    node.run("ip", "link", "set", INTERFACE, "mtu", "1300")
    until(lambda: "repaired: MTU" in helper.stderr_text(), 10, "the helper has logged its repair")
    helper.signal(signal.SIGTERM)
    assert (agent.wait(15), helper.wait(15)) == (0, 0)

    for daemon, name in ((helper, "helper"), (agent, "agent")):
        lines = [json.loads(line) for line in daemon.stderr_text().splitlines()]
        assert {line["logger"] for line in lines} == {name}
        assert all({"time", "level", "logger", "message"} == set(line) for line in lines)


@pytest.mark.covers("C-44", "C-45")
def test_version_and_help_are_printed_with_status_0(node: Node) -> None:
    """They go to the standard output. The command `agent` has both options too."""
    for words in (("--version",), ("agent", "--version"), ("--log-level", "debug", "--version")):
        done = node.wesher(*words)
        assert (done.stdout.startswith("v"), done.stderr) == (True, "")
    for words in (("--help",), ("-h",), ("agent", "--help"), ("agent", "-h")):
        done = node.wesher(*words)
        assert (done.stdout.startswith("Usage: wesher"), done.stderr) == (True, "")
    shown = node.wesher("agent", "--help").stdout
    assert "--cluster-key KEY" in shown
    assert "--ip-as-name" not in shown
