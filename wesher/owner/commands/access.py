"""`access`: who can reach which ports, by the rules that the nodes really run with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from wesher.common.config.patterns import NameIndex
from wesher.common.config.ports import PortRange, Ports
from wesher.common.mesh_file.inventory import matches, suggest
from wesher.common.output.messages import CommandError
from wesher.owner import terminal
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import drop_guest_nets
from wesher.owner.local.project import Project, Selection, expand_word, list_logins
from wesher.owner.survey.requirements import require_all_listed
from wesher.owner.survey.survey import add_other_members, read_running_facts, survey
from wesher.owner.views.access import AccessView, list_destinations, show_caveats
from wesher.warden.options import Alias


class _Question(NamedTuple):
    """One argument of the command: a name, pattern or group, with the port that follows it, if any."""

    word: str
    port: Ports | None

    @classmethod
    def parse(cls, argument: str, aliases: Mapping[str, Alias]) -> _Question:
        """Read NODE or NODE:PORT, where NODE may be an alias. Raises CommandError if the port is invalid, or the alias
        is not a node's."""
        word, colon, port = argument.partition(":")
        if alias := aliases.get(word.lower()):
            if not alias.node:
                raise CommandError(
                    f"{word} is the host {alias.address} in a subnet; name its gateway instead, or test one device "
                    f"with: wesher-owner why DEVICE {word}:{port or 'PORT'}"
                )
            word = alias.node
        if not colon:
            return cls(word, None)
        with suppress(ValueError):
            first, last, protocol = PortRange.parse(port)
            if first == last:
                return cls(word, Ports.one(first, protocol))
        raise CommandError("write NODE:PORT with a port number from 1 to 65535, such as db1:5432 or ns1:53/udp")


def show_access(project: Project, words: Sequence[str], source: str, *, as_json: bool) -> None:
    """Show who can reach the nodes in `words`, each of which is NODE or NODE:PORT. No words mean all nodes.

    `source` is the value of --from. If it is set, only the access of the devices that match it is shown. Every node is
    asked, because each knows only its own guests. Raises CommandError if the result may be incomplete.
    """
    file = project.read_trusted()
    inventory = file.inventory
    questions = [_Question.parse(word, file.aliases) for word in words or ["*"]]
    selection = Selection.parse(inventory, [question.word for question in questions])
    source_patterns = expand_word(inventory, source or "*")

    with project.open_session() as session:
        session.log_in(list_logins(inventory))
        fleet = survey(project, session, file, selection, read_running_facts(session, inventory))
        if source:
            _check_source(fleet, source, source_patterns)

        # A node only reaches a subnet if it has a route there. So if a subnet is going to be shown, we need the routes
        # of all members without a login, even of those that the user hasn't selected. The guests' networks don't count,
        # because nobody can connect to them.
        # Another gateway's subnet matters too, if a node has an address in it.
        destinations = list_destinations(fleet)
        shown_subnets = [subnet for destination in destinations for subnet in destination.policy.subnets]
        shown_names = {name for destination in destinations for name in destination.names}
        for member in fleet.seen.values():
            for subnet in member.subnets:
                if any(resident.name in shown_names for resident in fleet.residents.find(member.name.raw, subnet)):
                    shown_subnets.append(subnet)
        if drop_guest_nets(shown_subnets, inventory):
            fleet = add_other_members(session, fleet)

        view = AccessView(fleet, source, source_patterns)
        for destination in list_destinations(fleet):
            # Collect the ports of all arguments that match this destination. None stands for all ports.
            ports = []
            for question in questions:
                patterns = selection.words[question.word]
                if any(matches(patterns, name) for name in destination.names):
                    ports.append(question.port)
            view.add(destination, list(dict.fromkeys(ports)) or [None])

        if as_json:
            terminal.show_json(view.to_json())
        else:
            terminal.show(*view.describe())
        show_caveats(fleet)

        session.require(session.hosts, "rules and guests may be missing")
        if not words:  # the answer is about the whole mesh, so the file must not omit any node
            require_all_listed(fleet.running.values(), inventory)


def _check_source(fleet: Fleet, word: str, patterns: Sequence[str]) -> None:
    """Raise CommandError if `word`, the value of --from, isn't a group and matches no device. A typo would otherwise
    pass for proof that nothing is open. `patterns` are the names and patterns that the word expands to."""
    inventory = fleet.inventory
    names = [*fleet.names, *inventory.guests]
    served_names = [served.guest.name.raw for served in fleet.guests]
    if word not in inventory.groups and not NameIndex((*names, *served_names)).select(patterns):
        raise CommandError(f"no node or guest matches {word}{suggest(word, (*names, *inventory.groups))}")
