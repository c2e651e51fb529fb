"""Choose between the kernel's WireGuard and wireguard-go, by --wireguard and by what the kernel offers."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from wesher.common.wording.faults import Fault
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links

_MODULES: Final = "/lib/modules"


def make_no_wireguard_error(wireguard_mode: str, interface: str = "") -> LaunchError:
    """Return the error for a kernel without WireGuard. `interface` is that of a separate helper, which cannot start
    wireguard-go itself."""
    if are_modules_removed():
        return LaunchError(str(Fault.MODULES_REMOVED()))
    fault = Fault.NO_KERNEL_WIREGUARD if wireguard_mode == "kernel" else Fault.NO_WIREGUARD
    return LaunchError(str(fault(interface=interface)))


def are_modules_removed() -> bool:
    """Return whether an upgrade has deleted the running kernel's modules, so that it can't load WireGuard or TUN."""
    with suppress(OSError):
        return bool(os.listdir(_MODULES)) and not os.path.exists(f"{_MODULES}/{os.uname().release}")
    return False


def try_kernel_wireguard(wireguard_mode: str) -> bool:
    """Return whether to use the kernel's WireGuard. Asking may load its module. Raises LaunchError."""
    in_kernel = wireguard_mode != "userspace" and links.has_kernel_wireguard()
    if wireguard_mode == "kernel" and not in_kernel:
        raise make_no_wireguard_error(wireguard_mode)
    return in_kernel


def predict_kernel_wireguard() -> bool | None:
    """Return whether the kernel has WireGuard or could load it, or None if unknown. This never loads the module."""
    # If the module is loaded, or if this kernel cannot load any, asking the kernel changes nothing.
    if os.path.isdir("/sys/module/wireguard") or not os.path.exists("/proc/modules"):
        return links.has_kernel_wireguard()
    try:
        with open(f"{_MODULES}/{os.uname().release}/modules.dep", encoding="utf-8", errors="replace") as file:
            return any("/wireguard.ko" in line.partition(":")[0] for line in file)
    except OSError:  # in a container, only the host has this file
        return None
