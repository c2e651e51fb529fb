"""Start the helper (privhelper), with the bounds that it holds the warden to, and its file descriptors already open."""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from privhelper.bounds import Address
from privhelper.netlink import connect
from privhelper.protocol import CONFIGURATION_FD
from privhelper.sandbox import NET_ADMIN
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.host.syscalls import make_memfd
from wesher.common.host.users import Credentials, set_parent_death_signal, set_resource_limits
from wesher.common.policy.policy import Policy
from wesher.launcher.firewall.access_names import name_set, name_table
from wesher.launcher.firewall.tables import KeeperJob
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import prepare_sandbox
from wesher.launcher.sandbox.profiles import HELPER_PROFILE
from wesher.launcher.spawn import block_signals, open_dev_null, spawn
from wesher.launcher.wireguard.link import WireGuardLink
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.host_networks import instance_number
from wesher.warden.options import Pinned
from wesher.warden.rules import own_address

HELPER_MODULE: Final = "privhelper"

MAX_OPEN_FDS: Final = 64  # the helper and the warden need fewer than twenty each


@dataclass(frozen=True, slots=True)
class StartedHelper:
    """The helper's `pid`, and the warden's `fds` that lead to it, by their names in the warden's configuration."""

    pid: int
    fds: Mapping[str, int]


def start_helper(
    pinned: Pinned,
    link: WireGuardLink,
    link_address: Address | None,
    keeper: KeeperJob | None,
    fds: Mapping[str, int],
    user: Credentials,
    sandbox_mode: str,
) -> StartedHelper:
    """Spawn the helper as a child of this process, which it doesn't outlive. Raises NoSandbox or OSError.

    `link_address` is the one that the link has already. `fds` has the sockets and files that the helper changes the
    host with, by their names in privhelper/__main__.py.
    """
    prepared = prepare_sandbox(sandbox_mode, HELPER_PROFILE, Grants())
    errors_reader, errors_writer = os.pipe()
    helpers_fds = dict(fds)
    wardens_fds = {"helper's errors": errors_reader}
    wardens_fds["helper"], helpers_fds["warden"] = _make_socket_pair()
    if link.uapi is not None:
        wardens_fds["wireguard-go lifeline"], helpers_fds["wireguard-go lifeline"] = _make_socket_pair()

    keeper_job = None
    if keeper is not None:
        helpers_fds["keeper"] = connect(NETLINK_NETFILTER).detach()
        helpers_fds["keeper's changes"] = connect(NETLINK_NETFILTER, NFTABLES_GROUP).detach()
        helpers_fds["firewall"] = keeper.owner.fileno()
        changes = [(change.kind, change.body.hex(), change.flags) for change in keeper.restoration]
        keeper_job = {"table": keeper.table, "changes": changes, "stale_table": keeper.stale_table}

    own_addresses = [own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)]
    if link_address is not None:  # it may be from other settings, and the warden must be able to remove it
        own_addresses.append(link_address)

    first_named_fd = CONFIGURATION_FD + 1
    configuration = {
        "overlay_net": pinned.overlay_net,
        "own_addresses": own_addresses,
        "accepted_subnets": pinned.accepted_subnets,
        "advertised_subnets": pinned.advertised,
        "wireguard_port": pinned.wireguard_port,
        "node_name": pinned.node_name,
        "hosts_suffix": pinned.hosts_suffix,
        "extra_suffix": pinned.extra_suffix,
        "interface": pinned.interface,
        "instance": instance_number(pinned.interface),
        "link": link.index,
        "keeps_link": link.keep,
        "mtu": pinned.mtu,
        "keepalive": pinned.keepalive,
        "family": link.family,
        "public_key": link.public_key.hex(),
        "access_table": name_table(pinned.interface),
        "node_sets": [name_set(pinned, pattern) for pattern in Policy(pinned.allow).node_patterns],
        "keeper": keeper_job,
        "remark": prepared.remark,  # a warning about layers that its sandbox lacks
        "descriptors": {name: number for number, name in enumerate(helpers_fds, start=first_named_fd)},
        "sandbox": prepared.to_sandbox(first_named_fd + len(helpers_fds))._asdict(),
    }
    configuration_fd = make_memfd("wesher-helper", json.dumps(configuration, default=str).encode("ascii"))

    def before_exec() -> None:
        os.setsid()
        block_signals()  # for good: after Ctrl-C, the warden still needs it to take the node down
        user.assume([NET_ADMIN])
        set_parent_death_signal()
        if sandbox_mode != SANDBOX_OFF:
            set_resource_limits(MAX_OPEN_FDS)

    dev_null = open_dev_null()
    all_fds = [dev_null, dev_null, errors_writer, configuration_fd, *helpers_fds.values(), *prepared.list_fds()]
    # The helper ignores its argument, which only shows in ps(1) which mesh the process belongs to.
    command = [sys.executable, "-I", "-m", HELPER_MODULE, f"--interface={pinned.interface}"]
    pid = spawn(command, BASE_ENVIRONMENT, all_fds, before_exec)

    for fd in set(all_fds) - set(fds.values()) - {helpers_fds.get("firewall")}:  # a unit allows us few
        os.close(fd)
    return StartedHelper(pid, wardens_fds)


def _make_socket_pair() -> tuple[int, int]:
    first, second = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    return first.detach(), second.detach()
