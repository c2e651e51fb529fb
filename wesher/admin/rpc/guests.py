"""Serve the mesh file's guests on this node, cut them off, and keep the record of them.

A host has one interface for guests. Once a mesh file has claimed it, the host's other meshes neither see nor change it.
Nothing here is rolled back: access is withdrawn first and granted last, and repeating a request completes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from privhelper.addressing import Network
from wesher.admin import guest_link
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
from wesher.admin.retired_guests import add_known, add_retired, read_guest_record
from wesher.admin.settings.planning import get_daemon
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.expiry import has_expired
from wesher.common.config.guests import MAX_GUESTS
from wesher.common.config.options import GUESTS_FILE, Contact, parse_port
from wesher.common.host import clock
from wesher.common.host.files import read_text
from wesher.common.host.release import is_in_container
from wesher.common.mesh_file.guests import check_guest_name, parse_guest_endpoint, parse_guest_net
from wesher.common.output.messages import CommandError, UserError
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import (
    CutOffGuests,
    Done,
    EraseGuestKey,
    GetGuestKey,
    GuestInterface,
    GuestKey,
    KnownGuest,
    RememberGuests,
    Retired,
    RetireGuests,
    ServeGuests,
)
from wesher.common.rpc.sealing import unseal
from wesher.common.service.instance import Instance, Settings
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.service.systemd import has_systemd
from wesher.common.wire.limits import MAX_NAME_BYTES
from wesher.common.wording.text import Name
from wesher.gateway.guests import (
    Claim,
    Guest,
    add_guest,
    claim_link,
    find_keys,
    read_claim,
    read_guests,
    read_link,
    remove_peers,
    replace_private_key,
)
from wesher.gateway.system import can_expire_guests
from wesher.launcher.approved_name import read_private_key
from wesher.launcher.wireguard.link import check_port


class GuestFacts(NamedTuple):
    guests: tuple[protocol.Guest, ...] = ()
    interface: GuestInterface | None = None
    retired: Retired = Retired()
    known: tuple[KnownGuest, ...] = ()
    problem: str = ""
    can_expire: bool = True  # only tested once there is a link, since nft may have to load a module
    link_age_s: int | None = None


def gather_guest_facts(unit: str) -> GuestFacts:
    """Return whatever can be read, because revoking a node takes every other node's facts."""
    instance = Instance.of_unit(unit)
    retired, known, problem = read_guest_record(instance)
    facts = GuestFacts(retired=retired, known=known, problem=problem)
    try:
        if (text := read_text(GUESTS_FILE)) and not _is_foreign(text, instance):
            facts = facts._replace(can_expire=can_expire_guests())
            facts = facts._replace(guests=tuple(_describe_guests(text)), link_age_s=guest_link.measure_age_s())
            return facts._replace(interface=_describe_interface(text))
    except (UserError, ValueError, OSError) as error:
        return facts._replace(problem=problem or str(error))
    return facts


def _is_foreign(text: str, instance: Instance) -> bool:
    return (claim := read_claim(text)) is not None and claim.unit != instance.get_unit()


def _describe_guests(text: str) -> Iterator[protocol.Guest]:
    tunnels = {}
    with suppress(CommandError):
        tunnels = guest_link.read_tunnels()
    for one in read_guests(text):
        yield protocol.Guest(
            name=Name(one.name.encode("ascii", "replace")[:MAX_NAME_BYTES].decode()),  # it may be edited by hand
            reach=one.reach,
            address=one.address,
            public_key=parse_public_key(one.public_key),
            has_names=bool(one.names),
            has_exit=one.has_exit,
            is_from_file=one.is_from_file,
            expires_at=one.expires_at,
            is_expired=has_expired(one.expires_at, clock.wall()),
            last_handshake_s=tunnels[one.public_key].last_handshake_s if one.public_key in tunnels else None,
        )


def _describe_interface(text: str) -> GuestInterface:
    link, claim = read_link(text), read_claim(text)
    return GuestInterface(
        net=link.address.network,
        port=claim.port if claim else link.port,
        public_key=parse_public_key(guest_link.derive_public_key(link.private_key)),
        is_up=guest_link.is_up() and (claim is None or guest_link.is_in_force(text)),
        is_from_file=claim is not None,
        is_dormant=guest_link.is_dormant(text),
        outer_addresses=tuple(dict.fromkeys(net[0] for one in read_guests(text) for net in one.excepted)),
    )


def remember_guests(unit: str, request: RememberGuests) -> Done:
    """Add guests to this node's record. Raises UserError or ValueError."""
    _require_host()
    with guest_link.lock_file():
        add_known(Instance.of_unit(unit), request.guests)
    return Done()


def cut_off_guests(unit: str, request: CutOffGuests) -> Done:
    """End these guests' tunnels, and take them out of the link's file. Raises UserError."""
    _require_host()
    with guest_link.lock_file() as text:
        return Done(warnings=_remove_guests(Instance.of_unit(unit), text, Retired(keys=request.keys)))


def retire_guests(unit: str, request: RetireGuests) -> Done:
    """Record a revocation, and cut off any guest that it hits, even if the disk is full. Raises UserError."""
    _require_host()
    instance = Instance.of_unit(unit)
    with guest_link.lock_file() as text:
        try:
            add_retired(instance, request)
        except UserError as error:
            _remove_guests(instance, text, request)
            raise _make_unsaved_error(error) from None
        warnings = _remove_guests(instance, text, request)

    problem = read_guest_record(instance).problem
    return Done(warnings=(*warnings, problem) if problem else warnings)


def _remove_guests(instance: Instance, text: str, unwanted: Retired) -> tuple[str, ...]:
    """Remove the guests with these keys or addresses from the link, whose file has this `text`, and return any
    warnings. They are disconnected even if the file can't be written. Raises UserError."""
    if _is_foreign(text, instance):
        return ()
    keys = {*map(encode_key, unwanted.keys), *find_keys(text, unwanted.addresses)}
    rest = remove_peers(text, keys)
    try:
        if rest != text:
            guest_link.save_file(rest)
    except UserError as error:
        raise _make_unsaved_error(error) from None
    finally:
        guest_link.disconnect(keys)

    try:
        if rest != text:
            guest_link.follow_removal()
    except UserError as error:
        return (str(error),)
    return ()


def _make_unsaved_error(cause: UserError) -> CommandError:
    return CommandError(f"the removed guests cannot connect here now, but that may not last, because {cause}")


def serve_guests(unit: str, settings: Settings, request: ServeGuests) -> Done:
    """Raises UserError or ValueError."""
    _require_host()
    instance, daemon = Instance.of_unit(unit), get_daemon(settings)
    with guest_link.lock_file() as before:
        text = "" if _is_foreign(before, instance) else before
        if request.net is None:
            if read_claim(text):
                _check_adoption(read_guests(text), ())
                guest_link.make_dormant(text)
            return Done()
        if text != before:
            guest_link.require_unclaimed(before)
        _check_request(request, instance)
        guest_link.require_programs()
        _check_expiry_support(request)
        present = read_guests(text)
        wanted = [*_convert_guests(request, daemon, present)]
        _check_adoption(present, wanted)
        claim = Claim(instance.get_unit(), request.port)
        after = _plan_interface(text, request.net, claim, settings.parse("overlay-net"))
        if request.sealed_key:
            after = replace_private_key(after, _open_sealed_key(request.sealed_key, settings, instance))
        link_key = guest_link.derive_public_key(read_link(after).private_key)
        for guest in wanted:
            if guest.public_key == link_key:
                raise CommandError(f"{guest.name} has the public key of this node; use the device's own")
            after = add_guest(after, guest)
        warnings = guest_link.enforce(text, after)
    return Done(warnings=(*warnings, *_list_warnings(request, read_link(after).port, daemon.interface)))


def read_guest_key(unit: str, _request: GetGuestKey) -> GuestKey:
    """Return the private key of the link, which this mesh must have claimed. Raises UserError or ValueError."""
    _require_host()
    with guest_link.lock_file() as text:
        if not _is_claimed(text, Instance.of_unit(unit)):
            raise CommandError("it serves no guests for this mesh")
        return GuestKey(private_key=parse_public_key(read_link(text).private_key))


def erase_guest_key(unit: str, request: EraseGuestKey) -> Done:
    """Delete the link's file if it has this key, which another node has taken over. Raises UserError or ValueError."""
    _require_host()
    with guest_link.lock_file() as text:
        if not _is_claimed(text, Instance.of_unit(unit)):
            return Done()
        if guest_link.derive_public_key(read_link(text).private_key) != encode_key(request.public_key):
            return Done()
        if not guest_link.is_dormant(text):
            raise CommandError("it still serves guests with the key that should be erased; run the command again")
        guest_link.save_file("")
    return Done()


def _is_claimed(text: str, instance: Instance) -> bool:
    return read_claim(text) is not None and not _is_foreign(text, instance)


def _open_sealed_key(box: bytes, settings: Settings, instance: Instance) -> str:
    """Return the key as the link's file has it. Raises CommandError if it has been retired, or ValueError."""
    node_key = read_private_key(settings.get_text("key-dir"), settings.get_text("interface"))
    if node_key is None:
        raise CommandError("it has no node key; see: sudo wesher status")
    encoded = encode_key(unseal(box, node_key))
    public_key = parse_public_key(guest_link.derive_public_key(encoded))
    if public_key in read_guest_record(instance).retired.keys:
        raise CommandError("this guest-key has been replaced; update your mesh file")
    return encoded


def _require_host() -> None:
    if is_in_container():
        raise CommandError("a node in a container cannot serve guests; choose another")


def _check_request(request: ServeGuests, instance: Instance) -> None:
    """wg-quick runs commands from the file as root, so rely on none of the sender's checks."""
    net, guests = parse_guest_net(str(request.net)), request.guests
    parse_guest_endpoint(str(Contact(request.host, parse_port(str(request.port)))))
    retired, _, problem = read_guest_record(instance)
    if problem:
        raise CommandError(problem)
    if len(guests) > MAX_GUESTS:
        raise CommandError(f"a node can serve at most {MAX_GUESTS} guests")
    gone, taken = {*retired.keys, *retired.addresses}, set[object]((net[0], net[1], net[-1]))
    for one in guests:
        own = {check_guest_name(one.name.raw), one.public_key, one.address}
        if own & gone:
            raise CommandError(f"{one.name} has the key or address of a removed guest; update your mesh file")
        if own & taken or not any(one.public_key or b"") or one.address is None or one.address not in net:
            raise CommandError(f"{one.name} needs a name, a key and an address in {net} of its own")
        if any(network.version != net.version for network in one.reach):
            raise CommandError(f"{one.name} can only reach IPv4 networks")
        taken |= own


def _check_expiry_support(request: ServeGuests) -> None:
    """Refuse an expiry that nft can't load, which would leave this host without any of its rules at the next boot."""
    if any(guest.expires_at is not None for guest in request.guests) and not can_expire_guests():
        raise CommandError("guests cannot expire here, which takes nftables 0.9.3 and Linux 5.4; upgrade this host")


def _convert_guests(request: ServeGuests, daemon: Daemon, present: Sequence[Guest]) -> Iterator[Guest]:
    outer: tuple[Network, ...] = ()
    if any(one.has_exit for one in request.guests):
        former = {network for one in present for network in one.excepted}
        outer = guest_link.list_outer_addresses(daemon, request.host, former)
    for one in request.guests:
        if one.public_key and one.address:
            names, excepted = daemon.interface if one.has_names or one.has_exit else "", outer if one.has_exit else ()
            key = encode_key(one.public_key)
            guest = Guest(one.name.raw, key, one.address, one.reach, names, one.has_exit, excepted, is_from_file=True)
            yield guest._replace(expires_at=one.expires_at)


def _check_adoption(present: Sequence[Guest], wanted: Sequence[Guest]) -> None:
    known = {(one.public_key, one.address) for one in wanted}
    for one in present:
        if not one.is_from_file and (one.public_key, one.address) not in known:
            raise CommandError(
                f"its guest {Name(one.name)} was added by hand; add the section that `wesher-owner plan` prints, or "
                f"run there: sudo wesher guest remove {Name(one.name).argument}"
            )


def _plan_interface(text: str, net: Network, claim: Claim, overlay_net: Network) -> str:
    """Return the new file without its guests. The key stays, since it is on every device. An adopted interface keeps
    its port until the endpoint's changes, because a router may be forwarding the one to the other."""
    link = read_link(text) if text else None
    port = link.port if link and read_claim(text) in (None, claim) else claim.port
    is_new = link is None or guest_link.is_dormant(text)
    if is_new or (link and net != link.address.network):
        taken = [*guest_link.list_routed_networks(net.version), overlay_net]
        if other := next(filter(net.overlaps, taken), None):
            raise CommandError(f"{net} overlaps {other}, which this host already uses; choose another guest-net")
    if is_new or (link and port != link.port):
        try:
            check_port(port)
        except OSError as error:
            raise CommandError(
                f"UDP port {port} cannot be used for guests: {error.strerror}; choose another in guest-endpoint"
            ) from None
    return claim_link(text or guest_link.make_initial_text(net, port), claim, net, port)


def _list_warnings(request: ServeGuests, port: int, interface: str) -> Iterator[str]:
    yield from find_closed_guest_port(port)
    if port != request.port:
        yield f"the guests' interface keeps UDP port {port}, so a router has to forward port {request.port} to it"
    if any(one.has_names for one in request.guests) and find_helper(interface) and not list_hosts_files(interface):
        yield "guests get the nodes' names from the hosts file, but this node writes none; turn off no-etc-hosts"
    if not has_systemd():
        yield f"this host has no systemd, so run this after each boot: {guest_link.describe_manual_start()}"
