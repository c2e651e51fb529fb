"""The arm64 file works on an emulated arm64 machine, which has Debian's kernel and a static BusyBox."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.deploy.busybox import ADD_USERS, make_busybox_system
from tests.deploy.machine import MachineFactory
from tests.deploy.releases import ARCHITECTURE, NOW, build, get_inputs
from tests.lab import bound

pytestmark = [
    pytest.mark.root,
    pytest.mark.needs(
        all(map(shutil.which, ("qemu-system-aarch64", "cpio", "depmod"))), "qemu-system-arm, cpio or kmod"
    ),
    pytest.mark.timeout(3000),
]

# Node b runs in namespaces of its own. If a command fails, init exits, and the kernel's panic ends QEMU.
INIT = f"""#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
export PATH=/bin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
{ADD_USERS}
sh /wesher-*.run

touch /run/net /run/uts
unshare --net=/run/net --uts=/run/uts hostname b
b() {{ nsenter --net=/run/net --uts=/run/uts "$@"; }}
hostname a
b ip link add type veth
b ip link set veth0 netns 1
ip address add 192.168.77.1/24 dev veth0
b ip address add 192.168.77.2/24 dev veth1
for link in lo veth0; do ip link set $link up; done
for link in lo veth1; do b ip link set $link up; done

export WESHER_CLUSTER_KEY=$(head -c 32 /dev/urandom | base64) WESHER_WIREGUARD=kernel WESHER_SANDBOX=strict
wesher 2>&1 | cat &
b wesher --join 192.168.77.1 --state-dir /var/lib/b --runtime-dir /run/b --no-etc-hosts 2>&1 | cat &
until ping -c1 -W2 b 2>/dev/null; do sleep 1; done
wesher status
echo "they ping on $(uname -m)"
poweroff -f
"""


def test_two_sandboxed_nodes_ping_through_the_kernels_wireguard(factory: MachineFactory, tmp_path: Path) -> None:
    system, root, inputs = make_busybox_system(factory, "arm64", "kernel"), tmp_path / "root", tmp_path / "inputs"
    shutil.copytree(system / "root", root, symlinks=True)
    inputs.mkdir()
    for architecture in {"arm64", ARCHITECTURE}:  # the build runs the host's Python
        (inputs / architecture).symlink_to(get_inputs(factory, architecture) / architecture)
    build(NOW, inputs, root, "arm64", "run")
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    subprocess.run("find . | cpio --create --format=newc --quiet >../initrd", shell=True, cwd=root, check=True)

    qemu = [
        *("timeout", str(bound(300)), "qemu-system-aarch64", "-M", "virt", "-cpu", "cortex-a72", "-m", "1024"),
        *("-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio", "-device", "virtio-rng-pci"),
        *("-kernel", str(system / "vmlinuz"), "-initrd", str(tmp_path / "initrd")),
        *("-append", "console=ttyAMA0 quiet panic=-1 cryptomgr.notests mitigations=off"),
    ]
    console = subprocess.run(qemu, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False).stdout
    print(console.decode(errors="replace"))
    assert b"they ping on aarch64" in console
