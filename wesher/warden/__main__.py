"""The helper's entry point, `python -m privhelper`.

It picks up the file descriptors that the launcher has opened, enters the sandbox, and serves agents until it is time to
exit. Then it either takes everything down or leaves it running for the next helper. Any error is logged and results in
exit status 1.
"""

import os
import socket
import time
import traceback
from contextlib import suppress
from typing import Final, NoReturn

from privhelper.hosts import HostsFile, make_banner
from privhelper.netlink import Netlink
from privhelper.sandbox import NET_ADMIN, NoSandbox, drop_privileges
from privhelper.wireguard import Device, KernelDevice, UserspaceDevice
from wesher.warden import owner
from wesher.warden.configuration import CONFIGURATION_FD, Configuration
from wesher.warden.host_networks import Host
from wesher.warden.lifetime import Lifetime, TunnelsLost
from wesher.warden.log import Log
from wesher.warden.mesh import Mesh, try_all
from wesher.warden.names import Names
from wesher.warden.protocol import Violation
from wesher.warden.record import BLOCKED_LINE_BYTES, NAMES_LINE_BYTES, Record, RevokedKeys
from wesher.warden.routes import Routes
from wesher.warden.schedule import CHECK_INTERVAL_S
from wesher.warden.server import Server, catch_signals
from wesher.warden.service_manager import ServiceManager

CHILDREN_TIMEOUT_S: Final = 1.0
"""How long the helper waits for the agent and wireguard-go to exit, and then again for the log process."""

RESTART_STATUS: Final = 75
"""The exit status that makes systemd start the next helper at once, without waiting for an agent to connect. A handover
needs it in two cases:

    - We have started the handover ourselves, because the hosts file or resolv.conf was replaced. A hostile agent could
      otherwise keep the tunnels unchecked by not connecting.
    - There are access rules. An inactive unit would lose its stored socket, and before Linux 6.9 the rules with it.
"""


def main() -> NoReturn:
    """Run the helper, wait for its child processes, and exit."""
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        config = Configuration.from_json(file.read())
    log = config.log

    status = 1
    try:
        server = _build_server(config)
        _enter_sandbox(config)
        status = _serve(server)
    except NoSandbox as error:
        log.error(str(error))
    except Exception:
        log.error(f"stopping: {traceback.format_exc()}")

    # The launcher has become this process by exec, so any processes that it started are our children. A service manager
    # kills them as soon as we exit, so give them time to finish.
    child_count = config.children  # counts the agent and wireguard-go, but not the log process
    if child_count > 0:
        _wait_for_children(child_count, log)
        os.close(2)  # stderr leads to the log process, which exits when its last writer is gone
        _wait_for_children(1, log)  # the log process
    os._exit(status)  # not sys.exit: exit handlers could delay the exit or change the status


def _build_server(config: Configuration) -> Server:
    """Build the server from the inherited file descriptors and catch its signals, but send and receive nothing."""
    fds = config.descriptors
    if config.pinned.owners:
        owner.load_library()  # for checking signatures; the sandbox allows no imports later

    reloader = None
    if "rules" in fds:
        from wesher.warden.reload import Reloader  # noqa: PLC0415 - other helpers don't need it

        reloader = Reloader(fds["rules"], fds["receipt"], config.log)

    # Only a helper that listens for agents keeps the tunnels up for a while (`linger`) after one has disconnected.
    linger = config.linger if "listener" in fds else None
    return Server(
        mesh=_build_mesh(config),
        lifetime=Lifetime(time.monotonic(), linger, has_successor=config.has_successor),
        manager=ServiceManager(os.environ),
        signals=catch_signals(),
        log=config.log,
        agent=_wrap_socket(fds.get("agent")),
        listener=_wrap_socket(fds.get("listener")),
        agent_uid=config.agent_uid,
        hosts_watch=fds.get("hosts watch"),
        removals=fds.get("removals"),
        resolv_conf_watch=fds.get("resolv.conf watch"),
        reloader=reloader,
    )


def _wrap_socket(fd: int | None) -> socket.socket | None:
    return None if fd is None else socket.socket(fileno=fd)


def _build_mesh(config: Configuration) -> Mesh:
    """Build the mesh from the inherited file descriptors, and from what the previous helper has left."""
    pinned = config.pinned
    fds = config.descriptors
    now = time.monotonic()
    routing = Netlink(socket.socket(fileno=fds["routing"]))

    hosts = None
    if "hosts" in fds:
        hosts = HostsFile(fds["hosts"], pinned.hosts_file, make_banner(pinned.interface), config.host_name)

    access = None
    if pinned.allow:
        from privhelper.access import AccessSets  # noqa: PLC0415 - other helpers don't need it

        netfilter = Netlink(socket.socket(fileno=fds["netfilter"]))
        access = AccessSets(netfilter, config.access_table, config.access_sets)

    # Without root, one user may run both of us, and their other programs must not share the agent's exemptions.
    agent_uid = None if config.agent_uid == os.getuid() else config.agent_uid

    return Mesh(
        pinned=pinned,
        public_key=config.public_key,
        greeting=config.greeting,
        clock=time.monotonic,
        host=Host(
            routing,
            socket.socket(fileno=fds["changes"]),
            pinned,
            config.link,
            config.resolvers,
            fds.get("resolv.conf"),
            config.dhcp_links,
        ),
        routes=Routes(
            routing, pinned, config.link, config.link_address, keeps_link=config.keeps_link, agent_uid=agent_uid
        ),
        device=_build_device(config),
        access=access,
        names=Names(pinned, hosts, Record(fds.get("names"), NAMES_LINE_BYTES, config.log.warning)),
        revoked=RevokedKeys(config.revoked, fds.get("revoked")),
        record=Record(fds.get("blocked"), BLOCKED_LINE_BYTES, config.log.warning),
        blocked=dict.fromkeys(config.blocked, now),  # each address counts as if it had lost its tunnel just now
        # The previous helper's peers are dropped at `confirm_by`, unless an agent has set them again. That leaves an
        # agent `linger` to connect, and CHECK_INTERVAL_S more to set them.
        unconfirmed=config.inherited,
        inherited_ips=config.inherited_ips,
        confirm_by=now + config.linger + CHECK_INTERVAL_S,
    )


def _build_device(config: Configuration) -> Device:
    connection = socket.socket(fileno=config.descriptors["wireguard"])
    if config.family == 0:  # wireguard-go has no generic netlink family
        return UserspaceDevice(connection, config.pinned)
    return KernelDevice(Netlink(connection), config.family, config.link, config.pinned, config.public_key)


def _enter_sandbox(config: Configuration) -> None:
    """Keep only CAP_NET_ADMIN, restrict files and system calls, and warn about missing layers. Raises NoSandbox."""
    drop_privileges([NET_ADMIN])
    files_warning = config.sandbox.restrict_files()
    calls_warning = config.sandbox.restrict_calls()
    for warning in (config.remark, files_warning, calls_warning):
        if warning:
            config.log.warning(warning)


def _serve(server: Server) -> int:
    """Serve agents, then take everything down or leave it for the next helper. Return the exit status."""
    run_status = 1  # unless `run` returns normally
    hands_over = False  # whether the tunnels stay up for the next helper
    try:
        server.run()
    except Violation as violation:
        reason = f"stopping after a protocol violation: {violation}"
    except TunnelsLost as error:
        reason = f"stopping: {error}"
    else:
        reason = server.lifetime.reason
        run_status = server.lifetime.status
        hands_over = server.lifetime.hands_over
    finally:  # clean up even after an unexpected error, and before anything is logged
        cleanup_error = _clean_up(server.mesh, server.lifetime, hands_over=hands_over)

    has_failed = bool(cleanup_error) or run_status != 0
    _log_exit(server.log, reason, cleanup_error, is_error=has_failed)

    if hands_over and _needs_successor_at_once(server):
        exit_status = RESTART_STATUS
    elif cleanup_error:
        exit_status = 1
    else:
        exit_status = run_status

    if server.agent is not None:
        server.agent.close()  # now rather than at our exit, so that the agent notices and has time to exit by itself
    return exit_status


def _needs_successor_at_once(server: Server) -> bool:
    """Return whether the next helper must start without waiting for an agent. RESTART_STATUS explains both cases."""
    has_access_rules = server.mesh.access is not None
    return server.is_hosts_file_replaced or server.mesh.host.has_lost_resolvers or has_access_rules


def _log_exit(log: Log, reason: str, cleanup_error: str | None, *, is_error: bool) -> None:
    """Log the `reason` for the exit and the `cleanup_error`, either of which may be empty."""
    if reason and is_error:
        log.error(reason)
    elif reason:
        log.warning(reason)
    if cleanup_error:
        log.error(f"cannot remove everything: {cleanup_error}")


def _clean_up(mesh: Mesh, lifetime: Lifetime, *, hands_over: bool) -> str | None:
    """Clean up before the exit. Return the text of the first OSError, or None if there was none."""
    try:
        if hands_over:  # the tunnels stay up for the next helper
            mesh.save()
        elif lifetime.is_stopping:  # we were told to stop or restart, so some names may go too
            try_all(mesh.take_down, lambda: mesh.close_hosts_file(is_blocked_at_boot=lifetime.has_successor))
        else:  # after an error or the agent's exit, the tunnels go, but the names stay
            mesh.take_down()
    except OSError as error:
        return error.strerror
    return None


def _wait_for_children(count: int, log: Log) -> None:
    """Wait up to CHILDREN_TIMEOUT_S for `count` children to exit by themselves, and log any killed by a signal."""
    deadline = time.monotonic() + CHILDREN_TIMEOUT_S
    with suppress(ChildProcessError):  # none is left
        while count and time.monotonic() < deadline:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid:
                count -= 1
                if os.WIFSIGNALED(status):
                    log.warning(f"process {pid} was killed by signal {os.WTERMSIG(status)}")
            time.sleep(0.01)


main()
