"""A Debian 13 on the lab's network, in which containerd and Docker Engine can run.

The lab's nodes share the host's root directory, and systemd-nspawn gives a machine no cgroup controllers on a hybrid
host. So this adds a disk and cgroups to the lab's namespaces. There is no init system, and the tests start the daemons.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.deploy.machine import CHECKOUT
from tests.kubernetes.cgroups import Cgroups
from tests.lab import Lab, bound
from tests.lab.namespaces import ENV, HOLD, Namespaces, run_to_end

TOOLS: Final = Path("/var/cache/wesher/cluster")  # from dist/dev/setup.sh

RESOLVER: Final = "192.168.77.1"

_VARIABLES: Final = {**ENV, "HOME": "/root", "PATH": f"{ENV['PATH']}:/tools/bin"}

# $1 is the machine's disk, $2 its Debian, and $3 its name.
_MOUNT: Final = f"""
cd "$1"
mkdir -p upper work root containerd docker kubelet
mount -t overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" overlay root
cd root
for name in containerd docker kubelet; do mount --mkdir --bind ../$name var/lib/$name; done # overlays don't nest
mount --mkdir --bind -o ro {TOOLS} tools
mount --mkdir --bind -o ro {shlex.quote(str(CHECKOUT))} checkout
mount --mkdir --bind -o ro {TOOLS.parent} .{TOOLS.parent}
mount -t tmpfs -o mode=755 tmpfs run
mount -t sysfs -o ro sysfs sys
hostname "$3"

mount -t tmpfs -o mode=755 tmpfs dev
for name in null zero full random urandom tty fd stdin stdout stderr; do cp -a /dev/$name dev; done
mkdir dev/net dev/pts dev/shm
mknod -m 666 dev/net/tun c 10 200
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s null dev/kmsg

# The kubelet and dockerd would change the host's sysctls, so they are shown the values that they want.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  mask=$(mktemp -p run)
  echo "${{setting#*=}}" >"$mask"
  mount --bind "$mask" "proc/sys/${{setting%=*}}"
done
"""
# runc can't work in a chroot.
_PIVOT: Final = "pivot_root . mnt; hash -r; umount -l /mnt; mount --make-rshared /\n"

_FIRST_BOOT: Final = f"""
printf '127.0.0.1 localhost\\n::1 localhost\\n' >/etc/hosts
printf 'nameserver {RESOLVER}\\nsearch lan\\n' >/etc/resolv.conf
openssl rand -hex 16 >/etc/machine-id
ln -s /usr/bin/env /usr/local/bin/sudo
cd /checkout
mkdir /source
tar -c --exclude=out --exclude=.env LICENSE pyproject.toml wesher privhelper docs dist | tar -x -C /source
"""


def _join(cgroups: Iterable[Path]) -> str:
    return "".join(f"echo 0 >{shlex.quote(str(cgroup))}/cgroup.procs\n" for cgroup in cgroups)


class ContainerdMachine:
    """A machine at 192.168.77.`number`, which runs within its `with` block. Its files on top of `debian` are in the
    directory `disk`, and commands start in a copy of the checkout."""

    def __init__(self, lab: Lab, name: str, number: int, debian: Path, disk: Path) -> None:
        self.name = name
        self.number = number
        self.port = f"port{number}"
        self.address = f"192.168.77.{number}"
        self.disk = disk
        self._lab = lab
        self._debian = debian

    def __enter__(self) -> ContainerdMachine:
        self.boot()
        self.run(_FIRST_BOOT)
        return self

    def __exit__(self, *_: object) -> None:
        self.cut_power()

    def boot(self) -> None:
        self._cgroups = Cgroups()
        script = shlex.quote(_MOUNT + self._cgroups.mount_script + _PIVOT + HOLD)
        self.inside = Namespaces(
            f'{_join(self._cgroups.roots)}exec unshare --ipc --cgroup sh -euc {script} sh "$@"',
            *(str(self.disk), str(self._debian), self.name),
        )
        mac = f"02:00:00:00:02:{self.number:02x}"  # the neighbours remember it through a power cut
        self._lab.lan.ip(
            f"link add name {self.port} master lan up type veth peer name eth0 address {mac} netns {self.inside.pid}"
        )
        self.inside.ip("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up")
        self.inside.ip("route add default dev eth0")

    def cut_power(self) -> None:
        self._lab.lan.ip(f"link delete {self.port}")
        self.inside.close()
        self._cgroups.remove()

    def attempt(self, script: str, timeout_s: float = 120) -> subprocess.CompletedProcess[str]:
        """Run shell commands up to the first that fails."""
        outside = f'{_join(self._cgroups.leaves)}exec nsenter --target={self.inside.pid} --all bash -ec "$0"'
        command = ["sh", "-ec", outside, f"[ ! -d /source ] || cd /source\n{script}"]
        return subprocess.CompletedProcess(script, *run_to_end(command, bound(timeout_s), _VARIABLES))

    def run(self, script: str, timeout_s: float = 120) -> str:
        """Like `attempt`, but return the output, and raise AssertionError on failure."""
        done = self.attempt(script, timeout_s)
        assert done.returncode == 0, f"{self.name}: {script}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def start(self, command: str) -> None:
        """Start a daemon, with its output in /var/log."""
        self.run(f"setsid -f {command} >>/var/log/{command.split(maxsplit=1)[0]}.log 2>&1")

    def write(self, path: str, text: str) -> None:
        self.run(f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin {path}")
