"""wesher-egress.service, which loads the agent's egress table and has systemd keep the socket that owns it.

The egress table (sandbox/egress.py) limits where the agent can connect. A table that a netlink socket owns is safe from
other programs. If systemd won't take the socket, the unit keeps running to hold it. Where a table can't have an owner,
it keeps running too, and loads the table again whenever that has been removed.
"""

from __future__ import annotations

import os
import signal
import socket
import sys

from privhelper.access import commit
from privhelper.keeper import Keeper
from privhelper.netlink import Netlink, connect
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host import nftables as nft
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.host.nftables import TableFlag
from wesher.common.host.users import resolve_agent_user
from wesher.common.output import messages
from wesher.common.service.systemd import Service, read_command, read_service
from wesher.common.wording.faults import Fault
from wesher.launcher.firewall.names import name_egress_table
from wesher.launcher.sandbox.egress import Egress, add_sets, list_chains
from wesher.launcher.sockets import store_socket, take_listen_fds, wait_for_barrier
from wesher.warden.service_manager import ServiceManager


def confine_agent(unit: str) -> bool:
    """Load the egress table for the agent of `unit`, or remove the last one if it should have none. Return whether
    there is one now. If the table needs this process, this only returns by SIGTERM, and deletes the table then.

    Raises NoUnit or UserError if the unit's settings can't be read, which leaves the last table in place.
    """
    manager = ServiceManager(os.environ)
    stored = _take_stored_owner()
    egress = _read_wanted_egress(unit)
    table = name_egress_table(unit)  # not named after the interface, which may have changed

    nft.delete_if_present(nft.name_saved_copy(table))
    if egress is None:
        nft.delete_if_present(table, stored)
        _report(manager, "there is no table")
        return False

    try:
        owner = stored or connect(NETLINK_NETFILTER)
        flags = TableFlag.OWNER if nft.can_own_tables() else TableFlag(0)
        changes = list(nft.replace_table(table, flags, list_chains(egress), add_sets(table)))
        commit(Netlink(owner), changes)
    except OSError as error:
        messages.warn(str(Fault.GUARD_REFUSED(reason=error.strerror)))
        _report(manager, "there is no table")
        return False

    if flags and (stored is not None or store_socket(manager, owner, "egress")):
        _report(manager, "the table is loaded")
        return True

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        notifications = connect(NETLINK_NETFILTER, NFTABLES_GROUP)
        _report(manager, "watching the table")
        Keeper(Netlink(owner), notifications, table, changes).keep_until_readable([])
    finally:
        nft.delete_if_present(table, owner)  # systemd stops the agent first
    return False


def _take_stored_owner() -> socket.socket | None:
    """Return the socket that owns the last run's table, if systemd has kept one."""
    stored = take_listen_fds(os.environ, os.getpid())
    if not stored:
        return None
    _, fd = stored[0]
    return socket.socket(fileno=fd)


def _report(manager: ServiceManager, status: str) -> None:
    manager.ready(status)
    wait_for_barrier(manager)  # systemd can't tell whose message it is once the sender has exited


def _read_wanted_egress(unit: str) -> Egress | None:
    """Return where the agent of `unit` must be able to connect, or None if we shouldn't load a table for it.

    It is None in three cases: --sandbox is off; there is no separate helper, so wesher loads the table itself; or the
    settings are invalid, which the agent reports.
    """
    service = read_service(unit)
    options = service.options
    interface = options.parse_if_valid("interface")
    wireguard_port = options.parse_if_valid("wireguard-port")

    sandbox = _read_agent_sandbox(service)
    if service.helper is None or sandbox == SANDBOX_OFF:
        return None
    if not interface or not wireguard_port:
        return None

    agent = resolve_agent_user(service.settings["User"] or options.get_text("user"))
    return Egress(agent.uid, interface, wireguard_port, options.list_destinations())


def _read_agent_sandbox(service: Service) -> str:
    """Return the agent's own --sandbox. `service.options` won't do, because it includes the helper's options."""
    arguments, variables = read_command(service.settings)
    agent_alone = Service(arguments, variables, service.settings, helper=None)
    return agent_alone.options.get_text("sandbox")
