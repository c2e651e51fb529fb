"""Say in words what a change of settings opens and closes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access import policy
from wesher.common.access.policy import describe_target, list_gains, parse_rules
from wesher.common.access.rules import Rules, is_wide_open
from wesher.common.config.changes import Change, list_changes
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import NOBODY, describe_value
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import ALLOW, SHARED_PORTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Colour, Span, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.fleet.guest_routes import list_reach
from wesher.owner.fleet.guests import drop_guest_nets

WIDE_OPEN: Final = "every node can reach every port"

_MAX_PRESENT_CHARS: Final = 2000  # a node chooses this text


class _SettingRow(NamedTuple):
    """A setting's name, its present value and its new one, as the table shows them."""

    setting: str
    old: str
    new: str


class Exposure(NamedTuple):
    """A node's access rules, the subnets that they cover along with it, and the guests that they admit."""

    rules: Rules
    subnets: Sequence[Network]
    guests: Sequence[GuestAddress] = ()

    @classmethod
    def read(cls, settings: Mapping[str, str]) -> Exposure:
        """Return the exposure of a node with these settings. Raises ValueError if the rules are invalid."""
        routes = Settings(settings).parse_if_valid("routes") or ()
        guests = Settings(settings).parse_if_valid("guests") or ()
        rules = parse_rules(settings.get(ALLOW, ""))
        return cls(rules, [route.network for route in routes], guests)


class Update(NamedTuple):
    """What would change on one node."""

    changes: Sequence[Change]
    old: Exposure
    new: Exposure

    @classmethod
    def of(cls, settings: Mapping[str, str], changes: Sequence[Change]) -> Update:
        """Return the update that makes these `changes`, while the rest of the `settings` stay. Raises ValueError if the
        old or the new rules are invalid."""
        old = dict(settings)
        new = dict(settings)
        for change in changes:
            old[change.option.env_var] = change.old
            new[change.option.env_var] = change.new
        return cls(changes, Exposure.read(old), Exposure.read(new))

    @classmethod
    def between(cls, old: Mapping[str, str], new: Mapping[str, str]) -> Update:
        """Return the update from what one mesh file has for a node to what another has. A setting that only the `old`
        one has is reset."""
        resets = dict.fromkeys(old, "")
        return cls.of(old, list_changes(old, {**resets, **new}))

    @property
    def turns_filtering_off(self) -> bool:
        return policy.turns_filtering_off(self.old.rules, self.new.rules)

    @property
    def opens_to_guests(self) -> bool:
        """Whether a node that leaves every port open gets its first guests."""
        return bool(self.new.guests) and not self.old.guests and is_wide_open(self.new.rules)

    def to_json(self, file: MeshFile, names: Collection[str]) -> dict[str, object]:
        return {
            "changes": [{"setting": option.name, "old": old, "new": new} for option, old, new in self.changes],
            "effects": [effect.strip() for effect in list_effects(self, file, names)],
            "turns_filtering_off": self.turns_filtering_off,
            "opens_to_guests": self.opens_to_guests,
        }


def list_effects(update: Update, file: MeshFile, names: Collection[str]) -> Iterator[str]:
    """Yield a line for each thing that the update opens or closes. `names` are those of the nodes in the mesh."""
    wording = _EffectWording(update, file, names)
    yield from wording.describe_rule_changes()
    yield from wording.describe_gaining_guests()
    yield from wording.describe_dropped_guests()
    yield from wording.describe_added_subnets()
    yield from _describe_moved_ports(update.changes)


class _EffectWording:
    """Puts the effects of one node's update into words. `names` are those of the nodes in the mesh."""

    def __init__(self, update: Update, file: MeshFile, names: Collection[str]) -> None:
        self._update = update
        self._file = file
        self._inventory = file.inventory
        self._device_names = [*names, *file.inventory.guests]

        subnets = drop_guest_nets(update.new.subnets, file.inventory)
        self._kept_subnets = [subnet for subnet in subnets if subnet in update.old.subnets]
        self._added_subnets = [subnet for subnet in subnets if subnet not in update.old.subnets]

    def describe_rule_changes(self) -> Iterator[str]:
        """Yield what the new access rules open and close."""
        old_rules = self._update.old.rules
        new_rules = self._update.new.rules
        if self._update.turns_filtering_off:
            yield f"TURNS FILTERING OFF: {WIDE_OPEN}{_mention_subnets(self._kept_subnets)}"
        elif new_rules and not old_rules:
            yield from self._describe_first_rules(new_rules)
        else:
            yield from self._describe_gains(old_rules, new_rules)
            for lost in list_gains(new_rules, old_rules):
                yield f"no longer allows {describe_target(lost)} from {describe_sources(lost, self._inventory)}"

    def _describe_first_rules(self, rules: Rules) -> Iterator[str]:
        """Yield what stays open on a node that has had no rules so far."""
        if NOBODY in rules:
            yield "closes every port"
        else:
            yield "turns filtering on, and accepts only:"
        for rule in rules:
            if rule != NOBODY:
                yield f"  {self._describe_rule(rule, 'from')}"

    def _describe_gains(self, old_rules: Rules, new_rules: Rules) -> Iterator[str]:
        """Yield what the new rules open to nodes. Guests and added subnets are left out, since they follow in full."""
        for gain in list_gains(old_rules, new_rules):
            node_pattern = "+".join(name for name in gain.names if name not in self._inventory.guests)
            if node_pattern and gain.destination not in self._added_subnets:
                gain_of_nodes = gain._replace(pattern=node_pattern)
                yield f"opens {self._describe_rule(gain_of_nodes, 'to', old_rules)}"

    def describe_gaining_guests(self) -> Iterator[str]:
        """Yield what the update opens to guests, or would open if their serving node could reach it."""
        for (rule, via), names in _group_guest_gains(self._update, self._inventory).items():
            noun = "guest" if len(names) == 1 else "guests"
            opening = f"{describe_target(rule)} to {', '.join(names)} ({noun} of {via})"
            reach = list_reach(self._file, via)

            if rule.destination is None:
                reached_subnets = [subnet for subnet in self._kept_subnets if _overlaps_any(subnet, reach)]
                yield f"opens {opening}{_mention_subnets(reached_subnets)}"
            elif _overlaps_any(rule.destination, reach):
                yield f"opens {opening}"
            else:
                yield f"would open {opening}, if {via} accepted that subnet"

    def describe_dropped_guests(self) -> Iterator[str]:
        """Yield a line about the guests that the node stops knowing, if there are any."""
        old_names = {guest.name for guest in self._update.old.guests}
        new_names = {guest.name for guest in self._update.new.guests}
        dropped_names = sorted(old_names - new_names)
        if not dropped_names:
            return

        listed = abbreviate_list(dropped_names, 20)
        if self._update.new.rules:
            yield f"no longer admits {listed}"
        else:
            yield f"has no rules, so it is up to the serving node to keep out {listed}"

    def describe_added_subnets(self) -> Iterator[str]:
        """Yield each subnet that the node starts to advertise, followed by the rules that open it."""
        for subnet in self._added_subnets:
            rules = policy.restrict_to_subnet(self._update.new.rules, subnet)
            if rules:
                yield f"opens the subnet {subnet}:"
            else:
                yield f"advertises the subnet {subnet}, which no rule opens"
            for rule in rules:
                yield f"  {self._describe_rule(rule, 'to')}"

    def _describe_rule(self, rule: AccessRule, preposition: str, old_rules: Rules = (NOBODY,)) -> str:
        """Return words such as `port 5432 to web* (web1, web2), also in 192.168.7.0/24`."""
        sources = ", ".join(self._describe_source(pattern, rule, old_rules) for pattern in rule.names)
        text = f"{describe_target(rule)} {preposition} {sources}"
        if not rule.destination:
            text += _mention_subnets(self._kept_subnets)
        return text

    def _describe_source(self, pattern: str, rule: AccessRule, old_rules: Rules) -> str:
        """Return one of the rule's names or patterns. A pattern is followed by the devices that lacked these rights
        under the `old_rules`. If nothing matches, say so, and suggest what may have been meant."""
        matching_names = [name for name in self._device_names if matches([pattern], name)]
        if not matching_names:
            candidates = [name for name in self._inventory.nodes if name not in rule.names]
            candidates += [group for group, members in self._inventory.groups.items() if pattern not in members]
            return f"{pattern} (no node yet{suggest(pattern, candidates)})"

        if not pattern.endswith("*"):
            return pattern
        gaining_names = [name for name in matching_names if not policy.allows_all(old_rules, name, rule)]
        listed = abbreviate_list(gaining_names) or "no other node yet"
        return f"{pattern} ({listed})"


def _group_guest_gains(update: Update, inventory: Inventory) -> dict[tuple[AccessRule, str], list[str]]:
    """Return the names of the guests that gain access to the updated node, grouped by (gain, serving node).

    A gain is a rule with the newly opened ports and their destination. Even if the rules stay the same, a new guest
    gains access if one of their patterns matches its name.
    """
    old_guests = set(update.old.guests)
    names_by_gain: dict[tuple[AccessRule, str], list[str]] = {}
    for guest in update.new.guests:
        is_unaffected = guest in old_guests and update.old.rules == update.new.rules
        if is_unaffected or guest.name not in inventory.guests:
            continue

        via = inventory.guests[guest.name].via
        for gain in _list_gains_of_guest(update, guest.name, is_new=guest not in old_guests):
            nameless_gain = gain._replace(pattern="")  # so that guests with the same gain share an entry
            names_by_gain.setdefault((nameless_gain, via), []).append(guest.name)
    return names_by_gain


def _list_gains_of_guest(update: Update, name: str, *, is_new: bool) -> list[AccessRule]:
    """Return what the update newly allows the guest `name`, as distinct rules that name this guest alone."""
    # A new guest had no access. The rule NOBODY says that, whereas an empty list would admit everybody.
    old_rules = [NOBODY] if is_new else update.old.rules
    new_rules = update.new.rules or [AccessRule("*")]  # a node without rules admits everybody
    new_rules_for_guest = [rule._replace(pattern=name) for rule in new_rules if matches(rule.names, name)]
    return list(dict.fromkeys(list_gains(old_rules, new_rules_for_guest)))


def _describe_moved_ports(changes: Sequence[Change]) -> Iterator[str]:
    """Yield a line for each of wesher's own two ports that gets another number."""
    for change in changes:
        if change.option.name not in SHARED_PORTS:
            continue
        old_port = change.old or change.option.default
        new_port = change.new or change.option.default
        if new_port != old_port:
            yield f"opens port {new_port} to every node, because no rule applies to wesher's own ports"


def _overlaps_any(subnet: Network, networks: Iterable[Network]) -> bool:
    return any(subnet.overlaps(network) for network in networks)


def _mention_subnets(subnets: Sequence[Network]) -> str:
    if not subnets:
        return ""
    return f", also in {', '.join(map(str, subnets))}"


def describe_sources(rule: AccessRule, inventory: Inventory) -> str:
    """Return the rule's names and patterns or, if it has several and a group has exactly those, the group's name."""
    if len(rule.names) > 1:
        for group, members in inventory.groups.items():
            if {member.lower() for member in members} == set(rule.names):
                return group
    return rule.pattern


def _describe_value(change: Change, text: str, inventory: Inventory) -> str:
    """Return `text`, the old or the new value of a change, for a table. Rules show the names of their groups."""
    if change.option.name != "allow" or not text:
        return change.describe(text).replace(",", ", ")
    rules = [rule._replace(pattern=describe_sources(rule, inventory)) for rule in parse_rules(text)]
    return ", ".join(describe_value((rule,)) for rule in rules)


def describe_changes(updates: Mapping[str, Update], file: MeshFile, names: Collection[str]) -> list[terminal.Shown]:
    """Return the effects of the updates, followed by their settings."""
    return terminal.join_paragraphs(describe_effects(updates, file, names), describe_settings(updates, file.inventory))


def describe_effects(updates: Mapping[str, Update], file: MeshFile, names: Collection[str]) -> list[terminal.Shown]:
    """Return a table of what the updates open and close. Nodes share their rows if they have the same effects."""
    nodes_by_effects: dict[tuple[str, ...], list[str]] = {}
    for node, update in updates.items():
        effects = tuple(list_effects(update, file, names))
        nodes_by_effects.setdefault(effects, []).append(node)

    rows = []
    for effects, nodes in nodes_by_effects.items():
        label = ", ".join(nodes)
        for effect in effects:
            colour = Colour.WRONG if effect.startswith("TURNS") else None
            rows.append((label, Span(effect, colour)))
            label = ""  # only the first of their rows names the nodes
    return [terminal.Table(("NODES", "EFFECT"), rows)]


def describe_settings(updates: Mapping[str, Update], inventory: Inventory) -> list[terminal.Shown]:
    """Return a table of the settings that change.

    Settings that the mesh file derives from its guests are only named in a line below the table, because
    `describe_effects` already explains those changes.
    """
    nodes_by_row: dict[_SettingRow, list[str]] = {}
    nodes_by_derived_settings: dict[str, list[str]] = {}
    for node, update in updates.items():
        derived_settings = []
        for change in update.changes:
            if _follows_from_guests(change, inventory):
                derived_settings.append(change.option.name)
            else:
                row = _describe_change(change, inventory)
                nodes_by_row.setdefault(row, []).append(node)
        if derived_settings:
            nodes_by_derived_settings.setdefault(" and ".join(derived_settings), []).append(node)

    rows = [(", ".join(nodes), *row) for row, nodes in nodes_by_row.items()]
    shown: list[terminal.Shown] = [terminal.Table(("NODES", "SETTING", "NOW", "NEW"), rows)]
    if nodes_by_derived_settings:
        places = [f"{settings} on {', '.join(nodes)}" for settings, nodes in nodes_by_derived_settings.items()]
        shown.append(f"Settings that change to match the guests: {'; '.join(places)}")
    return shown


def _follows_from_guests(change: Change, inventory: Inventory) -> bool:
    """Return whether all that is added or removed is something that the mesh file derives from its guests."""
    if change.option.name == "guests":
        return True
    if change.option.name == "routes":
        derived = {str(served.net) for served in inventory.guest_nets.values()}
    elif change.option.name == "accept-routes":
        derived = {f"{served.net}={via}" for via, served in inventory.guest_nets.items()}
    else:
        return False

    differing = set(change.old.split(",")) ^ set(change.new.split(","))
    differing.discard("")
    return bool(differing) and differing <= derived


def _describe_change(change: Change, inventory: Inventory) -> _SettingRow:
    old = shorten(_describe_value(change, change.old, inventory), _MAX_PRESENT_CHARS)
    if change.old != change.new:
        new = _describe_value(change, change.new, inventory)
    elif change.new:
        new = "the same, but from the file"
    else:
        new = "the same, but no longer from the file"
    return _SettingRow(change.option.name, old, new)


def confirm_opening_to_guests(names: Sequence[str], consented: Collection[str], *, yes: bool) -> None:
    """Like `confirm_opening`, for nodes without a filter that get their first guests."""
    confirm_opening(names, consented, "no access rules keep guests from", yes=yes, who="every guest, now and later,")


def confirm_opening(
    names: Sequence[str], consented: Collection[str], problem: str, *, yes: bool, who: str = "every node"
) -> None:
    """Raise CommandError unless the user agrees to these nodes having no filter. The `consented` ones were passed to
    --open. --yes is no consent here: it only means not to ask."""
    unconfirmed = [name for name in names if name not in consented]
    if not unconfirmed:
        return

    listed = ", ".join(unconfirmed)
    if yes or not terminal.has_terminal():
        options = " ".join(f"--open {name}" for name in unconfirmed)
        raise CommandError(f"nothing was changed, because {problem} {listed}; if you want that, pass {options}")
    question = f"Let {who} reach every port of {listed}?"
    terminal.confirm(question, f"WARNING: {problem} {listed}.", no="nothing was changed")
