"""A machine's cgroups, with the controllers that the kubelet needs. They are all that the machine can see."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Final

from tests.lab import until

_ROOT: Final = Path("/sys/fs/cgroup")

# Version 2 only passes controllers down from a cgroup without processes, so ours live in a leaf.
_MOUNT_V2: Final = """
mount -t cgroup2 cgroup2 sys/fs/cgroup
echo 0 >sys/fs/cgroup/init/cgroup.procs
for name in $(cat sys/fs/cgroup/cgroup.controllers); do echo "+$name" >sys/fs/cgroup/cgroup.subtree_control; done
"""


class Cgroups:
    """Process 1 starts in `roots` and runs `mount_script` in its new root directory. Later ones start in `leaves`."""

    def __init__(self) -> None:
        name = f"wesher-lab-{secrets.token_hex(8)}"
        if (_ROOT / "cgroup.controllers").exists():
            self.roots = [_ROOT / name]
            self.leaves = [_ROOT / name / "init"]
            self.mount_script = _MOUNT_V2
            self.leaves[0].mkdir(parents=True)
            return

        self.roots = self.leaves = []
        self.mount_script = "mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup\n"
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, parent = line.split(":", 2)
            if controllers:
                self._add_v1(controllers, Path(parent.lstrip("/"), name))

    def _add_v1(self, controllers: str, path: Path) -> None:
        hierarchy = controllers.removeprefix("name=")
        options = controllers.replace("name=", "none,name=")
        cgroup = _ROOT / hierarchy / path
        cgroup.mkdir()
        self.roots.append(cgroup)
        self.mount_script += f"mount --mkdir -t cgroup -o {options} cgroup sys/fs/cgroup/{hierarchy}\n"
        if hierarchy == "cpuset":
            for file in ("cpuset.cpus", "cpuset.mems"):
                (cgroup / file).write_text((cgroup.parent / file).read_text())
        if (cgroup / "cpu.shares").exists():
            (cgroup / "cpu.shares").write_text("4096")  # or the whole machine would weigh as much as one process

    def remove(self) -> None:
        def is_removed() -> bool:
            for root in self.roots:
                for directory, _, _ in os.walk(root, topdown=False):
                    os.rmdir(directory)
            return True

        until(is_removed, 30, "the machine's cgroups are gone")
