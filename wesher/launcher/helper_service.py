"""`wesher-privhelper`: start the helper as a service of its own, which waits for agents on a socket.

The service manager may have opened the socket and the hosts file. If not, they are opened only after every check has
passed, so a refused start leaves nothing behind. The exception is a helper that has been lent a capability to open the
hosts file (dist/systemd/drop-ins/selinux.conf): it opens the file first, so as to do nothing else with the capability.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import sys
from contextlib import closing, suppress
from typing import NamedTuple, NoReturn

from privhelper.sandbox import NET_ADMIN, NoSandbox
from wesher.common.config.options import OPTIONS_BY_NAME, SANDBOX_OFF, unquote_variables
from wesher.common.config.settings import Settings
from wesher.common.host.files import umask
from wesher.common.host.release import is_in_container
from wesher.common.host.signals import obey_stop_signals
from wesher.common.host.users import (
    CHOWN,
    DAC_OVERRIDE,
    SETUID,
    BadUsers,
    Credentials,
    has_capability,
    resolve_helper_service_users,
)
from wesher.common.output import log as logs
from wesher.common.output import messages
from wesher.common.output.messages import fill_standard_descriptors
from wesher.common.wording.advice import update_setup
from wesher.common.wording.faults import Fault
from wesher.launcher import sockets, spawn
from wesher.launcher.directories import open_hosts_file_or_warn
from wesher.launcher.firewall.access_table import choose_table_flags
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import STORED_FD_NAME, load_firewall
from wesher.launcher.helper import warden_start
from wesher.launcher.helper.arguments import HelperArguments, parse_arguments
from wesher.launcher.identity.keys import NodeKeys, open_node_keys
from wesher.launcher.preflight import Preflight, make_start_error
from wesher.launcher.sandbox.egress import Egress
from wesher.launcher.sandbox.prepare import (
    check_kernel_support,
)
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard.backend import make_no_wireguard_error
from wesher.warden.options import Pinned
from wesher.warden.passed_fds import refuse_passed_fds
from wesher.warden.service_manager import ServiceManager

log = logging.getLogger("helper")


class _InheritedFds(NamedTuple):
    """What the service manager has passed to this process. Each is None if it hasn't."""

    listener: socket.socket | None  # for agents
    hosts_fd: int | None
    netfilter: socket.socket | None  # the previous helper's, which owns the firewall and the table of --allow


def main() -> NoReturn:
    """Become the helper, or print why that failed and exit with status 1."""
    obey_stop_signals(is_daemon=True)
    update_setup(is_container=is_in_container())
    arguments = parse_arguments(sys.argv[1:], os.environ)

    try:
        launch_helper(arguments)
    except LaunchError as error:
        messages.error(str(error))
    except (OSError, NoSandbox) as error:
        messages.error(str(make_start_error(error, arguments.pinned.wireguard_port)))
    sys.exit(1)


def launch_helper(arguments: HelperArguments) -> NoReturn:
    """Check this host, open the socket for agents, set up the link, and exec the helper.

    Raises LaunchError, NoSandbox or OSError.
    """
    pinned = arguments.pinned
    _reset_process_and_check_host(arguments)
    agent, user = _resolve_agent_and_helper_users(arguments)
    listener, hosts_fd, netfilter = _take_inherited_fds()  # each is None unless a service manager has passed it
    has_service_manager = listener is not None  # only a service manager passes us a socket

    # The unit may have given us CAP_DAC_OVERRIDE just for opening the hosts file. In that case, open the file before
    # the remaining checks, so that the capability can be dropped at once.
    opens_hosts_file_early = _has_lent_capability(user)
    if opens_hosts_file_early:
        if hosts_fd is None:
            hosts_fd = _open_hosts_file(pinned)
        user.assume([NET_ADMIN])  # drops every other capability

    if not has_service_manager:
        _check_start_without_service_manager(arguments)

    with closing(Preflight(pinned)) as preflight:
        uapi = _connect_wireguard_go(arguments, preflight)
        warning = preflight.check_overlay()
        if warning is not None:
            log.warning("%s", warning)
        wireguard, node_keys = _reuse_or_delete_link(arguments, preflight, user, uapi)

        # The checks have passed. Open what is still missing only now, so that a refused start leaves nothing behind.
        if listener is None and arguments.listen is not None:
            listener = _listen(arguments.listen, agent.uid)
        if hosts_fd is None and not opens_hosts_file_early:
            hosts_fd = _open_hosts_file(pinned)
        agent_uid = None if agent.uid == user.uid else agent.uid
        guard = Guard(pinned, arguments.routes, arguments.forward_from, arguments.guests, agent_uid)
        cluster_port = int(arguments.allowed_cluster_port or OPTIONS_BY_NAME["cluster-port"].default)
        if has_service_manager:  # wesher-egress.service confines the agent
            manager = ServiceManager(os.environ)
            firewall = load_firewall(guard, None, manager=manager, stored=netfilter, cluster_port=cluster_port)
        else:
            firewall = load_firewall(guard, _choose_egress(arguments, agent, user), cluster_port=cluster_port)
        spawn.block_signals()  # from here on, a signal must not kill us and leave the link behind

    if wireguard is None:  # no link could be reused
        from wesher.launcher.wireguard import link_setup  # noqa: PLC0415 - slow, and not needed by every start

        wireguard = link_setup.set_up_link(pinned, uapi, node_keys.private_key, keep=True)

    warden_start.exec_helper(
        warden_start.HelperConfig(
            pinned=pinned,
            user=user,
            link=wireguard,
            node_keys=node_keys,
            key_dir=arguments.key_dir,
            digest=arguments.digest,
            fixed_digest=arguments.fixed_digest,
            hosts_fd=hosts_fd,
            log_fd=os.dup(2),
            log_level=arguments.log_level,
            log_format=arguments.log_format,
            sandbox=arguments.sandbox,
            listener=listener,
            agent_uid=agent.uid,
            linger=arguments.linger,
            has_successor=has_service_manager,  # it will start another helper after this one
            cluster_port=unquote_variables(os.environ).get("WESHER_CLUSTER_PORT", ""),
            guests=arguments.guests,
            split_dns=arguments.split_dns,
            port_contacts=arguments.port_contacts,
            guard=guard,
            firewall=firewall,
        )
    )


def _reset_process_and_check_host(arguments: HelperArguments) -> None:
    """Reset inherited state and set up logging. Then raise LaunchError if this process lacks CAP_NET_ADMIN, or
    NoSandbox if the kernel lacks the sandbox."""
    spawn.restore_default_sigint()
    fill_standard_descriptors()
    logs.configure(arguments.log_level, arguments.log_format)
    update_setup(interface=arguments.pinned.interface)

    if not has_capability(NET_ADMIN):
        raise LaunchError(str(Fault.NEEDS_NET_ADMIN()))
    check_kernel_support(arguments.sandbox)


def _has_lent_capability(helper: Credentials) -> bool:
    """Return whether this process isn't root but already the helper's user, and its unit has lent it CAP_DAC_OVERRIDE
    to open the hosts file."""
    return helper.uid == os.getuid() and helper.uid != 0 and has_capability(DAC_OVERRIDE)


def _check_start_without_service_manager(arguments: HelperArguments) -> None:
    """Raise LaunchError unless --listen names a free socket, and the kernel can keep any access rules by itself."""
    if arguments.listen is None:
        raise LaunchError("no socket to listen on; pass --listen PATH, or run `wesher`, which starts the helper itself")
    _check_no_other_helper(arguments.listen)
    if arguments.pinned.allow:
        choose_table_flags(has_store=False)  # an old kernel is refused before anything has been created


def _choose_egress(arguments: HelperArguments, agent: Credentials, helper: Credentials) -> Egress | None:
    """Return where the agent may connect, or None if it isn't confined. The rules match packets by uid, so they would
    catch too much if the agent shared the helper's uid, or root's."""
    if arguments.sandbox == SANDBOX_OFF or agent.uid in (0, helper.uid):
        return None
    destinations = Settings(unquote_variables(os.environ)).list_destinations()
    return Egress(agent.uid, arguments.pinned.interface, arguments.pinned.wireguard_port, destinations)


def _connect_wireguard_go(arguments: HelperArguments, preflight: Preflight) -> socket.socket | None:
    """Connect to the wireguard-go that was started for this helper, or return None to use the kernel's WireGuard.
    Raises LaunchError if there is neither."""
    interface = arguments.pinned.interface
    uses_wireguard_go = preflight.predict_helper_link_kind(arguments.wireguard_mode) == links.TUN
    if not uses_wireguard_go:
        if not links.has_kernel_wireguard():
            raise make_no_wireguard_error(arguments.wireguard_mode, interface)
        return None

    try:
        return links.connect_uapi(interface)
    except OSError as error:
        raise LaunchError(
            f"interface {interface} exists, but no wireguard-go answers on {links.locate_uapi_socket(interface)} "
            f"({error.strerror}); if no program needs it, run: sudo ip link del dev {interface}"
        ) from None


def _reuse_or_delete_link(
    arguments: HelperArguments, preflight: Preflight, user: Credentials, uapi: socket.socket | None
) -> tuple[links.WireGuardLink | None, NodeKeys]:
    """Reuse the kernel link that the last helper has left, or delete it if it has the wrong port or key.

    Return the reused link, or None if the caller must set one up, and this node's keys, which may be new. `uapi` is the
    connection to wireguard-go, if that is used instead of the kernel. The caller must then always set up the link.

    Raises LaunchError, for example if the port is taken.
    """
    pinned = arguments.pinned
    if uapi is not None:
        port, link_key = links.read_userspace_device(uapi, pinned)
        node_keys = open_node_keys(pinned, arguments.key_dir, user, link_key)
        if port != pinned.wireguard_port:  # if wireguard-go has our port already, the check would find it taken
            preflight.check_port()
        return None, node_keys

    working_link = links.find_working_link(preflight.routing, pinned)
    if working_link is None:  # there is no link of ours with a key and the right port
        node_keys = open_node_keys(pinned, arguments.key_dir, user)
    else:
        wireguard, link_key = working_link
        node_keys = open_node_keys(pinned, arguments.key_dir, user, link_key)
        is_any_key_fine = node_keys.private_key is None  # a mesh without an owner has no node keys
        if is_any_key_fine or node_keys.private_key == link_key:
            return wireguard, node_keys

    preflight.delete_stale_link()  # first, because an old link may be using the port
    preflight.check_port()
    return None, node_keys


def _resolve_agent_and_helper_users(arguments: HelperArguments) -> tuple[Credentials, Credentials]:
    try:
        return resolve_helper_service_users(
            arguments.users, arguments.agent_uid, can_change_user=has_capability(SETUID)
        )
    except BadUsers as error:
        raise LaunchError(str(error)) from None


def _take_inherited_fds() -> _InheritedFds:
    """Return what the service manager has passed. Raises LaunchError if its socket has the wrong type."""
    listener = hosts_fd = netfilter = None
    for name, fd in sockets.take_listen_fds(os.environ, os.getpid()):
        if name == STORED_FD_NAME:
            netfilter = socket.socket(fileno=fd)
        elif name == "hosts" or stat.S_ISREG(os.fstat(fd).st_mode):
            hosts_fd = fd
        else:
            listener = socket.socket(fileno=fd)  # it is already listening, so an agent may have connected
            if listener.family != socket.AF_UNIX or listener.type != socket.SOCK_SEQPACKET:
                raise LaunchError("the service manager's socket has the wrong type; use ListenSequentialPacket=")
            refuse_passed_fds(listener)
    return _InheritedFds(listener, hosts_fd, netfilter)


def _open_hosts_file(pinned: Pinned) -> int | None:
    """Return the hosts file, from standard input if systemd has opened it there, or None if it won't be managed."""
    if not pinned.etc_hosts:
        return None
    fd = sockets.take_hosts_file_from_stdin(pinned.hosts_file)
    if fd is not None:
        return fd
    return open_hosts_file_or_warn(pinned)


def _check_no_other_helper(path: str) -> None:
    """Raise LaunchError if something listens on `path`, or if we may not connect to check."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        try:
            probe.connect(path)
        except PermissionError:  # its helper may have exited, or may have been started as root
            raise LaunchError(f"{path} belongs to another user; if no helper listens there, run: rm {path}") from None
        except OSError:
            return
    raise LaunchError(f"another helper listens on {path}; stop it, or choose another --listen and --interface")


def _listen(path: str, agent_uid: int) -> socket.socket:
    """Listen for the agent at `path`, replacing an old socket. Raises LaunchError. The socket's mode is not protection
    enough, so the helper also checks the uid of each connection."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
    refuse_passed_fds(listener)
    try:
        with suppress(FileNotFoundError):
            if not stat.S_ISSOCK(os.lstat(path).st_mode):
                raise LaunchError(f"--listen {path} is not a socket; choose another path")
            os.unlink(path)

        # Another user may own the directory, and could replace the new socket with a symbolic link, which chmod would
        # follow. So the mode is set through the umask during bind, and chown is told not to follow links.
        #
        # With CAP_CHOWN, the socket gets mode 600 and is given to the agent. Without it, the agent needs mode 666 to
        # connect, and only the directory's mode and the helper's uid check keep other users out.
        can_chown = has_capability(CHOWN)
        with umask(0o177 if can_chown else 0o111):
            listener.bind(path)
        if can_chown:
            os.chown(path, agent_uid, -1, follow_symlinks=False)
        listener.listen(4)
    except OSError as error:
        raise LaunchError(f"cannot listen on {path}: {error.strerror}; it needs a writable directory") from None
    return listener


if __name__ == "__main__":
    main()
