"""The steps that follow from the mesh file and from the settings that the nodes run with.

What is in force decides whether a step is broken. The file decides the fix: edit it, or only apply it.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from privhelper.addressing import Address, Network
from wesher.common.access.policy import allows_all, allows_any, parse_rules
from wesher.common.config.expiry import format_expiry, has_expired
from wesher.common.config.options import describe_value
from wesher.common.findings import Finding, broken, ok, unknown
from wesher.common.mesh_file.guests import GuestEntry
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile, list_subnets
from wesher.common.rpc.protocol import Facts, Guest, Running
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name
from wesher.owner.commands.why.question import Question
from wesher.owner.fleet.guests import KnownGuests, ServedGuest, read_settings_in_force, to_guest


def find_served(entry: GuestEntry, hub: Facts) -> Guest | None:
    """Return the guest as its node serves it, if that has the file's key and address."""
    for guest in hub.guests:
        if guest.is_from_file and guest.public_key == entry.public_key and guest.address == entry.address:
            return guest
    return None


def examine_admission(name: Name, entry: GuestEntry, facts: Mapping[str, Facts]) -> Finding:
    """Return the step that says whether the guest `name` is served by its hub, the node that its `entry` names.

    `facts` are those of all nodes that have answered.
    """
    for node in facts.values():  # any node may know that the guest was revoked
        if entry.public_key in node.retired.keys or entry.address in node.retired.addresses:
            return broken(Fault.GUEST_REVOKED(name=name))

    hub = facts.get(entry.via)
    served = None  # the hub's own record of this guest
    if hub is not None:
        served = find_served(entry, hub)
    expiry_step = _examine_expiry(name, entry, served)
    if expiry_step is not None:
        return expiry_step

    if hub is None:  # it hasn't answered
        return unknown(f"{name} is in the mesh file, but only {entry.via} knows whether it serves it")
    if served is None and hub.guests_problem:
        return unknown(f"{entry.via} cannot read its guests; see: wesher-owner status {entry.via}")
    if served is None or served.name != name:
        return _not_applied(f"{entry.via} does not serve {name}")
    if hub.guest_interface is None or not hub.guest_interface.is_up:
        return _not_applied(f"the guests' interface of {entry.via} is down or incomplete")
    return ok(f"{entry.via} serves {name} at {entry.address}")


def _examine_expiry(name: Name, entry: GuestEntry, served: Guest | None) -> Finding | None:
    """Return a broken step if the guest has expired, according to its node or, if that doesn't serve it, the file."""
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


def find_routed_subnet(node: Running, address: Address) -> Network | None:
    """Return the subnet with this address that the node advertises or accepts, if any."""
    advertised = [route.subnet for route in node.routes]
    for subnet in list_subnets(node.accept_routes) + advertised:
        if address in subnet:
            return subnet
    return None


def explain_missing_route(file: MeshFile, name: Name, address: Address, advertised: Network | None) -> Finding:
    """Return the step for a node that doesn't route `address`. Some other node has `advertised` its subnet, if any."""
    if any(address in subnet for subnet in file.select_subnets(name.raw)):
        return _not_applied(f"{name} has no route to {address}")
    if advertised is None:
        return broken(Fault.NO_SUBNET(name=address))
    return broken(Fault.FILE_LACKS_ROUTE(name=name, address=advertised))


def examine_rules(file: MeshFile, question: Question, name: Name, facts: Facts | None) -> Finding:
    """Return whether the access rules of the node `name` allow the connection.

    The rules in force decide. If the node hasn't reported them in its `facts`, we can only check the file's rules.
    """
    fault_in_file = _find_missing_rule(file, question, name)
    if facts is None or facts.running is None:
        if fault_in_file:
            return broken(fault_in_file)
        return unknown(f"the mesh file allows it, but only {name} knows which rules are in force")

    rules = parse_rules(facts.running.allow)
    if not allows_all(rules, question.source.raw, question.rule):
        reason = f"the rules of {name} do not open {question.target} to {question.source}"
        return _explain_denial(reason, fault_in_file)
    if question.guest is not None and not _is_recognized(question.source, question.guest, facts):
        reason = f"{name} does not know {question.source} at {question.guest.address}"
        return _explain_denial(reason, fault_in_file)

    if rules:
        return ok(f"the rules of {name} open {question.target} to {question.source}")
    return ok(f"{name} has no access rules, so every port is open")


def _explain_denial(reason: str, fault_in_file: Diagnosis | None) -> Finding:
    """Return the broken step for a node that denies the connection. Blame the file if that denies it too."""
    if fault_in_file:  # applying the file wouldn't help
        return broken(fault_in_file)
    return _not_applied(reason)


def _is_recognized(name: Name, entry: GuestEntry, facts: Facts) -> bool:
    """Return whether the node takes the guest's packets, and judges them by its name."""
    if facts.name.raw == entry.via:
        return True
    known = KnownGuests.read(facts.name.raw, read_settings_in_force(facts))
    is_named = known.identify(ServedGuest(entry.via, to_guest(name.raw, entry))) == name.raw
    has_route = facts.running is not None and find_routed_subnet(facts.running, entry.address) is not None
    return is_named and has_route


def _find_missing_rule(file: MeshFile, question: Question, name: Name) -> Diagnosis | None:
    """Return None if the file's rules for the node `name` allow the connection, and otherwise the fault.

    That names a section whose must-deny forbids the connection, if there is one, or else the rule to add.
    """
    wanted = question.rule
    if allows_all(file.select_rules(name.raw), question.source.raw, wanted):
        return None

    values = {"name": name, "other_name": question.source, "target": question.target, "rule": describe_value((wanted,))}
    for section in file.sections:
        denied = [rule.to_rule() for kind, rule in section.assertions if kind == "must-deny"]
        if denied and matches(section.patterns, name.raw) and allows_any(denied, question.source.raw, wanted):
            return Fault.FILE_DENIES(**values, section=f'"{section.title}"')
    return Fault.FILE_LACKS_RULE(**values)


def examine_reach(file: MeshFile, question: Question, served: Guest, subnet: Network, address: Address) -> Finding:
    """Return whether the guest's node forwards its packets to an `address` in `subnet`."""
    hub = question.entrance.name
    if any(address in network for network in served.reach):
        return ok(f"{hub} forwards the packets of {question.source} to {address}")
    if not any(address in subnet for subnet in file.select_subnets(hub.raw)):  # it was accepted by hand
        return broken(Fault.FILE_LACKS_ROUTE(name=hub, address=subnet))
    return _not_applied(f"{hub} does not forward the packets of {question.source} to {address}")


def _not_applied(difference: str) -> Finding:
    return broken(Fault.NOT_APPLIED(difference=difference))
