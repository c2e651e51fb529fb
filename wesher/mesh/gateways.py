"""The choice of the gateway for each accepted network.

A gateway announces the network itself: no wider one, and no part of one. Each switch to another gateway resets the
connections of programs. So of several gateways, the first in this order is used:

    it is alive                   a suspicion is enough, because a gateway without power must be replaced soon
    its network answers           a silent gateway is used if there is no other, because the asked host may be off
    it is in use already
    this node has known it for longest
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.policy import AcceptedSubnet, matches_name
from wesher.mesh.advertised_subnets import AdvertisedSubnet

SUSPICION_DELAY_S: Final = 1.0
"""Seconds until a suspicion against a gateway counts, and until its end counts. A live member refutes a suspicion in
less time. After an outage of its link, a member suspects all others, and reports that to them."""

FAILURES_UNTIL_SILENT: Final = 3  # questions in a row without an answer, after which a network is silent

ANSWERS_UNTIL_GOOD: Final = 30  # answers in a row, after which it is not silent any more


class Gateway(NamedTuple):
    """A member that announces networks. `networks_in_use` has a bit for each accepted network that it leads to now."""

    name: str
    announced: Sequence[AdvertisedSubnet]
    is_alive: bool = True
    networks_in_use: int = 0

    def is_silent(self, network: Network) -> bool:
        """Return whether the host in this network that the member asks does not answer."""
        return AdvertisedSubnet(network, is_silent=True) in self.announced


def rank_gateways(
    accepted: Sequence[AcceptedSubnet], candidates: Sequence[Gateway], own_networks: Collection[Network]
) -> list[list[Gateway]]:
    """Return the gateways of each accepted network. The first one is to be used. `candidates` begin with the member
    that this node has known for longest.

    A node that is a gateway itself uses no other one for a network that overlaps its `own_networks`. Its question to a
    host there would go to the other gateway, and be answered, while its own network is gone.
    """
    return [
        [] if any(one.network.overlaps(own) for own in own_networks) else _rank(one, bit, candidates)
        for bit, one in enumerate(accepted)
    ]


def _rank(accepted: AcceptedSubnet, bit: int, candidates: Sequence[Gateway]) -> list[Gateway]:
    def order(gateway: Gateway) -> tuple[bool, ...]:
        return not gateway.is_alive, gateway.is_silent(accepted.network), not gateway.networks_in_use >> bit & 1

    found = [
        candidate
        for candidate in candidates
        if accepted.network in [one.network for one in candidate.announced]
        and matches_name(accepted.gateways, candidate.name)
    ]
    return sorted(found, key=order)


def get_network_bits(ranked: Sequence[Sequence[Gateway]]) -> Mapping[str, int]:
    """Return for each gateway that is to be used, by name, the bits of the accepted networks that it leads to."""
    bits: dict[str, int] = {}
    for bit, gateways in enumerate(ranked):
        if gateways:
            bits[gateways[0].name] = bits.get(gateways[0].name, 0) | 1 << bit
    return bits


class GatewayLiveness:
    """Whether each gateway counts as alive. A change in gossip must last for SUSPICION_DELAY_S, and this node must hear
    other members meanwhile. If it is cut off, it suspects all gateways, but connections can survive the cut."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[bool, bool, float]] = {}  # what counts, what gossip says, and since when
        self._was_connected = True

    def update(self, alive: Mapping[str, bool | None], now: float, *, is_connected: bool = True) -> Mapping[str, bool]:
        """Return what counts for each gateway. `alive` has what gossip says now; None if it does not know the member.
        Then nothing changes. After a restart of this agent, such a gateway counts as alive. `is_connected`: this node
        has heard another member lately."""
        begins_again = not (is_connected and self._was_connected)
        self._was_connected = is_connected
        seen = {}
        for name, said in alive.items():
            first = said is not False
            counting, latest, since = self._seen.get(name, (first, first, now))
            latest, before = (latest if said is None else said), latest
            if latest is not before or begins_again:
                since = now
            seen[name] = (latest if now >= since + SUSPICION_DELAY_S else counting), latest, since
        self._seen = seen
        return {name: counting for name, (counting, _, _) in seen.items()}

    def next_change(self) -> float | None:
        """Return when `update` may return something else if nothing happens; None if it will not."""
        times = [since + SUSPICION_DELAY_S for counting, latest, since in self._seen.values() if counting is not latest]
        return min(times, default=None)


class SubnetHealth:
    """Whether the host in a network behind this node answers. One lost packet must cause no switch, and a network that
    flaps only one."""

    def __init__(self, answers_until_good: int = ANSWERS_UNTIL_GOOD) -> None:
        self.is_silent = False
        self._answers_until_good = answers_until_good
        self._count: int | None = None  # the results in a row that contradict `is_silent`; None before the first one

    def on_result(self, *, is_answered: bool) -> bool:
        """Note the result of a question. Return whether `is_silent` has changed. The first result counts at once."""
        if self._count is None:
            self._count, self.is_silent = 0, not is_answered
            return self.is_silent
        self._count = self._count + 1 if is_answered is self.is_silent else 0
        if self._count < (self._answers_until_good if self.is_silent else FAILURES_UNTIL_SILENT):
            return False
        self.is_silent, self._count = not self.is_silent, 0
        return True
