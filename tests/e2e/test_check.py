"""`wesher check` on whole machines. Each error is the line with which a start would end. A good host has no error.

A check changes neither the machine nor a running wesher.
"""

from __future__ import annotations

import json
import signal
from collections.abc import Callable

import pytest

from tests.e2e.checks import WESHER, check, last_words
from tests.e2e.refusals import occupy, plug_in
from tests.lab import Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.faults import expect
from tests.lab.installation import has_faulty_wireguard_go, is_release, remove_kernel_wireguard
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY_TEXT,
    HELPER_UID,
    INTERFACE,
    KEY_FILE,
    USERS,
    public_key,
    start,
    status,
)
from tests.lab.split_layout import PREPARE, as_user, helper_socket, start_agent, start_split
from tests.lab.turns import on_ipv4
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

STATE_FILE = "/var/lib/wesher/wgoverlay.json"
SOMEBODY = 61003


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


@on_ipv4
@pytest.mark.smoke
def test_a_check_of_a_good_host_has_only_good_lines(node: Node) -> None:
    """A start then gives the node the overlay address that the check has named."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())

    checked = check(node, "--user", USERS, "--cluster-key-file", KEY_FILE)

    assert (checked.code, checked.of("warning"), checked.of("error")) == (0, {}, {})
    good = checked.of("ok")
    assert good["users"] == f"the agent is uid {AGENT_UID}, the helper {HELPER_UID}"
    assert good["address"].startswith(f"0.0.0.0 is bound, {node.address} is advertised (")
    if not has_faulty_wireguard_go():
        assert good["wireguard"].startswith("wireguard-go 0." if node.backend == USERSPACE else "in the kernel")
        lines = node.wesher("check", "--user", USERS, "--cluster-key-file", KEY_FILE).stdout.splitlines()
        assert [line.split()[0] for line in lines] == ["ok"] * len(good)
    start(node)
    until(lambda: status(node), 10, "up")
    assert good["overlay"] == f"node1 is {status(node)['node']['overlay_addr']} in 10.0.0.0/8"


# --- errors that would end a start


def nothing(_: Node) -> None:
    """Leave the machine as it is."""


def without_ipv6(node: Node) -> None:
    """Disable IPv6, as an administrator does."""
    for which in ("all", "default"):
        node.run("sh", "-c", f"echo 1 > /proc/sys/net/ipv6/conf/{which}/disable_ipv6")


def rubbish(node: Node) -> None:
    """Write a state file without valid content."""
    node.run("mkdir", "-m", "700", "/var/lib/wesher")
    node.write(STATE_FILE, b"rubbish")


def read_only(node: Node) -> None:
    """Make a read-only state directory. Its owner cannot be changed."""
    node.run("mkdir", "/var/lib/wesher")
    node.run("mount", "-t", "tmpfs", "-o", "ro,mode=0755", "tmpfs", "/var/lib/wesher")


def in_the_sockets_place(node: Node) -> None:
    """Make a directory where the control socket belongs. An attacker who controls the agent can do this if there is no
    sandbox."""
    node.run("install", "-d", "-o", str(AGENT_UID), "/run/wesher", "/run/wesher/wgoverlay.sock")


@on_ipv4
@pytest.mark.backend(USERSPACE)
@pytest.mark.parametrize(
    ("spoil", "arguments", "what"),
    [
        (nothing, ("--user", "nobody-such:61002"), "users"),
        (nothing, ("--user", "61001:61001"), "users"),
        (nothing, ("--bind-iface", "none0"), "address"),
        (nothing, ("--bind-addr", "192.0.2.77"), "gossip port"),
        (nothing, ("--cluster-port", "1023"), "gossip port"),
        (lambda node: occupy(node, "SOCK_DGRAM", 7946), (), "gossip port"),
        (lambda node: occupy(node, "SOCK_STREAM", 7946), (), "gossip port"),
        (lambda node: occupy(node, "SOCK_DGRAM", 51820), (), "wireguard port"),
        (remove_kernel_wireguard, ("--wireguard", "kernel"), "wireguard"),
        pytest.param(
            lambda node: node.run("mount", "--bind", "/dev/null", "/usr/bin/wireguard-go"),
            (),
            "wireguard",
            marks=pytest.mark.skipif(is_release(), reason="a release has its own wireguard-go"),
        ),
        (lambda node: node.run("mount", "-t", "tmpfs", "tmpfs", "/dev/net"), (), "wireguard"),
        (lambda node: node.run("ip", "link", "add", INTERFACE, "type", "bridge"), (), "interface"),
        (lambda node: plug_in(node, "10.4.4.1/16"), ("--overlay-net", "10.4.0.0/16"), "overlay"),
        (without_ipv6, ("--overlay-net", "fd00:77::/32"), "overlay"),
        (nothing, ("--state-dir", "/etc"), "state directory"),
        (lambda node: node.run("install", "-d", "-o", "61003", "/var/lib/wesher"), (), "state directory"),
        (read_only, ("--cluster-key-file", KEY_FILE), "state directory"),
        (nothing, ("--runtime-dir", "/etc/hosts"), "runtime directory"),
        (in_the_sockets_place, (), "runtime directory"),
        (rubbish, (), "state file"),
        (nothing, ("--cluster-key-file", "/run/none"), "cluster key"),
        (nothing, ("--helper-socket", "/run/none.sock"), "helper socket"),
    ],
)
def test_each_error_of_a_check_is_the_line_with_which_a_start_ends(
    node: Node, spoil: Callable[[Node], object], arguments: tuple[str, ...], what: str
) -> None:
    """Each case has one fault. The check has one error for it, and a start ends with the same line."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    spoil(node)
    users = () if "--user" in arguments else ("--user", USERS)

    checked = check(node, *users, *arguments)

    assert (checked.code, list(checked.of("error"))) == (4, [what])
    assert last_words(node.start(*users, *arguments)) == (1, checked.of("error")[what])


def test_a_state_file_that_cannot_be_written_is_an_error_if_the_key_is_new(node: Node) -> None:
    """The new key would be lost. If the operator gives a key, it is only a warning."""
    node.run("mkdir", "/var/lib/wesher")
    options = f"ro,mode=0700,uid={AGENT_UID},gid={AGENT_UID}"
    node.run("mount", "-t", "tmpfs", "-o", options, "tmpfs", "/var/lib/wesher")
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())

    assert list(check(node, "--user", USERS).of("error")) == ["state file"]
    checked = check(node, "--user", USERS, "--cluster-key-file", KEY_FILE)
    assert (checked.code, list(checked.of("warning"))) == (0, ["state file"])
    assert last_words(node.start("--user", USERS))[0] == 1


def test_a_local_network_that_covers_the_first_address_is_a_warning(node: Node) -> None:
    """A start uses the next of the node's sixteen addresses, and logs the same warning."""
    plug_in(node, "10.59.73.1/24")
    checked = check(node, "--user", USERS)
    assert (checked.code, set(checked.of("warning"))) == (0, {"overlay"})
    assert "10.59.73.0/24; nodes with" in checked.of("warning")["overlay"]
    assert "this node cannot use its first address, 10.59.73.60" in checked.of("warning")["overlay"]


def test_a_fault_that_does_not_prevent_a_start_is_a_warning(node: Node) -> None:
    """A start logs the same faults, and continues."""
    plug_in(node, "10.1.2.1/24")

    checked = check(node, "--user", USERS, "--hosts-file", "/none", env={"WESHER_JION": "node2"})

    assert checked.code == 0
    assert set(checked.of("warning")) == {"environment", "overlay", "hosts file"}
    assert "inside the overlay net 10.0.0.0/8: 10.1.2.0/24; nodes with" in checked.of("warning")["overlay"]


def test_wrong_usage_gives_one_line(node: Node) -> None:
    """The exit status is 2, and nothing is checked."""
    done = node.wesher("check", "--mtu", "1", check=False)

    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)


# --- users that run a check


def test_any_user_can_check_a_start_by_root(node: Node) -> None:
    """There is a warning for each thing that the user may not see. A fault that the user can see is still an error."""
    start(node)
    until(lambda: status(node), 10, "up")
    node.daemons[0].signal(signal.SIGTERM)
    assert node.daemons[0].wait(15) == 0
    options = ("--user", USERS, "--cluster-key-file", KEY_FILE)

    checked = check(node, *options, by=as_user(SOMEBODY))

    assert (checked.code, checked.of("error")) == (0, {})
    warnings = checked.of("warning")
    assert set(warnings) >= {"privilege", "hosts file", "state directory", "cluster key"}
    assert all(f"uid {SOMEBODY}" in text and "use sudo" in text for text in warnings.values())
    node.run("ip", "link", "add", INTERFACE, "type", "bridge")
    assert list(check(node, *options, by=as_user(SOMEBODY)).of("error")) == ["interface"]


def test_a_user_with_the_capability_can_check_a_start_without_root(node: Node) -> None:
    """The user has CAP_NET_ADMIN, and the state and runtime directories."""
    node.run("sh", "-c", PREPARE)
    node.run("install", "-d", "-o", str(HELPER_UID), "/run/mine")
    options = ("--state-dir", "/run/mine/state", "--runtime-dir", "/run/mine/run")
    by = as_user(HELPER_UID, "net_admin")

    checked = check(node, *options, by=by)

    assert (checked.code, checked.of("error"), set(checked.of("warning"))) == (0, {}, {"hosts file"})
    assert checked.of("ok")["users"] == f"the agent is uid {HELPER_UID}, the helper {HELPER_UID}"
    daemon = node.start_program(*by, WESHER, *options)
    until(lambda: status_in(node, "/run/mine/run"), 10, "it starts")
    assert checked.of("warning")["hosts file"] in daemon.stderr_text()
    lacking = check(node, by=as_user(SOMEBODY, "net_admin"))
    assert (lacking.code, set(lacking.of("error")) >= {"wireguard"}) == (4, True)


def status_in(node: Node, runtime_dir: str) -> object:
    """Return the answer of the daemon whose control socket is in `runtime_dir`."""
    return json.loads(node.wesher("status", "--json", "--runtime-dir", runtime_dir).stdout)


# --- a check while wesher runs


def test_a_check_reports_a_running_daemon_and_does_not_disturb_it(node: Node) -> None:
    """Its ports and its link are no errors, because a new start would use them. They are errors for another
    interface."""
    daemon = start(node)
    until(lambda: node.read(STATE_FILE) and status(node), 10, "up")
    key = public_key(node)
    options = ("--user", USERS, "--cluster-key-file", KEY_FILE)

    checked = check(node, *options)

    assert (checked.code, checked.of("warning"), checked.of("error")) == (0, {}, {})
    good = checked.of("ok")
    assert good["daemon"].startswith(
        f"wesher is running on interface {INTERFACE} (/run/wesher/{INTERFACE}.sock answers); "
    )
    assert good["gossip port"] == good["wireguard port"] == "in use, probably by the running wesher"
    another = check(node, *options, "--interface", "wg7")
    assert set(another.of("error")) == {"gossip port", "wireguard port"}
    ordinary = check(node, *options, by=as_user(SOMEBODY))
    assert (ordinary.code, ordinary.of("error")) == (0, {})
    assert set(ordinary.of("warning")) >= {"daemon", "gossip port", "wireguard port", "interface"}
    assert (daemon.alive(), daemon.stderr_text(), public_key(node)) == (True, "", key)
    assert status(node)["node"]["public_key"] == key


def test_a_check_does_not_disturb_a_helper_that_waits_for_its_agent(node: Node) -> None:
    """The check does not connect to the helper, because a connection would begin a session. So the next agent finds its
    tunnels."""
    split = start_split(node)
    until(lambda: status(node), 10, "up")
    key = public_key(node)
    split.agent.signal(signal.SIGKILL)
    split.agent.wait(5)
    until(split.helper.stderr_text, 5, "the helper has logged that its agent is gone")
    said = split.helper.stderr_text()

    checked = check(node, "--helper-socket", helper_socket(), by=as_user(AGENT_UID))

    assert (checked.code, checked.of("warning"), checked.of("error")) == (0, {}, {})
    assert "helper socket" in check(node, "--helper-socket", helper_socket(), by=as_user(SOMEBODY)).of("error")
    assert (split.helper.alive(), split.helper.stderr_text(), public_key(node)) == (True, said, key)
    start_agent(node)
    until(lambda: status(node)["node"]["public_key"] == key, 10, "the next agent takes over")


@pytest.mark.hosts("plain", because="where a machine has several addresses, a check can show the daemon a better one")
def test_a_check_tries_the_contacts_and_does_not_disturb_them(lab: Lab) -> None:
    """A contact with a daemon is good. There is a warning for a machine without a daemon, and for an unknown name."""
    first, second, third = lab.nodes
    daemon = start(first)
    until(lambda: status(first), 10, "up")
    second.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    contacts = ",".join((first.address, third.address, "nobody.invalid", second.address))

    checked = check(second, "--user", USERS, "--cluster-key-file", KEY_FILE, "--join", contacts)

    assert checked.code == 0
    answers, silent, unknown, own = checked.findings["join"]
    assert answers == (
        "ok",
        f"{first.address} responds at {first.address}:7946 over TCP and UDP, and can reach this node in return",
    )
    assert silent[0] == "warning"
    assert silent[1] == f"{third.address}: " + expect(Fault.NOT_RUNNING, endpoint=f"{third.address}:7946")
    assert unknown[0] == "warning"
    assert unknown[1] in ["nobody.invalid: " + expect(fault) for fault in (Fault.UNRESOLVED, Fault.NO_NAME_SERVER)]
    assert own == ("ok", f"{second.address} is this node itself, and is skipped")
    assert (daemon.alive(), daemon.stderr_text(), status(first)["mesh"]["size"]) == (True, "", 1)
