"""Requests in any order. Only two orders are violations, and no other one can break a promise."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from random import Random

import pytest

from privhelper.bounds import Address
from tests.hostile.attack_case import Answered, Case, Ending, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine, assert_consistent, get_overlay_addresses
from tests.hostile.host_state import read_allowed_addresses, read_host
from tests.hostile.hostile_agent import READ_PEERS, At, HostileAgent
from tests.hostile.invented_members import ALPHA, ENDPOINT, NAME, OWN_ADDRESSES, members
from tests.hostile.operator_settings import GATEWAY, HOST_ROUTE, NEXT_HOP, OTHERS_ROUTE, RESOLVER
from tests.hostile.peer_verdicts import ACCEPTED
from tests.lab.mesh import INTERFACE
from tests.lab.requirements import needs_lasting_tables
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import LEARNED, Op, Peer, Topic

pytestmark = pytest.mark.root

REQUESTS = {
    Op.READ: READ_PEERS,
    Op.SET_ADDR: encode_request(Op.SET_ADDR, 0),
    Op.SET_PEER: encode_request(Op.SET_PEER, ALPHA),
    Op.DROP_PEER: encode_request(Op.DROP_PEER, ALPHA.public_key, True),
    Op.WRITE_HOSTS: encode_request(Op.WRITE_HOSTS),
    Op.BYE: encode_request(Op.BYE),
}


@pytest.mark.covers("T-02")
@table(
    Case("SET_PEER before SET_ADDR", REQUESTS[Op.SET_PEER], Violation.NO_ADDRESS, at=At.NEW),
    Case("DROP_PEER before SET_ADDR", REQUESTS[Op.DROP_PEER], Answered(), at=At.NEW),
    Case("WRITE_HOSTS before SET_ADDR", REQUESTS[Op.WRITE_HOSTS], Answered(), at=At.NEW),
    *(Case(f"{op.name} after BYE", request, Violation.AFTER_BYE, at=At.ENDED) for op, request in REQUESTS.items()),
    Case("the empty packet after BYE", b"", Ending.CLOSED, at=At.ENDED),
)
def test_a_request_at_the_wrong_time_is_a_violation_or_changes_nothing(machine: HelperMachine, case: Case) -> None:
    run_case(machine, case)


# --- random requests -------------------------------------------------------------------------------------------------

FORBIDDEN = [*map(ip_address, (GATEWAY, HOST_ROUTE, NEXT_HOP, OTHERS_ROUTE, RESOLVER, "8.8.8.8"))]
ENABLED_LINE = re.compile(rf"(?m)^([^#\s]+)\t(\S+)\t.* {INTERFACE}$")


@dataclass
class RandomAttack:
    """An agent whose keys, names and addresses collide all the time, and what it has been promised so far."""

    agent: HostileAgent
    chance: Random
    nodes: Sequence[Peer]
    has_owner: bool
    signed: set[tuple[bytes, str, Address]] = field(default_factory=set)
    revoked: set[bytes] = field(default_factory=set)
    users: dict[str, str] = field(default_factory=dict)  # the name of the node that last had each address
    named: dict[str, Peer] = field(default_factory=dict)  # the names that must be in the hosts file after a write
    accepted_count: int = 0

    def step(self) -> None:
        steps = {self.set_peer: 70, self.drop_peer: 15, self.set_address: 5, self.agent.write: 5, self.read: 5}
        (chosen,) = self.chance.choices(list(steps), list(steps.values()))
        chosen()

    def set_peer(self) -> None:
        chance = self.chance
        free = [node.overlay_addr for node in self.nodes] + [*map(ip_address, OWN_ADDRESSES)]
        peer = replace(chance.choice(self.nodes), overlay_addr=chance.choice(3 * free + FORBIDDEN))
        if self.has_owner:
            peer = OWNER.certify(peer)
            self.signed.add((peer.public_key, peer.name, peer.overlay_addr))
        if chance.random() < 0.3:
            endpoint = chance.choice([*free, LEARNED, ip_address(ENDPOINT), ip_address("127.0.0.1")])
            peer = replace(peer, endpoint=endpoint, relay_port=chance.choice((0, 7946)))
        if chance.random() < 0.2:
            other = chance.choice(self.nodes)
            peer = chance.choice((replace(peer, name=other.name), replace(peer, public_key=other.public_key)))
        peer = replace(peer, is_name_deferred=chance.random() < 0.2, is_reset=chance.random() < 0.1)
        if self.agent.set_peer(peer) == ACCEPTED:
            self.accepted_count += 1
            is_deferred = peer.is_name_deferred and peer.name not in self.named
            self._hand_over(peer.overlay_addr, peer.name)
            if not is_deferred:
                self.named[peer.name] = peer

    def drop_peer(self) -> None:
        node, is_forgotten = self.chance.choice(self.nodes), self.chance.random() < 0.5
        self.agent.drop_peer(node, is_forgotten=is_forgotten)
        if is_forgotten and not self.has_owner:
            self._release(node.public_key)

    def set_address(self) -> None:
        errno, address = self.agent.ask(encode_request(Op.SET_ADDR, self.chance.randrange(len(OWN_ADDRESSES))))
        if not errno:
            assert not self.has_owner or all(peer.overlay_addr.packed != address for peer in self.named.values())
            self._hand_over(ip_address(address), NAME)

    def read(self) -> None:
        self.agent.request(Op.READ, self.chance.choice(list(Topic)), self.chance.choice((0, 1, 2**63)))

    def revoke(self) -> None:
        key = self.chance.choice(self.nodes).public_key
        self.agent.request(Op.REVOKE, key, OWNER.revoke(key).signature)
        self.revoked.add(key)
        self._release(key)

    def _hand_over(self, address: Address, name: str) -> None:
        self.users[str(address)] = name
        self.named = {other: peer for other, peer in self.named.items() if peer.overlay_addr != address}

    def _release(self, key: bytes) -> None:
        self.named = {name: peer for name, peer in self.named.items() if peer.public_key != key}


def list_addresses(peers: Iterable[Peer]) -> list[str]:
    return sorted(str(peer.overlay_addr) for peer in peers)


def assert_promises_hold(machine: HelperMachine, attack: RandomAttack, *, has_rules: bool) -> None:
    attack.agent.write()
    peers = attack.agent.active_peers()
    while True:
        state = read_host(machine.node).mesh_state
        allowed = read_allowed_addresses(machine.node) if has_rules else []
        peers_before = peers
        peers = attack.agent.active_peers()
        if peers == peers_before:  # the helper's own check may drop a peer meanwhile
            break

    assert_consistent(state)
    machine.assert_operator_unharmed()
    assert get_overlay_addresses(state) == list_addresses(peers)
    assert attack.users.keys() <= state.closed
    assert not attack.users.keys() & map(str, FORBIDDEN)
    assert state.lines == {name: str(peer.overlay_addr) for name, peer in attack.named.items()}
    assert not {peer.public_key for peer in peers} & attack.revoked
    if attack.has_owner:
        assert {(peer.public_key, peer.name, peer.overlay_addr) for peer in peers} <= attack.signed
    if has_rules:
        assert allowed == list_addresses(peer for peer in peers if peer.name.startswith("db"))


@pytest.mark.covers("T-02")
@pytest.mark.parametrize(
    ("seed", "options"),
    [
        pytest.param(1, (), id="no owner"),
        pytest.param(2, OWNED, id="an owner"),
        pytest.param(3, (*OWNED, "--allow", "db*:5432"), id="access rules", marks=needs_lasting_tables),
    ],
)
def test_random_requests_break_no_promise(machine: HelperMachine, seed: int, options: tuple[str, ...]) -> None:
    machine.ensure_helper(*options, "--static-addresses")
    machine.stop()  # releases the names of earlier tests
    machine.ensure_helper(*options, "--static-addresses")
    nodes = [*members(3, f"db{seed}"), *members(4, f"web{seed}")]
    with closing(machine.connect(At.ADDRESSED)) as agent:
        attack = RandomAttack(agent, Random(seed), nodes, has_owner=bool(options), users={OWN_ADDRESSES[0]: NAME})
        for number in range(1, 1001):
            attack.step()
            for address, name in ENABLED_LINE.findall(machine.node.hosts().decode()):
                assert attack.users[address] == name.removesuffix(".mesh")
            if attack.has_owner and number % 350 == 0:
                attack.revoke()
            if number % 100 == 0:
                assert_promises_hold(machine, attack, has_rules="--allow" in options)
    assert attack.accepted_count > 200
    machine.stop()
