"""In a mesh with an owner, gossip ignores everyone whom no owner has signed. A revocation evicts a node everywhere, and
for good."""

from __future__ import annotations

import base64
from collections.abc import Callable
from ipaddress import ip_address

import pytest

from privhelper.addressing import derive
from tests.e2e.fake_members import let_in
from tests.e2e.mesh import (
    AGENT_UID,
    HELPER_UID,
    INTERFACE,
    ask,
    await_mesh,
    managed_names,
    peer_keys,
    rename,
    start,
    status,
)
from tests.e2e.owned_mesh import OWNED, OWNER, approve, key_of, problems, publish, start_signed
from tests.lab import Lab, Node, until
from tests.lab.owner import NET, as_argument
from wesher.control.answers import MemberList
from wesher.mesh.metadata import AddressClaim, MetaFormat, NodeMeta, encode

pytestmark = pytest.mark.root

STATE_DIR, KEY_DIR = "/var/lib/wesher", "/var/lib/wesher-priv"


def knows(node: Node, key: bytes, name: str) -> bool:
    """Return whether the node has a tunnel, a hosts line or a live member with this key or name."""
    has_tunnel = base64.b64encode(key).decode() in peer_keys(node)
    return has_tunnel or name in managed_names(node) or name in {peer["name"] for peer in status(node)["peers"]}


@pytest.mark.smoke
def test_a_node_is_in_the_mesh_within_seconds_after_its_approval_and_not_before(make_lab: Callable[[int], Lab]) -> None:
    """Until then, it has no tunnel, no name and no hosts line. Its log says once that it waits."""
    first, second, new = make_lab(3).nodes
    start_signed([first, second])
    daemon = start(new, "--join", first.address, *OWNED)
    key = key_of(new)
    until(lambda: new.name in problems(first), 10, "the first node names the new one")
    until(lambda: set(managed_names(new)) == {first.name, second.name}, 10, "the new node knows the members")

    assert not any(knows(node, key, new.name) for node in (first, second))
    assert not new.ping(first.name)

    approve(second, new)

    await_mesh([first, second, new])
    assert [problems(node) for node in (first, second, new)] == ["", "", ""]
    log = daemon.stderr_text()
    assert log.count("no owner has approved it") == 1
    assert "could not join" not in log


def test_a_stranger_cannot_keep_a_certificate_from_its_node(make_lab: Callable[[int], Lab]) -> None:
    """The stranger announces the new node with its certificate before the node has got that itself."""
    first, new, stranger = make_lab(3).nodes
    start_signed([first])
    start(new, "--join", first.address, *OWNED)
    key = key_of(new)
    until(lambda: new.name in problems(first), 10, "the new node is ignored")
    let_in(stranger, {new.name: announce(new.name, key, OWNER.approve(new.name, key).signature)}, first.address)
    until(lambda: knows(first, key, new.name), 10, "the first node believes the stranger")

    approve(first, new)

    until(lambda: "no owner has approved it" not in problems(new), 15, "the new node has its certificate")


@pytest.mark.guards("T-60")
def test_a_stranger_with_the_cluster_key_gets_no_tunnel_and_no_name(make_lab: Callable[[int], Lab]) -> None:
    """It also shows the certificate of another node, and uses the name of a member that is off."""
    first, off, stranger = make_lab(3).nodes
    running = start_signed([first, off])
    key, own = key_of(off), b"\x42" * 32
    certificate = OWNER.approve(off.name, key).signature
    running[1].kill()
    until(lambda: status(first)["peers"][0]["state"] == "failed", 30, "the member is considered failed")

    members = {
        "plain": encode(NodeMeta(ip_address("10.1.2.3"), own, MetaFormat.V03, None)),
        "borrowed": announce("borrowed", key, certificate),
        off.name: announce(off.name, own, certificate),
    }
    let_in(stranger, members, first.address)

    until(lambda: all(name in problems(first) for name in ("plain", "borrowed")), 15, "all are ignored")
    assert not any(knows(first, own, name) for name in members if name != off.name)
    (peer,) = status(first)["peers"]
    assert (peer["name"], peer["state"]) == (off.name, "failed")
    assert base64.b64encode(own).decode() not in peer_keys(first)
    start(off, "--join", first.address, *OWNED)
    await_mesh([first, off])


def test_the_successor_of_an_evicted_node_is_a_member_at_once(make_lab: Callable[[int], Lab]) -> None:
    """It has the same name and another address, and the evicted node still answers pings."""
    first, second, stolen, successor = make_lab(4).nodes
    running = start_signed([first, second, stolen])
    old_key = key_of(stolen)
    rename(successor, stolen.name)
    start(successor, "--join", first.address, *OWNED)
    key = key_of(successor)
    publish(first, OWNER.approve(successor.name, key))

    publish(second, OWNER.revoke(old_key))

    await_mesh([first, second, successor])
    assert running[2].alive()
    for node in (first, second):
        assert base64.b64encode(old_key).decode() not in peer_keys(node)
        assert {peer["endpoint"] for peer in status(node)["peers"]} >= {successor.address}
    until(lambda: not managed_names(stolen), 10, "the evicted node has no names any more")


def test_an_evicted_node_stays_out_after_each_member_was_away_or_restarted(make_lab: Callable[[int], Lab]) -> None:
    """A member that is off during the revocation gets it when it comes back."""
    first, away, evicted = make_lab(3).nodes
    running = start_signed([first, away, evicted])
    key = key_of(evicted)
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
    until(lambda: "an owner has revoked" in problems(evicted), 10, "the evicted node knows that it is out")
    await_mesh([first, away])
    for node in (first, away):
        assert not knows(node, key, evicted.name)
        (entry,) = [entry for entry in ask(node, MemberList)["members"] if entry["name"] == evicted.name]
        assert entry["state"] == "evicted"
    assert not evicted.ping(first.name)


def announce(name: str, public_key: bytes, signature: bytes) -> bytes:
    """Return the metadata of a node with a certificate, or with an empty signature."""
    address = derive(NET, name.encode(), 0)
    return encode(NodeMeta(address, public_key, MetaFormat.V03, AddressClaim(0, 217_000_000), (), "1", signature))


def test_a_revocation_counts_although_the_disk_is_full_and_survives_a_kill(make_lab: Callable[[int], Lab]) -> None:
    """The helper saves it when the disk has room. After the restart, nobody else can repeat it, and the thief of the
    evicted node announces it with its valid certificate."""
    first, evicted = make_lab(2).nodes
    for directory, uid in ((STATE_DIR, AGENT_UID), (KEY_DIR, HELPER_UID)):
        first.run("mkdir", directory)
        first.run("mount", "-t", "tmpfs", "-o", f"size=16k,mode=0700,uid={uid},gid={uid}", "tmpfs", directory)
    daemon, other = start_signed([first, evicted])
    key = key_of(evicted)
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
    certificate = OWNER.approve(evicted.name, key).signature
    thieves = {
        evicted.name: announce(evicted.name, key, certificate),
        "witness": announce("witness", b"\x42" * 32, b""),
    }
    let_in(evicted, thieves, first.address)
    until(lambda: "witness" in problems(first), 15, "the first node has heard the thief")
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
