"""Make an unpacked release the installed one, and move the running services over to it.

Every step is idempotent, so running the installer again completes a run that was interrupted.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from wesher.admin.installer import layout, location, selinux, services
from wesher.admin.installer.accounts import create_users
from wesher.admin.installer.take_over import run_take_over
from wesher.common.config.options import GUESTS_FILE
from wesher.common.host.files import prepare_file, read_text, umask
from wesher.common.host.programs import make_start_command, run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError, warn
from wesher.common.service.instance import SETTINGS_FILE, read_variables
from wesher.common.service.systemd import MIN_SYSTEMD_VERSION, can_run_services, is_unbooted_image, systemctl
from wesher.common.wording.faults import Fault
from wesher.launcher.sandbox import landlock
from wesher.launcher.wireguard.backend import are_modules_removed, try_kernel_wireguard

_WIREGUARD_GO: Final = "wesher-wireguard-go"


def install(release: str, *, is_packaged: bool, take_over: bool, say: Callable[[str], None]) -> None:
    """Install `release`, the directory that this process runs from.

    Raises UserError if something is in the way. If a service fails to start, this restores the previous version and
    raises UserError too. If `is_packaged`, a failed start is only a warning: the package manager has already deleted
    the previous version, and an error would leave the package half-configured.

    With `take_over`, this release replaces an installed Go wesher, the predecessor of this program.
    """
    with layout.lock(), umask(0o022):
        go_files = _check_for_others(release, is_packaged=is_packaged, take_over=take_over)
        has_go_wesher = bool(go_files)
        _check_location(release, is_packaged=is_packaged)
        _check_for_obstacles(release)

        outdated = {}
        if can_run_services():
            outdated = services.find_outdated(release)
            if mistake := services.find_mistake_in_settings(outdated):
                if not is_packaged:
                    raise UserError(f"{mistake}. Nothing was changed")
                warn(f"{mistake}. Until then, the previous version keeps running")
                outdated = {}

        try:
            _put_in_place(release, take_over=take_over)
        except OSError as error:
            target = error.filename or "to /etc or /usr"
            raise UserError(f"cannot write {target}: {error.strerror}") from None

        if can_run_services():
            _restart_services(outdated, release, say, can_roll_back=not is_packaged)
            _renew_one_shot_services()
            if take_over or not has_go_wesher:
                _provide_wireguard(start=not has_go_wesher)

        if not is_packaged:
            layout.remove_old_releases()
        if take_over:
            run_take_over(release)  # stop the Go wesher and, if it was running, start this one
        elif has_go_wesher:
            warn(f"a Go wesher is installed ({' '.join(go_files)}); to replace it, run: {layout.CURRENT}/take-over.sh")
    say(f"wesher {os.path.basename(release)} is installed.")


def install_on_trial(release: str) -> None:
    """Like `install`, for a supervisor that holds the lock, and that goes back if this raises UserError or OSError."""
    _check_location(release, is_packaged=False)
    _check_for_obstacles(release)
    outdated = services.find_outdated(release)
    if mistake := services.find_mistake_in_settings(outdated):
        raise UserError(mistake)

    _put_in_place(release, is_trial=True)
    _load_system_files()
    if failed := services.restart(list(outdated)):
        raise UserError(f"{failed[0]} failed to start; see: sudo journalctl -u {failed[0]}")
    _renew_one_shot_services()


def list_next_steps() -> list[str]:
    """Return the commands that put this node into a mesh, or nothing if it is running or enabled."""
    if is_unbooted_image():
        return [
            "systemd isn't running. If this is an image, boot it and then run:  sudo wesher join",
            f"To run wesher without systemd:  {make_start_command()}",
        ]

    if can_run_services():
        if services.is_in_use():
            return []
        start = "sudo systemctl enable --now wesher"
    else:
        start = f"{make_start_command()}  # the services need systemd {MIN_SYSTEMD_VERSION} or newer"

    has_state_file = any(Path("/var/lib/wesher").glob("*.json"))
    if has_state_file:
        return [f"To rejoin the mesh, if wesher isn't running:  {start}"]
    return ["To join a mesh:      sudo wesher join", f"To start a new one:  {start}"]


def _check_location(release: str, *, is_packaged: bool) -> None:
    """Raise UserError if the services couldn't run `release`. For a package, that is only a warning (see `install`)."""
    if not can_run_services() and not is_unbooted_image():
        return
    if obstacle := location.find_obstacle(release):
        if not is_packaged:
            raise UserError(f"{obstacle}, and try again; nothing was changed")
        warn(obstacle)
    elif later_obstacle := location.find_obstacle_after_boot(release):
        warn(later_obstacle)


def _check_for_obstacles(release: str) -> None:
    """Raise UserError if the installed release is too old, or if `release` would close a subnet without consent."""
    done = run_program("sh", f"{release}/obstacles.sh")
    if done.returncode != 0:
        raise UserError(f"{done.stderr.strip().removeprefix('wesher: error: ')}; nothing was changed")


def _check_for_others(release: str, *, is_packaged: bool, take_over: bool) -> list[str]:
    """Raise UserError if another installation is in the way. Return the files of the Go wesher, if there is one.

    `is_packaged` means that the new `release` comes from a package, and `take_over` that it may replace a Go wesher.
    """
    package_format = layout.get_package_format()
    is_package_installed = bool(package_format)
    if is_package_installed and not is_packaged:
        raise UserError(
            f"wesher is installed as a .{package_format} package; upgrade that, or run: sudo wesher uninstall"
        )

    go_files = run_take_over(release, "--list")
    if take_over:
        run_take_over(release, "--check")  # raises UserError if a take-over is impossible
    elif go_files and not is_package_installed:  # a package has done its own checks, and is already unpacked
        raise UserError(
            f"another wesher is installed ({' '.join(go_files)}); if it is the Go program, add --take-over to replace "
            "it and stay in its mesh"
        )

    for path, target in layout.COMMANDS.items():
        if not os.path.lexists(path) or path in go_files:
            continue
        is_our_link = os.path.islink(path) and os.readlink(path) == target
        if not is_our_link:
            raise UserError(f"{path} belongs to another installation; remove that first")
    return go_files


def _put_in_place(release: str, *, take_over: bool = False, is_trial: bool = False) -> None:
    """Create the users and the settings file, and switch the system's files over to `release`. Raises OSError, or
    UserError if a user can't be created or take-over.sh fails.

    `take_over` moves a Go wesher's files aside first. `is_trial` replaces even files that belong to our package.
    """
    settings_source = SETTINGS_FILE if os.path.exists(SETTINGS_FILE) else f"{release}/default"
    settings = read_text(settings_source)
    lacks_landlock = landlock.get_abi_version() == 0
    must_relax_sandbox = lacks_landlock and "WESHER_SANDBOX" not in read_variables(settings)
    if must_relax_sandbox:
        settings += "\n# Added by the installer, because this kernel has no Landlock.\nWESHER_SANDBOX=available\n"

    os.makedirs(os.path.dirname(SETTINGS_FILE), exist_ok=True)
    selinux.restore_labels(ROOT)
    with (
        prepare_file(SETTINGS_FILE, settings) as write_settings,
        layout.prepare_switch(release, is_trial=is_trial) as switch,
    ):
        create_users(release)
        if take_over:
            run_take_over(release, "--aside")
        write_settings()
        switch()

    selinux.add_drop_ins(release)
    selinux.restore_labels(SETTINGS_FILE, *layout.list_system_files())
    if must_relax_sandbox:
        warn(f"this kernel has no Landlock, so {SETTINGS_FILE} now has WESHER_SANDBOX=available; seccomp still applies")


def _load_system_files() -> None:
    run_program("systemd-tmpfiles", "--create", "wesher.conf")
    systemctl("daemon-reload")


def _restart_services(
    outdated: dict[str, str], release: str, say: Callable[[str], None], *, can_roll_back: bool
) -> None:
    """Restart the services with `release`. `outdated` maps each unit to the release that it has been running.

    If a unit fails, restore its previous release and raise UserError. If that release can't be restored, only warn.
    """
    units = list(outdated)
    _load_system_files()
    if units:
        say("Restarting wesher. This node's own tunnels stay up; any traffic that it relays for others pauses briefly.")
    failed_units = services.restart(units)
    if not failed_units:
        return

    unit = failed_units[0]
    problem = f"{unit} failed to start with wesher {os.path.basename(release)}"
    previous = outdated[unit]  # the link `current` may have moved on already, in an interrupted upgrade
    if not can_roll_back or not os.path.isdir(previous):
        warn(f"{problem}; see: sudo journalctl -u {unit}")
        return

    with layout.prepare_switch(previous) as switch:
        switch()
    systemctl("daemon-reload")
    still_failed = services.restart(units)
    outcome = "was restored, but failed to start too" if still_failed else "is running again"
    raise UserError(f"{problem}. {os.path.basename(previous)} {outcome}; see: sudo journalctl -u {unit}")


def _renew_one_shot_services() -> None:
    """Renew the services that set something up and then exit. They run no Python that would show them to be
    outdated, but what they have set up lasts."""
    run_program("systemctl", "try-restart", "wesher-443.service")
    if os.path.exists(GUESTS_FILE):
        from wesher.admin.guests.link import renew_service  # noqa: PLC0415 - most hosts have no guests

        try:
            renew_service()
        except UserError as error:
            warn(str(error))


def _provide_wireguard(*, start: bool) -> None:
    """Enable the bundled wireguard-go if the kernel has no WireGuard. It can't start while a Go wesher has the link."""
    if try_kernel_wireguard("auto"):
        return
    if are_modules_removed():
        warn(str(Fault.MODULES_REMOVED()))
        return

    options = ["--now"] if start else []
    if run_program("systemctl", "enable", *options, _WIREGUARD_GO).returncode != 0:
        warn(f"this kernel has no WireGuard, and wireguard-go failed to start; see: sudo journalctl -u {_WIREGUARD_GO}")
