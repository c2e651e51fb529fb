"""Keep the domains in --split-dns on a link that leads into the mesh or nowhere, so that no other server is asked.

systemd-resolved ties a domain to a link (split_dns.py), and the mesh's interface goes with its tunnels. So from boot
until the agent is ready, and from the moment that it stops, a placeholder *holds* the same domains, and leads nowhere.
It can't stay in between: systemd-resolved would ask through both, and wait for it whenever the subnet has no such name.

Each instance notes what it needs in a `Claim`. `_enforce_claims` makes the host agree with all of them, and
wesher-domains.service calls it again whenever another program has changed a link's DNS settings, even while wesher is
stopped.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from glob import glob
from pathlib import Path
from typing import Final, NamedTuple

from pyroute2 import IPRoute, NetlinkError

from wesher.common.config.names import SplitDomain, parse_split_dns
from wesher.common.config.settings import Settings
from wesher.common.host.files import read_text, write_file
from wesher.common.host.programs import run_program
from wesher.common.host.syscalls import IN_CREATE, IN_DELETE, IN_MOVED_TO, add_watch, watch_file
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import show_unit
from wesher.launcher.names import split_dns
from wesher.launcher.names.rival_domains import is_rival, take_rivals
from wesher.launcher.units import link_unit
from wesher.launcher.wireguard.link_setup import NO_LINK_LOCAL_ADDRESS
from wesher.warden.service_manager import ServiceManager

_CLAIM_FILE: Final = "/run/wesher-priv/{unit}.split-dns"
"""The agent's unit tests whether this exists, so that other nodes don't wait for Python."""

_DUMMY_ADDRESS: Final = "192.0.0.8"
"""From RFC 7600. systemd-resolved ignores an interface without a carrier, or without an address of global scope."""

_MAX_SEARCH_DOMAINS: Final = 6
"""How many of them our link takes over from rivals. A DHCP server must not be able to overfill its list."""

_STATE_DIRECTORIES: Final = (
    *("/run/systemd/resolve", "/run/systemd/resolve/netif"),
    *("/run/systemd/netif", "/run/systemd/netif/links", "/run/systemd/netif/leases"),
)
"""systemd-resolved and systemd-networkd replace a file in one of these after each change to a link's DNS settings.
Neither announces that on the bus."""

_RECHECK_DELAYS_S: Final = (0.01, 0.2, 2.0)
"""We may see systemd-networkd's file before systemd-resolved has read it."""

_RETRY_INTERVAL_S: Final = 5.0
_MAX_PASSES_IN_10_S: Final = 60  # beyond that, another program is undoing our changes


class Claim(NamedTuple):
    """An instance's split `domains`, which its placeholder has too while they are held."""

    interface: str
    domains: tuple[SplitDomain, ...]
    is_held: bool


def hold_domains(instance: Instance, settings: Settings) -> None:
    """Give the domains in the instance's `settings` to its placeholder. Raises UserError."""
    if split_dns.select_tunnelled(settings):
        _make_claim(instance, settings, is_held=True)


def release_domains(instance: Instance, settings: Settings) -> None:
    """Give the domains in the `settings` to the mesh's interface, or take its former ones away. Raises UserError."""
    if split_dns.select_tunnelled(settings):
        _make_claim(instance, settings, is_held=False)
        return

    had_domains = os.path.exists(_locate_claim(instance))
    forget_domains(instance)
    if had_domains and split_dns.has_resolved():
        split_dns.revert_link(settings.get_text("interface"))


def forget_domains(instance: Instance) -> None:
    """Let the usual servers have the queries again, now and after a boot. Raises UserError."""
    with suppress(OSError):  # it is missing, or /etc is read-only
        os.unlink(_locate_boot_link(instance))
    if not os.path.exists(_locate_claim(instance)):
        return

    run_program("systemctl", "stop", instance.get_unit("domains"))
    with _lock_claims():
        _delete_placeholder(instance)
        os.unlink(_locate_claim(instance))
        _enforce_claims()


def forget_all_domains() -> None:
    """Forget the domains of every instance that has had any since the boot. Raises UserError."""
    for instance in _list_claimants():
        forget_domains(instance)


def keep_domains(instance: Instance, settings: Settings) -> None:
    """Hold the domains unless wesher has run since the boot, and then enforce the claims until the unit is stopped."""
    service_manager = ServiceManager(os.environ)
    os.environ.pop("NOTIFY_SOCKET", None)  # resolvectl would report its own exit there
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # after a rollback, release 1.0's unit would count as failed

    events = IN_CREATE | IN_DELETE | IN_MOVED_TO
    watch = watch_file("/run/systemd", IN_CREATE)  # those directories appear when the services first start
    with _lock_claims():
        if not os.path.exists(_locate_claim(instance)):
            if not split_dns.select_tunnelled(settings):
                service_manager.ready("no domains")
                return
            _write_claim(instance, settings, is_held=True)

    delays = list(_RECHECK_DELAYS_S)
    recent_passes: deque[float] = deque(maxlen=_MAX_PASSES_IN_10_S)
    last_error = ""
    while True:
        for directory in _STATE_DIRECTORIES:
            with suppress(FileNotFoundError):
                add_watch(watch, directory, events)

        try:
            with _lock_claims():
                is_settled = _enforce_claims()
            last_error = ""
        except UserError as error:
            is_settled = False
            if str(error) != last_error:
                messages.warn(str(error))
            last_error = str(error)
        service_manager.ready("keeping the domains of split-dns")

        recent_passes.append(time.monotonic())
        if len(recent_passes) == recent_passes.maxlen and recent_passes[-1] - recent_passes[0] < 10:
            time.sleep(0.5)

        timeout_s = None if is_settled else _RETRY_INTERVAL_S
        if delays:
            timeout_s = delays.pop(0)
        if select.select([watch], [], [], timeout_s)[0]:
            os.read(watch, 1 << 20)
            delays = list(_RECHECK_DELAYS_S)


def _make_claim(instance: Instance, settings: Settings, *, is_held: bool) -> None:
    """Note the instance's domains, enforce that, and have it enforced from now on and from every boot."""
    link_unit(_locate_boot_link(instance))
    try:
        with _lock_claims():
            _write_claim(instance, settings, is_held=is_held)
            _enforce_claims()
    finally:
        # Release 1.0's unit counts as active after its process has exited.
        unit = instance.get_unit("domains")
        verb = "restart" if show_unit(unit, "SubState").get("SubState") == "exited" else "start"
        run_program("systemctl", verb, "--no-block", unit)


def _enforce_claims() -> bool:
    """Make the links and their domains agree with the claims. Return False if that has to be tried again: a link
    has kept a rival, or a placeholder stands in for an interface that may yet become usable.

    The caller holds the lock. Raises UserError.
    """
    if not split_dns.has_resolved():
        return True
    claims = _read_claims()

    split_domains = [split.domain for claim in claims.values() for split in claim.domains]
    rivals, is_settled = take_rivals(split_domains, [claim.interface for claim in claims.values()])
    search_domains = [split_dns.get_name(rival) for rival in rivals if not rival.startswith("~")]

    for instance, claim in claims.items():
        # Our link completes the short names that a rival used to.
        names = [split.domain for split in claim.domains]
        searched = [name for name in dict.fromkeys(search_domains) if is_rival(name, names)][:_MAX_SEARCH_DOMAINS]
        domains = [*searched, *(f"~{name}" for name in names if name not in searched)]
        resolvers = list(claim.domains[0].resolvers)  # all domains have the same

        placeholder, _ = split_dns.name_placeholder(instance)
        needs_placeholder = claim.is_held or not _has_address(claim.interface)  # as while a node stays out of the mesh
        if needs_placeholder and not _has_address(placeholder):
            _create_placeholder(instance)

        links = {name: index for index, name in socket.if_nameindex()}
        holders = [placeholder, claim.interface] if needs_placeholder else [claim.interface]
        for link in filter(links.__contains__, holders):
            index = links[link]
            has_domains = sorted(split_dns.read_domains().get(index, ())) == sorted(domains)
            if not (has_domains and split_dns.read_servers().get(index) == resolvers and split_dns.asks_plainly(index)):
                split_dns.assign_domains(link, domains, resolvers)

        if not needs_placeholder and placeholder in links:
            _delete_placeholder(instance)
        if needs_placeholder and not claim.is_held:
            is_settled = False
    return is_settled


@contextmanager
def _lock_claims() -> Iterator[None]:
    directory = os.open(os.path.dirname(_CLAIM_FILE), os.O_RDONLY)  # which only root may read
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _write_claim(instance: Instance, settings: Settings, *, is_held: bool) -> None:
    domains = ",".join(map(str, split_dns.select_tunnelled(settings)))
    content = json.dumps([settings.get_text("interface"), domains, is_held])
    write_file(_locate_claim(instance), content.encode(), durable=False)


def _read_claims() -> dict[Instance, Claim]:
    claims = {}
    for instance in _list_claimants():
        with suppress(ValueError):  # release 1.0 leaves the file empty
            interface, domains, is_held = json.loads(read_text(_locate_claim(instance)))
            claims[instance] = Claim(interface, parse_split_dns(domains), is_held)
    return claims


def _list_claimants() -> list[Instance]:
    paths = [path for unit in ("wesher", "wesher@*") for path in sorted(glob(_CLAIM_FILE.format(unit=unit)))]
    return [Instance.of_unit(Path(path).stem) for path in paths]


def _locate_claim(instance: Instance) -> str:
    return _CLAIM_FILE.format(unit=instance.get_unit())


def _locate_boot_link(instance: Instance) -> str:
    return f"/etc/systemd/system/multi-user.target.wants/{instance.get_unit('domains')}.service"


def _has_address(link: str) -> bool:
    with suppress(OSError, NetlinkError), IPRoute() as routing:  # the link is missing
        return any(address["scope"] == 0 for address in list(routing.get_addr(index=socket.if_nametoindex(link))))
    return False


def _create_placeholder(instance: Instance) -> None:
    # A veth pair has a carrier, and unlike a dummy interface, it is in every kernel that can run containers.
    name, peer = split_dns.name_placeholder(instance)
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


def _delete_placeholder(instance: Instance) -> None:
    name, _ = split_dns.name_placeholder(instance)
    try:
        with IPRoute() as routing:
            for index in routing.link_lookup(ifname=name):
                routing.link("del", index=index)
    except NetlinkError as error:
        raise UserError(f"cannot delete {name}: {os.strerror(error.code)}; run: sudo ip link del dev {name}") from None
