"""Descriptors that the helper gets at its start, from a service manager (sd_listen_fds(3)) or as standard input.

systemd 252 can pass the hosts file to a service only as standard input: `StandardInput=file:/etc/hosts`, with the same
`StandardOutput=`. Then 0 and 1 are one read-write descriptor, which systemd opens as root before it changes the uid.
This module moves the descriptor to another number at once.

The agent's sockets, which the service manager keeps while the agent restarts (sd_notify(3), FDSTORE=1).

Any local user may bind the ports of gossip. If another user took them during the restart, this node would be out of the
mesh. At the port of `--metrics`, another user could report false metrics. So systemd holds a second descriptor of each
socket, and passes it to the next start. When the unit is stopped, systemd closes them. Without systemd, the sockets are
not kept.

The sockets of gossip, UDP and TCP on one port. They are bound before the agent's process starts.

All socket options are set here, because the agent's sandbox forbids it later.

The TCP socket of `--metrics`. It is bound before the agent's process starts, as the sockets of gossip are.

The host gets its overlay address only later, and the address can change while the agent runs. So for `overlay:PORT`,
the socket is bound to all addresses. The agent then closes connections to others than loopback and the overlay net.

If the socket cannot be opened, the node starts without it, because members may have no other way to this machine than
its tunnels.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from privhelper.addressing import Network
from privhelper.service_manager import ServiceManager
from wesher import messages
from wesher.faults import Fault
from wesher.host.addresses import IP_PKTINFO, IPV6_ADDR_PREFERENCES, PREFER_PUBLIC, is_of_this_host
from wesher.launcher.spawn import LaunchError
from wesher.options import MetricsEndpoint

_FIRST_LISTEN_FD: Final = 3


def take_listen_fds(environment: Mapping[str, str], pid: int) -> list[tuple[str, int]]:
    """Return name and number of each descriptor that was passed to process `pid`. From now on, exec closes them."""
    count = environment.get("LISTEN_FDS", "")
    if environment.get("LISTEN_PID") != str(pid) or not count.isdigit():
        return []
    names = environment.get("LISTEN_FDNAMES", "").split(":")
    found = []
    for i in range(int(count)):
        os.set_inheritable(_FIRST_LISTEN_FD + i, False)
        found.append((names[i] if i < len(names) else "", _FIRST_LISTEN_FD + i))
    return found


def take_hosts_file_from_stdin(path: str) -> int | None:
    """Return a new descriptor of the file at `path` if standard input is this file, open for reading and writing, else
    None. Those of the descriptors 0, 1 and 2 that were this file become /dev/null."""
    try:
        here, there = os.fstat(0), os.stat(path)
    except OSError:
        return None
    is_it = stat.S_ISREG(here.st_mode) and (here.st_dev, here.st_ino) == (there.st_dev, there.st_ino)
    if not is_it or fcntl.fcntl(0, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDWR:
        return None
    moved = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, _FIRST_LISTEN_FD)
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    # 2 as well: without StandardError=, standard error leads to the same file, and log lines would be written there.
    for number in (1, 2):
        out = os.fstat(number)
        if (out.st_dev, out.st_ino) == (here.st_dev, here.st_ino):
            os.dup2(null, number)
    os.close(null)
    return moved


_FD_NAME: Final = "gossip"
_BARRIER_TIMEOUT_S: Final = 5.0  # seconds for which a start waits for the service manager


def restore_sockets(environment: Mapping[str, str], manager: ServiceManager) -> list[socket.socket]:
    """Return the sockets of the last run, UDP first, or an empty list. Wait until the service manager has forgotten
    them, so that closing one frees its port."""
    passed = take_listen_fds(environment, os.getpid())
    if not passed:
        return []
    manager.send(f"FDSTOREREMOVE=1\nFDNAME={_FD_NAME}")
    _wait_for_barrier(manager)
    sockets = [socket.socket(fileno=fd) for name, fd in passed if name == _FD_NAME]
    return sorted(sockets, key=lambda kept: kept.type, reverse=True)


def store_sockets(sockets: Sequence[socket.socket], manager: ServiceManager) -> None:
    """Let the service manager keep `sockets` for the next start, however this run ends."""
    # FDPOLL=0, because systemd would drop a socket with a pending error, such as one from a member's closed port.
    manager.send(f"FDSTORE=1\nFDNAME={_FD_NAME}\nFDPOLL=0", [kept.fileno() for kept in sockets])


def _wait_for_barrier(notify: ServiceManager) -> None:
    """Wait until the service manager has read all earlier messages, but at most _BARRIER_TIMEOUT_S. The service manager
    then closes the descriptor of BARRIER=1."""
    ours, theirs = socket.socketpair()
    notify.send("BARRIER=1", [theirs.fileno()])
    theirs.close()
    ours.settimeout(_BARRIER_TIMEOUT_S)
    with ours, suppress(TimeoutError):
        ours.recv(1)


_RECEIVE_BUFFER_BYTES: Final = 2 * 1024 * 1024  # the same as in memberlist; the kernel may give less


def check_cluster_port(address: IPv4Address | IPv6Address, port: int) -> None:
    """Raise LaunchError if gossip could not use the port. `wesher check` calls this."""
    for opened in open_gossip_sockets(address, port):
        opened.close()


def open_gossip_sockets(
    address: IPv4Address | IPv6Address, port: int, restored_sockets: Sequence[socket.socket] = ()
) -> Sequence[socket.socket]:
    """Return gossip's sockets, UDP and TCP: the restored ones if they fit, else new ones. Raises LaunchError."""
    lowest = _read_lowest_unprivileged_port()
    if os.getuid() == 0 and port < lowest:
        raise LaunchError(f"cannot bind port {port}: the agent is not root; give a --cluster-port from {lowest} up")
    try:
        return bind(address, port, restored_sockets)
    except OSError as error:
        faults = {errno.EADDRINUSE: Fault.CLUSTER_PORT_TAKEN, errno.EACCES: Fault.CLUSTER_PORT_DENIED}
        fault = faults.get(error.errno or 0, Fault.NOT_OUR_ADDRESS)
        raise LaunchError(str(fault(address=address, port=port, error=error.strerror))) from None


def _read_lowest_unprivileged_port() -> int:
    try:
        with open("/proc/sys/net/ipv4/ip_unprivileged_port_start", encoding="ascii") as file:
            return int(file.read())
    except (OSError, ValueError):
        return 1024


def bind(
    address: IPv4Address | IPv6Address, port: int, restored_sockets: Sequence[socket.socket] = ()
) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a listening TCP socket on one port. Raises OSError. The IPv4 wildcard also takes IPv6, if the
    host has it. `restored_sockets`, such a pair of an earlier run, is used if it is bound in the same way, and closed
    otherwise."""
    if address == IPv4Address(0) and socket.has_dualstack_ipv6():
        address = IPv6Address(0)
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    is_bound = [opened.type for opened in restored_sockets] == [socket.SOCK_DGRAM, socket.SOCK_STREAM] and all(
        _is_bound(opened, family, address, port) for opened in restored_sockets
    )
    if is_bound:
        udp, tcp = restored_sockets
    else:
        for opened in restored_sockets:
            opened.close()
        udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        tcp = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for opened in () if is_bound else (udp, tcp):
            if family == socket.AF_INET6:
                opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if address.is_unspecified else 1)
            opened.bind((str(address), port))
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)  # to look for members on the link
        # If ip_nonlocal_bind is set, the kernel binds any address.
        if not address.is_unspecified and not is_of_this_host(address):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        # Each datagram then has the address of this host at which it arrived.
        if family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            udp.setsockopt(socket.IPPROTO_IPV6, IPV6_ADDR_PREFERENCES, PREFER_PUBLIC)
        else:
            udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        tcp.listen(128)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp


def _is_bound(opened: socket.socket, family: int, address: IPv4Address | IPv6Address, port: int) -> bool:
    """Return whether the socket is already bound as `bind` would do it."""
    if opened.family != family or opened.getsockname()[:2] != (str(address), port):
        return False
    only_ipv6 = family == socket.AF_INET6 and opened.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    return bool(only_ipv6) == (family == socket.AF_INET6 and not address.is_unspecified)


_LISTEN_BACKLOG: Final = 32
"""Connections that wait to be accepted. In the sandbox, listen() can no longer change this number."""


def is_for_overlay(endpoint: MetricsEndpoint, overlay_net: Network) -> bool:
    """Return whether the metrics are served at the overlay address."""
    return endpoint.ip is None or endpoint.ip in overlay_net


def _choose_name(endpoint: MetricsEndpoint, overlay_net: Network) -> tuple[str, int]:
    """Return the address and the port to bind."""
    wildcard = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 - the agent looks at the address
    return wildcard if is_for_overlay(endpoint, overlay_net) else str(endpoint.ip), endpoint.port


def open_metrics_socket(endpoint: MetricsEndpoint, overlay_net: Network) -> socket.socket:
    """Return a listening socket. Raises LaunchError."""
    name = _choose_name(endpoint, overlay_net)
    family = socket.AF_INET6 if ":" in name[0] else socket.AF_INET
    is_dual = name[0] == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server(name, family=family, backlog=_LISTEN_BACKLOG, dualstack_ipv6=is_dual)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise LaunchError(
            f"no metrics are served at {endpoint}: {reason}; give --metrics another address or port"
        ) from None


def open_with_metrics(
    open_gossip_sockets: Callable[[Sequence[socket.socket]], Sequence[socket.socket]],
    endpoint: MetricsEndpoint,
    overlay_net: Network,
    restored_sockets: Sequence[socket.socket] = (),
) -> Sequence[socket.socket]:
    """Return gossip's sockets, and then that of `--metrics`. If it cannot be opened, warn and leave it out. Sockets of
    the last run are used if they fit."""
    name = _choose_name(endpoint, overlay_net)
    kept = [one for one in restored_sockets if one.type == socket.SOCK_STREAM and one.getsockname()[:2] == name]
    sockets = [*open_gossip_sockets([opened for opened in restored_sockets if opened not in kept]), *kept]
    if not kept:
        try:
            sockets.append(open_metrics_socket(endpoint, overlay_net))
        except LaunchError as error:
            messages.warn(str(error))
    return sockets
