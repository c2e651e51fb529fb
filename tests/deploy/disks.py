"""Move a machine's directories to volumes that appear late in the boot."""

from __future__ import annotations

from typing import Final

from tests.deploy.machine import Machine

_VOLUME: Final = """
[Unit]
DefaultDependencies=no
{ordering}
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sleep 3
"""

NEEDS_NETWORK: Final = "Wants=network.target\nAfter=network-pre.target network.target"


def move_to_late_volume(machine: Machine, directory: str, options: str = "nofail", ordering: str = "") -> None:
    """From the next boot on, mount `directory` once a slow unit has finished, as with LVM and fsck. `ordering` is that
    unit's. Until then the directory is empty, so shut the machine down at once."""
    machine.write("/etc/systemd/system/volume.service", _VOLUME.format(ordering=ordering))
    volume = f"/volumes{directory}"
    entry = f"{volume} {directory} none bind,{options},x-systemd.requires=volume.service 0 0"
    machine.run_ok("mkdir", "-p", volume.rpartition("/")[0])
    machine.run_ok("sh", "-ec", f"mv {directory} {volume}; mkdir {directory}; echo {entry} >>/etc/fstab")
