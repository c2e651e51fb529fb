"""The split layout in the lab: wireguard-go, helper and agent as three services.

Each service has its own uid from the start, as with systemd or with an administrator.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tests.lab import Daemon, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.installation import find_wireguard_go
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, HELPER_UID, INTERFACE, KEY_FILE
from tests.lab.namespaces import command_line, direct_children, is_asleep
from wesher.common.config.options import HELPER_OPTIONS

LISTENING = 0x10000  # __SO_ACCEPTCON, in the flags of /proc/net/unix

HELPERS = frozenset(option.name for option in HELPER_OPTIONS)
BOTH = frozenset(("interface", "log-level", "log-format", "owner", "sandbox"))
REACH = frozenset(("cluster-port", "join", "routes"))  # the agent's options that the helper needs as variables

# Needed before the first service of a node. Like udev, this lets all users open the TUN device. Then it makes the
# directories of the two users.
PREPARE = f"""
set -e
if [ ! -e /run/tun ]; then mknod -m 666 /run/tun c 10 200; mount --bind /run/tun /dev/net/tun; fi
install -d -o {HELPER_UID} -g {HELPER_UID} -m 755 /run/wireguard /run/wesher-priv /run/wesher-priv/settings
install -d -o {AGENT_UID} -g {AGENT_UID} -m 755 /run/wesher
install -d -o {AGENT_UID} -g {AGENT_UID} -m 700 /var/lib/wesher
install -d -o {HELPER_UID} -g {HELPER_UID} -m 700 /var/lib/wesher-priv
"""


def as_user(uid: int, *capabilities: str) -> tuple[str, ...]:
    """Return the beginning of a command line that runs as `uid`, with only these `capabilities`."""
    kept = ",".join(("-all", *(f"+{name}" for name in capabilities)))
    return (
        "setpriv",
        f"--reuid={uid}",
        f"--regid={uid}",
        "--clear-groups",
        f"--inh-caps={kept}",
        f"--ambient-caps={kept}",
    )


@dataclass
class Split:
    """The three services of one node. A signal goes to the helper, because a stop of all services begins there."""

    node: Node
    wireguard: Daemon
    helper: Daemon
    agent: Daemon

    @property
    def pid(self) -> int:
        """Host pid of the warden, the main process of the helper's service."""
        return self.helper.pid

    @property
    def agent_pid(self) -> int:
        """Host pid of the unprivileged agent."""
        return self.agent.pid

    @property
    def wireguard_pid(self) -> int:
        """Host pid of wireguard-go."""
        return self.wireguard.pid

    def signal(self, number: int) -> None:
        """Send a signal to the helper, which informs the agent."""
        self.helper.signal(number)

    def kill(self) -> None:
        """Kill all three with SIGKILL, as if the machine had failed.

        The agent is the first, because it would end by itself after the helper.
        """
        gone = (self.agent, self.helper, self.wireguard)
        for daemon in gone:
            if daemon.alive():
                daemon.signal(signal.SIGKILL)
        for daemon in gone:
            daemon.wait(5)

    def wait(self, timeout: float) -> int:
        """Wait for agent and helper. Return the first exit status that is not 0, or else 0."""
        return self.agent.wait(timeout) or self.helper.wait(timeout)

    def alive(self) -> bool:
        """Return whether helper and agent both run."""
        return self.helper.alive() and self.agent.alive()

    def stderr_text(self) -> str:
        """Return what helper and agent have written to their standard error."""
        return self.helper.stderr_text() + self.agent.stderr_text()


def start_split(node: Node, *arguments: str) -> Split:
    """Start all three services. If wireguard-go already runs, use it.

    Helper and agent each get their own part of the launcher's `arguments`.
    """
    interface = option(arguments, "interface") or INTERFACE
    running = [d for d in node.daemons if d.argv[-2:] == ("--foreground", interface) and d.alive()]
    wireguard = running[0] if running else start_wireguard(node, interface)
    shared = {f"WESHER_{name.upper().replace('-', '_')}": value for name, value in pairs(arguments) if name in REACH}
    helper = start_helper(node, *only(arguments, HELPERS), env=shared)
    return Split(node, wireguard, helper, start_agent(node, *without(arguments, HELPERS - BOTH)))


def start_wireguard(node: Node, interface: str = INTERFACE) -> Daemon:
    """Start wireguard-go with the uid of the helper, and make it the node's backend."""
    node.backend = USERSPACE
    node.run("sh", "-c", PREPARE)
    daemon = node.start_program(*as_user(HELPER_UID, "net_admin"), find_wireguard_go(), "--foreground", interface)
    path = f"/run/wireguard/{interface}.sock"
    until(lambda: not daemon.alive() or is_listening(daemon, path), 5, "wireguard-go listens")
    return daemon


def start_helper(node: Node, *arguments: str, env: Mapping[str, str] | None = None) -> Daemon:
    """Start the helper as root. It makes the agent's socket, and then changes to its own user."""
    program = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
    users = f"--user={AGENT_UID}:{HELPER_UID}"
    daemon = node.start_program(program, "--listen", helper_socket(arguments), users, *arguments, env=env)
    until(lambda: not daemon.alive() or is_serving(daemon), 10, "the helper waits for an agent")
    return daemon


def start_agent(node: Node, *arguments: str, uid: int = AGENT_UID, env: Mapping[str, str] | None = None) -> Daemon:
    """Start the agent, directly as its own user."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    node.run("chown", str(uid), KEY_FILE)
    command = (wesher_command(), "--helper-socket", helper_socket(arguments), "--cluster-key-file", KEY_FILE)
    return node.start_program(*as_user(uid), *command, *arguments, env=env)


def helper_socket(arguments: Sequence[str] = ()) -> str:
    """Return the path of the socket on which a helper with these arguments listens."""
    return f"/run/wesher-priv/{option(arguments, 'interface') or INTERFACE}.sock"


def is_listening(daemon: Daemon, path: str) -> bool:
    """Return whether a program in the daemon's node listens on the unix socket `path`.

    The file is no proof, because it stays when the program has ended. Only the end of the path counts, because
    wireguard-go says /var/run instead of /run.
    """
    lines = [line.split() for line in Path(f"/proc/{daemon.pid}/net/unix").read_text().splitlines()[1:]]
    return any(fields[-1].endswith(path) and int(fields[3], 16) & LISTENING for fields in lines)


def is_serving(helper: Daemon) -> bool:
    """Return whether the launcher has become the warden, and neither that nor the helper has anything left to do.

    Neither the socket nor the link shows this, since the launcher sets them up before the routes and the sandbox.
    """
    if "wesher.warden" not in command_line(helper.pid):
        return False
    return all(map(is_asleep, [*direct_children(helper.pid), helper.pid]))


def option(arguments: Sequence[str], name: str) -> str | None:
    """Return the value of an option in `arguments`, in which option and value are separate words."""
    return dict(pairs(arguments)).get(name)


def only(arguments: Sequence[str], names: frozenset[str]) -> list[str]:
    """Return the options of `arguments` with these names, and their values."""
    return [word for name, value in pairs(arguments) if name in names for word in (f"--{name}", value) if word]


def without(arguments: Sequence[str], names: frozenset[str]) -> list[str]:
    """Return the options of `arguments` with other names, and their values."""
    return only(arguments, frozenset(name for name, _ in pairs(arguments)) - names)


def pairs(arguments: Sequence[str]) -> list[tuple[str, str]]:
    """Return the name and the value of each option. The value of a switch is ""."""
    words = [*arguments, "--"]
    return [
        (word[2:], "" if following.startswith("--") else following)
        for word, following in pairwise(words)
        if word.startswith("--")
    ]
