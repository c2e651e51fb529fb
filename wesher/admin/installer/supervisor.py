"""The unit that tries a release on this node, and goes back unless the owner confirms it (upgrade.py).

It runs the release that was installed before, because the new one may be broken in any way. It is enabled for as long
as the trial is open, and any start but the first goes back. That covers a crash, a kill and a power cut alike.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from wesher.admin.installer import layout, progress, release_file, selinux, services
from wesher.admin.installer.baselines import take_baselines
from wesher.admin.installer.progress import Answer, Stage
from wesher.admin.settings.baseline import Baseline, await_recovery
from wesher.common.host.files import read_text, sync_directory, umask, write_file
from wesher.common.host.programs import run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError
from wesher.common.service.systemd import show_unit, systemctl
from wesher.common.waiting import retry
from wesher.launcher.routing.route_probes import remove_probe_exemptions

STEADY_S: Final = 10.0
"""How long a release must work before the owner is asked. Some crashes take a few rounds of gossip."""

ANSWER_WAIT_S: Final = 60.0
"""How long the owner then has to log in again, and to check the nodes that may depend on this one."""

_INSTALL_TIMEOUT_S: Final = 90.0  # as long as systemd gives a unit to start

_WITHOUT_TRIAL: Final = "if the release isn't to blame, install its file on this host yourself, which skips this test"
"""Any member can fail a trial, by holding a connection and falling silent, and so can the agent."""

WORK_DIRECTORY: Final = f"{ROOT}/.upgrade"
_RECORD: Final = f"{WORK_DIRECTORY}/trial.json"

UNIT: Final = "upgrade-wesher.service"
"""An installer would restart it if its name began with `wesher`."""

_UNIT_FILE: Final = f"/etc/systemd/system/{UNIT}"
_BOOT_LINK: Final = f"/etc/systemd/system/multi-user.target.wants/{UNIT}"
_UNIT_TEXT: Final = """\
# Written by `wesher-owner upgrade`. This unit removes itself once the upgrade has been confirmed or undone.
[Unit]
Description=wesher upgrade on trial
Wants=wesher-mounts.service
After=wesher-mounts.service
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={program} upgrade supervise
Restart=always
RestartSec=2
"""


@dataclass(frozen=True, slots=True)
class Trial:
    """An upgrade from the directory `previous` to the directory `release`. `units` are the services that were running
    before."""

    previous: str
    release: str
    units: Sequence[str]


def locate_file() -> str:
    """Return where the release file is kept until the end of the upgrade."""
    return f"{WORK_DIRECTORY}/wesher.{release_file.get_format()}"


def open_trial(trial: Trial, own_release: str) -> None:
    """Record the trial, and write and enable the unit that runs it from `own_release`. `resume` then starts that
    unit. Raises OSError."""
    write_file(_RECORD, json.dumps(asdict(trial)).encode())
    progress.begin()

    os.makedirs(os.path.dirname(_BOOT_LINK), exist_ok=True)
    with suppress(FileExistsError):
        os.symlink(_UNIT_FILE, _BOOT_LINK)
    sync_directory(os.path.dirname(_BOOT_LINK))

    unit_text = _UNIT_TEXT.format(program=f"{own_release}/bin/wesher")
    write_file(_UNIT_FILE, unit_text.encode(), mode=0o644)


def is_trial_open() -> bool:
    return os.path.exists(_UNIT_FILE)


def is_running() -> bool:
    return show_unit(UNIT, "ActiveState")["ActiveState"] not in ("inactive", "failed")


def resume() -> None:
    """Start the unit if a trial is open without it. Raises UserError."""
    if is_trial_open() and not is_running():
        systemctl("daemon-reload")
        systemctl("start", "--no-block", UNIT)


def supervise() -> None:
    """Install and test the release on trial, and then keep it or restore the previous one.

    This is the unit's main function. At the unit's first start, the stage is RECEIVED. Any other stage means that an
    earlier run was interrupted, for example by an exception, and then the previous release is restored.
    """
    trial = Trial(**json.loads(read_text(_RECORD)))
    with layout.lock(), umask(0o022):
        stage, earlier_fault = progress.read()
        progress.report(Stage.BUSY, earlier_fault)

        if stage is Stage.RECEIVED:
            baselines = take_baselines()
            fault = _install(trial)
            if not fault:
                fault = _test(trial, baselines)
        else:
            baselines = []  # the interrupted run's are lost, so `_restore` takes new ones
            fault = earlier_fault or "the upgrade was interrupted"

        if fault:
            progress.report(Stage.BUSY, fault)  # the next run's `earlier_fault`, in case restoring is interrupted
            _restore(trial, baselines, fault)
            return
        _close_trial()

    # Continue with the new release's program, because `upgrade finish` deletes the previous release.
    program = f"{trial.release}/bin/wesher"
    os.execv(program, [program, "upgrade", "finish"])  # noqa: S606 - the release that the owner has confirmed


def _install(trial: Trial) -> str:
    """Run the release's own installer, and return why it has failed, or ""."""
    try:
        done = run_program(f"{trial.release}/bin/wesher", "upgrade", "install", timeout_s=_INSTALL_TIMEOUT_S)
    except OSError as error:
        return f"its installer failed: {error.strerror}"
    if done.returncode == 0:
        return ""
    last_line = done.stderr.strip().rpartition("\n")[2]
    return last_line.removeprefix("wesher: error: ") or "its installer failed"


def _test(trial: Trial, baselines: Sequence[Baseline]) -> str:
    """Test the installed release before and after the owner's answer, and return why it must not stay, or ""."""
    first_starts = services.identify_starts(trial.units)
    if fault := _find_fault(trial, baselines, first_starts, steady_s=STEADY_S):
        return fault

    progress.report(Stage.READY)
    answer = retry(ANSWER_WAIT_S, progress.read_answer, lambda answer: answer is not Answer.NONE)
    progress.report(Stage.BUSY)
    if answer is Answer.NONE:
        return f"wesher-owner did not log in again within {ANSWER_WAIT_S:.0f} s"
    if answer is Answer.UNDO:
        return "wesher-owner has cancelled the upgrade"

    return _find_fault(trial, baselines, first_starts, steady_s=0)


def _find_fault(trial: Trial, baselines: Sequence[Baseline], first_starts: Mapping[str, str], steady_s: float) -> str:
    """Wait until the node has worked for `steady_s`, and return what is wrong, or "". A service that has stopped or
    restarted since `first_starts` is reported before anything else."""
    regression = await_recovery(baselines, steady_s=steady_s)
    starts = services.identify_starts(trial.units)
    for unit in trial.units:
        if not starts[unit] or starts[unit] != first_starts[unit]:
            return f"{unit} does not keep running; see: sudo journalctl -u {unit}"

    if services.find_outdated(trial.release):
        return "the previous version is still running"
    if regression:
        return f"{regression} ({_WITHOUT_TRIAL})"
    return ""


def _restore(trial: Trial, baselines: Sequence[Baseline], fault: str) -> None:
    """Go back to the previous release, delete the new one, and report that the upgrade has failed with `fault`.

    `baselines` say what worked before the upgrade. They are empty if an interruption has lost them. Every step can be
    repeated, in case this is interrupted too.
    """
    may_delete_new_release = trial.release != trial.previous  # an upgrade can reinstall the same release
    try:
        _switch_to(trial.previous)
    except OSError:  # the disk may have filled up, so make room and try again
        if may_delete_new_release:
            layout.delete_release(trial.release)
        _switch_to(trial.previous)

    systemctl("daemon-reload")
    outdated = services.find_outdated(trial.previous)
    if outdated or not all(services.identify_starts(trial.units).values()):
        services.restart(list({*trial.units, *outdated}))
    remaining_fault = await_recovery(baselines or take_baselines(), steady_s=0)

    _close_trial()
    if may_delete_new_release:
        layout.delete_release(trial.release)
    _clean_up()

    outcome = f"was restored, but {remaining_fault}" if remaining_fault else "was restored"
    progress.report(Stage.FAILED, f"{fault}. wesher {os.path.basename(trial.previous)} {outcome}")


def _switch_to(release: str) -> None:
    with layout.prepare_switch(release, is_trial=True) as switch:
        switch()
    selinux.restore_labels(*layout.list_system_files())


def _close_trial() -> None:
    """Make the installed release final. systemd lets the unit run to its end, but no longer restarts it."""
    with suppress(FileNotFoundError):
        os.unlink(_UNIT_FILE)
    sync_directory(os.path.dirname(_UNIT_FILE))
    with suppress(FileNotFoundError):
        os.unlink(_BOOT_LINK)
    systemctl("daemon-reload")


def finish() -> None:
    """Tell the package manager about the confirmed release, and delete the previous one. A failure is reported as the
    outcome, not raised."""
    try:
        if layout.get_package_format():
            baselines = take_baselines()
            release_file.register(locate_file())  # which restarts the services once more
            if fault := await_recovery(baselines, steady_s=0):
                raise UserError(fault)
        with layout.lock():
            layout.remove_old_releases()
        stage = Stage.DONE
        remark = ""
        if not services.list_agents():
            remark = "no wesher service is running, so nothing was tested"
    except (UserError, OSError) as error:
        stage = Stage.FAILED
        remark = f"the new release has passed its test and stays, but then {error}"

    _clean_up()
    progress.report(stage, remark)


def _clean_up() -> None:
    remove_probe_exemptions()
    layout.return_files_to_package()
    shutil.rmtree(WORK_DIRECTORY, ignore_errors=True)
