"""Hand the domains in --split-dns between the mesh's interface and a placeholder, so that no other server is asked.

systemd-resolved ties a domain to an interface (split_dns.py), and the mesh's goes with its tunnels. So from boot until
the agent is ready, and from the moment that it stops, a placeholder has the same domains, and leads nowhere. It can't
stay in between: systemd-resolved would ask through both, and wait for it whenever the subnet has no such name.
"""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from glob import glob
from pathlib import Path
from typing import Final

from pyroute2 import IPRoute, NetlinkError

from wesher.common.config.names import PLACEHOLDER_PREFIX
from wesher.common.config.settings import Settings
from wesher.common.host.files import write_file
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.launcher.split_dns import assign_domains, has_resolved, revert_domains, select_tunnelled
from wesher.launcher.units import link_unit
from wesher.launcher.wireguard.link_setup import NO_LINK_LOCAL_ADDRESS

_MARKER: Final = "/run/wesher-priv/{unit}.split-dns"
"""Exists while an interface may have domains. The unit tests for it, so that other nodes don't wait for Python."""

_DUMMY_ADDRESS: Final = "192.0.0.8"
"""From RFC 7600. systemd-resolved ignores an interface without a carrier, or without an address of global scope."""


def hold_domains(instance: Instance, settings: Settings) -> None:
    """Give the domains in the instance's `settings` to its placeholder. Raises UserError."""
    domains = select_tunnelled(settings)
    if not domains:
        return

    _hold_at_every_boot(instance)
    if not has_resolved():
        return

    # A veth pair has a carrier, and unlike a dummy interface, it is in every kernel that can run containers.
    name, peer = _name_placeholder(instance)
    try:
        with IPRoute() as routing:
            if not routing.link_lookup(ifname=name):
                routing.link("add", ifname=name, kind="veth", peer=peer)
            for end in (peer, name):
                (index,) = routing.link_lookup(ifname=end)
                with suppress(NetlinkError):  # the host has no IPv6
                    routing.link("set", index=index, IFLA_AF_SPEC=NO_LINK_LOCAL_ADDRESS)
                routing.link("set", index=index, state="up")
            routing.addr("replace", index=index, address=_DUMMY_ADDRESS, prefixlen=32)
    except NetlinkError as error:
        raise UserError(f"cannot create {name} to hold the domains of split-dns: {os.strerror(error.code)}") from None
    assign_domains(name, domains)


def release_domains(instance: Instance, settings: Settings) -> None:
    """Give the domains in the `settings` to the mesh's interface, or take its former ones away. Raises UserError."""
    interface = settings.get_text("interface")
    domains = select_tunnelled(settings)
    if not domains:
        had_domains = os.path.exists(_MARKER.format(unit=instance.get_unit()))
        forget_domains(instance)
        if had_domains and has_resolved():
            revert_domains(interface)
        return

    _hold_at_every_boot(instance)
    if not has_resolved():
        return
    assign_domains(interface, domains)

    with IPRoute() as routing:
        has_address = any(list(routing.get_addr(index=index)) for index in routing.link_lookup(ifname=interface))
    if has_address:  # a node that has to stay out of the mesh has none
        _delete_placeholder(instance)


def forget_domains(instance: Instance) -> None:
    """Let the usual servers have the queries again, now and after a boot. Raises UserError."""
    _delete_placeholder(instance)
    for path in (_locate_boot_link(instance), _MARKER.format(unit=instance.get_unit())):
        with suppress(OSError):  # it is missing, or /etc is read-only
            os.unlink(path)


def forget_all_domains() -> None:
    """Forget the domains of every instance that has had any since the boot. Raises UserError."""
    for unit in ("wesher", "wesher@*"):
        for marker in glob(_MARKER.format(unit=unit)):
            forget_domains(Instance.of_unit(Path(marker).stem))


def _hold_at_every_boot(instance: Instance) -> None:
    write_file(_MARKER.format(unit=instance.get_unit()), b"", durable=False)
    link_unit(_locate_boot_link(instance))


def _locate_boot_link(instance: Instance) -> str:
    return f"/etc/systemd/system/multi-user.target.wants/{instance.get_unit('domains')}.service"


def _name_placeholder(instance: Instance) -> tuple[str, str]:
    """Return the names of both its ends. They have no room for the instance's name."""
    stem = f"{PLACEHOLDER_PREFIX}{zlib.crc32(instance.name.encode()) & 0xFFFF:04x}"
    return f"{stem}a", f"{stem}b"


def _delete_placeholder(instance: Instance) -> None:
    name, _ = _name_placeholder(instance)
    try:
        with IPRoute() as routing:
            for index in routing.link_lookup(ifname=name):
                routing.link("del", index=index)
    except NetlinkError as error:
        raise UserError(f"cannot delete {name}: {os.strerror(error.code)}; run: sudo ip link del dev {name}") from None
