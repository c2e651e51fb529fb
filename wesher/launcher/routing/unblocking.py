"""Remove the blocking routes that a helper has left behind (wesher/warden/routes.py). `sudo wesher leave` does this.

Only an administrator may unblock an address (wesher/warden/mesh.py), so nothing here asks the agent. A running helper
gets SIGTERM first. Any names that it leaves in the hosts file go before the routes.
"""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import closing, suppress
from typing import Final

from privhelper import rtnetlink
from privhelper.bounds import SUBNET_TABLE, Address, Network
from privhelper.hosts import make_banner
from privhelper.netlink import Netlink, attribute, attributes, u32, unpack_int
from privhelper.routing import ALIAS, ALREADY_GONE, SUBNET_BLOCKING_METRIC, SUBNET_TUNNEL_METRIC
from privhelper.sandbox import NET_ADMIN
from wesher.common.host.syscalls import open_pidfd, signal_pidfd
from wesher.common.host.users import has_capability
from wesher.common.output.messages import UserError
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.launcher.directories import remove_names
from wesher.launcher.helper.arguments import parse_arguments
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.warden import dumps, routes
from wesher.warden.host_networks import SUBNET_METRIC, instance_number, unpack_instance
from wesher.warden.options import Pinned

_STOP_TIMEOUT_S: Final = 60.0
"""The agent has ten seconds to leave the mesh, after which the helper may have thousands of peers to remove."""

_LINK_TIMEOUT_S: Final = 5.0
"""How long a starting helper may take to become visible. systemd starts the next one after every leave."""

_POLL_INTERVAL_S: Final = 0.1


class UnblockError(UserError):
    """The addresses can't be unblocked. The message gives the reason and the fix in one line."""


def unblock_as_root(interface: str) -> bool:
    """Remove the blocking routes, routing rules and hosts entries of `interface`, stopping its helper first. Return
    whether there were blocking routes to remove. Raises UnblockError.

    Nothing is done without CAP_NET_ADMIN, or in the helper's own container.
    """
    blocking_routes, routing_rules = _read_leftovers(interface)
    # If the helper is process 1, we are in its container, and would be killed along with it.
    if not has_capability(NET_ADMIN) or _find_helper_pid(interface) == 1:
        return False

    if not blocking_routes and not routing_rules:
        # There is nothing to unblock, so we needn't stop a helper. But if none is running, clear the hosts entries:
        # unlike routes, they survive a reboot, so stale ones may remain.
        if find_helper(interface) is None:
            _clear_names(interface)
        return False

    try:
        _stop_and_unblock(interface)
    except OSError as error:
        raise UnblockError(f"cannot unblock the overlay addresses of {interface}: {error.strerror}") from None
    return bool(blocking_routes)


def _stop_and_unblock(interface: str) -> None:
    """Stop the helper, wait for its link to disappear, and remove its hosts entries and blocking routes. Raises
    UnblockError, OSError.

    systemd may start a new helper before the routes are gone. That helper would see the routes, and later restore them.
    So all steps are repeated until no helper is running at the end. A helper that starts after that finds no routes.
    """
    deadline = time.monotonic() + _LINK_TIMEOUT_S
    with closing(open_rtnetlink()) as routing:
        while True:
            _stop_helper(interface)
            link = find_link(routing, interface)
            is_our_link_gone = link is None or link.alias != ALIAS  # the alias marks wesher's links
            if is_our_link_gone:
                _clear_names(interface)
                unblock_addresses(routing, interface)
                has_new_helper = bool(_find_helper_pid(interface))
                if not has_new_helper:
                    return
            elif time.monotonic() > deadline:
                raise UnblockError(
                    f"interface {interface} still exists, but its helper cannot be found; if it runs in a container, "
                    f"stop the container; otherwise run: sudo ip link del dev {interface}"
                )
            time.sleep(_POLL_INTERVAL_S)


def _clear_names(interface: str) -> None:
    """Remove the hosts lines that helpers have left, or programs would keep using the unblocked addresses.
    Raises UnblockError."""
    pinned = parse_arguments([f"--interface={interface}"], os.environ).pinned
    paths = [*list_hosts_files(interface), pinned.hosts_file]
    for path in dict.fromkeys(paths):
        try:
            remove_names(path, make_banner(interface))
        except OSError as error:
            raise UnblockError(
                f"cannot remove the nodes' names from {path}: {error.strerror}; their addresses stay blocked until you "
                f"fix that and run: sudo wesher leave --interface {interface}"
            ) from None


def describe_blocked(interface: str) -> list[str]:
    """Return a line that explains how to unblock the addresses of `interface`, or no line if none is blocked."""
    blocking_routes, _ = _read_leftovers(interface)
    if not blocking_routes:
        return []
    return [
        "the nodes' overlay addresses stay blocked and their names held, so that nothing is sent to them unencrypted; "
        f"to end that, run: sudo wesher leave --interface {interface} "
        "(docs/guides/containers.md in wesher's source has the command for containers)"
    ]


def read_blocked(routing: Netlink, interface: str) -> set[Address | Network]:
    """Return what the instance with `interface` has blocked. Raises OSError."""
    return set(dumps.read_routes(routing, lambda body: _get_blocked_destination(body, interface)))


def _read_leftovers(interface: str) -> tuple[list[bytes], list[bytes]]:
    """Return the blocking routes and the routing rules of the instance with `interface`."""
    with closing(open_rtnetlink()) as routing:
        return _read_blocking_routes(routing, interface, None), _read_own_rules(routing, interface, None)


def unblock_addresses(routing: Netlink, interface: str, *, kept: Pinned | None = None) -> None:
    """Unblock the addresses and subnets of the instance with `interface`, and remove its routing rules. The overlay
    net and the accepted subnets of `kept` are left alone. Raises OSError."""
    if kept is None:  # otherwise `remove_former_subnets` does this
        _delete(routing, rtnetlink.DELETE_ROUTE, _read_misplaced_routes(routing, interface))
    _delete(routing, rtnetlink.DELETE_ROUTE, _read_blocking_routes(routing, interface, kept))
    _delete(routing, rtnetlink.DELETE_RULE, _read_own_rules(routing, interface, kept))


def remove_former_subnets(routing: Netlink, pinned: Pinned, link: int) -> None:
    """Remove the routes through the link with the index `link` to subnets that are no longer accepted. The previous
    helper may have left them along with its link. Raises OSError.

    If that helper was of release 1.0.0, it has also put the accepted subnets into other tables than SUBNET_TABLE.
    Those routes go too, once no rule depends on them.
    """

    def select_stale(body: bytes) -> bytes | None:
        subnet = _get_tunnelled_subnet(body, link)
        is_current = subnet in pinned.accepted_subnets and _is_in_subnet_table(body)
        return None if subnet is None or is_current else body

    stale_routes = dumps.read_routes(routing, select_stale) + _read_misplaced_routes(routing, pinned.interface)
    if not all(map(_is_in_subnet_table, stale_routes)):
        routes.Routes(routing, pinned, link).place_subnet_rules(is_followed=False)
    _delete(routing, rtnetlink.DELETE_ROUTE, stale_routes)


def _delete(routing: Netlink, kind: int, bodies: list[bytes]) -> None:
    """Delete routes or rules. The kernel's own descriptions of them are valid requests for that."""
    for body in bodies:
        routing.change(kind, body, harmless=ALREADY_GONE)


def _get_tunnelled_subnet(body: bytes, link: int) -> Network | None:
    """Return the subnet if `body` is the tunnel route of one through `link`, or else None."""
    if attribute(rtnetlink.RTA_PRIORITY, u32(SUBNET_TUNNEL_METRIC)) not in body:  # a router has a million routes
        return None
    if unpack_int(attributes(body, rtnetlink.ROUTE.size).get(rtnetlink.RTA_OIF, b"")) != link:
        return None
    return rtnetlink.destination(body)


def _get_blocked_destination(body: bytes, interface: str) -> Address | Network | None:
    """Return the address or subnet if `body` is a blocking route of the instance with `interface`, or else None."""
    if dumps.route_type(body) != rtnetlink.UNREACHABLE:
        return None
    route = attributes(body, rtnetlink.ROUTE.size)
    if unpack_instance(route) != instance_number(interface):
        return None
    if unpack_int(route.get(rtnetlink.RTA_PRIORITY, b"")) == SUBNET_BLOCKING_METRIC:
        return rtnetlink.destination(body)
    return rtnetlink.destination(body).network_address


def _read_blocking_routes(routing: Netlink, interface: str, kept: Pinned | None) -> list[bytes]:
    """Return the netlink messages of the routes that block addresses for `interface`, except those within `kept`."""

    def select_stale(body: bytes) -> bytes | None:
        blocked = _get_blocked_destination(body, interface)
        if blocked is None:
            return None
        if kept is None:
            return body
        if isinstance(blocked, Network):
            return None if blocked in kept.accepted_subnets else body
        return None if blocked in kept.overlay_net else body

    return dumps.read_routes(routing, select_stale)


def _read_misplaced_routes(routing: Netlink, interface: str) -> list[bytes]:
    """Return the netlink messages of the routes to subnets that are marked as those of `interface`, and lie outside
    SUBNET_TABLE."""
    metrics = [attribute(rtnetlink.RTA_PRIORITY, u32(metric)) for metric in (SUBNET_METRIC, SUBNET_BLOCKING_METRIC)]

    def select_misplaced(body: bytes) -> bytes | None:
        if not any(metric in body for metric in metrics):  # not parsed: a router has a million routes
            return None
        is_ours = unpack_instance(attributes(body, rtnetlink.ROUTE.size)) == instance_number(interface)
        return body if is_ours and not _is_in_subnet_table(body) else None

    return dumps.read_routes(routing, select_misplaced)


def _is_in_subnet_table(body: bytes) -> bool:
    return unpack_int(attributes(body, rtnetlink.ROUTE.size)[rtnetlink.RTA_TABLE]) == SUBNET_TABLE


def _read_own_rules(routing: Netlink, interface: str, kept: Pinned | None) -> list[bytes]:
    """Return the netlink messages of the routing rules of `interface`, except those for `kept`'s overlay net and
    accepted subnets."""

    def select_stale(body: bytes) -> bytes | None:
        if not routes.is_own_rule(body, interface):
            return None
        is_kept = kept is not None and (
            rtnetlink.destination(body) == kept.overlay_net or _overlaps_subnets(body, kept)
        )
        return None if is_kept else body

    return routing.dump(rtnetlink.GET_RULE, rtnetlink.EVERYTHING, select_stale)


def _overlaps_subnets(body: bytes, pinned: Pinned) -> bool:
    """Return whether a rule concerns an accepted subnet. The helper itself removes those that are
    stale, after it has added the replacement."""
    return any(rtnetlink.destination(body).overlaps(subnet) for subnet in pinned.accepted_subnets)


# --- the process -----------------------------------------------------------------------------------------------------


def _find_helper_pid(interface: str) -> int:
    """Return the helper's pid, or 0 if none is running where this process can signal it."""
    helper = find_helper(interface)
    return 0 if helper is None else helper.pid


def _stop_helper(interface: str) -> None:
    """Send SIGTERM to the helper of `interface`, and wait until it has exited. Raises UnblockError, OSError."""
    pid = _find_helper_pid(interface)
    if not pid:
        return

    with suppress(ProcessLookupError):  # it has exited by itself
        pidfd = open_pidfd(pid)
        try:
            if pid != _find_helper_pid(interface):  # the pid may have been reused before we opened it
                return
            signal_pidfd(pidfd, signal.SIGTERM)
            exited, _, _ = select.select([pidfd], [], [], _STOP_TIMEOUT_S)
            if not exited:
                raise UnblockError(
                    f"the helper of {interface} did not stop within {_STOP_TIMEOUT_S:.0f} s; see its log"
                )
        finally:
            os.close(pidfd)
