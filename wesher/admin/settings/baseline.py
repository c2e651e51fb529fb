"""The verdict on every trial, whether of new settings, a new identity or a new release.

Take a `Baseline` before the change, and `await_recovery` after it. Each kind of trial rolls back in its own way.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.clients import Client
from wesher.admin.settings.verdict import (
    NAMESAKE_FAULTS,
    Observation,
    find_lost_tunnels,
    find_regression,
    find_witnesses,
    list_new_faults,
    observe,
)
from wesher.common.waiting import FOREVER, pause, poll, retry
from wesher.common.wording.text import Name

WAIT_S: Final = 20.0
"""How long a node has to recover once its services are ready."""

REROUTING_WAIT_S: Final = 45.0
"""The same for the last of its tunnels, which may have to try several paths."""

NAMESAKE_WAIT_S: Final = 75.0
"""The same after its advertised address has changed. The others take up to a minute to give up the previous one."""

SETTLE_S: Final = 2.0
"""How long a node must keep working, because it only notices some problems after its first exchanges."""

BASELINE_WAIT_S: Final = 10.0
"""How long a node that has just started gets to come up, before whatever doesn't work counts as already broken."""

_RETRY_INTERVAL_S: Final = 0.5


class Regression(NamedTuple):
    """What has stopped working, and for how long after the change it may still heal by itself."""

    text: str
    limit_s: float = WAIT_S


@dataclass(frozen=True)
class Baseline:
    """What works in one of this host's meshes before a change.

    clients       the other ends of the open connections, which must survive
    witnesses     the nodes that answer through their tunnels, and must do so again
    guest_nets    as in `observe`
    """

    daemon: Daemon
    clients: Sequence[Client]
    observation: Observation
    witnesses: Collection[Name]
    guest_nets: Sequence[Network] = ()

    def check(self, mtu: int) -> Regression | None:
        """Test the node once. Unless `mtu` is 0, tunnels must carry packets of that size."""
        after = observe(self.daemon, self.clients, self.observation, mtu, self.guest_nets)
        if text := find_regression(self.observation, after):
            new_faults = list_new_faults(self.observation, after)
            is_own_namesake = bool(new_faults) and NAMESAKE_FAULTS.issuperset(new_faults)
            return Regression(text, NAMESAKE_WAIT_S if is_own_namesake else WAIT_S)
        if text := find_lost_tunnels(self.daemon, self.witnesses):
            return Regression(text, REROUTING_WAIT_S)
        return None


def take_baseline(daemon: Daemon, clients: Sequence[Client], guest_nets: Sequence[Network] = ()) -> Baseline:
    """Return what works now, after giving a node that has just started time to come up."""
    observation = retry(
        BASELINE_WAIT_S,
        lambda: observe(daemon, clients, None, 0, guest_nets),
        is_good=lambda observation: observation.has_agent_answered and not observation.stranded,
        interval_s=_RETRY_INTERVAL_S,
    )
    return Baseline(daemon, clients, observation, find_witnesses(daemon), guest_nets)


def await_recovery(baselines: Sequence[Baseline], *, mtu: int = 0, steady_s: float = SETTLE_S) -> str:
    """Return "" once every mesh has worked as before for `steady_s`, or else what is still wrong when time is up."""

    def check_all() -> Regression | None:
        return next(filter(None, (baseline.check(mtu) for baseline in baselines)), None)

    limit_s = WAIT_S
    for elapsed_s in poll(FOREVER, _RETRY_INTERVAL_S):
        regression = check_all()
        for _ in range(ceil(steady_s / SETTLE_S)):
            if regression is None:
                pause(SETTLE_S)
                regression = check_all()
        if regression is None:
            return ""

        limit_s = max(limit_s, regression.limit_s)
        if elapsed_s > limit_s:
            return regression.text
    raise AssertionError  # `poll` never ends
