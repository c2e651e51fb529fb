"""The helper keeps its promises in random histories.

An agent sends single requests in any order, about peers whose keys, names, addresses, endpoints and relays collide.
Meanwhile the kernel refuses steps, time passes, other programs change the host, root replaces the access rules and the
aliases, and the helper is restarted or killed. The promises are checked before every step in the kernel, so they also
hold at any moment of a request.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cache
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from privhelper.bounds import LOOPBACK, Address
from tests.contract.fakes import FakeDevice, FakeHosts, FakeMachine, Kernel
from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import DAY_S, LINGER_S, NET, OWNER, PINNED, TOKEN, Helper, line
from wesher.common.config.names import parse_aliases
from wesher.common.config.options import parse_access_rules
from wesher.warden.addressing import derive
from wesher.warden.options import AccessRule, Alias
from wesher.warden.protocol import LEARNED, Op, Peer
from wesher.warden.rules import PeerVerdict, Surroundings

NAMES = ["web-1", "web-2", "admin", "db", "WEB-1", "localhost"]
KEYS = [bytes([number]) * 32 for number in range(1, 7)]
OWN_ADDRESSES = [derive(NET, b"self", attempt) for attempt in (0, 1)]
ADDRESSES = [*(derive(NET, name.encode(), 0) for name in NAMES[:4]), *OWN_ADDRESSES]
PUBLIC = [ip_address("192.0.2.1"), ip_address("192.0.2.2")]
OWNERS = [OWNER, Owner(b"\7" * 32)]

NAS = ip_address("192.168.7.20")
ALIASES = [
    parse_aliases(f"wiki=web-1,me=self,nas={NAS},elsewhere=192.168.8.20"),
    parse_aliases(f"wiki=web-2,db=admin,files={NAS}"),  # a node is called db too
    (),
]

OPEN = replace(PINNED, max_peers=2, static_addresses=True, extra_suffix="mesh", aliases=ALIASES[0])
OPEN = replace(OPEN, advertised=(ip_network("192.168.7.0/24"),))
OWNED = replace(OPEN, max_peers=3, owners=(OWNER.public_key,), allow=parse_access_rules("web*:80,admin*:22"))
RULES = [
    OWNED.allow,
    parse_access_rules("web-1+web-2:80,admin*:22+443"),
    parse_access_rules("web-1+db:80+5432,admin+web-2:22"),
    parse_access_rules("none"),
]


def matches(pattern: str, name: str) -> bool:
    return any(fnmatchcase(name.lower(), part) for part in pattern.split("+"))


def list_open_ports(rules: Sequence[AccessRule], name: str) -> set[int]:
    return {first for rule in rules if matches(rule.pattern, name) for first, *_ in rule.ports}


@dataclass(frozen=True)
class Claim:
    """A peer, and how it got its certificate."""

    peer: Peer
    signer: Owner | None
    has_token: bool

    @property
    def keys(self) -> set[bytes]:
        return {self.peer.public_key, TOKEN.public_key} if self.has_token else {self.peer.public_key}


@cache
def make_certificate(plain: Peer, signer: Owner | None, has_token: bool) -> bytes:
    return b"" if signer is None else signer.certify(plain, TOKEN if has_token else None, "web-").certificate


changes = st.one_of(
    st.fixed_dictionaries({"public_key": st.sampled_from(KEYS)}),
    st.fixed_dictionaries({"overlay_addr": st.sampled_from(ADDRESSES)}),
    st.fixed_dictionaries({"name": st.sampled_from(NAMES)}),
    st.fixed_dictionaries({"endpoint": st.sampled_from([*ADDRESSES, PUBLIC[1], LEARNED])}),
    st.fixed_dictionaries({"endpoint": st.sampled_from([*ADDRESSES[:4], PUBLIC[0]]), "relay_port": st.just(7946)}),
    st.sampled_from([{flag: True} for flag in ("has_token", "is_name_deferred", "is_reset", "keeps_endpoint")]),
    st.sampled_from([{"signer": signer} for signer in (None, *OWNERS)]),
)
recipes = st.lists(st.tuples(st.integers(0, 3), st.lists(changes, max_size=2)), min_size=1, max_size=5)
Recipe = tuple[int, list[dict[str, Any]]]


def make_claim(recipe: Recipe, owner: Owner) -> Claim:
    """Return one of four honest nodes, with some of its fields changed."""
    number, changed = recipe
    fields: dict[str, Any] = {"signer": owner, "has_token": number == 1, "endpoint": PUBLIC[0]}
    fields |= {"public_key": KEYS[number], "overlay_addr": ADDRESSES[number], "name": NAMES[number]}
    for change in changed:
        fields |= change
    signer, has_token = fields.pop("signer"), fields.pop("has_token")
    peer = Peer(**fields)
    certificate = make_certificate(Peer(peer.public_key, LEARNED, peer.overlay_addr, peer.name), signer, has_token)
    return Claim(replace(peer, certificate=certificate), signer, has_token)


class Killed(BaseException):
    """The helper has received SIGKILL."""


class WatchedKernel(Kernel):
    """It calls `watch` before each step, and can let a single one go wrong."""

    def __init__(self, watch: Callable[[str, object], None]) -> None:
        super().__init__()
        self.watch = watch
        self.mishaps: dict[int, BaseException] = {}  # by the number of the step
        self.count = 0

    def step(self, verb: str, what: object) -> None:
        self.watch(verb, what)
        self.count += 1
        if self.count in self.mishaps:
            raise self.mishaps.pop(self.count)
        super().step(verb, what)


class LateFailingDevice(FakeDevice):
    """A timeout can make a change fail although WireGuard has made it."""

    last_set: dict[bytes, Peer]

    def set_peer(self, peer: Peer, *args: Any, **options: Any) -> None:
        super().set_peer(peer, *args, **options)
        self.last_set[peer.public_key] = peer
        self.kernel.step("answer", None)


class LockableHosts(FakeHosts):
    """Like the real file, it loses its stale lines even if the rest of a write fails."""

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> None:
        self.lines = tuple(one for one in self.lines if one in names.items())
        self.further = dict(self.further.items() & further.items())
        super().write(names, further, at_exit=at_exit)


class Promises(RuleBasedStateMachine):
    pinned = OPEN

    def __init__(self) -> None:
        super().__init__()
        self.kernel = WatchedKernel(lambda *_: None)
        self.device = LateFailingDevice(self.kernel)
        self.device.last_set = {}
        self.helper = Helper(
            self.pinned, machine=FakeMachine(self.kernel, self.device, hosts=LockableHosts(self.kernel))
        )
        self.link = self.helper.link
        self.claim_of: dict[Peer, Claim] = {}
        self.revoked: set[bytes] = set()
        self.blocked: dict[Address, float] = {}  # the addresses that must be blocked, and when each was last in use
        self.named: dict[tuple[Address, str], Claim] = {}  # the lines that must be in the hosts file
        self.last_live: dict[tuple[Address, str], float] = {}
        self.owner = OWNER
        self.revoked_lines: set[tuple[Address, str]] = set()
        self.started_at = 0.0
        self.are_blocks_flushed = False
        self.saved_rules = self.pinned.allow
        self.saved_aliases = self.pinned.aliases
        self.past_aliases = set(self.pinned.aliases)  # all that may still have a line
        self.whole_rights: dict[Address, list[set[int]]] = {}  # during a reload, what the old and the new rules open
        self.kernel.watch = self._check_step

    @initialize(wanted=recipes)
    def configure(self, wanted: list[Recipe]) -> None:
        self.set_address(0)
        self.set_peers([(0, []), (1, []), *wanted], writes_hosts=True)

    @property
    def peers(self) -> list[Peer]:
        return list(self.helper.mesh.peers.by_key.values())

    # --- the promises

    def _check_step(self, verb: str, what: object) -> None:
        if verb in ("route", "assign") and not self.are_blocks_flushed:
            assert what in self.link.blocked
        self.an_address_is_blocked_while_it_is_routed_or_named()
        self.a_name_never_points_to_another_node()
        self.a_further_name_only_points_to_what_root_meant()
        self.nobody_has_rights_that_their_name_does_not_give()
        self.wireguard_has_no_peer_that_the_helper_cannot_revoke()
        self._check_no_half_of_a_change()

    def _check_no_half_of_a_change(self) -> None:
        for address, choices in self.whole_rights.items():
            assert self.helper.machine.access.list_open_ports(address) in choices

    @invariant()
    def an_address_is_blocked_while_it_is_routed_or_named(self) -> None:
        named = {address for address, _ in self.helper.lines}
        assert self.are_blocks_flushed or {*self.link.routes, *self.device.allowed, *named} <= self.link.blocked

    @invariant()
    def a_name_never_points_to_another_node(self) -> None:
        for address, name in self.helper.lines:
            assert name != "localhost"
            assert address != self.link.address
            assert address not in self.device.allowed or self.device.last_set[self.device.allowed[address]].name == name

    @invariant()
    def a_further_name_only_points_to_what_root_meant(self) -> None:
        for name, address in self.helper.hosts.further.items():
            label = name.removesuffix(".mesh")
            meant = {alias.address or alias.node for alias in self.past_aliases if alias.name == label}
            if name != label and all(alias.name != label for alias in ALIASES[0]):  # it may be a node's own name
                meant.add(label)

            if address == NAS:
                assert NAS in meant
            elif address in (LOOPBACK, self.link.address):
                assert "self" in meant
            else:
                assert self.are_blocks_flushed or address in self.link.blocked
            if address in self.device.allowed:
                assert self.device.last_set[self.device.allowed[address]].name.lower() in meant

    @invariant()
    def nobody_has_rights_that_their_name_does_not_give(self) -> None:
        access = self.helper.machine.access
        if access is not None:
            assert not (access.is_deleted and self.device.peers)
            for address, key in self.device.allowed.items():
                name = self.device.last_set[key].name
                assert all(matches(pattern, name) for pattern, has in access.sets.items() if address in has)

    @invariant()
    def wireguard_has_no_peer_that_the_helper_cannot_revoke(self) -> None:
        assert self.device.peers.keys() <= {*self.helper.mesh.peers.by_key, *self.helper.mesh.unconfirmed}

    @invariant()
    def peers_are_distinct_and_within_the_limit(self) -> None:
        assert len(self.peers) <= self.pinned.max_peers
        assert len(self.peers) == len({p.name.lower() for p in self.peers}) == len({p.overlay_addr for p in self.peers})

    @invariant()
    def relays_form_no_loop(self) -> None:
        holders = {peer.overlay_addr: peer for peer in self.peers}
        for peer in self.peers:
            if relay := holders.get(peer.endpoint):
                assert peer.relay_port
                assert not relay.relay_port
                assert relay.endpoint not in (LEARNED, *holders)
            assert not peer.relay_port or peer.endpoint in self.helper.mesh.blocked

    @invariant()
    def addresses_and_names_stay_until_there_is_a_reason(self) -> None:
        assert self.are_blocks_flushed or self.blocked.keys() <= self.link.blocked
        assert self.named.keys() <= self.helper.lines

    # --- what the model expects

    def _is_admitted(self, claim: Claim) -> bool:
        peer, owners = claim.peer, self.helper.pinned.owners
        if not owners:
            return True
        fits_token = peer.name.startswith("web-") and peer.overlay_addr == derive(NET, peer.name.encode(), 0)
        is_signed = claim.signer is not None and claim.signer.public_key in owners
        return is_signed and (fits_token or not claim.has_token) and not claim.keys & self.revoked

    def _is_covered(self, address: Address) -> bool:
        return any(address in network for network in self.link.around.networks)

    def _may_stay(self, claim: Claim) -> bool:
        peer, own = claim.peer, self.helper.mesh.address
        relay = next((other for other in self.peers if other.overlay_addr == peer.endpoint), None)
        has_relay = relay is not None and not relay.relay_port and relay.endpoint != LEARNED
        return (
            self._is_admitted(claim)
            and own not in (peer.overlay_addr, peer.endpoint)
            and peer.endpoint != peer.overlay_addr
            and not self._is_covered(peer.overlay_addr)
            and peer.overlay_addr not in self.link.around.needed
            and (has_relay if peer.relay_port else relay is None and peer.endpoint not in self.link.refused)
        )

    def _is_reserved(self, claim: Claim) -> bool:
        holder = self.helper.mesh.names.entries.get(claim.peer.overlay_addr)
        if holder is None or not claim.has_token:
            return False
        is_approved = holder.admission == "approved"
        return holder.name != claim.peer.name if is_approved else not holder.name.lower().startswith("web-")

    def _has_room(self, peer: Peer) -> bool:
        def is_replaced(other: Peer) -> bool:
            is_captured = other.endpoint == peer.overlay_addr and (
                not other.relay_port or peer.relay_port or peer.endpoint == LEARNED
            )
            same = other.public_key == peer.public_key, other.overlay_addr == peer.overlay_addr
            return any(same) or other.name.lower() == peer.name.lower() or bool(is_captured)

        return sum(not is_replaced(other) for other in self.peers) < self.pinned.max_peers

    def _only_asks_for_name(self, peer: Peer) -> bool:
        """Such a request leaves the tunnel as it is. What has happened to the host since is left to the next check."""
        is_plain = peer.keeps_endpoint and not peer.is_reset and not peer.is_name_deferred
        return is_plain and replace(peer, is_name_deferred=True) in self.peers

    def _list_possible_holders(self, claim: Claim) -> list[Claim]:
        """A line stays an approved node's when a token claims it, or an old certificate could be used to release it."""
        same_line = [other for other in self.claim_of.values() if line(other.peer) == line(claim.peer)]
        return [claim, *(other for other in same_line if claim.has_token and not other.has_token)]

    def _excuse_names(self, is_excused: Callable[[Claim], object]) -> None:
        self.named = {one: claim for one, claim in self.named.items() if not is_excused(claim)}

    @contextmanager
    def _act(self) -> Iterator[None]:
        """Let the helper do something, which may fail or get it killed. Then excuse what may have expired."""
        mesh, now, entries = self.helper.mesh, self.helper.now, set(self.helper.mesh.names.entries)
        self._note_use()
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EADDRNOTAVAIL, errno.EBADMSG):
                raise
        except Killed:
            self._start()
        live = set(mesh.peers.by_address)
        if len({*entries, *mesh.names.entries} - live) > self.pinned.max_peers:
            self._excuse_names(lambda claim: claim.peer.overlay_addr not in live)
        self._excuse_names(lambda claim: self._is_covered(claim.peer.overlay_addr))
        self._excuse_names(lambda claim: now - self.last_live[line(claim.peer)] > self._get_hold_s(claim))
        self.blocked = {ip: at for ip, at in self.blocked.items() if now - at <= 3 * DAY_S and not self._is_covered(ip)}
        self._note_use()

    def _note_use(self) -> None:
        own_address = self.helper.mesh.address
        self.last_live |= dict.fromkeys(map(line, self.peers), self.helper.now)
        in_use = [peer.overlay_addr for peer in self.peers]
        if own_address is not None:
            in_use.append(own_address)
        self.blocked |= dict.fromkeys(in_use, self.helper.now)

    def _get_hold_s(self, claim: Claim) -> float:
        return 600.0 if claim.has_token and self.pinned.owners else 3 * DAY_S

    def _start(self) -> None:
        self.link.blocked |= self.device.allowed.keys()  # as the launcher does
        if self.are_blocks_flushed:  # what hasn't reached the record is lost
            self.blocked.clear()
        if len(self.helper.machine.names_record) > self.pinned.max_peers:
            self.named.clear()
        owners = (self.owner.public_key,) if self.pinned.owners else ()
        self.helper.start(replace(self.pinned, owners=owners, allow=self.saved_rules, aliases=self.saved_aliases))
        self.started_at = self.helper.now

    def _check_written_names(self) -> None:
        live = set(map(line, self.peers))
        assert not self.revoked_lines & (self.helper.lines - live)  # if a removal has failed, the check repeats it
        assert len(self.helper.lines - live) <= self.pinned.max_peers
        assert len(self.helper.lines) == len({name.lower() for _, name in self.helper.lines})
        assert not {name.lower() for _, name in self.helper.lines} & self.helper.hosts.taken
        assert not any(self._is_covered(address) for address, _ in self.helper.lines - live)
        self._check_further_names()
        self.named |= {line(peer): self.claim_of[peer] for peer in self.peers if line(peer) in self.helper.lines}
        self._excuse_names(lambda claim: claim.keys & self.revoked)

    def _check_further_names(self) -> None:
        """After a write, each name with a line has its further names, and no node has an alias for its own."""
        further = self.helper.hosts.further
        alias_names = {alias.name for alias in self.saved_aliases}
        for address, name in self.helper.lines:
            assert name.lower() not in alias_names
            labels = [name.lower(), *(alias.name for alias in self.saved_aliases if alias.node == name.lower())]
            assert all(further[f"{label}.mesh"] == address for label in labels)
        assert {name for name in further if "." not in name} <= alias_names - self.helper.hosts.taken
        assert all(further[alias.name] == NAS for alias in self.saved_aliases if alias.address == NAS)
        self.past_aliases = set(self.saved_aliases)

    # --- requests

    @rule(attempt=st.integers(0, 1))
    def set_address(self, attempt: int) -> None:
        """This is a way to take a name's address, but only without an owner."""
        self._excuse_names(lambda claim: claim.peer.overlay_addr == OWN_ADDRESSES[attempt] and not self.pinned.owners)
        with self._act():
            assert self.helper.send(Op.SET_ADDR, attempt) == OWN_ADDRESSES[attempt].packed == self.link.address.packed

    @precondition(lambda self: self.helper.mesh.address is not None)
    @rule(wanted=recipes, writes_hosts=st.booleans())
    def set_peers(self, wanted: list[Recipe], writes_hosts: bool) -> None:
        for recipe in wanted:
            if self.helper.mesh.address is not None:
                self._set_peer(make_claim(recipe, self.owner))
                self.relays_form_no_loop()
        if writes_hosts:
            self.write_hosts()

    @precondition(lambda self: any(peer.is_name_deferred for peer in self.peers))
    @rule()
    def ask_for_a_deferred_name(self) -> None:
        peer = next(peer for peer in self.peers if peer.is_name_deferred)
        named = replace(peer, is_name_deferred=False, is_reset=False, keeps_endpoint=True)
        self._set_peer(replace(self.claim_of[peer], peer=named))

    def _set_peer(self, claim: Claim) -> None:
        if not self.pinned.owners:
            claim = Claim(replace(claim.peer, certificate=b""), None, has_token=False)
        peer = claim.peer
        only_asks_for_name = self._only_asks_for_name(peer)
        is_acceptable = only_asks_for_name or (
            self._may_stay(claim) and self._has_room(peer) and not self._is_reserved(claim)
        )
        if is_acceptable:
            self.claim_of[peer] = claim
            self.revoked_lines.discard(line(peer))
            self._excuse_names(
                lambda other: (
                    (other.peer.overlay_addr == peer.overlay_addr or other.peer.name.lower() == peer.name.lower())
                    and (line(other.peer), other.keys) != (line(peer), claim.keys)
                )
            )
        with self._act():
            assert (self.helper.set(peer) is PeerVerdict.ACCEPTED) is is_acceptable
            if only_asks_for_name:
                return
            assert (peer.public_key in self.device.peers) is is_acceptable
            if is_acceptable:
                assert self.device.allowed[peer.overlay_addr] == peer.public_key
                assert peer.overlay_addr in self.link.routes
                if access := self.helper.machine.access:
                    assert access.list_open_ports(peer.overlay_addr) == list_open_ports(self.saved_rules, peer.name)

    @rule()
    def drop_all_peers(self) -> None:
        for peer in self.peers:
            self.drop_peer(peer.public_key, is_forgotten=False)
        self.write_hosts()

    @rule(key=st.sampled_from(KEYS), is_forgotten=st.booleans())
    def drop_peer(self, key: bytes, is_forgotten: bool) -> None:
        self._excuse_names(lambda claim: is_forgotten and not self.pinned.owners and key in claim.keys)
        with self._act():
            self.helper.send(Op.DROP_PEER, key, is_forgotten)
            assert key not in self.device.peers

    @rule()
    def write_hosts(self) -> None:
        with self._act():
            self.helper.send(Op.WRITE_HOSTS)
            assert self.device.peers.keys() <= {peer.public_key for peer in self.peers}
            self._check_written_names()

    @precondition(lambda self: self.pinned.owners)
    @rule(key=st.sampled_from([*KEYS, TOKEN.public_key]), signer=st.sampled_from(OWNERS))
    def revoke(self, key: bytes, signer: Owner) -> None:
        is_new = signer.public_key in self.helper.pinned.owners and key not in self.revoked
        if is_new:
            self.revoked.add(key)
            for one, claim in self.named.items():
                if all(holder.keys & self.revoked for holder in self._list_possible_holders(claim)):
                    self.revoked_lines.add(one)
            self._excuse_names(lambda claim: any(key in holder.keys for holder in self._list_possible_holders(claim)))
        with self._act():
            self.helper.send(Op.REVOKE, key, signer.revoke(key).signature)
            assert not (is_new and any(key in self.claim_of[self.device.last_set[k]].keys for k in self.device.peers))

    # --- root

    @precondition(lambda self: self.pinned.allow)
    @rule(allow=st.sampled_from(RULES), aliases=st.sampled_from(ALIASES))
    def reload(self, allow: tuple[AccessRule, ...], aliases: tuple[Alias, ...] = ALIASES[0]) -> None:
        """Root saves the rules first, so a helper that is killed has them at its next start. It takes them back if the
        helper refuses them."""
        access = self.helper.machine.access
        old_rules, self.saved_rules = self.saved_rules, allow
        old_aliases, self.saved_aliases = self.saved_aliases, aliases
        self.past_aliases.update(aliases)
        self._excuse_names(lambda claim: any(alias.name == claim.peer.name for alias in aliases))
        before = {peer: access.list_open_ports(peer.overlay_addr) for peer in self.peers}
        # A peer whose last request has failed may lack some of its rights already.
        peers = [peer for peer, ports in before.items() if ports == list_open_ports(old_rules, peer.name)]
        self.whole_rights = {peer.overlay_addr: [before[peer], list_open_ports(allow, peer.name)] for peer in peers}

        with self._act():
            try:
                self.helper.reload(allow, aliases)
            except OSError:
                self.saved_rules = old_rules
                self.saved_aliases = old_aliases
            finally:
                self._check_no_half_of_a_change()
                self.whole_rights = {}
            for peer in peers:
                assert access.list_open_ports(peer.overlay_addr) == list_open_ports(self.saved_rules, peer.name)
        assert self.helper.machine.access.rules == self.helper.mesh.pinned.allow == self.saved_rules

    # --- the helper's own doings

    @rule(seconds=st.sampled_from([0.0, 0.0, 30.0, 400.0, 2 * DAY_S]))
    def check(self, seconds: float) -> None:
        """Afterwards, WireGuard has only what the rules allow, except for peers that may yet be confirmed."""
        self.helper.now += seconds
        with self._act():
            self.helper.check()
            self.are_blocks_flushed = False
            assert all(self._may_stay(self.claim_of[peer]) for peer in self.peers)
            assert self.link.routes >= {peer.overlay_addr for peer in self.peers}
            if self.helper.now >= self.started_at + LINGER_S + 30:
                assert self.device.peers.keys() <= {peer.public_key for peer in self.peers}
            if not self.helper.mesh.unconfirmed:
                assert self.link.routes == {peer.overlay_addr for peer in self.peers}

    @rule(
        how=st.sampled_from(["handover", "kill", "power cut", "BYE", "service's stop", "stop by hand"]),
        owner=st.sampled_from([OWNER, OWNER, *OWNERS]),
    )
    def restart(self, how: str, owner: Owner) -> None:
        mesh = self.helper.mesh
        with self._act():
            if how == "handover":
                mesh.save()
            elif how == "BYE":
                self.helper.send(Op.BYE)
            elif how == "stop by hand":
                self.helper.stop(is_service=False)
            elif how == "service's stop":
                self.helper.stop(is_service=True)
                assert len(self.helper.lines) <= 2 * self.pinned.max_peers
        if how == "power cut":
            self.link.lose()
            self.link.blocked.clear()
            self.blocked.clear()
        self.owner = owner
        self._start()
        self.check(0.0)
        self.set_address(0)

    # --- the host

    @rule(after=st.integers(1, 8), how=st.sampled_from(["once", "once", "twice", "kill"]))
    def let_a_step_go_wrong(self, after: int, how: str) -> None:
        for number in range(self.kernel.count + after, self.kernel.count + after + 1 + (how == "twice")):
            self.kernel.mishaps[number] = Killed() if how == "kill" else OSError(errno.EIO, "the kernel says no")

    @rule(what=st.sampled_from(["routes", "blocks", "peers"]))
    def flush(self, what: str) -> None:
        if what == "routes":
            self.link.routes.clear()
        elif what == "blocks":
            self.link.blocked.clear()
            self.are_blocks_flushed = True
        else:
            self.device.peers.clear()
            self.device.allowed.clear()

    @rule(
        covered=st.sets(st.sampled_from(ADDRESSES[:4]), max_size=1),
        needed=st.frozensets(st.sampled_from(ADDRESSES[:4]), max_size=1),
        local=st.sets(st.sampled_from(PUBLIC[1:])),
        taken=st.frozensets(st.sampled_from(NAMES[:4]), max_size=1),
    )
    def change_the_host(
        self, covered: set[Address], needed: frozenset[Address], local: set[Address], taken: frozenset[str]
    ) -> None:
        self.link.around = Surroundings(tuple(map(ip_network, covered)), needed=needed)
        self.link.refused = dict.fromkeys(local, PeerVerdict.ENDPOINT_LOCAL)
        self.helper.hosts.taken = taken
        self._excuse_names(lambda claim: claim.peer.name.lower() in taken)

    def teardown(self) -> None:
        """After any history, a stop by hand leaves no tunnel, and no name whose address is open."""
        self.kernel.mishaps.clear()
        self.kernel.watch = lambda *_: None
        self.helper.stop(is_service=False)
        assert self.helper.is_down()
        self.an_address_is_blocked_while_it_is_routed_or_named()


class PromisesWithAnOwner(Promises):
    pinned = OWNED


@pytest.mark.full
@pytest.mark.parametrize("machine", [Promises, PromisesWithAnOwner])
@pytest.mark.parametrize("count", [50, pytest.param(1000, marks=pytest.mark.nightly)])
def test_the_promises_hold_in_random_histories(machine: type[Promises], count: int) -> None:
    run_state_machine_as_test(machine, settings=settings(max_examples=count, stateful_step_count=40))


@pytest.mark.parametrize("how", ["once", "kill"])
@pytest.mark.parametrize("step", range(1, 8))
def test_the_promises_hold_whichever_step_of_a_reload_goes_wrong(step: int, how: str) -> None:
    """Afterwards, the address of `admin` changes hands, and root tries again."""
    history = PromisesWithAnOwner()
    history.configure(wanted=[(2, [])])
    history.let_a_step_go_wrong(after=step, how=how)
    history.reload(RULES[2])
    assert bool(history.kernel.mishaps) is (step == 7), "it has two new sets, three peers and the switch"
    history.kernel.mishaps.clear()

    history.set_address(0)
    history.set_peers([(0, []), (1, []), (3, [{"overlay_addr": ADDRESSES[2]}])], writes_hosts=True)
    history.reload(RULES[2])
    ports = {peer.name: history.helper.machine.access.list_open_ports(peer.overlay_addr) for peer in history.peers}
    assert ports == {"web-1": {80, 5432}, "web-2": {22}, "db": {80, 5432}}


@pytest.mark.parametrize(("key", "names"), [(TOKEN.public_key, {"web-1"}), (KEYS[0], {"web-2"})], ids=["token", "node"])
def test_a_name_that_a_token_has_claimed_too_goes_only_with_the_approved_node(key: bytes, names: set[str]) -> None:
    """Random histories rarely get here. web-1 is approved, and web-2 has only the token."""
    history = PromisesWithAnOwner()
    history.configure(wanted=[(0, [{"has_token": True}, {"public_key": KEYS[4]}])])
    history.drop_all_peers()
    history.revoke(key=key, signer=OWNER)
    history.write_hosts()
    history.addresses_and_names_stay_until_there_is_a_reason()
    assert {name for _, name in history.helper.lines} == names
