"""Read a process's credentials and file descriptors from /proc."""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path

from tests.lab import children
from tests.lab.layouts import Running
from wesher.common.service.running_helper import SETTINGS_DIRECTORY

WARDEN_DESCRIPTORS = {
    "settings file": 1,
    "blocked addresses": 1,
    "inotify": 1,
    "count of removals": 1,
    "held names": 1,
    "unix": 4,
    "netlink": 2,
}
HELPER_DESCRIPTORS = {"/dev/null": 2, "pipe": 1, "/etc/hosts": 1, "unix": 3, "netlink": 4}
AGENT_DESCRIPTORS = {
    "seqpacket": 1,
    "unix": 3,
    "udp": 2,
    "tcp": 1,
    "epoll": 1,
    "/proc/self/net/if_inet6": 1,
    "public file": 1,
    "inotify": 1,
}

# The descriptors of each idle process, counted by kind. docs/internals/processes.md explains them. In the lab, the
# operator's output is a file in memory. In the split layout, wireguard-go belongs to the administrator, and can have
# any descriptors.
DESCRIPTORS = {
    "launched": {
        "log process": Counter({"output": 2, "pipe": 2}),
        "helper": Counter(HELPER_DESCRIPTORS),
        "warden": Counter({"/dev/null": 2, "pipe": 3, "seqpacket": 1, **WARDEN_DESCRIPTORS}),
        "agent": Counter({"/dev/null": 1, "pipe": 2, **AGENT_DESCRIPTORS}),
    },
    "split": {
        "helper": Counter(HELPER_DESCRIPTORS),
        "warden": Counter({"/dev/null": 2, "output": 1, "pipe": 1, "seqpacket": 2, **WARDEN_DESCRIPTORS}),
        "agent": Counter({"/dev/null": 1, "output": 2, **AGENT_DESCRIPTORS}),
    },
}


def proc_status(pid: int) -> dict[str, str]:
    """Return the fields of /proc/PID/status."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def capabilities(pid: int) -> dict[str, int]:
    """Return the five sets of capabilities as numbers."""
    found = proc_status(pid)
    return {name: int(found[name], 16) for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")}


def sockets(pid: int) -> dict[str, str]:
    """Return the kind of every socket in the process's network namespace. The keys are inodes."""
    kinds = {}
    for kind, inode_column in (("udp", 9), ("udp6", 9), ("tcp", 9), ("tcp6", 9), ("netlink", 9)):
        for line in Path(f"/proc/{pid}/net/{kind}").read_text().splitlines()[1:]:
            kinds[line.split()[inode_column]] = kind.rstrip("6")
    for line in Path(f"/proc/{pid}/net/unix").read_text().splitlines()[1:]:
        fields = line.split()
        kinds[fields[6]] = "seqpacket" if fields[4] == "0005" else "unix"
    return kinds


def _classify_file(target: str) -> str:
    """Return the kind of a descriptor that is not a socket, given its link in /proc. Any other file is its own kind."""
    if target.startswith("/memfd:std"):
        return "output"
    if target.startswith("pipe:"):
        return "pipe"
    if target == "anon_inode:inotify":
        return "inotify"
    if target == "anon_inode:[eventpoll]":
        return "epoll"

    path = re.sub(r"^/proc/\d+/", "/proc/self/", target)
    if path.endswith(".removals"):
        return "count of removals"
    if path.startswith(SETTINGS_DIRECTORY):
        return "settings file"
    if path.endswith(".blocked"):
        return "blocked addresses"
    if path.endswith(".names"):
        return "held names"
    if path.endswith(".public"):
        return "public file"
    return path


def descriptors(pid: int) -> Counter[str]:
    """Return the open descriptors of a process, counted by kind. A socket that is too new for the first look has no
    known kind."""
    kinds = sockets(pid)
    counts: Counter[str] = Counter()
    for fd in os.listdir(f"/proc/{pid}/fd"):
        target = os.readlink(f"/proc/{pid}/fd/{fd}")
        if match := re.fullmatch(r"socket:\[(\d+)\]", target):
            counts[kinds.get(match[1], "socket of no known kind")] += 1
        else:
            counts[_classify_file(target)] += 1
    return counts


def find_helper(warden: int) -> int:
    """Return the pid of the process with the capability, given that of the main process."""
    (helper,) = (pid for pid, argv in children(warden).items() if "privhelper" in argv)
    return helper


def all_of(running: Running) -> dict[str, int]:
    """Return the host pid of each process of a node's wesher, by its role."""
    found = {"warden": running.pid, "agent": running.agent_pid, "wireguard-go": running.wireguard_pid}
    for pid, argv in children(running.pid).items():
        if argv == ["cat", "-v"]:
            found["log process"] = pid
        elif "privhelper" in argv:
            found["helper"] = pid
    return found
