"""The requests that change a node's guests, its settings and the filter of its exit, and their order."""

from __future__ import annotations

from wesher.common.node_config.config import NodeConfig
from wesher.common.rpc.protocol import Apply, CutOffGuests, Facts, FilterExit, ServeGuests

Request = CutOffGuests | Apply | ServeGuests | FilterExit


def list_requests(
    facts: Facts,
    current: NodeConfig,
    target: NodeConfig,
    *,
    reviewed: Apply | None = None,
    sealed_key: bytes | None = None,
) -> list[Request]:
    """Return the requests that bring a node from its `current` configuration to the `target`, in their order.

    `facts` are what the node has reported before the rollout. A node only takes settings that it has reviewed, so they
    stay as they are without the `reviewed` request, which has the target's settings and the digest of that review.
    `sealed_key` is the private half of the guest-key that the node lacked, encrypted for it.
    """
    old = current.hub
    new = target.hub
    interface = facts.guest_interface
    requests: list[Request] = []

    # Cutting off comes first, because that request needs the least, not even room on the disk.
    remaining_keys = {guest.public_key for guest in new.guests}
    leaving = [guest for guest in old.guests if guest.public_key not in remaining_keys]
    if leaving:
        requests.append(CutOffGuests(keys=tuple(guest.public_key for guest in leaving if guest.public_key)))

    if reviewed is not None:  # before any guest is admitted, so that it never meets the old rules
        requests.append(reviewed)

    changes_interface = (old.net, old.port, old.is_in_force) != (new.net, new.port, new.is_in_force)
    changes_rights = new.net is not None and not set(new.guests) <= set(old.guests)
    is_completed = old != new and not new.is_interim  # only now can the node check its guests against its settings
    if changes_interface or changes_rights or is_completed:
        guests = new.guests
        if new.is_interim and not (interface and interface.is_up):
            # After an interrupted change, a guest without a handshake may be cut off at present. Admitting it while
            # the nodes have their old rules would give it its old rights back.
            guests = tuple(guest for guest in guests if guest.last_handshake_s is not None)

        gets_key = new.key is not None and (interface is None or interface.public_key != new.key)
        key = sealed_key if gets_key else None
        requests.append(ServeGuests(net=new.net, host=new.host, port=new.port, guests=guests, sealed_key=key))

    if target.exit_filter != current.exit_filter:
        requests.append(FilterExit(exit_filter=target.exit_filter))
    return requests
