"""Find the guests that a revocation is about, in the mesh file and in what the nodes serve or remember.

Any node may lie, so its word about a guest only counts for others if the guest's address lies in that node's own
guest-net. Otherwise a node could have any key revoked.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from privhelper.addressing import Network
from wesher.common.config.guests import MAX_GUESTS
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.rpc.protocol import Facts, Guest, RetireGuests
from wesher.owner.fleet import census
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import ServedGuest, to_guest


def find_guests(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests that match the patterns, each with the node that serves it or last did, or "" if unknown.

    Besides the file's guests, this finds those that only the nodes know: guests that were added by hand, or by a
    colleague whose commit we lack, or that are cut off. Guests that are revoked already are only returned if there are
    no others, as when the command is repeated.
    """
    in_file = [ServedGuest(entry.via, to_guest(name, entry)) for name, entry in inventory.guests.items()]
    current = [*_list_served(facts), *in_file]

    # A later entry for the same device replaces an earlier one, so the file overrides what a node says.
    by_device: dict[object, ServedGuest] = {}
    for served in (*_list_former(inventory, facts, patterns), *current):
        if matches(patterns, served.guest.name.raw):
            by_device[served.via, served.guest.public_key, served.guest.address] = served
    guests = sorted(by_device.values(), key=lambda served: served.guest.name)

    # A revocation is finished once the guest's node has retired its key, and no longer has a guest with that key.
    finished: set[tuple[str, bytes | None]] = set()
    for node, report in facts.items():
        finished.update((node, key) for key in report.retired.keys)
    finished.difference_update((via, guest.public_key) for via, guest in current)

    unrevoked = [served for served in guests if (served.via, served.guest.public_key) not in finished]
    return unrevoked or guests


def describe_renamed(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[str]:
    """Return a warning for each guest that once matched the patterns, and is spared because it has another name now."""
    present_names = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    warnings = []
    for known in GuestHistory.pool(facts).known:
        name = present_names.get(known.public_key, known.name)
        if matches(patterns, known.name.raw) and not matches(patterns, name.raw):
            warnings.append(f"a device that was called {known.name} is now {name}, and KEEPS its access")
    return list(dict.fromkeys(warnings))


def make_retirement(inventory: Inventory, facts: Mapping[str, Facts], guests: Collection[ServedGuest]) -> RetireGuests:
    """Return the request with which every node records the keys and addresses of these `guests` as revoked."""
    names = {served.guest.name.raw for served in guests}
    hearsay = {served for served in _list_served(facts) if not _is_in_own_net(served, inventory)}
    remembered_keys = {guest.public_key for _, guest in _list_former(inventory, facts, names)}

    keys = set()
    addresses = set()
    for served in guests:
        guest = served.guest
        is_credible = served not in hearsay or guest.public_key in remembered_keys
        if guest.public_key and is_credible:
            keys.add(guest.public_key)
        if guest.address and _is_in_own_net(served, inventory):
            addresses.add(guest.address)

    # A former guest's address may now be that of one who stays.
    for guest in _list_present(inventory, facts):
        is_staying = guest.name.raw not in names and guest.public_key not in keys
        if guest.address and is_staying:
            addresses.discard(guest.address)
    return RetireGuests(keys=tuple(sorted(keys)), addresses=tuple(addresses))


def _list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that the nodes say they serve. A hostile one must not keep us busy with more than it could."""
    served = []
    for node, report in facts.items():
        served += [ServedGuest(node, guest) for guest in report.guests[:MAX_GUESTS]]
    return served


def _list_present(inventory: Inventory, facts: Mapping[str, Facts]) -> list[Guest]:
    """Return the file's guests, and those that its serving nodes report in their own networks."""
    guests = [to_guest(name, entry) for name, entry in inventory.guests.items()]
    return guests + [served.guest for served in _list_served(facts) if _is_in_own_net(served, inventory)]


def _list_former(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests in the nodes' history that match the patterns, each with its serving node, or "" if unknown.

    If a guest has been renamed, both its recorded name and its present name must match.
    """
    present_names = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    served_keys = {guest.public_key for _, guest in _list_served(facts)}

    # A colleague may have set up a hub that the file lacks, which then advertises its guests' network.
    hubs: dict[Network, str] = {served.net: via for via, served in inventory.guest_nets.items()}
    for member in census.chain_members(census.list_running(facts).values()):
        if member.state != "revoked":
            for subnet in member.subnets:
                hubs.setdefault(subnet, str(member.name))

    former = []
    for known in GuestHistory.pool(facts).known:
        # A hostile node could list a serving node's own key as a former guest's. We would then revoke that key, and
        # every guest of the serving node would need a new configuration.
        if known.public_key in inventory.serving_keys:
            continue
        if not matches(patterns, known.name.raw):
            continue
        present_name = present_names.get(known.public_key, known.name)
        if not matches(patterns, present_name.raw):
            continue

        via = next((hub for net, hub in hubs.items() if known.address in net), "")
        is_hub_unknown = not via
        if is_hub_unknown and known.public_key in served_keys:
            continue  # `_list_served` has a better entry for this guest, which names its serving node
        guest = Guest(name=present_name, reach=(), address=known.address, public_key=known.public_key)
        former.append(ServedGuest(via, guest))
    return former


def _is_in_own_net(served: ServedGuest, inventory: Inventory) -> bool:
    """Return whether the guest's address lies in the guest-net that the file gives its serving node."""
    guest_net = inventory.guest_nets.get(served.via)
    address = served.guest.address
    return guest_net is not None and address is not None and address in guest_net.net
