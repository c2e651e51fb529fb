"""`revoke` and `remove`, which both lock nodes, tokens and guests out of the mesh for good.

A node or a token is locked out by signing the revocation of its keys, and a guest by having its serving node cut it off
(guests/revoking.py). `revoke` is for stolen devices, and stays away from them. `remove` is for devices that are merely
retired, so it also stops wesher on them, and cleans up the mesh file and the other nodes' settings.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from privhelper.addressing import Address, Network
from wesher.common.admission.encoding import parse_public_key
from wesher.common.mesh_file.inventory import Inventory, Login, matches, suggest
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.conflicts import list_routes
from wesher.owner.fleet import census
from wesher.owner.fleet.guests import ServedGuest, list_served
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, expand_word, list_logins
from wesher.owner.local.trust import list_regrouped
from wesher.owner.login_path import LoginPath
from wesher.owner.remote.session import Session, check_mesh, check_name, read_facts, read_roots_facts
from wesher.owner.remote.ssh import Host, HostError, Unreachable
from wesher.owner.remote.watchlist import Suspect
from wesher.owner.rollout.consent import Consent
from wesher.owner.rollout.guest_keys import recommend_new_key
from wesher.owner.rollout.guest_revocation import GuestRevocation, describe_renamed, find_guests, require_cut_off
from wesher.owner.rollout.rollout import Rollout
from wesher.owner.rollout.signing import Signing, check_is_owner, require_net
from wesher.owner.rollout.suspects import list_suspects
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.survey.members import list_ignoring

_TIDY_UP_HINT: Final = "To take the revoked guests out of the nodes' settings, run: wesher-owner apply"
_NOBODY_TO_TELL: Final = "no other node answers, so nothing was signed"


class Targets(NamedTuple):
    """What the user wants to lock out. A name that the file lacks may be a node's or a guest's, so it is in both."""

    node_words: Sequence[str]  # the names of nodes, their keys, and the patterns of tokens
    guests: Sequence[str]  # the names and patterns of guests
    reviewed: Sequence[str] = ()  # like `guests`, with the groups as the user has trusted them


class Revoked(NamedTuple):
    """The outcome of a revocation."""

    node_words: Sequence[str]  # those of the targets that have turned out to stand for nodes, keys or tokens
    nodes: Sequence[str]  # the file's nodes that have lost all their keys
    has_guests: bool = False
    unconfirmed: Sequence[ServedGuest] = ()  # the guests whose serving nodes haven't confirmed that they are cut off
    failed_agents: Sequence[str] = ()  # the nodes that are up, but take no signature from us or from gossip
    spared: Sequence[ServedGuest] = ()  # the guests that stay, because this command's own logins come from them

    def require_complete(self) -> None:
        """Check that the revocation is complete, and raise CommandError if a device may still have access."""
        require_cut_off(self.unconfirmed)
        if self.spared:
            guest = self.spared[0].guest
            raise CommandError(
                f"{guest.name} is NOT revoked, because your own logins come from it; log in another way or, if you "
                f"mean it, add: --cut-off {guest.address}"
            )
        if self.failed_agents:
            raise CommandError(
                f"{abbreviate_list(self.failed_agents)} is up, but has not taken the revocation, and may STILL have "
                "its tunnel; fix the error there, and it learns of the revocation from the other nodes"
            )


def revoke(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Lock devices out for good, without logging in to them.

    Raises CommandError if a word stands for nothing, the user declines, or a device may still have access afterwards.
    """
    inventory = _read_inventory_for_revoking(project)
    targets = _sort_out(project, inventory, words)

    # If a group among the words has changed since the user's review, have them confirm its present members. Do that
    # before any login, because those members are the hosts that we must not log in to.
    changed_groups = _list_changed_groups(project, inventory, words)
    if changed_groups:
        Consent(yes=yes, regrouped=changed_groups).require("Lock out the present ones, and only those?")

    with project.open_session() as session:
        revocation = _Revocation(project, session, inventory, targets, cut_off)
        revoked = revocation.run(Consent(yes=yes), is_stolen=True)

    for name in revoked.nodes:
        _drop_login(project, name)
        _point_out_stranded_guests(project, name)
    terminal.show(*recommend_new_key(inventory, revoked.nodes, "Whoever had root there"))
    revoked.require_complete()
    if revoked.has_guests:
        terminal.show(_TIDY_UP_HINT)


def _read_inventory_for_revoking(project: Project) -> Inventory:
    """Return what the user has trusted, so that a broken or hostile mesh file can't hold up a revocation.

    Only the groups are updated from the mesh file, provided that it can be read.
    """
    inventory = project.trust_file.read()
    if not inventory.owners:
        inventory = project.read_trusted().inventory

    try:
        present_groups = project.read(check_assertions=False).inventory.groups
    except (CommandError, OSError):
        return inventory
    return replace(inventory, groups={**inventory.groups, **present_groups})


def _drop_login(project: Project, name: str) -> None:
    """Take a revoked node's login out of the mesh file, and out of what the user has trusted."""
    with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
        project.edit(partial(Editor.drop_login, name=name))
    project.forget_login(name)


def _point_out_stranded_guests(project: Project, name: str) -> None:
    stranded = list(project.trust_file.read().list_guests_of(name))
    if stranded:
        terminal.show(
            f"The guests of {name} stay in the file, but reach no other node until you rebuild it: "
            f"{abbreviate_list(stranded)}. Switch their tunnels off, since {name} can read what they send to it."
        )


def remove(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Revoke devices, stop wesher on those that are nodes, and take them out of the file.

    The revocation is the one step that must happen, so it comes first, even though it may cut off our login to a node.
    Raises CommandError if the user declines, a later step fails, or a device may still have access afterwards.
    """
    file = project.read_trusted()
    inventory = file.inventory
    targets = _include_guests_of_nodes(_sort_out(project, inventory, words), inventory)
    guests = [name for name in inventory.guests if matches(targets.guests, name)]
    new_file = _predict_file(project, targets.node_words, guests)

    note = f"This also updates {project.path}"
    if guests:
        note += ", and the settings of the nodes that admit these guests"
    consent = Consent(yes=yes, regrouped=_list_changed_groups(project, inventory, words), note=f"{note}.")

    leaving_logins = {name: login for name, login in list_logins(inventory).items() if name in targets.node_words}
    with project.open_session() as session:
        session.log_in(leaving_logins, any_will_do=True)
        # This marks a login as failed if the wrong node or mesh answers there, so that we won't stop wesher on that.
        session.each("reading its state", lambda host: check_mesh(host, read_facts(host), inventory), leaving_logins)
        if inventory.owners:
            revoked = _Revocation(project, session, inventory, targets, cut_off).run(consent)
        else:
            revoked = _confirm_without_owners(consent, targets.node_words)

        for name in revoked.node_words:
            _retire_node(project, session, inventory, name)
        session.dismiss(revoked.node_words)

        try:
            if guests:
                _tidy_up(project, session, file, new_file, guests, cut_off, is_final=not revoked.unconfirmed, yes=yes)
            elif revoked.has_guests:
                terminal.show(_TIDY_UP_HINT)
        finally:  # a device that may still have access matters more than an error in tidying up
            revoked.require_complete()


def _include_guests_of_nodes(targets: Targets, inventory: Inventory) -> Targets:
    """Return the targets with the guests that their nodes serve added, and tell the user if there are any."""
    stranded: list[str] = []
    for name in targets.node_words:
        stranded += inventory.list_guests_of(name)
    if stranded:
        terminal.say(
            f"A node's guests go with it. To keep {abbreviate_list(stranded)}, first move them to another node, as "
            "described in docs/guides/phones.md#when-the-hub-is-gone in wesher's source."
        )
    return Targets(targets.node_words, guests=[*targets.guests, *stranded], reviewed=[*targets.reviewed, *stranded])


def _confirm_without_owners(consent: Consent, names: Sequence[str]) -> Revoked:
    """Ask whether to remove these nodes from a mesh without owners, in which there is nothing to sign."""
    listed = abbreviate_list([Name(name) for name in names]) or "nothing"
    consent.require(f"Remove {listed} from the mesh?")
    return Revoked(node_words=names, nodes=names)


def _sort_out(project: Project, inventory: Inventory, words: Sequence[str]) -> Targets:
    """Sort the user's words into those that may stand for nodes and those that may stand for guests.

    A name that the file doesn't list may be either, so it goes into both lists. A group, such as `@phones`, stands for
    both the file's nodes and the guests that match its patterns.
    """
    groups = []
    names = []
    for word in words:
        if not word.startswith("@"):
            names.append(inventory.find_node(word) or word)  # as the file spells it
        elif word not in groups:
            groups.append(word)

    group_patterns: list[str] = []
    for group in groups:
        group_patterns += expand_word(inventory, group)
    reviewed_patterns = _list_reviewed_patterns(project, groups)  # the same groups, as the user has last trusted them

    node_words = []
    guest_names = []
    for name in names:
        if name.lower() not in inventory.guests:
            node_words.append(name)
        is_token = name.endswith("*")
        if name not in inventory.nodes and not is_token:
            guest_names.append(name)

    group_nodes = [node for node in inventory.nodes if matches(group_patterns, node) and node not in names]
    return Targets(
        node_words=node_words + group_nodes,
        guests=guest_names + group_patterns,
        reviewed=guest_names + reviewed_patterns,
    )


def _list_reviewed_patterns(project: Project, groups: Iterable[str]) -> list[str]:
    """Return the patterns that these groups had when the user last trusted the file."""
    trusted_groups = project.trust_file.read().groups
    patterns: list[str] = []
    for group in groups:
        patterns += trusted_groups.get(group, ())
    return patterns


def _list_changed_groups(project: Project, inventory: Inventory, words: Sequence[str]) -> list[tuple[str, str, str]]:
    """Return a row for each group among the `words` that stands for other devices than the user has reviewed."""
    groups = [word for word in words if word.startswith("@")]
    if not groups:
        return []
    return list(list_regrouped(project.trust_file.read(), inventory, groups))


def _predict_file(project: Project, nodes: Collection[str], guests: Collection[str]) -> MeshFile | None:
    """Return the file as the removal will leave it, or None if that edit fails, which must not hold up a revocation."""

    def drop_devices(editor: Editor) -> None:
        editor.drop_guests(guests)
        for name in nodes:
            editor.drop_node(name)
        editor.drop_from_groups(guests)

    try:
        return project.read_trusted(drop_devices)
    except (CommandError, OSError):
        return None


def _retire_node(project: Project, session: Session, inventory: Inventory, name: str) -> None:
    """Have a node leave the mesh if we can log in to it, take it out of the file, and say what is left to do."""
    login = list_logins(inventory).get(name)
    has_left = False
    if login:
        leave = partial(Host.run_ok, words=["wesher", "leave"], timeout_s=30)
        has_left = name in session.each("leaving the mesh", leave, [name])
    if not has_left and not inventory.owners:
        # A mesh without owners has no revocations, so another node has to drop this one from the member list.
        _have_mesh_forget(session, inventory, name)

    project.edit(partial(Editor.drop_node, name=name))
    project.point_out_mentions(name)

    if has_left:
        terminal.show(f"{Name(name)} is removed; wesher is stopped there")
        return
    fix = "sudo wesher uninstall"
    if login and login.instance:  # another mesh on that host may still need wesher
        fix = login.adapt_commands("sudo wesher leave")
    terminal.show(f"{Name(name)} is removed; if the machine still exists, run there: {fix}")


def _tidy_up(
    project: Project,
    session: Session,
    before: MeshFile,
    expected: MeshFile | None,
    guests: Collection[str],
    cut_off: Sequence[str],
    *,
    is_final: bool,
    yes: bool,
) -> None:
    """Take revoked guests out of the settings of the nodes that admitted them.

    `is_final` means that the serving nodes have confirmed the revocation. Until then, the guests stay in the file's
    groups, so that the command can be repeated.

    The user has already agreed to the changes between the files `before` and `expected`. We ask again if the nodes
    would change in other ways too, or if `expected` is None, which means that the new file couldn't be predicted.
    """
    with terminal.noting(_TIDY_UP_HINT):
        if is_final:
            project.edit(partial(Editor.drop_from_groups, names=guests))
            for name in guests:
                project.point_out_mentions(name)

        rollout = Rollout.of_edit(project, session, before, project.read_trusted(), cut_off)
        rollout.prepare()
        is_agreed = expected is not None and rollout.is_limited_to(before, expected)
        opened_nodes = rollout.confirm(may_open=(), yes=yes, is_agreed=is_agreed)
        rollout.carry_out(opened_nodes)
        rollout.show_members(on_stderr=False)
        rollout.require_match()

    names = abbreviate_list(list(guests), 20)
    terminal.show(f"No node admits {names} any more. Delete any rules that are now unused.")


def _have_mesh_forget(session: Session, inventory: Inventory, name: str) -> None:
    """Run `wesher forget NAME` on one node after another, until it works. Raises CommandError if it never does."""
    other_logins = {node: login for node, login in list_logins(inventory).items() if node != name}
    session.log_in(other_logins, any_will_do=True)

    forget = partial(Host.run_ok, words=["wesher", "forget", "--", name])
    for node in session.working:
        if session.each("forgetting", forget, [node]):
            return
    raise CommandError(f"no node has forgotten {Name(name)}")


class _Plan(NamedTuple):
    """What a revocation is going to lock out, now that the nodes have been asked."""

    guests: GuestRevocation
    spared: Sequence[ServedGuest]  # the guests that stay, because this command's own logins come from them
    signing: Signing | None  # None if only guests are revoked
    node_words: Sequence[str]  # the names, keys and tokens whose revocation is to be signed


@dataclass(frozen=True, slots=True)
class _Revocation:
    """The steps that `revoke` and `remove` share. `cut_off` are the sources of our own logins that may be cut off."""

    project: Project
    session: Session
    inventory: Inventory
    targets: Targets
    cut_off: Sequence[str]

    def run(self, consent: Consent, *, is_stolen: bool = False) -> Revoked:
        """Find out what the targets stand for, ask the user, and lock it all out.

        If the targets are stolen devices (`is_stolen`), avoid every login that may lead to or through one of them.
        Raises CommandError if the user declines, or the revocation can't be made.
        """
        record = self._read_record()
        target_names = _find_targets(record, self.inventory, self.targets.node_words)

        # A node that is being revoked must not learn a sudo password. So we only log in to the nodes that stay, and
        # take each target's host out of any group of hosts that share a password.
        logins = list_logins(self.inventory)
        staying_logins = {name: login for name, login in logins.items() if name not in target_names}
        for name in target_names.intersection(logins):
            self.session.passwords.stop_sharing(logins[name].destination)
        if is_stolen:
            stolen_nodes_and_guests = list_suspects(self.inventory, record, target_names, self.targets.guests)
            self.session.avoid(stolen_nodes_and_guests)

        facts = self._survey(staying_logins)
        plan = self._plan(facts)

        leaving_nodes = list_suspects(self.inventory, record, target_names)  # with the addresses that each may have
        self._protect_own_logins(leaving_nodes, plan.guests)

        if plan.signing is None:
            return self._revoke_only_guests(consent, plan)
        revoked = self._revoke_guests_and_nodes(consent, plan, plan.signing)
        terminal.show(*_remind_of_guests(facts, self.targets.guests))
        return revoked._replace(failed_agents=self._list_failed_agents(staying_logins, facts))

    def _read_record(self) -> OwnerRecord:
        """Return what the user has signed, unless only guests are revoked. Raises CommandError if one of the file's
        nodes is to be revoked, and the user isn't an owner."""
        if not self.targets.node_words:
            return OwnerRecord()
        if any(word in self.inventory.nodes for word in self.targets.node_words):
            check_is_owner(self.project.key, self.inventory)
        return self.project.key.read_record(require_net(self.inventory))

    def _survey(self, logins: Mapping[str, Login]) -> dict[str, Facts]:
        """Log in to the nodes that stay, and return their facts, along with those of any nodes that are being removed.

        If a node's agent fails, or the node is being removed, we only get what root can read without the agent.
        """
        session = self.session
        # `remove` has already added the nodes that it removes to the session. Under `revoke`, this list is empty.
        leaving_nodes = list(session.hosts)

        session.log_in(logins, any_will_do=True)
        facts = self._collect_facts(logins)

        # `log_in` has skipped any login that may pass through a stolen host. If the revocation can't be completed
        # without such a node, offer to log in to it anyway.
        essential_nodes = self._list_nodes_worth_risky_login(facts)
        newly_reached = session.ask_for_left_out(essential_nodes, any_will_do=True)
        facts |= self._collect_facts(newly_reached)

        reached_leaving = [name for name in leaving_nodes if session.hosts[name].is_logged_in]
        leaving_facts, _ = session.try_each(read_roots_facts, reached_leaving)
        return leaving_facts | facts  # if a node is in both, `facts` wins

    def _collect_facts(self, names: Collection[str]) -> dict[str, Facts]:
        """Return these nodes' facts. Where that fails after the login, settle for what root can read by itself."""
        facts = self.session.each("reading its state", _read_facts, names)
        facts |= self.session.survey_failed(names)
        return facts

    def _list_nodes_worth_risky_login(self, facts: Mapping[str, Facts]) -> list[str]:
        """Return the nodes that are worth a risky login, given the `facts` of those that were safe to log in to.

        Gossip spreads a signature from any node that accepts it, so all nodes are worth it if none of the safe ones
        does. Otherwise only the guests' serving nodes are, because no other can cut a guest off.
        """
        if self.targets.node_words and self.project.key.exists:
            signer = self.project.key.read_public().key
            if not any(signer in node.owners for node in census.list_running(facts).values()):
                return list(self.inventory.nodes)
        return [served.via for served in find_guests(self.inventory, facts, self.targets.guests)]

    def _plan(self, facts: Mapping[str, Facts]) -> _Plan:
        """Work out which guests, nodes, keys and tokens to revoke, and warn of other devices that the user may have
        meant too. Raises CommandError if a target stands for nothing."""
        inventory = self.inventory
        patterns = self.targets.guests
        matching_guests = _confirm_unreviewed(find_guests(inventory, facts, patterns), inventory, self.targets)
        spared = self._list_own_tunnels(matching_guests)  # our own logins come from these guests
        leaving_guests = [served for served in matching_guests if served not in spared]
        for warning in describe_renamed(inventory, facts, patterns):
            terminal.warn(warning)

        signing, node_words = self._prepare_signing(facts, matching_guests)
        if not node_words and not matching_guests:
            raise CommandError("no node in the mesh file is in that group, and no guest that could be found")
        _warn_of_omissions(facts, inventory, Targets(node_words, patterns))

        guests = GuestRevocation(self.project, self.session, inventory, facts, leaving_guests)
        return _Plan(guests=guests, spared=spared, signing=signing, node_words=node_words)

    def _list_own_tunnels(self, guests: Sequence[ServedGuest]) -> list[ServedGuest]:
        """Return those of the guests that were added by hand and carry one of our logins, unless `cut_off` names them.

        Only their node vouches for their addresses, so they are merely spared, and don't stop the command.
        """
        sources = {path.source for path in self.session.observe_paths().values()}
        own_tunnels = []
        for served in guests:
            guest = served.guest
            is_added_by_hand = served.via not in self.inventory.guest_nets
            may_be_cut_off = guest.name.raw in self.cut_off or str(guest.address) in self.cut_off
            if guest.address in sources and is_added_by_hand and not may_be_cut_off:
                own_tunnels.append(served)
        return own_tunnels

    def _prepare_signing(
        self, facts: Mapping[str, Facts], guests: Sequence[ServedGuest]
    ) -> tuple[Signing | None, list[str]]:
        """Find out which target words stand for nodes, keys or tokens, and open a batch to sign their revocations.

        Return the batch, which is still empty, and those words. If only `guests` are revoked, which takes no signature,
        return `None, []`. Raises CommandError for a word that stands for nothing, because a typo must change nothing.
        """
        owner_key = self.project.key
        is_owner = owner_key.exists and owner_key.read_public().key in self.inventory.owner_keys
        candidates = self.targets.node_words  # some of these may turn out to be guests' names
        if not candidates:
            return None, []

        guest_names = {served.guest.name.raw.lower() for served in guests}

        def is_guest_name(word: str) -> bool:
            return word.lower() in guest_names and not _is_key(word)

        # A node may have been approved under the same name as a guest. That name then stands for both devices, but only
        # an owner can revoke the node.
        are_all_guest_names = all(is_guest_name(word) for word in candidates)
        if are_all_guest_names and not is_owner:
            return None, []

        signing = Signing.open(owner_key, self.inventory, census.list_running(facts))
        node_words = []
        for word in candidates:
            is_only_a_guest = is_guest_name(word) and not signing.ledger.find_keys(word)
            if not is_only_a_guest:
                node_words.append(word)
        if not node_words:
            return None, []

        _check_can_revoke(signing, node_words, has_guests=bool(guests))
        return signing, node_words

    def _protect_own_logins(self, nodes: Sequence[Suspect], guests: GuestRevocation) -> None:
        """Raise CommandError if revoking these `nodes` and `guests` would cut off our login to a node that stays.

        The user can allow that by naming the login's source in `cut_off`. We go by what this computer knows, because a
        node could otherwise hold up a revocation by lying.
        """
        leaving = {node.name for node in nodes}
        listed_guests = self.inventory.guests
        guest_names: dict[Address, str] = {entry.address: name for name, entry in listed_guests.items()}

        lost_guest_addresses = set(guests.list_addresses())
        lost_guest_addresses.update(entry.address for entry in listed_guests.values() if entry.via in leaving)
        outage = _Outage(self.inventory, nodes, lost_guest_addresses, _list_lost_subnets(self.project, leaving))

        for host, path in self.session.observe_paths().items():
            source = guest_names.get(path.source, str(path.source))
            user_allows_cut_off = source in self.cut_off or str(path.source) in self.cut_off
            must_keep_working = host not in leaving and not user_allows_cut_off
            if outage.cuts(path) and must_keep_working:
                raise CommandError(
                    f"nothing was changed, because that would cut off your own login to {host}, from {source}; log in "
                    f"another way or, if you mean it, add: --cut-off {source}"
                )

    def _revoke_only_guests(self, consent: Consent, plan: _Plan) -> Revoked:
        """Ask the user, and cut off the plan's guests. Nothing is signed."""
        consent.require_for_devices(plan.guests, None)
        has_guests = bool(plan.guests.guests)
        unconfirmed = self._cut_off_guests(plan.guests)
        return Revoked(node_words=[], nodes=[], has_guests=has_guests, unconfirmed=unconfirmed, spared=plan.spared)

    def _revoke_guests_and_nodes(self, consent: Consent, plan: _Plan, signing: Signing) -> Revoked:
        """Ask the user, cut off any guests, and then revoke the keys of the plan's nodes and tokens.

        Raises CommandError if no node takes the signatures.
        """
        if not signing.nodes:  # no running node could take a signature, but the guests can still be cut off
            self._revoke_only_guests(consent, plan)
            raise CommandError(_NOBODY_TO_TELL)

        keys_to_revoke = _decide_on_keys(self.project, signing, plan.node_words)
        is_signing_agreed = _ask_about_guests_and_keys(consent, plan.guests, signing)

        has_guests = bool(plan.guests.guests)
        unconfirmed = self._cut_off_guests(plan.guests)
        revoked_nodes = _revoke_keys(self.session, signing, keys_to_revoke, is_agreed=is_signing_agreed)

        # A guest whose serving node has been revoked reaches no other node, so it needs no confirmation.
        unconfirmed = [served for served in unconfirmed if served.via not in revoked_nodes]
        return Revoked(
            plan.node_words, revoked_nodes, has_guests=has_guests, unconfirmed=unconfirmed, spared=plan.spared
        )

    def _cut_off_guests(self, revocation: GuestRevocation) -> list[ServedGuest]:
        """Have the serving nodes cut off any guests, and return the guests for which they haven't confirmed that."""
        if not revocation.guests:
            return []
        # Keep using a node that fails here. Even with a full disk, it can still take a signature.
        with self.session.forgiving():
            return revocation.carry_out(self.cut_off)

    def _list_failed_agents(self, names: Iterable[str], facts: Mapping[str, Facts]) -> list[str]:
        """Return those of these nodes whose agent has failed. If only the login has, gossip still reaches a node."""
        failed_agents = []
        for name in names:
            failure = self.session.failures.get(name)
            if failure is None or name not in facts:
                continue
            if facts[name].running is None or not isinstance(failure, Unreachable):
                failed_agents.append(name)
        return failed_agents


@dataclass(frozen=True, slots=True)
class _Outage:
    """What stops working with a revocation: these nodes, the guests at these addresses, and the routes to subnets."""

    inventory: Inventory
    nodes: Sequence[Suspect]
    guest_addresses: Collection[Address]
    subnets: Collection[Network]

    def cuts(self, path: LoginPath) -> bool:
        """Return whether a login with this path stops working too."""
        if path.source in self.guest_addresses:
            return True
        if self._is_lost_node(path.source) or self._is_lost_node(path.target):
            return True

        is_from_guest = any(entry.address == path.source for entry in self.inventory.guests.values())
        is_through_mesh = is_from_guest or self._is_in_overlay(path.source)
        return is_through_mesh and any(path.target in subnet for subnet in self.subnets)

    def _is_in_overlay(self, address: Address) -> bool:
        return self.inventory.net is not None and address in self.inventory.net

    def _is_lost_node(self, address: Address) -> bool:
        return self._is_in_overlay(address) and any(_has_address(node, address) for node in self.nodes)


def _check_can_revoke(signing: Signing, node_words: Sequence[str], *, has_guests: bool) -> None:
    """Raise CommandError if a word stands for no key, or if no node is running that could take a signature.

    If no node is running but there are guests to revoke, this doesn't raise. `_revoke_guests_and_nodes` then cuts the
    guests off first, and raises the same error afterwards.
    """
    is_any_node_running = bool(signing.nodes)
    if is_any_node_running:
        for word in node_words:
            _find_keys(signing, word)  # raises if there are none
    elif not has_guests:
        raise CommandError(_NOBODY_TO_TELL)


def _ask_about_guests_and_keys(consent: Consent, guests: GuestRevocation, signing: Signing) -> bool:
    """Ask the user to confirm the revocation of the `guests` and, if possible in the same question, of the keys in
    `signing`. Return whether the question has covered the keys.

    Raises CommandError if the user declines, or if there are no guests and no node would accept our signature.
    """
    has_guests = bool(guests.guests)
    if not has_guests:
        # Don't ask for a signature that no node would accept. With guests, this error would keep them from being cut
        # off, so `_revoke_keys` makes the check later.
        signing.check_is_obeyed(signing.nodes.values())

    # --yes confirms the guests, but never a signature that comes with a warning. A joint question would keep the guests
    # connected until the user answers. So in that case, confirm just the guests now, and ask about the keys afterwards.
    must_ask_despite_yes = consent.yes and bool(signing.warnings)
    if has_guests and must_ask_despite_yes:
        consent.require_for_devices(guests, signing=None)
        return False

    consent.require_for_devices(guests, signing)
    return True


def _confirm_unreviewed(guests: Sequence[ServedGuest], inventory: Inventory, targets: Targets) -> list[ServedGuest]:
    """Return the guests to revoke, after asking about any that only match through an unreviewed change to a group.

    Suppose that the nodes serve a guest that the file doesn't list, and someone edits a group so that it matches that
    guest. Revoking the group would now revoke the guest too. `_list_changed_groups` only compares files, so it can't
    warn of that. Such guests are left out unless the user agrees.
    """
    reviewed = []
    unreviewed_names = []
    for served in guests:
        name = served.guest.name
        if name.raw in inventory.guests or matches(targets.reviewed, name.raw):
            reviewed.append(served)
        else:
            unreviewed_names.append(name)

    names = abbreviate_list(unreviewed_names, 20)
    if not names:
        return list(guests)

    warning = f"WARNING: the file lacks these guests, and you have not reviewed their place in the group: {names}"
    if terminal.has_terminal() and terminal.ask("Revoke them too?", warning):
        return list(guests)
    terminal.warn(f"these guests match too, but are NOT revoked: {names}; revoke them by name")
    return reviewed


def _list_lost_subnets(project: Project, names: Collection[str]) -> set[Network]:
    """Return the subnets whose only gateways in the file are these nodes, or none if the file can't be read."""
    try:
        file = project.read(check_assertions=False)
    except (CommandError, OSError):
        return set()

    leaving_subnets: set[Network] = set()
    staying_subnets: set[Network] = set()
    for node in file.inventory.nodes:
        subnets = list_routes(file.select_written(node), "routes")
        if node in names:
            leaving_subnets.update(subnets)
        else:
            staying_subnets.update(subnets)
    return leaving_subnets - staying_subnets


def _has_address(node: Suspect, address: Address) -> bool:
    return str(address) in node.hosts or any(address in net for net in node.ranges)


def _warn_of_omissions(facts: Mapping[str, Facts], inventory: Inventory, targets: Targets) -> None:
    """Warn of devices that may match the targets and still keep their access: the guests of a serving node that we
    couldn't ask, and nodes that the file lacks."""
    unasked = [name for name in inventory.guest_nets if name not in facts and name not in targets.node_words]
    if targets.guests and unasked:
        terminal.warn(f"cannot ask {abbreviate_list(unasked)} for guests that your file lacks")

    nodes = census.list_running(facts).values()
    unlisted = census.list_others(nodes, {*inventory.nodes, *targets.node_words})
    matching = [member.name for member in unlisted if matches(targets.guests, member.name.raw)]
    if matching:
        terminal.warn(
            f"these nodes match too, but KEEP their access, because the file that you have trusted lacks them: "
            f"{abbreviate_list(matching)}; revoke them or their token by name"
        )


def _decide_on_keys(project: Project, signing: Signing, node_words: Sequence[str]) -> list[str]:
    """Add to `signing` the revocations of these names, keys and tokens, and return the public keys that they revoke.

    A node that has changed its name or address has had other keys. Each of those is included too, unless all the nodes
    that we have reached hold its revocation already.
    """
    if project.key.successor.exists:
        terminal.warn("`owners replace` did not finish, and this only counts for the old key; repeat it afterwards")

    named_keys = []
    for word in node_words:
        named_keys += sorted(_find_keys(signing, word))
    other_keys = _list_other_keys(signing.ledger.record, signing.inventory, named_keys)
    keys_to_revoke = named_keys + sorted(key for key in other_keys if signing.list_unaware_nodes(key))

    for key in keys_to_revoke:
        signing.revoke(key)
    signing.warnings += _warn_of_aliases(signing, node_words)
    return keys_to_revoke


def _revoke_keys(session: Session, signing: Signing, keys: Sequence[str], *, is_agreed: bool) -> list[str]:
    """Sign and deliver the revocations, and return the nodes of the file that have lost all their keys.

    `is_agreed` means that the user has confirmed the signatures. Otherwise they are asked first, even with --yes.
    """
    signing.check_is_obeyed(signing.nodes.values())
    signed = signing.sign_as_agreed() if is_agreed else signing.sign(yes=False)
    reached = signing.deliver(session, signed)
    terminal.show(f"The revocation has reached {abbreviate_list(reached)}. Other nodes learn of it from them.")

    ledger = signing.ledger
    revoked_keys = {*keys, *ledger.find_revoked()}

    def has_lost_all_keys(name: str) -> bool:
        return ledger.find_keys(name) <= revoked_keys

    locked_out_names = []  # the names of nodes, and the patterns of tokens
    for key, name in ledger.list_names():
        is_revoked_now = key in keys
        if is_revoked_now and has_lost_all_keys(name):
            locked_out_names.append(name)
    _warn_if_ignored(session, signing, locked_out_names)

    # Find the file's nodes among those names and patterns. A node that matches a revoked token's pattern may also have
    # a valid key of its own, and then stays in the mesh. So check each node's keys too.
    matching_nodes = [node for node in signing.inventory.nodes if matches(locked_out_names, node)]
    return [node for node in matching_nodes if has_lost_all_keys(node)]


def _warn_if_ignored(session: Session, signing: Signing, locked_out: Sequence[str]) -> None:
    """In a mesh with several owners, warn of the nodes that ignore the revocation, as we aren't among their owners."""
    if len(signing.inventory.owners) <= 1:
        return
    ignoring = list_ignoring(session, signing.nodes, signing.ledger.signer, locked_out)
    if ignoring:
        terminal.warn(
            f"the revocation does NOT count on {abbreviate_list(ignoring)}, where your key is not an owner; have "
            "another owner repeat it, or see the fix in: wesher-owner status"
        )


def _read_facts(host: Host) -> Facts:
    """Return a node's facts, if need be without its member list. Raises HostError if that fails too.

    The holder of a token can inflate the member list until it is unreadable, which must not save that token.
    """
    try:
        return read_facts(host, with_statements=True)
    except Unreachable:
        raise
    except HostError:
        facts = check_name(host, host.ask(GetFacts(with_statements=True, with_members=False), Facts))
    terminal.quote(host.name, ["its member list is unreadable, so the members without a login were not checked"])
    return facts


def _warn_of_aliases(signing: Signing, words: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each of the file's nodes that the `words` don't name, but that shares a key with them.

    An owner who is leaving can approve a server's key under a second name, so that the colleague who cleans up that
    name locks the server out.
    """
    named_keys: set[str] = set()
    for word in words:
        named_keys |= signing.ledger.find_keys(word)

    for key, name in signing.ledger.list_names():
        if key in named_keys and name in signing.inventory.nodes and not matches(words, name):
            yield f"{name} has one of these keys, and would be locked out too"


def _find_targets(record: OwnerRecord, inventory: Inventory, words: Sequence[str]) -> set[str]:
    """Return the nodes and tokens that the `words` stand for, as far as that can be told without asking any node.

    Warn of a word that we can't identify. The word may stand for a node that the file lists under another name, and we
    would then log in to the very node that is being revoked.
    """
    targets: set[str] = set()
    for word in words:
        keys = _find_recorded_keys(record, inventory, word)
        aliases = {record.names[key] for key in keys if key in record.names}  # the names that the device has had
        aliases.add(word)

        # Add the file's nodes that go by one of these aliases, and then the names and patterns that the file lacks.
        listed_nodes = {node for node in inventory.nodes if matches(aliases, node)}
        targets.update(listed_nodes)
        names = [alias for alias in aliases if not _is_key(alias)]
        targets.update(name for name in names if not inventory.find_node(name))

        is_token = any(alias.endswith("*") for alias in aliases)
        is_revoked_already = bool(keys) and keys.issubset(record.revoked)
        is_identified = bool(listed_nodes) or is_token or is_revoked_already
        if not is_identified:
            terminal.warn(
                f"{Name(word)} is not in the file that you have trusted. If it is a node, it may have one of the "
                "logins, and ask for a sudo password; if the file is out of date, first update it and run: "
                "wesher-owner trust"
            )
    return targets


def _find_recorded_keys(record: OwnerRecord, inventory: Inventory, word: str) -> set[str]:
    """Return the keys that the user has signed for a name or a key, along with the same nodes' other keys."""
    keys = {key for key, name in record.names.items() if word == key or word.lower() == name.lower()}
    return keys | _list_other_keys(record, inventory, keys)


def _list_other_keys(record: OwnerRecord, inventory: Inventory, keys: Iterable[str]) -> set[str]:
    """Return the keys that the nodes with these `keys` were given before or after a change of name or address.

    A hostile node keeps both keys of a rename, whichever it claims to have given up. But a revoked key doesn't
    lead to the valid key of a node that the file lists, because its former name may be another's by now.
    """
    other_keys = set()
    for key in keys:
        for other_key in record.find_related_keys(key) - {key}:
            name = record.names.get(other_key, "")
            is_in_use = other_key not in record.revoked and inventory.find_node(name)
            if key in record.revoked and is_in_use:
                continue
            other_keys.add(other_key)
    return other_keys


def _is_key(word: str) -> bool:
    with suppress(ValueError):
        return bool(parse_public_key(word))
    return False


def _find_keys(signing: Signing, word: str) -> Collection[str]:
    """Return the keys that a name, a token's pattern or a key stands for. Raises CommandError if there are none.

    Keys that seem revoked are included, because the nodes that were told may have kept it to themselves.
    """
    if _is_key(word):
        return [word]
    keys = signing.ledger.find_keys(word)
    if keys:
        return keys

    if word.endswith("*"):
        raise CommandError(_explain_unknown_token(signing.inventory, word))
    raise CommandError(_explain_unknown_name(signing, word))


def _explain_unknown_token(inventory: Inventory, pattern: str) -> str:
    """Return the error for a pattern that no token has. The user may have meant the devices that it matches."""
    devices = [name for name in (*inventory.nodes, *inventory.guests) if matches([pattern], name)]
    fix = "see: wesher-owner invite --list"
    if devices:
        fix = f"for devices, use a group or their names: {' '.join(devices)}"
    return f"no token is known for {Name(pattern[:-1])}*; {fix}"


def _explain_unknown_name(signing: Signing, word: str) -> str:
    """Return the error for a name for which no key was approved, with what the user may have meant."""
    for token in signing.ledger.statements.tokens:
        if word.startswith(token.prefix):
            pattern = shlex.quote(token.prefix + "*")
            return (
                f"{Name(word)} can only have been admitted by a token, which it could use to rejoin; to revoke the "
                f"token and all its nodes, run: wesher-owner revoke {pattern}"
            )
    if f"@{word}" in signing.inventory.groups:
        return f"no device is called {word}; for the whole group, write @{word}"

    approved_names = [str(Name(name)) for _, name in signing.ledger.list_names()]
    suggestion = suggest(word, (*approved_names, *signing.inventory.guests))
    return f"no approved key is known for {Name(word)}{suggestion}"


def _remind_of_guests(facts: Mapping[str, Facts], revoked: Collection[str]) -> Iterator[str]:
    """Yield a reminder of the guests that remain, if any, because a revoked node may be one of them too."""
    remaining = [guest.name for _, guest in list_served(facts) if not matches(revoked, guest.name.raw)]
    if remaining:
        yield f"A machine that is also a guest keeps that access. The guests are {abbreviate_list(remaining)}."
