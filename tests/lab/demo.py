"""The mesh that dist/demo.sh shows: three machines that ping each other by name.

At first, each machine has only a network address. This needs root, if only that of a user namespace.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from pathlib import Path

import prctl

from tests.lab import Daemon, Lab, Node, command_line, until, wesher_command
from tests.lab.backends import AUTO

OVERLAY = ip_network("10.0.0.0/8")
USERS = {61001: "wesher", 61002: "wesher-priv"}  # they exist only in the nodes
KEY_FILE = "/run/cluster.key"  # in a tmpfs of the node

MOUNT_VENV = """
exec 3<"$0"
mount -n -t tmpfs -o mode=0755 tmpfs /var/cache
mkdir -m 755 /var/cache/venv /var/cache/bin
mount -n --no-canonicalize --bind /proc/self/fd/3 /var/cache/venv
printf '#!/var/cache/venv/bin/python\\nfrom wesher.cli.main import main\\nmain()\\n' >/var/cache/bin/wesher
chmod 755 /var/cache/bin/wesher
"""
"""The nodes' users may not be allowed into the home directory that has the virtual environment, and a node has its own
/tmp. So in dist/demo.sh's mount namespace, the environment gets a second place."""

SHELL_HINT = """
demo: you are now root in node1. Try these, and type `exit` to take the mesh down:
    wesher status
    wesher why node2
    wesher graph
    ping node3
"""

ROLES = {
    "wesher.warden": ("warden", "checks the agent's requests"),
    "privhelper": ("helper", "sets peers, routes and names"),
    "wesher.agent": ("agent", "talks to the network"),
    "wireguard-go": ("wireguard-go", "runs the tunnels if the kernel can't"),
    "cat": ("log writer", "writes the log, so the others hold no terminal"),
    "sh": ("log shell", "restarts the log writer"),
}
"""A word of each process's command line, with the process's name and its job."""


class DaemonEnded(Exception):
    """A daemon has ended, so it is useless to wait for its work."""


def wait(daemons: list[Daemon], condition: Callable[[], object], within: float, what: str) -> None:
    """Poll until `condition()` is true. Raise DaemonEnded if a daemon ends before that."""

    def condition_met() -> object:
        if not all(daemon.alive() for daemon in daemons):
            raise DaemonEnded(f"a daemon ended before this was true: {what}")
        return condition()

    until(condition_met, within, f"demo: {what}")


def add_users(node: Node) -> None:
    """Create the two users as the installer would. They come first, in case the host has wesher installed too."""
    for path, line in (("/etc/passwd", "{0}:x:{1}:{1}::/:/usr/sbin/nologin\n"), ("/etc/group", "{0}:x:{1}:\n")):
        ours = "".join(line.format(name, uid) for uid, name in USERS.items())
        node.write(path, ours.encode() + node.read(path), mode=0o644)


def start_mesh(nodes: list[Node]) -> list[Daemon]:
    """Start the first node with a new cluster key. Then start the others, which join it with this key."""
    first, *others = nodes
    for node in nodes:
        add_users(node)
    daemons = [first.start()]
    wait(daemons, lambda: first.wesher("key", "show"), 60, f"{first.name} is up with a new cluster key")
    key = first.wesher("key", "show").stdout.strip().encode()
    for node in others:
        node.write(KEY_FILE, key + b"\n", mode=0o600)
        daemons.append(node.start("--cluster-key-file", KEY_FILE, "--join", first.address))
    return daemons


def knows_the_others(node: Node, nodes: list[Node]) -> bool:
    """Return whether the name of each other node resolves to an overlay address on `node`."""
    return all(ip_address(node.resolve(other.name)) in OVERLAY for other in nodes if other is not node)


def ping_all(nodes: list[Node]) -> int:
    """Ping every node from every other node by name. Return the number of answers through the overlay."""
    good = 0
    for node in nodes:
        for other in nodes:
            if other is node:
                continue
            address = node.resolve(other.name)
            answered = ip_address(address) in OVERLAY and node.ping(other.name, timeout=2)
            print(f"demo: {node.name} pings {other.name} ({address}): {'ok' if answered else 'FAILED'}", flush=True)
            good += answered
    return good


def describe_processes(daemon: Daemon) -> str:
    """Return a table of the daemon's processes, with the users and capabilities that the kernel reports."""
    rows = [("PROCESS", "USER", "CAPABILITIES", "SECCOMP", "JOB")]
    for pid, argv in {daemon.pid: command_line(daemon.pid), **daemon.children()}.items():
        name, job = next(ROLES[Path(word).name] for word in argv if Path(word).name in ROLES)
        fields = dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        uid = int(fields["Uid"].split()[1])
        permitted = int(fields["CapPrm"], 16)
        held = [
            f"CAP_{capability.upper()}"
            for capability, bit in zip(prctl.ALL_CAP_NAMES, prctl.ALL_CAPS, strict=True)
            if permitted >> bit & 1
        ]
        is_filtered = fields["Seccomp"] == "2"
        rows.append((name, USERS.get(uid, str(uid)), ",".join(held) or "none", "yes" if is_filtered else "no", job))
    return "\n".join("{:13} {:12} {:14} {:8} {}".format(*row) for row in rows)


def open_shell(node: Node) -> int:
    """Run a shell in the node, on this process's standard input, and return its exit status."""
    print(SHELL_HINT, flush=True)
    path = f"{Path(wesher_command()).parent}:{node.environment['PATH']}"
    variables = {"PATH": path, "TERM": os.environ.get("TERM", "dumb"), "PS1": r"\h# ", "HISTFILE": os.devnull}
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C is for the shell. SIG_IGN would be inherited
    return subprocess.call(node.inside.enter("bash", "--norc"), env=node.environment | variables)


def show_mesh(lab: Lab) -> bool:
    """Start the mesh and describe it. Return whether every ping was answered."""
    print("demo: three nodes, each with its own network, host name and hosts file, on one private bridge", flush=True)
    first = lab.nodes[0]
    daemons = start_mesh(lab.nodes)
    wait(
        daemons,
        lambda: all(knows_the_others(node, lab.nodes) for node in lab.nodes),
        60,
        "every node has the other two in /etc/hosts",
    )
    good = ping_all(lab.nodes)
    print(f"\n{first.wesher('status').stdout}")
    print(f"demo: the processes of {first.name}\n{describe_processes(daemons[0])}\n")
    if good != 6:
        print(lab.report())
    print(f"demo: {good} of 6 pings by name through the overlay")
    return good == 6


def main(arguments: list[str]) -> int:
    """Run the demo, and return the exit status."""
    if "--mount-venv" in arguments:
        subprocess.run(["sh", "-ec", MOUNT_VENV, sys.prefix], check=True)
        os.environ["WESHER_BIN"] = "/var/cache/bin/wesher"
    try:
        with Lab(3, backend=AUTO) as lab:
            status = 0 if show_mesh(lab) else 1
            if "--shell" in arguments:
                status = open_shell(lab.nodes[0]) or status
    except KeyboardInterrupt:
        print("demo: interrupted, everything is taken down", file=sys.stderr)
        return 130
    except (AssertionError, DaemonEnded, RuntimeError) as error:
        print(f"demo: failed: {error}", file=sys.stderr)
        return 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
