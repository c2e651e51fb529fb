"""Start wesher's processes. The launcher runs as root, prepares everything, and finally execs the warden.

    process         user          file descriptors from 3 up
    log process     helper's      what it merely holds open: a pipe (`kill_when_pipe_closes`)
    wireguard-go    helper's      the TUN link and the UAPI listener; not started with the kernel's WireGuard
    agent           agent's       its connection to the warden, its configuration, its sockets, its sandbox
    helper          helper's      its configuration, which lists the rest
    warden          helper's      the same

The other processes are forked without a controlling terminal, so the warden becomes their parent. Each one execs,
which leaves nothing of the launcher's memory in it.

The agent's configuration holds the cluster key, so it is only ever passed in a memfd. Only the log process has the
operator's terminal or log file; the others get /dev/null and a pipe to the log process as their standard streams.

When agent, wireguard-go and helper are separate services (the split layout), each has a launcher of its own:
`launch_agent`, `launch_wireguard_go` and helper_service.py.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Final, NoReturn

from privhelper.bounds import Network
from privhelper.sandbox import NET_ADMIN, NoSandbox
from wesher.common.config.agent import HELPER_FD, AgentConfig
from wesher.common.config.guests import GuestAddress
from wesher.common.config.names import SplitDomain
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.host.release import is_in_container
from wesher.common.host.syscalls import make_memfd
from wesher.common.host.users import (
    SETUID,
    BadUsers,
    Credentials,
    act_as,
    has_capability,
    resolve_users,
    set_resource_limits,
)
from wesher.common.output import messages
from wesher.common.output.messages import fill_standard_descriptors
from wesher.launcher.directories import (
    check_installation_readable,
    hand_over_runtime,
    hand_over_state,
    open_hosts_file_or_warn,
)
from wesher.launcher.firewall.access_table import choose_table_flags
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import load_firewall
from wesher.launcher.helper import warden_start
from wesher.launcher.helper.warden_start import build_main_environment, exec_python_module
from wesher.launcher.identity.keys import open_node_keys
from wesher.launcher.log_process import start_log_process
from wesher.launcher.preflight import EXIT_TIMEOUT_S, Preflight, make_start_error
from wesher.launcher.sandbox.agent import add_sandbox_to_config, prepare_agent_sandbox
from wesher.launcher.sandbox.egress import Egress
from wesher.launcher.sandbox.prepare import (
    check_kernel_support,
)
from wesher.launcher.sockets import open_relay_socket, restore_sockets, store_sockets
from wesher.launcher.spawn import (
    LaunchError,
    block_signals,
    install_fds,
    kill_when_pipe_closes,
    open_dev_null,
    reopen_for_append,
    restore_default_sigint,
    spawn,
)
from wesher.launcher.wireguard import wireguard_go
from wesher.launcher.wireguard.backend import try_kernel_wireguard
from wesher.warden.options import Pinned
from wesher.warden.passed_fds import refuse_passed_fds
from wesher.warden.service_manager import ServiceManager

AGENT_MODULE: Final = "wesher.agent"

MAX_AGENT_OPEN_FDS: Final = 1024
"""Far more than the agent needs: 128 accepted streams, as many outgoing ones, and 64 requests."""

HELPER_START_TIMEOUT_S: Final = 30.0
"""How long the agent's container waits for the helper's. A pod starts the agent first, and if that exited instead, the
kubelet would double its pause before each restart."""

_POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class LaunchPlan:
    """Everything that a start needs, as decided in plan.py. `wireguard_mode` is the value of --wireguard.

    `open_sockets` takes the sockets of the agent's last run and returns those or new ones, gossip's first. It raises
    LaunchError.
    """

    pinned: Pinned
    wireguard_mode: str
    agent_user: Credentials
    helper_user: Credentials
    agent_config: AgentConfig
    open_sockets: Callable[[Sequence[socket.socket]], Sequence[socket.socket]]
    state_dir: str
    key_dir: str
    guests: tuple[GuestAddress, ...] = ()
    split_dns: tuple[SplitDomain, ...] = ()
    forward_from: tuple[Network, ...] = ()


def launch(plan: LaunchPlan) -> NoReturn:
    """Check this host, set up sockets, directories and the link, start the other processes, and exec the helper. Raises
    LaunchError."""
    config = plan.agent_config
    _reset_process_and_check_host(plan, (plan.agent_user, plan.helper_user))
    if plan.pinned.allow:
        # Called for its error alone: it refuses a kernel that is too old for --allow, before anything is created.
        choose_table_flags(has_store=False)

    sockets = _open_and_store_sockets(plan)
    in_kernel = _run_preflight(plan)
    _hand_over_directories(plan)
    hosts_fd = open_hosts_file_or_warn(plan.pinned)
    _update_recorded_name(plan)
    node_keys = open_node_keys(plan.pinned, plan.key_dir, plan.helper_user)

    kill_pipe_reader, kill_pipe_writer = os.pipe()
    log_fd = start_log_process(plan.helper_user, config.sandbox, kill_pipe_reader)

    block_signals()  # from here on, a signal must not kill us and leave the link behind
    try:
        agent_uid = None if plan.agent_user == plan.helper_user else plan.agent_user.uid
        routes = [route.network for route in config.routes]
        guard = Guard(plan.pinned, routes, plan.forward_from, plan.guests, agent_uid)
        firewall = load_firewall(guard, _choose_egress(plan), cluster_port=config.cluster_port)

        agents_end, helpers_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        refuse_passed_fds(helpers_end)
        # The agent goes first, because its imports take longest. It waits for the helper, and dies with this process.
        agent_pid = _start_agent(plan, agents_end.fileno(), log_fd, sockets)
        kill_when_pipe_closes(kill_pipe_reader, kill_pipe_writer, agent_pid)
        agents_end.close()

        child_pids = [agent_pid]
        uapi = None
        if not in_kernel:
            wireguard_go_pid, uapi = wireguard_go.start(
                plan.pinned.interface, plan.helper_user, config.log_level, log_fd, config.sandbox
            )
            child_pids.append(wireguard_go_pid)

        from wesher.launcher.wireguard import link_setup  # noqa: PLC0415 - while the other processes start

        link = link_setup.set_up_link(plan.pinned, uapi, node_keys.private_key, keep=False)
        warden_start.exec_helper(
            warden_start.HelperConfig(
                pinned=plan.pinned,
                user=plan.helper_user,
                link=link,
                node_keys=node_keys,
                key_dir=plan.key_dir,
                hosts_fd=hosts_fd,
                log_fd=log_fd,
                log_level=config.log_level,
                log_format=config.log_format,
                sandbox=config.sandbox,
                agent_connection=helpers_end,
                agent_uid=plan.agent_user.uid,
                child_pids=tuple(child_pids),
                kept_open_fds=(kill_pipe_writer,),
                cluster_port=str(config.cluster_port),
                guests=plan.guests,
                split_dns=plan.split_dns,
                port_contacts=[contact for contact in config.join if contact.port],
                guard=guard,
                firewall=firewall,
            )
        )
    except (OSError, NoSandbox) as error:
        raise make_start_error(error, plan.pinned.wireguard_port) from None


def launch_agent(plan: LaunchPlan, helper_socket: str) -> NoReturn:
    """Set up sockets and directories, and exec the agent for the helper at `helper_socket`. Raises LaunchError."""
    _reset_process_and_check_host(plan, (plan.agent_user,))
    sockets = _open_and_store_sockets(plan)

    deadline = time.monotonic()  # by default, don't wait for the helper
    if is_in_container():  # containers start in any order, so the helper may not be up yet
        deadline += HELPER_START_TIMEOUT_S
    # For now, only check that the socket exists, so that a wrong path is caught before anything is created.
    _await_helper(os.stat, helper_socket, deadline)

    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
    _hand_over_directories(plan)
    stdout, stderr = _open_agent_output(plan)
    environment = build_main_environment(stderr)
    install_fds([open_dev_null(), stdout, stderr, connection.detach(), *_prepare_agent_fds(plan, sockets)])

    plan.agent_user.assume()
    _limit_agent_resources(plan)

    # Connect now that we have the agent's uid, which the helper checks. `install_fds` moved the socket to HELPER_FD.
    connection = socket.socket(fileno=HELPER_FD)
    _await_helper(connection.connect, helper_socket, deadline)
    connection.detach()  # it stays open for the agent

    block_signals()
    exec_python_module(AGENT_MODULE, environment)


def launch_wireguard_go(interface: str, users: str, sandbox_mode: str) -> NoReturn:
    """Exec wireguard-go for a separate helper. `users` is the value of --user. Raises LaunchError."""
    _reset_process_state()
    if not has_capability(NET_ADMIN):
        raise LaunchError("wireguard-go needs CAP_NET_ADMIN to create its interface; start it as root")

    try:
        check_kernel_support(sandbox_mode)
        if has_capability(SETUID):
            _, user = resolve_users(users)  # the helper's
        else:
            user = Credentials(os.getuid(), os.getgid())
        if user.uid == 0:
            messages.warn("wireguard-go keeps uid 0; to let it change, add the capabilities SETGID, SETPCAP and SETUID")
        wireguard_go.exec_wireguard_go(interface, user, sandbox_mode)
    except (BadUsers, NoSandbox) as error:
        raise LaunchError(str(error)) from None


def _open_agent_output(plan: LaunchPlan) -> tuple[int, int]:
    """Return the agent's standard output and standard error. If either is a terminal, both go through a log process
    instead, and are non-blocking so that a paused terminal doesn't stall the agent."""
    if not (os.isatty(1) or os.isatty(2)):
        return os.dup(1), os.dup(2)
    output = start_log_process(plan.agent_user, plan.agent_config.sandbox)
    return reopen_for_append(output, os.O_NONBLOCK), reopen_for_append(output, os.O_NONBLOCK)


def _await_helper(attempt: Callable[[str], object], path: str, deadline: float) -> None:
    """Call `attempt` with the `path` of the helper's socket until it succeeds. Raises LaunchError at the `deadline`, or
    at once for an error that doesn't mean that the helper may just be starting."""
    while True:
        try:
            attempt(path)
        except OSError as error:
            may_be_starting = isinstance(error, FileNotFoundError | ConnectionRefusedError)
            if not may_be_starting or time.monotonic() >= deadline:
                raise LaunchError(
                    f"no helper answers on {path}: {error.strerror}; start wesher-privhelper, or correct the path"
                ) from None
            time.sleep(_POLL_INTERVAL_S)
        else:
            return


def _reset_process_state() -> None:
    """Reset SIGINT, the umask and the working directory, and fill closed standard streams with /dev/null."""
    restore_default_sigint()
    fill_standard_descriptors()
    os.umask(0o022)
    os.chdir("/")


def _reset_process_and_check_host(plan: LaunchPlan, users: Sequence[Credentials]) -> None:
    """Reset inherited state, then raise LaunchError if `users` can't run wesher or the kernel lacks the sandbox."""
    _reset_process_state()
    check_installation_readable(sys.executable, users)
    try:
        check_kernel_support(plan.agent_config.sandbox)
    except NoSandbox as error:
        raise LaunchError(str(error)) from None


def _run_preflight(plan: LaunchPlan) -> bool:
    """Check this host, delete a link left by an earlier run, and return whether the kernel's WireGuard will be used.
    Raises LaunchError."""
    with closing(Preflight(plan.pinned)) as preflight:
        warning = preflight.check_overlay()
        in_kernel = try_kernel_wireguard(plan.wireguard_mode)
        if preflight.has_stale_link(in_kernel=in_kernel):
            preflight.delete_stale_link()
        if not in_kernel:
            wireguard_go.find_program()
        preflight.check_port(EXIT_TIMEOUT_S)

    if warning is not None:
        messages.warn(warning)
    return in_kernel


def _update_recorded_name(plan: LaunchPlan) -> None:
    """In a mesh with an owner, update the name that is recorded with the node key (approved_name.py). If that leaves no
    name, `open_node_keys` records the pinned one."""
    pinned = plan.pinned
    if pinned.owners:
        from wesher.launcher.identity.approved_name import record_kept_name  # noqa: PLC0415 - only an owner needs PyNaCl

        record_kept_name(
            plan.key_dir, pinned.interface, plan.agent_config.state_file, pinned.owners, pinned.overlay_net
        )


def _choose_egress(plan: LaunchPlan) -> Egress | None:
    """Return where the agent may connect, or None if it isn't confined.

    If an ordinary user starts wesher, agent and helper both run as that user. The rules couldn't tell the agent from
    the user's other programs then.
    """
    config = plan.agent_config
    if config.sandbox == SANDBOX_OFF or plan.agent_user == plan.helper_user:
        return None
    return Egress(plan.agent_user.uid, plan.pinned.interface, plan.pinned.wireguard_port, config.destinations)


def _hand_over_directories(plan: LaunchPlan) -> None:
    hand_over_state(plan.state_dir, plan.agent_config.state_file, plan.agent_user)
    hand_over_runtime(plan.agent_config.runtime_dir, plan.agent_user)


def _open_and_store_sockets(plan: LaunchPlan) -> list[int]:
    """Open the agent's sockets, or reuse the last run's, and return their file descriptors. systemd keeps all but the
    relay's socket for the next run. Raises LaunchError."""
    manager = ServiceManager(os.environ)
    restored = restore_sockets(os.environ, manager)
    with act_as(plan.agent_user):  # a firewall may filter packets by the owner of their socket
        sockets = plan.open_sockets(restored)
    store_sockets(sockets, manager)

    if plan.agent_config.is_relay:
        gossip_udp = sockets[0]
        try:
            with act_as(plan.agent_user):
                sockets = [*sockets, open_relay_socket(gossip_udp)]
        except OSError as error:
            messages.warn(
                f"relayed packets will share gossip's socket, since they can't have their own: {error.strerror}"
            )
    return [opened.detach() for opened in sockets]


def _prepare_agent_fds(plan: LaunchPlan, sockets: Sequence[int]) -> list[int]:
    """Return the file descriptors of the agent's configuration, `sockets` and its sandbox. Raises LaunchError."""
    try:
        prepared = prepare_agent_sandbox(plan.agent_config)
    except NoSandbox as error:
        raise LaunchError(str(error)) from None
    config = add_sandbox_to_config(plan.agent_config, prepared, len(sockets))
    return [make_memfd("wesher-agent", config.to_json()), *sockets, *prepared.list_fds()]


def _limit_agent_resources(plan: LaunchPlan) -> None:
    if plan.agent_config.sandbox != SANDBOX_OFF:
        # The agent starts one thread, then forbids itself any more.
        set_resource_limits(MAX_AGENT_OPEN_FDS, allow_threads=True)


def _start_agent(plan: LaunchPlan, socket_fd: int, log_fd: int, sockets: Sequence[int]) -> int:
    """Spawn the agent and return its pid. `socket_fd` connects it to the helper, and `log_fd` to the log process."""
    agent_fds = _prepare_agent_fds(plan, sockets)

    def before_exec() -> None:
        os.setsid()
        block_signals()
        plan.agent_user.assume()
        _limit_agent_resources(plan)

    # If the operator pauses the terminal with Ctrl-S, the agent must drop log lines and keep sending acks. The pipe is
    # reopened so that O_NONBLOCK doesn't affect the other processes.
    stdout = reopen_for_append(log_fd, os.O_NONBLOCK)
    stderr = reopen_for_append(log_fd, os.O_NONBLOCK)

    environment = BASE_ENVIRONMENT | messages.get_journal_environment(stderr)
    command = [sys.executable, "-I", "-m", AGENT_MODULE]
    pid = spawn(command, environment, [open_dev_null(), stdout, stderr, socket_fd, *agent_fds], before_exec)
    for fd in agent_fds:
        os.close(fd)
    return pid
