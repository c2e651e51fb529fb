"""Invalid sets: duplicate keys, addresses or names, too many records, and unfinished sets."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from privhelper.protocol import ViolationCode
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.hostile.attack_case import Case, Ending, run_case, table
from tests.hostile.helper_machine import MAX_PEERS, HelperMachine, get_overlay_addresses
from tests.hostile.hostile_agent import At, HostileAgent
from tests.hostile.invented_members import ALPHA, BETA, DELTA, GAMMA, members
from tests.lab.helper_protocol import SetPeers, StagedPart

pytestmark = pytest.mark.root

V = ViolationCode
TOO_MANY_RECORDS = members(2 * MAX_PEERS + 1)
WITH_ALPHAS_KEY = replace(GAMMA, public_key=ALPHA.public_key)
WITH_ALPHAS_ADDRESS = replace(GAMMA, overlay_addr=ALPHA.overlay_addr)
WITH_ALPHAS_NAME = replace(GAMMA, name=ALPHA.name.upper())
NEVER_ACCEPTED = replace(GAMMA, public_key=bytes(32))


def disconnect(agent: HostileAgent) -> None:
    """Close the connection without BYE."""
    agent.close()


@pytest.mark.guards("T-04")
@table(
    Case("a record twice", At.ADDRESSED, SetPeers((GAMMA, GAMMA)), V.DUPLICATE_KEY),
    Case("a key twice", At.CONFIGURED, SetPeers((ALPHA, BETA, WITH_ALPHAS_KEY)), V.DUPLICATE_KEY),
    Case("an address twice", At.CONFIGURED, SetPeers((ALPHA, BETA, WITH_ALPHAS_ADDRESS)), V.DUPLICATE_ADDRESS),
    Case("a name twice", At.ADDRESSED, SetPeers((ALPHA, replace(GAMMA, name=ALPHA.name))), V.DUPLICATE_NAME),
    Case("a name twice but for case", At.ADDRESSED, SetPeers((ALPHA, WITH_ALPHAS_NAME)), V.DUPLICATE_NAME),
    Case(
        "a key twice, in two parts",
        At.STAGING,
        SetPeers((replace(DELTA, public_key=GAMMA.public_key),)),
        V.DUPLICATE_KEY,
    ),
    Case(
        "a name twice, three parts apart",
        At.STAGING,
        [SetPeers((DELTA,), more=True), SetPeers((GAMMA,))],
        V.DUPLICATE_KEY,
    ),
    Case("a refused record twice", At.ADDRESSED, SetPeers((NEVER_ACCEPTED, NEVER_ACCEPTED)), V.DUPLICATE_KEY),
    Case("too many records", At.CONFIGURED, SetPeers(tuple(TOO_MANY_RECORDS)), V.COUNT),
    Case(
        "too many records, one at a time",
        At.CONFIGURED,
        [SetPeers((peer,), more=True) for peer in TOO_MANY_RECORDS],
        V.COUNT,
    ),
    Case("one record 512 times", At.CONFIGURED, SetPeers((GAMMA,) * 512), V.COUNT),
    Case("a hundred parts", At.CONFIGURED, [SetPeers((GAMMA,), more=True)] * 100, V.COUNT),
)
def test_duplicates_and_too_many_records_are_violations(machine: HelperMachine, case: Case) -> None:
    """An honest agent removes duplicates before it sends a set. The helper does not decide which of two records is
    right."""
    run_case(machine, case)


@table(
    Case("half a set", At.CONFIGURED, SetPeers((GAMMA,), more=True), StagedPart),
    Case("half a set, then EOF", At.STAGING, disconnect, None),
    Case("half a set, then the empty packet", At.STAGING, b"", Ending.CLOSED),
    Case(
        "the highest number of records without the last part",
        At.CONFIGURED,
        [SetPeers((peer,), more=True) for peer in TOO_MANY_RECORDS[1:]],
        StagedPart,
    ),
)
def test_an_unfinished_set_has_no_effect(machine: HelperMachine, case: Case) -> None:
    """The active peers stay. The helper forgets the parts with their agent."""
    run_case(machine, case)
    with closing(machine.connect(At.CONFIGURED)) as honest:
        assert [(PeerVerdict.ACCEPTED, HostsVerdict.ACCEPTED)] == honest.set([DELTA])
        honest.write()
        assert [str(DELTA.overlay_addr)] == get_overlay_addresses(machine.mesh_state())


def test_an_empty_set_removes_all_peers_and_names(machine: HelperMachine) -> None:
    """The agent may do that, because all peers come from the mesh."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        assert [] == agent.set([])
        agent.write()
        mesh_state = machine.mesh_state()
    assert not (mesh_state.peers)
    assert not (mesh_state.routes)
    assert not (mesh_state.lines)
    machine.assert_at_rest()


@pytest.mark.guards("T-18")
def test_active_peers_keep_their_places_in_a_flood_of_fakes(machine: HelperMachine) -> None:
    """There are three times as many fakes as places. The helper would accept each of them, and gets them first or
    last."""
    machine.ensure_helper()
    fakes = members(3 * MAX_PEERS, "fake")
    real = members(MAX_PEERS)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(real)
        agent.write()
        before = machine.mesh_state()
        for start in range(0, len(fakes), MAX_PEERS):
            flood = fakes[start : start + MAX_PEERS]
            for wanted in ([*flood, *real], [*real, *flood]):
                verdicts = dict(zip((peer.name for peer in wanted), agent.set(wanted), strict=True))
                assert {PeerVerdict.ACCEPTED} == {verdicts[peer.name][0] for peer in real}
                assert {(PeerVerdict.TOO_MANY, HostsVerdict.NO_PEER)} == {verdicts[peer.name] for peer in flood}
        assert before == machine.mesh_state()
        assert real == agent.active_peers()
    machine.assert_at_rest()


def test_a_flood_of_fakes_gets_only_places_that_become_free(machine: HelperMachine) -> None:
    """A returning node with a new key gets the place of its old key, even during a flood."""
    machine.ensure_helper()
    fakes, real = members(MAX_PEERS, "fake"), members(MAX_PEERS)
    returned = replace(real[0], public_key=bytes((*real[0].public_key[:31], 0x11)))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(real)
        verdicts = agent.set([*real[1:], *fakes])
        assert MAX_PEERS == [peer for peer, _ in verdicts].count(PeerVerdict.ACCEPTED)
        assert {PeerVerdict.ACCEPTED} == {peer for peer, _ in verdicts[: MAX_PEERS - 1]}
        agent.set(real)
        verdicts = agent.set([returned, *real[1:], *fakes[1:]])
        assert {PeerVerdict.ACCEPTED} == {peer for peer, _ in verdicts[:MAX_PEERS]}
        agent.write()
        assert get_overlay_addresses(machine.mesh_state()) == sorted(str(peer.overlay_addr) for peer in real)
    machine.assert_at_rest()
