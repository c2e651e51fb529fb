"""Helper and agent as two services. The helper keeps the tunnels up while agents come and go. When the helper ends,
everything ends."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.lab import Daemon, Lab, Node, Pinging, bound, command_line, until
from tests.lab.installation import patch_package
from tests.lab.lab import wesher_command
from tests.lab.layouts import LAUNCHED, SPLIT
from tests.lab.mesh import (
    AGENT_UID,
    HELPER_UID,
    INTERFACE,
    await_mesh,
    complaints,
    has_only_a_bare_link,
    held_names,
    join_up,
    managed_names,
    overlay_routes,
    peer_keys,
    public_key,
    start,
    states,
    status,
)
from tests.lab.processes import all_of, capabilities, proc_status
from tests.lab.split_layout import (
    PREPARE,
    Split,
    as_user,
    helper_socket,
    is_listening,
    start_agent,
    start_helper,
    start_split,
    start_wireguard,
)

pytestmark = pytest.mark.root

BY_HAND = (Path(__file__).parent / "by_hand.py").read_text()
NOT_ACCEPTED = "02"  # SS_CONNECTING, in the column St of /proc/net/unix
ELSEWHERE = ("--runtime-dir", "/run/wesher/second", "--state-dir", "/var/lib/wesher/second", "--cluster-port", "7947")


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


@pytest.fixture
def pair(make_lab: Callable[[int], Lab]) -> tuple[Split, Node]:
    """Return a split node in a mesh with a launched one. The two layouts can be mixed."""
    first, second = make_lab(2).nodes
    running = start_split(first)
    start(second, "--join", first.address)
    await_mesh([first, second])
    return running, second


def data_plane(node: Node) -> tuple[object, ...]:
    """Return the state that a restart of the agent must not change."""
    return public_key(node), peer_keys(node), overlay_routes(node), node.hosts()


def one_line(daemon: Daemon, within: float = 10) -> tuple[int, str]:
    """Return the exit status and the only line of an agent that cannot run."""
    code = daemon.wait(within)
    (line,) = daemon.stderr_text().splitlines()
    return code, line


@pytest.mark.covers("C-81")
def test_no_packet_is_lost_while_the_agent_is_killed_stopped_upgraded_and_restarted(pair: tuple[Split, Node]) -> None:
    """A hundred packets per second go through the tunnel. Key, peers, routes and hosts file stay as they are."""
    split, second = pair
    first = split.node
    before = data_plane(first)
    pings = [
        Pinging(second.start_program, status(first)["node"]["overlay_addr"]),
        Pinging(first.start_program, managed_names(first)[second.name]),
    ]

    split.agent.signal(signal.SIGKILL)
    assert split.agent.wait(5) == -signal.SIGKILL
    pings[0].go_on()
    assert before == data_plane(first)
    agent = start_agent(first)
    until(lambda: status(first)["mesh"]["alive"] == 2, 10, "the new agent is in the mesh")
    pings[0].go_on()
    assert before == data_plane(first)

    agent.signal(signal.SIGTERM)
    assert agent.wait(10) == 0
    pings[0].go_on()
    assert before == data_plane(first)
    patch_package(first, "wesher", version='VERSION = "99.0"')
    agent = start_agent(first)
    until(lambda: status(first)["mesh"]["alive"] == 2, 10, "the upgraded agent is in the mesh")
    assert status(first)["version"] == "99.0"
    pings[0].go_on()
    assert before == data_plane(first)
    assert states(second) == {first.name: "alive"}

    assert [set(), set()] == [pinging.losses() for pinging in pings]
    assert complaints(agent.stderr_text()) == []


def test_an_agent_that_ends_without_its_helper_does_not_leave_the_mesh(pair: tuple[Split, Node]) -> None:
    """It sends no message. The members keep its peer, and consider the node failed when it does not answer."""
    split, second = pair
    key = public_key(split.node)

    split.agent.signal(signal.SIGTERM)
    assert split.agent.wait(10) == 0

    until(lambda: states(second) == {split.node.name: "failed"}, 30, "the detached agent counts as failed")
    assert {key} == peer_keys(second)
    assert second.ping(split.node.name)
    start_agent(split.node)
    until(lambda: states(second) == {split.node.name: "alive"}, 20, "it is alive again")
    assert {key} == peer_keys(second)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_leaves_the_mesh_if_its_helper_is_stopped(pair: tuple[Split, Node], number: int) -> None:
    """The helper informs the agent, which leaves. Then only the link of wireguard-go is left."""
    split, second = pair
    before = split.node.hosts()
    clean = b"".join(line for line in before.splitlines(keepends=True) if b"managed automatically" not in line)
    assert clean != before

    split.signal(number)

    until(lambda: states(second) == {split.node.name: "left"}, 2, "the other node knows that it has left")
    until(lambda: not peer_keys(second) and held_names(second), 2, "the other node has dropped its peer")
    assert (split.agent.wait(10), split.helper.wait(10)) == (0, 0)
    assert has_only_a_bare_link(split.node, but_held={second.name})
    split.node.wesher("leave")
    assert clean == split.node.hosts()
    assert split.wireguard.alive()
    assert complaints(split.stderr_text()) == []


@pytest.mark.smoke
def test_a_node_leaves_the_mesh_if_helper_and_agent_are_stopped_together(pair: tuple[Split, Node]) -> None:
    """After its signal, the agent waits for a second. In this time, the helper can report that it ends too."""
    split, second = pair

    split.agent.signal(signal.SIGTERM)
    split.helper.signal(signal.SIGTERM)

    assert (split.agent.wait(10), split.helper.wait(10)) == (0, 0)
    until(lambda: states(second) == {split.node.name: "left"}, 2, "the other node knows that it has left")
    assert has_only_a_bare_link(split.node, but_held={second.name})


@pytest.mark.parametrize("victim", ["warden", "helper"])
def test_the_next_helper_takes_over_the_tunnels_of_a_killed_one(pair: tuple[Split, Node], victim: str) -> None:
    """The other two processes end with the killed one. No packet is lost, and key, peers, routes and names stay."""
    split, second = pair
    first = split.node
    before = data_plane(first)
    pinging = Pinging(first.start_program, managed_names(first)[second.name])
    pids = all_of(split)

    os.kill(pids[victim], signal.SIGKILL)

    assert split.helper.wait(5) == (-signal.SIGKILL if victim == "warden" else 1)
    until(lambda: not command_line(pids["helper"]), 1, "the helper ends")
    errors = [line.partition("ERROR helper: ")[2] for line in complaints(split.helper.stderr_text())]
    assert errors == (["stopping, because the privileged process was killed by signal 9"] if victim == "helper" else [])
    assert before == data_plane(first)
    until(lambda: not split.agent.alive(), 1, "the agent ends")
    assert split.agent.wait(1) == 1
    assert "the helper has exited" in split.agent.stderr_text()
    helper, agent = start_helper(first), start_agent(first)
    until(lambda: status(first)["mesh"]["alive"] == 2, 10, "the new agent is in the mesh")
    pinging.go_on()
    assert before == data_plane(first)
    assert set() == pinging.losses()
    assert complaints(helper.stderr_text() + agent.stderr_text()) == []


def test_a_helper_without_an_agent_removes_the_tunnels_after_the_linger_time(make_lab: Callable[[int], Lab]) -> None:
    """The agent may never return. The next helper makes a new key."""
    first, second = make_lab(2).nodes
    linger = int(bound(3))
    split = start_split(first, "--linger", str(linger))
    start(second, "--join", first.address)
    await_mesh([first, second])
    old = public_key(first)

    split.agent.kill()

    assert old == public_key(first)
    until(lambda: has_only_a_bare_link(first, but_held={second.name}), 5, f"it is down after --linger {linger}")
    assert 0 == split.helper.wait(5)
    assert f"no agent connected within {linger} s" in split.helper.stderr_text()
    start_helper(first)
    start_agent(first)
    until(lambda: status(first), 10, "a new agent is up")
    assert old != public_key(first) != "(none)"
    await_mesh([first, second])


def test_an_agent_that_returns_in_time_keeps_the_tunnels(make_lab: Callable[[int], Lab]) -> None:
    """The linger time ends with its connection. So the tunnels are still there when it would be over."""
    node = make_lab(1).nodes[0]
    linger = int(bound(3))
    split = start_split(node, "--linger", str(linger))
    until(lambda: status(node), 10, "up")
    key = public_key(node)
    split.agent.kill()
    agent = start_agent(node)
    until(lambda: status(node), 10, "up again")
    until(lambda: status(node)["node"]["uptime_s"] > linger + 1, 10, "longer than the linger time")
    assert agent.alive()
    assert key == public_key(node)
    assert "removing all tunnels" not in split.helper.stderr_text()


@pytest.fixture
def waiting(node: Node) -> tuple[Split, Daemon]:
    """Return a split node, and a second agent that is connected, but has to wait until the first one ends."""
    split = start_split(node)
    until(lambda: status(node), 10, "up")
    node.run("install", "-d", "-o", str(AGENT_UID), "/run/wesher/second", "/var/lib/wesher/second")
    second = start_agent(node, *ELSEWHERE)
    until(lambda: somebody_waits(split) and "wesher.agent" in command_line(second.pid), 10, "it is connected")
    return split, second


def somebody_waits(split: Split) -> bool:
    """Return whether the helper's socket has a connection that the helper has not accepted."""
    lines = [line.split() for line in Path(f"/proc/{split.pid}/net/unix").read_text().splitlines()[1:]]
    return any(fields[-1] == helper_socket() and fields[5] == NOT_ACCEPTED for fields in lines)


def test_a_second_agent_waits_until_the_first_one_ends(waiting: tuple[Split, Daemon]) -> None:
    """The helper serves one agent at a time. The second agent finds the tunnels of the first."""
    split, second = waiting
    key = public_key(split.node)
    assert not (split.node.inside.root / "var/lib/wesher/second/wgoverlay.json").exists()

    split.agent.kill()

    until(lambda: is_up_elsewhere(split.node), 10, "the second agent is served")
    assert second.alive()
    assert key == public_key(split.node)


def is_up_elsewhere(node: Node) -> bool:
    """Return whether the second agent answers."""
    return node.wesher("status", *ELSEWHERE[:2], check=False).returncode == 0


def test_an_agent_that_waits_for_the_helper_logs_it(waiting: tuple[Split, Daemon]) -> None:
    """An agent also waits if its helper cannot start, and a service manager holds the socket. The log then names the
    cause."""
    _, agent = waiting
    until(lambda: "the helper is not responding" in agent.stderr_text(), 10, "the log names the cause")
    assert agent.alive()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_agent_that_waits_for_the_helper_can_be_stopped(waiting: tuple[Split, Daemon], number: int) -> None:
    """It does not have to leave the mesh. The first agent is not affected."""
    split, second = waiting

    second.signal(number)

    assert second.wait(5) == 0
    assert split.alive()
    assert [line for line in second.stderr_text().splitlines() if "the helper is not responding" not in line] == []


def test_a_helper_refuses_an_agent_with_another_uid(node: Node) -> None:
    """Even if this agent can open the socket, the kernel reports its uid. Afterwards, the helper serves the right
    agent."""
    start_wireguard(node)
    helper = start_helper(node)
    node.run("install", "-d", "-o", "61003", "/run/stranger", "/var/lib/stranger")
    node.run("chmod", "666", helper_socket())

    stranger = start_agent(node, "--runtime-dir", "/run/stranger", "--state-dir", "/var/lib/stranger", uid=61003)

    assert one_line(stranger) == (
        1,
        "wesher: error: the helper closed the connection: it is stopping, or does not accept uid 61003; check its "
        "log and its --agent-uid",
    )
    until(
        lambda: (
            "refused a connection from uid 61003, which is not the agent's; see --agent-uid" in helper.stderr_text()
        ),
        5,
        "the helper logs the uid",
    )
    start_agent(node)
    until(lambda: status(node), 10, "the agent is served")


def test_helper_and_agent_each_need_only_their_own_user(node: Node) -> None:
    """The other user may exist only in another container. This machine has none of the default users."""
    start_wireguard(node)
    program = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
    users = ("--agent-uid", str(AGENT_UID), "--user", f"no-such-agent:{HELPER_UID}")
    helper = node.start_program(program, "--listen", helper_socket(), *users)
    until(lambda: is_listening(helper, helper_socket()), 5, "the helper listens")

    node.start("--helper-socket", helper_socket(), "--user", str(AGENT_UID))

    until(lambda: status(node), 10, "the agent is served")


@pytest.mark.covers("T-22")
def test_the_helper_logs_no_messages_of_other_libraries(node: Node) -> None:
    """pyroute2 would log the kernel's answers. After an error, an answer repeats the request with the private key."""
    start_wireguard(node)
    helper = start_helper(node, "--log-level", "debug")
    start_agent(node)
    until(lambda: status(node), 10, "the agent is served")
    assert [] == [line for line in helper.stderr_text().splitlines() if " helper: " not in line]


def test_an_agent_without_a_helper_ends_with_one_line(node: Node) -> None:
    """The exit status is 1, so that the service manager tries again."""
    start_wireguard(node)

    code, line = one_line(start_agent(node))

    assert code == 1
    assert line == (
        f"wesher: error: no helper answers on {helper_socket()}: No such file or directory; start wesher-privhelper, "
        "or correct the path"
    )


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--overlay-net", "10.9.0.0/16"), "--overlay-net is 10.9.0.0/16 for the agent but 10.0.0.0/8 for the helper"),
        (("--wireguard-port", "51821"), "--wireguard-port is 51821 for the agent but 51820 for the helper"),
        (("--mtu", "1400"), "--mtu is 1400 for the agent but 1420 for the helper"),
        (("--no-etc-hosts",), "--no-etc-hosts is set for the agent but not for the helper"),
        (("--hosts-file", "/etc/hosts"), "--hosts-file cannot be used with --helper-socket"),
        (("--wireguard", "userspace"), "--wireguard cannot be used with --helper-socket"),
        (("--ip-as-name",), "--ip-as-name cannot be used with --helper-socket"),
    ],
)
def test_an_agent_refuses_options_that_contradict_those_of_the_helper(
    split_node: Split, arguments: tuple[str, ...], words: str
) -> None:
    """The exit status is 2. Otherwise the mesh would be different from what the operator wants."""
    code, line = one_line(start_agent(split_node.node, *arguments))

    assert code == 2
    assert words in line


@pytest.fixture(scope="module")
def split_node() -> Iterator[Split]:
    """Start wireguard-go and a helper, for several agents that end at once."""
    with Lab(1) as lab:
        node = lab.nodes[0]
        wireguard, helper = start_wireguard(node), start_helper(node)
        yield Split(node, wireguard, helper, helper)


def test_agent_and_helper_can_have_the_same_options(node: Node) -> None:
    """Both can read the same environment file."""
    same = ("--overlay-net", "10.9.0.0/16", "--wireguard-port", "51821", "--mtu", "1400")
    start_wireguard(node)
    start_helper(node, *same)

    start_agent(node, *same)

    until(lambda: status(node)["node"]["overlay_addr"].startswith("10.9."), 10, "up")
    assert status(node)["node"]["wireguard_port"] == 51821


def test_the_next_agent_gets_a_new_key_if_the_last_one_has_sent_bye(node: Node) -> None:
    """BYE removes everything and ends the helper. Then its service manager starts another one."""
    start_wireguard(node)
    helper = start_helper(node)
    old = public_key(node)

    said = node.run(*as_user(AGENT_UID), sys.executable, "-c", BY_HAND, helper_socket(), "ping", "bye").stdout

    assert said.split() == ["ping", "bye"]
    assert has_only_a_bare_link(node)
    assert 0 == helper.wait(5)
    start_helper(node)
    start_agent(node)
    until(lambda: status(node), 10, "an agent is up")
    assert old != public_key(node) != "(none)"


def test_the_helper_removes_the_tunnels_and_ends_after_a_violation(pair: tuple[Split, Node]) -> None:
    split, second = pair
    split.agent.kill()

    split.node.run(*as_user(AGENT_UID), sys.executable, "-c", BY_HAND, helper_socket(), "nonsense", check=False)

    assert split.helper.wait(5) == 1
    assert "violation" in split.helper.stderr_text()
    assert has_only_a_bare_link(split.node, but_held={second.name})


def test_helper_and_agent_end_if_wireguard_go_ends(pair: tuple[Split, Node]) -> None:
    """The service manager starts all of them again, and wireguard-go first."""
    split, second = pair
    hosts = split.node.hosts()
    assert second.name.encode() in hosts

    split.wireguard.kill()

    assert split.helper.wait(5) == 1
    assert split.agent.wait(5) == 1
    assert "wireguard-go has exited; stopping the helper" in split.helper.stderr_text()
    assert held_names(split.node) == {second.name}
    assert INTERFACE not in split.node.links()
    start_split(split.node)
    await_mesh([split.node, second])


def test_wireguard_go_as_a_separate_service_keeps_no_privilege(make_lab: Callable[[int], Lab]) -> None:
    """`wesher wireguard-go` makes the link for a helper, and then gives up its capabilities."""
    first, second = make_lab(2).nodes
    first.run("sh", "-c", PREPARE)
    wireguard = first.start_program(*as_user(HELPER_UID, "net_admin"), wesher_command(), "wireguard-go")
    until((first.inside.root / f"run/wireguard/{INTERFACE}.sock").exists, 5, "its socket is there")
    start_helper(first)
    start_agent(first)
    start(second, "--join", first.address)
    await_mesh([first, second])
    held = capabilities(wireguard.pid)
    assert (held["CapEff"], held["CapPrm"], held["CapInh"], held["CapAmb"]) == (0, 0, 0, 0)
    assert proc_status(wireguard.pid)["Seccomp"] == "2"


def test_a_node_can_change_to_the_other_layout_and_back(make_lab: Callable[[int], Lab]) -> None:
    """It finds the mesh by its state file each time."""
    nodes = make_lab(2).nodes
    running = join_up(LAUNCHED.start, nodes)[1]
    for layout in (SPLIT, LAUNCHED):
        running.signal(signal.SIGTERM)
        assert running.wait(10) == 0
        for daemon in nodes[1].daemons:
            if daemon.alive():
                daemon.kill()  # the administrator's wireguard-go
        running = layout.start(nodes[1])
        await_mesh(nodes)


def test_the_helper_does_not_replace_a_file_by_its_socket(make_lab: Callable[[int], Lab]) -> None:
    """It replaces only sockets. So a typing error in --listen destroys no file."""
    (node,) = make_lab(1).nodes
    start_wireguard(node)
    before = node.hosts()
    program = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
    helper = node.start_program(program, "--listen", "/etc/hosts", f"--user={AGENT_UID}:{HELPER_UID}")
    assert helper.wait(10) == 1
    assert "--listen /etc/hosts is not a socket" in helper.stderr_text()
    assert helper.stderr_text().count("\n") == 1
    assert before == node.hosts()
