"""Open the closed addresses of an interface, after the helper has ended. `wesher leave` does this as root.

Only an administrator may open a closed address (privhelper/lifetime.py). So nothing here asks the agent. A running
helper gets SIGTERM, and opens its addresses itself. A killed one has also left its names.
"""

from __future__ import annotations

import errno
import os
import select
import signal
import time
from contextlib import closing, suppress
from typing import Final

from privhelper import routes
from privhelper.addressing import Network
from privhelper.host_networks import ALIAS
from privhelper.netlink import Netlink, raise_for_errno
from privhelper.policy import Pinned
from privhelper.sandbox import NET_ADMIN
from wesher.host.running_helper import find_helper, list_hosts_files
from wesher.host.users import has_capability
from wesher.launcher.directories import remove_names
from wesher.launcher.helper_arguments import parse_arguments
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.messages import UserError

_STOP_TIMEOUT_S: Final = 60.0
"""The agent has ten seconds to leave the mesh. Then the helper may have to remove thousands of peers."""

_LINK_TIMEOUT_S: Final = 5.0
"""Seconds for a helper that is starting to become visible. systemd starts the next one after each leave."""

_POLL_INTERVAL_S: Final = 0.1


class NotOpened(UserError):
    """The closed addresses cannot be opened. The text gives the reason and the remedy in one line."""


def open_as_root(interface: str) -> bool:
    """End the helper of `interface`, and open its closed addresses. Return False without the privilege for this, or if
    no address is closed. Raises NotOpened."""
    blocking_routes, rules = _read_traces(interface)
    # If the helper is process 1, this is its container, and this command would end with it.
    if not (blocking_routes or rules) or not has_capability(NET_ADMIN) or _find_helper_pid(interface) == 1:
        return False
    try:
        _end_and_open(interface)
    except OSError as error:
        raise NotOpened(f"the overlay addresses of {interface} cannot be opened: {error.strerror}") from None
    return bool(blocking_routes)


def _end_and_open(interface: str) -> None:
    deadline = time.monotonic() + _LINK_TIMEOUT_S
    with closing(open_rtnetlink()) as routing:
        while True:
            _end_helper(interface)
            link = find_link(routing, interface)
            if link is None or link.alias != ALIAS:
                _clear_names(interface)
                open_addresses(routing, interface)
                # A new helper closes them again if it has read them before. If it begins later, it finds none.
                if not _find_helper_pid(interface):
                    return
            elif time.monotonic() > deadline:
                raise NotOpened(
                    f"interface {interface} still exists, but its helper is not found; if it runs in a container, stop "
                    f"that, or else run: sudo ip link del dev {interface}"
                )
            time.sleep(_POLL_INTERVAL_S)


def _clear_names(interface: str) -> None:
    """Remove the hosts lines that killed helpers have left, because programs would still use the open addresses.
    Raises NotOpened."""
    pinned = parse_arguments([f"--interface={interface}"], os.environ).pinned
    for path in dict.fromkeys((*list_hosts_files(interface), pinned.hosts_file)):
        try:
            remove_names(path, pinned)
        except OSError as error:
            raise NotOpened(
                f"cannot remove the nodes' names from {path}: {error.strerror}; their addresses stay blocked until you "
                f"fix that and run: sudo wesher leave --interface {interface}"
            ) from None


def describe_closed(interface: str) -> list[str]:
    """Return a line for a user who may not open the closed addresses of `interface`, or nothing if there are none."""
    if not _read_traces(interface)[0]:
        return []
    return [
        "the members' overlay addresses stay closed, so that no packet for them leaves in clear; to open them, run: "
        f"sudo wesher leave --interface {interface} (docs/containers.md has the command for containers)"
    ]


def _read_traces(interface: str) -> tuple[list[bytes], list[bytes]]:
    """Return the closing routes and the routing rules of the instance with `interface`."""
    with closing(open_rtnetlink()) as routing:
        return _read_closing_routes(routing, interface, None), _read_rules(routing, interface, None)


def open_addresses(routing: Netlink, interface: str, *, kept: Pinned | None = None) -> None:
    """Open all closed addresses and networks of the instance with `interface`, and remove its routing rule
    (privhelper/link.py). Change nothing for the overlay net and the accepted networks of `kept`. Raises OSError."""
    _delete(routing, routes.DELETE_ROUTE, _read_closing_routes(routing, interface, kept))
    _delete(routing, routes.DELETE_RULE, _read_rules(routing, interface, kept))


def remove_former_networks(routing: Netlink, pinned: Pinned, link: int) -> None:
    """Remove the routes through the link with the index `link` to networks that are not accepted any more. The last
    helper may have left them with its link. Raises OSError."""

    def select(body: bytes) -> bytes | None:
        subnet = routes.tunnelled_subnet(body, link)
        return None if subnet is None or subnet in pinned.accepted_subnets else body

    _delete(routing, routes.DELETE_ROUTE, routing.dump(routes.GET_ROUTE, routes.EVERYTHING, select))


# The kernel's messages about routes and rules are also valid requests to delete them.


def _delete(routing: Netlink, kind: int, bodies: list[bytes]) -> None:
    codes = routing.attempt(kind, bodies)
    raise_for_errno(next((code for code in codes if code not in (0, errno.ESRCH, errno.ENOENT)), 0))


def _read_closing_routes(routing: Netlink, interface: str, kept: Pinned | None) -> list[bytes]:
    def select(body: bytes) -> bytes | None:
        blocked = routes.blocked_destination(body, interface)
        if blocked is None:
            return None
        if kept is None:
            return body
        is_kept = blocked in kept.accepted_subnets if isinstance(blocked, Network) else blocked in kept.overlay_net
        return None if is_kept else body

    return routing.dump(routes.GET_ROUTE, routes.EVERYTHING, select)


def _read_rules(routing: Netlink, interface: str, kept: Pinned | None) -> list[bytes]:
    def select(body: bytes) -> bytes | None:
        if not routes.is_own_rule(body, interface):
            return None
        is_kept = kept is not None and routes.destination(body) == kept.overlay_net
        return None if is_kept else body

    return routing.dump(routes.GET_RULE, routes.EVERYTHING, select)


# --- the process -----------------------------------------------------------------------------------------------------


def _find_helper_pid(interface: str) -> int:
    """Return 0 if no helper runs where this process could signal it."""
    helper = find_helper(interface)
    return 0 if helper is None else helper.pid


def _end_helper(interface: str) -> None:
    """Send SIGTERM to the helper of `interface`, and wait until it has exited. Raises NotOpened, OSError."""
    pid = _find_helper_pid(interface)
    if not pid:
        return
    with suppress(ProcessLookupError):  # it has exited by itself
        process = os.pidfd_open(pid)
        try:
            if pid == _find_helper_pid(interface):  # again, because `process` may be a new one with the same pid
                signal.pidfd_send_signal(process, signal.SIGTERM)
                if not select.select([process], [], [], _STOP_TIMEOUT_S)[0]:
                    raise NotOpened(
                        f"the helper of {interface} did not stop within {_STOP_TIMEOUT_S:.0f} s; see its log"
                    )
        finally:
            os.close(process)
