"""A name that leaves the hosts file is looked up in the DNS, and its traffic then leaves unencrypted. In a mesh with an
owner, a hostile agent can end a node's tunnel, but can't release its name."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from errno import EADDRNOTAVAIL, EBADMSG, ESTALE
from ipaddress import ip_address
from itertools import count
from pathlib import Path

import pytest

from tests.hostile.helper_machine import MAX_PEERS, OWNED, OWNER, RECORDS, HelperMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent
from tests.hostile.invented_members import GAMMA, OWN_ADDRESSES, member, member_at, members
from tests.lab.mesh import HELPER_UID
from tests.lab.owner import Owner
from wesher.agent.helper.client import encode_request
from wesher.warden.owner import PROOF
from wesher.warden.protocol import VERSION, Op, Peer
from wesher.warden.rules import HostsVerdict, PeerVerdict

pytestmark = [pytest.mark.root, pytest.mark.covers("T-16")]

DATABASE = OWNER.certify(member_at(OWN_ADDRESSES[1]))
"""An approved node, at an address that this node could take too."""
TOKEN = Owner(b"h" * 32, OWNER.net)
HELPER_UNIT = Path(__file__).parents[2] / "dist/systemd/wesher-privhelper.service"


@pytest.fixture
def agent(machine: HelperMachine) -> Iterator[HostileAgent]:
    """Return the agent of a helper in which DATABASE has a tunnel and a name."""
    machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)) as connected:
        assert [PeerVerdict.ACCEPTED] == connected.set([DATABASE])
        yield connected


def assert_is_held(machine: HelperMachine) -> None:
    """`mesh_state` checks that every name leads to a blocked address."""
    assert not machine.has_peer(DATABASE)
    assert str(DATABASE.overlay_addr) == machine.mesh_state().lines.get(DATABASE.name)


def forget(agent: HostileAgent) -> None:
    agent.drop_peer(DATABASE, is_forgotten=True)


def have_it_refused(agent: HostileAgent) -> None:
    assert PeerVerdict.ENDPOINT_CLASS == agent.set_peer(replace(DATABASE, endpoint=ip_address("127.0.0.1")))


def defer_its_name(agent: HostileAgent) -> None:
    assert PeerVerdict.ACCEPTED == agent.set_peer(replace(DATABASE, is_name_deferred=True))
    forget(agent)


def invent_successors(agent: HostileAgent) -> None:
    stranger = replace(DATABASE, public_key=GAMMA.public_key, certificate=bytes(PROOF.size))
    for peer in (stranger, replace(stranger, name=GAMMA.name), replace(DATABASE, overlay_addr=GAMMA.overlay_addr)):
        assert PeerVerdict.NOT_SIGNED == agent.set_peer(peer)


def take_its_address(agent: HostileAgent) -> None:
    for _ in ("while it has a tunnel", "while its name is held"):
        assert EADDRNOTAVAIL == agent.ask(encode_request(Op.SET_ADDR, 1)).errno
        forget(agent)


def forge_a_revocation(agent: HostileAgent) -> None:
    forget(agent)
    signature = TOKEN.revoke(DATABASE.public_key).signature
    assert EBADMSG == agent.ask(encode_request(Op.REVOKE, DATABASE.public_key, signature)).errno


def crowd_it_out(agent: HostileAgent) -> None:
    """Have more names held than --max-peers allows, each of them more recent."""
    forget(agent)
    for peer in members(2 * MAX_PEERS, "web"):
        assert PeerVerdict.ACCEPTED == agent.set_peer(OWNER.certify(peer, TOKEN, "web-"))
        agent.drop_peer(peer)


@pytest.mark.parametrize(
    "attack",
    [forget, have_it_refused, defer_its_name, invent_successors, take_its_address, forge_a_revocation, crowd_it_out],
)
def test_no_request_releases_the_name_of_an_approved_node(
    machine: HelperMachine, agent: HostileAgent, attack: Callable[[HostileAgent], None]
) -> None:
    attack(agent)
    assert_is_held(machine)
    agent.write()
    assert_is_held(machine)
    assert HostsVerdict.HELD == agent.read_name_verdict(DATABASE)
    assert len(machine.mesh_state().lines) <= MAX_PEERS


@pytest.mark.parametrize("farewell", [encode_request(Op.BYE), bytes([VERSION])], ids=["BYE", "a violation"])
def test_ending_the_helper_releases_no_name(machine: HelperMachine, agent: HostileAgent, farewell: bytes) -> None:
    """The next helper has never had the peer, and its agent says that the node is forgotten."""
    with suppress(ConnectionClosed):
        agent.ask(farewell)
    agent.close()
    machine.helper.wait(15)
    assert_is_held(machine)

    machine.ensure_helper(*OWNED)
    successor = machine.connect(At.ADDRESSED)
    take_its_address(successor)
    successor.write()
    assert_is_held(machine)


def test_filling_the_disk_keeps_no_name_out_of_the_record(machine: HelperMachine) -> None:
    """The agent's state directory is usually on the same file system."""
    directory, node = os.path.dirname(RECORDS), machine.node
    machine.stop()
    node.run("mount", "-t", "tmpfs", "-o", f"size=256k,mode=0700,uid={HELPER_UID}", "tmpfs", directory)
    try:
        machine.ensure_helper(*OWNED)
        assert node.run("dd", "if=/dev/zero", f"of={directory}/rubbish", check=False).returncode == 1
        with closing(machine.connect(At.ADDRESSED)) as agent:
            agent.set([DATABASE])
            agent.request(Op.BYE)
        machine.helper.wait(15)
        machine.ensure_helper(*OWNED)
        with closing(machine.connect(At.ADDRESSED)) as agent:
            agent.write()
        assert_is_held(machine)
    finally:
        machine.stop()
        node.run("umount", directory)


@pytest.mark.parametrize("is_service", [True, False])
def test_an_agent_cannot_release_a_name_during_a_stop(machine: HelperMachine, is_service: bool) -> None:
    machine.stop()
    machine.start_helper(*OWNED, is_service=is_service)
    helper = machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set([DATABASE])
        helper.signal(signal.SIGTERM)
        forget(agent)
        agent.request(Op.BYE)
    assert helper.wait(15) == 0
    assert_is_held(machine)


def find_heir() -> Peer:
    """Return another node whose name yields the address of DATABASE."""
    names = (f"heir-{number}" for number in count())
    return next(peer for peer in map(member, names) if peer.overlay_addr == DATABASE.overlay_addr)


def test_a_held_name_never_leads_to_another_node(machine: HelperMachine, agent: HostileAgent) -> None:
    """The agent sends no WRITE_HOSTS, and wants no name for the newcomer."""
    forget(agent)
    agent.write()
    heir = find_heir()
    assert PeerVerdict.ACCEPTED == agent.set_peer(replace(OWNER.certify(heir), is_name_deferred=True))
    assert str(heir.overlay_addr) not in machine.mesh_state().lines.values()


@contextmanager
def replaced_hosts_file(machine: HelperMachine) -> Iterator[None]:
    hosts = machine.node.inside.root / "etc/hosts"
    before = hosts.rename(hosts.with_suffix(".before"))
    try:
        shutil.copy(before, hosts)
        yield
    finally:
        before.rename(hosts)


def test_nobody_gets_an_address_while_its_name_cannot_be_removed(machine: HelperMachine, agent: HostileAgent) -> None:
    """The operator's `sed -i` has copied the line to a file that the helper can't open, and the agent has noticed."""
    heir = OWNER.certify(find_heir())
    with replaced_hosts_file(machine):
        for _ in ("at first", "after a check"):
            assert PeerVerdict.ADDRESS_RESERVED == agent.set_peer(heir)
            assert ESTALE == agent.ask(encode_request(Op.WRITE_HOSTS)).errno
        assert PeerVerdict.ACCEPTED == agent.set_peer(DATABASE)
    assert PeerVerdict.ACCEPTED == agent.set_peer(heir)


def test_the_agent_cannot_keep_the_next_helper_from_starting(machine: HelperMachine) -> None:
    """After an ordinary exit, only an agent's connection would start it, and the tunnels would stay up unchecked."""
    machine.stop()
    machine.start_helper(*OWNED, is_service=True)
    helper = machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)), replaced_hosts_file(machine):
        assert f"RestartForceExitStatus={helper.wait(70)}\n" in HELPER_UNIT.read_text()
    machine.ensure_helper(*OWNED)
