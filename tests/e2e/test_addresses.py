"""Several names with the same overlay address. In the end, every node has its own address, and answers by its name."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from itertools import count

import pytest

from privhelper.bounds import Network
from tests.lab import Lab, Node, until
from tests.lab.faults import expect, expect_cause
from tests.lab.layouts import Layout
from tests.lab.mesh import INTERFACE, await_mesh, managed_names, overlay_addresses, rename, start, status
from tests.lab.turns import on_ipv4
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive, is_edge

pytestmark = pytest.mark.root

FILE = "/var/lib/wesher/wgoverlay.json"
IPV4, IPV6 = ip_network("10.20.30.0/28"), ip_network("fd00:77::/124")


def meet(nodes: list[Node], net: Network) -> None:
    """Give the nodes names that have the same first address. It is not the first or last address of the net."""
    by_address: dict[object, list[str]] = {}
    for number in count():
        name = f"meet{number}"
        address = derive(net, name.encode(), 0)
        found = by_address.setdefault(address, [])
        found.append(name)
        if len(found) == len(nodes) and not is_edge(net, address):
            for node, chosen in zip(nodes, found, strict=True):
                rename(node, chosen)
            return


def saved_attempt(node: Node) -> int:
    """Return the number of the address that the node claims, from its state file."""
    attempt = json.loads(node.read(FILE))["Wesher"]["Own"]["Attempt"]
    assert isinstance(attempt, int)
    return attempt


def test_a_node_takes_no_address_in_a_network_behind_it(make_lab: Callable[[int], Lab]) -> None:
    """The services of a k3s cluster are such a network, and no route of the node leads there. Members that accept the
    network would refuse this node, and so lose it."""
    (node,) = make_lab(1).nodes
    before = start(node)
    until(lambda: status(node), 10, "the node is up")
    (address,) = overlay_addresses(node)
    behind = ip_network(f"{address}/16", strict=False)
    before.signal(signal.SIGTERM)
    assert before.wait(10) == 0

    start(node, "--routes", str(behind))

    until(lambda: status(node), 10, "the node leads to a network")
    (address,) = overlay_addresses(node)
    assert ip_address(address) not in behind


@pytest.mark.covers("C-65")
@pytest.mark.parametrize("net", [IPV4, IPV6], ids=["ipv4", "ipv6"])
def test_two_nodes_with_one_address_end_with_two_addresses_and_keep_them(
    make_lab: Callable[[int], Lab], layout: Layout, net: Network
) -> None:
    """The node that started later moves, and saves that. After a crash of the machine, it uses its new address
    again."""
    first, second = nodes = make_lab(2).nodes
    meet(nodes, net)
    options = ("--overlay-net", str(net))
    layout.start(first, *options)
    until(lambda: status(first)["node"]["uptime_s"] > 1.5, 10, "a claim is dated by the second")
    later = layout.start(second, "--join", first.address, *options)

    await_mesh(nodes)
    address = managed_names(first)[second.name]
    assert managed_names(second)[first.name] == str(derive(net, first.name.encode(), 0)) != address
    assert address == str(derive(net, second.name.encode(), saved_attempt(second)))
    until(
        lambda: (
            f"belongs to {first.name}, which claimed it first; this node has moved to {address}" in later.stderr_text()
        ),
        5,
        "it says why",
    )
    for node in nodes:
        until(lambda n=node: n.wesher("status", "--check", check=False).returncode == 0, 10, f"{node.name} is well")

    later.kill()
    again = layout.start(second, *options)
    await_mesh(nodes)
    assert managed_names(first)[second.name] == address
    assert overlay_addresses(second) == {address}
    assert "claimed it first" not in again.stderr_text()


@pytest.mark.covers("C-65")
def test_two_nodes_that_used_one_address_separately_agree_when_they_join(make_lab: Callable[[int], Lab]) -> None:
    """Both nodes already use the address. The older claim keeps it, whichever node joins the other."""
    older, younger, third = nodes = make_lab(3).nodes
    meet([older, younger], IPV4)
    options = ("--overlay-net", str(IPV4))
    start(older, *options)
    until(lambda: status(older)["node"]["uptime_s"] > 1.5, 10, "a claim is dated by the second")
    alone = start(younger, *options)
    until(lambda: overlay_addresses(younger) == overlay_addresses(older), 10, "both have the address")
    start(third, "--join", younger.address, *options)
    until(lambda: third.name in managed_names(younger), 10, "the younger has a peer already")
    alone.signal(signal.SIGKILL)
    alone.wait(5)
    start(younger, "--join", f"{older.address},{third.address}", *options)

    await_mesh(nodes)
    assert overlay_addresses(older) == {str(derive(IPV4, older.name.encode(), 0))}


def test_a_node_that_finds_no_free_address_keeps_its_own_and_reports_the_problem(
    make_lab: Callable[[int], Lab],
) -> None:
    """The net has two addresses for three nodes. No member has a tunnel to the third node, and its message has a
    solution."""
    first, second, third = make_lab(3).nodes
    net = ip_network("10.20.30.0/30")
    options = ("--overlay-net", str(net))
    start(first, *options)
    start(second, "--join", first.address, *options)
    await_mesh([first, second])
    daemon = start(third, "--join", first.address, *options)

    until(lambda: expect(Fault.ADDRESS_TAKEN) in status(third)["problems"], 15, "it reports the problem")
    (problem,) = status(third)["problems"]
    (address,) = overlay_addresses(third)
    holder = next(node for node in (first, second) if overlay_addresses(node) == {address})
    assert problem == expect(Fault.ADDRESS_TAKEN, address=address, name=holder.name)
    check = third.wesher("status", "--check", check=False)
    assert (check.returncode, problem in check.stdout) == (4, True)
    assert expect_cause(Fault.ADDRESS_TAKEN).count_in(daemon.stderr_text()) == 1
    await_mesh([first, second])


# --- addresses that the operator gives


STATIC = ("--overlay-net", str(IPV4), "--static-addresses")


def test_a_node_uses_the_address_that_the_operator_gives(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """All nodes have --static-addresses. A node without --address uses the address that follows from its name, or
    moves."""
    given, other, derived = nodes = make_lab(3).nodes
    meet([derived, other], IPV4)
    wanted = derive(IPV4, derived.name.encode(), 0)
    second = next(a for a in IPV4.hosts() if a not in [derive(IPV4, derived.name.encode(), k) for k in range(16)][:2])
    layout.start(derived, *STATIC)
    until(lambda: overlay_addresses(derived) == {str(wanted)}, 10, "it has its first address")
    layout.start(given, *STATIC, "--address", str(wanted), "--join", derived.address)
    layout.start(other, *STATIC, "--address", str(second), "--join", derived.address)

    await_mesh(nodes)
    assert overlay_addresses(given) == {str(wanted)}
    assert overlay_addresses(other) == {str(second)}
    assert overlay_addresses(derived) == {str(derive(IPV4, derived.name.encode(), saved_attempt(derived)))}
    assert (saved_attempt(given), saved_attempt(other)) == (255, 255)
    assert [status(node)["refused"] for node in nodes] == [[], [], []]


def test_the_later_of_two_nodes_with_the_same_given_address_reports_the_problem(make_lab: Callable[[int], Lab]) -> None:
    """Neither node moves, because the operator must decide."""
    first, second = make_lab(2).nodes
    options = (*STATIC, "--address", "10.20.30.5")
    start(first, *options)
    until(lambda: status(first)["node"]["uptime_s"] > 1.5, 10, "a claim is dated by the second")
    start(second, *options, "--join", first.address)

    problem = expect(Fault.GIVEN_ADDRESS_TAKEN, address="10.20.30.5", name=first.name)
    until(lambda: status(second)["problems"][:1] == [problem], 15, "the later node reports the problem")
    assert overlay_addresses(first) == overlay_addresses(second) == {"10.20.30.5"}
    assert status(first)["problems"] == []


def test_a_node_without_static_addresses_refuses_a_member_with_a_given_address(make_lab: Callable[[int], Lab]) -> None:
    """`status` shows the refused member, and `status --check` names the missing option."""
    plain, given = make_lab(2).nodes
    start(plain, "--overlay-net", str(IPV4))
    taken = {derive(IPV4, given.name.encode(), attempt) for attempt in range(16)}
    start(given, *STATIC, "--address", str(next(a for a in IPV4.hosts() if a not in taken)), "--join", plain.address)

    until(lambda: status(plain)["refused"], 15, "it is refused")
    (refused,) = status(plain)["refused"]
    assert (refused["name"], refused["peer_reason"]) == (given.name, expect_cause(Fault.PEER_NOT_DERIVED))
    assert "--static-addresses" in plain.wesher("status", "--check", check=False).stdout


@on_ipv4
@pytest.mark.parametrize(
    ("options", "error"),
    [
        (("--address", "10.0.0.5"), "--address 10.0.0.5 is not derived from the node's name"),
        (("--static-addresses", "--address", "192.0.2.1"), "is outside the overlay net 10.0.0.0/8; choose one inside"),
        (("--static-addresses", "--address", "10.0.0.0"), "is the first or last address of 10.0.0.0/8"),
        (
            ("--static-addresses", "--address", "10.0.0.5/8"),
            "is not a valid IP address; use it without the prefix length",
        ),
        (
            ("--static-addresses", "--overlay-net", "192.168.0.0/16", "--address", "192.168.77.200"),
            "lies in this host's network 192.168.77.0/24; choose a different --address",
        ),
        (
            ("--static-addresses", "--address", "10.0.0.5", "--helper-socket", "/run/x.sock"),
            "--address cannot be used with --helper-socket; pass it to wesher-privhelper",
        ),
    ],
)
def test_an_impossible_address_is_refused_in_one_line(
    make_lab: Callable[[int], Lab], options: tuple[str, ...], error: str
) -> None:
    """The start ends before wesher makes a link."""
    (node,) = make_lab(1).nodes
    daemon = start(node, *options) if "--helper-socket" not in options else node.start(*options)
    assert daemon.wait(20) in (1, 2)
    (line,) = daemon.stderr_text().splitlines()
    assert error in line
    assert INTERFACE not in node.links()
