"""Check that the services will be able to run a release from where it is, now and after the next boot."""

from __future__ import annotations

import stat
from pathlib import Path
from typing import Final

from wesher.common.host.files import read_text
from wesher.common.host.release import ROOT
from wesher.common.service.systemd import has_systemd

_HIDDEN_FROM_SERVICES: Final = ("/home", "/root", "/tmp", "/var/tmp")  # noqa: S108 - by the units' sandboxes


def find_obstacle(release: str) -> str:
    """Return why the services can't run `release`, with the fix, or ""."""
    parents = Path(release).resolve().parents
    for directory in parents:
        if str(directory) in _HIDDEN_FROM_SERVICES:
            return (
                f"{ROOT} leads to {parents[0]}, but wesher's services cannot see {directory}; replace the symbolic "
                "link with a bind mount"
            )
    for directory in parents:
        if not directory.stat().st_mode & stat.S_IXOTH:
            return f"wesher's users cannot enter {directory}; run `sudo chmod o+x {directory}`"
    return ""


def find_obstacle_after_boot(release: str) -> str:
    """Return why /etc/fstab will keep the services from running `release`, with the fix, or ""."""
    mount_options = _read_fstab()
    mounts_above = [directory for directory in Path(release).resolve().parents if directory in mount_options]
    if not mounts_above:
        return ""

    mount = mounts_above[0]  # the nearest
    if "noauto" in mount_options[mount]:  # it isn't mounted at boot
        return ""
    if "noexec" in mount_options[mount]:
        return f"wesher will not start after a reboot, because /etc/fstab mounts {mount} noexec; remove that option"

    # If it isn't mounted now, wesher's files are in the directory underneath, where the next boot's mount hides them.
    # Only check this while systemd is running, because an unbooted image has nothing mounted yet.
    current_mounts = [line.split()[1] for line in read_text("/proc/self/mounts").splitlines()]
    if has_systemd() and str(mount) not in current_mounts:
        return f"the next boot will mount {mount} over wesher's files; uninstall wesher, mount it, and install again"
    return ""


def _read_fstab() -> dict[Path, list[str]]:
    """Return the options of each mount point in /etc/fstab."""
    mount_options = {}
    for line in read_text("/etc/fstab").splitlines():
        fields = line.partition("#")[0].split()
        if len(fields) > 3:
            _device, mount_point, _type, options = fields[:4]
            mount_options[Path(mount_point)] = options.split(",")
    return mount_options
