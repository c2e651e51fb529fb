"""Prepare a machine for a boot with volumes that appear late, or with a `SmallDisk` that is full."""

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

# The first line protects the host, whose disk holds a machine's layers. ext4 holds some blocks back until a sync.
_FILL: Final = """
[ "$(findmnt --noheadings --output FSTYPE --target /var/filler)" = ext4 ] && cd /var/filler || exit 1
case $1 in
  blocks) for _ in 1 2 3; do fallocate -l 1G "$(mktemp -p .)"; cat /dev/zero >>log; sync -f .; done ;;
  inodes) seq "$(stat -f -c %c .)" | xargs touch ;;
esac 2>/dev/null
exit 0
"""
_FILLER: Final = """
[Unit]
DefaultDependencies=no
After=systemd-tmpfiles-setup.service systemd-journal-flush.service
Before=sysinit.target wesher-block.service wesher-block@lab.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh /etc/fill {resource}
[Install]
WantedBy=sysinit.target
"""

# It stands for the network's configuration, and notes what was blocked when it came up.
_NETWORK: Final = """
[Unit]
DefaultDependencies=no
After=network-pre.target
Wants=network.target
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -ec 'ip -4 route show table all type unreachable >/run/blocked; \
  ip link add eth0 type veth peer name eth1; ip address add 192.168.77.1/24 dev eth0; \
  ip link set eth1 up; ip link set eth0 up'
[Install]
WantedBy=multi-user.target
"""

KNOWN_NODE: Final = "10.70.8.7"
NEEDS_NETWORK: Final = "Wants=network.target\nAfter=network-pre.target network.target"


def add_network(machine: Machine) -> None:
    machine.write("/etc/systemd/system/network.service", _NETWORK)
    machine.run_ok("systemctl", "enable", "network")


def prepare_node(machine: Machine, *other_nodes: str) -> None:
    """Have wesher start at the next boot, with KNOWN_NODE and any other addresses in its record."""
    add_network(machine)
    machine.run_ok("systemctl", "enable", "wesher")
    record = "".join(f"{address:63}\n" for address in (KNOWN_NODE, *other_nodes))
    machine.write("/var/lib/wesher-priv/wgoverlay.blocked", record, "600")
    machine.run_ok("chown", "-R", "wesher-priv:", "/var/lib/wesher-priv")


def move_to_late_volume(machine: Machine, directory: str, options: str = "nofail", ordering: str = "") -> None:
    """From the next boot on, mount `directory` once a slow unit has finished, as with LVM and fsck. `ordering` is that
    unit's. Until then the directory is empty, so shut the machine down at once."""
    machine.write("/etc/systemd/system/volume.service", _VOLUME.format(ordering=ordering))
    volume = f"/volumes{directory}"
    entry = f"{volume} {directory} none bind,{options},x-systemd.requires=volume.service 0 0"
    machine.run_ok("mkdir", "-p", volume.rpartition("/")[0])
    machine.run_ok("sh", "-ec", f"mv {directory} {volume}; mkdir {directory}; echo {entry} >>/etc/fstab")


def keep_disk_full(machine: Machine, resource: str = "blocks") -> None:
    """Use up the "blocks" or the "inodes". Like a runaway log, a unit also takes whatever a reboot frees."""
    machine.write("/etc/fill", _FILL)
    machine.write("/etc/systemd/system/filler.service", _FILLER.format(resource=resource))
    machine.run_ok("sh", "-ec", "mkdir /var/filler; systemctl enable --now filler")


def free_disk(machine: Machine) -> None:
    machine.run_ok("sh", "-ec", "rm -r /var/filler; systemctl disable --now filler")
