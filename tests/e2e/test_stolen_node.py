"""Root on a stolen node has its keys, its certificate and the cluster key. He can't dodge a revocation, and afterwards
all he gets is the door. Neither does anybody else get more for having the cluster key."""

from __future__ import annotations

import base64
import os
import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from itertools import count
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.e2e.thief import GOSSIP_PORT, KEYRING, Thief, make_datagram, make_request
from tests.lab import Daemon, Lab, Node, until
from tests.lab.compression import compress_message
from tests.lab.faults import expect
from tests.lab.mesh import ask, await_mesh, managed_names, overlay_addresses, rename, start, states
from tests.lab.owned_daemons import (
    OWNED,
    OWNER,
    certify,
    is_turned_away,
    key_of,
    knows,
    list_members,
    problems,
    publish,
    start_signed,
)
from tests.lab.owner import Owner
from tests.lab.owners_computer import run_owner_on, settle_owner_on
from wesher.admin.control.command_answers import Keys
from wesher.common.host.clock import seconds_since_2020
from wesher.common.metadata import node as metadata
from wesher.common.wire.codec import encode
from wesher.common.wire.extensions import ForgetMessage, KeyPhase, KeyRecord, encode_extensions
from wesher.common.wire.knock import DoorAnswer
from wesher.common.wire.messages import Alive, Dead, MessageType, UserMessage
from wesher.common.wire.stream import StreamReader
from wesher.common.wire.structs import write_struct
from wesher.common.wire.timestamps import MIN_VALID_TIME_S
from wesher.common.wire.view_query import make_view_query
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import MAX_ATTEMPT, derive

pytestmark = pytest.mark.root

AS_NOBODY = "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"


def forge_leave(name: str, hours_ahead: int) -> Dead:
    """Return a leave that its node can only refute with an incarnation which it would never reach by itself."""
    return Dead(seconds_since_2020() + 3600 * hours_ahead, name, name)


def has_refuted(node: Node, leave: Dead) -> bool:
    return list_members(node, "incarnation")[node.name] > leave.incarnation


def revoke_by_name(node: Node, name: str) -> None:
    """Revoke from a node where the owner has never worked, so that there is no record of past approvals."""
    key = Ed25519PrivateKey.from_private_bytes(OWNER.seed)
    node.write("/run/owner", key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    node.run("sh", "-c", "ssh-keygen -y -f /run/owner >/run/owner.pub")
    settle_owner_on(node)
    run_owner_on(node, "revoke", name, "--yes").check_returncode()


def measure_cpu_s(daemon: Daemon, action: Callable[[], object], repeats: int) -> float:
    """Return the CPU time that the agent uses while `action` is repeated."""

    def read() -> float:
        fields = Path(f"/proc/{daemon.agent_pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = read()
    for _ in range(repeats):
        action()
    return read() - before


@pytest.mark.quick
def test_a_revoked_node_neither_reads_nor_forges_gossip_whatever_certificate_it_shows(lab: Lab) -> None:
    db1, db2, stolen = lab.nodes
    start_signed(lab.nodes)
    thief, revocation = Thief(stolen, [db1]), OWNER.revoke(key_of(stolen))
    thief.tell(db1, leave := forge_leave(db1.name, 1))
    assert has_refuted(db1, leave)
    assert db2.name in thief.read_members(db1)

    publish(db1, revocation)

    self_signed = certify(stolen, Owner(bytes(32)))
    for chain in (thief.chain, (certify(db2),), (self_signed,), ()):
        thief.chain = chain
        thief.tell(db1, leave := forge_leave(db1.name, 2))
        assert not has_refuted(db1, leave)
        assert thief.ask_for_members(db1) == DoorAnswer((certify(db1),), (revocation,))
    await_mesh([db1, db2])


def test_a_local_user_with_the_cluster_key_gets_only_the_door_through_a_tunnel(make_lab: Callable[[int], Lab]) -> None:
    """WireGuard vouches for the machine, and not for the user on it who has kept an old invitation."""
    db1, db2 = nodes = make_lab(2).nodes
    start_signed(nodes)
    leave, target = forge_leave(db1.name, 1), f"{managed_names(db2)[db1.name]}/{GOSSIP_PORT}"
    db2.write("/run/leave", make_datagram(encode(leave)), 0o644)
    db2.write("/run/query", make_request(encode(make_view_query(None))), 0o644)

    script = f"cat /run/leave >/dev/udp/{target}; exec 3<>/dev/tcp/{target}; cat /run/query >&3; base64 <&3"
    answer = StreamReader(KEYRING).decrypt(base64.b64decode(db2.run(*AS_NOBODY, "bash", "-ec", script).stdout))

    assert answer == bytes(DoorAnswer((certify(db1),)))
    assert not has_refuted(db1, leave)


def test_a_node_that_has_had_itself_forgotten_is_still_revoked_by_name(lab: Lab) -> None:
    db1, db2, stolen = lab.nodes
    *_, daemon = start_signed(lab.nodes)
    thief, key = Thief(stolen, [db1, db2]), key_of(stolen)
    daemon.kill()
    now = seconds_since_2020() + 5
    forget = UserMessage(encode_extensions([ForgetMessage(stolen.name, now)]))
    for node in (db1, db2):
        thief.tell(node, Dead(now, stolen.name, stolen.name), forget)
    until(lambda: list_members(db2)[stolen.name] == "absent", 10, "only its certificate is left")

    revoke_by_name(db2, stolen.name)

    start(stolen, *OWNED, "--join", db1.address)
    until(lambda: is_turned_away(stolen), 20, "it is turned away")
    await_mesh([db1, db2])
    assert not any(knows(node, key, stolen.name) for node in (db1, db2))


def test_the_cluster_key_never_changes_so_there_is_none_to_plant_or_to_steal(lab: Lab) -> None:
    db1, db2, stolen = lab.nodes
    start_signed(lab.nodes)
    before = ask(db1, Keys)["keys"]
    record = KeyRecord(bytes(range(32)), seconds_since_2020(), 0, max(KeyPhase))

    Thief(stolen, [db1]).tell(db1, UserMessage(encode_extensions([record])), leave := forge_leave(db1.name, 1))
    assert has_refuted(db1, leave)
    refused = db1.wesher("key", "rotate", check=False)
    assert (refused.returncode, expect(Fault.OWNER_REVOKES).is_in(refused.stderr)) == (1, True)
    revoke_by_name(db1, stolen.name)

    await_mesh([db1, db2])
    assert ask(db1, Keys)["keys"] == ask(db2, Keys)["keys"] == before


@pytest.mark.covers("T-60")
def test_a_member_cannot_bring_in_a_node_that_no_owner_has_approved(lab: Lab) -> None:
    """He tries one without a certificate, one with another's, and his own key under an absent member's name."""
    db1, off, stolen = lab.nodes
    _, daemon, _ = start_signed(lab.nodes)
    thief, own = Thief(stolen, [db1]), b"\x42" * 32
    entry = thief.read_members(db1)[off.name]
    meta = metadata.decode(entry.meta)
    daemon.kill()
    until(lambda: states(db1)[off.name] == "failed", 30, "the member is considered failed")

    forged = {
        "plain": replace(meta, public_key=own, certificate=None, overlay_addr=derive(OWNER.net, b"plain", 0)),
        "borrowed": replace(meta, overlay_addr=derive(OWNER.net, b"borrowed", 0)),
        off.name: replace(meta, public_key=own),
    }
    for name, one in forged.items():
        address = ip_address(stolen.address).packed
        thief.tell(db1, Alive(seconds_since_2020() + 5, name, address, GOSSIP_PORT, metadata.encode(one)))

    assert all(name in problems(db1) for name in ("plain", "borrowed"))
    assert states(db1) == {off.name: "failed", stolen.name: "alive"}
    assert not knows(db1, own, "plain")
    start(off, "--join", db1.address, *OWNED)
    await_mesh(lab.nodes)


def search_names_that_can_claim(
    owner: Owner, wanted: IPv4Address | IPv6Address, taken: IPv4Address | IPv6Address
) -> Iterator[tuple[str, int]]:
    """Yield the names from which `wanted` follows at a later attempt, each with that attempt. Their first address is
    neither `wanted` nor `taken`."""
    for number in count():
        name = f"web{number}"
        for attempt in range(1, MAX_ATTEMPT + 1):
            is_wanted = derive(owner.net, name.encode(), attempt) == wanted
            if is_wanted and derive(owner.net, name.encode(), 0) not in (wanted, taken):
                yield name, attempt


@pytest.mark.hosts("plain", because="it needs an overlay net of its own")
def test_a_member_cannot_take_the_address_of_another_with_an_older_claim(lab: Lab) -> None:
    """Its name was chosen so that db1's address is among those that follow from it. Without an owner, db1 would
    give way."""
    app, db1, stolen = lab.nodes
    owner = Owner(net=ip_network("10.70.0.0/24"))
    wanted = derive(owner.net, db1.name.encode(), 0)
    taken = derive(owner.net, app.name.encode(), 0)
    name, attempt = next(search_names_that_can_claim(owner, wanted, taken))
    rename(stolen, name)

    options = *OWNED, "--overlay-net", str(owner.net), "--join", app.address
    *_, daemon = [start(node, *options) for node in lab.nodes]
    publish(app, *(certify(node, owner) for node in lab.nodes))
    await_mesh(lab.nodes)

    thief = Thief(stolen, [app, db1])
    names = managed_names(app)
    thief.chain = (certify(stolen, owner),)
    entry = thief.read_members(app)[name]
    os.kill(daemon.agent_pid, signal.SIGSTOP)

    claim = metadata.AddressClaim(attempt, MIN_VALID_TIME_S)
    meta = metadata.encode(replace(metadata.decode(entry.meta), overlay_addr=wanted, claim=claim))
    for node in (app, db1):
        thief.tell(node, Alive(entry.incarnation + 60, name, entry.addr, entry.port, meta))
        assert list_members(node, "overlay_addr")[name] == names[name]

    assert managed_names(app) == names
    assert overlay_addresses(db1) == {str(wanted)}


def test_a_revoked_node_cannot_make_a_member_decompress_anything(make_lab: Callable[[int], Lab]) -> None:
    """A few hundred bytes that unpack to 8,192 members cost about a hundred times as much as a ping. After the
    revocation they cost no more than one, with an envelope or without."""
    db1, stolen = nodes = make_lab(2).nodes
    daemon, _ = start_signed(nodes)
    thief = Thief(stolen, [db1])
    header = write_struct({b"Nodes": 8192, b"UserStateLen": 0, b"Join": False})
    bomb = compress_message(bytes([MessageType.PUSH_PULL]) + header + b"\x80" * 8192)
    as_member_s = measure_cpu_s(daemon, lambda: thief.ask(db1, bomb), 20)

    publish(db1, OWNER.revoke(key_of(stolen)))

    for chain in (thief.chain, ()):
        thief.chain = chain
        assert isinstance(thief.ask(db1, bomb), DoorAnswer)
        assert measure_cpu_s(daemon, lambda: thief.ask(db1, bomb), 20) < as_member_s / 3
