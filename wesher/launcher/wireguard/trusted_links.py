"""The interfaces besides the tunnels from which a node with access rules can be reached at its overlay address.

They lead to its guests, containers and virtual machines, and come and go while the rules stay. Their kind says nothing,
because a LAN can be behind a bridge or a veth too, so they are known by their names. Any other interface is kept out,
including one that appears later, such as another VPN's.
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
    *("lxc", "lxdbr", "incusbr", "virbr", "ve-", "vz-"),  # Cilium and LXC, LXD, Incus, libvirt and systemd-nspawn
)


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
