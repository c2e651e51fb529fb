"""Put obstacles in the way of a start, and capture how wesher refuses."""

from __future__ import annotations

import os

from tests.lab import Node, until
from tests.lab.lab import wesher_command
from tests.lab.mesh import (
    USERS,
)
from tests.lab.split_layout import helper_socket

LAUNCHED = ("wesher", "--user", USERS)

HELPER = ("wesher-privhelper", "--listen", helper_socket(), "--user", USERS)

# Print links, addresses, routes, the hosts file, and every file in the directories in which wesher makes files. Leave
# out link-local addresses, the state of bridges, and the lifetime of addresses, because the kernel changes these by
# itself. The helper's settings file counts only by its content: if it is the agent that refuses to start, the helper
# has already written the file again.
LOOK = """
{ ip -o link; ip -o address; ip route show table all; ip -6 route show table all; } | grep -Ev 'fe80:|ff00:' |
  sed -E 's/ state [A-Z]+//; s/NO-CARRIER,//; s/ (valid_lft|preferred_lft|expires) [0-9]+sec//g'
cat /etc/hosts
find /run /var/lib /tmp /dev/shm -printf '%p %U:%G %m\\n' | sort
find /run /var/lib /tmp /dev/shm -type f ! -name '*.public' ! -path '/run/wesher-priv/settings/*' \\
  -printf '%p %s %T+\\n' | sort
find /run /var/lib /tmp /dev/shm -type f ! -name '*.public' -exec md5sum {} + | sort
"""
"""The agent rewrites its .public file whenever someone opens it, so that is left closed."""


def everything(node: Node) -> str:
    """Return the state that a refused start must not change."""
    return node.run("sh", "-c", LOOK).stdout


def outcome(node: Node, *command: str, env: dict[str, str] | None = None) -> tuple[int, str]:
    """Return the exit status and the only line of a start that fails.

    wesher's programs are called by their full path, because they are not in the PATH of a node.
    """
    home = os.path.dirname(wesher_command())
    found = [os.path.join(home, word) if word in ("wesher", "wesher-privhelper") else word for word in command]
    daemon = node.start_program(*found, env=env)
    code = daemon.wait(15)
    (line,) = daemon.stderr_text().splitlines()
    assert line.startswith("wesher: error: ")
    return code, line.removeprefix("wesher: error: ")


def refusal(node: Node, *command: str, env: dict[str, str] | None = None) -> tuple[int, str]:
    """Return the outcome of a command, and assert that it changes nothing."""
    before = everything(node)
    found = outcome(node, *command, env=env)
    assert everything(node) == before
    return found


def occupy(node: Node, kind: str, port: int, family: str = "AF_INET") -> None:
    """Let another program use the port, for one family of addresses."""
    listen = "s.listen()" if kind == "SOCK_STREAM" else "pass"
    alone = "s.setsockopt(41, socket.IPV6_V6ONLY, 1)" if family == "AF_INET6" else "pass"
    make = f"s = socket.socket(socket.{family}, socket.{kind}); {alone}"
    script = f"{make}; s.bind(('', {port})); {listen}; print('ok', flush=True)"
    blocker = node.start_program("python3", "-c", f"import socket, signal; {script}; signal.pause()")
    until(lambda: "ok" in blocker.stdout_text(), 5, "the port is taken")


def plug_in(node: Node, address: str) -> None:
    """Add a local network, on a bridge without ports."""
    node.run("ip", "link", "add", "other0", "type", "bridge")
    node.run("ip", "address", "add", address, "dev", "other0")
    node.run("ip", "link", "set", "dev", "other0", "up")
