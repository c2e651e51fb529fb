"""Check WireGuard, its port, the interface name and the overlay net before the launcher creates anything.

`wesher check` uses the same functions, except those that delete a link or make the kernel load a module.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from privhelper.routing import ALIAS
from privhelper.sandbox import NoSandbox
from wesher.common.wording.faults import Fault
from wesher.launcher.routing import overlay_check
from wesher.launcher.routing.dhcp_links import read_dhcp_links
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard import wireguard_go
from wesher.launcher.wireguard.backend import make_no_wireguard_error, predict_kernel_wireguard
from wesher.launcher.wireguard.link import is_stale_go_link
from wesher.warden.host_networks import read_networks, surroundings
from wesher.warden.options import Pinned

EXIT_TIMEOUT_S: Final = 5.0  # for the wireguard-go of an earlier run to exit


class Preflight:
    """The checks for `pinned`, sharing one netlink connection. A method raises LaunchError if the start must fail."""

    def __init__(self, pinned: Pinned) -> None:
        self._pinned = pinned
        self.routing = links.open_rtnetlink()

    def close(self) -> None:
        self.routing.close()

    def check_overlay(self) -> str | None:
        """Return a warning about this host's networks in the overlay net, or None. Raises LaunchError if fatal."""
        with _convert_to_launch_error():
            host = read_networks(self.routing, self._pinned.overlay_net, dhcp_links=read_dhcp_links())
            around = surroundings(host, self._pinned.overlay_net)
            ipv6_remedy = links.find_ipv6_remedy(self.routing, self._pinned.interface)
            return overlay_check.check_overlay(self._pinned, around, ipv6_remedy=ipv6_remedy)

    def has_stale_link(self, *, in_kernel: bool) -> bool:
        """Return whether an earlier run left a link of this name. Raises LaunchError if there is one that isn't
        wesher's. If this run uses wireguard-go (`in_kernel` is False), any link of this name is an error."""
        name = self._pinned.interface
        with _convert_to_launch_error():
            link = links.find_link(self.routing, name)
            if link is None:
                return False

            # Only the kernel's links outlive a run. A TUN link disappears with its process, so it is still in use.
            may_be_leftover = in_kernel and link.kind != links.TUN
            if not may_be_leftover:
                cause = FileExistsError(errno.EEXIST, name)  # `wesher check` looks at the cause
                raise wireguard_go.make_taken_error(name) from cause
            try:
                # If the link is another program's, this raises FileExistsError, which becomes a LaunchError.
                stale_link = links.find_stale_link(self.routing, name, self.is_stale_without_alias)
            except PermissionError:
                raise LaunchError(f"interface {name} already exists; use sudo to see whether it is wesher's") from None
            return stale_link is not None

    def predict_helper_link_kind(self, wireguard_mode: str) -> str | None:
        """Return the kind of link that a separate helper would use: TUN for a wireguard-go that is already running, or
        WIREGUARD for the kernel's. Return None if the kernel's support can't be known without creating a link.

        Raises LaunchError if the helper would have no WireGuard, or if another kind of link has the interface's name.
        """
        name = self._pinned.interface
        with _convert_to_launch_error():
            link = links.find_link(self.routing, name)
        if link is not None and link.kind not in (links.TUN, links.WIREGUARD):
            raise LaunchError(str(Fault.INTERFACE_EXISTS(name=name)))

        is_tun = link is not None and link.kind == links.TUN
        if wireguard_mode == "userspace" and not is_tun:
            raise LaunchError(str(Fault.NO_WIREGUARD_GO(interface=name)))
        if is_tun and wireguard_mode != "kernel":
            return links.TUN

        in_kernel = predict_kernel_wireguard()
        if in_kernel is None:
            return None
        if not in_kernel:
            raise make_no_wireguard_error(wireguard_mode, name)
        return links.WIREGUARD

    def is_helper_link(self) -> bool:
        """Return whether the link has wesher's alias, and so belongs to a helper that is or was running."""
        with _convert_to_launch_error():
            link = links.find_link(self.routing, self._pinned.interface)
        return link is not None and link.alias == ALIAS

    def delete_stale_link(self) -> None:
        """Delete the link if an earlier run left it. Raises LaunchError if the link is not wesher's."""
        with _convert_to_launch_error():
            links.delete_stale_link(self.routing, self._pinned.interface, self.is_stale_without_alias)

    def is_stale_without_alias(self, index: int) -> bool:
        """Return whether the link `index`, which lacks wesher's alias, is a leftover anyway: it has neither key nor
        peers, or a crashed Go wesher created it."""
        host = read_networks(self.routing, self._pinned.overlay_net)
        return links.is_unconfigured(index) or is_stale_go_link(host, self._pinned, index)

    def check_port(self, exit_timeout_s: float = 0) -> None:
        """Raise LaunchError if WireGuard's port is in use, as it is by a stale link until that is deleted. Wait up to
        `exit_timeout_s` for the wireguard-go of an earlier run to exit."""
        deadline = time.monotonic() + exit_timeout_s
        while True:
            try:
                links.check_port(self._pinned.wireguard_port)
            except OSError as error:
                may_wait = error.errno == errno.EADDRINUSE and time.monotonic() < deadline
                if not may_wait or not wireguard_go.is_any_running():
                    raise make_port_error(self._pinned.wireguard_port, error) from None
            else:
                return
            time.sleep(0.05)


def make_port_error(port: int, error: OSError) -> LaunchError:
    return LaunchError(str(Fault.WIREGUARD_PORT_TAKEN(port=port, error=error.strerror)))


def make_start_error(error: OSError | NoSandbox, wireguard_port: int) -> LaunchError:
    """Return the error for a start that failed after the preflight. Another program may have taken the port since."""
    if isinstance(error, NoSandbox):
        return LaunchError(str(error))
    if error.errno == errno.EADDRINUSE:
        return make_port_error(wireguard_port, error)
    return LaunchError(f"cannot start: {error.strerror or error}")


@contextmanager
def _convert_to_launch_error() -> Iterator[None]:
    try:
        yield
    except overlay_check.OverlayConflict as error:
        raise LaunchError(str(error)) from None
    except OSError as error:
        raise LaunchError(error.strerror or str(error)) from None
