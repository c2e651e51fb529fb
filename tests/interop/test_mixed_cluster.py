"""A cluster of five machines with wesher and five with a Go peer. It becomes complete again after every event, and no
Go node complains about wesher.

The tests share one cluster, and each leaves it complete. The Go peers have their slow WAN timings. If a change is known
on a Go node within half a minute, it was the faster wesher nodes that spread it.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator

import pytest

from tests.interop.go import Event, GoPeer, GoPeers
from tests.interop.mixed_cluster import MISSED_AGENT, MixedCluster, device
from tests.interop.watched_program import PEERS
from tests.lab import Lab, until
from tests.lab.fixtures import LABS
from tests.lab.mesh import move, states
from tests.lab.split_layout import Split, start_agent, start_split

pytestmark = [pytest.mark.root, pytest.mark.go]

WHOLE_WITHIN = 10
"""Seconds after which each change must be known on all nodes, also on the Go nodes with WAN timings."""

GO = (2, 4, 6, 8, 10)
WIDE = (1, 2, 5, 6, 10)
"""Machines that announce their address in 16 bytes, as nodes on a private network do without --bind-addr."""
SPLIT = 9
"""The machine with the split layout."""


class Shared:
    """The cluster of this module. It is made for the first test, and made again if a test has broken it."""

    def __init__(self) -> None:
        self._cluster: MixedCluster | None = None

    def whole(self) -> MixedCluster:
        """Return a cluster of ten nodes that know each other."""
        if self._cluster is not None:
            try:
                assert len(self._cluster.running) == len(self._cluster.lab.nodes)
                self._cluster.await_whole(WHOLE_WITHIN, "the cluster is whole")
            except AssertionError:
                self.close()
        if self._cluster is None:
            self._cluster = MixedCluster(Lab(10).__enter__(), GoPeers())
            start_all(self._cluster)
        return self._cluster

    def close(self) -> None:
        """End everything."""
        if self._cluster is not None:
            self._cluster.go_peers.close()
            self._cluster.lab.close()
            self._cluster = None


def start_all(cluster: MixedCluster) -> None:
    """Start all machines. Each joins through the one before it, which often is of the other kind. So both kinds join
    each other."""
    before = None
    for number, node in enumerate(cluster.lab.nodes, start=1):
        if number in GO:
            cluster.start_go(node, before, wide=number in WIDE)
        elif number == SPLIT:
            cluster.start_python(node, before, wide=number in WIDE, begin=start_split)
        else:
            cluster.start_python(node, before, wide=number in WIDE)
        before = node
    cluster.await_whole(20, "five Python and five Go nodes are one cluster")


@pytest.fixture(scope="module")
def shared() -> Iterator[Shared]:
    made = Shared()
    yield made
    made.close()


@pytest.fixture
def cluster(shared: Shared, request: pytest.FixtureRequest) -> Iterator[MixedCluster]:
    """Return the complete cluster. After the test, check that no Go node has complained."""
    found = shared.whole()
    request.node.stash[LABS], request.node.stash[PEERS] = [found.lab], [found.go_peers]
    yield found
    found.go_peers.check()


def wide(number: int) -> bool:
    return number in WIDE


# --- together


def test_five_wesher_nodes_and_five_go_nodes_are_one_cluster(cluster: MixedCluster) -> None:
    """Each wesher node has nine correct peers. Each Go node has ten members, and can read the metadata of all."""
    cluster.assert_whole()
    assert (len(cluster.python), len(cluster.go)) == (5, 5)
    for node in cluster.python:
        assert set(states(node).values()) == {"alive"}
    forms = {len(bytes.fromhex(member["bytes"])) for member in cluster.go[0].members().values()}
    assert forms == {4, 16}  # addresses of both forms are in one cluster


def test_go_0_2_6_receives_only_metadata_that_it_can_read(make_lab: Callable[[int], Lab], peers: GoPeers) -> None:
    """This is true in both directions of a join. Otherwise each Go node would log an error for each such member."""
    cluster = MixedCluster(make_lab(3), peers, shape="v026")
    first, theirs, later = cluster.lab.nodes
    cluster.start_python(first, None)
    cluster.start_go(theirs, first)
    cluster.await_whole(WHOLE_WITHIN, "ours and 0.2.6's")
    cluster.start_python(later, theirs)
    cluster.await_whole(WHOLE_WITHIN, "one more of ours")

    (peer,) = cluster.go
    announcements = [event for name in (first.name, later.name) for event in _announcements(peer, name)]
    assert len(announcements) >= 2
    assert [event for event in announcements if "error" in event["read"]["v026"]] == []


def _announcements(peer: GoPeer, name: str) -> list[Event]:
    """Return all metadata of a member that the peer has accepted."""
    return peer.seen("join", name=name) + peer.seen("update", name=name)


# --- restarts


KINDS = pytest.mark.parametrize(
    ("number", "forget"), [(4, False), (3, False), (5, True)], ids=["go", "python", "python-without-its-state-file"]
)


def start_again(cluster: MixedCluster, number: int, forget: bool) -> None:
    """Start the program on this machine again. Wait until all nodes know its new key."""
    node = cluster.lab.nodes[number - 1]
    if number in GO:
        cluster.start_go(node, cluster.other(node), wide=wide(number), again=True)
    else:
        join = cluster.other(node) if forget else None  # without its state file, it needs a contact
        cluster.start_python(node, join, wide=wide(number), forget=forget)
    cluster.await_whole(WHOLE_WITHIN, f"{node.name} is back with a new key")


@KINDS
def test_all_nodes_get_the_new_key_of_a_node_that_was_killed_and_started_again(
    cluster: MixedCluster, number: int, forget: bool
) -> None:
    cluster.kill(cluster.lab.nodes[number - 1])
    start_again(cluster, number, forget)


@KINDS
def test_all_nodes_know_of_a_failure_within_ten_seconds_and_the_node_can_return(
    cluster: MixedCluster, number: int, forget: bool
) -> None:
    """With their own timings alone, the Go nodes would need at least 35 s."""
    node = cluster.lab.nodes[number - 1]
    marks, start = cluster.mark_all(), time.monotonic()
    cluster.kill(node)

    cluster.await_dead([node.name], start, marks, 10)

    start_again(cluster, number, forget)


@KINDS
def test_all_nodes_know_of_a_leave_and_the_node_can_return(cluster: MixedCluster, number: int, forget: bool) -> None:
    cluster.leave(cluster.lab.nodes[number - 1])
    cluster.await_whole(WHOLE_WITHIN, "the other nine without it")

    start_again(cluster, number, forget)


def test_the_tunnels_survive_a_restart_of_the_agent_in_the_split_layout(cluster: MixedCluster) -> None:
    """The helper keeps the key and the peers. The other nodes, also the Go nodes, see no leave and no other key."""
    node = cluster.lab.nodes[SPLIT - 1]
    split = cluster.running[node.name]
    assert isinstance(split, Split)
    before, marks = device(node), cluster.mark_all()

    cluster.go_peers.allow(MISSED_AGENT)
    for number in (signal.SIGKILL, signal.SIGTERM):
        split.agent.signal(number)
        split.agent.wait(10)
        assert device(node) == before
        split.agent = start_agent(node, "--bind-addr", node.address)
        until(lambda: set(states(node).values()) == {"alive"}, 10, f"the new agent has all nine after {number}")
        assert device(node) == before

    cluster.await_whole(WHOLE_WITHIN, "as before")
    for peer in cluster.go:
        assert not peer.seen("leave", since=marks[peer.name], name=node.name)
        for event in peer.seen("update", since=marks[peer.name], name=node.name):
            assert event["read"]["master"]["key"] == before.public_key


# --- another address


@pytest.mark.covers("C-07")
def test_go_nodes_also_find_a_running_node_whose_address_changes(cluster: MixedCluster) -> None:
    """The node changes its address and later returns to the old one. Go nodes get a leave and a new announcement each
    time, and no conflict."""
    node, key = cluster.lab.nodes[4], device(cluster.lab.nodes[4]).public_key
    marks = cluster.mark_all()
    for address in ("192.168.77.55", node.address):
        cluster.allow_unreachable(node)
        move(node, address)
        cluster.await_whole(WHOLE_WITHIN, f"{node.name} is at {address}")
    assert device(node).public_key == key
    assert not [event for peer in cluster.go for event in peer.seen("conflict", since=marks[peer.name])]


# --- cuts


def test_a_cut_between_go_nodes_and_wesher_nodes_heals_by_itself(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """Each half considers the other failed. Go nodes do not search for lost members, but the wesher nodes do."""
    cluster = MixedCluster(make_lab(4), peers)
    ours, theirs = cluster.lab.nodes[:2], cluster.lab.nodes[2:]
    quick = {"probe_interval": 0.5, "probe_timeout": 0.2, "suspicion_mult": 3, "gossip_to_the_dead": 1.0}
    cluster.start_python(ours[0], None)
    cluster.start_python(ours[1], ours[0])
    for node in theirs:
        cluster.start_go(node, ours[0], **quick)
    cluster.await_whole(WHOLE_WITHIN, "two of each kind")
    for node in ours:
        cluster.allow_unreachable(node)
    names = {node.name for node in theirs}

    peers.allow("other probes failed")  # a probe can begin during the cut, and its stream after the cut
    cluster.lab.partition(ours, theirs)
    until(lambda: all(peer.members().keys() == names for peer in cluster.go), 60, "the Go half has buried ours")
    for node in ours:
        until(lambda n=node: all(states(n)[name] == "failed" for name in names), 30, f"{node.name} has buried it")
    cluster.lab.heal()

    cluster.await_whole(30, "two of each kind again")


# --- one program replaces the other


@pytest.mark.parametrize("number", [8, 10], ids=["4-bytes", "16-bytes"])
@pytest.mark.parametrize("end", ["leave", "kill"])
def test_wesher_can_replace_a_go_node_and_the_go_node_can_return(cluster: MixedCluster, number: int, end: str) -> None:
    """Name and options stay the same, so the announced address has the same bytes. There is no conflict, whether the
    old program left or was killed."""
    node = cluster.lab.nodes[number - 1]
    stop = {"leave": cluster.leave, "kill": cluster.kill}[end]
    marks = cluster.mark_all()

    stop(node)
    cluster.start_python(node, cluster.other(node), wide=wide(number), forget=True)
    cluster.await_whole(WHOLE_WITHIN, f"{node.name} is ours")

    stop(node)
    cluster.start_go(node, cluster.other(node), wide=wide(number), again=True)
    cluster.await_whole(WHOLE_WITHIN, f"{node.name} is Go's again")

    assert not [event for peer in cluster.go for event in peer.seen("conflict", since=marks.get(peer.name, 0))]


def test_wesher_can_replace_a_go_node_that_left_with_the_other_form_of_its_address(cluster: MixedCluster) -> None:
    """For Go, an address of 4 bytes and one of 16 bytes are different. It accepts the change only after a leave."""
    node = cluster.lab.nodes[7]

    def leave() -> None:
        """Gossip can miss a Go node, which then only learns of the leave from its probes or a push/pull."""
        marks = cluster.mark_all()
        cluster.leave(node)
        until(
            lambda: all(peer.seen("leave", since=marks[peer.name], name=node.name) for peer in cluster.go),
            90,
            f"every Go node knows that {node.name} has left",
        )

    leave()
    cluster.start_python(node, cluster.other(node), wide=True, forget=True)
    cluster.await_whole(WHOLE_WITHIN, f"{node.name} is ours, in 16 bytes")

    leave()
    cluster.start_go(node, cluster.other(node), again=True)
    cluster.await_whole(WHOLE_WITHIN, f"{node.name} is Go's again, in 4")
