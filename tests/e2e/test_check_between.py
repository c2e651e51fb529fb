"""Firewalls and narrow paths between two nodes. `wesher check` reports them before a start, and names a solution."""

from __future__ import annotations

import pytest

from tests.e2e.checks import check, check_join, mesh_of_one
from tests.lab import Lab, until
from tests.lab.faults import assert_reports, expect, expect_cause
from tests.lab.firewall_rules import FILTER, ONLY_ANSWERS, dropping, rules
from tests.lab.mesh import CLUSTER_KEY_TEXT, KEY_FILE, USERS, start, status
from tests.lab.owned_daemons import Begin, with_and_without_owner
from tests.lab.turns import on_ipv4
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, on_ipv4]


@with_and_without_owner
def test_a_check_names_the_port_that_a_contact_blocks(lab: Lab, begin: Begin) -> None:
    """A firewall has separate rules for TCP and UDP, and each of them can be missing."""
    first, second, _ = lab.nodes
    mesh_of_one(first, begin)

    dropping(first, "udp dport 7946")
    checked = check_join(second, first)
    assert (checked.code, set(checked.of("warning"))) == (0, {"join"})
    assert_reports(checked.of("warning")["join"], Fault.UDP_CLOSED, endpoint="192.168.77.1:7946")

    dropping(first, "tcp dport 7946")
    checked = check_join(second, first)
    assert (checked.code, set(checked.of("warning"))) == (0, {"join"})
    assert_reports(
        checked.of("warning")["join"], Fault.TCP_CLOSED, endpoint="192.168.77.1:7946", name="192.168.77.1", port=7946
    )

    rules(first, FILTER.format(policy="accept", rules="udp dport 51820 reject"))
    checked = check_join(second, first)
    assert set(checked.of("warning")) == {"join"}
    cause, _, advice = checked.of("warning")["join"].partition("; ")
    assert "UDP port 51820 on 192.168.77.1 is closed" in cause
    assert "on 192.168.77.1, open this port" in advice

    rules(first, "")
    checked = check_join(second, first)
    assert checked.of("warning") == {}
    assert checked.of("ok")["join"].endswith("TCP and UDP, and can reach this node in return")
    assert status(first)["mesh"]["size"] == 1


@with_and_without_owner
def test_a_check_has_the_commands_that_open_the_ports_of_this_host(lab: Lab, begin: Begin) -> None:
    """A stateful firewall accepts answers, but drops the packets that a member sends first. After the commands, the
    packets of the member arrive, and only the warning about the tunnels' traffic remains."""
    first, second, _ = lab.nodes
    mesh_of_one(first, begin)
    rules(second, ONLY_ANSWERS)

    checked = check_join(second, first)

    assert (checked.code, set(checked.of("warning"))) == (0, {"join", "firewall"})
    said, _, advice = checked.of("warning")["join"].partition("; ")
    commands = advice.partition(", run: ")[2]
    assert said == expect_cause(Fault.ONLY_ANSWERS_ARRIVE)
    assert checked.of("ok")["ports"].endswith(f", run: {commands}")
    second.run("sh", "-ec", commands.replace("sudo ", ""))  # the test is root
    checked = check_join(second, first)
    assert set(checked.of("warning")) == {"firewall"}
    assert checked.of("ok")["join"].endswith("over TCP and UDP, and can reach this node in return")


@pytest.mark.parametrize(("version", "fitting"), [(4, 1340), (6, 1320)])
def test_a_check_names_the_mtu_for_a_narrow_path(lab: Lab, version: int, fitting: int) -> None:
    """In the IPv6 case, this host's own link is narrow, and the kernel knows its MTU. In the IPv4 case, the link of the
    other host is narrow. It drops packets that are too large, and reports nothing."""
    first, second, _ = lab.nodes
    addresses = [node.address if version == 4 else node.address6 for node in (first, second)]
    start(first, "--bind-addr", addresses[0])
    until(lambda: status(first), 10, "up")
    (second if version == 6 else first).run("ip", "link", "set", "dev", "eth0", "mtu", "1400")
    second.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    options = ("--user", USERS, "--cluster-key-file", KEY_FILE, "--bind-addr", addresses[1], "--join", addresses[0])

    checked = check(second, *options)

    assert (checked.code, set(checked.of("warning"))) == (0, {"path mtu"})
    assert checked.of("warning")["path mtu"] == expect(
        Fault.PATH_TOO_NARROW, name=addresses[0], old_mtu=1420, mtu=fitting
    )
    checked = check(second, *options, "--mtu", str(fitting))
    assert checked.of("warning") == {}
    assert checked.of("ok")["path mtu"] == f"packets of 1400 bytes arrive, the largest with --mtu {fitting}"
