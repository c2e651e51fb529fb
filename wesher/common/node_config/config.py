"""A node's settings, the guests that it serves for the mesh file, and the filter of their exit.

A guest that was added on the node by hand is no part of this: the file neither narrows its rights nor cuts it off. Only
this module tells the two kinds apart in a node's facts.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace

from privhelper.bounds import Network
from wesher.common.config.settings import Settings
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc.protocol import Facts, Guest


@dataclass(frozen=True, kw_only=True)
class Hub:
    """The guests of the mesh file that a node serves. The default is that of a node that has never had any.

    net           the guests' network, or None if the node runs no interface for them
    host, port    where their devices connect to. A node doesn't report the `host`.
    key           the public guest-key, which a former hub keeps until another node has taken it over
    is_in_force   False if the interface is down, or a change to it was interrupted
    is_interim    whether this is for the time in which other nodes may still have their old rules
    """

    net: Network | None = None
    host: str = ""
    port: int = 0
    guests: tuple[Guest, ...] = ()
    key: bytes | None = None
    is_in_force: bool = True
    is_interim: bool = False

    def matches(self, wanted: Hub) -> bool:
        """Return whether a node that reports this hub has the `wanted` one."""
        if (self.net, self.port, self.key) != (wanted.net, wanted.port, wanted.key):
            return False
        if wanted.net is not None and not self.is_in_force:
            return False
        return set(map(_normalise, self.guests)) == set(map(_normalise, wanted.guests))


def _normalise(guest: Guest) -> Guest:
    """Return a guest without what its hub has only observed, and with one spelling for its rights."""
    return replace(
        guest,
        reach=tuple(sorted(set(guest.reach), key=str)),
        has_names=guest.has_names or guest.has_exit,
        is_expired=False,
        last_handshake_s=None,
    )


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """All that the mesh file decides about one node."""

    settings: Settings
    hub: Hub
    exit_filter: ExitFilter

    def list_differing_parts(self, other: NodeConfig) -> list[str]:
        """Return the names of the fields in which the two differ. A setting that is empty equals one that is unset."""
        if not self.settings.diff(other.settings):
            other = replace(other, settings=self.settings)
        return [part.name for part in fields(self) if getattr(self, part.name) != getattr(other, part.name)]


def read_config(facts: Facts) -> NodeConfig:
    """Return what a node has now, according to its own `facts`."""
    # If its interface can't be read, the node may still report guests, and it must be possible to cut those off.
    hub = Hub(guests=tuple(guest for guest in facts.guests if guest.is_from_file))

    interface = facts.guest_interface
    if interface is not None and interface.is_from_file:
        hub = replace(hub, key=interface.public_key, is_in_force=interface.is_up)
        if not interface.is_dormant:
            hub = replace(hub, net=interface.net, port=interface.port)
    return NodeConfig(settings=facts.saved_settings, hub=hub, exit_filter=facts.exit_filter or ExitFilter())


def list_added_by_hand(facts: Facts) -> list[Guest]:
    """Return the guests that `read_config` leaves out. Other nodes take each of them for this node."""
    return [guest for guest in facts.guests if not guest.is_from_file]


def has_interface_by_hand(facts: Facts) -> bool:
    """Return whether the node's interface for guests was set up by hand, so that `read_config` leaves it out too."""
    return facts.guest_interface is not None and not facts.guest_interface.is_from_file


def list_exit_guests(*configs: NodeConfig) -> list[str]:
    """Return the names of the guests that have an exit to the Internet in any of these, in alphabetical order."""
    return sorted({guest.name.raw for config in configs for guest in config.hub.guests if guest.has_exit})
