"""Ask the nodes about themselves, and return a `Fleet`.

`survey` reads what every command needs. The other functions each add what only some do.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from wesher.common.config.patterns import PatternIndex
from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory, matches, overlaps
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, GetHealth, Health
from wesher.owner.changes.desired import list_exit_nodes
from wesher.owner.fleet import census
from wesher.owner.fleet.endpoints import report_missing_hub
from wesher.owner.fleet.fleet import Fleet, OwnRecords
from wesher.owner.fleet.members import list_members_without_login
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.remote import paths
from wesher.owner.remote.session import Session, check_mesh, read_facts, require_running
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.survey.confirmations import Confirmations
from wesher.owner.survey.endpoints import check_endpoints
from wesher.owner.survey.inquiry import check_members
from wesher.owner.views.members import quote_unsigned

_MIN_WITNESSES: Final = 4
_MAX_LISTED_MEMBERS: Final = 4096
"""In all the witnesses' answers together. In a mesh of up to 64 nodes, every node is thus a witness."""


def read_all_facts(session: Session, inventory: Inventory, names: Collection[str]) -> dict[str, Facts]:
    """Return the facts of these nodes, to show or check them, but not to plan a change. Those that fail are set aside.

    Each node knows every member, so their full answers would grow with the square of the mesh. So only the *witnesses*,
    which are the hubs and a few other nodes, list all members. The rest give a brief answer, which lists the members
    that are unusual in some way, and only counts the others (`omitted_members`). If the witnesses' lists don't explain
    a node's count, it may know a member that they don't, so it becomes a witness too and is asked again.
    """
    working = [name for name in names if name not in session.failures]
    witness_count = max(_MIN_WITNESSES, _MAX_LISTED_MEMBERS // max(len(working), 1))
    witnesses = {*inventory.guest_nets, *working[:witness_count]}

    def read(host: Host) -> Facts:
        is_witness = host.name in witnesses
        return read_facts(host, with_statements=is_witness, is_brief=not is_witness)

    facts = session.each("reading its state", read, working)
    while True:
        # Collect the names that the answers so far show to be alive. No node lists itself, so add the witnesses.
        nodes = census.list_running(facts)
        all_members = census.list_others(nodes.values(), known=())
        alive = {member.name.raw for member in all_members if member.state == "alive"}
        alive.update(name for name in witnesses if name in nodes)

        # A brief answer should have omitted exactly the alive nodes that it doesn't mention. One that omits nothing
        # is complete anyway.
        doubtful = []
        for name, node in nodes.items():
            mentioned = {name, *(member.name.raw for member in node.members)}
            expected_count = len(alive - mentioned)
            if name not in witnesses and node.omitted_members not in (0, expected_count):
                doubtful.append(name)
        if not doubtful:
            return facts

        # A new witness may list the members that explain the other doubtful counts, so don't ask all at once. Each
        # round may double the number of witnesses, which keeps the rounds few.
        batch_size = max(witness_count, len(witnesses))
        new_witnesses = doubtful[:batch_size]
        witnesses.update(new_witnesses)  # so that `read` now asks them for a full answer
        answers = session.each("reading its state", read, new_witnesses)
        # Replace their brief answers, and drop any node that has failed this time.
        facts = {name: answers.get(name, node) for name, node in facts.items() if name not in session.failures}


def read_running_facts(session: Session, inventory: Inventory) -> dict[str, Facts]:
    """Return the facts of the session's hosts, for a command that only reads. Any host on which this mesh's node isn't
    running is set aside."""
    facts = {}
    for name, node in read_all_facts(session, inventory, session.hosts).items():
        try:
            require_running(node)
            check_mesh(session.hosts[name], node, inventory)
        except HostError as error:
            session.add_failure(name, error)
        else:
            facts[name] = node
    return facts


def survey(
    project: Project, session: Session, file: MeshFile, selection: Selection, facts: Mapping[str, Facts]
) -> Fleet:
    """Return the fleet that these `facts` of the nodes describe.

    The facts don't cover the members without a login, so the running nodes now ask the selected ones for their rules.
    Raises CommandError if a name or pattern that the user has typed matches nothing.
    """
    inventory = file.inventory
    logins = list_logins(inventory)
    nodes = census.list_running(facts)
    members = list_members_without_login(inventory, nodes.values(), logins)
    tokens = census.list_tokens(nodes.values(), inventory)
    selection.check([*logins, *members, *tokens], inventory.guests)
    quote_unsigned(nodes)  # warn of each node that admits some names without an approval

    patterns = PatternIndex([(selection.patterns, True)])  # `find` returns [True] for a matching name, or else []
    selected = [member for name, member in members.items() if patterns.find(name) and selection.is_affected(name)]
    return Fleet(
        file=file,
        now=clock.wall(),
        own=_read_own_records(project, inventory, facts),
        chosen=selection.chosen,
        facts=facts,
        failures={name: error.lines for name, error in session.failures.items()},
        outsiders=_find_outsiders(session, inventory, facts),
        members=check_members(session, file, nodes, selected, selection.waived),
        selected_tokens=[token for token in tokens if overlaps(selection.patterns, token)],
    )


def _read_own_records(project: Project, inventory: Inventory, facts: Mapping[str, Facts]) -> OwnRecords:
    """Return what this computer has on record about the mesh: its logins, the user's revocations, and its copies of the
    hubs' keys."""
    copies = KeyCopies.find(project.key, inventory)
    return OwnRecords(
        logins=list_logins(inventory).keys(),
        revoked_nodes=project.list_revoked_nodes(inventory),
        revoked_guests=project.list_revoked_guests(inventory),
        unconfirmed=Confirmations(project.key, inventory).settle(facts),
        is_owner=copies is not None,
        guest_keys=[key for key in inventory.serving_keys if copies and copies.has(key)],
    )


def _find_outsiders(session: Session, inventory: Inventory, facts: Mapping[str, Facts]) -> dict[str, str]:
    """Return the error of each host whose `facts` are not those of a node in the inventory's mesh."""
    errors = {}
    for name, node in facts.items():
        try:
            check_mesh(session.hosts[name], node, inventory)
        except HostError as error:
            errors[name] = str(error)
    return errors


def add_paths(session: Session, fleet: Fleet) -> Fleet:
    """Return the fleet with the addresses between which each of our logins runs, both as this computer sees them and as
    the node reports them. The lock-out check needs them to tell whether a change would cut off a login."""
    return replace(
        fleet,
        login_paths=list(session.observe_paths().values()),
        jumps=session.list_jumps(),
        reported_paths={name: host.reported_path for name, host in session.hosts.items() if host.reported_path},
    )


def add_public_addresses(session: Session, fleet: Fleet) -> Fleet:
    """Return the fleet with the addresses at which ssh and any guests reach each node, if the file has an exit node.

    An exit node, which takes guests to the internet, filters their traffic to the nodes' public addresses. A server in
    a cloud doesn't know its own public address, so we look up its ssh host name and, for a hub, its guests' endpoint.
    """
    if not list_exit_nodes(fleet.file):
        return fleet

    def look_up(host: Host) -> list[str]:
        names = [host.configuration.get("hostname", "")]
        if guest_net := fleet.inventory.guest_nets.get(host.name):
            names.append(guest_net.endpoint.host)
        return [address for name in names if name for address in paths.look_up(name)]

    looked_up, _ = session.try_each(look_up, session.hosts)
    return replace(fleet, looked_up=looked_up)


def add_other_members(session: Session, fleet: Fleet) -> Fleet:
    """Return the fleet with the routes of the members without a login that the user hasn't asked about. `access` needs
    those to tell who can reach a subnet."""
    asked = {state.name for state in fleet.members}
    members = list_members_without_login(fleet.inventory, fleet.running.values(), fleet.own.logins)
    others = [member for name, member in members.items() if name not in asked]
    # Waive them all, as --allow-drift would, so that each is asked only once, and we don't wait for it to answer.
    states = check_members(session, fleet.file, fleet.running, others, waived=["*"])
    return replace(fleet, other_members=states)


def add_health(session: Session, fleet: Fleet, selection: Selection) -> Fleet:
    """Return the fleet with the health that each chosen node reports, and with the result of a test handshake with each
    selected hub, at the endpoint that its guests use."""
    inventory = fleet.inventory
    ask = partial(Host.ask, request=GetHealth(), kind=Health, timeout_s=TEST_TIMEOUT_S)
    health = session.each("checking its health", ask, [name for name in fleet.chosen if name in fleet.running])

    hubs = [name for name in inventory.guest_nets if matches(selection.patterns, name)]
    endpoints = check_endpoints(session, inventory, hubs)
    # The file may still have guests whose hub is no longer a node, as after its revocation. Report that instead.
    node_names = {*inventory.nodes, *(state.name for state in fleet.members)}
    for name in endpoints.keys() - node_names:
        endpoints[name] = report_missing_hub(inventory, name)

    failures = {name: error.lines for name, error in session.failures.items()}
    return replace(fleet, health=health, endpoints=endpoints, failures=failures)


def survey_health(
    project: Project,
    file: MeshFile,
    selection: Selection,
    restrict: Callable[[Inventory, dict[str, Facts]], dict[str, Facts]] = lambda _, facts: facts,
    add_more: Callable[[Session, Fleet], Fleet] = lambda _, fleet: fleet,
) -> Fleet:
    """Log in, and return the fleet with the nodes' health, as `status` and `report` show it.

    `restrict` is applied to the facts first. The report uses it to limit what a hostile node can put on its page, and
    `add_more` for what only that page shows.

    If the user has asked about nodes with a login (`selection.chosen`), we log in to just those, and their failures
    are part of the result. Otherwise we log in to all nodes, so that they can ask the members without a login.
    Raises CommandError if one fails in that case.
    """
    with project.open_session() as session:
        session.log_in(selection.logins)
        facts = restrict(file.inventory, read_all_facts(session, file.inventory, session.hosts))
        fleet = add_public_addresses(session, survey(project, session, file, selection, facts))
        fleet = add_more(session, add_health(session, fleet, selection))

        # The fleet already has the failures of the chosen nodes, so only those of other nodes are an error.
        for name in selection.chosen:
            session.failures.pop(name, None)
        session.require(selection.logins, "the status is incomplete")
    return fleet
