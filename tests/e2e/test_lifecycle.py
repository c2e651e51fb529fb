"""Events in the life of a node: changes by other programs, failed members, signals at any time, starts by an ordinary
user, and messages to a service manager."""

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from ipaddress import ip_interface, ip_network
from pathlib import Path

import pytest

from tests.lab import Daemon, Lab, Node, bound, children, command_line, until, wesher_command
from tests.lab.faults import expect_cause
from tests.lab.layouts import Layout, Running
from tests.lab.mesh import (
    CLUSTER_KEY_TEXT,
    INTERFACE,
    KEY_FILE,
    USERS,
    await_mesh,
    complaints,
    has_nothing_left,
    has_only_a_bare_link,
    held_names,
    join_up,
    managed_names,
    overlay_addresses,
    overlay_routes,
    peer_keys,
    public_key,
    start,
    start_mesh,
    states,
    status,
)
from tests.lab.split_layout import PREPARE, as_user, start_agent, start_helper, start_split, start_wireguard
from tests.lab.turns import in_turn
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root

NOBODY = "192.168.77.99"
A_KEY = "hHN1eyqnHkGOOLQZrnQk1wBd1Bp9cvKnqQqpZ9uJ0Gs="
ORDINARY_UID = 61003
LISTENER = (Path(__file__).parent / "service_manager.py").read_text()
NOTIFY_SOCKET = "/run/notify.sock"

State = tuple[object, ...]


# --- changes by other programs ----------------------------------------------------------------------------------------


def in_force(node: Node) -> State:
    """Return the state of the overlay on this host."""
    (link,) = json.loads(node.run("ip", "-json", "link", "show", "dev", INTERFACE).stdout)
    return (
        *(link["mtu"], "UP" in link["flags"], link.get("ifalias")),
        *(overlay_addresses(node), overlay_routes(node)),
        *(public_key(node), peer_keys(node), node.run("wg", "show", INTERFACE, "allowed-ips").stdout),
    )


@pytest.fixture
def pair(layout: Layout, make_lab: Callable[[int], Lab]) -> tuple[Node, Running, Node]:
    """Return a node, its running wesher, and the other node of its mesh."""
    first, second = make_lab(2).nodes
    running, _ = join_up(layout.start, [first, second])
    return first, running, second


@pytest.mark.smoke
def test_the_helper_repairs_link_address_and_routes_after_changes_by_other_programs(
    pair: tuple[Node, Running, Node],
) -> None:
    """It does so at once, because the kernel reports such changes. The log names them, and the nodes reach each other
    again."""
    node, running, other = pair
    before = in_force(node)
    (address,) = overlay_addresses(node)
    (route,) = overlay_routes(node)
    assert not repaired(running)

    # `ip route flush` repeats until no route is left, so it could also delete the one that the helper has restored.
    node.run("ip", "route", "del", route, "dev", INTERFACE)
    until(lambda: repaired(running), 5, "the log says that something was wrong")
    assert repaired(running) == {"routes"}
    assert before == in_force(node)
    until(lambda: node.ping(other.name) and other.ping(node.name), 5, "both ping each other by name")

    # Several changes follow. The pause between two repairs grows each time.
    node.run("ip", "address", "del", f"{address}/32", "dev", INTERFACE)
    node.run("ip", "link", "set", "dev", INTERFACE, "alias", "mine")
    node.run("ip", "link", "set", "dev", INTERFACE, "mtu", "1300")
    node.run("ip", "link", "set", "dev", INTERFACE, "down")
    until(lambda: before == in_force(node), 5, "all is put right")
    until(lambda: repaired(running) == {"routes", "address", "alias", "MTU", "link down"}, 1, "the log says what")
    until(lambda: node.ping(other.name) and other.ping(node.name), 5, "both ping each other by name")


def repaired(running: Running) -> set[str]:
    """Return the things that the helper has repaired, from the log."""
    lines = [line.partition("repaired: ")[2] for line in running.stderr_text().splitlines()]
    return {what for line in lines if line for what in line.split(", ")}


def test_the_helper_repairs_peers_within_half_a_minute_after_changes_by_other_programs(lab: Lab) -> None:
    """WireGuard reports no changes, so the helper reads the peers regularly. A removed peer returns, and an added peer
    disappears."""
    node, other, _ = lab.nodes
    running = start_mesh(lab.nodes)[0]
    before = in_force(node)
    assert A_KEY not in peer_keys(node)

    node.run("wg", "set", INTERFACE, "peer", public_key(other), "remove")
    node.run("wg", "set", INTERFACE, "peer", A_KEY, "allowed-ips", "10.1.2.3/32")

    until(lambda: before == in_force(node), 31, "both are put right")
    until(lambda: repaired(running) == {"peers"}, 1, "the log names the repair")
    until(lambda: node.ping(other.name), 5, "it pings the other again")


def list_refused_peers(node: Node) -> list[tuple[str, str | None]]:
    """Return the name of each member that the node refuses, and the reason why it is not a peer."""
    return [(entry["name"], entry["peer_reason"]) for entry in status(node)["refused"]]


@pytest.mark.covers("T-06")
def test_a_new_local_network_withdraws_the_peers_whose_addresses_it_covers(pair: tuple[Node, Running, Node]) -> None:
    """Otherwise wesher's route would take an address of that network. `status` has the reason. The peer returns when
    the network is gone."""
    node, running, other = pair
    address = managed_names(node)[other.name]
    network = str(ip_interface(f"{address}/24").network)

    def is_withdrawn() -> bool:
        return not peer_keys(node) and not overlay_routes(node)

    node.run("ip", "route", "add", network, "dev", "eth0", "proto", "static")

    until(is_withdrawn, 10, "the peer is withdrawn")
    until(lambda: not managed_names(node), 1, "and its hosts line")
    reason = expect_cause(Fault.PEER_LOCAL_NETWORK)
    until(lambda: list_refused_peers(node) == [(other.name, reason)], 5, "why")
    until(lambda: reason.is_in(running.stderr_text()), 1, "the log names the reason")
    assert states(node) == {other.name: "alive"}

    node.run("ip", "route", "del", network, "dev", "eth0")

    until(lambda: managed_names(node) == {other.name: address}, 10, "the peer is back")
    until(lambda: node.ping(other.name), 5, "and answers")
    assert status(node)["refused"] == []


@pytest.mark.covers("T-17")
@pytest.mark.hosts("plain", because="it compares links in detail, and bridges have timers")
@pytest.mark.parametrize("kind", ["bridge", "tun"])
def test_a_separate_helper_never_takes_over_an_existing_interface(make_lab: Callable[[int], Lab], kind: str) -> None:
    """The interface is of another kind, or a TUN without a wireguard-go. test_refusals.py has the same for the
    launcher."""
    node = make_lab(1).nodes[0]
    node.run("sh", "-c", PREPARE)
    make = ("tuntap", "add", INTERFACE, "mode", "tun") if kind == "tun" else ("link", "add", INTERFACE, "type", kind)
    node.run("ip", *make)
    before = node.run("ip", "-o", "-details", "link").stdout

    helper = start_helper(node)

    assert helper.wait(10) == 1
    (line,) = helper.stderr_text().splitlines()
    assert line.startswith("wesher: error: ")
    assert f"ip link del dev {INTERFACE}" in line
    assert before == node.run("ip", "-o", "-details", "link").stdout


# --- failed members ---------------------------------------------------------------------------------------------------


@pytest.mark.covers("C-74")
def test_the_tunnel_of_a_failed_member_is_retained_for_the_given_time(make_lab: Callable[[int], Lab]) -> None:
    """`status` shows the failure at once. Peer and route stay for --retain-failed. With 0, they go at once."""
    patient, hasty, victim = nodes = make_lab(3).nodes
    retained = int(bound(5))
    start(patient, "--retain-failed", str(retained))
    start(hasty, "--join", patient.address, "--retain-failed", "0")
    running = start(victim, "--join", patient.address)
    await_mesh(nodes)
    key, address = public_key(victim), managed_names(patient)[victim.name]

    running.kill()

    until(lambda: states(patient)[victim.name] == "failed", 20, "it counts as failed")
    until(lambda: key not in peer_keys(hasty), 3, "the node that retains nothing drops it")
    until(lambda: victim.name in held_names(hasty), 1, "and holds its name")
    assert key in peer_keys(patient)
    assert address in overlay_routes(patient)
    assert managed_names(patient)[victim.name] == address
    until(lambda: key not in peer_keys(patient), 8, f"the node that retains it for {retained} s drops it later")
    until(lambda: victim.name in held_names(patient), 1, "and holds its name")
    assert states(patient)[victim.name] == "failed"


def test_a_failed_member_that_returns_replaces_its_retained_peer(make_lab: Callable[[int], Lab]) -> None:
    """It has a new key, which is used at once."""
    first, second = nodes = make_lab(2).nodes
    start(first)
    running = start_split(second, "--join", first.address)
    await_mesh(nodes)
    old = public_key(second)
    running.kill()
    until(lambda: states(first)[second.name] == "failed", 20, "it counts as failed")
    assert peer_keys(first) == {old}

    start_split(second)

    until(lambda: states(first)[second.name] == "alive", 10, "it is alive again")
    until(lambda: peer_keys(first) == {public_key(second)}, 2, "with its new key alone")
    await_mesh(nodes)


# --- signals ----------------------------------------------------------------------------------------------------------


def main_is(daemon: Daemon, word: str) -> bool:
    """Return whether the main process already has `word` in its command line."""
    return word in command_line(daemon.pid)


def has_child(daemon: Daemon, word: str) -> bool:
    """Return whether the main process has a child with `word` in its command line."""
    return any(word in argv for argv in children(daemon.pid).values())


STAGES: dict[str, Callable[[Node, Daemon], object]] = {
    "started": lambda node, daemon: main_is(daemon, "--user"),
    "its log process runs": lambda node, daemon: has_child(daemon, "-v"),
    "the link is made": lambda node, daemon: INTERFACE in node.links(),
    "the agent is started": lambda node, daemon: has_child(daemon, "wesher.agent"),
    "the helper is started": lambda node, daemon: has_child(daemon, "privhelper"),
    "it has become the warden": lambda node, daemon: main_is(daemon, "wesher.warden"),
    "the control socket is made": lambda node, daemon: (node.inside.root / "run/wesher/wgoverlay.sock").exists(),
    "the address is set": lambda node, daemon: overlay_addresses(node),
    "it joins somebody who is not there": lambda node, daemon: "could not join" in daemon.stderr_text(),
}


@pytest.fixture(scope="module")
def bench() -> Iterator[Node]:
    """Return one machine for many starts. Each start must leave it as it was."""
    with Lab(1, in_turn(__name__)) as lab:
        yield lab.nodes[0]


@pytest.mark.parametrize(
    ("stage", "number"),
    [*((stage, signal.SIGTERM) for stage in STAGES), ("started", signal.SIGINT), ("the link is made", signal.SIGINT)],
)
def test_a_signal_at_any_stage_of_a_start_leaves_no_trace(bench: Node, stage: str, number: int) -> None:
    """While Python starts, wesher does not decide how the process ends. Then the signal itself may end it. When the
    process has become the warden, its exit status must be 0."""
    before = bench.hosts()
    daemon = start(bench, "--join", NOBODY)
    until(lambda: STAGES[stage](bench, daemon), 10, stage)
    is_warden = main_is(daemon, "wesher.warden")

    daemon.signal(number)

    code = daemon.wait(12)
    until(lambda: has_nothing_left(bench), 1, "nothing is left")
    until(lambda: not bench.inside.processes(), 2, "no process is left")
    assert before == bench.hosts()
    if stage != "started":
        assert code in ((0,) if is_warden else (0, -number, 130)), daemon.stderr_text()
        assert "Traceback" not in daemon.stderr_text()


def test_a_start_that_fails_after_the_agent_has_started_leaves_no_trace(make_lab: Callable[[int], Lab]) -> None:
    """The agent starts before the tunnel is made. Here a file is in the place of wireguard-go's directory."""
    (node,) = make_lab(1).nodes
    node.write("/run/wireguard", b"")
    daemon = start(node, "--wireguard", "userspace")
    assert daemon.wait(bound(20)) == 1
    assert daemon.stderr_text() == "wesher: error: cannot start: File exists\n"
    until(lambda: not node.inside.processes(), 5, "no process is left")
    assert "wgoverlay" not in node.links()


def test_more_signals_do_not_disturb_a_leave(pair: tuple[Node, Running, Node], layout: Layout) -> None:
    """An operator may press Ctrl-C five times. The node still leaves the mesh properly."""
    node, running, other = pair

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        with suppress(ProcessLookupError):  # the node has already left
            running.signal(number)

    assert running.wait(10) == 0
    until(lambda: states(other) == {node.name: "left"}, 2, "the other node knows that it has left")
    assert layout.leaves_no_trace(node, but_held={other.name})


def test_sigterm_to_the_agent_ends_the_whole_node_in_the_launched_layout(make_lab: Callable[[int], Lab]) -> None:
    """No other agent can follow for this helper. So the node leaves the mesh, and all processes end."""
    first, second = nodes = make_lab(2).nodes
    running = start_mesh(nodes)[0]

    os.kill(running.agent_pid, signal.SIGTERM)

    assert running.wait(10) == 0
    assert has_nothing_left(first, but_held={second.name})
    until(lambda: states(second) == {first.name: "left"}, 2, "the other node knows that it has left")


def test_sighup_does_not_end_agent_or_helper(pair: tuple[Node, Running, Node]) -> None:
    """SIGHUP means a reload. The log says which options need a restart."""
    node, running, other = pair
    key = public_key(node)

    running.signal(signal.SIGHUP)

    until(lambda: "changed options need a restart" in running.stderr_text(), 5, "the log has the message")
    os.kill(running.agent_pid, signal.SIGHUP)
    until(lambda: running.stderr_text().count("changed options need a restart") == 2, 5, "the log has it twice")
    assert running.alive()
    assert key == public_key(node)
    until(lambda: node.ping(other.name), 5, "the tunnel works")


def test_a_contact_that_does_not_answer_does_not_delay_a_stop(make_lab: Callable[[int], Lab]) -> None:
    """In the split layout, this is true for a stop of the agent alone, and for a stop of both."""
    node = make_lab(1).nodes[0]
    split = start_split(node, "--join", NOBODY)
    until(lambda: "could not join" in split.agent.stderr_text(), 15, "it cannot join")
    key = public_key(node)

    split.agent.signal(signal.SIGTERM)
    assert split.agent.wait(10) == 0
    assert key == public_key(node)
    split.agent = start_agent(node, "--join", NOBODY)
    until(lambda: "could not join" in split.agent.stderr_text(), 15, "another cannot join")
    split.signal(signal.SIGTERM)

    assert (split.agent.wait(10), split.helper.wait(10)) == (0, 0)
    assert has_only_a_bare_link(node)


def test_a_helper_without_an_agent_ends_at_once(make_lab: Callable[[int], Lab]) -> None:
    """No agent has to leave the mesh first. The helper removes everything that it has set up."""
    node = make_lab(1).nodes[0]
    start_wireguard(node)
    helper = start_helper(node)
    assert public_key(node) != "(none)"

    helper.signal(signal.SIGTERM)

    assert helper.wait(5) == 0
    assert has_only_a_bare_link(node)
    assert helper.stderr_text() == ""


@pytest.mark.covers("T-24")
def test_an_agent_that_hangs_delays_a_stop_by_ten_seconds(make_lab: Callable[[int], Lab]) -> None:
    """Then the helper removes everything without the agent. The exit status is 1, because the agent has sent no BYE."""
    first, second = make_lab(2).nodes
    running = start_mesh([first, second])[0]
    os.kill(running.agent_pid, signal.SIGSTOP)

    running.signal(signal.SIGTERM)

    assert running.wait(20) == 1
    assert "the agent did not stop within 10 s" in running.stderr_text()
    assert has_nothing_left(first, but_held={second.name})


# --- starts by an ordinary user, or without a hosts file --------------------------------------------------------------


@pytest.mark.covers("C-78")
def test_an_ordinary_user_with_one_capability_can_run_wesher(make_lab: Callable[[int], Lab]) -> None:
    """Only the hosts file is not changed, and one warning says so. docs/reference/installation.md has the command."""
    first, second = make_lab(2).nodes
    start(second)
    until(lambda: status(second), 10, "the other one is up")
    first.run("sh", "-c", PREPARE.partition("install")[0])
    first.run("install", "-d", "-o", str(ORDINARY_UID), "/var/lib/keys", "/var/lib/mine", "/run/mine", "/run/wireguard")
    first.run("install", "-d", "-o", str(ORDINARY_UID), "/run/wesher-priv")
    first.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    first.run("chown", str(ORDINARY_UID), KEY_FILE)
    before = first.hosts()

    daemon = first.start_program(
        *as_user(ORDINARY_UID, "net_admin"),
        *(wesher_command(), "--cluster-key-file", KEY_FILE, "--join", second.address),
        *("--key-dir", "/var/lib/keys", "--state-dir", "/var/lib/mine", "--runtime-dir", "/run/mine"),
    )

    until(lambda: managed_names(second), 10, "it is in the mesh")
    there, here = managed_names(second)[first.name], derive(ip_network("10.0.0.0/8"), second.name.encode(), 0)
    until(lambda: first.ping(str(here)) and second.ping(there), 5, "both ping each other")
    (line,) = complaints(daemon.stderr_text())
    assert line.startswith("wesher: warning: /etc/hosts cannot be opened (Permission denied)")
    for pid, argv in {daemon.pid: ["wesher.warden"], **daemon.children()}.items():
        fields = dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        assert fields["Uid"].split() == [str(ORDINARY_UID)] * 4
        is_privileged = "privhelper" in argv
        assert int(fields["CapEff"], 16) == (1 << 12 if is_privileged else 0), argv
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(10) == 0
    assert has_nothing_left(first)
    assert before == first.hosts()


@pytest.mark.covers("C-78")
def test_a_node_without_a_hosts_file_runs_with_one_warning(layout: Layout, make_lab: Callable[[int], Lab]) -> None:
    """wesher writes no names. Everything else works."""
    first, second = make_lab(2).nodes
    first.run("mv", "/etc/hosts", "/etc/elsewhere")
    running = layout.start(first)
    layout.start(second, "--join", first.address)

    until(lambda: managed_names(second), 10, "it is in the mesh")
    until(lambda: second.ping(first.name), 5, "it answers")

    warnings = [line for line in running.stderr_text().splitlines() if "/etc/hosts" in line]
    assert len(warnings) == 1
    assert "No such file or directory" in warnings[0]
    assert running.alive()


# --- messages to a service manager ------------------------------------------------------------------------------------


@pytest.fixture
def manager(make_lab: Callable[[int], Lab]) -> tuple[Node, Daemon]:
    """Return a node, and a program on it that listens like a service manager."""
    node = make_lab(1).nodes[0]
    listener = node.start_program(sys.executable, "-c", LISTENER, NOTIFY_SOCKET)
    until(lambda: "listening" in listener.stdout_text(), 5, "the program listens")
    return node, listener


def heard(listener: Daemon) -> list[tuple[float, str]]:
    """Return each line that the service manager has received, with its time."""
    lines = [line.split(maxsplit=1) for line in listener.stdout_text().splitlines()[1:] if line.count(" ")]
    return [(float(at), word) for at, word in lines]


def count(listener: Daemon, word: str) -> int:
    """Return how often the service manager has received a line."""
    return [heard_word for _, heard_word in heard(listener)].count(word)


def await_count(listener: Daemon, word: str, times: int, *, within: float, what: str) -> None:
    """Wait until the service manager has received a line exactly this many times."""
    until(lambda: count(listener, word) == times, within, what)


def await_watchdog(listener: Daemon, *, more_than: int, within: float, what: str) -> None:
    """Wait until the service manager has received WATCHDOG=1 more than this many times."""
    until(lambda: count(listener, "WATCHDOG=1") > more_than, within, what)


def silence(node: Node, listener: Daemon) -> float:
    """Return the seconds since the last WATCHDOG=1, by the node's clock."""
    now = float(node.read("/proc/uptime").split()[0])
    return now - max(at for at, word in heard(listener) if word == "WATCHDOG=1")


def test_a_launched_node_reports_its_state_to_the_service_manager(manager: tuple[Node, Daemon]) -> None:
    """It reports that it is ready, that it is alive, and that it stops. The helper is the main process. It sends
    WATCHDOG=1 only if the agent sends requests."""
    node, listener = manager
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    service = {"NOTIFY_SOCKET": NOTIFY_SOCKET, "WATCHDOG_USEC": "30000000"}
    daemon = node.start("--user", USERS, "--cluster-key-file", KEY_FILE, env=service)

    until(lambda: count(listener, "READY=1"), 10, "it is ready")
    assert status(node)["node"]["name"] == node.name
    fed = count(listener, "WATCHDOG=1")
    await_watchdog(listener, more_than=fed, within=10, what="it feeds the watchdog once more")

    os.kill(daemon.agent_pid, signal.SIGSTOP)
    until(lambda: silence(node, listener) > 11, 17, "there is no WATCHDOG=1 while the agent is stopped")
    os.kill(daemon.agent_pid, signal.SIGCONT)
    until(lambda: silence(node, listener) < 5, 10, "it is fed again")

    daemon.signal(signal.SIGHUP)
    await_count(listener, "READY=1", 2, within=5, what="it is ready again after a reload")

    daemon.signal(signal.SIGTERM)
    until(lambda: count(listener, "STOPPING=1"), 5, "it says that it stops")
    assert daemon.wait(10) == 0
    assert [2, 1, 1] == [count(listener, word) for word in ("READY=1", "RELOADING=1", "STOPPING=1")]


def test_helper_and_agent_each_report_their_state_in_the_split_layout(manager: tuple[Node, Daemon]) -> None:
    """The helper is ready when an agent can connect. The agent is ready when it is in the mesh. Each has its own
    watchdog."""
    node, listener = manager
    service = {"NOTIFY_SOCKET": NOTIFY_SOCKET, "WATCHDOG_USEC": "2000000"}
    start_wireguard(node)
    helper = start_helper(node, env=service)
    await_count(listener, "READY=1", 1, within=10, what="the helper is ready")
    await_watchdog(listener, more_than=2, within=5, what="it feeds its watchdog")
    helper.signal(signal.SIGTERM)
    await_count(listener, "STOPPING=1", 1, within=5, what="the helper says that it stops")
    assert helper.wait(5) == 0

    start_helper(node)
    agent = start_agent(node, env=service)
    await_count(listener, "READY=1", 2, within=10, what="the agent is ready")
    fed = count(listener, "WATCHDOG=1")
    await_watchdog(listener, more_than=fed + 2, within=10, what="it feeds its watchdog")

    agent.signal(signal.SIGHUP)
    until(lambda: [count(listener, word) for word in ("RELOADING=1", "READY=1")] == [1, 3], 5, "it has reloaded")
    agent.signal(signal.SIGTERM)
    await_count(listener, "STOPPING=1", 2, within=5, what="the agent says that it stops")
    assert agent.wait(5) == 0
