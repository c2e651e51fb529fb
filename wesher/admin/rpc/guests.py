"""Serve the mesh file's guests on this node, cut them off, and keep the record of them.

A host has one interface for guests. Once a mesh file has claimed it, the host's other meshes neither see nor change it.
Nothing here is rolled back: access is taken away first and granted last, and repeating a request completes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from privhelper.bounds import Address, Network
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
from wesher.admin.guests import link as guest_link
from wesher.admin.guests.retired import add_known, add_retired, read_guest_record
from wesher.admin.settings.planning import get_daemon
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.expiry import has_expired
from wesher.common.config.guests import MAX_GUESTS
from wesher.common.config.options import GUESTS_FILE, Contact, parse_port
from wesher.common.config.settings import Settings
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
    FilterExit,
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
from wesher.common.service.instance import Instance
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
from wesher.launcher.identity.approved_name import read_private_key
from wesher.launcher.wireguard.link import check_port


class GuestFacts(NamedTuple):
    """The part of `Facts` that is about guests. `problem` says why it may be incomplete."""

    guests: tuple[protocol.Guest, ...] = ()
    interface: GuestInterface | None = None
    retired: Retired = Retired()
    known: tuple[KnownGuest, ...] = ()
    problem: str = ""
    link_age_s: int | None = None


def gather_guest_facts(unit: str) -> GuestFacts:
    """Return this node's record of guests, and the guests that it serves for this mesh.

    An error only sets `problem`, and whatever has been read so far is returned. Failing would keep the owner from
    revoking a node, for which they need the facts of every other node.
    """
    instance = Instance.of_unit(unit)
    record = read_guest_record(instance)
    facts = GuestFacts(retired=record.retired, known=record.known, problem=record.problem)
    try:
        text = read_text(GUESTS_FILE)
        if not text or _is_foreign(text, instance):
            return facts

        # Add the facts in steps, so that an error keeps those of the earlier steps.
        facts = facts._replace(guests=tuple(_describe_guests(text)), link_age_s=guest_link.measure_age_s())
        return facts._replace(interface=_describe_interface(text))
    except (UserError, ValueError, OSError) as error:
        return facts._replace(problem=record.problem or str(error))


def _is_foreign(text: str, instance: Instance) -> bool:
    """Return whether another of this host's meshes has claimed the link, whose file has this `text`."""
    claim = read_claim(text)
    return claim is not None and claim.unit != instance.get_unit()


def _describe_guests(text: str) -> Iterator[protocol.Guest]:
    """Yield the guests in the file's `text`, each with the age of its last handshake if WireGuard reports one."""
    tunnels = {}
    with suppress(CommandError):
        tunnels = guest_link.read_tunnels()

    for guest in read_guests(text):
        name = guest.name.encode("ascii", "replace")[:MAX_NAME_BYTES].decode()  # it may have been edited by hand
        tunnel = tunnels.get(guest.public_key)
        yield protocol.Guest(
            name=Name(name),
            reach=guest.reach,
            address=guest.address,
            public_key=parse_public_key(guest.public_key),
            has_names=bool(guest.names),
            has_exit=guest.has_exit,
            is_from_file=guest.is_from_file,
            expires_at=guest.expires_at,
            is_expired=has_expired(guest.expires_at, clock.wall()),
            last_handshake_s=tunnel.last_handshake_s if tunnel else None,
        )


def _describe_interface(text: str) -> GuestInterface:
    """Return the link's settings and state. A claimed link only counts as up if it matches the file's `text`."""
    link = read_link(text)
    claim = read_claim(text)
    return GuestInterface(
        net=link.address.network,
        port=claim.port if claim else link.port,
        public_key=parse_public_key(guest_link.derive_public_key(link.private_key)),
        is_up=guest_link.is_up() and (claim is None or guest_link.is_in_force(text)),
        is_from_file=claim is not None,
        is_dormant=guest_link.is_dormant(text),
        outer_addresses=_list_excepted_addresses(read_guests(text)),
    )


def _list_excepted_addresses(guests: Sequence[Guest]) -> tuple[Address, ...]:
    """Return this host's public addresses, which the guests' exit leaves out, without duplicates."""
    addresses = []
    for guest in guests:
        for network in guest.excepted:
            addresses.append(network[0])
    return tuple(dict.fromkeys(addresses))


def remember_guests(unit: str, request: RememberGuests) -> Done:
    """Add guests to this node's record. Raises UserError if it can't be written, and ValueError if a name is
    invalid."""
    _require_host()
    with guest_link.lock_file():
        add_known(Instance.of_unit(unit), request.guests)
    return Done()


def cut_off_guests(unit: str, request: CutOffGuests) -> Done:
    """End these guests' tunnels, and take them out of the link's file. Raises UserError if either fails."""
    _require_host()
    with guest_link.lock_file() as text:
        return Done(warnings=_remove_guests(Instance.of_unit(unit), text, Retired(keys=request.keys)))


def retire_guests(unit: str, request: RetireGuests) -> Done:
    """Record the request's keys and addresses as revoked, and cut off the guests that have them. Raises UserError if
    either step fails."""
    _require_host()
    instance = Instance.of_unit(unit)
    with guest_link.lock_file() as text:
        try:
            add_retired(instance, request)
        except UserError as error:
            # Cut the guests off even if the record can't be written, as on a full disk.
            _remove_guests(instance, text, request)
            raise guest_link.make_unsaved_error(error) from None
        warnings = _remove_guests(instance, text, request)

    problem = read_guest_record(instance).problem
    if problem:
        warnings += (problem,)
    return Done(warnings=warnings)


def _remove_guests(instance: Instance, text: str, unwanted: Retired) -> tuple[str, ...]:
    """Remove the guests with these keys or addresses from the link, whose file has this `text`, and return any
    warnings. Raises UserError if another mesh serves one of these keys, or if the file can't be written. In the second
    case, the guests are still disconnected."""
    keys = {encode_key(key) for key in unwanted.keys}
    if _is_foreign(text, instance):
        if remove_peers(text, keys) != text:
            raise _make_foreign_error(text, "serves such a guest")
        return ()

    return guest_link.cut_off(text, keys | find_keys(text, unwanted.addresses))


def _make_foreign_error(text: str, what: str) -> CommandError:
    """Return the error for work that only the mesh which has claimed the link, whose file has this `text`, can do."""
    claim = read_claim(text)
    unit = claim.unit if claim else "another"
    return CommandError(f"{unit}.service {what} on this host; if that is your mesh, correct `unit` in its section")


def serve_guests(unit: str, settings: Settings, request: ServeGuests) -> Done:
    """Make the link serve exactly the guests of the request, or take it down if the request has no network.

    Raises UserError or ValueError if the request is invalid, or this host can't carry it out.
    """
    _require_host()
    instance = Instance.of_unit(unit)
    daemon = get_daemon(settings)
    with guest_link.lock_file() as text:
        belongs_to_other_mesh = _is_foreign(text, instance)
        old_text = "" if belongs_to_other_mesh else text  # nothing of another mesh's file is carried over
        if request.net is None:
            if read_claim(old_text):
                _refuse_dropping_manual_guests(read_guests(old_text), wanted=())
                guest_link.make_dormant(old_text)
            return Done()

        if belongs_to_other_mesh:
            guest_link.require_unclaimed(text)  # raises if the other mesh is still using the link
        _check_request(request, instance)
        guest_link.require_programs()

        present_guests = read_guests(old_text)
        wanted_guests = list(_convert_guests(request, daemon, present_guests))
        _refuse_dropping_manual_guests(present_guests, wanted_guests)

        claim = Claim(instance.get_unit(), request.port)
        new_text = _make_link_text(old_text, request.net, claim, settings.parse("overlay-net"))
        if request.sealed_key:
            new_text = replace_private_key(new_text, _open_sealed_key(request.sealed_key, settings, instance))
        new_text = _add_guests(new_text, wanted_guests)
        warnings = guest_link.serve(old_text, new_text)
        if any(guest.names for guest in wanted_guests):
            guest_link.await_name_server(read_link(new_text).address.ip)

    host_warnings = _list_warnings(request, read_link(new_text).port, daemon.interface)
    return Done(warnings=(*warnings, *host_warnings))


def _add_guests(text: str, guests: Sequence[Guest]) -> str:
    """Return the file's `text` with these guests. Raises CommandError if one of them has the link's own key."""
    link_key = guest_link.derive_public_key(read_link(text).private_key)
    for guest in guests:
        if guest.public_key == link_key:
            raise CommandError(f"{guest.name} has the public key of this node; use the device's own")
        text = add_guest(text, guest)
    return text


def filter_exit(unit: str, request: FilterExit) -> Done:
    """Save the exit's filter, and put it in force. Raises UserError if that fails, or another mesh uses the link."""
    _require_host()
    with guest_link.lock_file() as text:
        if _is_foreign(text, Instance.of_unit(unit)):
            guest_link.require_unclaimed(text)
        guest_link.enforce_exit_filter(text, request.exit_filter)
    return Done()


def read_guest_key(unit: str, _request: GetGuestKey) -> GuestKey:
    """Return the private key of the link. Raises UserError unless this mesh has claimed the link, and ValueError if its
    file is damaged."""
    _require_host()
    with guest_link.lock_file() as text:
        if not _is_claimed(text, Instance.of_unit(unit)):
            raise CommandError("it serves no guests for this mesh")
        return GuestKey(private_key=parse_public_key(read_link(text).private_key))


def erase_guest_key(unit: str, request: EraseGuestKey) -> Done:
    """Delete the link's file if it has this key, which another node has taken over. Raises UserError if the link still
    serves guests or isn't this mesh's, and ValueError if its file is damaged."""
    _require_host()
    with guest_link.lock_file() as text:
        if not text or guest_link.derive_public_key(read_link(text).private_key) != encode_key(request.public_key):
            return Done()
        if _is_foreign(text, Instance.of_unit(unit)):
            raise _make_foreign_error(text, "has the key that should be erased")
        if not guest_link.is_dormant(text):
            raise CommandError("it still serves guests with the key that should be erased; run the command again")
        guest_link.save_file("")
    return Done()


def _is_claimed(text: str, instance: Instance) -> bool:
    """Return whether the mesh of this `instance` has claimed the link, whose file has this `text`."""
    return read_claim(text) is not None and not _is_foreign(text, instance)


def _open_sealed_key(box: bytes, settings: Settings, instance: Instance) -> str:
    """Decrypt the link's new private key, and return it as the link's file has it. Raises CommandError if this node
    has no key or the new one has been retired, and ValueError if the `box` can't be opened."""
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
    """Check the request's network, endpoint and guests. Raises CommandError or ValueError if one of them is wrong.

    wg-quick runs commands from the link's file as root, so this relies on none of the sender's checks.
    """
    net = parse_guest_net(str(request.net))
    port = parse_port(str(request.port))
    parse_guest_endpoint(str(Contact(request.host, port)))

    record = read_guest_record(instance)
    if record.problem:
        raise CommandError(record.problem)
    if len(request.guests) > MAX_GUESTS:
        raise CommandError(f"a node can serve at most {MAX_GUESTS} guests")
    _check_guests(request.guests, net, record.retired)


def _check_guests(guests: Sequence[protocol.Guest], net: Network, retired: Retired) -> None:
    """Check that each guest has a valid name, key and address in `net`, and shares none of them with another guest.
    Refuse the keys and addresses of removed guests, which are in `retired`."""
    network_address = net[0]
    node_address = net[1]
    broadcast_address = net[-1]

    # An identifier is a name, a key or an address. Their types differ, so one set can hold all three kinds.
    retired_identifiers = {*retired.keys, *retired.addresses}
    used_identifiers: set[object] = {network_address, node_address, broadcast_address}
    for guest in guests:
        identifiers = {check_guest_name(guest.name.raw), guest.public_key, guest.address}
        if identifiers & retired_identifiers:
            raise CommandError(f"{guest.name} has the key or address of a removed guest; update your mesh file")

        has_key = guest.public_key is not None and any(guest.public_key)  # all zeros isn't a key
        has_address = guest.address is not None and guest.address in net
        is_duplicate = bool(identifiers & used_identifiers)
        if is_duplicate or not has_key or not has_address:
            raise CommandError(f"{guest.name} needs a name, a key and an address in {net} of its own")

        if any(network.version != net.version for network in guest.reach):
            raise CommandError(f"{guest.name} can only reach IPv4 networks")
        used_identifiers |= identifiers


def _convert_guests(request: ServeGuests, daemon: Daemon, present: Sequence[Guest]) -> Iterator[Guest]:
    """Yield the request's guests in the form in which the link's file stores them. `present` are the guests that the
    file has now."""
    # No exit may lead to the public addresses of this node and its router. If a lookup fails, the present ones stay.
    forbidden_addresses: tuple[Network, ...] = ()
    if any(guest.has_exit for guest in request.guests):
        former_addresses = {network for guest in present for network in guest.excepted}
        forbidden_addresses = guest_link.list_outer_addresses(daemon, request.host, former_addresses)

    for guest in request.guests:
        if not guest.public_key or not guest.address:  # only for mypy: `_check_guests` has refused such a guest
            continue

        uses_name_server = guest.has_names or guest.has_exit
        yield Guest(
            name=guest.name.raw,
            public_key=encode_key(guest.public_key),
            address=guest.address,
            reach=guest.reach,
            names=daemon.interface if uses_name_server else "",  # the mesh whose names the guest may look up
            has_exit=guest.has_exit,
            excepted=forbidden_addresses if guest.has_exit else (),
            is_from_file=True,
            expires_at=guest.expires_at,
        )


def _refuse_dropping_manual_guests(present: Sequence[Guest], wanted: Sequence[Guest]) -> None:
    """Raise CommandError if a guest that was added by hand would be lost, because it isn't among the `wanted` ones."""
    adopted = {(guest.public_key, guest.address) for guest in wanted}
    for guest in present:
        if not guest.is_from_file and (guest.public_key, guest.address) not in adopted:
            name = Name(guest.name)
            raise CommandError(
                f"its guest {name} was added by hand; add the section that `wesher-owner plan` prints, or "
                f"run there: sudo wesher guest remove {name.argument}"
            )


def _make_link_text(old_text: str, net: Network, claim: Claim, overlay_net: Network) -> str:
    """Return the new text of the link's file, with no guests in it yet.

    `old_text` is "" if there is no file. Otherwise its key is kept, since every guest's device knows it. `claim` names
    the mesh that manages the link, and the port to which guests connect. Raises CommandError if this host uses the
    network or the port for something else.
    """
    if not old_text:
        _require_free_net(net, overlay_net)
        _require_free_port(claim.port)
        initial_text = guest_link.make_initial_text(net, claim.port)
        return claim_link(initial_text, claim, net, claim.port)

    # A router may forward the claim's port to another listening port. So that is kept, unless the claim changes.
    old_link = read_link(old_text)
    listen_port = old_link.port if read_claim(old_text) in (None, claim) else claim.port

    # Check the network and the port if they are new. If the link is dormant (down, and only kept for its key), check
    # the old ones too, because another program may have started to use them.
    is_dormant = guest_link.is_dormant(old_text)
    if is_dormant or net != old_link.address.network:
        _require_free_net(net, overlay_net)
    if is_dormant or listen_port != old_link.port:
        _require_free_port(listen_port)
    return claim_link(old_text, claim, net, listen_port)


def _require_free_net(net: Network, overlay_net: Network) -> None:
    for other in (*guest_link.list_routed_networks(net.version), overlay_net):
        if net.overlaps(other):
            raise CommandError(f"{net} overlaps {other}, which this host already uses; choose another guest-net")


def _require_free_port(port: int) -> None:
    try:
        check_port(port)
    except OSError as error:
        raise CommandError(
            f"UDP port {port} cannot be used for guests: {error.strerror}; choose another in guest-endpoint"
        ) from None


def _list_warnings(request: ServeGuests, port: int, interface: str) -> Iterator[str]:
    """Yield what may still keep the guests from working on this host. `port` is the one on which the link listens."""
    yield from find_closed_guest_port(port)
    if port != request.port:
        yield f"the guests' interface keeps UDP port {port}, so a router has to forward port {request.port} to it"

    wants_names = any(guest.has_names for guest in request.guests)
    if wants_names and find_helper(interface) and not list_hosts_files(interface):
        yield "guests get the nodes' names from the hosts file, but this node writes none; turn off no-etc-hosts"
    if not has_systemd():
        yield f"this host has no systemd, so run this after each boot: {guest_link.describe_manual_start()}"
