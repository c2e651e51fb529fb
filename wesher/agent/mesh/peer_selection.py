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
rest aren't sent to the helper, which takes them as they come. A member that the helper has refused for another reason
takes up no slot, but is still sent, because the reason may go away.

Retained peers (retention.py) get only what no live member does, with one exception: one with a recent handshake keeps
its address, since only gossip says that it has failed.

Below the limit, a member that shares no claim with any other is judged by itself. `PeerSelector` relies on that to
apply these rules only to the members that have changed, the retained peers, and the few that have a rival.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final

from privhelper.addressing import Address
from privhelper.options import Pinned
from privhelper.owner import PROOF, get_prefix_length
from privhelper.protocol import LEARNED, Peer
from privhelper.rules import HostsVerdict, PeerVerdict, add_suffix, judge_peer, needs_certificate
from wesher.agent.mesh.address_claims import Claimant
from wesher.agent.swim.member import Member
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.metadata.node import AddressClaim, MetaError, MetaFault, NodeMeta, decode, decode_or_none
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import escape_name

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
    underlay                         the addresses at which this node reaches the nodes that stay
    """

    def would_capture(peer: Peer) -> bool:
        """A token's holder can search for a name with any address, and its route would cut this node off from there."""
        return get_prefix_length(peer) > 0 and str(peer.overlay_addr) in underlay

    live = [member for member in members if member.is_live and member.name != policy.pinned.node_name]
    found = {member.name: make_peer(member, policy, active_peers.get(member.name)) for member in live}
    for name in [name for name, one in found.items() if isinstance(one, tuple) and would_capture(one[0])]:
        found[name] = make_refusal(name, PeerVerdict.LOCAL_NETWORK)
    retained = [peer for peer in retained if not would_capture(peer)]
    candidates = {name: claimed for name, claimed in found.items() if isinstance(claimed, tuple)}
    refused = [refusal for refusal in found.values() if isinstance(refusal, Refusal)]
    live_names = {policy.pinned.node_name, *(member.name for member in live)}
    without_member = [peer for peer in retained if peer.name not in live_names and _is_acceptable(peer, policy)]
    reserved: dict[object, str] = {
        p.overlay_addr: p.name
        for p in without_member
        if p.public_key in keys_with_recent_handshake and active_peers.get(p.name) == p
    }
    position = {name: number for number, name in enumerate(candidates)}

    def choose(reserved: Mapping[object, str]) -> tuple[list[Peer], list[Peer], list[Refusal], list[Peer]]:
        """Return the live peers with a slot, those without, the losers of conflicts, and the retained peers kept."""
        peers, losers = _resolve_conflicts(candidates, active_peers, keys_with_recent_handshake, reserved)
        peers.sort(key=lambda peer: position[peer.name])
        placed, others = _split_at_limit(peers, policy.pinned.max_peers, refused_by_helper)
        return (
            placed,
            others,
            losers,
            _select_retained(placed, _sort_by_precedence(without_member, active_peers), policy.pinned.max_peers),
        )

    placed, others, losers, kept = choose(reserved)
    if not reserved.keys() <= {peer.overlay_addr for peer in kept}:  # a peer that was left out must not reserve it
        placed, others, losers, kept = choose({})
    overflow = [make_refusal(peer.name, PeerVerdict.TOO_MANY) for peer in others]
    wanted = sorted((*placed, *kept), key=lambda peer: peer.name)
    claims_to = Counter(peer.overlay_addr for peer in (*(peer for peer, _ in candidates.values()), *without_member))
    contested = {address for address, count in claims_to.items() if count > 1}
    return PeerSelection(
        tuple(wanted),
        tuple(sorted((*refused, *losers, *overflow), key=lambda r: r.name)),
        bool(contested) and any(peer.overlay_addr in contested for peer in active_peers.values()),
        bool(others),
    )


class PeerSelector:
    """Keeps the result of `select_peers` up to date, for the members that `get_member` and `rank_members` return.
    `list_underlay` is only called while there are nodes that a token has admitted."""

    def __init__(
        self,
        get_member: Callable[[str], Member | None],
        rank_members: Callable[[], Sequence[Member]],
        list_underlay: Callable[[], Set[str]] = frozenset,
    ) -> None:
        self.is_contested = self.is_over_limit = False  # see PeerSelection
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
        kept = {peer.name: peer for peer in retained}
        names = {*changed, *kept, *self._retained_names, *self._claims.list_rivals()}
        was_crowded, self._retained_names = len(self._claims) > policy.pinned.max_peers, kept.keys()
        self._record_claims(names, kept, policy.pinned)
        if policy != self._policy or was_crowded or len(self._claims) > policy.pinned.max_peers:
            members = self._rank_members()
            names.update(self._claims, self._refusals, (member.name for member in members))
            self._policy, self._claims = policy, _Claims()
            self._record_claims(names, kept, policy.pinned)
            self._update_underlay()
        else:
            names.update(self._claims.list_rivals(), self._claims.list_holders(self._update_underlay()))
            members = list(filter(None, map(self._get_member, sorted(names))))
        found = select_peers(
            members, policy, active_peers, retained, keys_with_recent_handshake, refused_by_helper, self._underlay
        )
        self.is_contested, self.is_over_limit = found.is_contested, found.is_over_limit
        for name in names:
            self._refusals.pop(name, None)
        self._refusals.update((refusal.name, refusal) for refusal in found.refused)
        return dict.fromkeys(sorted(names)) | {peer.name: peer for peer in found.peers}

    def _update_underlay(self) -> Set[str]:
        """Return the addresses that have joined or left the underlay."""
        former, self._underlay = self._underlay, self._list_underlay() if self._claims.transient else frozenset()
        return former ^ self._underlay

    def _record_claims(self, names: Iterable[str], retained: Mapping[str, Peer], pinned: Pinned) -> None:
        for name in names:
            member, peers = self._get_member(name), [retained[name]] if name in retained else []
            is_live = member is not None and member.is_live and name != pinned.node_name
            if member is not None and is_live and (meta := decode_or_none(member.meta)) is not None:
                peers.append(build_peer(name, member.endpoint.ip, meta, pinned))
            self._claims.replace(name, peers, pinned)


class _Claims:
    """Who claims each key, name and address in the overlay net, whether or not the claim is acceptable. An endpoint in
    that net counts as a claim, because a retained peer must not capture it."""

    def __init__(self) -> None:
        self.transient: set[str] = set()  # the names that come with a token
        self._by_name: dict[str, tuple[bytes | str, ...]] = {}
        self._holders: dict[bytes | str, list[str]] = {}
        self._shared: set[bytes | str] = set()

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_name)

    def list_holders(self, claims: Iterable[bytes | str]) -> list[str]:
        return [name for claim in claims for name in self._holders.get(claim, ())]

    def list_rivals(self) -> list[str]:
        return self.list_holders(self._shared)

    def replace(self, name: str, peers: Collection[Peer], pinned: Pinned) -> None:
        """Replace the claims of `name` with those of `peers`."""
        self._remove(name)
        if not peers:
            return
        addresses = (ip for peer in peers for ip in (peer.overlay_addr, peer.endpoint) if ip in pinned.overlay_net)
        self._by_name[name] = tuple({name.lower(), *(peer.public_key for peer in peers), *map(str, addresses)})
        for claim in self._by_name[name]:
            if claim in self._holders:
                self._shared.add(claim)
            self._holders.setdefault(claim, []).append(name)
        if pinned.owners and any(map(get_prefix_length, peers)):
            self.transient.add(name)

    def _remove(self, name: str) -> None:
        self.transient.discard(name)
        for claim in self._by_name.pop(name, ()):
            holders = self._holders[claim]
            holders.remove(name)
            if len(holders) == 1:
                self._shared.discard(claim)
            elif not holders:
                del self._holders[claim]


def _split_at_limit(
    peers: Sequence[Peer], max_peers: int, impossible: Collection[str]
) -> tuple[list[Peer], list[Peer]]:
    """Return the peers to send to the helper, and those over the limit. The `impossible` ones, which the helper has
    refused, are counted separately so that they take no slot from the others."""
    possible = [peer for peer in peers if peer.name not in impossible]
    refused = [peer for peer in peers if peer.name in impossible]
    return possible[:max_peers] + refused[:max_peers], possible[max_peers:] + refused[max_peers:]


def make_refusal(name: str, verdict: PeerVerdict | HostsVerdict) -> Refusal:
    if isinstance(verdict, PeerVerdict):
        return Refusal(name, peer_reason=Fault[f"PEER_{verdict.name}"].encode())
    return Refusal(name, hosts_reason=Fault[f"HOSTS_{verdict.name}"].encode())


def find_double_names(names: Collection[str], pinned: Pinned) -> set[str]:
    """Return each name `a` that --hosts-suffix would turn into `a.suffix`, if that is another peer's full name."""
    full_names = {name.lower() for name in names if "." in name} if pinned.hosts_suffix else ()
    short_names = (name for name in names if "." not in name) if full_names else ()
    return {name for name in short_names if add_suffix(pinned, name).lower() in full_names}


def make_peer(member: Member, policy: Policy, active: Peer | None = None) -> tuple[Peer, AddressClaim | None] | Refusal:
    """Return the peer that `member` describes, with its address claim, or the reason why it can't be a peer.

    Any member can announce an unusable address for another. So if a certified node has an `active` peer, that address
    is left to paths/tunnel_rules.py, which only tries it once the tunnel has fallen silent."""
    if not is_valid_peer_name(member.name):
        return Refusal(member.name, Fault.BAD_NAME.encode())
    try:
        meta = decode(member.meta)
    except MetaError as error:
        is_empty = error.fault is MetaFault.EMPTY
        return Refusal(member.name, Fault.NO_METADATA.encode() if is_empty else Fault.BAD_METADATA.encode(error.fault))
    peer = build_peer(member.name, member.endpoint.ip, meta, policy.pinned)
    verdict = policy.peer_verdict(peer)
    has_tunnel = active is not None and _get_key_and_address(active) == _get_key_and_address(peer)
    if verdict in _ENDPOINT_VERDICTS and has_tunnel and needs_certificate(policy.pinned, peer.name):
        peer = replace(peer, endpoint=LEARNED)
        verdict = policy.peer_verdict(peer)
    return (peer, meta.claim) if verdict is PeerVerdict.ACCEPTED else make_refusal(member.name, verdict)


def build_peer(name: str, endpoint: Address, meta: NodeMeta, pinned: Pinned) -> Peer:
    """Return the peer that the metadata describes, without judging it. It has a certificate only in a mesh with an
    owner. A hidden peer's endpoint is LEARNED, because it opens the tunnel itself."""
    endpoint = LEARNED if endpoint == meta.overlay_addr else endpoint
    certificate = (meta.certificate or b"").ljust(PROOF.size, b"\0") if pinned.owners else b""
    return Peer(meta.public_key, endpoint, meta.overlay_addr, name, certificate)


def _is_acceptable(peer: Peer, policy: Policy) -> bool:
    return is_valid_peer_name(peer.name) and policy.peer_verdict(peer) is PeerVerdict.ACCEPTED


def get_unique_attributes(peer: Peer) -> dict[object, Fault]:
    """Return the peer's address, key and lower-case name, each mapped to the fault for a duplicate of it."""
    return {peer.overlay_addr: Fault.ADDRESS_CONFLICT, **_get_key_and_name(peer)}


def _get_key_and_name(peer: Peer) -> dict[object, Fault]:
    return {peer.public_key: Fault.KEY_CONFLICT, peer.name.lower(): Fault.NAME_CONFLICT}


def _resolve_conflicts(
    candidates: Mapping[str, tuple[Peer, AddressClaim | None]],
    active_peers: Mapping[str, Peer],
    keys_with_handshake: Collection[bytes],
    reserved: Mapping[object, str],
) -> tuple[list[Peer], list[Refusal]]:
    """Return the live peers that get their address, key and name, and refusals for the others. `reserved` holds the
    addresses that retained peers with a recent handshake keep."""
    order = _sort_by_precedence([peer for peer, _ in candidates.values()], active_peers)
    unique, _ = _remove_duplicates(order, {}, _get_key_and_name)

    def rank_claim(peer: Peer) -> tuple[object, ...]:
        is_active = active_peers.get(peer.name) is not None and _get_key_and_address(
            active_peers[peer.name]
        ) == _get_key_and_address(peer)
        claimant = Claimant(peer.name, candidates[peer.name][1], is_active and peer.public_key in keys_with_handshake)
        return get_prefix_length(peer) > 0, *claimant.rank()

    winners = {peer.overlay_addr: peer for peer in sorted(unique, key=rank_claim, reverse=True)}
    first = {peer.name for peer in winners.values()}
    # The sort is stable: the other peers keep their order for what the winners leave.
    return _remove_duplicates(sorted(order, key=lambda peer: peer.name not in first), reserved, get_unique_attributes)


def _get_key_and_address(peer: Peer) -> tuple[bytes, Address]:
    return peer.public_key, peer.overlay_addr


def _sort_by_precedence(peers: Sequence[Peer], active_peers: Mapping[str, Peer]) -> list[Peer]:
    """Return the peers in the order in which they get keys and names. Peers that claim a key or name which is active
    for another of them come last. In both groups, those with the fewest changes come first."""
    holders = {
        claim: peer.name
        for peer in peers
        if peer.name in active_peers
        for claim in _get_key_and_name(peer).keys() & _get_key_and_name(active_peers[peer.name]).keys()
    }

    def get_precedence(peer: Peer) -> tuple[bool, bool, int, str]:
        own = [holders.get(claim) for claim in _get_key_and_name(peer)]
        is_intruder = any(name not in (None, peer.name) for name in own)
        return get_prefix_length(peer) > 0, is_intruder, -own.count(peer.name), peer.name

    return sorted(peers, key=get_precedence)


def _remove_duplicates(
    peers: Iterable[Peer], reserved: Mapping[object, str], get_values: Callable[[Peer], Mapping[object, Fault]]
) -> tuple[list[Peer], list[Refusal]]:
    """Return the peers none of whose values is `reserved` or held by an earlier peer, and refusals for the others."""
    holders = dict(reserved)
    kept, losers = [], []
    for peer in peers:
        own = get_values(peer)
        taken = next(
            (fault.encode(escape_name(holders[claim])) for claim, fault in own.items() if claim in holders),
            None,
        )
        if taken is None:
            kept.append(peer)
            holders.update(dict.fromkeys(own, peer.name))
        else:
            losers.append(Refusal(peer.name, taken))
    return kept, losers


def _select_retained(live: Sequence[Peer], retained: Sequence[Peer], max_peers: int) -> list[Peer]:
    """Return the retained peers that take no address, key, name, endpoint or slot from a live one. The helper might
    otherwise prefer them for being active, or refuse a live peer's endpoint as an overlay address."""
    kept, _ = _remove_duplicates((*live, *retained), {}, get_unique_attributes)
    endpoints, addresses = {peer.endpoint for peer in live}, {peer.overlay_addr for peer in live}
    room = max(0, max_peers - len(live))
    others = kept[len(live) :]
    apart = (p for p in others if p.overlay_addr not in endpoints and (p.relay_port or p.endpoint not in addresses))
    return list(apart)[:room]
