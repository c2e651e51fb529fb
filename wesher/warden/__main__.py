"""The warden's entry point, `python -m wesher.warden`.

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

from privhelper.hosts import make_banner
from privhelper.netlink import Netlink
from privhelper.sandbox import NoSandbox, drop_privileges
from wesher.warden import owner
from wesher.warden.configuration import CONFIGURATION_FD, Configuration
from wesher.warden.helper_client import AccessSets, Device, Helper, HelperGone, RemoteHostsFile, RemoteRouting
from wesher.warden.host_networks import Host
from wesher.warden.hosts import ManagedHosts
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
"""How long we wait for the agent and wireguard-go to exit, then for the helper, and then for the log process."""

RESTART_STATUS: Final = 75
"""The exit status that makes systemd start the next helper at once, without waiting for an agent to connect. A handover
needs it in two cases:

    - We have started the handover ourselves, because the hosts file or resolv.conf was replaced. A hostile agent could
      otherwise keep the tunnels unchecked by not connecting.
    - There are access rules. An inactive unit would lose its stored socket, and before Linux 6.9 the rules with it.
"""


def main() -> NoReturn:
    """Run the warden, wait for its child processes, and exit."""
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        config = Configuration.from_json(file.read())
    log = config.log
    helper = Helper(socket.socket(fileno=config.descriptors["helper"]))

    status = 1
    try:
        server = _build_server(config, helper)
        _enter_sandbox(config, helper)
        status = _serve(server)
    except NoSandbox as error:
        log.error(str(error))
    except HelperGone:  # nothing can be undone without it, so all stays as it is, as if we had been killed
        log.error(_describe_helpers_exit(config))
    except Exception:
        log.error(f"stopping: {traceback.format_exc()}")

    # The launcher has become this process by exec, so any processes that it started are our children. A service manager
    # kills them as soon as we exit, so give them time to finish.
    _wait_for_children(config.children, log)  # the agent and wireguard-go
    helper.socket.close()  # the next launcher must not find the helper still owning the nftables tables
    _wait_for_children(1, log, config.helper_pid)
    if config.children > 0:
        os.close(2)  # stderr leads to the log process, which exits when its last writer is gone
        _wait_for_children(1, log)
    os._exit(status)  # not sys.exit: exit handlers could delay the exit or change the status


def _describe_helpers_exit(config: Configuration) -> str:
    """Reap the helper, which has closed its socket, and return the line for the log."""
    _, status = os.waitpid(config.helper_pid, 0)
    last_words = os.read(config.descriptors["helper's errors"], 1 << 16).decode(errors="replace")
    if last_words:
        return f"stopping, because the privileged process has failed: {last_words}"
    if os.WIFSIGNALED(status):
        return f"stopping, because the privileged process was killed by signal {os.WTERMSIG(status)}"
    return "stopping, because the privileged process has exited"


def _build_server(config: Configuration, helper: Helper) -> Server:
    """Build the server from the inherited file descriptors and catch its signals, but send and receive nothing."""
    fds = config.descriptors
    if config.pinned.owners:
        owner.load_library()  # for checking signatures; the sandbox allows no imports later

    reloader = None
    if "rules" in fds:
        from wesher.warden.reload import Reloader  # noqa: PLC0415 - other nodes don't need it

        reloader = Reloader(fds["rules"], fds["receipt"], config.log)

    # Only a helper that listens for agents keeps the tunnels up for a while (`linger`) after one has disconnected.
    linger = config.linger if "listener" in fds else None
    lifeline = _wrap_socket(fds.get("wireguard-go lifeline"))
    return Server(
        mesh=_build_mesh(config, helper, lifeline),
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
        helper=helper,
        wireguard_go_lifeline=lifeline,
    )


def _wrap_socket(fd: int | None) -> socket.socket | None:
    return None if fd is None else socket.socket(fileno=fd)


def _build_mesh(config: Configuration, helper: Helper, wireguard_go_lifeline: socket.socket | None) -> Mesh:
    """Build the mesh from the inherited file descriptors, and from what the previous helper has left."""
    pinned = config.pinned
    fds = config.descriptors
    now = time.monotonic()
    netlink = Netlink(socket.socket(fileno=fds["routing"]))

    hosts = None
    if config.hosts_identity is not None:
        banner = make_banner(pinned.interface)
        hosts = ManagedHosts(
            RemoteHostsFile(helper), pinned.hosts_file, config.hosts_identity, banner, config.host_name
        )

    # Without root, one user may run both of us, and their other programs must not share the agent's exemptions.
    agent_uid = None if config.agent_uid == os.getuid() else config.agent_uid

    return Mesh(
        pinned=pinned,
        public_key=config.public_key,
        greeting=config.greeting,
        clock=time.monotonic,
        host=Host(
            netlink,
            socket.socket(fileno=fds["changes"]),
            config.helper_port,
            pinned,
            config.link,
            config.resolvers,
            fds.get("resolv.conf"),
            config.dhcp_links,
        ),
        routes=Routes(
            netlink,
            pinned,
            config.link,
            config.link_address,
            keeps_link=config.keeps_link,
            agent_uid=agent_uid,
            routing=RemoteRouting(helper),
        ),
        device=Device(helper, pinned.wireguard_port, wireguard_go_lifeline),
        access=AccessSets(helper, config.access_sets) if pinned.allow else None,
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


def _enter_sandbox(config: Configuration, helper: Helper) -> None:
    """Rule out any capability, restrict files and system calls, and wait until the helper has entered its sandbox too.
    Warn once about each missing layer. Raises NoSandbox or HelperGone."""
    drop_privileges()  # the launcher has left us none, but in a container, uid 0 gets them back at exec
    own_warnings = [config.remark, config.sandbox.restrict_files(), config.sandbox.restrict_calls()]
    for warning in dict.fromkeys([*own_warnings, *helper.wait_until_ready()]):
        if warning:
            config.log.warning(warning)


def _serve(server: Server) -> int:
    """Serve agents, then take everything down or leave it for the next helper. Return the exit status. Raises
    HelperGone."""
    run_status = 1  # unless `run` returns normally
    hands_over = False  # whether the tunnels stay up for the next helper
    try:
        server.run()
    except Violation as violation:
        reason = f"stopping after a protocol violation: {violation}"
    except TunnelsLost as error:
        reason = f"stopping: {error}"
    except HelperGone:
        raise
    except Exception:
        reason = f"stopping: {traceback.format_exc()}"
    else:
        reason = server.lifetime.reason
        run_status = server.lifetime.status
        hands_over = server.lifetime.hands_over

    try:
        cleanup_error = _clean_up(server.mesh, server.lifetime, hands_over=hands_over)  # before anything is logged
    except Exception:
        _log_exit(server.log, reason, None, is_error=run_status != 0)
        raise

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


def _wait_for_children(count: int, log: Log, wanted_pid: int = -1) -> None:
    """Wait up to CHILDREN_TIMEOUT_S for `count` children to exit by themselves, and log any killed by a signal. With
    `wanted_pid`, only that child counts."""
    deadline = time.monotonic() + CHILDREN_TIMEOUT_S
    with suppress(ChildProcessError):  # none is left
        while count and time.monotonic() < deadline:
            pid, status = os.waitpid(wanted_pid, os.WNOHANG)
            if pid:
                count -= 1
                if os.WIFSIGNALED(status):
                    log.warning(f"process {pid} was killed by signal {os.WTERMSIG(status)}")
            else:
                time.sleep(0.002)


main()
