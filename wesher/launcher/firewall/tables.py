"""Load a node's firewall so that it survives both a firewall reload and the end of wesher's processes.

The firewall is the guard (guard.py) and, unless wesher-egress.service loads that, the agent's egress table
(sandbox/egress.py). No single nftables table survives both events, so there are two copies:

    copy        survives                  ends
    owned       `nft flush ruleset`       with the netlink socket that owns it; this takes Linux 5.12
    lasting     a crash or a stop         with a flush, or with `wesher leave`

systemd keeps the owning socket, also across restarts. Without systemd, or if it won't take the socket, the helper does,
and as the *keeper* it also restores the lasting copy after a flush (privhelper/keeper.py). A service without a keeper
restores it when its helper exits (`restore_lasting_copy`). The warden never gets the socket.

The flag `persist` would make one copy do. But a ruleset that is saved with such a table can fail to load, and leave the
host without its own firewall. The table of the access rules does have it, so with an nft that saves the flag, a node
with rules always has a keeper.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from privhelper.access import commit
from privhelper.netlink import Change, Netlink, connect
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host import nftables as nft
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.nftables import TableFlag
from wesher.common.output import messages
from wesher.common.wording.faults import Fault
from wesher.launcher.firewall import answers
from wesher.launcher.firewall import guard as guard_rules
from wesher.launcher.firewall.access_names import name_table
from wesher.launcher.firewall.access_table import open_access_table, remove_access_table
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.names import RESTORED_CHAIN, name_lasting_table, name_owned_table
from wesher.launcher.firewall.removal import delete_copy
from wesher.launcher.sandbox import egress as egress_rules
from wesher.launcher.sandbox.egress import Egress
from wesher.launcher.sockets import store_socket
from wesher.launcher.spawn import LaunchError
from wesher.warden.service_manager import ServiceManager

STORED_FD_NAME: Final = "access"  # the same socket owns the table of the access rules

_DEFAULT_CLUSTER_PORT: Final = int(OPTIONS_BY_NAME["cluster-port"].default)


@dataclass(frozen=True, slots=True)
class KeeperJob:
    """The `owner` socket that the helper is to hold, and the arguments of its `Keeper`."""

    owner: socket.socket
    table: str
    restoration: list[Change]
    stale_table: str


@dataclass(frozen=True, slots=True)
class Firewall:
    """What `load_firewall` has achieved."""

    access: socket.socket | None = None  # the socket that owns the table of the access rules, if there are any
    keeper: KeeperJob | None = None
    table: str = ""  # the copy that must exist while the helper runs
    egress: Egress | None = None  # what the agent is confined to
    failure: str = ""  # why there is no firewall


def load_firewall(
    guard: Guard,
    egress: Egress | None,
    *,
    manager: ServiceManager | None = None,
    stored: socket.socket | None = None,
    cluster_port: int = _DEFAULT_CLUSTER_PORT,
) -> Firewall:
    """Load the access rules and both copies of the guard, and see to it that the owning socket stays open.

    `manager` is the service manager, if it will start another helper after this one, and `stored` is the socket that it
    has kept from the last. If the kernel refuses the rules, this warns, or with access rules raises LaunchError.
    """
    interface = guard.pinned.interface
    lasting_table = name_lasting_table(interface)
    access = None
    try:
        owner = stored or connect(NETLINK_NETFILTER)
        if stored is None and manager is not None and store_socket(manager, owner, STORED_FD_NAME):
            stored = owner

        # The guard of a node with access rules closes the tunnels while their table is missing. So to lose no packet,
        # that table comes before the guard, and goes after it.
        if guard.pinned.allow:
            access = open_access_table(guard.pinned, cluster_port, stored, guard.guests)

        netfilter = Netlink(owner)
        has_bridge_table = _load_lasting_copy(netfilter, guard, egress)

        owned_table = ""
        if nft.can_own_tables():
            # The name is unique, because the last helper may still own a table for a moment.
            owned_table = name_owned_table(interface, netfilter.port)
            changes = _list_changes(guard, egress, owned_table, TableFlag.OWNER, has_bridge_table=has_bridge_table)
            commit(netfilter, changes)
        may_rules_be_copied = bool(guard.pinned.allow) and nft.saves_persistent_tables()
    except OSError as error:
        fault = Fault.GUARD_REFUSED(reason=error.strerror)
        if guard.pinned.allow:
            raise LaunchError(str(fault)) from None
        messages.warn(str(fault))
        return Firewall(failure=str(error.strerror))
    finally:
        if not guard.pinned.allow:
            remove_access_table(interface, stored)

    keeper = None
    if stored is None or not owned_table or may_rules_be_copied:
        restoration = list(_list_changes(guard, egress, lasting_table, TableFlag(0), has_bridge_table=has_bridge_table))
        if not owned_table:  # then a flush opens a gap, of which `status --check` has to know
            restoration.append(nft.add_chain(lasting_table, RESTORED_CHAIN))
        stale_table = nft.name_saved_copy(name_table(interface)) if guard.pinned.allow else ""
        keeper = KeeperJob(owner, lasting_table, restoration, stale_table)
    return Firewall(access, keeper, owned_table or lasting_table, egress)


def restore_lasting_copy(interface: str, owned_table: str) -> bool:
    """If a flush has removed the lasting copy, make another from the owned one, which mustn't confine the agent. Return
    whether that was necessary and possible. Raises OSError."""
    table = name_lasting_table(interface)
    if not nft.has_table(owned_table) or nft.has_table(table):
        return False

    changes = list(
        nft.replace_table(table, TableFlag(0), nft.read_chains(owned_table), nft.copy_sets(owned_table, table))
    )
    bridge_chains = nft.read_chains(owned_table, nft.Family.BRIDGE)
    if bridge_chains:
        changes += nft.move_to_family(nft.Family.BRIDGE, nft.replace_table(table, TableFlag(0), bridge_chains))
    with nft.open_netfilter() as netfilter:
        commit(netfilter, changes)
    return True


def _load_lasting_copy(netfilter: Netlink, guard: Guard, egress: Egress | None) -> bool:
    """Load the lasting copy, and return whether the kernel has accepted its bridge table. Raises OSError."""
    table = name_lasting_table(guard.pinned.interface)
    delete_copy(nft.name_saved_copy(table))
    try:
        commit(netfilter, _list_changes(guard, egress, table, TableFlag(0), has_bridge_table=True))
    except OSError:
        commit(netfilter, _list_changes(guard, egress, table, TableFlag(0), has_bridge_table=False))
        return False
    return True


def _list_changes(
    guard: Guard, egress: Egress | None, table: str, flags: TableFlag, *, has_bridge_table: bool
) -> Iterator[Change]:
    """Yield the changes that create or replace one copy: a table in the family `inet`, and its namesake in `bridge`."""
    own_addresses = guard_rules.list_own_addresses(guard.pinned)
    chains = guard_rules.list_chains(guard, own_addresses, has_bridge_table=has_bridge_table)
    sets = list(answers.add_sets(guard.pinned, table))
    if egress is not None:
        chains += egress_rules.list_chains(egress)
        sets += egress_rules.add_sets(table)
    yield from nft.replace_table(table, flags, chains, sets)

    if has_bridge_table:
        bridge_chains = guard_rules.list_bridge_chains(guard, own_addresses)
        yield from nft.move_to_family(nft.Family.BRIDGE, nft.replace_table(table, flags, bridge_chains))
