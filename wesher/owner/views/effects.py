"""Say in words what a change of settings opens and closes, so that the user can review it.

A *gain* is access that a node grants after the change and didn't before, and a *loss* is the reverse. Each has a
`target`, which is some ports, and may have a `destination` in a subnet that the node advertises. A target without a
destination means the node itself.

A name in a rule means a guest if the node's settings have one of that name (`guest_names`), and otherwise a node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Network
from wesher.common.config.changes import Change
from wesher.common.config.names import describe_target
from wesher.common.config.patterns import NameIndex
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import SHARED_PORTS, MeshFile
from wesher.common.policy.grants import FromGuest, Grant, Target
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import Colour, Span, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet.gateways import Residents
from wesher.owner.fleet.guest_routes import list_reach
from wesher.owner.fleet.guests import drop_guest_nets
from wesher.owner.fleet.names import list_effective
from wesher.warden.options import Alias

WIDE_OPEN: Final = "every node can reach every port"

_MAX_PRESENT_CHARS: Final = 2000  # a node chooses this text
_MAX_LISTED_GUESTS: Final = 20  # more of them are shown as their group, if they make up one


class GroupNames:
    """Shows a rule with the name of a group, such as `@admins`, as the user wrote it in the mesh file.

    The nodes know nothing of groups. In their rules, each group has been replaced with its members.
    """

    def __init__(self, inventory: Inventory) -> None:
        groups = reversed(list(inventory.groups.items()))  # so that the first of two equal groups wins
        self._groups = {frozenset(map(str.lower, members)): group for group, members in groups}

    def describe(self, names: Sequence[str]) -> str:
        """Return the names as in a rule or, if there are several and a group has exactly those, the group's name."""
        group = self._groups.get(frozenset(names)) if len(names) > 1 else None
        return group or "+".join(names)


class EffectWording:
    """Puts the effects of changes into words. `names` are those of the mesh's nodes, and the patterns of its tokens.
    The `residents` are only known if the nodes have been asked."""

    def __init__(self, file: MeshFile, names: Collection[str], residents: Residents | None = None) -> None:
        self._file = file
        self._residents = residents
        self._inventory = file.inventory
        self._tokens = [name for name in names if name.endswith("*")]
        self._nodes = NameIndex(name for name in names if name not in self._tokens)
        self._devices = NameIndex((*self._nodes.select(["*"]), *file.inventory.guests))
        self._groups = GroupNames(file.inventory)
        self._effects_cache: dict[tuple[Policy, Policy], list[str]] = {}  # many nodes have the same change

    def list_effects(self, node: str, change: SettingsChange) -> list[str]:
        """Return a line for each thing that the change opens or closes. An indented one goes with the line before."""
        policies = change.before, change.after
        if policies not in self._effects_cache:
            self._effects_cache[policies] = [
                *self._describe_rules(change),
                *self._describe_guests(change),
                *self._describe_added_subnets(change),
            ]

        effects = [*self._effects_cache[policies], *self._describe_residents(node, change), *_describe_names(change)]

        # Moving one of wesher's own ports opens the new port, whatever the rules say.
        for option, old, new in change.changes:
            new_port = new or option.default
            if option.name in SHARED_PORTS and new_port != (old or option.default):
                effects.append(f"opens port {new_port} to every node, because no rule applies to wesher's own ports")
        return effects

    def to_json(self, node: str, change: SettingsChange) -> dict[str, object]:
        """Return a node's change for --json: each setting's old and new value, the effects in words, and a flag for
        each of the two cases that open every port."""
        return {
            "changes": [{"setting": option.name, "old": old, "new": new} for option, old, new in change.changes],
            "effects": [effect.strip() for effect in self.list_effects(node, change)],
            "turns_filtering_off": change.turns_filtering_off,
            "opens_to_guests": change.opens_to_guests,
        }

    def _describe_rules(self, change: SettingsChange) -> Iterator[str]:
        """Yield what the new access rules open to other nodes, and what they close."""
        before = change.before
        after = change.after
        if change.turns_filtering_off:
            yield f"TURNS FILTERING OFF: {WIDE_OPEN}{_mention_subnets(self._list_kept_subnets(change))}"
            return

        if after.is_filtering and not before.is_filtering:
            yield "turns filtering on, and accepts only:" if after.grants else "closes every port"
            for grant in after.grants:
                yield f"  {self._describe_grant(grant, 'from')}"
            return

        deleted_guests = before.guest_names - after.guest_names - self._inventory.guests.keys()
        for gain in change.gains:
            names = self._drop_nonexistent_nodes(gain, with_guest=before, without_guest=after)

            # A rule that still names a deleted guest would admit any node that takes the name. Unless the file lists
            # such a node, the plan is refused for that, so we say "would".
            free_names = [name for name in names if name in deleted_guests and not self._inventory.find_node(name)]
            if free_names:
                yield f"would open {gain.target} to any node called {', '.join(free_names)}"

            # Gains for guests are left to `_describe_guests`, and gains in new subnets to `_describe_added_subnets`.
            node_names = [name for name in names if name not in self._inventory.guests and name not in free_names]
            if node_names and gain.target.destination not in change.added_subnets:
                yield f"opens {self._describe_grant(gain.with_names(node_names), 'to', since=before)}"

        for loss in change.losses:
            if names := self._drop_nonexistent_nodes(loss, with_guest=after, without_guest=before):
                yield f"no longer allows {loss.target} from {self._groups.describe(names)}"

    def _drop_nonexistent_nodes(self, grant: Grant, *, with_guest: Policy, without_guest: Policy) -> list[str]:
        """Return the names in a gain or a loss, without those of nodes that can't exist.

        Adding the guest `bob` formally takes access from a node called `bob`, and removing the guest grants it. That is
        only worth mentioning if there is such a node, or a token could admit one.

        `with_guest` is the node's policy in which such a name means the guest, and `without_guest` is the one in which
        it means a node. For a gain, they are the policies before and after the change, and for a loss the reverse.
        """
        added_or_removed_guests = with_guest.guest_names - without_guest.guest_names
        names = []
        for name in grant.names:
            is_only_formal = name in added_or_removed_guests and with_guest.allows(FromGuest(name), grant.target)
            may_node_exist = self._nodes.select([name]) or matches(self._tokens, name)
            if not is_only_formal or may_node_exist:
                names.append(name)
        return names

    def _describe_guests(self, change: SettingsChange) -> Iterator[str]:
        """Yield what the change opens to guests, and which guests the node no longer admits.

        A rule for a subnet only takes effect if the guest's hub has a route there, and otherwise gets a "would open".
        """
        names_by_gain: dict[tuple[Target, str], list[str]] = {}
        for target, guests in change.guest_gains.items():
            for name, address in guests:
                if hub := self._inventory.hubs_by_address.get(address):
                    names_by_gain.setdefault((target, hub), []).append(name)

        for (target, hub), names in names_by_gain.items():
            noun = "guest" if len(names) == 1 else "guests"
            who = ", ".join(names) if len(names) <= _MAX_LISTED_GUESTS else self._groups.describe(names)
            opening = f"{target} to {who} ({noun} of {hub})"
            hub_networks = list_reach(self._file, hub)  # where the hub can forward its guests' packets
            if target.destination is None:
                open_subnets = [] if change.after.is_filtering else self._list_kept_subnets(change)
                reached_subnets = [subnet for subnet in open_subnets if _overlaps(subnet, hub_networks)]
                yield f"opens {opening}{_mention_subnets(reached_subnets)}"
            elif _overlaps(target.destination, hub_networks):
                yield f"opens {opening}"
            else:
                yield f"would open {opening}, if {hub} accepted that subnet"

        # A guest that stays may still lose an address, such as that of its second tunnel.
        dropped = set()
        for name, address in set(change.before.guests).difference(change.after.guests):
            dropped.add(f"{name} at {address}" if name in change.after.guest_names else name)
        dropped_names = abbreviate_list(sorted(dropped), 20)
        if dropped_names and change.after.is_filtering:
            yield f"no longer admits {dropped_names}"
        elif dropped_names:
            yield f"has no rules, so it is up to the serving node to keep out {dropped_names}"

    def _describe_added_subnets(self, change: SettingsChange) -> Iterator[str]:
        """Yield each subnet that the node starts to advertise, followed by the rules that open it."""
        for subnet in drop_guest_nets(change.added_subnets, self._inventory):
            grants = change.after.restrict_to(subnet).grants
            if grants:
                yield f"opens the subnet {subnet}:"
            else:
                yield f"advertises the subnet {subnet}, which no rule opens"
            for grant in grants:
                yield f"  {self._describe_grant(grant, 'to')}"

    def _describe_residents(self, gateway: str, change: SettingsChange) -> Iterator[str]:
        """Yield what the change opens on each node that has an address in one of the gateway's subnets."""
        if self._residents is None:
            return
        before = change.before
        after = change.after
        for subnet in drop_guest_nets(after.subnets, self._inventory):
            earlier = before if subnet in before.subnets else Policy.granting([])
            for name, address in self._residents.find(gateway, subnet):
                at_address = after.restrict_to(ip_network(address))
                gains = [
                    gain.with_names(source for source in gain.names if source not in after.guest_names)
                    for gain in at_address.list_gains(since=earlier)
                ]
                for target, guests in at_address.list_guest_gains(since=earlier).items():
                    gains.append(Grant(tuple(dict.fromkeys(guest.name for guest in guests)), target))

                for names, target in gains:
                    if names:
                        opening = f"{target.ports.describe()} of the node {name} to {self._groups.describe(names)}"
                        yield f"thereby opens {opening}, at its address {address}"

    def _list_kept_subnets(self, change: SettingsChange) -> list[Network]:
        """Return the subnets that the node advertises both before and after the change."""
        kept_subnets = [subnet for subnet in change.after.subnets if subnet in change.before.subnets]
        return drop_guest_nets(kept_subnets, self._inventory)

    def _describe_grant(self, grant: Grant, preposition: str, since: Policy | None = None) -> str:
        """Return words such as `port 5432 to web* (web1, web2)`.

        A pattern is followed by the nodes and guests that match it. If `since` is the node's earlier policy, we leave
        out the ones that it already let in. If nothing matches a name or a pattern, the text says so, and suggests a
        node or group that the user may have meant.
        """
        sources = []
        for pattern in grant.names:
            names = self._devices.select([pattern])
            if not names:
                # Suggest neither a node that is in the rule already, nor a group that contains the unmatched name.
                candidates = [name for name in self._inventory.nodes if name not in grant.names]
                candidates += [group for group, members in self._inventory.groups.items() if pattern not in members]
                sources.append(f"{pattern} (no node yet{suggest(pattern, candidates)})")
            elif pattern.endswith("*"):
                if since is not None:
                    names = [name for name in names if not since.allows(since.interpret(name.lower()), grant.target)]
                sources.append(f"{pattern} ({abbreviate_list(names) or 'no other node yet'})")
            else:
                sources.append(pattern)

        return f"{grant.target} {preposition} {', '.join(sources)}"


def _describe_names(change: SettingsChange) -> Iterator[str]:
    """Yield the aliases and split domains that start or stop having an effect on the node and its guests."""
    before = dict.fromkeys(list_effective(change.old))
    after = dict.fromkeys(list_effective(change.new))

    for entry in after:
        if entry in before:
            continue
        if isinstance(entry, Alias):
            yield f"resolves {entry.name} to {describe_target(entry)}"
        else:
            yield f"asks {' or '.join(map(str, entry.resolvers))} for the names in {entry.domain}"

    for entry in before:
        if entry in after:
            continue
        if isinstance(entry, Alias):
            yield f"no longer resolves {entry.name} to {describe_target(entry)}"
        else:
            yield f"no longer asks {' or '.join(map(str, entry.resolvers))} for the names in {entry.domain}"


def _overlaps(subnet: Network, networks: Iterable[Network]) -> bool:
    return any(subnet.overlaps(network) for network in networks)


def _mention_subnets(subnets: Sequence[Network]) -> str:
    return f", also in {', '.join(map(str, subnets))}" if subnets else ""


def describe_changes(
    changes: Mapping[str, SettingsChange], file: MeshFile, names: Collection[str]
) -> list[terminal.Shown]:
    """Return a table of what the nodes' changes open and close, followed by a table of the settings that change.

    `names` are those of the mesh's nodes, and the patterns of its tokens.
    """
    return terminal.join_paragraphs(describe_effects(changes, file, names), describe_settings(changes, file.inventory))


def describe_effects(
    changes: Mapping[str, SettingsChange], file: MeshFile, names: Collection[str], residents: Residents | None = None
) -> list[terminal.Shown]:
    """Return a table of what the changes open and close. Nodes share their rows if they have the same effects."""
    wording = EffectWording(file, names, residents)
    nodes_by_effects: dict[tuple[str, ...], list[str]] = {}
    for node, change in changes.items():
        nodes_by_effects.setdefault(tuple(wording.list_effects(node, change)), []).append(node)

    rows = []
    for effects, nodes in nodes_by_effects.items():
        label = ", ".join(nodes)
        colour = Colour.WRONG if changes[nodes[0]].turns_filtering_off else None  # that is always the first effect
        for effect in effects:
            rows.append((label, Span(effect, colour)))
            label = ""  # only the first of their rows names the nodes
            colour = None
    return [terminal.Table(("NODES", "EFFECT"), rows)]


def describe_settings(changes: Mapping[str, SettingsChange], inventory: Inventory) -> list[terminal.Shown]:
    """Return a table of the settings that change.

    Settings that the mesh file derives from its guests are only named in a line below the table, because
    `describe_effects` already explains those changes.
    """
    groups = GroupNames(inventory)

    @cache
    def describe_rules(text: str) -> str:
        """Return a value of `allow` as a list of rules, with the names of the file's groups put back."""
        settings = Settings().with_values({"allow": text})
        if settings.is_invalid("allow"):  # the node has chosen this text
            return "invalid rules"
        grants = [grant.with_names([groups.describe(grant.names)]) for grant in Policy.of(settings).grants]
        return ", ".join(map(str, grants)) or "none"

    def describe_value(change: Change, text: str) -> str:
        if change.option.name == "allow" and text:
            return describe_rules(text)
        return change.describe(text).replace(",", ", ")

    nodes_by_row: dict[tuple[str, str, str], list[str]] = {}
    nodes_by_derived_settings: dict[str, list[str]] = {}
    for node, node_change in changes.items():
        derived_settings = []
        for change in node_change.changes:
            if _follows_from_guests(change, inventory):
                derived_settings.append(change.option.name)
                continue

            # A setting whose value stays the same is listed because it starts or stops coming from the file.
            if change.old != change.new:
                new = describe_value(change, change.new)
            elif change.new:
                new = "the same, but from the file"
            else:
                new = "the same, but no longer from the file"
            old = shorten(describe_value(change, change.old), _MAX_PRESENT_CHARS)
            nodes_by_row.setdefault((change.option.name, old, new), []).append(node)
        if derived_settings:
            nodes_by_derived_settings.setdefault(" and ".join(derived_settings), []).append(node)

    rows = [(", ".join(nodes), *row) for row, nodes in nodes_by_row.items()]
    shown: list[terminal.Shown] = [terminal.Table(("NODES", "SETTING", "NOW", "NEW"), rows)]
    if nodes_by_derived_settings:
        places = [f"{settings} on {', '.join(nodes)}" for settings, nodes in nodes_by_derived_settings.items()]
        shown.append(f"Settings that change to match the guests: {'; '.join(places)}")
    return shown


def _follows_from_guests(change: Change, inventory: Inventory) -> bool:
    """Return whether a change merely follows from the file's guests, and wasn't written by the user.

    The file derives the whole setting `guests`, and the entries for the guests' networks in `routes` and
    `accept-routes`.
    """
    if change.option.name == "guests":
        return True

    if change.option.name == "routes":
        derived = {str(guest_net.net) for guest_net in inventory.guest_nets.values()}
    elif change.option.name == "accept-routes":
        derived = {f"{guest_net.net}={hub}" for hub, guest_net in inventory.guest_nets.items()}
    else:
        return False

    differing = set(change.old.split(",")) ^ set(change.new.split(","))
    differing.discard("")
    return bool(differing) and differing <= derived
