"""This node's side of `wesher-owner upgrade`, up to the point where supervisor.py takes over.

An upgrade is a trial. The new release is unpacked next to the installed one, and the services move over to it. It only
stays if the node works as well as before, and if the owner then confirms it through a new login, with the new release's
own command. In every other case, including silence, the node goes back by itself.

A package goes through the same trial, behind its manager's back. dpkg and rpm only get it once it is confirmed, because
they delete the release that the node would go back to.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from typing import BinaryIO, Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.installer import layout, progress, release_file, services, supervisor
from wesher.admin.installer.baselines import list_daemons
from wesher.admin.installer.progress import Progress, Stage
from wesher.common.host.files import read_text, umask
from wesher.common.host.programs import run_program
from wesher.common.host.release import ROOT, find_release, is_in_container
from wesher.common.output.messages import UserError
from wesher.common.service.systemd import MIN_SYSTEMD_VERSION, can_run_services
from wesher.common.waiting import poll

_MAX_WAIT_S: Final = 20.0  # then wesher-owner asks again, so that its connection is never idle for long
_POLL_INTERVAL_S: Final = 0.5


def find_other_way() -> str:
    """Return how to upgrade this node if a trial can't, or ""."""
    if is_in_container():
        return (
            "this node runs in containers; build the images again from the new sources, and replace the containers "
            "(docs/guides/containers.md#upgrade-or-leave in wesher's source)"
        )
    if find_release() is None:
        return "this wesher was not installed from a release file; upgrade it with the tool that installed it"
    if not can_run_services():
        return (
            f"going back after a failed upgrade takes systemd {MIN_SYSTEMD_VERSION} or newer; install the file on this "
            "host yourself, and restart wesher"
        )
    return ""


def is_current(name: str) -> bool:
    """Return whether the release `name` is installed, with nothing left over from an interrupted upgrade."""
    is_running = os.readlink(layout.CURRENT) == name and not services.find_outdated(f"{ROOT}/{name}")
    return is_running and not os.path.exists(supervisor.WORK_DIRECTORY) and release_file.is_registered(name)


def is_public() -> bool:
    """Return whether other nodes may depend on this one, as their relay or as the owner's jump host."""
    for daemon, _ in list_daemons():
        with suppress(UserError):
            if not daemon.get(NodeStatus).node.hidden:
                return True
    return False


def start(name: str, source: BinaryIO, own_release: str) -> None:
    """Read the file of the release `name` from `source`, and start its trial. Raises UserError if another upgrade is in
    progress, or if the file can't be stored and unpacked."""
    release = f"{ROOT}/{name}"
    with layout.lock(), umask(0o022):
        if supervisor.is_trial_open() or supervisor.is_running():
            raise UserError("another upgrade is in progress; wait for it to finish")

        # The release to go back to is one that is running. After an interrupted installation, that isn't the current.
        running = services.find_running()
        previous = _locate(next(filter(os.path.isdir, running.values()), own_release))

        try:
            current = _locate(os.readlink(layout.CURRENT))
            _receive(source, release, is_in_use=release in (previous, current))
            trial = supervisor.Trial(previous=previous, release=release, units=list(running))
            supervisor.open_trial(trial, _locate(own_release))
        except OSError as error:
            path = error.filename or ROOT
            raise UserError(f"cannot write {path}: {error.strerror}; fix that and try again") from None
        finally:
            if not supervisor.is_trial_open():  # something has failed, so delete what has been received
                shutil.rmtree(supervisor.WORK_DIRECTORY, ignore_errors=True)
    supervisor.resume()


def _locate(release: str) -> str:
    """Return the path by which the units know a release, even if /opt is a symbolic link."""
    return f"{ROOT}/{os.path.basename(release)}"


def _receive(source: BinaryIO, release: str, *, is_in_use: bool) -> None:
    """Save and unpack the release file, and move its directory to `release`. If that one `is_in_use`, leave it alone,
    and raise UserError unless it has the same build."""
    shutil.rmtree(supervisor.WORK_DIRECTORY, ignore_errors=True)
    os.mkdir(supervisor.WORK_DIRECTORY, 0o700)
    with open(supervisor.locate_file(), "wb") as file:
        shutil.copyfileobj(source, file)
    tree = release_file.unpack(file.name, os.path.basename(release))

    if not is_in_use:
        layout.delete_release(release)
        run_program("sync", "-f", tree)  # a directory with its final name counts as complete
        os.rename(tree, release)
    elif read_text(f"{tree}/build-id") != read_text(f"{release}/build-id"):
        raise UserError(f"{release} contains a different build with the same number; rebuild with a higher --number")


def await_stage(stages: Collection[Stage]) -> Progress:
    """Wait a while for one of `stages` or for the end of the upgrade, and report it as busy if neither has come."""
    for _ in poll(_MAX_WAIT_S, _POLL_INTERVAL_S):
        supervisor.resume()
        has_ended = not supervisor.is_trial_open() and not supervisor.is_running()
        latest = progress.read()
        if has_ended and latest.stage not in (Stage.DONE, Stage.FAILED):
            installed = os.readlink(layout.CURRENT)
            return Progress(Stage.FAILED, f"the upgrade was interrupted, and {installed} is installed")
        if has_ended or latest.stage in stages:
            return latest
    return Progress(Stage.BUSY)
