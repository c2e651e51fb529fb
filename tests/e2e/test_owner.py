"""In a mesh with an owner, gossip ignores everyone whom no owner has signed. A revocation evicts a node everywhere, and
for good."""

from __future__ import annotations

import base64
from collections.abc import Callable
from ipaddress import ip_network

import pytest

from tests.e2e.thief import Thief
from tests.lab import Lab, until
from tests.lab.faults import expect_cause
from tests.lab.mesh import AGENT_UID, HELPER_UID, INTERFACE, await_mesh, peer_keys, rename, start, status
from tests.lab.owned_daemons import (
    OWNED,
    OWNER,
    approve,
    certify,
    is_turned_away,
    key_of,
    knows,
    list_members,
    problems,
    publish,
    start_signed,
)
from tests.lab.owner import Owner, as_argument
from wesher.common.wire.knock import DoorAnswer
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

STATE_DIR, KEY_DIR = "/var/lib/wesher", "/var/lib/wesher-priv"


@pytest.mark.smoke
def test_a_node_joins_after_its_approval_and_not_before(make_lab: Callable[[int], Lab]) -> None:
    """Until then, all that it learns is its contact's certificate. Its log says once that it waits."""
    first, second, new = make_lab(3).nodes
    start_signed([first, second])
    daemon = start(new, "--join", first.address, *OWNED, "--log-level", "debug")
    key = key_of(new)
    until(lambda: "the other nodes ignore this one" in daemon.stderr_text(), 10, "the new node has knocked")
    until(lambda: first.name in list_members(new), 10, "it has its contact's certificate")

    assert list_members(new) == {first.name: "absent", new.name: "alive"}
    assert not any(knows(node, key, new.name) for node in (first, second))
    assert not peer_keys(new)

    approve(second, new)

    await_mesh([first, second, new])
    assert [problems(node) for node in (first, second, new)] == ["", "", ""]
    log = daemon.stderr_text()
    assert expect_cause(Fault.NOT_SIGNED_HERE).count_in(log) == 1
    assert "could not join" not in log


def test_a_founder_without_contacts_gets_its_certificate_from_a_node_that_calls(make_lab: Callable[[int], Lab]) -> None:
    """The owner approves both on the second node. The founder knows nobody to ask, so it knocks back."""
    nodes = founder, second = make_lab(2).nodes
    start(founder, *OWNED)
    start(second, "--join", founder.address, *OWNED)

    approve(second, *nodes)

    await_mesh(nodes)


@pytest.mark.hosts("ipv6", because="it is about IPv6")
def test_an_owner_approves_and_revokes_with_ipv6_inside_and_outside_the_tunnels(lab: Lab) -> None:
    first, second, third = lab.nodes
    owner = Owner(net=ip_network("fd00:77::/64"))
    for node in lab.nodes:
        start(node, *OWNED, "--overlay-net", str(owner.net), *(() if node is first else ("--join", first.address)))
    publish(first, *(certify(node, owner) for node in lab.nodes))
    await_mesh(lab.nodes)

    publish(second, owner.revoke(key_of(third)))

    await_mesh([first, second])
    until(lambda: is_turned_away(third), 20, "the revoked node knows that it is out")


def test_the_successor_of_an_evicted_node_is_a_member_at_once(make_lab: Callable[[int], Lab]) -> None:
    """It has the same name and another address, and the evicted node still answers pings."""
    first, second, stolen, successor = make_lab(4).nodes
    running = start_signed([first, second, stolen])
    old_key = key_of(stolen)
    rename(successor, stolen.name)
    start(successor, "--join", first.address, *OWNED)
    approve(first, successor)

    publish(second, OWNER.revoke(old_key))

    await_mesh([first, second, successor])
    assert running[2].alive()
    for node in (first, second):
        assert base64.b64encode(old_key).decode() not in peer_keys(node)
        assert {peer["endpoint"] for peer in status(node)["peers"]} >= {successor.address}
    until(lambda: not peer_keys(stolen), 20, "the evicted node has no tunnels any more")


@pytest.mark.smoke
def test_an_evicted_node_stays_out_after_each_member_was_away_or_restarted(make_lab: Callable[[int], Lab]) -> None:
    """A member that is off during the revocation gets it when it comes back."""
    first, away, evicted = make_lab(3).nodes
    running = start_signed([first, away, evicted])
    key = key_of(evicted)
    until(lambda: evicted.name.encode() in away.read(f"{STATE_DIR}/{INTERFACE}.json"), 20, "it has saved the members")
    running[1].kill()
    publish(first, OWNER.revoke(key))
    until(lambda: not knows(first, key, evicted.name), 3, "the first node has evicted it")

    running[1] = start(away, *OWNED)

    await_mesh([first, away])
    until(lambda: not knows(away, key, evicted.name), 10, "the member that was away has evicted it too")
    for daemon in running:
        daemon.kill()
    start(evicted, "--join", first.address, *OWNED)
    start(first, *OWNED)
    start(away, *OWNED)
    until(lambda: is_turned_away(evicted), 10, "the evicted node knows that it is out")
    await_mesh([first, away])
    for node in (first, away):
        assert not knows(node, key, evicted.name)
        assert list_members(node)[evicted.name] == "revoked"
    assert not evicted.ping(first.name)


def test_a_revocation_counts_although_the_disk_is_full_and_survives_a_kill(make_lab: Callable[[int], Lab]) -> None:
    """The helper saves it when the disk has room. After the restart, nobody else can repeat it, and the thief of the
    evicted node comes back with its certificate."""
    first, evicted = make_lab(2).nodes
    for directory, uid in ((STATE_DIR, AGENT_UID), (KEY_DIR, HELPER_UID)):
        first.run("mkdir", directory)
        first.run("mount", "-t", "tmpfs", "-o", f"size=32k,mode=0700,uid={uid},gid={uid}", "tmpfs", directory)
    daemon, other = start_signed([first, evicted])
    key, thief = key_of(evicted), Thief(evicted, [first])
    for directory in (STATE_DIR, KEY_DIR):
        assert first.run("dd", "if=/dev/zero", f"of={directory}/rubbish", "bs=4096", check=False).returncode == 1

    publish(first, OWNER.revoke(key))

    assert not knows(first, key, evicted.name)
    log = "the helper cannot store a revocation: No space left on device; will retry"
    until(lambda: log in daemon.stderr_text(), 5, "the log names the full disk")
    first.run("rm", f"{KEY_DIR}/rubbish", f"{STATE_DIR}/rubbish")
    until(lambda: key.hex().encode() in first.read(f"{KEY_DIR}/{INTERFACE}.revoked"), 10, "the helper has saved it")
    state = f"{STATE_DIR}/{INTERFACE}.json"
    until(lambda: as_argument(OWNER.revoke(key)).encode() in first.read(state), 20, "the agent has saved it")
    daemon.kill()
    other.kill()
    start(first, *OWNED)
    until(lambda: status(first), 10, "the first node is back")
    assert isinstance(thief.ask_for_members(first), DoorAnswer)
    assert not knows(first, key, evicted.name)


def test_a_node_that_has_lost_its_state_file_gets_its_certificate_back(make_lab: Callable[[int], Lab]) -> None:
    """The members still have it, so no owner must approve the node again."""
    first, second = make_lab(2).nodes
    running = start_signed([first, second])
    running[1].kill()
    second.run("rm", f"{STATE_DIR}/{INTERFACE}.json")

    start(second, "--join", first.address, *OWNED)

    await_mesh([first, second])
    until(lambda: problems(second) == problems(first) == "", 10, "nobody waits for an owner")
