"""Connections between the model's devices, and what `wesher-owner connections` has to say about them.

The model decides what is admitted, in place of the kernel. The recorder's real code names and stores that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from itertools import product
from typing import Any, NamedTuple

from tests.unit.owner.fake_hosts import NET
from tests.unit.owner.fake_system import RECORD_DIRECTORY
from tests.unit.owner.model.meaning import PORTS, Right
from tests.unit.owner.model.nodes import Node
from tests.unit.owner.model.team import Team
from wesher.admin.connections.files import State, read_state
from wesher.admin.connections.identities import Identities
from wesher.common.config.settings import Settings
from wesher.common.connections.entries import Surroundings
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import Name
from wesher.gateway.roster import Roster
from wesher.recorder import surroundings
from wesher.recorder.counters import Flow, Stage, Tally
from wesher.recorder.ledger import Ledger
from wesher.recorder.reading import list_connections


class Admission(NamedTuple):
    """The `node` has admitted the device that had this `name` and `address` at the time."""

    node: Node
    name: str
    address: str
    port: int


def connect_everybody(team: Team) -> Iterator[Admission]:
    """Have each node and guest try each port of every node that keeps a record, and yield what gets through."""
    rights = team.list_rights()
    nodes = [node for node in team.world.nodes.values() if node.is_joined]
    sources = [(node.name, node.name, node.address) for node in nodes]
    sources += [(device.key, device.name, ip_address(device.address)) for device in team.list_served()]

    for node in filter(lambda node: node.is_recording, nodes):
        tallies = {stage: Tally(Counter(), set()) for stage in Stage}
        for (identity, name, address), port in product(sources, PORTS):
            flow = Flow(address, node.address, 6, port)
            tallies[Stage.ATTEMPTED].counts[flow] += 1
            if Right(identity, node.name, port) in rights:
                tallies[Stage.ADMITTED].counts[flow] += 1
                yield Admission(node, name, str(address), port)

        own_guests = tuple((Name(guest.device.name), ip_address(guest.device.address)) for guest in node.list_served())
        names = {other.address: other.name for other in nodes}
        identities = Identities(NET, Policy.of(Settings(node.settings)), names, Roster(guests=own_guests))
        now = int(node.read_clock(team.world.now))
        (node.directory / RECORD_DIRECTORY).mkdir(exist_ok=True)
        directory = str(node.directory / RECORD_DIRECTORY)
        state = read_state(directory) or State(since=0, until=now, surroundings=Surroundings(since=0))
        seen = surroundings.update(state.surroundings, surroundings.list_sightings(identities, (), ()), now, 0)
        ledger = Ledger(directory, State(since=0, until=now, surroundings=seen), log=lambda _: None)
        ledger.add(list_connections(tallies, identities, identities), now, now)
        assert ledger.save(ledger.state)


def check_answer(answer: Any, admissions: Collection[Admission], name: str, honest_nodes: Collection[Node]) -> None:
    """The `answer` about the device `name` has each of its admissions, or a gap for that node, and invents none."""
    shown = {(entry["node"], entry["address"], entry["port"]) for entry in answer["connections"] if entry["admitted"]}
    assert shown <= {(admission.node.name, admission.address, admission.port) for admission in admissions}

    with_gap = {gap["node"] for gap in answer["gaps"] if gap["reason"] != "unrouted"}  # that one hides no admission
    for node in honest_nodes:
        assert node.name in answer["nodes"]
        assert node.is_recording or node.name in with_gap
    for admission in admissions:
        if admission.name == name and admission.node in honest_nodes and admission.node.name not in with_gap:
            assert (admission.node.name, admission.address, admission.port) in shown
