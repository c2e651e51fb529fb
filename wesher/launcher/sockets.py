"""The sockets that the launcher binds for the agent, and the file descriptors that a service manager passes in.

Gossip has a UDP and a TCP socket on one port, and --metrics has another. They are bound, and their options set,
before the agent starts, because its sandbox forbids binding and nearly all options.

Any local user may bind those ports. One who grabbed them during a restart could keep this node out of the mesh, or
report false metrics. So systemd keeps a duplicate of each socket (FDSTORE=1 in sd_notify(3)) and passes it to the next
start, until the unit is stopped. Without systemd, the sockets are not kept.

A relay has a second UDP socket on gossip's port. It isn't kept, because the first one holds the port.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import socket
import stat
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from privhelper.bounds import Network
from wesher.common.config.options import MetricsEndpoint
from wesher.common.host.addresses import IP_PKTINFO, IPV6_ADDR_PREFERENCES, PREFER_PUBLIC, UDP_GRO, is_of_this_host
from wesher.common.output import messages
from wesher.common.wording.faults import Fault
from wesher.launcher import bpf
from wesher.launcher.spawn import LaunchError
from wesher.warden.service_manager import ServiceManager

_FIRST_LISTEN_FD: Final = 3

_FD_NAME: Final = "gossip"
_RECEIPT_FD_NAME: Final = "receipt"
_BARRIER_TIMEOUT_S: Final = 5.0
_REFUSAL_TIMEOUT_S: Final = 0.05  # systemd closes a file descriptor that it doesn't want in the background
_RELEASE_TIMEOUT_S: Final = 2.0
_POLL_INTERVAL_S: Final = 0.01

_RECEIVE_BUFFER_BYTES: Final = 2 * 1024 * 1024  # as in memberlist; the kernel may grant less

_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_STEERING_PROGRAM: Final = (
    (0x20, 0, 0, 0),  # load the first four bytes of the datagram
    (0x15, 0, 1, 0x04000000),  # if they are those of WireGuard's data packets,
    (0x06, 0, 0, 1),  # choose the port's second socket,
    (0x06, 0, 0, 0),  # and otherwise its first
)

_METRICS_BACKLOG: Final = 32
"""The agent can't change this later, because listen(2) has no effect inside its sandbox."""


def take_listen_fds(environment: Mapping[str, str], pid: int) -> list[tuple[str, int]]:
    """Return the name and number of each file descriptor passed to `pid` (sd_listen_fds(3)), now close-on-exec."""
    count = environment.get("LISTEN_FDS", "")
    if environment.get("LISTEN_PID") != str(pid) or not count.isdigit():
        return []

    names = environment.get("LISTEN_FDNAMES", "").split(":")
    passed = []
    for i in range(int(count)):
        fd = _FIRST_LISTEN_FD + i
        name = names[i] if i < len(names) else ""
        os.set_inheritable(fd, False)
        if name != _RECEIPT_FD_NAME:  # left by a process that was killed in `store_socket`
            passed.append((name, fd))
    return passed


def take_hosts_file_from_stdin(path: str) -> int | None:
    """If standard input is the file at `path`, open for reading and writing, move it to a new file descriptor and
    return that. Every standard stream that was this file becomes /dev/null.

    This is the only way in which systemd 252 can pass the hosts file to a service: with `StandardInput=file:/etc/hosts`
    and the same `StandardOutput=`, it opens the file read-write as root before it changes the uid.
    """
    try:
        stdin = os.fstat(0)
        hosts = os.stat(path)
    except OSError:
        return None
    is_hosts_file = stat.S_ISREG(stdin.st_mode) and os.path.samestat(stdin, hosts)
    if not is_hosts_file:
        return None
    access_mode = fcntl.fcntl(0, fcntl.F_GETFL) & os.O_ACCMODE
    if access_mode != os.O_RDWR:
        return None

    hosts_fd = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, _FIRST_LISTEN_FD)  # any free number above the standard streams
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    # Without StandardError=, standard error is the same file too, and log lines would end up in it.
    for number in (1, 2):
        if os.path.samestat(os.fstat(number), stdin):
            os.dup2(null, number)
    os.close(null)
    return hosts_fd


def restore_sockets(environment: Mapping[str, str], manager: ServiceManager) -> list[socket.socket]:
    """Return the sockets that the service manager has kept from the last run, UDP first, and empty its store."""
    passed = take_listen_fds(environment, os.getpid())
    if not passed:
        return []

    # The last run's agent could put any file descriptor into the store, under any name. A hostile one may have stored
    # its connection to the helper, to keep that connection open. So we have the manager drop everything in the store,
    # and close our own copy of each file descriptor that isn't called `_FD_NAME`.
    stored_names = {name for name, _ in passed}
    for name in stored_names:
        manager.send(f"FDSTOREREMOVE=1\nFDNAME={name}")
    for name, fd in passed:
        if name != _FD_NAME:
            os.close(fd)
    wait_for_barrier(manager)  # until the manager has read those messages

    sockets = [socket.socket(fileno=fd) for name, fd in passed if name == _FD_NAME]
    # Descending order puts UDP first, because SOCK_DGRAM is 2 and SOCK_STREAM is 1.
    return sorted(sockets, key=lambda restored: restored.type, reverse=True)


def store_sockets(sockets: Sequence[socket.socket], manager: ServiceManager) -> None:
    """Have the service manager keep `sockets` for the next start, however this run ends."""
    # Without FDPOLL=0, systemd drops a socket that has a pending error, such as one from another node's closed port.
    manager.send(f"FDSTORE=1\nFDNAME={_FD_NAME}\nFDPOLL=0", [opened.fileno() for opened in sockets])


def store_socket(manager: ServiceManager, opened: socket.socket, name: str) -> bool:
    """Ask the service manager to keep a socket for the next start, and return whether it does.

    systemd never answers, and ignores a whole message if SELinux withholds one of its file descriptors. So the socket
    is sent a second time, along with a *receipt*: one end of a socket pair. If that stays open, systemd has accepted
    the socket, and its store had room. The unit should have FileDescriptorStoreMax=3, because systemd checks for room
    before it discards a duplicate, and would log a warning.
    """
    our_end, receipt = socket.socketpair()
    with our_end:
        with receipt:
            manager.send(f"FDSTORE=1\nFDNAME={name}\nFDPOLL=0", [opened.fileno()])
            manager.send(f"FDSTORE=1\nFDNAME={_RECEIPT_FD_NAME}\nFDPOLL=0", [opened.fileno(), receipt.fileno()])
        is_stored = wait_for_barrier(manager) and not _is_closed_within(our_end, _REFUSAL_TIMEOUT_S)

    manager.send(f"FDSTOREREMOVE=1\nFDNAME={_RECEIPT_FD_NAME}")
    if not is_stored:  # in case it has been taken after all, by a systemd that is slow or had no room for the receipt
        manager.send(f"FDSTOREREMOVE=1\nFDNAME={name}")
    return is_stored


def wait_for_barrier(manager: ServiceManager) -> bool:
    """Wait until the service manager has read all earlier messages, which it signals by closing the socket we pass.
    Return False if it takes too long."""
    our_end, managers_end = socket.socketpair()
    with our_end:
        with managers_end:
            manager.send("BARRIER=1", [managers_end.fileno()])
        return _is_closed_within(our_end, _BARRIER_TIMEOUT_S)


def _is_closed_within(our_end: socket.socket, timeout_s: float) -> bool:
    """Return whether the other end of a socket pair is closed in time. Nothing is ever sent through the pair."""
    readable, _, _ = select.select([our_end], [], [], timeout_s)
    return bool(readable)


def check_cluster_port(address: IPv4Address | IPv6Address, port: int) -> None:
    """Raise LaunchError if gossip couldn't bind the port."""
    for opened in open_gossip_sockets(address, port):
        opened.close()


def open_gossip_sockets(
    address: IPv4Address | IPv6Address, port: int, restored_sockets: Sequence[socket.socket] = ()
) -> Sequence[socket.socket]:
    """Return gossip's UDP and TCP sockets, as `bind` does. Raises LaunchError, also for a privileged port as root."""
    lowest = read_lowest_unprivileged_port()
    if os.getuid() == 0 and port < lowest:
        raise LaunchError(f"cannot bind port {port}: the agent is not root; set --cluster-port to {lowest} or higher")
    try:
        return bind(address, port, restored_sockets)
    except OSError as error:
        faults = {errno.EADDRINUSE: Fault.CLUSTER_PORT_TAKEN, errno.EACCES: Fault.CLUSTER_PORT_DENIED}
        fault = faults.get(error.errno or 0, Fault.NOT_OUR_ADDRESS)
        raise LaunchError(str(fault(address=address, port=port, error=error.strerror))) from None


def read_lowest_unprivileged_port() -> int:
    try:
        with open("/proc/sys/net/ipv4/ip_unprivileged_port_start", encoding="ascii") as file:
            return int(file.read())
    except (OSError, ValueError):
        return 1024


def bind(
    address: IPv4Address | IPv6Address, port: int, restored_sockets: Sequence[socket.socket] = ()
) -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a listening TCP socket on one port. Raises OSError.

    The IPv4 wildcard covers IPv6 too, if the host has it. `restored_sockets`, the pair from an earlier run, is reused
    if it is bound the same way, and closed otherwise.
    """
    is_ipv4_wildcard = address == IPv4Address(0)
    if is_ipv4_wildcard and socket.has_dualstack_ipv6():
        address = IPv6Address(0)
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET

    is_reused = _are_reusable(restored_sockets, family, address, port)
    if is_reused:
        udp, tcp = restored_sockets
        # If the last agent was a relay, it has had the kernel merge datagrams (agent/relay/batches.py). Turn that off.
        with suppress(OSError):
            udp.setsockopt(socket.SOL_UDP, UDP_GRO, 0)
    else:
        for opened in restored_sockets:
            _release_port(opened)
        udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        tcp = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)

    # Reused sockets are bound already, but otherwise get the same setup as new ones.
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if not is_reused:
            _bind_new_socket(udp, family, address, port)
            _bind_new_socket(tcp, family, address, port)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)  # to discover nodes on the local link
        _check_is_local(address)  # with ip_nonlocal_bind, even another host's address can be bound
        _set_address_options(udp, family)
        tcp.listen(128)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp


def _bind_new_socket(opened: socket.socket, family: int, address: IPv4Address | IPv6Address, port: int) -> None:
    """Bind the socket. On the IPv6 wildcard, it receives IPv4 too."""
    if family == socket.AF_INET6:
        opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if address.is_unspecified else 1)
    opened.bind((str(address), port))


def _check_is_local(address: IPv4Address | IPv6Address) -> None:
    """Raise OSError unless `address` is a wildcard or this host's. With ip_nonlocal_bind, the kernel binds any."""
    if not address.is_unspecified and not is_of_this_host(address):
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def _set_address_options(udp: socket.socket, family: int) -> None:
    """Have the socket report the local address at which each datagram arrived. With IPv6, also have it prefer to send
    from a public address rather than a temporary one."""
    if family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        udp.setsockopt(socket.IPPROTO_IPV6, IPV6_ADDR_PREFERENCES, PREFER_PUBLIC)
    else:
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)


def _are_reusable(sockets: Sequence[socket.socket], family: int, address: IPv4Address | IPv6Address, port: int) -> bool:
    """Return whether these are a UDP and a TCP socket, in that order, and both are bound as `bind` would do it."""
    types = [opened.type for opened in sockets]
    if types != [socket.SOCK_DGRAM, socket.SOCK_STREAM]:
        return False
    return all(_is_bound_as_wanted(opened, family, address, port) for opened in sockets)


def _is_bound_as_wanted(opened: socket.socket, family: int, address: IPv4Address | IPv6Address, port: int) -> bool:
    """Return whether the socket is already bound as `bind` would do it."""
    if opened.family != family or opened.getsockname()[:2] != (str(address), port):
        return False
    if family != socket.AF_INET6:
        return True
    is_dual_stack = not opened.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    return is_dual_stack == address.is_unspecified


def _release_port(restored: socket.socket) -> None:
    """Close the socket, and wait briefly until its port is free. systemd closes its duplicate in the background, so on
    a busy host that may still be open after the barrier."""
    with restored:
        if restored.family not in (socket.AF_INET, socket.AF_INET6):  # a hostile agent can store anything
            return
        port = restored.getsockname()[1]
    deadline = time.monotonic() + _RELEASE_TIMEOUT_S
    while _is_port_taken(restored.family, restored.type, port) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)


def _is_port_taken(family: int, kind: int, port: int) -> bool:
    try:
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)  # ignore TIME_WAIT
            probe.bind(("", port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def open_relay_socket(gossip: socket.socket) -> socket.socket:
    """Return a second UDP socket on the port of the wildcard socket `gossip`. Raises OSError.

    The kernel delivers WireGuard's data packets to the new socket, so that a flood of them can't fill gossip's buffer.
    """
    with ExitStack() as on_failure:
        relay = on_failure.enter_context(socket.socket(gossip.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
        if gossip.family == socket.AF_INET6:
            relay.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            relay.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            relay.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        relay.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)

        # Share the port. The kernel allows that only among sockets of the same user.
        for opened in (gossip, relay):
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        relay.bind(gossip.getsockname())

        # This program chooses one of the two sockets for each datagram.
        steering_program = [bpf.INSTRUCTION.pack(*row) for row in _STEERING_PROGRAM]
        bpf.attach(relay, _SO_ATTACH_REUSEPORT_CBPF, steering_program)
        on_failure.pop_all()  # success, so keep the socket open
    return relay


def is_for_overlay(endpoint: MetricsEndpoint, overlay_net: Network) -> bool:
    """Return whether --metrics names the overlay address, as `overlay` or as an address in the overlay net."""
    return endpoint.ip is None or endpoint.ip in overlay_net


def _choose_metrics_address(endpoint: MetricsEndpoint, overlay_net: Network) -> tuple[str, int]:
    """Return the host and port to bind. The overlay address is assigned later and can change, so it becomes the
    wildcard, and the agent closes connections to any address but loopback and the overlay net."""
    wildcard = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 - the agent checks each connection
    host = wildcard if is_for_overlay(endpoint, overlay_net) else str(endpoint.ip)
    return host, endpoint.port


def open_metrics_socket(endpoint: MetricsEndpoint, overlay_net: Network) -> socket.socket:
    """Return a listening socket for --metrics. Raises LaunchError."""
    host, port = _choose_metrics_address(endpoint, overlay_net)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = host == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((host, port), family=family, backlog=_METRICS_BACKLOG, dualstack_ipv6=is_dual)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise LaunchError(
            f"cannot serve metrics at {endpoint}: {reason}; choose another address or port for --metrics"
        ) from None


def open_with_metrics(
    open_gossip_sockets: Callable[[Sequence[socket.socket]], Sequence[socket.socket]],
    endpoint: MetricsEndpoint,
    overlay_net: Network,
    restored_sockets: Sequence[socket.socket] = (),
) -> Sequence[socket.socket]:
    """Return gossip's sockets followed by the one for --metrics, reusing those of the last run if they fit.

    Failing to open the metrics socket is only a warning, because the tunnels may be the only way into this host.
    """
    metrics_address = _choose_metrics_address(endpoint, overlay_net)
    restored_for_metrics = []
    restored_for_gossip = []
    for restored in restored_sockets:
        if restored.type == socket.SOCK_STREAM and restored.getsockname()[:2] == metrics_address:
            restored_for_metrics.append(restored)
        else:
            restored_for_gossip.append(restored)

    gossip_sockets = open_gossip_sockets(restored_for_gossip)
    if restored_for_metrics:
        return [*gossip_sockets, *restored_for_metrics]

    try:
        return [*gossip_sockets, open_metrics_socket(endpoint, overlay_net)]
    except LaunchError as error:
        messages.warn(str(error))
        return list(gossip_sockets)
