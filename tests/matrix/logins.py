"""ssh logins between the machines, for the events that run wesher-owner."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tests.matrix.computer import Computer
from tests.matrix.world import World

OWNER: Final = ("env", "TERM=dumb", "wesher-owner", "--file=/root/mesh.toml")


def write_mesh_file(laptop: Computer, sections: Mapping[str, str], head: str = "") -> None:
    """Write and trust a file with these sections. That of a node gets its login, unless it has one."""
    text = head
    for title, body in sections.items():
        login = "" if "*" in title or "ssh =" in body else f'ssh = "{"local" if title == laptop.name else title}"'
        text += f'["{title}"]\n{login}\n{body}\n'
    laptop.machine.write("/root/mesh.toml", text)
    laptop.machine.run_ok(*OWNER, "trust", "--yes")


def open_logins(world: World, laptop: Computer | None = None) -> Computer:
    """Let one machine, by default the last, log in to the others, and return it."""
    laptop = laptop or [*world.computers.values()][-1]
    servers = [computer for computer in world.computers.values() if computer is not laptop]
    laptop.run("mkdir -p ~/.ssh; [ -e ~/.ssh/id_ed25519 ] || ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
    laptop.machine.write("/etc/ssh/ssh_config.d/matrix.conf", "StrictHostKeyChecking no\n")
    key = laptop.run("cat ~/.ssh/id_ed25519.pub")
    for server in servers:
        server.run("mkdir -p ~/.ssh; cat >>~/.ssh/authorized_keys", piped=key)
        server.run("ssh-keygen -A; systemctl enable --now ssh")
    return laptop
