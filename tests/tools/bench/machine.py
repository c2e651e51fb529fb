"""What a run's figures depend on, apart from the programs."""

import os
import shutil
import subprocess
from typing import Final, NamedTuple

from tests.lab.backends import AUTO, CHOSEN, KERNEL, USERSPACE
from wesher.launcher.wireguard.link import has_kernel_wireguard

EMULATORS: Final = ("qemu", "bochs")
"""As systemd-detect-virt names them. QEMU with hardware acceleration is `kvm`."""


class MachineSpecs(NamedTuple):
    wireguard: str
    kernel: str
    cores: int
    virtualization: str

    @property
    def is_emulated(self) -> bool:
        return self.virtualization in EMULATORS

    def describe(self) -> str:
        wireguard = "the kernel's WireGuard" if self.wireguard == KERNEL else "wireguard-go"
        host = f"Linux {self.kernel} and {self.cores} cores (virtualization: {self.virtualization})"
        return f"wesher ran on {wireguard}, with {host}."


def inspect_machine() -> MachineSpecs:
    """Unlike the tests, the benchmark prefers the kernel's WireGuard, as a real node does."""
    wireguard = os.environ.get(CHOSEN, AUTO)
    if wireguard == AUTO:
        wireguard = KERNEL if has_kernel_wireguard() else USERSPACE
    virtualization = "unknown"
    if detect := shutil.which("systemd-detect-virt"):
        virtualization = subprocess.run([detect, "--vm"], stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    return MachineSpecs(wireguard, os.uname().release, len(os.sched_getaffinity(0)), virtualization)
