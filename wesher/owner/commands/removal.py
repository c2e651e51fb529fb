"""`revoke` and `remove`."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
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
from wesher.owner.commands import census
from wesher.owner.commands.consent import Consent
from wesher.owner.commands.guests.keys import recommend_new_key
from wesher.owner.commands.guests.revoking import GuestRevocation, describe_renamed, find_guests, require_cut_off
from wesher.owner.commands.members import list_ignoring
from wesher.owner.commands.rollout import Rollout
from wesher.owner.commands.signing import Signing, check_is_owner, require_net
from wesher.owner.commands.suspects import list_suspects
from wesher.owner.guests.conflicts import list_routes
from wesher.owner.guests.rights import ServedGuest, list_served
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, expand_word, list_logins
from wesher.owner.local.trust import list_regrouped
from wesher.owner.remote.session import Session, check_name, read_facts, read_roots_facts
from wesher.owner.remote.ssh import Host, HostError, Unreachable
from wesher.owner.remote.watchlist import Suspect
from wesher.owner.signing.record import OwnerRecord

_TIDY_UP_HINT: Final = "To take the revoked guests out of the nodes' settings, run: wesher-owner apply"
_NOBODY_TO_TELL: Final = "no other node answers, so nothing was signed"


class Targets(NamedTuple):
    """`words` are the names of nodes, keys and tokens, and `guests` are patterns. An unlisted name is in both."""

    words: Sequence[str]
    guests: Sequence[str]
    reviewed: Sequence[str] = ()  # like `guests`, with the groups as the user has trusted them


class Revoked(NamedTuple):
    words: Sequence[str]  # those of the targets that have turned out to be no guest's name
    nodes: Sequence[str]  # of the file, which have lost all their keys
    has_guests: bool = False
    unconfirmed: Sequence[ServedGuest] = ()
    deaf: Sequence[str] = ()  # the nodes that are up but don't take a signature, so gossip won't help either
    spared: Sequence[ServedGuest] = ()  # because this command's own logins come from them

    def require_complete(self) -> None:
        """Raise CommandError if a device may still have access somewhere."""
        require_cut_off(self.unconfirmed)
        if self.spared:
            guest = self.spared[0].guest
            raise CommandError(
                f"{guest.name} is NOT revoked, because your own logins come from it; log in another way or, if you "
                f"mean it, add: --cut-off {guest.address}"
            )
        if self.deaf:
            raise CommandError(
                f"{abbreviate_list(self.deaf)} is up, but has not taken the revocation, and may STILL have its "
                "tunnel; fix the error there, and it learns of the revocation from the other nodes"
            )


def revoke(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Lock devices out for good, without logging in to them. Raises CommandError.

    This goes by what the user has trusted, so that a broken or hostile mesh file can't hold up a revocation.
    """
    inventory = project.trust_file.read()
    if not inventory.owners:
        inventory = project.read_trusted().inventory
    with suppress(CommandError, OSError):
        inventory = replace(
            inventory, groups={**inventory.groups, **project.read(check_assertions=False).inventory.groups}
        )
    targets = _sort_out(project, inventory, words)
    if regrouped := _list_regrouped(project, inventory, words):  # now, since it decides which hosts to stay away from
        Consent(yes=yes, regrouped=regrouped).require("Lock out the present ones, and only those?")
    with project.open_session() as session:
        revoked = _revoke(project, session, inventory, targets, cut_off, Consent(yes=yes), is_stolen=True)
    for name in revoked.nodes:
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            project.edit(partial(Editor.drop_login, name=name))
        project.forget_login(name)
        if stranded := [*project.trust_file.read().list_guests_of(name)]:
            terminal.show(
                f"The guests of {name} stay in the file, but reach no other node until you rebuild it: "
                f"{abbreviate_list(stranded)}. Switch their tunnels off, since {name} can read what they send to it."
            )
    terminal.show(*recommend_new_key(inventory, revoked.nodes, "Whoever had root there"))
    revoked.require_complete()
    if revoked.has_guests:
        terminal.show(_TIDY_UP_HINT)


def remove(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Revoke devices, stop wesher on those that are nodes, and take them out of the file. Raises CommandError.

    The revocation comes first. It may cut off the login to a node, but unlike the rest, it must happen.
    """
    file = project.read_trusted()
    inventory = file.inventory
    names, patterns, reviewed = _sort_out(project, inventory, words)
    if stranded := [guest for name in names for guest in inventory.list_guests_of(name)]:
        terminal.say(
            f"A node's guests go with it. To keep {abbreviate_list(stranded)}, first move them to another node, as "
            "described in docs/guides/phones.md#when-the-hub-is-gone."
        )
    guests = [name for name in inventory.guests if matches([*patterns, *stranded], name)]
    expected = _predict_file(project, names, guests)
    note = f"This also updates {project.path}"
    if guests:
        note += ", and the settings of the nodes that admit these guests"
    consent = Consent(yes=yes, regrouped=_list_regrouped(project, inventory, words), note=f"{note}.")

    logins = {name: login for name, login in list_logins(inventory).items() if name in names}
    with project.open_session() as session:
        session.log_in(logins, any_will_do=True)
        session.survey(logins)
        if inventory.owners:
            targets = Targets(names, [*patterns, *stranded], [*reviewed, *stranded])
            revoked = _revoke(project, session, inventory, targets, cut_off, consent)
        else:
            consent.require(f"Remove {abbreviate_list([*map(Name, names)]) or 'nothing'} from the mesh?")
            revoked = Revoked(names, names)
        for name in revoked.words:
            _retire_node(project, session, inventory, name)
        session.dismiss(revoked.words)
        try:
            if guests:
                _tidy_up(project, session, file, expected, guests, cut_off, is_final=not revoked.unconfirmed, yes=yes)
            elif revoked.has_guests:
                terminal.show(_TIDY_UP_HINT)
        finally:  # this error matters more
            revoked.require_complete()


def _sort_out(project: Project, inventory: Inventory, words: Sequence[str]) -> Targets:
    groups = {word: expand_word(inventory, word) for word in words if word.startswith("@")}
    plain = [inventory.find_node(word) or word for word in words if word not in groups]
    members = [member for own in groups.values() for member in own]
    grouped = [name for name in inventory.nodes if matches(members, name) and name not in plain]
    guests = [word for word in plain if word not in inventory.nodes and not word.endswith("*")]
    nodes = [word for word in plain if word.lower() not in inventory.guests]
    trusted = project.trust_file.read().groups
    reviewed = [member for group in groups for member in trusted.get(group, ())]
    return Targets([*nodes, *grouped], [*guests, *members], [*guests, *reviewed])


def _list_regrouped(project: Project, inventory: Inventory, words: Sequence[str]) -> list[tuple[str, str, str]]:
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
    login = list_logins(inventory).get(name)
    leave = partial(Host.run_ok, words=["wesher", "leave"], timeout_s=30)
    has_left = bool(login and session.each("leaving the mesh", leave, [name]))
    if not has_left and not inventory.owners:
        _forget(session, inventory, name)
    project.edit(partial(Editor.drop_node, name=name))
    project.point_out_mentions(name)
    fix = login.adapt_commands("sudo wesher leave") if login and login.instance else "sudo wesher uninstall"
    rest = "wesher is stopped there" if has_left else f"if the machine still exists, run there: {fix}"
    terminal.show(f"{Name(name)} is removed; {rest}")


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
    """Take revoked guests out of the settings of the nodes that admitted them. They stay in their groups until the
    revocation `is_final`, so that the command can be repeated.

    The user has agreed to the step from the file `before` to the `expected` one, and is asked about anything more.
    """
    with terminal.noting(_TIDY_UP_HINT):
        if is_final:
            project.edit(partial(Editor.drop_from_groups, names=guests))
            for name in guests:
                project.point_out_mentions(name)
        rollout = Rollout.of_edit(project, session, before, project.read_trusted(), cut_off)
        rollout.prepare()
        is_agreed = expected is not None and rollout.is_limited_to(before, expected)
        rollout.carry_out(rollout.confirm((), yes=yes, is_agreed=is_agreed))
        rollout.show_members(on_stderr=False)
        rollout.require_match()
    terminal.show(f"No node admits {abbreviate_list([*guests], 20)} any more. Delete any rules that are now unused.")


def _forget(session: Session, inventory: Inventory, name: str) -> None:
    session.log_in({other: login for other, login in list_logins(inventory).items() if other != name}, any_will_do=True)
    for other in session.working:
        if session.each("forgetting", partial(Host.run_ok, words=["wesher", "forget", "--", name]), [other]):
            return
    raise CommandError(f"no node has forgotten {Name(name)}")


def _revoke(
    project: Project,
    session: Session,
    inventory: Inventory,
    targets: Targets,
    cut_off: Sequence[str],
    consent: Consent,
    *,
    is_stolen: bool = False,
) -> Revoked:
    """No node that is revoked is logged in to, or it would get a password. If it `is_stolen`, neither is its host."""
    if any(word in inventory.nodes for word in targets.words):
        check_is_owner(project.key, inventory)
    record = project.key.read_record(require_net(inventory)) if targets.words else OwnerRecord()
    names = _find_targets(record, inventory, targets.words)
    others = list_logins(inventory)
    for name in names.intersection(others):
        session.passwords.stop_sharing(others.pop(name).destination)
    if is_stolen:
        session.avoid(list_suspects(inventory, record, names, targets.guests))
    facts = _survey(project, session, inventory, targets, others)

    found = _confirm_unreviewed(find_guests(inventory, facts, targets.guests), inventory, targets)
    own = _list_own_tunnels(session, inventory, found, cut_off)
    guests = GuestRevocation(project, session, inventory, facts, [served for served in found if served not in own])
    for warning in describe_renamed(inventory, facts, targets.guests):
        terminal.warn(warning)
    signing, words = _prepare_signing(project, inventory, facts, targets.words, found)
    if not words and not found:
        raise CommandError("no node in the mesh file is in that group, and no guest that could be found")
    _warn_of_omissions(facts, inventory, Targets(words, targets.guests))
    _protect_own_logins(project, session, inventory, list_suspects(inventory, record, names), guests, cut_off)

    keys = _decide_on_keys(project, signing, words) if signing and signing.nodes else []
    is_signing_agreed = _ask(consent, guests, signing if keys else None)

    unconfirmed = []
    if guests.guests:
        with session.forgiving():  # a node with a full disk can still take a signature
            unconfirmed = guests.carry_out(cut_off)
    if signing is None:
        return Revoked((), (), bool(guests.guests), unconfirmed, spared=own)
    if not signing.nodes:
        raise CommandError(_NOBODY_TO_TELL)
    nodes = _revoke_keys(session, signing, keys, is_agreed=is_signing_agreed)
    terminal.show(*_remind_of_guests(facts, targets.guests))
    unconfirmed = [served for served in unconfirmed if served.via not in nodes]
    deaf = [name for name in others if name in facts and _is_deaf(facts[name], session.failures.get(name))]
    return Revoked(words, nodes, bool(guests.guests), unconfirmed, deaf, own)


def _ask(consent: Consent, guests: GuestRevocation, signing: Signing | None) -> bool:
    """Ask about all devices at once, and return whether that has covered the signatures. Raises CommandError.

    --yes never accepts a warning about a signature. The guests must not wait for that, so it is left for later.
    """
    if signing is not None and not guests.guests:
        signing.check_is_obeyed(signing.nodes.values())
    elif signing is not None and signing.warnings and consent.yes:
        signing = None
    consent.require_for_devices(guests, signing)
    return signing is not None


def _is_deaf(node: Facts, failure: HostError | None) -> bool:
    """Return whether the node's agent has failed, and not just its login, in which case gossip still reaches it."""
    if failure is None:
        return False
    return node.running is None or not isinstance(failure, Unreachable)


def _survey(
    project: Project, session: Session, inventory: Inventory, targets: Targets, logins: Mapping[str, Login]
) -> dict[str, Facts]:
    """Log in, and return the nodes' facts. Where the agent fails, or the node is being removed, those are root's."""
    leaving = list(session.hosts)
    session.log_in(logins, any_will_do=True)
    facts = session.each("reading its state", _read_facts, logins)
    facts |= session.survey_failed(logins)

    admitted = session.ask_for_left_out(_list_needed(project, inventory, targets, facts), any_will_do=True)
    facts |= session.each("reading its state", _read_facts, admitted)
    facts |= session.survey_failed(admitted)

    leaving_facts, _ = session.try_each(
        read_roots_facts, [name for name in leaving if session.hosts[name].is_logged_in]
    )
    return leaving_facts | facts


def _list_needed(project: Project, inventory: Inventory, targets: Targets, facts: Mapping[str, Facts]) -> list[str]:
    """Return the nodes that are worth a risky login, given the `facts` of those that took none. Gossip spreads a
    signature from any node that accepts it, but a guest is only cut off by the node that serves it."""
    if targets.words and project.key.exists:
        signer = project.key.read_public().key
        if not any(signer in node.owners for node in census.list_running(facts).values()):
            return list(inventory.nodes)
    return [served.via for served in find_guests(inventory, facts, targets.guests)]


def _prepare_signing(
    project: Project,
    inventory: Inventory,
    facts: Mapping[str, Facts],
    words: Sequence[str],
    guests: Sequence[ServedGuest],
) -> tuple[Signing | None, list[str]]:
    """Return what signs the revocations, if any are needed, and those of the `words` that aren't just guests' names.
    Raises CommandError for a word that stands for nothing, because a typo must change nothing."""
    guest_names = {served.guest.name.raw.lower() for served in guests}
    unexplained = [word for word in words if word.lower() not in guest_names or _is_key(word)]
    is_owner = project.key.exists and project.key.read_public().key in inventory.owner_keys
    if not words or not (unexplained or is_owner):
        return None, []

    signing = Signing.open(project.key, inventory, census.list_running(facts))
    words = [word for word in words if word in unexplained or signing.ledger.find_keys(word)]
    if not words:
        return None, []
    if not signing.nodes and not guests:
        raise CommandError(_NOBODY_TO_TELL)
    if signing.nodes:
        for word in words:
            _find_keys(signing, word)
    return signing, words


def _confirm_unreviewed(guests: Sequence[ServedGuest], inventory: Inventory, targets: Targets) -> list[ServedGuest]:
    """Return the guests to revoke. A commit may have put one into a group that only the nodes know, which
    `_list_regrouped` can't see (F-210)."""

    def is_reviewed(served: ServedGuest) -> bool:
        name = served.guest.name.raw
        return name in inventory.guests or matches(targets.reviewed, name)

    names = abbreviate_list([served.guest.name for served in guests if not is_reviewed(served)], 20)
    warning = f"WARNING: the file lacks these guests, and you have not reviewed their place in the group: {names}"
    if not names or (terminal.has_terminal() and terminal.ask("Revoke them too?", warning)):
        return list(guests)
    terminal.warn(f"these guests match too, but are NOT revoked: {names}; revoke them by name")
    return [served for served in guests if is_reviewed(served)]


def _list_own_tunnels(
    session: Session, inventory: Inventory, guests: Sequence[ServedGuest], cut_off: Collection[str]
) -> list[ServedGuest]:
    """Return the guests that were added by hand, and carry one of our logins. Only their node vouches for their
    addresses, so they are merely spared, and don't stop the command."""
    sources = {path.source for path in session.observe_paths().values()}
    own = []
    for served in guests:
        is_named = not {served.guest.name.raw, str(served.guest.address)}.isdisjoint(cut_off)
        if served.guest.address in sources and served.via not in inventory.guest_nets and not is_named:
            own.append(served)
    return own


def _protect_own_logins(
    project: Project,
    session: Session,
    inventory: Inventory,
    nodes: Sequence[Suspect],
    guests: GuestRevocation,
    cut_off: Collection[str],
) -> None:
    """Raise CommandError if the login to a node that stays depends on a device that goes, unless its source is named
    in `cut_off`. No node is asked, because its word must not hold up a revocation."""
    names = {node.name for node in nodes}
    own_names: dict[Address, str] = {entry.address: name for name, entry in inventory.guests.items()}
    lost_sources = set(guests.list_addresses())
    lost_sources.update(entry.address for entry in inventory.guests.values() if entry.via in names)
    lost_subnets = _list_lost_subnets(project, names)

    def is_in_mesh(address: Address) -> bool:
        return inventory.net is not None and address in inventory.net

    def is_lost_node(address: Address) -> bool:
        return is_in_mesh(address) and any(_has_address(node, address) for node in nodes)

    for host, path in session.observe_paths().items():
        is_through_mesh = path.source in own_names or is_in_mesh(path.source)
        is_cut = path.source in lost_sources or is_lost_node(path.source) or is_lost_node(path.target)
        if is_through_mesh and any(path.target in subnet for subnet in lost_subnets):
            is_cut = True

        source = own_names.get(path.source, str(path.source))
        is_named = not {source, str(path.source)}.isdisjoint(cut_off)
        if is_cut and host not in names and not is_named:
            raise CommandError(
                f"nothing was changed, because that would cut off your own login to {host}, from {source}; log in "
                f"another way or, if you mean it, add: --cut-off {source}"
            )


def _list_lost_subnets(project: Project, names: Collection[str]) -> set[Network]:
    """Return the subnets whose only gateways in the file are these nodes, or none if the file can't be read."""
    try:
        file = project.read(check_assertions=False)
    except (CommandError, OSError):
        return set()
    subnets = {node: list_routes(file.select_written(node), "routes") for node in file.inventory.nodes}
    kept = {subnet for node in subnets if node not in names for subnet in subnets[node]}
    return {subnet for node in names for subnet in subnets.get(node, ())} - kept


def _has_address(node: Suspect, address: Address) -> bool:
    return str(address) in node.hosts or any(address in net for net in node.ranges)


def _warn_of_omissions(facts: Mapping[str, Facts], inventory: Inventory, targets: Targets) -> None:
    if targets.guests and (silent := [name for name in inventory.guest_nets if name not in (*facts, *targets.words)]):
        terminal.warn(f"cannot ask {abbreviate_list(silent)} for guests that your file lacks")
    others = census.list_others(census.list_running(facts).values(), {*inventory.nodes, *targets.words})
    if kept := [one.name for one in others if matches(targets.guests, one.name.raw)]:
        terminal.warn(
            f"these nodes match too, but KEEP their access, because the file that you have trusted lacks them: "
            f"{abbreviate_list(kept)}; revoke them or their token by name"
        )


def _decide_on_keys(project: Project, signing: Signing, words: Sequence[str]) -> list[str]:
    """Prepare the revocations for the `words`, without signing them, and return their keys."""
    if project.key.successor.exists:
        terminal.warn("`owners replace` did not finish, and this only counts for the old key; repeat it afterwards")
    inventory = signing.inventory
    keys = [key for word in words for key in sorted(_find_keys(signing, word))]
    related = {one for key in keys for one in _list_other_keys(signing.ledger.record, inventory, key)}
    keys += sorted(filter(signing.list_unaware_nodes, related))
    for key in keys:
        signing.revoke(key)
    signing.warnings += _warn_of_aliases(signing, words)
    return keys


def _revoke_keys(session: Session, signing: Signing, keys: Sequence[str], *, is_agreed: bool) -> list[str]:
    """Sign and deliver the revocations, and return the nodes of the file that have lost all their keys."""
    inventory = signing.inventory
    signing.check_is_obeyed(signing.nodes.values())
    signed = signing.sign_as_agreed() if is_agreed else signing.sign(yes=False)
    told = signing.deliver(session, signed)
    terminal.show(f"The revocation has reached {abbreviate_list(told)}. Other nodes learn of it from them.")
    revoked = {*keys, *signing.ledger.find_revoked()}
    ledger = signing.ledger
    ended = [name for key, name in ledger.list_names() if key in keys and ledger.find_keys(name) <= revoked]
    if len(inventory.owners) > 1 and (ignoring := list_ignoring(session, signing.nodes, ledger.signer, ended)):
        terminal.warn(
            f"the revocation does NOT count on {abbreviate_list(ignoring)}, where your key is not an owner; have "
            "another owner repeat it, or see the fix in: wesher-owner status"
        )
    return [name for name in inventory.nodes if matches(ended, name) and ledger.find_keys(name) <= revoked]


def _read_facts(host: Host) -> Facts:
    """The holder of a token can inflate the member list until it is unreadable, which must not save that token."""
    try:
        return read_facts(host, with_statements=True)
    except Unreachable:
        raise
    except HostError:
        facts = check_name(host, host.ask(GetFacts(with_statements=True, with_members=False), Facts))
    terminal.quote(host.name, ["its member list is unreadable, so the members without a login were not checked"])
    return facts


def _warn_of_aliases(signing: Signing, words: Sequence[str]) -> Iterator[str]:
    """A leaving owner can approve a server's key under a second name, for a colleague to clean up."""
    named = {key for word in words for key in signing.ledger.find_keys(word)}
    for key, name in signing.ledger.list_names():
        if key in named and name in signing.inventory.nodes and not matches(words, name):
            yield f"{name} has one of these keys, and would be locked out too"


def _find_targets(record: OwnerRecord, inventory: Inventory, words: Sequence[str]) -> set[str]:
    """Return the nodes and tokens that the `words` stand for, as far as that can be told without asking any node."""
    targets = set[str]()
    for word in words:
        keys = {key for key, name in record.names.items() if word == key or word.lower() == name.lower()}
        keys.update(*[_list_other_keys(record, inventory, key) for key in keys])
        patterns = {word, *(record.names[key] for key in keys if key in record.names)}
        found = {name for name in inventory.nodes if matches(patterns, name)}
        is_placed = found or any(one.endswith("*") for one in patterns) or (keys and keys <= record.revoked)
        if not is_placed:
            terminal.warn(
                f"{Name(word)} is not in the file that you have trusted. If it is a node, it may have one of the "
                "logins, and ask for a sudo password; if the file is out of date, first update it and run: "
                "wesher-owner trust"
            )
        targets |= found
        targets |= {name for name in patterns if not _is_key(name) and not inventory.find_node(name)}
    return targets


def _list_other_keys(record: OwnerRecord, inventory: Inventory, key: str) -> set[str]:
    """A hostile node keeps both keys of a rename, whichever it claims to have given up (F-196). But a revoked key
    doesn't lead to a node that the file lists, because its former name may be another's by now."""
    related = record.find_related_keys(key) - {key}
    if key not in record.revoked:
        return related
    return {one for one in related if one in record.revoked or not inventory.find_node(record.names.get(one, ""))}


def _is_key(word: str) -> bool:
    with suppress(ValueError):
        return bool(parse_public_key(word))
    return False


def _find_keys(signing: Signing, word: str) -> Collection[str]:
    """Keys that seem revoked are included, because the nodes that were told may have kept it to themselves (F-118)."""
    if _is_key(word):
        return [word]
    if keys := signing.ledger.find_keys(word):
        return keys
    if word.endswith("*"):
        devices = [name for name in (*signing.inventory.nodes, *signing.inventory.guests) if matches([word], name)]
        fix = (
            f"for devices, use a group or their names: {' '.join(devices)}"
            if devices
            else "see: wesher-owner invite --list"
        )
        raise CommandError(f"no token is known for {Name(word[:-1])}*; {fix}")
    for token in signing.ledger.statements.tokens:
        if word.startswith(token.prefix):
            raise CommandError(
                f"{Name(word)} can only have been admitted by a token, which it could use to rejoin; to revoke the "
                f"token and all its nodes, run: wesher-owner revoke {shlex.quote(token.prefix + '*')}"
            )
    if f"@{word}" in signing.inventory.groups:
        raise CommandError(f"no device is called {word}; for the whole group, write @{word}")
    names = [str(Name(name)) for _, name in signing.ledger.list_names()]
    raise CommandError(f"no approved key is known for {Name(word)}{suggest(word, (*names, *signing.inventory.guests))}")


def _remind_of_guests(facts: Mapping[str, Facts], revoked: Collection[str]) -> Iterator[str]:
    if guests := [one.name for _, one in list_served(facts) if not matches(revoked, one.name.raw)]:
        yield f"A machine that is also a guest keeps that access. The guests are {abbreviate_list(guests)}."
