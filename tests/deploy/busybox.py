"""A system that has nothing but a static BusyBox: no systemd, no C library, and no program that creates users."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from tests.deploy.machine import HERE, MachineFactory
from tests.deploy.releases import read_files

ADD_USERS: Final = "printf '%s\\n' wesher:x:901:901::/:/bin/false wesher-priv:x:902:902::/:/bin/false >>/etc/passwd"


def make_busybox_system(factory: MachineFactory, architecture: str, *options: str) -> Path:
    """Return a directory that busybox.sh has filled."""

    def fill(directory: Path) -> None:
        subprocess.run([HERE / "busybox.sh", directory, architecture, *options], check=True, stdin=subprocess.DEVNULL)

    name = "+".join(("busybox", architecture, *options))
    return factory.use_cache(name, read_files("tests/deploy/busybox.sh", "dist/dev/debian.sh"), fill)
