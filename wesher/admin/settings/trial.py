"""Try new settings on a running node, and roll them back if they make anything worse.

The administrator may be logged in through the very tunnels that are at stake. So the trial survives a hangup, and
nothing here prints, because writing to a stalled terminal can block.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from privhelper.addressing import Network
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.clients import Client
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.service import restart, start_guard
from wesher.admin.settings.verdict import (
    NAMESAKE_FAULTS,
    Observation,
    find_lost_tunnels,
    find_regression,
    list_new_faults,
    observe,
)
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import NeedsForce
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


def observe_baseline(daemon: Daemon, clients: Sequence[Client], guest_nets: Sequence[Network] = ()) -> Observation:
    """Return what works with the present settings, after giving a node that has just started time to come up."""
    deadline = time.monotonic() + BASELINE_WAIT_S
    while True:
        observation = observe(daemon, clients, None, 0, guest_nets)
        is_up = observation.has_agent_answered and not observation.stranded
        if is_up or time.monotonic() > deadline:
            return observation
        time.sleep(_RETRY_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class Trial:
    """One attempt to restart `unit` with new settings. The caller must hold the lock of `file`.

    `before` is what worked for `clients` with the previous settings, and `witnesses` are the nodes that answered
    through their tunnels.
    """

    unit: str
    file: SettingsFile
    daemon: Daemon
    clients: Sequence[Client]
    before: Observation
    witnesses: Collection[Name]
    guest_nets: Sequence[Network] = ()

    def run(self, text: str, other_units: Sequence[str] = (), mtu: int = 0) -> None:
        """Restart with `text` as the settings. If that breaks anything, roll back and raise CommandError.

        `other_units` must start too, and tunnels must carry packets of `mtu` bytes. After any other exception, the
        guard (a separate process, see `start_guard`) rolls back.
        """
        start_guard(self.unit)
        ignore_signals()
        self.file.begin_trial(text)
        fault = self._restart_and_test(other_units, mtu)
        if not fault:
            self.file.end_trial()
            return

        self.file.restore()
        remaining_fault = self._restart_and_test()
        self.file.end_trial()

        outcome = f"but {remaining_fault}" if remaining_fault else "and work"
        reason = f"with these settings, {fault}. The previous ones are back, {outcome}"
        raise NeedsForce(reason, ". To keep the new ones, add --force")

    def _restart_and_test(self, other_units: Sequence[str] = (), mtu: int = 0) -> str:
        """Restart with the settings that are in the file now, and return what doesn't work, or ""."""
        if fault := restart(self.unit, other_units):
            return fault
        return self._await_recovery(mtu)

    def _await_recovery(self, mtu: int) -> str:
        """Wait for the node to work as well as before. Return "" if it does, or the last fault when time is up.

        The node has to pass two checks in a row, SETTLE_S apart. The time limit only applies when a check fails.
        """
        began = time.monotonic()
        time_limit_s = WAIT_S
        has_passed_last_check = False
        while True:
            observation = observe(self.daemon, self.clients, self.before, mtu, self.guest_nets)
            fault = find_regression(self.before, observation)
            if not fault:
                fault = find_lost_tunnels(self.daemon, self.witnesses)
                if fault:  # allow more time, because a lost tunnel may have to try several paths
                    time_limit_s = max(time_limit_s, REROUTING_WAIT_S)
            if not fault and has_passed_last_check:
                return ""

            # Allow more time if the other nodes merely still know this one at its previous address.
            if self._conflicts_only_with_previous_address(observation):
                time_limit_s = NAMESAKE_WAIT_S
            if fault and time.monotonic() > began + time_limit_s:
                return fault

            has_passed_last_check = not fault
            time.sleep(SETTLE_S if has_passed_last_check else _RETRY_INTERVAL_S)

    def _conflicts_only_with_previous_address(self, observation: Observation) -> bool:
        """Return whether the node has new problems, and all of them say that another node has its name or key.

        That is expected after a change of address, as long as the other nodes still know this one at the previous one.
        """
        new_faults = list_new_faults(self.before, observation)
        return bool(new_faults) and NAMESAKE_FAULTS.issuperset(new_faults)
