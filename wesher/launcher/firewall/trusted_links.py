"""The interfaces and bridge ports that lead to this host's own guests, containers and virtual machines.

The guard (firewall/guard.py) lets their packets into the mesh, and keeps all others out. They come and go while the
rules stay, so the kernel has to recognise them. A bridge's port is judged by its kind. Any other interface is known by
its name, because a LAN can be behind a veth too. On a node with access rules, a bridge also needs such a name to reach
the overlay address.
"""

from __future__ import annotations

import os
import re
import shlex
from contextlib import closing
from typing import Final

from wesher.common.host.addresses import InterfaceKind, InterfaceReader, find_guest_interfaces
from wesher.common.host.files import read_text
from wesher.common.wording.faults import Diagnosis, Fault

TRUSTED_GROUP: Final = 7946
"""The administrator's way to add an interface: `ip link set dev NAME group 7946`."""

_DOCKER_PREFIXES: Final = tuple(f"br-{digit:x}" for digit in range(16))

TRUSTED_PREFIXES: Final = (
    "wesher-guests",
    *("docker", *_DOCKER_PREFIXES),
    *("podman", "cni", "veth"),  # Podman, nerdctl, Flannel and the standard CNI plugins
    *("cali", "cilium_host", "kube-bridge", "eni", "gke", "azv"),  # other networks for pods
    *("antrea-gw", "ovn-k8s-mp", "ovn0"),  # and those that use Open vSwitch
    *("lxc", "lxdbr", "incusbr", "virbr", "ve-", "vz-"),  # Cilium and LXC, LXD, Incus, libvirt and systemd-nspawn
)

TRUSTED_PORT_KINDS: Final = ("veth", "tun")
"""The kinds of bridge port to which containers and virtual machines are attached."""

OUTSIDE_PORT_PREFIXES: Final = ("eth", "en", "host0", "zt")
"""Ports of those kinds that lead to other hosts: the uplink of a system container, and ZeroTier."""


def is_lookalike(interface: str) -> bool:
    """Return whether a name such as br-eth0 merely begins like those of Docker's bridges. nftables only matches
    prefixes, so it needs a rule of its own."""
    return interface.startswith(_DOCKER_PREFIXES) and not re.fullmatch(r"br-[0-9a-f]{12}", interface)


def is_trusted(interface: str) -> bool:
    """Return whether the access rules would let in what arrives on this interface."""
    if read_text(f"/sys/class/net/{interface}/netdev_group").strip() == str(TRUSTED_GROUP):
        return True
    return interface == "lo" or (interface.startswith(TRUSTED_PREFIXES) and not is_lookalike(interface))


def find_untrusted_bridges(ip_version: int) -> dict[str, Diagnosis]:
    """Return a fault for each bridge, by name, that seems to have only containers or virtual machines but isn't
    trusted. That is too weak a guess to let it in, and keeping it out may be intended. Raises OSError."""
    with closing(InterfaceReader(find_guest_interfaces(), overlay="")) as interfaces:
        entries = [entry for entry in interfaces.read() if entry.kind is InterfaceKind.GUESTS]

    faults = {}
    for entry in entries:
        if entry.address.version != ip_version or entry.address.is_link_local:
            continue
        name = entry.interface
        if os.path.isdir(f"/sys/class/net/{name}/bridge") and not is_trusted(name):
            faults[name] = Fault.BRIDGE_NOT_TRUSTED(bridge=shlex.quote(name), group=TRUSTED_GROUP)
    return faults
