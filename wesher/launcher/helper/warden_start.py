"""The last step of a start: start the helper, and exec the warden with open file descriptors and no capability."""

from __future__ import annotations

import base64
import json
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from typing import Final, NoReturn

from privhelper.hosts import OLD_BANNER
from privhelper.netlink import Netlink
from privhelper.routing import ALIAS
from privhelper.sandbox import NoSandbox
from wesher.common.config.guests import GuestAddress
from wesher.common.config.names import SplitDomain
from wesher.common.config.options import SANDBOX_OFF, Contact, describe_value
from wesher.common.host.files import identify_file
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.host.syscalls import IN_ATTRIB, IN_CLOSE_WRITE, make_memfd, watch_file
from wesher.common.host.users import Credentials, set_resource_limits
from wesher.common.host.wireguard import Backend
from wesher.common.output import messages
from wesher.common.output.journal import JOURNAL
from wesher.common.policy.policy import Policy
from wesher.common.service.running_helper import RELOAD_ID, find_own_service, publish_settings
from wesher.launcher import spawn
from wesher.launcher.firewall.access_names import name_set
from wesher.launcher.firewall.access_table import empty_sets
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import Firewall
from wesher.launcher.helper import reload
from wesher.launcher.helper.helper_start import MAX_OPEN_FDS, start_helper
from wesher.launcher.helper.inheritance import Inheritance, take_inheritance
from wesher.launcher.identity.keys import NodeKeys
from wesher.launcher.names.held_names import disable_lines_outside
from wesher.launcher.names.hosts_cleanup import RetiredLines
from wesher.launcher.names.removals import open_removals
from wesher.launcher.routing.blocking import block_subnets, open_names_record, restore_blocks_and_open_record
from wesher.launcher.routing.dhcp_links import read_dhcp_links
from wesher.launcher.routing.notifications import subscribe_to_changes
from wesher.launcher.routing.unblocking import remove_former_subnets, unblock_addresses
from wesher.launcher.sandbox.egress import Egress
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import PreparedSandbox, prepare_sandbox
from wesher.launcher.sandbox.profiles import WARDEN_PROFILE
from wesher.launcher.spawn import LaunchError, install_fds, open_dev_null, reopen_for_append
from wesher.launcher.wireguard.link import (
    WireGuardLink,
    delete_link,
    open_generic_netlink,
    open_rtnetlink,
    read_host_resolvers,
)
from wesher.launcher.wireguard.loop_filter import attach_loop_filter
from wesher.version import VERSION
from wesher.warden.configuration import CONFIGURATION_FD, Configuration
from wesher.warden.dumps import read_links
from wesher.warden.hosts import identify
from wesher.warden.log import Log
from wesher.warden.options import Pinned
from wesher.warden.resolvers import RESOLV_CONF
from wesher.warden.service_manager import ServiceManager

WARDEN_MODULE: Final = "wesher.warden"


@dataclass(frozen=True, slots=True)
class HelperConfig:
    """What `exec_helper` needs.

    The warden serves either `agent_connection`, to the agent that the launcher started, or agents that connect to
    `listener`. `has_successor` means that a service manager will start another helper after this one. `kept_open_fds`
    are merely held open. `cluster_port` and `port_contacts` are only known if the agent shares the helper's settings.
    `firewall` is what the launcher has loaded for `guard`.
    """

    pinned: Pinned
    user: Credentials
    link: WireGuardLink
    node_keys: NodeKeys
    key_dir: str
    hosts_fd: int | None
    log_fd: int
    log_level: str
    log_format: str
    sandbox: str
    guard: Guard
    firewall: Firewall
    agent_connection: socket.socket | None = None
    listener: socket.socket | None = None
    agent_uid: int = -1
    linger: float = 0.0
    has_successor: bool = False
    child_pids: tuple[int, ...] = ()
    kept_open_fds: tuple[int, ...] = ()
    cluster_port: str = ""
    guests: tuple[GuestAddress, ...] = ()
    split_dns: tuple[SplitDomain, ...] = ()
    port_contacts: Sequence[Contact] = ()
    digest: str = ""  # of a separate helper's options
    fixed_digest: str = ""


def exec_helper(config: HelperConfig) -> NoReturn:
    """Finish the setup, start the helper, and replace this process with the warden. If that raises LaunchError,
    NoSandbox or OSError, delete the kernel link and re-raise."""
    try:
        _set_up_and_exec(config)
    except (LaunchError, OSError, NoSandbox):
        if config.link.backend is Backend.KERNEL:
            with closing(open_rtnetlink()) as routing:
                delete_link(routing, config.link.index)
        raise


def _set_up_and_exec(config: HelperConfig) -> NoReturn:
    """Update the blocking routes and the loop filter, and start the helper. Then open everything that the warden needs,
    publish its settings, drop privileges, and exec it."""
    # Landlock must allow signals, or wireguard-go and the helper would not get their parent-death signal when the
    # warden exits. The warden still can't send any itself, because seccomp forbids that.
    prepared = prepare_sandbox(config.sandbox, WARDEN_PROFILE, Grants(signals=True))
    routing = open_rtnetlink()  # later the helper's
    changes = subscribe_to_changes(routing)

    hosts_fd = config.hosts_fd if config.pinned.etc_hosts else None
    blocked_fd = _update_routes_and_names(config, routing, hosts_fd)

    kernel_wireguard = None
    if config.link.uapi is None:  # there is no wireguard-go
        kernel_wireguard = open_generic_netlink()
    inheritance = take_inheritance(routing, kernel_wireguard, config.pinned, config.link)  # from the last helper

    # Remove the guests' names from the access rules, so that a node gains nothing by taking a guest's name.
    pinned_without_guests = replace(config.pinned, allow=Policy(config.pinned.allow, tuple(config.guests)).node_rules)

    # The sets of the access rules may still hold the addresses of the last helper's peers, which grants them rights.
    # The warden can't withdraw those rights unless it knows the addresses. It doesn't know them if the peers are gone,
    # or if they are from a former --overlay-net. In both cases, empty the sets now.
    are_peers_gone = not inheritance.peers
    has_peer_from_former_net = None in inheritance.peers.values()  # None stands for an address outside the present net
    if config.firewall.access is not None and (are_peers_gone or has_peer_from_former_net):
        empty_sets(config.firewall.access, pinned_without_guests)

    reload_fds = {}
    if config.has_successor and config.pinned.owners:  # rules and guests need an owner
        reload_fds = reload.open_for_helper(find_own_service(), config.pinned.interface)

    helpers_fds = {
        "routing": routing.socket.fileno(),
        "wireguard": _get_fileno(config.link.uapi if kernel_wireguard is None else kernel_wireguard.socket),
        "hosts": hosts_fd,
        "netfilter": _get_fileno(config.firewall.access),
        "rules": reload_fds.get("rules"),
    }
    helper = start_helper(
        pinned_without_guests,
        config.link,
        inheritance.address,
        config.firewall.keeper,
        _select_open(helpers_fds),
        config.user,
        config.sandbox,
    )

    wardens_fds = {
        **helper.fds,
        "routing": open_rtnetlink().socket.detach(),
        "changes": changes.detach(),
        "agent": _get_fileno(config.agent_connection),
        "listener": _get_fileno(config.listener),
        **_open_wardens_files(config, blocked_fd, has_hosts_file=hosts_fd is not None),
        **reload_fds,
    }
    named_fds = _select_open(wardens_fds)

    environment = build_main_environment(config.log_fd)
    configuration = _build_configuration(
        config,
        pinned_without_guests,
        inheritance,
        prepared,
        named_fds,
        helper_pid=helper.pid,
        helper_port=routing.port,
        hosts_fd=hosts_fd,
        is_journal=JOURNAL in environment,
    )
    _install_wardens_fds(config, configuration, prepared, named_fds)

    hosts_file = config.pinned.hosts_file if hosts_fd is not None else None
    settings = _collect_settings(config)
    if "rules" in named_fds:
        settings |= {RELOAD_ID: os.urandom(8).hex(), "fixed-digest": config.fixed_digest}
    publish_settings(config.pinned.interface, settings, hosts_file)

    spawn.block_signals()
    config.user.assume()
    if config.sandbox != SANDBOX_OFF:
        set_resource_limits(MAX_OPEN_FDS)
    # The warden ignores its argument, which only shows in ps(1) which mesh the process belongs to.
    exec_python_module(WARDEN_MODULE, environment, f"--interface={config.pinned.interface}")


def _update_routes_and_names(config: HelperConfig, routing: Netlink, hosts_fd: int | None) -> int | None:
    """Bring the routes and the hosts file in line with the present settings, and attach the loop filter.

    Return the file descriptor of the file that records the blocked addresses, or None if it can't be opened.
    """
    pinned = config.pinned
    if hosts_fd is not None:
        disable_lines_outside(pinned, hosts_fd)  # those whose address is no longer in --overlay-net

    block_subnets(routing, pinned)  # first, because a subnet may have become wider or narrower

    # An earlier run may have blocked addresses outside the present --overlay-net and --accept-routes. The helper never
    # looks outside these networks, so unblock such addresses here.
    unblock_addresses(routing, pinned.interface, kept=pinned)
    remove_former_subnets(routing, pinned, config.link.index)

    attach_loop_filter(routing, pinned, config.link.index)
    blocked_fd = restore_blocks_and_open_record(routing, pinned, config.key_dir, config.user)

    # The Go wesher's lines in the hosts file don't name their mesh. So remove them only if ours is the only mesh.
    has_other_mesh = any(link.alias == ALIAS and link.index != config.link.index for link in read_links(routing))
    if hosts_fd is not None and not has_other_mesh:
        _remove_go_wesher_names(hosts_fd)
    return blocked_fd


def _open_wardens_files(config: HelperConfig, blocked_fd: int | None, *, has_hosts_file: bool) -> dict[str, int | None]:
    """Return the file descriptor of each of the warden's files, by its name in the warden's configuration. None means
    that the warden won't get that file.

    `blocked_fd` is the record of blocked addresses. The files that are only useful with a hosts file are opened here.
    """
    watch_fd = removals_fd = names_fd = None
    if has_hosts_file:
        watch_fd = _watch_hosts_file(config.pinned.hosts_file)
        removals_fd = open_removals(config.pinned.interface)
        if blocked_fd is not None:  # `open_names_record` requires this
            names_fd = open_names_record(config.pinned, config.key_dir, config.user)

    return {
        "hosts watch": watch_fd,
        "removals": removals_fd,
        "revoked": config.node_keys.revoked_fd,
        "blocked": blocked_fd,
        "names": names_fd,
        **(_open_resolv_conf() if config.pinned.accept_routes else {}),
    }


def _open_resolv_conf() -> dict[str, int]:
    """Return the file descriptors by which the warden follows the host's resolvers, or none without that file."""
    try:
        return {
            "resolv.conf watch": watch_file(RESOLV_CONF, IN_CLOSE_WRITE | IN_ATTRIB),
            "resolv.conf": os.open(RESOLV_CONF, os.O_RDONLY | os.O_CLOEXEC),
        }
    except OSError:
        return {}


def _build_configuration(
    config: HelperConfig,
    pinned_without_guests: Pinned,
    inheritance: Inheritance,
    prepared: PreparedSandbox,
    named_fds: Mapping[str, int],
    *,
    helper_pid: int,
    helper_port: int,
    hosts_fd: int | None,
    is_journal: bool,
) -> Configuration:
    """Return what the warden reads when it starts. File descriptors appear with the numbers that
    `_install_wardens_fds` will give them."""
    # The configuration's own descriptor is followed by the `named_fds`, in their order, and then by the sandbox's.
    first_named_fd = CONFIGURATION_FD + 1
    first_sandbox_fd = first_named_fd + len(named_fds)

    resolvers = tuple(read_host_resolvers())
    host_name = socket.gethostname()
    greeting = encode_greeting(
        config.pinned,
        config.link,
        config.node_keys.private_gossip_key,
        config.firewall.egress,
        has_hosts_file=hosts_fd is not None,
        guests=config.guests,
    )
    patterns = Policy(pinned_without_guests.allow).node_patterns
    has_children = bool(config.child_pids)  # they write to the same log
    log = Log(config.log_level, is_json=config.log_format == "json", is_journal=is_journal, is_shared=has_children)

    return Configuration(
        pinned=pinned_without_guests,
        link=config.link.index,
        keeps_link=config.link.keep,
        public_key=config.link.public_key,
        helper_pid=helper_pid,
        helper_port=helper_port,
        hosts_identity=None if hosts_fd is None else identify(os.fstat(hosts_fd)),
        resolvers=resolvers,
        host_name=host_name,
        link_address=inheritance.address,
        blocked=inheritance.blocked,
        inherited=inheritance.peers,
        inherited_ips=inheritance.allowed_ips,
        descriptors={name: number for number, name in enumerate(named_fds, start=first_named_fd)},
        revoked=config.node_keys.revoked,
        greeting=greeting,
        agent_uid=config.agent_uid,
        linger=config.linger,
        has_successor=config.has_successor,
        children=len(config.child_pids),
        access_sets={pattern: name_set(pinned_without_guests, pattern) for pattern in patterns},
        log=log,
        sandbox=prepared.to_sandbox(first_sandbox_fd),
        remark=prepared.remark,
        dhcp_links=read_dhcp_links(),
    )


def _install_wardens_fds(
    config: HelperConfig, configuration: Configuration, prepared: PreparedSandbox, named_fds: Mapping[str, int]
) -> None:
    """Renumber this process's file descriptors as the warden expects them, and close all others."""
    # Logging must never block the warden. If the terminal is paused or the reader is slow, lines are dropped.
    log_fd = reopen_for_append(config.log_fd, os.O_NONBLOCK)
    configuration_fd = make_memfd("wesher-warden", encode_configuration(configuration))
    standard_streams = [open_dev_null(), open_dev_null(), log_fd]
    install_fds([*standard_streams, configuration_fd, *named_fds.values(), *prepared.list_fds(), *config.kept_open_fds])


def _watch_hosts_file(path: str) -> int | None:
    """Return an inotify file descriptor that reports changes to the file, or None after a warning. A write counts only
    once its file is closed, so that the helper doesn't meddle with a half-written one."""
    try:
        return watch_file(path, IN_CLOSE_WRITE | IN_ATTRIB)
    except OSError as error:
        messages.warn(f"cannot watch {path}: {error.strerror}; names that another program removes will return late")
        return None


def _remove_go_wesher_names(hosts_fd: int) -> None:
    """Remove the lines of the Go wesher 0.2 from the hosts file. They name no interface, so only call this if the host
    has no other mesh that they could belong to."""
    with suppress(OSError):  # the agent reports a hosts file that can't be written
        if OLD_BANNER in os.pread(hosts_fd, os.fstat(hosts_fd).st_size, 0):
            RetiredLines(hosts_fd, OLD_BANNER).remove()


def encode_greeting(
    pinned: Pinned,
    link: WireGuardLink,
    private_gossip_key: bytes,
    egress: Egress | None = None,
    *,
    has_hosts_file: bool,
    guests: tuple[GuestAddress, ...] = (),
) -> bytes:
    """Return what the warden tells each agent (`PinnedPolicy` in agent/helper/client.py)."""
    destinations = () if egress is None else egress.destinations
    state = {
        "backend": link.backend,
        "public_key": link.public_key,
        "has_hosts_file": has_hosts_file,
        "private_gossip_key": private_gossip_key,
        "guests": ",".join(map(str, guests)),
        "destinations": [str(destination) for destination in destinations],
    }
    options = asdict(replace(pinned, hosts_file=""))  # the agent has no use for the path
    for name in ("inside", "own_subnets", "advertised", "aliases", "extra_suffix"):  # nor for these
        del options[name]
    return _encode_json(options | state)


def encode_configuration(configuration: Configuration) -> bytes:
    """Return the JSON that the warden reads with `Configuration.from_json`."""
    values = asdict(configuration)
    for name in ("inherited", "inherited_ips"):  # their keys are bytes, which can't be the keys of a JSON object
        values[name] = list(values[name].items())
    return _encode_json(values)


def _encode_json(values: Mapping[str, object]) -> bytes:
    """Return `values` as JSON, in which bytes become hex, sets become lists, and addresses become text."""

    def convert(value: object) -> object:
        if isinstance(value, frozenset):
            return list(value)
        return value.hex() if isinstance(value, bytes) else str(value)

    return json.dumps(values, default=convert).encode("ascii")


def _collect_settings(config: HelperConfig) -> dict[str, str]:
    """Return the settings to publish for root's commands, which must not learn them from the untrusted agent."""
    pinned = config.pinned
    settings: dict[str, object] = {
        "interface": pinned.interface,
        "node-name": pinned.node_name,
        "overlay-net": pinned.overlay_net,
        "wireguard-port": pinned.wireguard_port,
        "hosts-suffix": pinned.hosts_suffix,
        "version": VERSION,
        "key-dir": config.key_dir,
        "digest": config.digest,
        "port-contacts": ",".join(map(str, config.port_contacts)),
        "confined-uid": "" if config.firewall.egress is None else config.firewall.egress.uid,
        "firewall-table": config.firewall.table,
        "firewall-failure": config.firewall.failure,
        "guard-routes": ",".join(map(str, config.guard.routes)),
        "hosts-file-id": identify_file(pinned.hosts_file),
    }

    if pinned.accept_routes:
        settings["accept-routes"] = describe_value(pinned.accept_routes)
    if pinned.aliases:
        settings["aliases"] = describe_value(pinned.aliases)
    if config.split_dns:
        settings["split-dns"] = describe_value(config.split_dns)
    if pinned.inside:
        settings["inside"] = describe_value(pinned.inside)
    if pinned.own_subnets:
        settings["own-subnets"] = describe_value(pinned.own_subnets)
    if config.guard.forward_from:
        settings["forward-from"] = ",".join(map(str, config.guard.forward_from))
    if pinned.allow:
        settings["allow"] = describe_value(pinned.allow)
    if config.guests:
        settings["guests"] = describe_value(config.guests)
    if pinned.owners:
        settings |= _collect_owner_settings(config)
    if config.cluster_port:
        settings["cluster-port"] = config.cluster_port
    return {name: str(value) for name, value in settings.items()}


def _collect_owner_settings(config: HelperConfig) -> dict[str, object]:
    """Return the settings that only exist in a mesh with an owner."""
    from wesher.common.wire.envelope import GossipKey  # noqa: PLC0415 - a mesh without an owner doesn't load PyNaCl

    pinned = config.pinned
    gossip_key = GossipKey(config.node_keys.private_gossip_key).public_key
    return {
        "owner": describe_value(pinned.owners),
        "unsigned": "all" if "" in pinned.unsigned else ",".join(pinned.unsigned),
        "address": pinned.address or "",
        "address-range": pinned.address_range or "",
        "public-key": base64.b64encode(config.link.public_key).decode("ascii"),
        "gossip-key": base64.b64encode(gossip_key).decode("ascii"),
        "key-file": config.node_keys.path,
    }


def exec_python_module(module: str, environment: Mapping[str, str], *arguments: str) -> NoReturn:
    """Replace this process with `python -I -m module`."""
    command = [sys.executable, "-I", "-m", module, *arguments]
    os.execve(sys.executable, command, dict(environment))  # noqa: S606 - an absolute path


def build_main_environment(log_fd: int) -> dict[str, str]:
    """Return the environment of a service's main process, which logs to `log_fd` and notifies its service manager."""
    manager = {name: os.environ[name] for name in ServiceManager.VARIABLES if name in os.environ}
    return BASE_ENVIRONMENT | manager | messages.get_journal_environment(log_fd)


def _get_fileno(opened: socket.socket | None) -> int | None:
    return None if opened is None else opened.fileno()


def _select_open(fds: Mapping[str, int | None]) -> dict[str, int]:
    return {name: fd for name, fd in fds.items() if fd is not None}
