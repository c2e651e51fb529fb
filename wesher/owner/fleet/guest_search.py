"""Find the guests that a revocation is about, in the mesh file and in what the nodes serve or remember.

We know of guests from three sources: the file, the guests that each node reports that it serves now, and the nodes'
*history*, in which they record every guest that the file has had. To *retire* a guest's key or address is to record it
as revoked for good.

Any node may lie, and could try to get somebody else's key revoked by reporting it as a guest's. So a report is only
*credible* if the guest's address lies in the reporting node's own guest-net, the network that the file gives it for
its guests.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from privhelper.bounds import Network
from wesher.common.config.guests import MAX_GUESTS
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.rpc.protocol import Facts, Guest, RetireGuests
from wesher.owner.fleet import census
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import ServedGuest, list_in_file


def find_guests(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests that match the patterns, each with the node that serves it or last did, or "" if unknown. A
    guest with two hubs is returned once for each.

    Besides the file's guests, this finds those that only the nodes know: guests that were added by hand, or by a
    colleague whose commit we lack, or that are cut off.

    Guests whose revocation is finished are left out. But if that goes for all matching guests, as when the command is
    repeated, they are all returned.
    """
    in_file = list_in_file(inventory)
    current = [*_list_reported(facts), *in_file]

    # A later entry for the same device replaces an earlier one, so the file overrides what a node says.
    by_device: dict[object, ServedGuest] = {}
    for served in (*_search_history(inventory, facts, patterns), *current):
        if matches(patterns, served.guest.name.raw):
            by_device[served.via, served.guest.public_key, served.guest.address] = served

    # After an interrupted change of name, the patterns may only match what one of a guest's two hubs calls it.
    found = {(via, guest.public_key) for via, guest in by_device.values()}
    found_names = {guest.name for via, guest in in_file if (via, guest.public_key) in found}
    for via, guest in in_file:
        if guest.name in found_names and (via, guest.public_key) not in found:
            by_device[via, guest.public_key, guest.address] = ServedGuest(via, guest)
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
    current_names = {guest.public_key: guest.name for guest in _list_credible(inventory, facts)}
    warnings = []
    for recorded in GuestHistory.pool(facts).known:  # each guest in any node's history
        current_name = current_names.get(recorded.public_key, recorded.name)
        if matches(patterns, recorded.name.raw) and not matches(patterns, current_name.raw):
            warnings.append(f"a device that was called {recorded.name} is now {current_name}, and KEEPS its access")
    return list(dict.fromkeys(warnings))


def make_retirement(inventory: Inventory, facts: Mapping[str, Facts], guests: Collection[ServedGuest]) -> RetireGuests:
    """Return the request with which every node records the keys and addresses of these `guests` as revoked.

    A key from a report that isn't credible is only included if the history has it too. An address is only included if
    it lies in the guest-net of the guest's node.
    """
    names = {served.guest.name.raw for served in guests}
    doubtful_reports = {served for served in _list_reported(facts) if not _is_in_own_net(served, inventory)}
    keys_in_history = {guest.public_key for _, guest in _search_history(inventory, facts, names)}

    keys = set()
    addresses = set()
    for served in guests:
        guest = served.guest
        is_unconfirmed = served in doubtful_reports and guest.public_key not in keys_in_history
        if guest.public_key and not is_unconfirmed:
            keys.add(guest.public_key)
        if guest.address and _is_in_own_net(served, inventory):
            addresses.add(guest.address)

    # The address of a former guest may have been given to another guest since. Spare it, unless that is revoked too.
    for guest in _list_credible(inventory, facts):
        keeps_access = guest.name.raw not in names and guest.public_key not in keys
        if guest.address and keeps_access:
            addresses.discard(guest.address)
    return RetireGuests(keys=tuple(sorted(keys)), addresses=tuple(addresses))


def _list_reported(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that the nodes say they serve, whether or not that is credible.

    No node can serve more than MAX_GUESTS, so we ignore the rest of a longer list, which would only keep us busy.
    """
    served = []
    for node, report in facts.items():
        served += [ServedGuest(node, guest) for guest in report.guests[:MAX_GUESTS]]
    return served


def _list_credible(inventory: Inventory, facts: Mapping[str, Facts]) -> list[Guest]:
    """Return the guests that exist now: those in the file, and those in the nodes' credible reports."""
    guests = [served.guest for served in list_in_file(inventory)]
    return guests + [served.guest for served in _list_reported(facts) if _is_in_own_net(served, inventory)]


def _search_history(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests in the nodes' history that match the patterns, each with its serving node, or "" if unknown.

    A device that is still a guest under another name is left out, unless its current name matches the patterns too.
    """
    current_names = {guest.public_key: guest.name for guest in _list_credible(inventory, facts)}
    reported_keys = {guest.public_key for _, guest in _list_reported(facts)}

    # The history doesn't name a guest's hub, so we go by the network that has its address. Besides the file's
    # guest-nets, try the advertised subnets, because a colleague may have set up a hub that the file lacks.
    hub_by_network: dict[Network, str] = {guest_net.net: hub for hub, guest_net in inventory.guest_nets.items()}
    for member in census.chain_members(census.list_running(facts).values()):
        if member.state != "revoked":
            for subnet in member.subnets:
                hub_by_network.setdefault(subnet, str(member.name))

    former = []
    for known in GuestHistory.pool(facts).known:
        # A hostile node could list a serving node's own key as a former guest's. We would then revoke that key, and
        # every guest of the serving node would need a new configuration.
        if known.public_key in inventory.serving_keys:
            continue
        if not matches(patterns, known.name.raw):
            continue
        current_name = current_names.get(known.public_key, known.name)
        if not matches(patterns, current_name.raw):
            continue

        via = next((hub for net, hub in hub_by_network.items() if known.address in net), "")
        is_hub_unknown = not via
        if is_hub_unknown and known.public_key in reported_keys:
            continue  # `_list_reported` has a better entry for this guest, which names its serving node
        guest = Guest(name=current_name, reach=(), address=known.address, public_key=known.public_key)
        former.append(ServedGuest(via, guest))
    return former


def _is_in_own_net(served: ServedGuest, inventory: Inventory) -> bool:
    """Return whether the guest's address lies in the guest-net that the file gives its serving node."""
    guest_net = inventory.guest_nets.get(served.via)
    address = served.guest.address
    return guest_net is not None and address is not None and address in guest_net.net
