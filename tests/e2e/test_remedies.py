"""Each remedy is followed on the node for which `wesher status --check` prints it, and the fault is then gone.

tests/architecture/test_remedies.py shows that no fault of the table is forgotten.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from tests.e2e.refusals import occupy
from tests.e2e.remedies import RemedyFollower
from tests.lab import Lab, until
from tests.lab.faults import expect
from tests.lab.mesh import INTERFACE, move, rename, start, tunnelled_names
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="a remedy does not depend on the host's networks")]


def assert_whole(*machines: RemedyFollower) -> None:
    """Wait until each node has a tunnel to each other node and its name, and reports nothing."""
    nodes = [machine.node for machine in machines]
    for node in nodes:
        others = {other.name for other in nodes if other is not node}
        until(lambda n=node, o=others: tunnelled_names(n) == o, 30, f"{node.name} has {len(others)} names")
        until(lambda n=node: not n.wesher("status", "--check", check=False).stdout, 30, f"{node.name} reports nothing")


@pytest.mark.cures("INTERFACE_EXISTS", "CLUSTER_PORT_TAKEN")
def test_a_start_that_was_refused_works_after_the_remedy(make_lab: Callable[[int], Lab]) -> None:
    """A command removes the interface of another program. The other command shows the program that uses the port."""
    (node,) = make_lab(1).nodes
    node.run("ip", "link", "add", INTERFACE, "type", "bridge")
    occupy(node, "SOCK_DGRAM", 7946)

    def get_error() -> str:
        refused = start(node)
        assert refused.wait(15) == 1
        return refused.stderr_text()

    command = re.search(r"`sudo (ss .*?)`", get_error())
    assert command is not None
    shown = re.search(r"pid=(\d+)", node.run(*command[1].split()).stdout)
    assert shown is not None
    node.run("kill", shown[1])
    node.run(*get_error().partition("run: sudo ")[2].split())
    RemedyFollower(node)


@pytest.mark.cures("PEER_TOO_MANY", "HOSTS_REPLACED", "HOSTS_RESERVED", "NAME_TAKEN", "PEER_OUTSIDE_NET")
def test_each_restart_that_a_remedy_names_helps(make_lab: Callable[[int], Lab]) -> None:
    """Some need another option or host name."""
    nodes = make_lab(3).nodes
    first = RemedyFollower(nodes[0], "--max-peers", "1")
    second, third = (RemedyFollower(node, "--join", nodes[0].address) for node in nodes[1:])
    first.follow(first.find(expect(Fault.PEER_TOO_MANY)), NUMBER="5")
    assert_whole(first, second, third)

    first.node.run("sed", "-i", "s/printer/scanner/", "/etc/hosts")
    third.stop()
    rename(third.node, "localhost")
    third.start()
    first.follow(first.find(expect(Fault.HOSTS_REPLACED)))
    line = first.find(expect(Fault.HOSTS_RESERVED))
    rename(third.node, "node2")
    third.follow(line)
    line = third.find(expect(Fault.NAME_TAKEN, name="node2"))
    rename(third.node, "later")
    third.follow(line)
    assert_whole(first, second, third)

    third.stop()
    second.stop()
    second.options["--overlay-net"] = "10.99.0.0/16"
    second.start()
    line = second.find(expect(Fault.PEER_OUTSIDE_NET))
    for machine in (first, second):
        machine.follow(line, NET="10.98.0.0/16")
    third.options["--overlay-net"] = "10.98.0.0/16"
    third.start()
    assert_whole(first, second, third)


@pytest.mark.cures("OTHER_NET")
def test_a_node_that_joins_with_another_net_is_told_the_right_one(make_lab: Callable[[int], Lab]) -> None:
    """Two newcomers have the same mistake, and so outnumber the mesh."""
    nodes = make_lab(3).nodes
    first = RemedyFollower(nodes[0], "--overlay-net", "10.70.16.0/20")
    newcomers = [RemedyFollower(node, "--join", nodes[0].address) for node in nodes[1:]]
    lines = [newcomer.find(expect(Fault.OTHER_NET, name=nodes[0].name)) for newcomer in newcomers]
    assert "10.0.0.0/8" not in first.node.wesher("status", "--check", check=False).stdout

    for newcomer, line in zip(newcomers, lines, strict=True):
        newcomer.follow(line)
        assert newcomer.options["--overlay-net"] == "10.70.16.0/20"
    assert_whole(first, *newcomers)


@pytest.mark.cures("RENAMED")
def test_members_that_have_another_name_or_address_come_back(make_lab: Callable[[int], Lab]) -> None:
    """A host was renamed. Later, all machines of a site get new addresses and lose their state. All are on one link, so
    the first node finds them there."""
    nodes = make_lab(3).nodes
    first = RemedyFollower(nodes[0])
    second, third = (RemedyFollower(node, "--join", nodes[0].address) for node in nodes[1:])
    assert_whole(first, second, third)
    second.stop(signal.SIGKILL)
    rename(second.node, "later")
    second.start()
    first.follow(first.find("node2 failed"))
    assert_whole(first, second, third)

    for machine in (second, third):
        machine.stop(signal.SIGKILL)
        machine.node.run("rm", "-r", "/var/lib/wesher")
        move(machine.node, machine.node.address.replace(".77.", ".77.1"))
        machine.options = {} if machine is second else {"--join": second.node.address}
        machine.start()
    assert_whole(first, second, third)
