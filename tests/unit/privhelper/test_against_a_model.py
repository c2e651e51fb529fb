"""The helper is compared with a simple model in random histories.

The kernel can refuse any step, and other programs change this host. Agents come and go: with BYE, without BYE, or after
a violation. The model has its own version of three rules: why a peer is refused, when each request may come, and which
names get a line.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address, ip_network

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from privhelper.addressing import Address, derive
from privhelper.protocol import FIXED_ADDRESS, LEARNED, Peer
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    OperationFailure,
    OwnAddress,
    Request,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
)
from tests.unit.privhelper.helper_with_fakes import NET, OWN_KEY, PINNED, Helper, line
from wesher.agent.tunnels.helper_client import PinnedPolicy

NODES = [*(f"node-{i}" for i in range(6)), "localhost", "git"]
TAKEN = frozenset(("git",))
"""The names that the operator uses at first. `localhost` is reserved on every host."""
ADDRESSES = [derive(NET, name.encode(), attempt) for name in NODES for attempt in (0, 1)]
LIMIT = 4
INTRUDER = b"\x99" * 32


def _peer(name: str, key: int, attempt: int, host: int) -> Peer:
    """Return one of the peers that a name can have. They differ in key, overlay address and endpoint."""
    return Peer(
        (key * 16 + NODES.index(name)).to_bytes(32, "big"),
        ip_address(0xC0000200 + host),
        derive(NET, name.encode(), attempt),
        name,
    )


UNUSUAL: list[Callable[[Peer], Peer]] = [
    lambda peer: replace(peer, overlay_addr=ip_address("192.168.3.4")),
    lambda peer: replace(peer, overlay_addr=peer.overlay_addr + 1),
    lambda peer: replace(peer, endpoint=ip_address("127.0.0.1")),
    lambda peer: replace(peer, endpoint=peer.overlay_addr),
    lambda peer: replace(peer, endpoint=ADDRESSES[0]),  # the address of node-0, which may be a peer
    lambda peer: replace(peer, endpoint=LEARNED),
    lambda peer: replace(peer, relay_port=7946),
    lambda peer: replace(peer, endpoint=derive(NET, b"self", 0)),
    lambda peer: replace(peer, public_key=bytes(32)),
    lambda peer: replace(peer, public_key=peer.public_key[:31] + b"\x80"),
]
peers = st.builds(_peer, st.sampled_from(NODES), st.integers(1, 2), st.integers(0, 1), st.integers(1, 3))
relayed = st.builds(
    lambda peer, relay: replace(peer, endpoint=relay, relay_port=7946), peers, st.sampled_from(ADDRESSES)
)
wanted_sets = st.lists(
    peers | peers | relayed | st.builds(lambda peer, change: change(peer), peers, st.sampled_from(UNUSUAL)),
    unique_by=(lambda p: p.name, lambda p: p.public_key, lambda p: p.overlay_addr),
    max_size=2 * LIMIT,
)
endpoints = [ip_address(0xC0000200 + host) for host in (1, 2, 3)]
surroundings = st.builds(
    lambda covered, near, needed: Surroundings(
        networks=tuple(map(ip_network, covered)),
        lans=tuple(map(ip_network, near)),
        needed=frozenset(needed),
    ),
    st.lists(st.sampled_from(ADDRESSES), max_size=2),
    st.lists(st.sampled_from(ADDRESSES), max_size=2),
    st.lists(st.sampled_from(ADDRESSES), max_size=1),
)
refused_endpoints = st.dictionaries(
    st.sampled_from(endpoints),
    st.sampled_from([PeerVerdict.ENDPOINT_LOCAL, PeerVerdict.ENDPOINT_TUNNELLED]),
    max_size=2,
)

PHASES: dict[str, str] = {
    "NEW": "Hello",
    "GREETED": "GetActivePeers SetAddr Status Bye",
    "ADDRESSED": "GetActivePeers SetAddr SetPeers Status Bye",
    "STAGING": "SetPeers",
    "CONFIGURED": "GetActivePeers SetAddr SetPeers WriteHosts Status Bye",
    "ENDED": "",
}
"""The requests that may come in each phase."""
REQUESTS: list[Request] = [
    Hello("again"),
    GetActivePeers(0),
    SetAddr(1),
    SetPeers(()),
    SetPeers((_peer("node-5", 2, 1, 1),), True),
    WriteHosts(),
    Status(1),
    Bye(),
]
A, B = _peer("node-1", 1, 0, 1), _peer("node-2", 1, 0, 1)
VIOLATIONS: list[tuple[str, Request]] = [
    ("duplicate_key", SetPeers((A, replace(B, public_key=A.public_key)))),
    ("duplicate_address", SetPeers((A, replace(B, overlay_addr=A.overlay_addr)))),
    ("duplicate_name", SetPeers((A, replace(B, name="NODE-1")))),
    ("count", SetPeers(tuple(_peer(name, key, 0, 1) for name in NODES for key in (1, 2)), True)),
    ("attempt", SetAddr(FIXED_ADDRESS)),  # none is pinned
]
"""Requests that no honest agent sends, each with the code of its violation."""


def _add_unknown_peer(helper: Helper) -> None:
    helper.device.peers[INTRUDER] = ip_address("192.0.2.99")


def _take_allowed_ips(helper: Helper) -> None:
    for key in list(helper.device.peers)[:1]:
        helper.device.take_addresses(key)


def _give_all_addresses_to_the_last_peer(helper: Helper) -> None:
    helper.device.allowed |= dict.fromkeys(helper.device.allowed, next(reversed(helper.device.peers), INTRUDER))
    if INTRUDER in helper.device.allowed.values():
        _add_unknown_peer(helper)


def _widen_allowed_ips(helper: Helper) -> None:
    for key in list(helper.device.peers)[:1]:
        helper.device.allowed[ip_network("192.168.0.0/16")] = key


def _remove_peer(helper: Helper) -> None:
    for key in list(helper.device.peers)[:1]:
        del helper.device.peers[key]
        helper.device.take_addresses(key)


def _change_link(helper: Helper) -> None:
    helper.link.state = dict.fromkeys(helper.link.state, False)


def _take_address(helper: Helper) -> None:
    helper.link.address = None


def _flush_routes(helper: Helper) -> None:
    helper.link.routes.clear()


FOREIGN: list[Callable[[Helper], None]] = [
    _change_link,
    _take_address,
    _flush_routes,
    _add_unknown_peer,
    _remove_peer,
    _take_allowed_ips,
    _give_all_addresses_to_the_last_peer,
    _widen_allowed_ips,
]


class AgainstAModel(RuleBasedStateMachine):
    """The model knows the list of the active peers. If a failure has left them unknown, the list is None.

    `broken`: the kernel may refuse steps. `disturbed`: another program has changed something, or a new network covers a
    peer, and no repair has followed yet.
    """

    @initialize()
    def start(self) -> None:
        """Start with an agent that has sent HELLO and has an address."""
        self.helper = Helper(replace(PINNED, max_peers=LIMIT))
        self.helper.hosts.taken = TAKEN
        self.helper.addressed()
        self.broken = self.disturbed = False
        self.ever_wanted: set[Peer] = set()
        self.own: Address = derive(NET, b"self", 0)
        self._begin()

    def _begin(self) -> None:
        self.active: list[Peer] | None = []
        self.wanted: list[Peer] = []
        self.names: list[Peer] | None = []
        self._copy_closed_addresses()

    def _copy_closed_addresses(self) -> None:
        """Copy the closed addresses from the helper, because test_blocked_addresses.py tests them."""
        self.closed = set(self.helper.link.blocked)

    def _phase(self) -> str:
        return self.helper.monitor.phase.name

    # --- requests

    @precondition(lambda self: self._phase() in ("ADDRESSED", "CONFIGURED"))
    @rule(wanted=wanted_sets, cuts=st.lists(st.integers(0, 8), max_size=2))
    def set_peers(self, wanted: list[Peer], cuts: list[int]) -> None:
        """Send a wanted set in up to three parts."""
        self.ever_wanted.update(wanted)
        start = 0
        for cut in sorted(cuts):
            if start < cut < len(wanted):
                assert StagedPart() == self.helper.send(SetPeers(tuple(wanted[start:cut]), True))
                start = cut
        self._copy_closed_addresses()
        reply = self.helper.send(SetPeers(tuple(wanted[start:])))
        self.wanted = wanted
        if isinstance(reply, OperationFailure):
            assert self.broken or self.disturbed
            self.active = self.names = None
            return
        assert isinstance(reply, Verdicts)
        verdicts = [PeerVerdict(verdict) for verdict, _ in reply.verdicts]
        if self.active is None:  # the peers that were active and keep their places are unknown
            self.active = [p for p, v in zip(wanted, verdicts, strict=True) if v is not PeerVerdict.TOO_MANY]
        assert self._expected(wanted, self.active) == verdicts
        self.active = [p for p, verdict in zip(wanted, verdicts, strict=True) if verdict is PeerVerdict.ACCEPTED]
        names = [self._name(p, verdict) for p, verdict in zip(wanted, verdicts, strict=True)]
        assert names == [HostsVerdict(verdict) for _, verdict in reply.verdicts]
        if self.names is None and HostsVerdict.UNREADABLE in names:
            return  # the lines that stay are unknown
        kept = {line(p) for p in self.names or ()}  # while the file cannot be read, no line is added
        self.names = [
            p
            for p, verdict in zip(wanted, names, strict=True)
            if verdict is HostsVerdict.ACCEPTED or (verdict is HostsVerdict.UNREADABLE and line(p) in kept)
        ]

    def _expected(self, wanted: list[Peer], active: list[Peer]) -> list[PeerVerdict]:
        """Return the expected peer verdicts. A peer without a reason against it gets a place while there is one, active
        peers first. The overlay address of a peer with a place can only be the endpoint of a relay, which is public."""
        keys = {p.public_key for p in active}
        free = [p for p in wanted if self._get_reason_against(p) is None]
        placed = sorted(free, key=lambda p: p.public_key not in keys)[:LIMIT]
        overlay = {p.overlay_addr: p for p in placed}
        found = []
        for p in wanted:
            if p in placed:
                relay = overlay.get(p.endpoint)
                is_public = relay and relay.endpoint not in {LEARNED, *overlay} and not relay.relay_port
                is_wrong = not is_public if p.relay_port else relay
                found.append(PeerVerdict.ENDPOINT_OVERLAY if is_wrong else PeerVerdict.ACCEPTED)
            else:
                found.append(self._get_reason_against(p) or PeerVerdict.TOO_MANY)
        return found

    def _get_reason_against(self, peer: Peer) -> PeerVerdict | None:
        """Return the first reason against a single peer, in the order in which the helper reports reasons."""
        around = self.helper.link.around
        reasons = {
            PeerVerdict.ENDPOINT_CLASS: peer.endpoint.is_loopback,
            PeerVerdict.OUTSIDE_NET: str(peer.overlay_addr).split(".")[0] != "10",
            PeerVerdict.OWN_ADDRESS: peer.overlay_addr == self.own,
            PeerVerdict.NOT_DERIVED: peer.overlay_addr not in ADDRESSES,
            PeerVerdict.LOCAL_NETWORK: any(peer.overlay_addr in net for net in around.networks)
            or peer.overlay_addr in around.needed,
            PeerVerdict.ENDPOINT_OVERLAY: peer.endpoint == self.own,
            PeerVerdict.ENDPOINT_LOCAL: self._refused(peer) is PeerVerdict.ENDPOINT_LOCAL,
            PeerVerdict.ENDPOINT_TUNNELLED: self._refused(peer) is PeerVerdict.ENDPOINT_TUNNELLED,
            PeerVerdict.OWN_KEY: peer.public_key == OWN_KEY,
            PeerVerdict.WEAK_KEY: peer.public_key[31] >= 0x80 or not any(peer.public_key),
        }
        is_near = peer.overlay_addr not in self.closed and any(peer.overlay_addr in net for net in around.lans)
        last = PeerVerdict.LOCAL_NETWORK if is_near else None
        return next((reason for reason, applies in reasons.items() if applies), last)

    def _refused(self, peer: Peer) -> PeerVerdict | None:
        return self.helper.link.refused.get(peer.endpoint)

    def _name(self, peer: Peer, verdict: PeerVerdict) -> HostsVerdict:
        reasons = {
            HostsVerdict.NO_PEER: verdict is not PeerVerdict.ACCEPTED,
            HostsVerdict.UNREADABLE: self.helper.hosts.unreadable,
            HostsVerdict.RESERVED: peer.name == "localhost",
            HostsVerdict.TAKEN: peer.name in self.helper.hosts.taken,
        }
        return next((reason for reason, applies in reasons.items() if applies), HostsVerdict.ACCEPTED)

    @precondition(lambda self: self._phase() in ("GREETED", "ADDRESSED", "CONFIGURED"))
    @rule(attempt=st.integers(0, 15))
    def ask_for_another_address(self, attempt: int) -> None:
        """Ask for one of this node's sixteen addresses."""
        self._set_addr(attempt)

    def _set_addr(self, attempt: int) -> None:
        reply = self.helper.send(SetAddr(attempt))
        if isinstance(reply, OwnAddress):
            assert derive(NET, b"self", attempt) == reply.address
            self.own = reply.address
        else:
            assert self.broken or self.disturbed

    @precondition(lambda self: self.active is not None and self._phase() in ("GREETED", "ADDRESSED", "CONFIGURED"))
    @rule()
    def ask_for_active_peers(self) -> None:
        """Ask for the active peers, as a restarted agent does."""
        reply = self.helper.send(GetActivePeers(0))
        assert isinstance(reply, ActivePeers)
        assert self.active is not None
        assert len(self.active) == len(reply.peers)
        assert set(self.active) == set(reply.peers)

    @precondition(lambda self: self._phase() == "CONFIGURED")
    @rule()
    def write_hosts(self) -> None:
        """Write the names of the last set."""
        reply = self.helper.send(WriteHosts())
        if isinstance(reply, OperationFailure):
            assert self.broken
        elif self.names is not None:
            assert tuple(map(line, self.names)) == self.helper.hosts.lines

    @precondition(lambda self: self._phase() in ("GREETED", "ADDRESSED", "CONFIGURED"))
    @rule()
    def status(self) -> None:
        """Ask for the status of the peers."""
        reply = self.helper.send(Status(0))
        assert self.broken or isinstance(reply, StatusPart)

    # --- agents

    @rule(request=st.sampled_from(REQUESTS))
    def send_a_request_in_the_wrong_phase(self, request: Request) -> None:
        """Commit a violation of order. The helper changes nothing."""
        if type(request).__name__ not in PHASES[self._phase()].split():
            self._check_violation("order", request)

    @precondition(lambda self: self._phase() in ("ADDRESSED", "CONFIGURED"))
    @rule(violation=st.sampled_from(VIOLATIONS), staged=st.booleans())
    def commit_a_violation(self, violation: tuple[str, Request], staged: bool) -> None:
        """Send a request that no honest agent sends. The helper carries out no part of it."""
        if staged and isinstance(violation[1], SetPeers):
            assert StagedPart() == self.helper.send(SetPeers((_peer("node-5", 1, 0, 1),), True))
        self._check_violation(*violation)

    def _check_violation(self, code: str, request: Request) -> None:
        """Check that the request is a violation that changes nothing. Then the server takes everything down, and
        another one starts."""
        self.helper.kernel.forget()
        assert code == self.helper.violation(request)
        assert [] == self.helper.pop_steps()
        self.helper.kernel.recover()
        self.helper.tunnels.take_down()
        assert self.helper.is_down()
        self.start()

    @precondition(lambda self: self._phase() in ("ADDRESSED", "CONFIGURED"))
    @rule(part=wanted_sets.filter(bool))
    def disconnect_between_two_parts(self, part: list[Peer]) -> None:
        """Disconnect the agent after the first part of a set. The helper forgets this part."""
        assert StagedPart() == self.helper.send(SetPeers(tuple(part), True))
        self.disconnect()

    @rule()
    def disconnect(self) -> None:
        """Disconnect the agent without BYE. The next agent finds everything unchanged."""
        self.helper.next_agent()
        self._connect()

    def _connect(self) -> None:
        """Connect the next agent, and ask for an address of this node."""
        reply = self.helper.send(Hello("test"))
        assert isinstance(reply, PinnedPolicy)
        if self.active is not None:
            assert len(self.active) == reply.active_peer_count
        self._set_addr(0)

    @precondition(lambda self: self._phase() in ("GREETED", "ADDRESSED", "CONFIGURED"))
    @rule()
    def end_with_bye(self) -> None:
        """Send BYE, which takes everything down in every state. This helper ends, and another one starts."""
        reply = self.helper.send(Bye())
        if isinstance(reply, OperationFailure):
            assert self.broken
            assert self.helper.tunnels.failures
        else:
            assert ByeReply() == reply
            assert self.helper.is_down()
        self.start()

    # --- the host

    @precondition(lambda self: not self.broken)
    @rule(steps=st.integers(0, 12))
    def let_the_kernel_refuse_steps(self, steps: int) -> None:
        """Let the kernel refuse all steps after the next `steps`."""
        self.helper.kernel.fail_in(steps)
        self.broken = True

    @precondition(lambda self: self.broken)
    @rule()
    def let_the_kernel_accept_steps(self) -> None:
        """Let the kernel accept all steps again."""
        self.helper.kernel.recover()
        self.broken = False

    @rule(change=st.sampled_from(FOREIGN))
    def change_something_from_outside(self, change: Callable[[Helper], None]) -> None:
        """Let another program change the link, its address, its routes or its peers."""
        change(self.helper)
        self.disturbed = True

    @rule(around=surroundings, refused=refused_endpoints)
    def change_networks(self, around: Surroundings, refused: dict[Address, PeerVerdict]) -> None:
        """Let local networks, addresses and routes of this host come and go."""
        self.helper.link.around, self.helper.link.refused = around, refused

    @rule(unreadable=st.booleans(), taken=st.sets(st.sampled_from(NODES), max_size=2))
    def change_the_hosts_file(self, unreadable: bool, taken: set[str]) -> None:
        """Make the file unreadable for a while, or let the operator use other names."""
        self.helper.hosts.unreadable = unreadable
        self.helper.hosts.taken = frozenset(taken)

    @rule(is_kernel_fixed=st.booleans())
    def repair(self, is_kernel_fixed: bool) -> None:
        """Run a check. Afterwards everything is correct, and a second check finds nothing."""
        if is_kernel_fixed:
            self.let_the_kernel_accept_steps()
        tunnels = self.helper.tunnels
        self._copy_closed_addresses()
        try:
            found = tunnels.check()
        except OSError:
            assert self.broken
            self.active = self.names = None
            return
        self.disturbed = not tunnels._has_set  # until the first set, peers can be those of the last helper
        if self.active is None:
            assert set(tunnels.active_peers) <= set(self.wanted)
            assert not any(map(self._get_reason_against, tunnels.active_peers))
            self.active = tunnels.active_peers
        else:
            verdicts = self._expected(self.wanted, self.active)
            before, self.active = self.active, []
            for p, verdict in zip(self.wanted, verdicts, strict=True):
                self.active += [p] * (verdict is PeerVerdict.ACCEPTED)
            assert set(self.active) == set(tunnels.active_peers)
            assert bool(set(self.active) - set(before)) == ("peers accepted again" in found)
            assert bool(set(before) - set(self.active)) == ("peers now refused" in found)
        assert self.helper.is_link_intact()
        assert set(self.helper.hosts.lines) <= {line(p) for p in self.active}
        if self.names is not None:
            judged = [(p, self._name(p, PeerVerdict.ACCEPTED)) for p in self.active]
            self.names = [
                p
                for p, verdict in judged
                if verdict is HostsVerdict.ACCEPTED or (verdict is HostsVerdict.UNREADABLE and p in self.names)
            ]
        if not self.broken:
            self._check_again()

    def _check_again(self) -> None:
        """Check that a second check finds nothing. But a peer that lost its place because of its endpoint may have left
        it to another peer."""
        assert self.active is not None
        if len(self.active) == LIMIT or len(self.wanted) <= LIMIT:
            assert [] == self.helper.tunnels.check()

    @invariant()
    def the_kernel_has_only_wanted_peers_and_routes(self) -> None:
        """Every tunnel and every route was wanted at some time. Without failures, they are exactly those of the active
        peers."""
        if not hasattr(self, "helper") or self.disturbed:
            return
        endpoints = {(p.public_key, None if p.endpoint == LEARNED else p.endpoint) for p in self.ever_wanted}
        assert self.helper.device.peers.items() <= endpoints
        addresses = {(p.public_key, p.overlay_addr) for p in self.ever_wanted}
        assert {(key, address) for key, (_, address) in self.helper.device_peers.items()} <= addresses
        assert self.helper.link.routes <= {p.overlay_addr for p in self.ever_wanted}
        assert self.helper.link.routes <= self.helper.link.blocked_in_kernel.keys()
        if self.active is not None:
            assert self.helper.has(self.active)
            relays = {p.endpoint for p in self.ever_wanted if p.relay_port}  # WireGuard may still send to these
            assert len(self.helper.link.blocked_in_kernel.keys() - relays) <= 2 * LIMIT

    def teardown(self) -> None:
        """After any history, a working kernel keeps nothing of this instance."""
        if not hasattr(self, "helper"):
            return
        self.helper.kernel.recover()
        self.helper.tunnels.take_down()
        assert [] == self.helper.tunnels.failures
        assert self.helper.is_down()


AgainstAModel.TestCase.settings = settings(max_examples=200, stateful_step_count=50, deadline=None)
TestAgainstAModel = AgainstAModel.TestCase
