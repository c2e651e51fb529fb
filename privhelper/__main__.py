"""The helper's entry point, `python -m privhelper`.

It picks up the file descriptors that the launcher has opened, enters the sandbox, and serves agents until it is time to
exit. Then it either takes everything down or leaves it running for the next helper. Any error is logged and results in
exit status 1.
"""

import logging
import os
import socket
import time
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from privhelper import log as logs
from privhelper.blocked_record import BlockedRecord
from privhelper.configuration import CONFIGURATION_FD, Configuration
from privhelper.host_networks import Changes
from privhelper.hosts import HostsFile
from privhelper.link import Link
from privhelper.netlink import Netlink
from privhelper.protocol import Violation
from privhelper.sandbox import NET_ADMIN, NoSandbox, drop_privileges
from privhelper.server import Server, catch_signals
from privhelper.service_manager import ServiceManager
from privhelper.tunnels import Tunnels, TunnelsLost
from privhelper.wireguard_kernel import KernelDevice
from privhelper.wireguard_userspace import UserspaceDevice

CHILDREN_TIMEOUT_S: Final = 1.0
"""How long the helper waits for the agent and wireguard-go to exit, and then again for the log process."""

RESTART_STATUS: Final = 75
"""The exit status after handing over access rules, which makes systemd start the next helper immediately. An inactive
unit would lose its stored socket, and before Linux 6.9 the rules with it.
"""

log = logging.getLogger("helper")


def main() -> NoReturn:
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        config = Configuration.from_json(file.read())
    logs.configure(config.log_level, config.log_format, among_others=config.children > 0)
    status = 1
    try:
        server = _build_server(config)
        _enter_sandbox(config)
        status = _serve(server)
    except NoSandbox as error:
        log.error("%s", error)
    except Exception:
        log.exception("stopping")
    if config.children:
        _wait_for_children(config.children)
        os.close(2)  # the log process exits when its last writer is gone
        _wait_for_children(1)  # a service manager kills what is left as soon as the main process exits
    os._exit(status)  # not sys.exit: exit handlers could delay the exit or change the status


def _build_server(config: Configuration) -> Server:
    """Build the server from the inherited file descriptors and catch its signals, but send and receive nothing."""
    pinned = config.pinned
    fds = config.descriptors
    if pinned.owners:
        import privhelper.signatures  # noqa: F401, PLC0415 - the sandbox allows no imports later

    routing = Netlink(socket.socket(fileno=fds["routing"]))
    changes = Changes(socket.socket(fileno=fds["changes"]), routing, pinned.overlay_net, config.link)
    link = Link(routing, pinned, config.link, changes, config.resolvers, keep=config.keeps_link)
    device = _build_device(config)
    hosts = None
    if "hosts" in fds:
        hosts = HostsFile(fds["hosts"], pinned, alone=config.is_alone, host_name=config.host_name)
    record = BlockedRecord(fds["blocked"]) if "blocked" in fds else None
    access = None
    if pinned.allow:
        from privhelper.access import AccessSets  # noqa: PLC0415 - other helpers don't need it

        access = AccessSets(Netlink(socket.socket(fileno=fds["netfilter"])), pinned)
    tunnels = Tunnels(
        pinned=pinned,
        public_key=config.public_key,
        device=device,
        link=link,
        hosts=hosts,
        clock=time.monotonic,
        append_revoked=partial(os.write, fds.get("revoked", -1)),  # without an owner, there is no file and no REVOKE
        revoked=config.revoked,
        private_gossip_key=config.private_gossip_key,
        transient=set() if record is None else set(record.transient),
        access=access,
    )
    return Server(
        tunnels=tunnels,
        manager=ServiceManager(os.environ),
        signals=catch_signals(),
        changes=changes,
        wireguard=device if isinstance(device, UserspaceDevice) else None,
        agent=socket.socket(fileno=fds["agent"]) if "agent" in fds else None,
        listener=socket.socket(fileno=fds["listener"]) if "listener" in fds else None,
        agent_uid=config.agent_uid,
        linger=config.linger,
        has_successor=config.has_successor,
        record=record,
    )


def _build_device(config: Configuration) -> KernelDevice | UserspaceDevice:
    connection = socket.socket(fileno=config.descriptors["wireguard"])
    if config.family == 0:
        return UserspaceDevice(connection, config.pinned)
    return KernelDevice(Netlink(connection), config.family, config.link, config.pinned, config.public_key)


def _enter_sandbox(config: Configuration) -> None:
    """Keep only CAP_NET_ADMIN, restrict files and system calls, and warn about missing layers. Raises NoSandbox."""
    drop_privileges([NET_ADMIN])
    files_warning = config.sandbox.restrict_files()
    calls_warning = config.sandbox.restrict_calls()
    for warning in (config.remark, files_warning, calls_warning):
        if warning:
            log.warning("%s", warning)


def _serve(server: Server) -> int:
    """Serve agents, then take everything down or leave it for the next helper. Return the exit status."""
    status = 1
    hands_over = False
    try:
        server.run()
    except Violation as violation:
        reason = f"stopping after a protocol violation: {violation}"
    except TunnelsLost as error:
        reason = f"stopping: {error}"
    else:
        reason = server.lifetime.reason
        status = server.lifetime.status
        hands_over = server.lifetime.hands_over
    finally:  # whatever has happened, and before anything is logged
        if not hands_over:
            server.tunnels.take_down(unblock=server.lifetime.unblocks)

    if server.tunnels.failures:
        status = 1
    if reason:
        log.log(logging.ERROR if status else logging.WARNING, "%s", reason)
    for failure in server.tunnels.failures:
        log.error("cannot remove everything: %s", failure.strerror)
    if hands_over and server.tunnels.access is not None:
        status = RESTART_STATUS
    if server.agent is not None:
        server.agent.close()  # tells the agent to exit, while it still has time to
    return status


def _wait_for_children(count: int) -> None:
    """Wait up to CHILDREN_TIMEOUT_S for `count` children to exit by themselves, and log any killed by a signal."""
    deadline = time.monotonic() + CHILDREN_TIMEOUT_S
    with suppress(ChildProcessError):  # none is left
        while count and time.monotonic() < deadline:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid:
                count -= 1
                if os.WIFSIGNALED(status):
                    log.warning("process %d was killed by signal %d", pid, os.WTERMSIG(status))
            time.sleep(0.01)


main()
