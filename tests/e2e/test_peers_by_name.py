"""Access by name: with --peers, a node has tunnels only to the members that its root names. Gossip does not change.

docs/server-groups.md has the same example."""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence

import pytest

from tests.e2e.mesh import managed_names, peer_keys, rename, start, states, status
from tests.e2e.owned_mesh import OWNED, approve, key_of, problems
from tests.lab import Kind, Lab, Node, Router, make_public, until

pytestmark = pytest.mark.root


def start_groups(nodes: Sequence[Node], options: Sequence[Sequence[str]], names: Sequence[str]) -> None:
    """Start a signed mesh. Each node has its options and its name."""
    for node, own, name in zip(nodes, options, names, strict=True):
        rename(node, name)
        join = ("--join", nodes[0].address) if node is not nodes[0] else ()
        start(node, *OWNED, *join, *own)
    approve(nodes[0], *nodes)


def has_tunnel(node: Node, other: Node) -> bool:
    """Return whether WireGuard on `node` has `other` as a peer."""
    return base64.b64encode(key_of(other)).decode() in peer_keys(node)


def is_well(node: Node) -> bool:
    """Return whether `status --check` finds nothing."""
    return node.wesher("status", "--check", check=False).returncode == 0


@pytest.mark.smoke
def test_two_groups_of_servers_share_a_mesh_and_cannot_talk(make_lab: Callable[[int], Lab]) -> None:
    """Inside a group, everything works. Each node still knows all members, and none counts as failed."""
    nodes = make_lab(4).nodes
    groups = ("--peers", "web*"), ("--peers", "WEB1,web2"), ("--peers", "db*"), ("--peers", "db*")
    start_groups(nodes, groups, ("web1", "web2", "db1", "db2"))
    pairs = {nodes[0]: nodes[1], nodes[1]: nodes[0], nodes[2]: nodes[3], nodes[3]: nodes[2]}
    for node, friend in pairs.items():
        until(lambda n=node, f=friend: n.ping(f.name), 30, f"{node.name} reaches {friend.name}")
        others = {other.name for other in nodes if other is not node}
        until(lambda n=node, o=others: states(n) == dict.fromkeys(o, "alive"), 15, f"{node.name} knows all members")
    for node, friend in pairs.items():
        assert managed_names(node).keys() == {friend.name}
        assert peer_keys(node) == {base64.b64encode(key_of(friend)).decode()}
        strangers = [other for other in nodes if other not in (node, friend)]
        assert not any(node.ping(status(other)["node"]["overlay_addr"]) for other in strangers)
        until(lambda n=node: is_well(n), 20, f"{node.name} is well")
    assert all(set(states(node).values()) == {"alive"} for node in nodes)
    seen = nodes[0].wesher("why", "db1", "db2").stdout
    assert "No broken step was found" in seen, seen


def test_it_is_enough_that_one_end_chooses_its_peers(make_lab: Callable[[int], Lab]) -> None:
    """The other end keeps its tunnel, which stays silent. This is no fault, and `why` names the reason."""
    nodes = make_lab(3).nodes
    web, other, database = nodes
    start_groups(nodes, ((), (), ("--peers", "web*")), ("web1", "other1", "db1"))
    until(lambda: web.ping("db1") and other.ping("web1") and database.ping("web1"), 30, "the wanted tunnels work")
    until(lambda: has_tunnel(other, database) and "other1" in states(database), 30, "other1 and db1 know each other")
    assert not has_tunnel(database, other)
    assert not other.ping("db1")
    for node in nodes:
        until(lambda n=node: is_well(n), 20, f"{node.name} is well")
    for node, name in ((other, "db1"), (database, "other1")):
        assert "--peers" in node.wesher("why", name, check=False).stdout


@pytest.mark.cures("NO_PUBLIC_PEER")
@pytest.mark.hosts("plain", because="it makes its own networks")
def test_a_hidden_node_must_choose_a_public_member(make_lab: Callable[[int], Lab]) -> None:
    """Gossip reaches it only through a tunnel. A public member that it leaves out relays nothing for it."""
    lab = make_lab(4)
    public, left_out, laptop, desk = lab.nodes
    for node in (public, left_out):
        make_public(node)
    for node in (laptop, desk):
        Router(lab, [node], Kind.RANDOM)
    start_groups(lab.nodes, ((), (), ("--peers", "desk1"), ()), ("web1", "db1", "laptop1", "desk1"))
    until(lambda: "--peers names no public node" in problems(laptop), 30, "the laptop needs a public member")

    laptop.daemons[-1].signal(15)
    laptop.daemons[-1].wait(20)
    start(laptop, *OWNED, "--join", public.address, "--peers", "desk1,web1")

    until(lambda: laptop.ping("desk1") and desk.ping("laptop1") and public.ping("laptop1"), 40, "the relay works")
    until(lambda: problems(laptop) == "", 30, "there is no problem any more")
    assert not has_tunnel(laptop, left_out)
