"""Commands against real daemons: `members`, `status --check`, commands of users without access, and a command that is
given twice at once. One test is about the log as JSON."""

import json
import signal

import pytest

from tests.lab import Lab, Node, until
from tests.lab.faults import expect, expect_cause
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, INTERFACE, start, start_mesh
from tests.lab.split_layout import as_user
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root


def check(node: Node) -> tuple[int, list[str]]:
    """Return the exit status and the findings of `wesher status --check`."""
    done = node.wesher("status", "--check", check=False)
    return done.returncode, done.stdout.splitlines()


def states(node: Node) -> dict[str, str]:
    """Return the state of each member by name, as `wesher members` shows it."""
    members = json.loads(node.wesher("members", "--json").stdout)["members"]
    return {member["name"]: member["state"] for member in members}


@pytest.mark.cures("STOPPED")
def test_the_status_check_follows_the_state_of_the_mesh(lab: Lab) -> None:
    """The exit status is 0 while all members are there or forgotten. It is 4 after a stop or a failure, and 3
    without a daemon."""
    first = lab.nodes[0]
    daemons = start_mesh(lab.nodes)
    assert (0, []) == check(first)
    assert {"node1": "alive", "node2": "alive", "node3": "alive"} == states(first)
    heading, *rows = first.wesher("members").stdout.splitlines()
    version = first.wesher("--version").stdout.strip().removeprefix("v")  # a release adds its build number
    assert [row.split()[heading.split().index("VERSION")] for row in rows] == [version] * 3

    daemons[2].signal(signal.SIGTERM)
    assert daemons[2].wait(10) == 0
    until(lambda: states(first)["node3"] == "left", 5, "node3 has left")
    until(lambda: [f for f in check(first)[1] if f.startswith("node3 was stopped")], 20, "the check names node3")
    first.wesher("forget", "node3")
    assert (0, []) == check(first)

    daemons[1].signal(signal.SIGKILL)
    until(lambda: check(first)[0] == 4, 20, "the check reports a problem")
    until(lambda: [f for f in check(first)[1] if f.startswith("node2 failed")], 20, "the check names node2")

    daemons[0].signal(signal.SIGTERM)
    assert daemons[0].wait(10) == 0
    assert (3, []) == check(first)


@pytest.mark.cures("NO_ANSWER")
def test_a_node_that_no_contact_answers_is_degraded(lab: Lab) -> None:
    """The node is alone, although it has a contact. When the contact answers, the check is good."""
    first, second, _ = lab.nodes
    start(first, "--join", second.address)
    until(lambda: check(first)[0] in (0, 4), 10, "node1 is up")
    status, findings = check(first)
    assert (4, 1) == (status, len(findings))
    assert findings[0] == expect_cause(Fault.NO_ANSWER, names=second.address) + ": " + expect(Fault.NOT_RUNNING)
    start(second)
    until(lambda: check(first) == (0, []), 30, "joined")


@pytest.mark.smoke
def test_the_log_can_be_json(lab: Lab) -> None:
    """Every line of agent and helper is JSON."""
    node = lab.nodes[0]
    daemon = start(node, "--log-level", "debug", "--log-format", "json")
    until(lambda: check(node)[0] == 0, 10, "up")
    node.run("ip", "link", "set", INTERFACE, "mtu", "1300")
    until(lambda: "repaired: MTU" in daemon.stderr_text(), 10, "the helper has logged its repair")
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(10) == 0
    # wireguard-go writes its own log lines, which are not JSON
    lines = [json.loads(line) for line in daemon.stderr_text().splitlines() if line.startswith("{")]
    assert {"agent", "helper"} <= {line["logger"] for line in lines}
    assert all({"time", "level", "logger", "message"} == set(line) for line in lines)


def test_a_node_that_cannot_write_its_state_file_is_degraded(lab: Lab) -> None:
    """The mesh goes on, but the next start would not know the new members. Until the file can be written again, no key
    can be changed."""
    node, other, _ = lab.nodes
    start(node)
    until(lambda: check(node) == (0, []), 10, "up")
    file = "/var/lib/wesher/wgoverlay.json"
    node.run("sh", "-c", f"mv {file} /tmp/kept && install -d -o {AGENT_UID} {file}")
    start(other, "--join", node.address)
    until(lambda: check(node)[0] == 4, 15, "the check reports the file")
    (finding,) = check(node)[1]
    assert finding == expect(Fault.STATE_NOT_WRITTEN, path=file)
    rotated = node.wesher("key", "rotate", check=False)
    assert (rotated.returncode, rotated.stderr) == (1, "wesher: error: " + expect(Fault.KEY_NOT_SAVED) + "\n")
    node.run("sh", "-c", f"rmdir {file} && mv /tmp/kept {file}")
    until(lambda: node.wesher("key", "rotate", check=False).returncode == 0, 30, "there is room for a key")
    assert check(node) == (0, [])


def test_a_user_without_access_to_the_control_socket_learns_how_to_get_it(lab: Lab) -> None:
    """Every privileged command prints the same line. A user in the agent's group has access."""
    node = lab.nodes[0]
    start(node)
    until(lambda: check(node) == (0, []), 10, "up")
    for command in (["status", "--check"], ["key", "show"], ["key", "rotate"], ["leave"], ["forget", "x"], ["graph"]):
        done = node.run(*as_user(61003), wesher_command(), *command, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr == (
            "wesher: error: permission denied for /run/wesher/wgoverlay.sock; use sudo, or join the socket's group\n"
        )
    member = ("setpriv", "--reuid=61003", "--regid=61003", f"--groups={AGENT_UID}")
    assert node.run(*member, wesher_command(), "key", "show").stdout == f"{CLUSTER_KEY_TEXT}\n"


def check_simultaneous_rotations(lab: Lab) -> None:
    """Rotate the key twice on the first node and once on the second. All nodes must end up with the same key."""
    first, second, _ = lab.nodes
    commands = [node.start("key", "rotate") for node in (first, first, second)]
    for command in commands:
        command.wait(60)

    last_lines = {command.stdout_text().splitlines()[-1] for command in commands if command.wait(1) == 0}
    assert last_lines == {"done: the old key stays valid for 3d"}
    refusals = [command.stderr_text() for command in commands if command.wait(1) != 0]
    assert all("another rotation has replaced key" in text for text in refusals)
    assert len({node.wesher("key", "show").stdout for node in lab.nodes}) == 1


def check_simultaneous_leaves(node: Node) -> None:
    """Leave twice. At least one command must succeed, and the other may only miss the daemon."""
    commands = [node.start("leave") for _ in range(2)]
    assert 0 in [command.wait(30) for command in commands]
    for command in commands:
        if command.wait(1) != 0:
            assert any(why in command.stderr_text() for why in ("no daemon is listening on", "without answering"))


def test_a_command_that_is_given_twice_at_once_gets_two_answers(lab: Lab) -> None:
    """Two simultaneous key rotations make one new key. After two simultaneous leaves, each command reports success or a
    missing daemon."""
    start_mesh(lab.nodes)
    check_simultaneous_rotations(lab)
    check_simultaneous_leaves(lab.nodes[0])
