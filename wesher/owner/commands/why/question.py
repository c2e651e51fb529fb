"""Work out which devices the arguments of `why` refer to."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import parse_port
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.inventory import Inventory, suggest
from wesher.common.output.messages import CommandError
from wesher.common.parsing.fields import read_address
from wesher.common.rpc.protocol import Facts, Member
from wesher.common.wire.endpoint import Endpoint, is_private
from wesher.common.wording.text import Name
from wesher.owner.fleet import census
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.local.project import select_hubs
from wesher.warden.options import Alias


class Arguments(NamedTuple):
    """What the user has typed, in lower case. `destination` is an address, or else the name of a node.

    `hubs` are those through which to test a guest: the one in --via, or else all that it has. If the user has typed
    an `alias`, the destination is what that stands for.
    """

    source: str
    destination: Address | str
    port: int
    hubs: Sequence[str] = ()
    alias: Alias | None = None

    @classmethod
    def parse(cls, inventory: Inventory, source: str, target: str, via: str, aliases: Mapping[str, Alias]) -> Arguments:
        """Split and normalize the arguments. Raises CommandError for whatever the file alone shows to be wrong."""
        host, _, port_text = target.lower().rpartition(":")
        if port_text.endswith("/udp"):
            raise CommandError("why can only test TCP; for the rules about a UDP port, see: wesher-owner access")
        port = _parse_port_if_valid(port_text.removesuffix("/tcp"))
        if not host or port is None:
            raise CommandError("write DESTINATION:PORT with a port number from 1 to 65535, such as db1:5432")

        destination = _parse_destination(inventory, host)
        alias = aliases.get(str(destination))
        if alias is not None:
            destination = alias.address or alias.node
        if _belongs_to_guest(inventory, destination):
            raise CommandError(f"{host} belongs to a guest, and nothing can connect to one; name the guest first")

        source = source.lower()
        if source in inventory.guests:
            return cls(source, destination, port, select_hubs(inventory, source, via), alias)
        if via:
            raise CommandError(f"{Name(source)} is not a guest of the mesh file; leave out --via")
        return cls(source, destination, port, alias=alias)

    def list_ends(self, inventory: Inventory) -> list[str]:
        """Return the nodes to ask first: the source or its hubs, and the destination.

        Only nodes in the file are included, so a destination that was typed as an address is left out.
        """
        first_nodes = self.hubs or [self.source]
        nodes = [inventory.find_node(name) for name in (*first_nodes, str(self.destination))]
        return [node for node in nodes if node]


def _parse_port_if_valid(text: str) -> int | None:
    try:
        return parse_port(text)
    except ValueError:
        return None


def _belongs_to_guest(inventory: Inventory, destination: Address | str) -> bool:
    """Return whether `destination` is the name of a guest, or an address in a network for guests."""
    if isinstance(destination, str):
        return destination in inventory.guests
    return any(destination in guest_net.net for guest_net in inventory.guest_nets.values())


def _parse_destination(inventory: Inventory, host: str) -> Address | str:
    """Return `host` as an address, or else as a name in lower case, without the mesh's domain."""
    try:
        return read_address(host.strip("[]"))
    except ValueError:
        name = inventory.find_node(host) or host.removesuffix(f".{DOMAIN}")
        return name.lower()


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """Can `source` connect to `port` of `destination`?

    guest         the source's section, unless it is a node
    tunnel        that of the guest's tunnels which is tested
    entrance      the first node on the path: the source itself, or the node that serves it
    destination   a node, or the address of a host in a subnet
    alias         the name under which the user has asked for the destination, if it isn't its own
    """

    source: Name
    guest: GuestEntry | None
    tunnel: Tunnel | None
    entrance: Member
    destination: Member | Address
    port: int
    alias: Alias | None = None

    @property
    def source_address(self) -> Address | None:
        return self.tunnel.address if self.tunnel else self.entrance.address

    @property
    def target(self) -> str:
        """The destination as the user would write it."""
        if isinstance(self.destination, Member):
            return f"{self.destination.name}:{self.port}"
        return str(Endpoint(self.destination, self.port))

    @property
    def address(self) -> Address | None:
        """The destination's address. It is None for a node that no other has heard of."""
        if isinstance(self.destination, Member):
            return self.destination.address
        return self.destination

    @property
    def subnet_host(self) -> Address | None:
        """The destination's address if it is a host in a subnet, and None if it is a node."""
        if isinstance(self.destination, Member):
            return None
        return self.destination


def list_nodes(inventory: Inventory, facts: Mapping[str, Facts]) -> dict[str, Member]:
    """Return the nodes that the file or any node in `facts` knows, by their names in lower case.

    What a node says about itself overrides what the others say, which in turn overrides the file.
    """
    nodes = {}
    for name in (*inventory.nodes, *inventory.guest_nets):
        nodes[name.lower()] = Member(name=Name(name), state="absent")  # until a node says that it knows this one

    running = census.list_running(facts)
    unrevoked_members = census.list_others(running.values(), known=())
    for member in unrevoked_members:
        key = member.name.raw.lower()
        if key in nodes:  # keep the spelling that we have
            nodes[key] = replace(member, name=nodes[key].name)
        else:
            nodes[key] = member

    for name, node in running.items():
        subnets = tuple(route.subnet for route in node.routes)
        nodes[name.lower()] = Member(name=Name(name), state="alive", address=node.address, subnets=subnets)
    return nodes


def resolve(
    arguments: Arguments, inventory: Inventory, nodes: Mapping[str, Member], facts: Mapping[str, Facts]
) -> Question:
    """Return the question that the arguments ask, with its ends looked up among the file's guests and the `nodes`.

    Raises CommandError if either end is unknown or outside the mesh, or if both are the same node.
    """
    guest = inventory.guests.get(arguments.source)
    tunnel = _choose_tunnel([guest.get_tunnel(hub) for hub in arguments.hubs], facts) if guest else None
    # The entrance is the first node on the path: a guest's hub, or else the source itself.
    entrance_name = tunnel.via.lower() if tunnel else arguments.source
    entrance = nodes.get(entrance_name)
    if entrance is None:
        if guest is None and GuestHistory.pool(facts).has_revoked(arguments.source):
            raise CommandError(f"the guest {Name(arguments.source)} has been revoked, so there is no path to test")
        fix = _suggest(arguments.source, [*inventory.guests, *nodes]) or "; `wesher-owner status` lists them"
        raise CommandError(f"{Name(arguments.source)} is neither a known node nor a guest of the mesh file{fix}")

    destination = _find_destination(arguments.destination, inventory, nodes)
    if guest is None and destination is entrance:
        raise CommandError(f"{entrance.name} needs no tunnel to reach itself; name another destination")
    return Question(
        source=Name(arguments.source) if guest else entrance.name,
        guest=guest,
        tunnel=tunnel,
        entrance=entrance,
        destination=destination,
        port=arguments.port,
        alias=arguments.alias,
    )


def _choose_tunnel(tunnels: Sequence[Tunnel], facts: Mapping[str, Facts]) -> Tunnel:
    """Return the tunnel that a guest probably uses: of those whose hubs are running, the one with the latest
    handshake."""

    def rank(tunnel: Tunnel) -> tuple[bool, float]:
        hub = facts.get(tunnel.via)
        if hub is None or hub.running is None:
            return True, math.inf
        ages_s = {guest.public_key: guest.last_handshake_s for guest in hub.guests}
        age_s = ages_s.get(tunnel.public_key)
        return False, math.inf if age_s is None else age_s

    return min(tunnels, key=rank)


def find_advertised_subnet(nodes: Iterable[Member], address: Address) -> Network | None:
    """Return a subnet with this address that one of the `nodes` advertises, if any."""
    for node in nodes:
        for subnet in node.subnets:
            if address in subnet:
                return subnet
    return None


def _find_destination(
    destination: Address | str, inventory: Inventory, nodes: Mapping[str, Member]
) -> Member | Address:
    """Return the node with this name or overlay address, or else the address itself, as that of a host in a subnet.

    Raises CommandError for an unknown name, and for an address that can't be in a subnet.
    """
    if isinstance(destination, str):
        if destination not in nodes:
            fix = _suggest(destination, nodes) or "; for a host in a subnet, use its address or an alias"
            raise CommandError(f"{Name(destination)} is not a known node{fix}")
        return nodes[destination]

    for node in nodes.values():
        if node.address == destination:
            return node
    if find_advertised_subnet(nodes.values(), destination) is not None:
        return destination

    if inventory.net is not None and destination in inventory.net:
        raise CommandError(f"no node is known at {destination}; `wesher-owner status` lists their addresses")
    if not is_private(destination):
        raise CommandError(f"{destination} is outside the mesh; name a node, or an address in a subnet")
    return destination  # it may be in a subnet that no node advertises yet


def _suggest(word: str, names: Iterable[str]) -> str:
    """Return a hint at the name that may have been meant, or "". The names are escaped, since nodes may have chosen
    them."""
    return suggest(word, (str(Name(name)) for name in names))
