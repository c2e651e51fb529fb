"""Restart a service, report how its start went, and clean up after an abandoned trial.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity_record import IdentityRecord
from wesher.admin.settings.journal import read_messages, refer_to_journal
from wesher.common.host.programs import run_program
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import IGNORE_DEPENDENCIES, show_unit, systemctl
from wesher.common.waiting import FOREVER, poll

GATEWAY_UNIT: Final = "wesher-gateway.service"

START_TIMEOUT_S: Final = 60.0
"""The agent waits up to 30 s for an address and 10 s for another node before it reports that it is ready."""

STOP_TIMEOUT_S: Final = 35.0
"""systemd kills an agent after 30 s, but a hostile one can ask for more time forever, and so never be replaced."""

_POLL_INTERVAL_S: Final = 0.3

_GOOD_RESULTS: Final = ("success", "exec-condition")  # the gateway's unit is skipped if it has nothing to do


def list_units(unit: str) -> list[str]:
    """Return the helper's and the agent's units. Restarting both applies any setting, and keeps the tunnels."""
    return [f"{Instance.of_unit(unit).get_unit(part)}.service" for part in ("privhelper", "")]


def restart(unit: str, others: Sequence[str] = ()) -> str:
    """Restart `unit` and its helper, and wait until both are ready. Return "", or why one of them has failed.

    `others` are units that systemd starts along with these two. They aren't waited for, but their failure is returned
    too. Raises UserError if systemctl fails.
    """
    units = list_units(unit)
    since = time.time()
    # systemd gives each run of a unit a new invocation ID, which shows when the unit has restarted.
    old_invocations = {name: _show(name)["InvocationID"] for name in (*units, *others)}
    systemctl("restart", "--no-block", *units)

    limit_s = START_TIMEOUT_S
    may_kill = True
    for elapsed_s in poll(FOREVER, _POLL_INTERVAL_S):
        if elapsed_s > limit_s:
            break
        # An old agent that refuses to stop would hold up the restart forever, so kill it after STOP_TIMEOUT_S.
        if may_kill and elapsed_s > STOP_TIMEOUT_S and kill_if_stopping(unit):
            limit_s = elapsed_s + START_TIMEOUT_S  # the start only begins now
            may_kill = False

        restarted = _show_restarted(old_invocations)
        for name, properties in restarted.items():
            if properties["Result"] not in _GOOD_RESULTS:
                return f"{name} fails: {_read_error(name, since)}"
        if all(name in restarted and restarted[name]["ActiveState"] == "active" for name in units):
            return ""
    return f"{unit}.service did not start within {START_TIMEOUT_S:.0f} s: {_read_error(unit, since)}"


def _show_restarted(old_invocations: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the properties of each of these units that has a new invocation ID. Until it has one, a unit's state is
    that of the previous settings."""
    restarted = {}
    for name, old_invocation in old_invocations.items():
        properties = _show(name)
        if properties["InvocationID"] not in ("", old_invocation):
            restarted[name] = properties
    return restarted


def kill_if_stopping(unit: str) -> bool:
    """Kill an agent that has had STOP_TIMEOUT_S to stop, and return whether that was necessary."""
    is_stopping = _show(unit)["ActiveState"] == "deactivating"
    if is_stopping:
        run_program("systemctl", "kill", "--signal=KILL", unit)  # which fails if it has just exited
    return is_stopping


def _show(unit: str) -> dict[str, str]:
    return show_unit(unit, "InvocationID", "ActiveState", "Result")


def _read_error(unit: str, since: float) -> str:
    """Return the first error that `unit` has printed since a Unix time, or else advice to see the journal."""
    errors = read_messages(unit, "error", since)
    return errors[0] if errors else refer_to_journal(unit)


def start_supervisor(unit: str) -> None:
    """Start `wesher service supervise` as a unit of its own, which outlives this process and its login session. It
    waits for the lock, which the caller must hold if it is about to begin a trial. Raises CommandError."""
    _run_as_unit(*_make_supervisor_command(unit))


def start_supervisor_if_abandoned(unit: str, file: SettingsFile) -> None:
    """Like `start_supervisor`, but leave the waiting to flock(1), and only start the supervisor if a trial is then
    still open. Starting Python would take longer than a change without a restart does."""
    script = 'flock "$1" test ! -e "$2" || { shift 2; exec "$@"; }'
    _run_as_unit("/bin/sh", "-c", script, "sh", file.lock_path, file.backup_path, *_make_supervisor_command(unit))


def _make_supervisor_command(unit: str) -> list[str]:
    return [sys.executable, "-I", "-m", "wesher", "service", "supervise", unit]


def _run_as_unit(*command: str) -> None:
    options = ("--quiet", "--collect", "--service-type=exec", "--description=wesher: undo an interrupted wesher set")
    done = run_program("systemd-run", *options, *command)
    if done.returncode != 0:
        raise CommandError(f"systemd-run failed: {done.stderr.strip()}; nothing was changed")


def undo_abandoned_trial(unit: str, file: SettingsFile, report: Callable[[str], None]) -> None:
    """If a trial was left open, go back to the previous settings. The caller must hold the lock.

    This waits for the restart, or the next `wesher set` would take the broken node as its baseline.
    """
    record = IdentityRecord.load(file)
    if file.is_on_trial:
        _restore(file, report)
        verb = "try-restart" if record is None else "restart"  # the agent may have left, and not yet come back
        # The helper's job stops the agent too, and try-restart wouldn't wait for a unit that it finds stopped.
        helper, agent = list_units(unit)
        run_program("systemctl", verb, agent, helper)  # if that fails, there is nothing better
        file.end_trial()
    if record is not None:
        record.discard_old_key()


def settle_trial(unit: str, report: Callable[[str], None]) -> None:
    """Wait for a running trial to end, or undo an abandoned one. Going back later would discard the caller's edits."""
    with suppress(CommandError):  # the administrator's own unit
        file = SettingsFile.of_service(unit)
        if file.is_on_trial:
            with file.locked(lambda: report("waiting for `wesher set` to finish")):
                undo_abandoned_trial(unit.removesuffix(".service"), file, report)


def undo_abandoned_trial_at_start(unit: str, report: Callable[[str], None]) -> None:
    """Clean up after a trial of new settings whose process has died. This runs as a step in the start of `unit`.

    The unit needs no restart, because its settings are loaded afterwards (loading.py).
    """
    # There is nothing to undo if the trial is still running and holds the lock (BlockingIOError), or if the
    # administrator wrote this unit, which then has no settings file of ours (CommandError).
    with suppress(BlockingIOError, CommandError):
        file = SettingsFile.of_service(unit)
        if file.is_on_trial:
            _roll_back_at_start(unit, file, report)

        # If an IdentityRecord is left over, a change of name or address is unfinished: the mesh has yet to drop the
        # identity that the node no longer uses. That takes a running agent, so leave it to a separate supervisor.
        if not file.is_on_trial and IdentityRecord.load(file) is not None:
            start_supervisor(unit.removesuffix(".service"))


def _roll_back_at_start(unit: str, file: SettingsFile, report: Callable[[str], None]) -> None:
    """Restore the previous settings and end the trial. Raises BlockingIOError if another process holds the lock."""
    with file.locked(on_wait=None):
        if file.is_on_trial:  # the trial may have ended before we had the lock
            _restore(file, report)
            rerun_earlier_units(unit)
            file.end_trial()


def rerun_earlier_units(unit: str) -> None:
    """Run the gateway's and the egress unit again, because they have already run with the wrong settings."""
    systemctl("start", "--no-block", GATEWAY_UNIT)
    egress = Instance.of_unit(unit).get_unit("egress")
    run_program("systemctl", IGNORE_DEPENDENCIES, "try-restart", egress)


def _restore(file: SettingsFile, report: Callable[[str], None]) -> None:
    """Put the previous settings back, and the previous node key if the trial has replaced it."""
    record = IdentityRecord.load(file)
    if record is not None:
        record.restore_old_key()
    file.restore()
    report(f"restored {file.path}, because `wesher set` was interrupted before it had checked its change")
