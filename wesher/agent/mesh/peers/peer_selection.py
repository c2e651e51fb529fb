"""Choosing the peers that this node wants, from the members that gossip knows.

A member that can't be a peer harms only itself: it is left out, and reported with the reason. The helper exits on a
protocol violation, so the peers chosen here have printable names. No member can then trick an honest agent into one.

Each overlay address, key and name (ignoring case) belongs to one peer, and a member that loses any of the three gets no
tunnel. A token-admitted node loses to any other kind. Otherwise conflicts are settled as follows:

    key, name    A member with an active tunnel keeps it for as long as it claims it. Otherwise it goes to the member
                 that has changed least since its last tunnel, and then to the lower name, which is arbitrary but the
                 same on every node. From then on, the winner's tunnel is the active one
    address      The better claim gets it (see address_claims.py), among the members that lost neither key nor name

If there are more members than `--max-peers`, the slots go to the first ones in the given order (swim/admission.py). The
rest aren't sent to the helper, which would fill its slots in the order of arrival. A member that the helper has refused
for another reason takes up no slot, but is still sent, because the reason may go away.

A retained peer (retention.py) has no live member, and gets only what no live member claims. There is one exception: if
it has had a recent handshake, it keeps its address, since only gossip says that it has failed.

A member's key, name and address are its *claims*, and a *rival* is another member with one of the same. Below the
limit, the outcome for a member without a rival doesn't depend on the others. `PeerSelector` relies on that to apply
these rules only to the members that have changed, the retained peers, and the few that have a rival.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.agent.mesh.peers.address_claims import Claimant
from wesher.agent.swim.member import Member
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.metadata.node import AddressClaim, MetaError, MetaFault, NodeMeta, decode, decode_or_none
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import escape_name
from wesher.warden.options import Pinned
from wesher.warden.owner import PROOF, get_token_prefix_length
from wesher.warden.protocol import LEARNED, Peer
from wesher.warden.rules import HostsVerdict, PeerVerdict, add_suffix, judge_peer, needs_certificate

_ENDPOINT_VERDICTS: Final = (PeerVerdict.ENDPOINT_CLASS, PeerVerdict.ENDPOINT_OVERLAY)


@dataclass(frozen=True, slots=True)
class Policy:
    """The helper's rules for peers, as far as they don't depend on this host's networks. `revoked` holds the keys of
    the nodes and tokens that an owner has revoked."""

    pinned: Pinned
    own_address: Address | None
    own_key: bytes
    revoked: Collection[bytes] = frozenset()

    def peer_verdict(self, peer: Peer) -> PeerVerdict:
        return judge_peer(self.pinned, peer, own_key=self.own_key, own_address=self.own_address, revoked=self.revoked)


class PeerCandidate(NamedTuple):
    """A member that becomes this `peer`, unless it loses a conflict or gets no slot. `claim` is None for a Go node."""

    peer: Peer
    claim: AddressClaim | None


@dataclass(frozen=True, slots=True)
class Refusal:
    """A member that gets no tunnel, or no line in the hosts file. Each reason is an encoded Fault, or empty if that
    part was accepted."""

    name: str
    peer_reason: str = ""
    hosts_reason: str = ""

    @property
    def is_expected(self) -> bool:
        """Whether this is routine: a joining Go node has no metadata at first."""
        return self.peer_reason == Fault.NO_METADATA.encode()


@dataclass(frozen=True, slots=True)
class PeerSelection:
    """The wanted peers in a stable order, and the members that were left out.

    `is_contested`: several members claim the address of an active peer, so recent handshakes may decide.
    `is_over_limit`: there are more members than `--max-peers`, so their order decided who got a slot."""

    peers: tuple[Peer, ...]
    refused: tuple[Refusal, ...]
    is_contested: bool = False
    is_over_limit: bool = False


def select_peers(
    members: Iterable[Member],
    policy: Policy,
    active_peers: Mapping[str, Peer],
    retained: Iterable[Peer] = (),
    keys_with_recent_handshake: Collection[bytes] = (),
    refused_by_helper: Collection[str] = (),
    underlay: Container[str] = (),
) -> PeerSelection:
    """Return the wanted peers among `members` and `retained`. Retained peers that are left out are not reported.

    active_peers                     the peers that the helper accepted last, by name
    keys_with_recent_handshake       the public keys of the peers whose tunnels work
    refused_by_helper                the names that the helper refused last, except those above `--max-peers`
    underlay                         the addresses at which this node reaches the permanent nodes
    """
    live_members = [member for member in members if member.is_live and member.name != policy.pinned.node_name]
    candidates, refusals = _judge_members(live_members, policy, active_peers, underlay)
    acceptable_retained = _list_acceptable_retained(retained, live_members, policy, underlay)

    contest = _Contest(candidates, acceptable_retained, active_peers, keys_with_recent_handshake)
    outcome = contest.decide(policy.pinned.max_peers, refused_by_helper)

    refusals += outcome.conflict_refusals
    for peer in outcome.over_limit:
        refusals.append(make_refusal(peer.name, PeerVerdict.TOO_MANY))

    return PeerSelection(
        peers=tuple(sorted(outcome.live_peers + outcome.retained_peers, key=lambda peer: peer.name)),
        refused=tuple(sorted(refusals, key=lambda refusal: refusal.name)),
        is_contested=contest.is_active_address_contested(),
        is_over_limit=bool(outcome.over_limit),
    )


def _judge_members(
    members: Iterable[Member], policy: Policy, active_peers: Mapping[str, Peer], underlay: Container[str]
) -> tuple[dict[str, PeerCandidate], list[Refusal]]:
    """Judge each member by itself. Return those that could be peers, by name, and refusals for the others."""
    results = {member.name: make_peer(member, policy, active_peers.get(member.name)) for member in members}

    candidates = {}
    refusals = []
    for name, result in results.items():
        if isinstance(result, Refusal):
            refusals.append(result)
        elif _would_capture_underlay(result.peer, underlay):
            refusals.append(make_refusal(name, PeerVerdict.LOCAL_NETWORK))
        else:
            candidates[name] = result
    return candidates, refusals


def _list_acceptable_retained(
    retained: Iterable[Peer], live_members: Iterable[Member], policy: Policy, underlay: Container[str]
) -> list[Peer]:
    """Return the retained peers that the rules allow, and whose name is neither this node's nor a live member's."""
    live_names = {member.name for member in live_members}
    live_names.add(policy.pinned.node_name)

    acceptable = []
    for peer in retained:
        if _would_capture_underlay(peer, underlay) or peer.name in live_names:
            continue
        if is_valid_peer_name(peer.name) and policy.peer_verdict(peer) is PeerVerdict.ACCEPTED:
            acceptable.append(peer)
    return acceptable


def _would_capture_underlay(peer: Peer, underlay: Container[str]) -> bool:
    """Return whether a token has admitted `peer`, and this node reaches another node at the peer's overlay address.

    A token's holder can search for a name that hashes to any address. The route to that peer would then cut this node
    off from the other one."""
    is_token_admitted = get_token_prefix_length(peer) > 0
    return is_token_admitted and str(peer.overlay_addr) in underlay


class _Outcome(NamedTuple):
    """Who gets a tunnel, once the conflicts are settled and the slots are filled."""

    live_peers: list[Peer]
    retained_peers: list[Peer]
    conflict_refusals: list[Refusal]  # for the live members that have lost their key, name or address to another
    over_limit: list[Peer]  # the live members that have got no slot


class _Contest:
    """The live `candidates` and the `retained` peers, which compete for keys, names, addresses and slots."""

    def __init__(
        self,
        candidates: Mapping[str, PeerCandidate],
        retained: Sequence[Peer],
        active_peers: Mapping[str, Peer],
        keys_with_recent_handshake: Collection[bytes],
    ) -> None:
        self._candidates = candidates
        self._candidate_peers = [candidate.peer for candidate in candidates.values()]
        self._retained = retained
        self._active_peers = active_peers
        self._keys_with_recent_handshake = keys_with_recent_handshake

    def decide(self, max_peers: int, refused_by_helper: Collection[str]) -> _Outcome:
        """Return who gets a tunnel, by the rules in this module's docstring."""
        reserved = self._find_reserved_addresses()
        outcome = self._fill_slots(reserved, max_peers, refused_by_helper)

        # A retained peer that has been left out after all must not keep its address from a live member.
        retained_addresses = {peer.overlay_addr for peer in outcome.retained_peers}
        if not retained_addresses.issuperset(reserved):
            outcome = self._fill_slots({}, max_peers, refused_by_helper)
        return outcome

    def is_active_address_contested(self) -> bool:
        """Return whether several candidates or retained peers claim the overlay address of an active peer."""
        claim_counts = Counter(peer.overlay_addr for peer in (*self._candidate_peers, *self._retained))
        contested = {address for address, count in claim_counts.items() if count > 1}
        if not contested:
            return False
        return any(peer.overlay_addr in contested for peer in self._active_peers.values())

    def _find_reserved_addresses(self) -> dict[object, str]:
        """Return the overlay addresses of the retained peers whose tunnels still work, each with the peer's name."""
        reserved: dict[object, str] = {}
        for peer in self._retained:
            if peer.public_key in self._keys_with_recent_handshake and self._active_peers.get(peer.name) == peer:
                reserved[peer.overlay_addr] = peer.name
        return reserved

    def _fill_slots(
        self, reserved: Mapping[object, str], max_peers: int, refused_by_helper: Collection[str]
    ) -> _Outcome:
        """Give the slots to the candidates that win their conflicts, and any that are left to retained peers."""
        winners, conflict_refusals = self._resolve_conflicts(reserved)

        # The slots are given out in the order of `_candidates`, so put the winners back into that order.
        rank_by_name = {name: rank for rank, name in enumerate(self._candidates)}
        winners.sort(key=lambda peer: rank_by_name[peer.name])
        live_peers, over_limit = _split_at_limit(winners, max_peers, refused_by_helper)

        ordered_retained = _sort_by_precedence(self._retained, self._active_peers)
        return _Outcome(
            live_peers=live_peers,
            retained_peers=_select_retained(live_peers, ordered_retained, max_peers),
            conflict_refusals=conflict_refusals,
            over_limit=over_limit,
        )

    def _resolve_conflicts(self, reserved: Mapping[object, str]) -> tuple[list[Peer], list[Refusal]]:
        """Return the candidates that get their address, key and name, and refusals for the others. None of them gets
        an address that is `reserved` for a retained peer."""
        # Step 1: settle keys and names for now, to find the peers that may compete for addresses.
        by_precedence = _sort_by_precedence(self._candidate_peers, self._active_peers)
        contenders, _ = _remove_duplicates(by_precedence, reserved={}, get_claims=_get_key_and_name)

        # Step 2: find the winner of each address. The best claim goes into the dict last, and overwrites the others.
        worst_claim_first = sorted(contenders, key=self._rank_address_claim, reverse=True)
        winner_by_address = {peer.overlay_addr: peer for peer in worst_claim_first}
        winner_names = {peer.name for peer in winner_by_address.values()}

        def is_loser(peer: Peer) -> bool:
            return peer.name not in winner_names

        # Step 3: hand out addresses, keys and names for good, first to the winners and then to all other candidates.
        # The others still have a chance: if A has taken B's key in step 1, but lost its address in step 2, then that
        # key is free for B again.
        winners_first = sorted(by_precedence, key=is_loser)  # each group stays in order of precedence
        return _remove_duplicates(winners_first, reserved, get_claims=get_unique_attributes)

    def _rank_address_claim(self, peer: Peer) -> tuple[object, ...]:
        """Return a sort key that is lower for the better claim to an address. Token-admitted nodes come last."""
        is_active = _has_same_key_and_address(self._active_peers.get(peer.name), peer)
        has_working_tunnel = is_active and peer.public_key in self._keys_with_recent_handshake
        claimant = Claimant(peer.name, self._candidates[peer.name].claim, has_working_tunnel=has_working_tunnel)

        is_token_admitted = get_token_prefix_length(peer) > 0
        return is_token_admitted, *claimant.rank()


class PeerSelector:
    """Keeps the result of `select_peers` up to date, for the members that `get_member` and `rank_members` return.
    `list_underlay` is only called while there are nodes that a token has admitted."""

    def __init__(
        self,
        get_member: Callable[[str], Member | None],
        rank_members: Callable[[], Sequence[Member]],
        list_underlay: Callable[[], Set[str]] = frozenset,
    ) -> None:
        self.is_contested = False  # see PeerSelection
        self.is_over_limit = False

        self._get_member = get_member
        self._rank_members = rank_members
        self._list_underlay = list_underlay

        self._policy: Policy | None = None
        self._claims = _Claims()
        self._refusals: dict[str, Refusal] = {}
        self._retained_names: Set[str] = frozenset()
        self._underlay: Set[str] = frozenset()

    @property
    def refused(self) -> list[Refusal]:
        return [self._refusals[name] for name in sorted(self._refusals)]

    def start_over(self) -> None:
        """Have the next `select` judge every member."""
        self._policy = None

    def select(
        self,
        changed: Set[str],
        policy: Policy,
        active_peers: Mapping[str, Peer],
        retained: Sequence[Peer] = (),
        keys_with_recent_handshake: Collection[bytes] = (),
        refused_by_helper: Collection[str] = (),
    ) -> dict[str, Peer | None]:
        """Return the wanted peer, or None, for the names of the members that have `changed` since the last call, and
        for every other name whose outcome may be different now."""
        names, members = self._update_claims_and_find_affected(changed, policy, retained)
        selection = select_peers(
            members, policy, active_peers, retained, keys_with_recent_handshake, refused_by_helper, self._underlay
        )
        self.is_contested = selection.is_contested
        self.is_over_limit = selection.is_over_limit

        for name in names:
            self._refusals.pop(name, None)
        for refusal in selection.refused:
            self._refusals[refusal.name] = refusal

        wanted: dict[str, Peer | None] = dict.fromkeys(sorted(names))
        for peer in selection.peers:
            wanted[peer.name] = peer
        return wanted

    def _update_claims_and_find_affected(
        self, changed: Set[str], policy: Policy, retained: Sequence[Peer]
    ) -> tuple[set[str], Sequence[Member]]:
        """Bring `_claims` up to date. Return the names whose outcome may have changed, and their members.

        A node's *claims* are its name, key and address. Two nodes are *rivals* if they share a claim."""
        # Always affected are the changed members, the present and former retained peers, and the rivals so far.
        retained_by_name = {peer.name: peer for peer in retained}
        names = {*changed, *retained_by_name, *self._retained_names, *self._claims.list_rivals()}
        self._retained_names = retained_by_name.keys()

        # Update their claims. The mesh is crowded if more nodes have claims than there are slots for peers.
        was_crowded = len(self._claims) > policy.pinned.max_peers
        self._record_claims(names, retained_by_name, policy.pinned)
        is_crowded = len(self._claims) > policy.pinned.max_peers

        # A new policy may affect every node, and so may any change in a crowded mesh. Add all names, and rebuild
        # `_claims` from scratch.
        if policy != self._policy or was_crowded or is_crowded:
            members = self._rank_members()
            names.update(self._claims, self._refusals, (member.name for member in members))
            self._policy = policy
            self._claims = _Claims()
            self._record_claims(names, retained_by_name, policy.pinned)
            self._update_underlay()
            return names, members

        # Otherwise add only the new rivals, and the nodes that claim an address that has joined or left the underlay
        # (the addresses at which this node reaches the permanent nodes).
        names.update(self._claims.list_rivals())
        changed_addresses = self._update_underlay()
        names.update(self._claims.list_holders(changed_addresses))
        return names, self._list_members(names)

    def _list_members(self, names: Iterable[str]) -> list[Member]:
        """Return the members that gossip knows by these names, sorted by name."""
        members = []
        for name in sorted(names):
            member = self._get_member(name)
            if member is not None:
                members.append(member)
        return members

    def _update_underlay(self) -> Set[str]:
        """Refresh the underlay (see `select_peers`), and return the addresses that have joined or left it."""
        former_underlay = self._underlay
        self._underlay = self._list_underlay() if self._claims.token_admitted_names else frozenset()
        return former_underlay ^ self._underlay

    def _record_claims(self, names: Iterable[str], retained: Mapping[str, Peer], pinned: Pinned) -> None:
        """Record what each of these names claims now: as a retained peer, as a live member, or as both."""
        for name in names:
            peers = []
            if name in retained:
                peers.append(retained[name])

            member = self._get_member(name)
            if member is not None and member.is_live and name != pinned.node_name:
                meta = decode_or_none(member.meta)
                if meta is not None:
                    peers.append(build_peer(name, member.endpoint.ip, meta, pinned))

            self._claims.update_node(name, peers, pinned)


class _Claims:
    """Who claims each key, name and address in the overlay net, whether or not the claim is acceptable. An endpoint in
    that net counts as a claim, because a retained peer must not capture it. Also tracks which of these nodes a token
    has admitted."""

    def __init__(self) -> None:
        self.token_admitted_names: set[str] = set()
        self._by_name: dict[str, tuple[bytes | str, ...]] = {}
        self._holders: dict[bytes | str, list[str]] = {}
        self._shared: set[bytes | str] = set()  # the claims that have several holders

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_name)

    def list_holders(self, claims: Iterable[bytes | str]) -> list[str]:
        names: list[str] = []
        for claim in claims:
            names += self._holders.get(claim, ())
        return names

    def list_rivals(self) -> list[str]:
        """Return the names that share a claim with another name."""
        return self.list_holders(self._shared)

    def update_node(self, name: str, peers: Collection[Peer], pinned: Pinned) -> None:
        """Replace what is recorded about the node `name`: its claims, and whether a token has admitted it.

        `peers` are its retained peer, its live one, or both. With no `peers`, the node is just forgotten."""
        self._remove(name)
        if not peers:
            return

        # The node claims its name, each peer's key, and each peer's addresses in the overlay net.
        claims: set[bytes | str] = {name.lower()}
        for peer in peers:
            claims.add(peer.public_key)
            for address in (peer.overlay_addr, peer.endpoint):
                if address in pinned.overlay_net:
                    claims.add(str(address))

        # Index the claims both ways. A claim that another node has already is shared from now on.
        self._by_name[name] = tuple(claims)
        for claim in claims:
            if claim in self._holders:
                self._shared.add(claim)
            self._holders.setdefault(claim, []).append(name)

        # Only a mesh with owners has tokens. A token vouches for a prefix of the node's name, so a node has been
        # admitted by a token if that prefix has any length.
        is_token_admitted = pinned.owners and any(get_token_prefix_length(peer) > 0 for peer in peers)
        if is_token_admitted:
            self.token_admitted_names.add(name)

    def _remove(self, name: str) -> None:
        self.token_admitted_names.discard(name)
        for claim in self._by_name.pop(name, ()):
            holders = self._holders[claim]
            holders.remove(name)
            if len(holders) == 1:
                self._shared.discard(claim)
            elif not holders:
                del self._holders[claim]


def _split_at_limit(
    peers: Sequence[Peer], max_peers: int, refused_by_helper: Collection[str]
) -> tuple[list[Peer], list[Peer]]:
    """Return the peers to send to the helper, and those over the limit. The ones that the helper has refused are
    counted separately, so that they take no slot from the others."""
    possible = [peer for peer in peers if peer.name not in refused_by_helper]
    refused = [peer for peer in peers if peer.name in refused_by_helper]

    within_limit = possible[:max_peers] + refused[:max_peers]
    over_limit = possible[max_peers:] + refused[max_peers:]
    return within_limit, over_limit


def make_refusal(name: str, verdict: PeerVerdict | HostsVerdict) -> Refusal:
    if isinstance(verdict, PeerVerdict):
        return Refusal(name, peer_reason=Fault[f"PEER_{verdict.name}"].encode())
    return Refusal(name, hosts_reason=Fault[f"HOSTS_{verdict.name}"].encode())


def find_double_names(names: Collection[str], pinned: Pinned) -> set[str]:
    """Return each name `a` that --hosts-suffix would turn into `a.suffix`, if that is another peer's full name."""
    if not pinned.hosts_suffix:
        return set()
    full_names = {name.lower() for name in names if "." in name}
    if not full_names:
        return set()
    return {name for name in names if "." not in name and add_suffix(pinned, name).lower() in full_names}


def make_peer(member: Member, policy: Policy, active: Peer | None = None) -> PeerCandidate | Refusal:
    """Return the peer that `member` describes, with its address claim, or the reason why it can't be a peer. `active`
    is the peer that the helper has for this member now, if any."""
    if not is_valid_peer_name(member.name):
        return Refusal(member.name, Fault.BAD_NAME.encode())
    try:
        meta = decode(member.meta)
    except MetaError as error:
        if error.fault is MetaFault.EMPTY:
            return Refusal(member.name, Fault.NO_METADATA.encode())
        return Refusal(member.name, Fault.BAD_METADATA.encode(error.fault))

    peer = build_peer(member.name, member.endpoint.ip, meta, policy.pinned)
    verdict = policy.peer_verdict(peer)

    # A hostile member could announce an unusable endpoint in a certified node's name, to get that node refused here.
    # So if the node is an active peer already, judge it again with the placeholder LEARNED, which keeps the endpoint
    # that WireGuard has. paths/tunnel_rules.py won't try the advertised one until the tunnel has fallen silent.
    has_bad_endpoint = verdict in _ENDPOINT_VERDICTS
    if has_bad_endpoint and _has_same_key_and_address(active, peer) and needs_certificate(policy.pinned, peer.name):
        peer = replace(peer, endpoint=LEARNED)
        verdict = policy.peer_verdict(peer)

    if verdict is not PeerVerdict.ACCEPTED:
        return make_refusal(member.name, verdict)
    return PeerCandidate(peer, meta.claim)


def build_peer(name: str, endpoint: Address, meta: NodeMeta, pinned: Pinned) -> Peer:
    """Return the peer that the metadata describes, without judging it. It has a certificate only in a mesh with an
    owner."""
    if endpoint == meta.overlay_addr:  # a hidden peer, which opens the tunnel itself
        endpoint = LEARNED

    certificate = b""
    if pinned.owners:
        certificate = (meta.certificate or b"").ljust(PROOF.size, b"\0")
    return Peer(meta.public_key, endpoint, meta.overlay_addr, name, certificate)


def get_unique_attributes(peer: Peer) -> dict[object, Fault]:
    """Return the peer's address, key and lower-case name, each mapped to the fault for a duplicate of it."""
    return {peer.overlay_addr: Fault.ADDRESS_CONFLICT, **_get_key_and_name(peer)}


def _get_key_and_name(peer: Peer) -> dict[object, Fault]:
    return {peer.public_key: Fault.KEY_CONFLICT, peer.name.lower(): Fault.NAME_CONFLICT}


def _has_same_key_and_address(active: Peer | None, peer: Peer) -> bool:
    if active is None:
        return False
    return (active.public_key, active.overlay_addr) == (peer.public_key, peer.overlay_addr)


def _sort_by_precedence(peers: Sequence[Peer], active_peers: Mapping[str, Peer]) -> list[Peer]:
    """Return the peers in the order in which they get keys and names.

    A peer *holds* a key or name if it claims it, and its active tunnel has it already. The criteria, in order:

    1   peers that a token has admitted come after the others
    2   intruders, which claim something that another peer holds, come after the others
    3   the more a peer holds, the sooner it comes
    4   the name breaks ties
    """
    # Find the peer that holds each key and each name.
    holder_by_claim = {}
    for peer in peers:
        if peer.name in active_peers:
            active_claims = _get_key_and_name(active_peers[peer.name])
            for claim in _get_key_and_name(peer):
                if claim in active_claims:
                    holder_by_claim[claim] = peer.name

    def get_precedence(peer: Peer) -> tuple[bool, bool, int, str]:
        holders = [holder_by_claim[claim] for claim in _get_key_and_name(peer) if claim in holder_by_claim]
        held_by_itself = holders.count(peer.name)  # how many of its two claims, the key and the name
        held_by_anyone = len(holders)
        is_intruder = held_by_anyone > held_by_itself
        is_token_admitted = get_token_prefix_length(peer) > 0
        return is_token_admitted, is_intruder, -held_by_itself, peer.name

    return sorted(peers, key=get_precedence)


def _remove_duplicates(
    peers: Iterable[Peer], reserved: Mapping[object, str], get_claims: Callable[[Peer], Mapping[object, Fault]]
) -> tuple[list[Peer], list[Refusal]]:
    """Return the peers that claim nothing that is `reserved` or taken by an earlier peer, and refusals for the others.
    `get_claims` maps each of a peer's claims to the fault for a duplicate of it."""
    holder_by_claim = dict(reserved)
    winners = []
    refusals = []
    for peer in peers:
        fault_by_claim = get_claims(peer)
        taken_claims = [claim for claim in fault_by_claim if claim in holder_by_claim]
        if taken_claims:
            claim = taken_claims[0]
            reason = fault_by_claim[claim].encode(escape_name(holder_by_claim[claim]))
            refusals.append(Refusal(peer.name, reason))
        else:
            winners.append(peer)
            holder_by_claim.update(dict.fromkeys(fault_by_claim, peer.name))
    return winners, refusals


def _select_retained(live: Sequence[Peer], retained: Sequence[Peer], max_peers: int) -> list[Peer]:
    """Return the retained peers that take no address, key, name, endpoint or slot from a live one.

    Such conflicts can't be left to the helper. It might prefer the retained peer, which is active already, or refuse a
    live peer whose endpoint is the retained one's overlay address."""
    # The live peers go first, and have no conflicts among themselves. So the result starts with all of them, and the
    # rest of it is the retained peers that duplicate nothing.
    unique_peers, _ = _remove_duplicates((*live, *retained), reserved={}, get_claims=get_unique_attributes)
    unique_retained = unique_peers[len(live) :]

    live_endpoints = {peer.endpoint for peer in live}
    live_addresses = {peer.overlay_addr for peer in live}
    harmless = []
    for peer in unique_retained:
        captures_live_endpoint = peer.overlay_addr in live_endpoints
        sends_into_live_tunnel = not peer.relay_port and peer.endpoint in live_addresses
        if not captures_live_endpoint and not sends_into_live_tunnel:
            harmless.append(peer)

    free_slots = max(0, max_peers - len(live))
    return harmless[:free_slots]
