"""The unit that tries a release on this node, and goes back unless the owner confirms it (upgrade.py).

It runs the release that was installed before, because the new one may be broken in any way. It is enabled for as long
as the trial is open, and any start but the first goes back. That covers a crash, a kill and a power cut alike.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from wesher.admin.installer import layout, progress, release_file, selinux, services
from wesher.admin.installer.health import Baseline, await_health, take_baselines
from wesher.admin.installer.progress import Answer, Stage
from wesher.common.host.files import read_text, sync_directory, umask, write_file
from wesher.common.host.programs import run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError
from wesher.common.service.systemd import show_unit, systemctl

STEADY_S: Final = 10.0
"""How long a release must work before the owner is asked. Some crashes take a few rounds of gossip."""

ANSWER_WAIT_S: Final = 60.0
"""How long the owner then has to log in again, and to check the nodes that may depend on this one."""

_INSTALL_TIMEOUT_S: Final = 90.0  # as long as systemd gives a unit to start
_POLL_INTERVAL_S: Final = 0.2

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
    """`previous` and `release` are directories, and `units` are the services that were running before."""

    previous: str
    release: str
    units: Sequence[str]


def locate_file() -> str:
    """Return where the release file is kept until the end of the upgrade."""
    return f"{WORK_DIRECTORY}/wesher.{release_file.get_format()}"


def open_trial(trial: Trial, own_release: str) -> None:
    """Leave the rest to the unit, which `resume` starts. Raises OSError."""
    write_file(_RECORD, json.dumps(asdict(trial)).encode())
    progress.begin()
    os.makedirs(os.path.dirname(_BOOT_LINK), exist_ok=True)
    with suppress(FileExistsError):
        os.symlink(_UNIT_FILE, _BOOT_LINK)
    sync_directory(os.path.dirname(_BOOT_LINK))
    write_file(_UNIT_FILE, _UNIT_TEXT.format(program=f"{own_release}/bin/wesher").encode(), mode=0o644)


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
    """Run the unit. After an exception, its next start goes back."""
    trial, baselines = Trial(**json.loads(read_text(_RECORD))), []
    with layout.lock(), umask(0o022):
        stage, fault = progress.read()
        progress.report(Stage.BUSY, fault)
        if stage is Stage.RECEIVED:
            baselines = take_baselines()
            fault = _install(trial) or _test(trial, baselines)
        else:
            fault = fault or "the upgrade was interrupted"
        if fault:
            progress.report(Stage.BUSY, fault)
            _restore(trial, baselines, fault)
            return
        _close_trial()
    program = f"{trial.release}/bin/wesher"  # the previous release is about to be deleted
    os.execv(program, [program, "upgrade", "finish"])  # noqa: S606 - the release that the owner has confirmed


def _install(trial: Trial) -> str:
    """Return why the release's own installer has failed, or ""."""
    try:
        done = run_program(f"{trial.release}/bin/wesher", "upgrade", "install", timeout_s=_INSTALL_TIMEOUT_S)
    except OSError as error:
        return f"its installer failed: {error.strerror}"
    last_line = done.stderr.strip().rpartition("\n")[2].removeprefix("wesher: error: ")
    return "" if done.returncode == 0 else last_line or "its installer failed"


def _test(trial: Trial, baselines: Sequence[Baseline]) -> str:
    """Return why the installed release must not stay, or ""."""
    started = services.identify_starts(trial.units)

    def find_fault(steady_s: float) -> str:
        fault, now = await_health(baselines, steady_s), services.identify_starts(trial.units)
        crashed = [unit for unit in trial.units if not now[unit] or now[unit] != started[unit]]
        if crashed:
            return f"{crashed[0]} does not keep running; see: sudo journalctl -u {crashed[0]}"
        if services.find_outdated(trial.release):
            return "the previous version is still running"
        return fault and f"{fault} ({_WITHOUT_TRIAL})"

    return find_fault(STEADY_S) or _await_answer() or find_fault(0)


def _await_answer() -> str:
    progress.report(Stage.READY)
    deadline = time.monotonic() + ANSWER_WAIT_S
    while not (answer := progress.read_answer()) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    progress.report(Stage.BUSY)
    return {
        Answer.KEEP: "",
        Answer.UNDO: "wesher-owner has cancelled the upgrade",
        Answer.NONE: f"wesher-owner did not log in again within {ANSWER_WAIT_S:.0f} s",
    }[answer]


def _restore(trial: Trial, baselines: Sequence[Baseline], fault: str) -> None:
    """Every step can be repeated."""
    is_other = trial.release != trial.previous
    try:
        _switch_to(trial.previous)
    except OSError:
        if is_other:  # the disk may have filled up
            layout.delete_release(trial.release)
        _switch_to(trial.previous)
    systemctl("daemon-reload")
    outdated = services.find_outdated(trial.previous)
    if outdated or not all(services.identify_starts(trial.units).values()):
        services.restart([*{*trial.units, *outdated}])
    remaining = await_health(baselines or take_baselines())
    _close_trial()
    if is_other:
        layout.delete_release(trial.release)
    _clean_up()
    outcome = f"was restored, but {remaining}" if remaining else "was restored"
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
            if fault := await_health(baselines):
                raise UserError(fault)
        with layout.lock():
            layout.remove_old_releases()
        outcome = Stage.DONE, "" if services.list_agents() else "no wesher service is running, so nothing was tested"
    except (UserError, OSError) as error:
        outcome = Stage.FAILED, f"the new release has passed its test and stays, but then {error}"
    _clean_up()
    progress.report(*outcome)


def _clean_up() -> None:
    layout.return_files_to_package()
    shutil.rmtree(WORK_DIRECTORY, ignore_errors=True)
