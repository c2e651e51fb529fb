"""The helper's process, `python -m privhelper`: take over from the launcher, enter the sandbox, serve agents, take
everything down. Any error is logged, and the exit status is then 1.
"""

import logging
import os
import socket
import time
from contextlib import suppress
from typing import Final, NoReturn

from privhelper import log as logs
from privhelper.blocked_record import BlockedRecord
from privhelper.configuration import CONFIGURATION_FD, Configuration
from privhelper.host_networks import Changes
from privhelper.hosts import HostsFile
from privhelper.link import Link
from privhelper.netlink import Netlink
from privhelper.protocol import Violation
from privhelper.sandbox import NET_ADMIN, NoSandbox, give_up
from privhelper.server import Server, catch_signals
from privhelper.service_manager import ServiceManager
from privhelper.tunnels import Lost, Tunnels
from privhelper.wireguard_kernel import KernelDevice
from privhelper.wireguard_userspace import UserspaceDevice

CHILDREN_WITHIN: Final = 1.0
"""Seconds. The helper waits so long for agent and wireguard-go to end, and then as long again for the log process."""

log = logging.getLogger("helper")


def main() -> NoReturn:
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        start = Configuration.from_json(file.read())
    logs.configure(start.log_level, start.log_format, among_others=start.children > 0)
    status = 1
    try:
        server = _build(start)
        give_up([NET_ADMIN])
        for remark in filter(None, (start.remark, start.sandbox.restrict_files(), start.sandbox.restrict_calls())):
            log.warning("%s", remark)
        status = _serve(server)
    except NoSandbox as error:
        log.error("%s", error)
    except Exception:
        log.exception("stopping")
    if start.children:
        _await(start.children)
        os.close(2)  # the log process ends with its last writer
        _await(1)  # when the main process ends, a service manager kills the others at once
    os._exit(status)  # not sys.exit: exit handlers could delay the end or change the status


def _build(start: Configuration) -> Server:
    """Make the server and all its parts from open descriptors. Nothing is sent and nothing is read."""
    pinned, key = start.pinned, start.public_key
    if pinned.owners:
        import privhelper.signatures  # noqa: F401, PLC0415 - the sandbox allows no import
    hosts, store = start.descriptors.pop("hosts", None), start.descriptors.pop("revoked", -1)
    record = BlockedRecord(start.descriptors.pop("blocked")) if "blocked" in start.descriptors else None
    sockets = {name: socket.socket(fileno=number) for name, number in start.descriptors.items()}
    routing = Netlink(sockets["routing"])
    changes = Changes(sockets["changes"], routing, pinned.overlay_net, start.link)
    link = Link(routing, pinned, start.link, changes, start.resolvers, keep=start.keeps_link)
    process = None if start.family else UserspaceDevice(sockets["wireguard"], pinned)
    device = process or KernelDevice(Netlink(sockets["wireguard"]), start.family, start.link, pinned, key)
    file = None if hosts is None else HostsFile(hosts, pinned, alone=start.is_alone, host_name=start.host_name)
    tunnels = Tunnels(pinned, key, device, link, file, time.monotonic, start.revoked, lambda new: os.write(store, new))
    manager, agent, listener = ServiceManager(os.environ), sockets.get("agent"), sockets.get("listener")
    rules = start.agent_uid, start.linger, start.has_next
    return Server(tunnels, manager, catch_signals(), changes, process, agent, listener, *rules, record=record)


def _serve(server: Server) -> int:
    """Serve agents. Then take everything down, or leave it for the next helper. Return the exit status."""
    tunnels, status, hands_over = server.tunnels, 1, False
    try:
        server.run()
        reason, status, hands_over = server.lifetime.reason, server.lifetime.status, server.lifetime.hands_over
    except (Violation, Lost) as fault:
        is_lost = isinstance(fault, Lost)
        reason = f"stopping: {fault}" if is_lost else f"stopping after a protocol violation: {fault}"
    finally:  # the reason is logged only after everything is down
        if not hands_over:
            tunnels.take_down(opens=server.lifetime.opens)
    failed = [f"cannot remove everything: {error.strerror}" for error in tunnels.failures]
    for line in filter(None, (reason, *failed)):
        log.log(logging.ERROR if status or failed else logging.WARNING, "%s", line)
    if server.agent is not None:
        server.agent.close()  # by this the agent learns that it must end, and it still has time for it
    return 1 if failed else status


def _await(children: int) -> None:
    """Wait up to CHILDREN_WITHIN seconds until this number of child processes has ended. They end by themselves."""
    deadline = time.monotonic() + CHILDREN_WITHIN
    with suppress(ChildProcessError):  # none is left
        while children and time.monotonic() < deadline:
            ended, status = os.waitpid(-1, os.WNOHANG)
            children -= ended > 0
            if ended and os.WIFSIGNALED(status):
                log.warning("process %d was ended by signal %d", ended, os.WTERMSIG(status))
            time.sleep(0.01)


main()
