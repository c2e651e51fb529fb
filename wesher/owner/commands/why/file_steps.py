"""The steps that follow from the mesh file and from the settings that the nodes run with.

A *step* is a `Finding` about one thing that a connection depends on. The settings in force on a node decide whether it
is broken, and the file decides the fix. If the file is right, it only has to be applied (`_not_applied`), and otherwise
it has to be edited.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Mapping, Sequence

from privhelper.bounds import Address, Network
from wesher.common.config.expiry import format_expiry, has_expired
from wesher.common.config.names import describe_target
from wesher.common.config.options import describe_value
from wesher.common.config.ports import Ports
from wesher.common.findings import Finding, broken, ok, unknown
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.node_config.config import read_config
from wesher.common.policy.grants import FromGuest, FromNode, Grant, Source, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Guest, Member
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.owner.commands.why.question import Question, find_advertised_subnet
from wesher.owner.fleet.access import identify_guest
from wesher.owner.fleet.gateways import read_policy
from wesher.owner.fleet.guest_routes import name_gateways
from wesher.owner.fleet.guests import ServedGuest, to_guest
from wesher.warden.options import Alias


def find_served(tunnel: Tunnel, hub: Facts) -> Guest | None:
    """Return the hub's own record of the guest with this `tunnel` in the file, or None if the hub doesn't serve it for
    the file, with that key and address."""
    for guest in read_config(hub).hub.guests:
        if guest.public_key == tunnel.public_key and guest.address == tunnel.address:
            return guest
    return None


def examine_admission(name: Name, entry: GuestEntry, tunnel: Tunnel, facts: Mapping[str, Facts]) -> Finding:
    """Return the step that says whether the guest `name` is served by the hub of this `tunnel`.

    `facts` are those of all nodes that have answered.
    """
    for node in facts.values():  # any node may know that the guest was revoked
        if tunnel.public_key in node.retired.keys or tunnel.address in node.retired.addresses:
            return broken(Fault.GUEST_REVOKED(name=name))

    hub = facts.get(tunnel.via)
    served = None  # the hub's own record of this guest
    if hub is not None:
        served = find_served(tunnel, hub)
    expiry_step = _examine_expiry(name, entry, served)
    if expiry_step is not None:
        return expiry_step

    if hub is None:  # it hasn't answered
        return unknown(f"{name} is in the mesh file, but only {tunnel.via} knows whether it serves it")
    if served is None and hub.guests_problem:
        return unknown(f"{tunnel.via} cannot read its guests; see: wesher-owner status {tunnel.via}")
    if served is None or served.name != name:
        return _not_applied(f"{tunnel.via} does not serve {name}")
    if hub.guest_interface is None or not hub.guest_interface.is_up:
        return _not_applied(f"the guests' interface of {tunnel.via} is down or incomplete")
    return ok(f"{tunnel.via} serves {name} at {tunnel.address}")


def _examine_expiry(name: Name, entry: GuestEntry, served: Guest | None) -> Finding | None:
    """Return a broken step if the guest's access has expired, or else None.

    We go by its hub's record (`served`), or by the file if there is none. If the file has extended the access since,
    the fix is to apply it.
    """
    if served is None:
        if entry.expires_at is not None and has_expired(entry.expires_at, time.time()):
            return broken(Fault.GUEST_EXPIRED(name=name, date=format_expiry(entry.expires_at)))
        return None

    if not served.is_expired or served.expires_at is None:
        return None
    date = format_expiry(served.expires_at)
    is_extended_in_file = served.expires_at != entry.expires_at and not has_expired(entry.expires_at, time.time())
    if is_extended_in_file:
        return _not_applied(f"the access of {name} expired at {date}")
    return broken(Fault.GUEST_EXPIRED(name=name, date=date))


def examine_alias(file: MeshFile, question: Question, alias: Alias, facts: Facts | None) -> Finding:
    """Return the step that says whether the source knows the `alias`. `facts` are those of the first node on the path,
    if it has answered. The alias of a host also needs a route, which is left to the later steps."""
    node = question.entrance.name
    if question.guest is not None and not (question.guest.has_names or question.guest.has_exit):
        return broken(Fault.GUEST_WITHOUT_NAMES(name=question.source))
    if facts is not None and alias in facts.saved_settings.aliases:
        return ok(f"{node} has {alias.name} as an alias of {describe_target(alias)}")
    if alias not in file.select(node.raw).aliases:
        return broken(Fault.FILE_LACKS_ALIAS(name=node, other_name=alias.name, target=describe_target(alias)))
    if facts is None:
        return unknown(f"the mesh file gives {node} the alias {alias.name}, but only {node} knows whether it has it")
    return _not_applied(f"{node} does not have {alias.name} as an alias of {describe_target(alias)}")


def explain_missing_route(
    file: MeshFile, name: Name, address: Address, nodes: Collection[Member], *, has_login: bool
) -> Finding:
    """Return the broken step for the node `name`, which has no route to `address`, with the fix that fits the cause.

    There are three causes: the file has the route but hasn't been applied, none of the known `nodes` advertises such a
    subnet, or this node doesn't accept the subnet. `apply` can't change a node without a login, so unless it
    `has_login`, the fix is a command to run on the node itself.
    """
    is_in_file = any(address in subnet for subnet in file.select_subnets(name.raw))
    if is_in_file and has_login:
        return _not_applied(f"{name} has no route to {address}")

    subnet = find_advertised_subnet(nodes, address)
    if subnet is None:
        return broken(Fault.NO_SUBNET(name=address))

    # Suggest the item of `accept-routes` that the file already has for this node, or else make one up.
    routes_in_file = [route for route in file.select_written(name.raw).accept_routes if address in route.network]
    advertisers = [node.name.raw for node in nodes if subnet in node.subnets]
    route = describe_value(tuple(routes_in_file)) or _suggest_route(file, subnet, advertisers)
    if has_login:
        return broken(Fault.FILE_LACKS_ROUTE(name=name, address=subnet, route=route))
    return broken(Fault.MEMBER_LACKS_ROUTE(name=name, address=subnet, route=shlex.quote(route)))


def _suggest_route(file: MeshFile, subnet: Network, advertisers: Sequence[str] = ()) -> str:
    """Return the item of `accept-routes` to suggest for a subnet, such as `10.0.0.0/24=gw1`.

    Any member can claim to be a gateway, so we only name the subnet's gateways in the file or, failing that, those of
    the `advertisers` that the file lists. Otherwise the user has to fill in the name. A mesh without an owner can't
    name gateways, and gets the bare subnet.
    """
    if not file.inventory.owners:
        return str(subnet)
    listed_advertisers = "+".join(name for name in advertisers if file.inventory.find_node(name))
    return f"{subnet}={name_gateways(file, subnet) or listed_advertisers or 'GATEWAY'}"


def examine_rules(file: MeshFile, question: Question, name: Name, facts: Facts | None) -> Finding:
    """Return the step that says whether the access rules of the node `name` allow the connection.

    The rules in force decide. If the node hasn't reported them in its `facts`, we can only check the file's rules.
    """
    source_name = question.source.raw
    source = FromGuest(source_name) if question.guest else FromNode(source_name)
    is_own = facts is not None and question.subnet_host in facts.addresses
    target = Target.at(question.port, question.subnet_host, is_own=is_own)  # on the node, or on a host in its subnet

    # If the file denies it too, applying the file wouldn't help, so that is the fault to name.
    fault_in_file = None
    if not file.select_policy(name.raw).allows(source, target):
        rule = Grant((source_name,), Target(Ports.one(question.port), target.destination))
        values = {"name": name, "other_name": question.source, "target": question.target, "rule": str(rule)}
        fault_in_file = Fault.FILE_LACKS_RULE(**values)
        # If a must-deny assertion forbids the connection, it is closed on purpose, so don't suggest adding a rule.
        # The loop runs backwards, so that the fault ends up naming the first section with such an assertion.
        for section in reversed(file.select_sections(name.raw)):
            denied = Policy.granting(assertion for kind, assertion in section.assertions if kind == "must-deny")
            if denied.allows(source, target) or denied.allows(source, Target.at(question.port)):
                fault_in_file = Fault.FILE_DENIES(**values, section=f'"{section.title}"')

    if facts is None or facts.running is None:
        if fault_in_file:
            return broken(fault_in_file)
        return unknown(f"the mesh file allows it, but only {name} knows which rules are in force")

    # A node only recognises another hub's guest by its address, so a rule for the guest's name doesn't help until the
    # node knows that address. `seen_as` is who the node takes the sender for, or None if it accepts no such packets.
    policy = read_policy(facts, file.inventory, facts.settings_in_force)
    seen_as: Source | None = source
    if question.guest is not None and question.tunnel is not None:
        served = ServedGuest(question.tunnel.via, to_guest(source_name, question.guest, question.tunnel))
        seen_as = identify_guest(served, name.raw, policy, is_added_by_hand=False)

    # The first two branches find a broken step. Its fix is to edit the file if that is at fault, or else to apply it.
    if not policy.allows(source, target):
        problem = f"the rules of {name} do not open {question.target} to {question.source}"
    elif seen_as is None or (policy.is_filtering and seen_as != source):
        problem = f"{name} does not know {question.source} at {question.source_address}"
    elif policy.is_filtering:
        return ok(f"the rules of {name} open {question.target} to {question.source}")
    else:
        return ok(f"{name} has no access rules, so every port is open")
    return broken(fault_in_file) if fault_in_file else _not_applied(problem)


def examine_reach(file: MeshFile, question: Question, served: Guest, subnet: Network, address: Address) -> Finding:
    """Return the step that says whether the hub forwards the guest's packets to `address`, which is in `subnet`.

    `served` is the hub's record of the guest, whose `reach` lists the networks to which it forwards them.
    """
    hub = question.entrance.name  # a guest's path begins at its hub
    if any(address in network for network in served.reach):
        return ok(f"{hub} forwards the packets of {question.source} to {address}")

    file_has_route = any(address in network for network in file.select_subnets(hub.raw))
    if not file_has_route:  # the hub's route was set by hand, but a guest's reach only comes from the file
        return broken(Fault.FILE_LACKS_ROUTE(name=hub, address=subnet, route=_suggest_route(file, subnet)))
    return _not_applied(f"{hub} does not forward the packets of {question.source} to {address}")


def _not_applied(difference: str) -> Finding:
    """Return a broken step for a `difference` between a node and the file, for which the fix is to apply the file."""
    return broken(Fault.NOT_APPLIED(difference=difference))
