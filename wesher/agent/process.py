"""The agent's process, `python -I -m wesher.agent`, which the launcher starts without privileges.

It opens everything it needs, enters its sandbox, and only then reads anything from the helper. It has two threads: the
event loop, and one worker for the resolver and the disk.

file descriptors   0 /dev/null; 1 and 2 the log; 3 the connection to the helper; 4 the configuration, which is read and
                   closed; 5 and 6 gossip's bound UDP and TCP sockets; then the socket of `--metrics`, if any; then
                   those of the prepared sandbox
exit status        0 after leaving or detaching; 1 after an error; 2 if the options contradict the helper's
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import resource
import socket
import stat
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

from privhelper.sandbox import NoSandbox, Sandbox, drop_privileges
from wesher.agent.address.advertised import AddressGone, with_advertised_address
from wesher.agent.agent import Agent
from wesher.agent.api.public import PublicFile
from wesher.agent.api.server import ControlServer, QueryHandler
from wesher.agent.discovery.join import is_host_name
from wesher.agent.helper.client import HelperClient, HelperGone
from wesher.agent.helper.session import HelperSession, SessionError, open_session
from wesher.agent.signals import Signals
from wesher.agent.state import prepare_state
from wesher.common.config.agent import CONFIG_FD, FIRST_SOCKET_FD, HELPER_FD, AgentConfig
from wesher.common.host.addresses import InterfaceReader, read_interface_index
from wesher.common.host.release import is_in_container
from wesher.common.output import log as logs
from wesher.common.output import messages
from wesher.common.state.file import StartError, StateFile, read_state
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedState
from wesher.common.wire.keyring import Keyring
from wesher.common.wording.advice import update_setup
from wesher.warden.owner import load_library
from wesher.warden.service_manager import ServiceManager

COLLECTION_INTERVAL_S: Final = 300.0  # a full garbage collection takes tens of milliseconds

log = logging.getLogger("agent")


class _Sockets(NamedTuple):
    """The network sockets that the launcher has bound. `relay_udp` is `udp` unless the relay has its own."""

    udp: socket.socket
    tcp: socket.socket
    relay_udp: socket.socket
    metrics_listeners: list[socket.socket]


def main() -> NoReturn:
    config = _read_config()
    update_setup(interface=config.interface, is_container=is_in_container())
    logs.configure(config.log_level, config.log_format)
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # its warnings are about errors that the agent handles
    asyncio.run(_run_and_exit(config))
    raise AssertionError("unreachable")


def _read_config() -> AgentConfig:
    with os.fdopen(CONFIG_FD, "rb") as file:
        return AgentConfig.from_json(file.read())


async def _run_and_exit(config: AgentConfig) -> NoReturn:
    """Run the agent, report any error, and exit from inside the loop, as asyncio.run's shutdown needs a new thread."""
    status = 1
    try:
        await _run(config)
        status = 0
    except (StartError, NoSandbox, SessionError) as error:
        messages.error(str(error))
        if isinstance(error, SessionError) and error.is_usage_error:
            status = 2
    except (HelperGone, AddressGone) as error:
        log.error("stopping: %s", error)
    except Exception:
        log.exception("stopping")

    with suppress(OSError):
        sys.stderr.flush()
    os._exit(status)


async def _run(config: AgentConfig) -> None:
    """Open everything, enter the sandbox, and then run the agent."""
    connection = socket.socket(fileno=HELPER_FD)
    service_manager = ServiceManager(os.environ)
    for name in ServiceManager.VARIABLES:
        os.environ.pop(name, None)
    sockets = _adopt_sockets(config.socket_count)

    control = ControlServer(f"{config.runtime_dir}/{config.interface}.sock", {})
    try:
        listener = control.listen()
    except OSError as error:
        raise StartError(f"cannot create the control socket in {config.runtime_dir}: {error.strerror}") from None
    public_file = PublicFile(f"{config.runtime_dir}/{config.interface}.public")
    public_file.create()
    interfaces = InterfaceReader(config.guest_interfaces, config.interface)
    signals = Signals()

    try:
        for remark in enter_sandbox(config):
            log.warning("%s", remark)
        helper = HelperClient(connection, signals.on_helper_event)
        await control.start(listener)

        agent = await _create_agent(config, helper, signals, service_manager, sockets, interfaces)
        if agent is None:
            return

        routes = agent.api.get_routes()
        control.add_handlers(routes, agent.api.get_commands())
        public_file.start(agent.api.get_public_view)
        for metrics_listener in sockets.metrics_listeners:
            await _start_metrics_server(agent, metrics_listener, routes["/metrics"])

        schedule_garbage_collection()
        await agent.run()
    finally:
        await control.finish_commands()
        control.stop()
        public_file.remove()


def _adopt_sockets(count: int) -> _Sockets:
    """Return the `count` sockets that this process has inherited. Gossip's two come first."""
    udp, tcp, *optional_sockets = (socket.socket(fileno=FIRST_SOCKET_FD + i) for i in range(count))
    udp.setblocking(False)  # noqa: FBT003 - it takes no keywords
    metrics_listeners = [sock for sock in optional_sockets if sock.type == socket.SOCK_STREAM]
    relay_udp = next((sock for sock in optional_sockets if sock.type == socket.SOCK_DGRAM), udp)
    relay_udp.setblocking(False)  # noqa: FBT003 - it takes no keywords
    return _Sockets(udp, tcp, relay_udp, metrics_listeners)


async def _create_agent(
    config: AgentConfig,
    helper: HelperClient,
    signals: Signals,
    service_manager: ServiceManager,
    sockets: _Sockets,
    interfaces: InterfaceReader,
) -> Agent | None:
    """Read the state, choose the address to advertise, open the session with the helper, and build the agent.

    Return None if a signal stops this process first. Raise StartError or SessionError if the agent can't start.
    """
    file = StateFile(config.state_file)
    saved = read_state(config, file)
    if config.no_address_error:
        # The network hasn't come up, so the agent can't run. Opening the session still sets the overlay address.
        await _open_session_unless_stopped(config, saved, helper, signals)
        raise StartError(config.no_address_error)

    config = await with_advertised_address(config, interfaces, saved)
    session = await _open_session_unless_stopped(config, saved, helper, signals)
    if session is None:
        return None
    _check_same_network(session.pinned.interface)

    state = prepare_state(config, file, saved)
    gossip_sockets = (sockets.udp, sockets.tcp)
    agent = Agent(config, file, state, helper, session, signals, service_manager, gossip_sockets, interfaces)
    agent.core.gossip.relay_udp = sockets.relay_udp
    return agent


async def _start_metrics_server(agent: Agent, listener: socket.socket, get_metrics: QueryHandler) -> None:
    """Serve /metrics and /targets on a socket of `--metrics`.

    It gets a server of its own, so that strangers can't use up the control socket's connections.
    """
    port = listener.getsockname()[1]
    server = ControlServer("", {"/metrics": get_metrics, "/targets": partial(agent.api.get_metrics_targets, port)})
    served_net = None
    if agent.core.config.has_metrics_for_overlay:
        served_net = agent.core.local_node.session.pinned.overlay_net
    await server.start(listener, served_net)


def _check_same_network(interface: str) -> None:
    """Raise StartError unless the helper's `interface` is in this process's network namespace."""
    try:
        read_interface_index(interface)
    except OSError:
        raise StartError(
            f"the helper's interface {interface} is not in the agent's network namespace; restart both in the same one"
        ) from None


async def _open_session_unless_stopped(
    config: AgentConfig, saved: SavedState, helper: HelperClient, signals: Signals
) -> HelperSession | None:
    """Open the session with the helper, or return None if a stop signal cuts the wait short.

    The signal only has that effect if the helper will outlive this agent. If both are stopping, this function goes on
    waiting for the session.
    """
    opening = asyncio.create_task(open_session(config, saved, helper))
    stopping = asyncio.create_task(signals.stop_requested.wait())
    await asyncio.wait((opening, stopping), return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()

    is_stopped_early = not opening.done()
    will_helper_outlive_us = config.has_separate_helper and not signals.helper_stopping.is_set()
    if is_stopped_early and will_helper_outlive_us:
        opening.cancel()
        return None
    return await opening


def schedule_garbage_collection(interval_s: float = COLLECTION_INTERVAL_S) -> None:
    """Run a full collection at every interval, for as long as the loop runs.

    CPython waits until its long-lived objects have grown by a quarter. Until then, closed connections (asyncio's
    transports are reference cycles) and the interpreter's free lists hold on to megabytes.
    """
    loop = asyncio.get_running_loop()
    loop.call_later(interval_s, gc.collect)
    loop.call_later(interval_s, schedule_garbage_collection, interval_s)


def enter_sandbox(config: AgentConfig) -> list[str]:
    """Drop privileges, enter the sandbox, and return warnings for the log. Raise NoSandbox or OSError on failure.

    Since the sandbox forbids new threads, the running loop gets a single worker thread for all its blocking calls.
    """
    sandbox = Sandbox(**config.prepared_sandbox)
    _warm_up()
    if config.has_owner:
        import wesher.agent.swim.door  # noqa: PLC0415 - the sandbox allows no imports

        load_library()
    if any(is_host_name(contact.host) for contact in config.join):
        import wesher.common.dns.contacts  # noqa: F401, PLC0415

    drop_privileges()
    remarks = [config.sandbox_remark, sandbox.restrict_files()]

    worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="worker")
    # Start the thread now: after Landlock, which it inherits, and before new threads are forbidden.
    worker.submit(int).result()  # `int` is just a job that does nothing
    asyncio.get_running_loop().set_default_executor(worker)

    if sandbox.program is not None:  # there is a seccomp filter to install
        resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))  # no new processes or threads
        _limit_file_size()
    remarks.append(sandbox.restrict_calls())
    return [remark for remark in remarks if remark is not None]


def _limit_file_size() -> None:
    """Limit the size of files, so that an attacker can't fill /run through the public file. Do nothing if the log is a
    file, because the limit would cut that off too."""
    if not any(stat.S_ISREG(os.fstat(fd).st_mode) for fd in (1, 2)):
        with suppress(ValueError):  # the limit is lower already
            resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_STATE_FILE_BYTES, MAX_STATE_FILE_BYTES))


def _warm_up() -> None:
    """Call the functions that load code or files on first use, while that is still allowed."""
    with suppress(OSError):  # without a hosts file, the name may be unknown
        socket.getaddrinfo("localhost", None)  # loads NSS and Python's IDNA codec
    "é".encode("idna")
    Keyring([bytes(16)]).encrypt(b"", b"", bytes(12))  # loads OpenSSL
