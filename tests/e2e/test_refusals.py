"""Each reason that prevents a start gives one line on stderr and an exit status, and leaves the host unchanged. This is
true for the launcher, and for agent and helper in the split layout.

The exit status is 2 for wrong usage, and 1 for a problem of the machine.
"""

import json
import signal
import sys
from collections.abc import Callable, Iterator
from ipaddress import ip_network

import pytest

from tests.e2e.refusals import HELPER, LAUNCHED, everything, occupy, outcome, plug_in, refusal
from tests.lab import Lab, Node, until
from tests.lab.faults import expect
from tests.lab.installation import is_release, remove_kernel_wireguard
from tests.lab.layouts import Layout
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY_TEXT,
    HELPER_UID,
    INTERFACE,
    KEY_FILE,
    USERS,
    overlay_addresses,
    public_key,
    start,
    status,
)
from tests.lab.split_layout import PREPARE, as_user, helper_socket, start_helper, start_split, start_wireguard
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root

AGENT = (*as_user(AGENT_UID), "wesher", "--helper-socket", helper_socket())
PROGRAMS = {"launched": LAUNCHED, "agent": AGENT, "helper": HELPER}
STATE_FILE = "/var/lib/wesher/wgoverlay.json"


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


@pytest.fixture
def prepared(node: Node) -> Node:
    """Return one machine with the directories and the TUN device that an administrator makes for the split layout."""
    node.run("sh", "-c", PREPARE)
    return node


@pytest.fixture(scope="module")
def machine() -> Iterator[Node]:
    """Return one machine for many starts, prepared for both layouts. Each start must leave it as it was."""
    with Lab(1) as lab:
        lab.nodes[0].run("sh", "-c", PREPARE)
        yield lab.nodes[0]


# --- wrong usage ------------------------------------------------------------------------------------------------------

ALL = ("launched", "agent", "helper")
DAEMON = ("launched", "agent")
NUMBER = "is out of range; use a number from"


@pytest.mark.covers("C-52")
@pytest.mark.parametrize(
    ("option", "value", "reason", "programs"),
    [
        ("cluster-port", "x", f"'x' {NUMBER} 1 to 65535", DAEMON),
        ("overlay-net", "nonsense", "'nonsense' is not a valid network; use CIDR notation, such as 10.0.0.0/8", ALL),
        ("linger", "long", f"'long' {NUMBER} 0 to 86400", ("helper",)),
    ],
)
def test_a_wrong_value_is_refused_as_an_option_and_as_a_variable(
    machine: Node, option: str, value: str, reason: str, programs: tuple[str, ...]
) -> None:
    """The line names the option and a right value. The exit status is 2 for every program that has the option."""
    variable = "WESHER_" + option.upper().replace("-", "_")
    before = everything(machine)
    for program in programs:
        typed = outcome(machine, *PROGRAMS[program], f"--{option}", value)
        assert (typed[0], f"--{option}" in typed[1], reason in typed[1]) == (2, True, True)
        if option != "listen":  # every helper here has the option already
            assert outcome(machine, *PROGRAMS[program], env={variable: value}) == typed
    assert everything(machine) == before


@pytest.mark.covers("C-48", "C-49")
@pytest.mark.parametrize("program", DAEMON)
@pytest.mark.parametrize(
    ("key", "reason"),
    [
        ("c2VjcmV0", "unsupported cluster key length; expected 32, got 6"),
        ("", "unsupported cluster key length; expected 32, got 0"),
        ("!!", "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
    ],
)
def test_a_wrong_cluster_key_is_refused_and_not_printed(machine: Node, program: str, key: str, reason: str) -> None:
    """As an option or a variable, it is wrong usage. In a file or a credential, the exit status is 1."""
    command = PROGRAMS[program]
    machine.run("install", "-d", "-m", "755", "/run/credentials")
    for path in (KEY_FILE, "/run/credentials/cluster-key"):
        machine.write(path, key.encode() + b"\n", mode=0o640)
        machine.run("chgrp", str(AGENT_UID), path)
    before = everything(machine)

    assert outcome(machine, *command, f"--cluster-key={key}") == (2, f"--cluster-key: {reason}")
    if key:  # an empty variable does not count
        variable = outcome(machine, *command, env={"WESHER_CLUSTER_KEY": key})
        assert variable == (2, f"--cluster-key: {reason}")
    in_file = outcome(machine, *command, "--cluster-key-file", KEY_FILE)
    assert in_file == (1, f"cluster key file {KEY_FILE}: {reason}")
    credential = outcome(machine, *command, env={"CREDENTIALS_DIRECTORY": "/run/credentials"})
    assert credential == (1, f"cluster key file /run/credentials/cluster-key: {reason}")
    assert everything(machine) == before


@pytest.mark.covers("C-50", "C-53")
@pytest.mark.parametrize("program", DAEMON)
@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (
            ("--metrics", "127.0.0.1:7946"),
            "--metrics and gossip both use port 7946; choose another port for --metrics",
        ),
        (("--zzz", "1"), "No such option '--zzz'; see wesher agent --help"),
    ],
)
def test_a_wrong_command_line_is_refused(machine: Node, program: str, arguments: tuple[str, ...], line: str) -> None:
    """Its options exclude each other, or do not exist. tests/unit/cli/test_main.py has all mistakes."""
    assert refusal(machine, *PROGRAMS[program], *arguments) == (2, line)


@pytest.mark.parametrize("arguments", [("positional",), ("--zzz", "1"), ("--cluster-port", "7946")])
def test_the_helper_refuses_unknown_options(machine: Node, arguments: tuple[str, ...]) -> None:
    """It also refuses the agent's options, because they would have no effect."""
    assert refusal(machine, *HELPER, *arguments) == (2, f"unrecognized arguments: {' '.join(arguments)}")


# --- users and privilege ----------------------------------------------------------------------------------------------

ADD = "useradd --system --no-create-home --shell /usr/sbin/nologin"


@pytest.mark.parametrize(
    ("command", "missing"),
    [
        (LAUNCHED[:1], ("wesher", "wesher-priv")),
        (HELPER[:3], ("wesher", "wesher-priv")),
        ((*HELPER[:3], "--agent-uid", "61001"), ("wesher-priv",)),
        ((*as_user(HELPER_UID, "net_admin"), *HELPER[:3]), ("wesher",)),
        (("wesher", "--helper-socket", helper_socket()), ("wesher",)),
    ],
)
def test_the_error_about_missing_users_has_the_commands_that_make_them(
    machine: Node, command: tuple[str, ...], missing: tuple[str, ...]
) -> None:
    """The machine has none of the default users. The line names those that the start needs, and no others."""
    adds = "; ".join(f"{ADD} {name}" for name in missing)
    assert refusal(machine, *command) == (1, f"no such user: {', '.join(missing)}; create it with: {adds}")


def test_wesher_starts_after_the_commands_that_make_its_users(node: Node) -> None:
    """The commands are copied from the message."""
    _, line = refusal(node, "wesher")
    for command in line.partition("create it with: ")[2].split("; "):
        node.run(*command.split())

    node.start()

    until(lambda: status(node), 10, "up under the default users")


@pytest.mark.parametrize("number", ["4294967295", "4294967296", "99999999999999999999"])
def test_a_number_that_is_no_user_id_is_refused(machine: Node, number: str) -> None:
    """The kernel reads 4294967295 as "do not change the user". Then the process would stay root."""
    found = refusal(machine, "wesher", "--user", f"{number}:61002")

    assert found == (1, f"--user: {number} is not a valid uid; the highest is 4294967294")


@pytest.mark.parametrize("users", ["root:61002", "61001:0", "61001:61001"])
def test_agent_and_helper_must_have_two_users_and_neither_is_root(machine: Node, users: str) -> None:
    """Otherwise the separation of the two processes would protect nothing."""
    found = refusal(machine, "wesher", "--user", users)

    assert found == (1, f"--user {users}: agent and helper need two different users; neither may be root")


def test_the_error_for_an_ordinary_user_names_the_missing_privilege(machine: Node) -> None:
    """It is one line, not a traceback."""
    assert refusal(machine, *as_user(61003), "wesher") == (
        1,
        "wesher must be started as root, or with CAP_NET_ADMIN, to create a network interface; use sudo, or pass "
        "--helper-socket if wesher-privhelper is running",
    )
    assert refusal(machine, *AGENT, "--user", USERS) == (
        2,
        "--user needs root; start wesher as root, or remove --user",
    )


def test_a_helper_without_its_capability_is_refused(machine: Node) -> None:
    """It could open its socket, but not serve any agent."""
    assert refusal(machine, *as_user(HELPER_UID), *HELPER) == (1, expect(Fault.NEEDS_NET_ADMIN))


# --- addresses and ports ----------------------------------------------------------------------------------------------


WITHOUT_INTERNET_SOCKETS = (
    sys.executable,
    "-c",
    """
import errno, os, pyseccomp, socket, sys
made = pyseccomp.SyscallFilter(pyseccomp.ALLOW)
for family in (socket.AF_INET, socket.AF_INET6):
    refused = pyseccomp.Arg(0, pyseccomp.EQ, family)
    made.add_rule(pyseccomp.ERRNO(errno.EAFNOSUPPORT), "socket", refused)
made.load()
os.execv(sys.argv[1], sys.argv[1:])
""",
)
"""The beginning of a command line that runs a program without internet sockets. The helper's unit does the same with
RestrictAddressFamilies=."""

FAMILIES = ("AF_INET", "AF_INET6")
"""Another program, such as a resolver, may use a port for only one of these families."""


@pytest.mark.covers("C-56")
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("kind", ["SOCK_DGRAM", "SOCK_STREAM"])
def test_a_taken_gossip_port_is_refused(prepared: Node, kind: str, family: str) -> None:
    """Gossip needs the port for UDP and for TCP."""
    occupy(prepared, kind, 7946, family)

    for command in (LAUNCHED, AGENT):
        assert refusal(prepared, *command) == (
            1,
            str(Fault.CLUSTER_PORT_TAKEN(address="0.0.0.0", port=7946, error="Address already in use")),
        )


@pytest.mark.covers("C-57")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_taken_wireguard_port_is_refused(prepared: Node, family: str) -> None:
    """wireguard-go itself would only log the error, and then receive no packets."""
    occupy(prepared, "SOCK_DGRAM", 51820, family)
    line = str(Fault.WIREGUARD_PORT_TAKEN(port=51820, error="Address already in use"))

    assert refusal(prepared, *LAUNCHED) == (1, line)
    start_wireguard(prepared)
    assert refusal(prepared, *HELPER) == (1, line)
    assert outcome(prepared, *WITHOUT_INTERNET_SOCKETS, *HELPER) == (1, line)


@pytest.mark.covers("C-37")
def test_a_port_below_1024_is_refused_because_the_agent_is_not_root(machine: Node) -> None:
    """The original runs as root, and can use such a port."""
    line = "cannot bind port 80: the agent is not root; set --cluster-port to 1024 or higher"
    assert refusal(machine, *LAUNCHED, "--cluster-port", "80") == (1, line)
    denied = str(Fault.CLUSTER_PORT_DENIED(address="0.0.0.0", port=80, error="Permission denied"))
    assert refusal(machine, *AGENT, "--cluster-port", "80") == (1, denied)


@pytest.mark.covers("C-54", "C-56")
@pytest.mark.parametrize("command", [LAUNCHED, AGENT])
def test_an_address_or_interface_that_does_not_exist_is_refused(machine: Node, command: tuple[str, ...]) -> None:
    """The start ends before wesher makes a link or a directory."""
    reason = "Cannot assign requested address"
    for setting in ("1", "0"):  # with keepalived, a machine can bind addresses that it does not have
        machine.run("sh", "-c", f"for f in /proc/sys/net/ipv[46]/ip_nonlocal_bind; do echo {setting} > $f; done")
        for address in ("192.0.2.77", "2001:db8::77"):
            refused = refusal(machine, *command, "--bind-addr", address)
            assert refused == (1, expect(Fault.NOT_OUR_ADDRESS, address=address, port=7946, error=reason))
    assert refusal(machine, *command, "--bind-iface", "nosuch0") == (
        1,
        "interface nosuch0 does not exist or has no address; choose another --bind-iface",
    )


@pytest.mark.covers("C-55")
@pytest.mark.hosts("plain", because="eth0 alone gives it a usable address")
def test_a_machine_without_a_usable_address_is_refused(prepared: Node) -> None:
    """It has only the loopback interface, with the address of a service, and docker's bridge."""
    prepared.run("ip", "address", "flush", "dev", "eth0")
    prepared.run("ip", "address", "add", "8.8.8.8/32", "dev", "lo")
    prepared.run("sh", "-ec", "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0")

    for command in (LAUNCHED, AGENT):
        assert refusal(prepared, *command) == (
            1,
            "this host has no address that other nodes could reach; connect it to a network, or set --bind-addr "
            "or --bind-iface",
        )


# --- this host's networks ---------------------------------------------------------------------------------------------


@pytest.mark.covers("C-69")
@pytest.mark.parametrize(
    ("network", "overlay_net", "line"),
    [
        (
            "10.4.4.1/16",
            "10.4.0.0/16",
            "the overlay net 10.4.0.0/16 is also a network of this host; choose a different --overlay-net",
        ),
    ],
)
def test_an_overlay_net_that_is_also_a_local_network_is_refused(
    prepared: Node, network: str, overlay_net: str, line: str
) -> None:
    """All packets for one of them would go to the other, or this node's own address would be ambiguous."""
    plug_in(prepared, network)

    assert refusal(prepared, *LAUNCHED, "--overlay-net", overlay_net) == (1, line)
    start_wireguard(prepared)
    assert refusal(prepared, *HELPER, "--overlay-net", overlay_net) == (1, line)


@pytest.mark.covers("C-69")
def test_a_node_uses_its_next_address_if_a_local_network_covers_the_first(node: Node, layout: Layout) -> None:
    """There is only a warning. The agent may have used a later address for long, and the helper cannot know that."""
    plug_in(node, "10.59.73.1/24")

    running = layout.start(node)

    until(lambda: status(node)["node"]["overlay_addr"] == str(derive(ip_network("10.0.0.0/8"), b"node1", 1)), 10, "up")
    assert "and this node cannot use its first address, 10.59.73.60" in running.stderr_text()


@pytest.mark.covers("C-69")
def test_a_local_network_inside_the_overlay_net_is_a_warning(node: Node, layout: Layout) -> None:
    """The original runs on such a host. wesher refuses members whose address is in the local network, and the warning
    says so."""
    plug_in(node, "10.1.2.1/24")

    running = layout.start(node)

    until(lambda: status(node), 10, "up")
    warnings = [line for line in running.stderr_text().splitlines() if "inside the overlay net" in line]
    assert len(warnings) == 1
    assert (
        "networks of this host lie inside the overlay net 10.0.0.0/8: 10.1.2.0/24; nodes with an address there"
        in warnings[0]
    )


@pytest.mark.parametrize("disabled", ["all", "default"])
def test_the_error_about_disabled_ipv6_has_the_command_that_enables_it(prepared: Node, disabled: str) -> None:
    """New links have the setting `default`. The setting `all` changes it too, but many machines have only set
    `default`."""
    prepared.run("sysctl", "-w", f"net.ipv6.conf.{disabled}.disable_ipv6=1")
    overlay = ("--overlay-net", "fd00:77::/32")

    code, line = refusal(prepared, *LAUNCHED, *overlay)
    assert (code, line) == (1, needs_ipv6("default"))
    prepared.run(*line.split("(")[1].split(")")[0].split())
    launched = start(prepared, *overlay)
    until(lambda: status(prepared), 10, "up")
    launched.signal(signal.SIGTERM)
    assert launched.wait(15) == 0


def test_the_error_about_a_link_without_ipv6_has_the_command_that_enables_it(prepared: Node) -> None:
    """wireguard-go's link exists before the helper starts, and keeps the setting with which it was made."""
    prepared.run("sysctl", "-w", "net.ipv6.conf.default.disable_ipv6=1")
    start_wireguard(prepared)
    overlay = ("--overlay-net", "fd00:77::/32")

    code, line = refusal(prepared, *HELPER, *overlay)
    assert (code, line) == (1, needs_ipv6(INTERFACE))
    prepared.run(*line.split("(")[1].split(")")[0].split())
    start_split(prepared, *overlay)
    until(lambda: status(prepared), 10, "up")


def needs_ipv6(link: str) -> str:
    """Return the error line. `link` is the part of the setting that has to change."""
    return (
        "the overlay net fd00:77::/32 needs IPv6, which is disabled on its interface; enable it (sysctl "
        f"net.ipv6.conf.{link}.disable_ipv6=0), or use an IPv4 --overlay-net"
    )


# --- WireGuard and its link -------------------------------------------------------------------------------------------


@pytest.mark.skipif(is_release(), reason="a release has its own wireguard-go")
def test_the_launcher_refuses_to_start_without_wireguard(prepared: Node) -> None:
    """The kernel has none, wireguard-go is missing, or it has no TUN device. Each error names a solution."""
    remove_kernel_wireguard(prepared)
    assert refusal(prepared, *LAUNCHED, "--wireguard", "kernel") == (1, expect(Fault.NO_KERNEL_WIREGUARD))
    prepared.run("mount", "--bind", "/dev/null", "/usr/bin/wireguard-go")
    assert refusal(prepared, *LAUNCHED) == (1, expect(Fault.NO_WIREGUARD_INSTALLED))
    prepared.run("umount", "/usr/bin/wireguard-go")
    prepared.run("mount", "-t", "tmpfs", "tmpfs", "/dev/net")
    assert refusal(prepared, *LAUNCHED) == (
        1,
        "/dev/net/tun cannot be opened (No such file or directory), but userspace WireGuard needs it; run: "
        "sudo modprobe tun, or pass the device to this container",
    )


def test_a_separate_helper_refuses_to_start_without_wireguard(prepared: Node) -> None:
    """It does not start wireguard-go itself, but its error has the command."""
    remove_kernel_wireguard(prepared)
    assert refusal(prepared, *HELPER, "--wireguard", "kernel") == (1, expect(Fault.NO_KERNEL_WIREGUARD))
    assert refusal(prepared, *HELPER, "--wireguard", "userspace") == (
        1,
        expect(Fault.NO_WIREGUARD_GO, interface=INTERFACE),
    )
    assert refusal(prepared, *HELPER) == (1, expect(Fault.NO_WIREGUARD, interface=INTERFACE))


@pytest.mark.covers("C-76")
@pytest.mark.parametrize("command", [LAUNCHED, HELPER])
def test_an_existing_interface_is_never_taken_over(prepared: Node, command: tuple[str, ...]) -> None:
    """The link stays, and the error has the command that removes it."""
    prepared.run("ip", "link", "add", INTERFACE, "type", "bridge")

    assert refusal(prepared, *command) == (1, expect(Fault.INTERFACE_EXISTS, name=INTERFACE))


def test_a_second_daemon_on_the_same_interface_is_refused(node: Node, layout: Layout) -> None:
    """The first daemon continues. Other ports and another runtime directory do not help the second."""
    layout.start(node)
    until(lambda: status(node), 10, "up")
    running = public_key(node)
    another = ("--wireguard-port", "51821", "--cluster-port", "7947")

    assert refusal(node, *LAUNCHED, *another) == (
        1,
        f"wesher is already running on interface {INTERFACE} (/run/wesher/{INTERFACE}.sock answers); "
        "stop it, or choose another --interface",
    )
    assert refusal(node, *LAUNCHED, *another, "--runtime-dir", "/run/other") == (
        1,
        expect(Fault.INTERFACE_EXISTS, name=INTERFACE),
    )
    assert running == public_key(node) == status(node)["node"]["public_key"]


def test_a_second_agent_or_helper_is_refused(node: Node) -> None:
    """In the split layout, each of them finds the running process of its own kind."""
    start_split(node)
    until(lambda: status(node), 10, "up")
    running = public_key(node)

    assert refusal(node, *AGENT, "--cluster-port", "7947") == (
        1,
        f"wesher is already running on interface {INTERFACE} (/run/wesher/{INTERFACE}.sock answers); "
        "stop it, or choose another --interface",
    )
    assert refusal(node, *HELPER) == (
        1,
        f"another helper listens on {helper_socket()}; stop it, or choose another --listen and --interface",
    )
    assert running == public_key(node) == status(node)["node"]["public_key"]


# --- files and directories --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [LAUNCHED, AGENT])
def test_a_key_file_that_cannot_be_read_is_refused(machine: Node, command: tuple[str, ...]) -> None:
    """The line has the kernel's reason."""
    for path, reason in (("/run/nokey", "No such file or directory"), ("/run", "Is a directory")):
        found = refusal(machine, *command, "--cluster-key-file", path)
        assert found == (1, f"cluster key file {path} cannot be read: {reason}")


def stopped_once(node: Node, layout: Layout) -> None:
    """Start wesher and stop it, so that the node has its files. Its address stays blocked, as for a restart, because
    even a refused start blocks the recorded addresses again."""
    running = layout.start(node)
    until(lambda: status(node) and overlay_addresses(node), 10, "up")
    running.signal(signal.SIGUSR2)
    assert running.wait(15) == 0


@pytest.mark.covers("C-70")
def test_a_state_file_without_valid_content_never_leads_to_a_new_cluster(node: Node, layout: Layout) -> None:
    """Without a given key, the start is refused, and the file stays as it is."""
    stopped_once(node, layout)
    node.write(STATE_FILE, b'{"ClusterKey": "AAAA"')

    if layout.name == "launched":
        found = refusal(node, *LAUNCHED)
    else:
        start_helper(node)
        found = refusal(node, *AGENT)

    assert found[0] == 1
    assert found[1].startswith(f"state file {STATE_FILE}: not JSON: ")
    assert found[1].endswith("; run `sudo wesher join`, or pass --cluster-key, or --init to start a new mesh")


def test_a_node_with_a_given_key_keeps_a_copy_of_a_broken_state_file(node: Node) -> None:
    """Nothing is lost, and the node starts."""
    node.run("mkdir", "-m", "700", "/var/lib/wesher")
    node.write(STATE_FILE, b"rubbish")

    start(node)
    until(lambda: status(node), 10, "up")

    assert node.read(f"{STATE_FILE}.old-1") == b"rubbish"
    assert json.loads(node.read(STATE_FILE))["ClusterKey"] == CLUSTER_KEY_TEXT


def test_a_directory_with_files_of_other_programs_is_not_given_to_the_agent(node: Node) -> None:
    """A typing error in --state-dir must not give /etc to the agent."""
    owner = (node.inside.root / "etc").stat().st_uid

    code, line = refusal(node, *LAUNCHED, "--state-dir", "/etc")

    assert code == 1
    assert line.startswith("directory /etc belongs to uid 0 and may hold other programs' files")
    assert (node.inside.root / "etc").stat().st_uid == owner


@pytest.mark.covers("T-35")
def test_a_file_of_root_in_the_agents_directory_keeps_its_owner(node: Node) -> None:
    """An attacker who controlled an earlier agent may have linked the file there."""
    node.run("mkdir", "-m", "700", "/var/lib/wesher")
    node.run("chown", f"{AGENT_UID}:{AGENT_UID}", "/var/lib/wesher")
    node.write(STATE_FILE, b"{}")

    code, line = refusal(node, *LAUNCHED)

    assert code == 1
    assert line.startswith(f"state file {STATE_FILE} belongs to uid 0; move it away")


def test_the_state_of_a_wesher_that_ran_as_root_is_taken_over(node: Node) -> None:
    """Directory and file get the agent as their owner, and the key stays."""
    node.run("mkdir", "-m", "700", "/var/lib/wesher")
    node.write(STATE_FILE, f'{{"ClusterKey": "{CLUSTER_KEY_TEXT}", "Nodes": null}}'.encode())

    node.start("--user", USERS)
    until(lambda: status(node), 10, "up")

    assert node.wesher("key", "show").stdout.strip() == CLUSTER_KEY_TEXT
    assert (node.inside.root / STATE_FILE.lstrip("/")).stat().st_uid == AGENT_UID


# --- the helper's socket in the split layout --------------------------------------------------------------------------


def test_an_agent_that_finds_no_helper_makes_no_files(node: Node) -> None:
    """This is also true for a start by root, which could make directories first."""
    found = refusal(node, *LAUNCHED, "--helper-socket", helper_socket())

    assert found == (
        1,
        f"no helper answers on {helper_socket()}: No such file or directory; start wesher-privhelper, or correct the "
        "path",
    )


def test_the_error_for_an_unused_socket_differs_from_that_for_a_missing_one(prepared: Node) -> None:
    """The file of the socket exists, but no helper listens there any more."""
    make = f"import os, socket; socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET).bind('{helper_socket()}')"
    prepared.run("python3", "-c", f"{make}; os.chown('{helper_socket()}', {AGENT_UID}, 0)")

    assert refusal(prepared, *AGENT) == (
        1,
        f"no helper answers on {helper_socket()}: Connection refused; start wesher-privhelper, or correct the path",
    )


def test_a_helper_does_not_make_the_directory_for_its_socket(prepared: Node) -> None:
    """The administrator or the service manager makes it."""
    start_wireguard(prepared)

    assert refusal(prepared, HELPER[0], "--user", USERS, "--listen", "/run/none/helper.sock") == (
        1,
        "cannot listen on /run/none/helper.sock: No such file or directory; it needs a writable directory",
    )
