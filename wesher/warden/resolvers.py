"""The DNS servers that this host asks, whose port 53 is exempt from an accepted subnet's tunnel (subnet_rules.py)."""

import os
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address

RESOLV_CONF: Final = "/etc/resolv.conf"
MAX_RESOLV_CONF_BYTES: Final = 1 << 16


def parse_resolv_conf(resolv_conf: str) -> list[Address]:
    """Return the resolvers in the text of a resolv.conf, skipping invalid addresses."""
    resolvers = []
    for line in resolv_conf.splitlines():
        fields = line.split()
        if len(fields) > 1 and fields[0] == "nameserver":
            with suppress(ValueError):
                resolvers.append(ip_address(fields[1].split("%")[0]))
    return resolvers


def is_replaced(fd: int | None) -> bool:
    """Return whether RESOLV_CONF is now another file than `fd`. The sandbox keeps us from opening that one."""
    with suppress(OSError):
        return fd is not None and not os.path.samestat(os.fstat(fd), os.stat(RESOLV_CONF))
    return False


def read_resolvers(fd: int | None, likely: Collection[Address]) -> Collection[Address]:
    """Return the servers that the host asks now, given RESOLV_CONF as `fd`.

    They are taken to be the `likely` ones if the file was replaced, or if a local cache chooses them. systemd-resolved
    ties its UDP queries to the link of a lease's server, so any others still get those.
    """
    if fd is None or is_replaced(fd):
        return likely
    try:
        listed = parse_resolv_conf(os.pread(fd, MAX_RESOLV_CONF_BYTES, 0).decode(errors="replace"))
    except OSError:
        return likely
    return likely if any(resolver.is_loopback for resolver in listed) else listed
