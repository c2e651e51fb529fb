"""Create the helper's WireGuard link, or take over wireguard-go's, and give it its alias, MTU, key and port.

Importing pyroute2 is slow, so the launcher imports this module only after it has started the agent, which spends that
time on its own imports.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from nacl.public import PrivateKey
from pyroute2 import IPRoute, NetlinkError, WireGuard

from privhelper.bounds import MAIN_TABLE
from privhelper.routing import ALIAS
from privhelper.wireguard_go import UserspaceDevice
from wesher.common.host.wireguard import Backend
from wesher.common.wording.faults import Fault
from wesher.launcher.wireguard.link import WIREGUARD, WireGuardLink, read_userspace_device
from wesher.warden.options import Pinned

NO_LINK_LOCAL_ADDRESS: Final = {"attrs": [("AF_INET6", {"attrs": [("IFLA_INET6_ADDR_GEN_MODE", 1)]})]}


def set_up_link(pinned: Pinned, uapi: socket.socket | None, node_key: bytes | None, *, keep: bool) -> WireGuardLink:
    """Set up wireguard-go's link if `uapi` is a connection to it, or else a new kernel link. Its private key is
    `node_key`, or a new one. Raises OSError."""
    if uapi is None:
        return create_kernel_link(pinned, node_key)
    return take_over_userspace_link(pinned, uapi, node_key, keep=keep)


def create_kernel_link(pinned: Pinned, node_key: bytes | None = None) -> WireGuardLink:
    """Create and set up a kernel WireGuard link, leaving none behind after an error. Raises FileExistsError if the
    name is taken, and OSError if the kernel refuses."""
    name = pinned.interface
    private, public = _make_key_pair(node_key)
    with _convert_errors_and_mute_log(name), IPRoute() as routing:
        routing.link("add", ifname=name, kind=WIREGUARD)
        try:
            # This sets the alias by which wesher recognises the links that it may clean up. It comes first, so that
            # a crash can't leave our private key in a link without that alias.
            index = configure_link(routing, pinned)
            with WireGuard() as device:
                device.set(name, listen_port=pinned.wireguard_port, private_key=b64encode(private))
            routing.link("set", index=index, state="up")
        except BaseException:
            routing.link("del", ifname=name)
            raise
    return WireGuardLink(Backend.KERNEL, index, public, device.prid)


def take_over_userspace_link(
    pinned: Pinned, uapi: socket.socket, node_key: bytes | None, *, keep: bool
) -> WireGuardLink:
    """Return wireguard-go's link, ready for use. Raises OSError.

    If an earlier run has set the link up with the right key and port, its tunnels are working, so nothing is changed.
    Otherwise the link is emptied, given its key and port, and brought up.
    """
    current_port, current_key = read_userspace_device(uapi, pinned)
    has_right_port = current_port == pinned.wireguard_port
    has_right_key = current_key == node_key
    if node_key is None:  # any key will do
        has_right_key = bool(current_key)

    with _convert_errors_and_mute_log(pinned.interface), IPRoute() as routing:
        (link,) = routing.link("get", ifname=pinned.interface)
        is_set_up = link.get_attr("IFLA_IFALIAS") == ALIAS  # `configure_link` gives it that alias
        if is_set_up and has_right_key and has_right_port:
            public = bytes(PrivateKey(current_key).public_key)
            return WireGuardLink(Backend.USERSPACE, link["index"], public, uapi=uapi, keep=keep)

        private, public = _make_key_pair(node_key)
        index = configure_link(routing, pinned)
        empty_link(routing, index)

        device = UserspaceDevice(uapi, pinned.wireguard_port, pinned.keepalive)
        device.clear()
        device.exchange("set=1", f"private_key={private.hex()}", f"listen_port={pinned.wireguard_port}")
        routing.link("set", index=index, state="up")
    return WireGuardLink(Backend.USERSPACE, index, public, uapi=uapi, keep=keep)


def configure_link(routing: IPRoute, pinned: Pinned) -> int:
    """Give the link wesher's alias and its MTU, and return its ifindex. The link gets no link-local address, because no
    peer would answer multicast from it."""
    (link,) = routing.link("get", ifname=pinned.interface)
    index: int = link["index"]
    routing.link("set", index=index, ifalias=ALIAS, mtu=pinned.mtu)
    try:
        routing.link("set", index=index, IFLA_AF_SPEC=NO_LINK_LOCAL_ADDRESS)
    except NetlinkError:
        if pinned.overlay_net.version == 6:
            raise  # an IPv4 overlay also works on a host without IPv6
    return index


def empty_link(routing: IPRoute, index: int) -> None:
    """Remove every address and route that an earlier run has left on the administrator's link."""
    routing.flush_addr(index=index)
    for family in (socket.AF_INET, socket.AF_INET6):
        routing.flush_routes(family=family, table=MAIN_TABLE, oif=index)


def disconnect_link(interface: str) -> bool:
    """End the tunnels of a link that has no helper, and return whether there was such a link. Raises OSError.

    A kernel link is deleted. wireguard-go would exit without its link, so that one is only emptied and brought down. It
    also loses its alias, which makes the next launcher reset it.
    """
    with _convert_errors_and_mute_log(interface), IPRoute() as routing:
        for link in routing.get_links():
            if link.get_attr("IFLA_IFNAME") != interface or link.get_attr("IFLA_IFALIAS") != ALIAS:
                continue
            if link.get_nested("IFLA_LINKINFO", "IFLA_INFO_KIND") == WIREGUARD:
                routing.link("del", index=link["index"])
            else:
                routing.link("set", index=link["index"], state="down", ifalias="")
                empty_link(routing, link["index"])
            return True
    return False


def _make_key_pair(node_key: bytes | None) -> tuple[bytes, bytes]:
    """Return `node_key` or a new private key, and its public key. A new key is stored nowhere but in WireGuard."""
    private = PrivateKey.generate() if node_key is None else PrivateKey(node_key)
    return bytes(private), bytes(private.public_key)


@contextmanager
def _convert_errors_and_mute_log(interface: str) -> Iterator[None]:
    """Turn pyroute2's errors into OSError, and keep it from logging the kernel's answers: an error answer repeats the
    request, which contains the private key."""
    logging.disable()
    try:
        yield
    except NetlinkError as error:
        faults = {errno.EEXIST: Fault.INTERFACE_EXISTS, errno.EPERM: Fault.INTERFACE_REFUSED}
        reason = str(faults[error.code](name=interface)) if error.code in faults else os.strerror(error.code)
        raise OSError(error.code, reason) from None
    finally:
        logging.disable(logging.NOTSET)
