"""Try new settings on a running node, and roll them back if they make anything worse.

The administrator may be logged in through the very tunnels that are at stake. So the trial survives a hangup, and
nothing here prints, because writing to a stalled terminal can block.
"""

from __future__ import annotations

from collections.abc import Sequence

from wesher.admin.settings.baseline import Baseline, await_recovery
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.service import restart, start_supervisor
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import NeedsForce


def try_settings(
    unit: str, file: SettingsFile, text: str, baseline: Baseline, other_units: Sequence[str] = (), mtu: int = 0
) -> None:
    """Restart `unit` with `text` as the settings. If that breaks anything, roll back and raise NeedsForce.

    The caller must hold the lock of `file`. `other_units` must start too, and tunnels must carry packets of `mtu`
    bytes. After any other exception, the supervisor (a separate process, see `start_supervisor`) rolls back.
    """
    start_supervisor(unit)
    ignore_signals()
    file.begin_trial(text)
    fault = restart(unit, other_units) or await_recovery([baseline], mtu=mtu)
    if not fault:
        file.end_trial()
        return

    file.restore()
    remaining_fault = restart(unit) or await_recovery([baseline])
    file.end_trial()

    outcome = f"but {remaining_fault}" if remaining_fault else "and work"
    reason = f"with these settings, {fault}. The previous ones are back, {outcome}"
    raise NeedsForce(reason, ". To keep the new ones, add --force")
