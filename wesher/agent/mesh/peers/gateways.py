"""Choosing the gateway for each accepted subnet.

A gateway qualifies only if it advertises exactly that subnet, not a wider or a narrower one. Switching gateways resets
open connections, so the candidates are ranked as follows, and the first one is used:

    it is alive                   a mere suspicion counts against it, because a dead gateway must be replaced quickly
    its health check passes       a silent gateway still beats none, because only the checked host may be off
    it is already in use
    this node has known it longest"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.warden.options import AcceptedSubnet
from wesher.warden.rules import matches_name

SUSPICION_DELAY_S: Final = 1.0
"""How long a suspicion of a gateway, or its refutation, must last to count. A live member refutes faster than this,
which matters because a member whose link was down suspects everyone and tells them so."""

FAILURES_UNTIL_SILENT: Final = 3  # consecutive unanswered probes

ANSWERS_UNTIL_GOOD: Final = 30  # consecutive answered probes


class Gateway(NamedTuple):
    """A member that advertises subnets. `networks_in_use` has a bit for each accepted subnet now routed through it."""

    name: str
    advertised: Sequence[AdvertisedSubnet]
    is_alive: bool = True
    networks_in_use: int = 0

    def is_silent(self, network: Network) -> bool:
        """Return whether the gateway reports a failing health check for this subnet."""
        return AdvertisedSubnet(network, is_silent=True) in self.advertised


def rank_gateways(
    accepted: Sequence[AcceptedSubnet], candidates: Sequence[Gateway], own_networks: Collection[Network]
) -> list[list[Gateway]]:
    """Return the gateways of each accepted subnet, best first. `candidates` are ordered by seniority.

    A node that is a gateway itself uses no other gateway for a subnet that overlaps its `own_networks`. Its health
    check would pass through that gateway and succeed even while its own link to the subnet is down."""
    ranked: list[list[Gateway]] = []
    for bit, subnet in enumerate(accepted):
        if any(subnet.network.overlaps(own_network) for own_network in own_networks):
            ranked.append([])
        else:
            ranked.append(_rank_for_subnet(subnet, bit, candidates))
    return ranked


def _rank_for_subnet(accepted: AcceptedSubnet, bit: int, candidates: Sequence[Gateway]) -> list[Gateway]:
    """Return the candidates that advertise this subnet and may route to it, best first. `bit` is the subnet's index."""

    def sort_key(gateway: Gateway) -> tuple[bool, ...]:
        is_in_use = gateway.networks_in_use & (1 << bit)
        return not gateway.is_alive, gateway.is_silent(accepted.network), not is_in_use

    eligible = []
    for candidate in candidates:
        advertised_networks = [subnet.network for subnet in candidate.advertised]
        if accepted.network in advertised_networks and matches_name(accepted.gateways, candidate.name):
            eligible.append(candidate)
    return sorted(eligible, key=sort_key)


def get_network_bits(ranked: Sequence[Sequence[Gateway]]) -> Mapping[str, int]:
    """Return, for each chosen gateway by name, the bitmap of the accepted subnets routed through it."""
    bits: dict[str, int] = {}
    for bit, gateways in enumerate(ranked):
        if gateways:
            name = gateways[0].name
            bits[name] = bits.get(name, 0) | (1 << bit)
    return bits


class _Opinion:
    """Whether one gateway is alive, according to gossip and after debouncing."""

    def __init__(self, now: float, *, is_alive: bool) -> None:
        self.counts_as_alive = is_alive
        self.is_alive_in_gossip = is_alive
        self.since = now  # since when gossip has been saying so


class GatewayLiveness:
    """Debounces gossip's opinion of each gateway. A change counts only once it has lasted SUSPICION_DELAY_S while this
    node could hear other members. A node that is cut off suspects every gateway, yet its connections may survive the
    outage."""

    def __init__(self) -> None:
        self._opinions: dict[str, _Opinion] = {}
        self._was_connected = True

    def update(self, alive: Mapping[str, bool | None], now: float, *, is_connected: bool = True) -> Mapping[str, bool]:
        """Record gossip's current opinion of each gateway, and return which ones count as alive, by name.

        A change of opinion counts once it has lasted SUSPICION_DELAY_S while this node `is_connected`, which means that
        it has recently heard from another member.

        `alive` has None for a gateway that gossip doesn't know. The last opinion then stands. If there is none, as
        after a restart of the agent, the gateway counts as alive.
        """
        has_stayed_connected = is_connected and self._was_connected
        self._was_connected = is_connected

        opinions = {}
        for name, gossip_says_alive in alive.items():
            opinion = self._opinions.get(name)
            if opinion is None:
                is_unknown_or_alive = gossip_says_alive is None or gossip_says_alive
                opinion = _Opinion(now, is_alive=is_unknown_or_alive)
            opinions[name] = opinion

            # The delay starts over whenever gossip changes its opinion.
            if gossip_says_alive is not None and gossip_says_alive is not opinion.is_alive_in_gossip:
                opinion.is_alive_in_gossip = gossip_says_alive
                opinion.since = now
            if not has_stayed_connected:  # time without a connection doesn't count towards the delay
                opinion.since = now
            if now >= opinion.since + SUSPICION_DELAY_S:
                opinion.counts_as_alive = opinion.is_alive_in_gossip

        self._opinions = opinions
        return {name: opinion.counts_as_alive for name, opinion in opinions.items()}

    def next_change(self) -> float | None:
        """Return when a pending change will take effect in `update`, or None if none is pending."""
        times = [
            opinion.since + SUSPICION_DELAY_S
            for opinion in self._opinions.values()
            if opinion.counts_as_alive is not opinion.is_alive_in_gossip
        ]
        return min(times, default=None)


class SubnetHealth:
    """The state of one health check, with hysteresis: a lost packet causes no failover, and a flapping subnet only
    one."""

    def __init__(self, answers_until_good: int = ANSWERS_UNTIL_GOOD) -> None:
        self.is_silent = False
        self._answers_until_good = answers_until_good
        self._contradictions: int | None = None  # results in a row that contradict `is_silent`; None at first

    def on_result(self, *, is_answered: bool) -> bool:
        """Record the result of a probe, and return whether `is_silent` changed.

        The first result sets `is_silent` at once. Later, it only flips after enough results in a row contradict it.
        """
        if self._contradictions is None:  # this is the first result
            self._contradictions = 0
            self.is_silent = not is_answered
            return self.is_silent  # it was False until now

        is_answer_expected = not self.is_silent
        if is_answered == is_answer_expected:
            self._contradictions = 0
        else:
            self._contradictions += 1

        needed_count = self._answers_until_good if self.is_silent else FAILURES_UNTIL_SILENT
        if self._contradictions < needed_count:
            return False

        self.is_silent = not self.is_silent
        self._contradictions = 0
        return True
