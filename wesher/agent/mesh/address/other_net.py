"""Notice that this node has joined a mesh with another overlay net than its own."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from privhelper.bounds import Network
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import escape_name


def describe_other_net(own_net: Network, members: Sequence[Member], contacts: Collection[Endpoint]) -> str:
    """Return the encoded fault if the `members` through which this node joins agree on another overlay net, or "".

    Only the `contacts` count, because the others may be newcomers with the same mistake. If no member advertises a
    contact's endpoint, as behind a port forward, they all count. A public net is never suggested, because a hostile
    member could use it to stand in for real servers.
    """
    contact_members = [member for member in members if member.endpoint in contacts]
    names_by_net = {}
    for member in contact_members or members:
        meta = decode_or_none(member.meta)
        if meta is not None and meta.overlay_net is not None:
            names_by_net[meta.overlay_net] = member.name
    if len(names_by_net) != 1:
        return ""

    net, name = names_by_net.popitem()
    if net == own_net or net.is_global:
        return ""
    return Fault.OTHER_NET.encode(escape_name(name), net)
