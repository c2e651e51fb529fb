"""`connections`: who has connected to what, by the nodes' own records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from privhelper.bounds import Address
from wesher.common.config.guests import DOMAIN
from wesher.common.config.patterns import NameIndex
from wesher.common.connections.arguments import Destination, find_address
from wesher.common.connections.entries import SearchRecord
from wesher.common.mesh_file.inventory import matches, suggest
from wesher.common.node_config.config import list_added_by_hand
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.guests import list_served
from wesher.owner.fleet.members import list_members_without_login
from wesher.owner.local.project import Project, Selection, expand_word, list_logins
from wesher.owner.remote.session import check_mesh
from wesher.owner.remote.ssh import HostError
from wesher.owner.survey.records import search_mesh
from wesher.owner.survey.survey import read_all_facts
from wesher.owner.views.connections import describe_record, record_to_json


def show_connections(project: Project, source: str, destination: Destination, since: int, *, as_json: bool) -> None:
    """Show the connections from `source`, which is the value of --from, to the `destination`.

    Raises CommandError if one of those nodes couldn't be asked, but only after showing what the others have said.
    """
    file = project.read_trusted()
    inventory = file.inventory
    logins = list_logins(inventory)

    name = destination.name.lower().removesuffix(f".{DOMAIN}")
    if alias := file.aliases.get(name):
        destination = destination._replace(name=alias.node, address=alias.address)
    elif name in logins:
        destination = destination._replace(name=name)
    selection = Selection.parse(inventory, [destination.name] if destination.name else [])
    question = SearchRecord(
        since=since, destination=destination.address, port=destination.port, protocol=destination.protocol
    )
    patterns = None
    if address := find_address(source):
        question = replace(question, sources=(), addresses=(address,))
    elif source:
        patterns = expand_word(inventory, source)

    with project.open_session() as session:
        # Any node may be a hub that alone knows a guest's name, or may have been a gateway to the destination.
        session.log_in(logins)
        facts = read_all_facts(session, inventory, session.hosts)
        for name, node in facts.items():
            try:
                check_mesh(session.hosts[name], node, inventory)
            except HostError as error:
                session.add_failure(name, error)

        members = list_members_without_login(inventory, census.list_running(facts).values(), logins)
        selection.check([*logins, *members], inventory.guests)
        names = [*selection.chosen, *(name for name in members if matches(selection.patterns, name))]

        # The nodes also remember the guests that have been revoked since.
        guests = {guest.address: guest.name.raw for node in facts.values() for guest in node.known_guests}
        guests.update(inventory.guests_by_address)
        if patterns is not None:
            question = _narrow(question, patterns, guests, facts)

        targets = selection.patterns if destination.name else None
        record = search_mesh(session, file, facts, question, names=names, targets=targets, guests=guests)
        if as_json:
            terminal.show_json(record_to_json(record, patterns))
        else:
            terminal.show(*describe_record(record))
            if source in inventory.groups:
                terminal.show(f"{source} stands for its present members: {abbreviate_list(patterns or ['none'])}.")

        # A typo mustn't pass for proof that nobody connected. But it is no error, because the device may be long gone.
        known = [*logins, *members, *guests.values(), *(served.guest.name.raw for served in list_served(facts))]
        known += [name for name, _ in record.other_gaps]
        is_empty = not record.connections and not record.visits
        if is_empty and patterns is not None and not NameIndex(known).select(patterns):
            hint = suggest(source, [*(str(Name(name)) for name in known), *inventory.groups])
            terminal.warn(f"no known node or guest matches {source}{hint}")
        session.require(record.excerpts if selection.chosen else session.hosts, "the answer is incomplete")


def _narrow(
    question: SearchRecord, patterns: Sequence[str], guests: Mapping[Address, str], facts: Mapping[str, Facts]
) -> SearchRecord:
    """Return the question for only the devices that match the `patterns`."""
    guest_names = set(NameIndex(guests.values()).select(patterns))
    addresses = tuple(address for address, name in guests.items() if name in guest_names)

    hubs = []
    for hub, node in facts.items():
        for guest in list_added_by_hand(node):
            if matches(patterns, guest.name.raw):
                terminal.warn(f"{guest.name} was added by hand, so other nodes take it for {hub}, which is shown too")
                hubs.append(hub)
    return replace(question, sources=tuple(map(Name, (*patterns, *hubs))), addresses=addresses)
