"""Turn the daemon's options into a LaunchPlan. Mistakes are reported before anything is started or created."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from typing import Final

from privhelper.sandbox import NET_ADMIN
from wesher.common.address.bind import BindAddress, NoAddress, select_bind_address
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import (
    NODE_NAME_OPTION,
    OPTIONS_BY_NAME,
    PINNED_OPTIONS,
    check_subnets,
    describe_value,
    find_unknown_variables,
    locate_state_file,
)
from wesher.common.config.start_options import (
    HELPER_ONLY_OPTIONS,
    OptionConflict,
    StartOptions,
    build_pinned,
    check_option_conflicts,
)
from wesher.common.host.addresses import InterfaceReader, find_default_route_sources, find_guest_interfaces
from wesher.common.host.release import is_in_container
from wesher.common.host.users import (
    SETGID,
    SETPCAP,
    SETUID,
    BadUsers,
    Credentials,
    has_capability,
    resolve_agent_user,
    resolve_users,
)
from wesher.common.ipc.control_socket import connect_control_socket
from wesher.common.output import messages
from wesher.launcher.identity.keys import BadKeyFile, read_key_file
from wesher.launcher.late_network import wait_for_address
from wesher.launcher.launch import LaunchPlan
from wesher.launcher.sockets import is_for_overlay, open_gossip_sockets, open_with_metrics
from wesher.launcher.spawn import LaunchError
from wesher.warden.options import Pinned
from wesher.warden.service_manager import ServiceManager

_CAPABILITIES_TO_CHANGE_USER: Final = {"CAP_SETUID": SETUID, "CAP_SETGID": SETGID, "CAP_SETPCAP": SETPCAP}
"""What root needs to start an unprivileged process as another user."""


def make_plan(options: StartOptions) -> LaunchPlan:
    """Check the options against each other and this host, print any warnings, and return the plan. As a systemd
    service, first wait for an address. Raises OptionConflict, LaunchError or BadKeyFile."""
    for warning in list_environment_warnings(options):
        messages.warn(warning)
    check_option_conflicts(options)

    is_service = options.has_separate_helper and "NOTIFY_SOCKET" in os.environ
    if is_service:
        # If no address appears in time, the agent starts on loopback, and `no_address_error` tells it why.
        bind_address, no_address_error = _await_bind_address(options)
    else:
        bind_address = choose_bind_address(options)
        no_address_error = ""

    pinned = pin_options(options, bind_address)
    try:
        key = read_given_key(options, messages.warn)
    except BadKeyFile as error:
        # The units report a mistake in their credential (admin/settings/alarm.py), which must not cut the node off.
        is_credential = is_service and options.cluster_key_file is None
        if not is_credential or options.init or not _has_saved_key(options):
            raise
        messages.warn(f"using the saved cluster key, because of the {error}")
        key = None
    if is_in_container() and key is None:
        _check_founder_has_net(options)
    agent, helper = choose_users(options)
    _check_not_running(options.control_socket, pinned.interface)

    config = replace(
        make_agent_config(options, bind_address, key),
        is_service=is_service,
        no_address_error=no_address_error,
        # A quadlet (a container that systemd runs) is a service too, but the containers stop in any order.
        stops_before_helper=is_service and not is_in_container(),
    )

    # No socket is opened yet. The launcher calls `open_sockets` later, as the agent's user.
    open_gossip = partial(open_gossip_sockets, bind_address.bind, options.cluster_port)
    metrics = options.metrics
    has_address = not no_address_error
    if metrics is not None and has_address:
        config = replace(config, has_metrics_for_overlay=is_for_overlay(metrics, pinned.overlay_net))
        open_sockets = partial(open_with_metrics, open_gossip, metrics, pinned.overlay_net)
    else:
        open_sockets = open_gossip

    return LaunchPlan(
        pinned=pinned,
        wireguard_mode=options.wireguard,
        agent_user=agent,
        helper_user=helper,
        agent_config=config,
        open_sockets=open_sockets,
        state_dir=options.state_dir,
        key_dir=options.key_dir,
        guests=options.guests,
        split_dns=options.split_dns,
        forward_from=options.forward_from,
    )


def _has_saved_key(options: StartOptions) -> bool:
    """Return whether the state file has a cluster key. The agent writes that file, so root doesn't look."""
    from wesher.common.state.file import StateFile  # noqa: PLC0415 - an ordinary start doesn't need these
    from wesher.common.state.saved_state import StateError  # noqa: PLC0415

    if os.geteuid() == 0:
        return False
    try:
        state = StateFile(locate_state_file(options.state_dir, options.interface)).load()
    except StateError:
        return False
    return state is not None and state.cluster_key is not None


def _check_founder_has_net(options: StartOptions) -> None:
    """Raise OptionConflict if a container without a cluster key is about to found a mesh with the Go wesher's overlay
    net, which overlaps most private networks. Unlike the service, it has nowhere to save a net of its own choice."""
    if "overlay-net" in options.explicit_names or options.join:
        return
    if os.path.lexists(locate_state_file(options.state_dir, options.interface)):
        return
    raise OptionConflict(
        "a new mesh needs an overlay net that none of your networks overlaps; recreate wesher's containers with one, "
        "such as: --env WESHER_OVERLAY_NET=10.70.0.0/16"
    )


def _check_not_running(control_socket: str, interface: str) -> None:
    if is_daemon_running(control_socket):
        raise LaunchError(
            f"wesher is already running on interface {interface} ({control_socket} answers); stop it, or choose "
            "another --interface"
        )


def _await_bind_address(options: StartOptions) -> tuple[BindAddress, str]:
    """Wait for an address to bind, and return it and "". If none appears, return a loopback address, which serves
    nothing, and the error message."""
    try:
        return wait_for_address(partial(choose_bind_address, options)), ""
    except LaunchError as error:
        return BindAddress(IPv4Address("127.0.0.1"), b""), str(error)


def make_agent_config(options: StartOptions, bind_address: BindAddress, key: bytes | None) -> AgentConfig:
    """Return the agent's configuration, as far as it follows from the options. `key` is the cluster key, if any."""
    return AgentConfig(
        cluster_key=key,
        join=options.join,
        init=options.init,
        bind_addr=str(bind_address.bind),
        advertised_addr=bind_address.advertised,
        is_advertised_addr_automatic=_is_advertised_addr_automatic(options),
        guest_interfaces=bind_address.guest_interfaces,
        allows_direct=not options.no_direct,
        is_relay=not options.no_relay and bind_address.bind.is_unspecified,  # a node bound to one address can't relay
        bind_iface=options.bind_iface or "",
        cluster_port=options.cluster_port,
        profile=options.profile,
        meta_format=options.meta_format,
        retain_failed=options.retain_failed,
        forget_after=options.forget_after,
        interface=options.interface,
        state_file=locate_state_file(options.state_dir, options.interface),
        runtime_dir=options.runtime_dir,
        log_level=options.log_level,
        log_format=options.log_format,
        sandbox=options.sandbox,
        show_key=os.isatty(2),  # the agent's output goes there, through the log process
        has_separate_helper=options.has_separate_helper,
        watchdog_interval=ServiceManager(os.environ).interval,
        expected_pinned_options=_list_expected_options(options) if options.has_separate_helper else (),
        has_owner=bool(options.owner),
        host_name=socket.gethostname(),
        routes=options.routes,
        split_domains=tuple(split.domain for split in options.split_dns),
    )


def _is_advertised_addr_automatic(options: StartOptions) -> bool:
    bind_addr = options.bind_addr
    return options.advertise_addr is None and (bind_addr is None or bind_addr.is_unspecified)


def list_environment_warnings(options: StartOptions) -> list[str]:
    """Return warnings about unknown environment variables and WESHER_INIT."""
    warnings = []
    unknown = find_unknown_variables(os.environ)
    if unknown:
        warnings.append(f"unknown environment variables are ignored: {', '.join(unknown)}")
    if options.init and "init" not in options.command_line_names:
        warnings.append("WESHER_INIT is set, so every start creates a new mesh; unset it after the first start")
    return warnings


def _list_expected_options(options: StartOptions) -> tuple[tuple[str, str], ...]:
    """Return the options on which a separate helper must agree with this agent, as pairs of name and value: the
    interface, the owner, and every pinned option that is set for this agent."""
    shared = {option.name for option in PINNED_OPTIONS} - set(HELPER_ONLY_OPTIONS)
    names = shared & {*options.explicit_names, "interface", "owner"}

    expected = []
    for name in sorted(names):
        value = getattr(options, OPTIONS_BY_NAME[name].field_name)
        expected.append((name, describe_value(value)))
    return tuple(expected)


def pin_options(options: StartOptions, bind_address: BindAddress) -> Pinned:
    """Return the options that no request can change later, including the node's name. Raises OptionConflict."""
    try:
        check_subnets("routes", [route.network for route in options.routes], options.overlay_net)
        return build_pinned(_choose_node_name(options, bind_address), options)
    except ValueError as error:
        raise OptionConflict(str(error)) from None


def _choose_node_name(options: StartOptions, bind_address: BindAddress) -> str:
    """Return the name that an approved node keeps, or else its address with --ip-as-name, or else the host name.
    Raises ValueError if that isn't a valid node name."""
    kept_name = _find_kept_name(options)
    if kept_name:
        return kept_name

    address = bind_address.public if bind_address.bind.is_unspecified else bind_address.bind
    is_named_by_address = options.ip_as_name and address is not None
    name: str = NODE_NAME_OPTION.parse(str(address) if is_named_by_address else socket.gethostname())
    return name


def _find_kept_name(options: StartOptions) -> str:
    """Return the name that this node keeps because it has been approved (approved_name.py), or "" if there is none."""
    if not options.owner:
        return ""
    from wesher.launcher.identity.approved_name import find_kept_name  # noqa: PLC0415 - only an owner needs PyNaCl

    state_file = locate_state_file(options.state_dir, options.interface)
    return find_kept_name(options.key_dir, options.interface, state_file, options.owner, options.overlay_net)


def choose_bind_address(options: StartOptions) -> BindAddress:
    """Return the address that gossip binds, and the one that it initially advertises. Raises LaunchError."""
    bind_addr = options.bind_addr
    is_specific = bind_addr is not None and not bind_addr.is_unspecified
    try:
        # These are the interfaces of this host's containers and virtual machines, not those of the mesh's guests.
        guest_interfaces = {} if is_specific else find_guest_interfaces()
    except OSError as error:
        raise LaunchError(
            f"this host's addresses cannot be read: {error.strerror}; allow netlink sockets, or set --bind-addr"
        ) from None
    with closing(InterfaceReader(guest_interfaces, options.interface)) as interfaces:
        host_addresses = interfaces.read()

    try:
        chosen = select_bind_address(bind_addr, options.bind_iface, host_addresses, find_default_route_sources())
    except NoAddress as error:
        # With --advertise-addr, we can bind the wildcard instead, unless --bind-iface demands an interface's address.
        can_bind_wildcard = options.advertise_addr is not None and options.bind_iface is None
        if not can_bind_wildcard:
            raise LaunchError(str(error)) from None
        wildcard = IPv4Address(0)
        chosen = BindAddress(bind=bind_addr or wildcard, advertised=b"")  # `advertised` is filled in below

    if options.advertise_addr is not None:
        chosen = replace(chosen, advertised=options.advertise_addr.packed, why="from --advertise-addr")
    return replace(chosen, guest_interfaces=guest_interfaces)


def read_given_key(options: StartOptions, warn: Callable[[str], None]) -> bytes | None:
    """Return the cluster key from an option, a file or a systemd credential, if any. Raises BadKeyFile."""
    path = find_key_file(options)
    if path is not None:
        return read_key_file(path, warn)
    return options.cluster_key


def find_key_file(options: StartOptions) -> str | None:
    """Return the path of --cluster-key-file or, if no key is set at all, of the systemd credential if there is one."""
    if options.cluster_key_file is not None:
        return options.cluster_key_file
    if options.cluster_key is not None:
        return None

    directory = os.environ.get("CREDENTIALS_DIRECTORY", "")
    credential = f"{directory}/cluster-key"
    if directory.startswith("/") and _is_given(credential):
        return credential
    return None


def _is_given(credential: str) -> bool:
    """Return whether a credential exists and is not the units' fallback for a missing file.

    The fallback is a word, so that a key file left empty by mistake is an error and doesn't found a new mesh.
    """
    try:
        with open(credential, "rb") as file:
            return file.read(5) != b"none"
    except OSError:
        return os.path.exists(credential)  # reading the key will report the error


def choose_users(options: StartOptions) -> tuple[Credentials, Credentials]:
    """Return the users of agent and helper. Raises OptionConflict or LaunchError.

    If an ordinary user starts wesher, both run as that user, who needs CAP_NET_ADMIN unless the helper is separate.
    """
    if os.geteuid() == 0:
        _check_root_capabilities(options)
        return choose_users_as_root(options)

    if "user" in options.command_line_names:
        raise OptionConflict("--user needs root; start wesher as root, or remove --user")
    if not options.has_separate_helper and not has_capability(NET_ADMIN):
        raise LaunchError(
            "wesher must be started as root, or with CAP_NET_ADMIN, to create a network interface; use sudo, or pass "
            "--helper-socket if wesher-privhelper is running"
        )
    current_user = Credentials(os.getuid(), os.getgid())
    return current_user, current_user


def choose_users_as_root(options: StartOptions) -> tuple[Credentials, Credentials]:
    """Return the users for a start as root. With a separate helper, both are the agent's. Raises LaunchError."""
    try:
        if options.has_separate_helper:
            agent = resolve_agent_user(options.user)
            return agent, agent
        return resolve_users(options.user)
    except BadUsers as error:
        raise LaunchError(str(error)) from None


def _check_root_capabilities(options: StartOptions) -> None:
    """Raise LaunchError if root lacks a capability, as it may in a container."""
    needed = {} if options.has_separate_helper else {"CAP_NET_ADMIN": NET_ADMIN}
    needed |= _CAPABILITIES_TO_CHANGE_USER
    missing = [name for name, number in needed.items() if not has_capability(number)]
    if missing:
        raise LaunchError(
            f"root lacks these capabilities: {', '.join(missing)}; add them (in a container: --cap-add), or run helper "
            "and agent as two services"
        )


def is_daemon_running(path: str) -> bool | None:
    """Return whether a daemon serves the control socket `path`, or None if this user may not connect."""
    try:
        connect_control_socket(path).close()
    except BlockingIOError:
        return True  # its backlog is full, so the daemon is suspended or overloaded
    except PermissionError:
        return None
    except OSError:
        return False
    return True
