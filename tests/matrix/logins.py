"""ssh logins between the machines, for the events that run wesher-owner."""

from __future__ import annotations

from typing import Final

from tests.matrix.computer import Computer
from tests.matrix.world import World

SCRIPT: Final = "/opt/wesher/current/bin/wesher-owner"


def open_logins(world: World) -> Computer:
    """Let the last machine log in to the others, and return it."""
    *servers, laptop = world.computers.values()
    laptop.run("mkdir -p ~/.ssh; [ -e ~/.ssh/id_ed25519 ] || ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
    laptop.machine.write("/etc/ssh/ssh_config.d/matrix.conf", "StrictHostKeyChecking no\n")
    key = laptop.run("cat ~/.ssh/id_ed25519.pub")
    for server in servers:
        server.run("mkdir -p ~/.ssh; cat >>~/.ssh/authorized_keys", piped=key)
        server.run("ssh-keygen -A; systemctl enable --now ssh")
    return laptop
