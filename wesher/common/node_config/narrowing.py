"""The part of a node's change that only takes access away.

A rollout begins with it, and falls back on it if the rest can't be done. So wherever a run is interrupted, no device
has more rights than it had before or will have afterwards.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from privhelper.bounds import Address
from wesher.common.config.expiry import choose_earlier, has_expired
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.node_config.config import Hub, NodeConfig, list_exit_guests
from wesher.common.policy import narrowing
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.grants import FromGuest
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Guest
from wesher.warden.options import intersect
from wesher.warden.rules import covers


@dataclass(frozen=True, kw_only=True)
class Spared:
    """What a command's own logins depend on, and so isn't taken away with the rest.

    admitted           guests that stay in the node's settings
    guests             guests that the node goes on serving with all their rights
    public_addresses   addresses of other nodes at which its exit closes nothing
    """

    admitted: Collection[GuestAddress] = ()
    guests: Collection[Guest] = ()
    public_addresses: Collection[Address] = ()


def narrow(present: NodeConfig, wanted: NodeConfig, spared: Spared, now: float) -> NodeConfig:
    """Return the `present` configuration without whatever the `wanted` one doesn't allow, apart from what is `spared`.

    The result grants nothing new. `now` is in seconds since 1970. If a setting about access is invalid, the settings
    stay as they are, so that the guests still lose their rights.
    """
    return NodeConfig(
        settings=_narrow_settings(present.settings, wanted.settings, spared.admitted),
        hub=_narrow_hub(present.hub, wanted, spared.guests, now),
        exit_filter=_narrow_exit_filter(present, wanted, spared.public_addresses),
    )


def _narrow_settings(present: Settings, wanted: Settings, spared: Collection[GuestAddress]) -> Settings:
    for guest in spared:
        # Put the guest back, in place of any entry that has taken its address.
        other_guests = [other for other in wanted.guests if other.address != guest.address]
        wanted = wanted.with_values({"guests": describe_value((*other_guests, guest))})

        # A setting that would lose its route to the guest keeps its whole present value.
        for setting in ("routes", "accept-routes"):
            has_route_now = covers(present.list_subnets(setting), guest.address)
            if has_route_now and not covers(wanted.list_subnets(setting), guest.address):
                wanted = wanted.with_values({setting: present.get_explicit(setting)})

    try:
        return present | narrowing.narrow(present, wanted)
    except ValueError:
        return present


def _narrow_hub(present: Hub, wanted: NodeConfig, spared: Collection[Guest], now: float) -> Hub:
    """Return the hub with only the guests that keep their tunnels, each with the rights that it has both before and
    afterwards. The interface stays as it is."""
    if present == wanted.hub:
        return present

    wanted_guests = {(guest.public_key, guest.address): guest for guest in wanted.hub.guests}
    policy = Policy.of(wanted.settings)
    guests = []
    for old in present.guests:
        if old in spared:
            guests.append(old)
            continue

        new = wanted_guests.get((old.public_key, old.address))
        if new is None:  # the file has deleted it, or has changed its key or its address
            continue
        if is_overdue(old, new, now):
            continue
        # The node's firewall knows a renamed guest by its old name until the rollout ends. If the new rules give the
        # two names different rights, the guest is cut off until then, or it would have the wrong ones.
        if policy.list_grants(FromGuest(old.name.raw)) != policy.list_grants(FromGuest(new.name.raw)):
            continue

        # Not a copy of `old`, so that a right which isn't named here is taken away.
        guest = Guest(
            name=old.name,
            address=old.address,
            public_key=old.public_key,
            is_from_file=old.is_from_file,
            is_expired=old.is_expired,
            last_handshake_s=old.last_handshake_s,
            reach=tuple(dict.fromkeys(intersect(new.reach, old.reach))),
            has_names=old.has_names and (new.has_names or new.has_exit),  # an exit implies names
            has_exit=old.has_exit and new.has_exit,
            expires_at=choose_earlier(old.expires_at, new.expires_at),
        )
        guests.append(guest)
    return replace(present, host=wanted.hub.host, guests=tuple(guests), is_interim=True)


def is_overdue(served: Guest, wanted: Guest, now: float) -> bool:
    """Return whether a guest's `wanted` expiry has passed at the time `now`, but its hub still admits it."""
    return has_expired(wanted.expires_at, now) and not served.is_expired


def _narrow_exit_filter(present: NodeConfig, wanted: NodeConfig, spared: Collection[Address]) -> ExitFilter:
    old_filter = present.exit_filter
    narrowed = old_filter.narrow(entry for entry in wanted.exit_filter.entries if entry.address not in spared)
    if narrowed == old_filter or narrowed.is_same_for(list_exit_guests(present, wanted), old_filter):
        return old_filter  # any new entries only repeat what is closed already
    return narrowed
