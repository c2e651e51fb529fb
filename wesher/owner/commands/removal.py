"""`revoke` and `remove`."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from wesher.common.admission.encoding import parse_public_key
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.guests.revoking import find_guests, require_cut_off, revoke_guests
from wesher.owner.commands.members import list_ignoring
from wesher.owner.commands.rollout import Rollout
from wesher.owner.commands.signing import Signing, check_is_owner, require_net
from wesher.owner.commands.suspects import list_suspects
from wesher.owner.guests.rights import ServedGuest, list_served
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, expand_word, list_logins
from wesher.owner.local.trust import list_regrouped
from wesher.owner.remote.session import Session, check_name, read_facts
from wesher.owner.remote.ssh import Host, HostError, Unreachable
from wesher.owner.signing.record import OwnerRecord

_TIDY_UP_HINT: Final = "To take the revoked guests out of the nodes' settings, run: wesher-owner apply"


class Targets(NamedTuple):
    """`words` are the names of nodes, keys and tokens, and `guests` are patterns. An unlisted name is in both."""

    words: Sequence[str]
    guests: Sequence[str]


class Revoked(NamedTuple):
    words: Sequence[str]  # those of the targets that have turned out to be no guest's name
    nodes: Sequence[str]  # of the file, which have lost all their keys
    has_guests: bool = False
    unconfirmed: Sequence[ServedGuest] = ()


def revoke(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """This goes by what the user has trusted, so that a broken or hostile mesh file can't hold up a revocation."""
    inventory = project.trust_file.read()
    if not inventory.owners:
        inventory = project.read_trusted().inventory
    with suppress(CommandError, OSError):
        inventory = replace(
            inventory, groups={**inventory.groups, **project.read(check_assertions=False).inventory.groups}
        )
    targets = _sort_out(project, inventory, words)
    with project.open_session() as session:
        revoked = _revoke(project, session, inventory, targets, yes=yes, is_stolen=True)
    for name in revoked.nodes:
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            project.edit(partial(Editor.drop_login, name=name))
        project.forget_login(name)
        if stranded := [*project.trust_file.read().list_guests_of(name)]:
            terminal.show(
                f"The guests of {name} stay in the file, but reach no other node until you rebuild it: "
                f"{abbreviate_list(stranded)}. Switch their tunnels off, since {name} can read what they send to it."
            )
    require_cut_off(revoked.unconfirmed)
    if revoked.has_guests:
        terminal.show(_TIDY_UP_HINT)


def remove(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """The revocation comes first. It may cut off the login to a node, but unlike the rest, it must happen."""
    file = project.read_trusted()
    inventory = file.inventory
    names, patterns = _sort_out(project, inventory, words)
    if stranded := [guest for name in names for guest in inventory.list_guests_of(name)]:
        terminal.say(
            f"A node's guests go with it. To keep {abbreviate_list(stranded)}, first give each another guest-of and "
            "address in the file, and apply that."
        )
    logins = {name: login for name, login in list_logins(inventory).items() if name in names}
    with project.open_session() as session:
        session.log_in(logins, any_will_do=True)
        session.survey(logins)
        if inventory.owners:
            revoked = _revoke(project, session, inventory, Targets(names, [*patterns, *stranded]), yes=yes)
        else:
            question = f"Remove {abbreviate_list([*map(Name, names)]) or 'nothing'} from the mesh?"
            terminal.confirm(question, is_given=yes, no="nothing was changed")
            revoked = Revoked(names, names)
        for name in revoked.words:
            _retire_node(project, session, inventory, name)
        session.dismiss(revoked.words)
        try:
            if guests := [name for name in inventory.guests if matches([*patterns, *stranded], name)]:
                _tidy_up(project, session, file, guests, is_final=not revoked.unconfirmed, yes=yes)
            elif revoked.has_guests:
                terminal.show(_TIDY_UP_HINT)
        finally:  # this error matters more
            require_cut_off(revoked.unconfirmed)


def _sort_out(project: Project, inventory: Inventory, words: Sequence[str]) -> Targets:
    groups = {word: expand_word(inventory, word) for word in words if word.startswith("@")}
    if groups and (rows := [*list_regrouped(project.trust_file.read(), inventory, groups)]):
        table = terminal.Table(("WHAT", "REVIEWED", "NOW"), rows)
        warning = "these are not the devices that you have added, or reviewed with `wesher-owner trust`"
        terminal.confirm(
            "Lock out the present ones, and only those?", table, warnings=[warning], no="nothing was changed"
        )
    plain = [inventory.find_node(word) or word for word in words if word not in groups]
    members = [member for own in groups.values() for member in own]
    grouped = [name for name in inventory.nodes if matches(members, name) and name not in plain]
    guests = [word for word in plain if word not in inventory.nodes and not word.endswith("*")]
    return Targets([*(word for word in plain if word.lower() not in inventory.guests), *grouped], [*guests, *members])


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
    project: Project, session: Session, before: MeshFile, guests: Collection[str], *, is_final: bool, yes: bool
) -> None:
    """Take revoked guests out of the settings of the nodes that admitted them. They stay in their groups until the
    revocation `is_final`, so that the command can be repeated."""
    with terminal.noting(_TIDY_UP_HINT):
        if is_final:
            project.edit(partial(Editor.drop_from_groups, names=guests))
            for name in guests:
                project.point_out_mentions(name)
        rollout = Rollout.of_edit(session, before, project.read_trusted())
        rollout.prepare()
        rollout.carry_out(rollout.confirm((), yes=yes))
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
    project: Project, session: Session, inventory: Inventory, targets: Targets, *, yes: bool, is_stolen: bool = False
) -> Revoked:
    """No node that is revoked is logged in to, or it would get a password. If it `is_stolen`, neither is its host."""
    words, others = targets.words, list_logins(inventory)
    record = OwnerRecord()
    if words:
        check_is_owner(project.key, inventory)
        if project.key.successor.exists:
            terminal.warn("`owners replace` did not finish, and this only counts for the old key; repeat it afterwards")
        record = project.key.read_record(require_net(inventory))
    names = _find_targets(record, inventory, words)
    for name in names.intersection(others):
        session.passwords.stop_sharing(others.pop(name).destination)
    if is_stolen:
        session.avoid(list_suspects(inventory, record, names, targets.guests))
    session.log_in(others, any_will_do=True)
    facts = session.each("reading its state", _read_facts, others)
    admitted = session.ask_for_left_out(_list_needed(project, inventory, targets, facts), any_will_do=True)
    facts |= session.each("reading its state", _read_facts, admitted)
    guests, signing = find_guests(inventory, facts, targets.guests), None
    if words:
        signing = Signing.open(project.key, inventory, census.list_running(facts))
        if not signing.nodes:
            raise CommandError("no other node answers, so nothing was signed")
        found = {one.guest.name.raw.lower() for one in guests}
        words = [word for word in words if word.lower() not in found or _is_key(word) or signing.ledger.find_keys(word)]
        for word in words:
            _find_keys(signing, word)  # a typo must change nothing
    elif not guests:
        raise CommandError("no node in the mesh file is in that group, and no guest that could be found")
    _warn_of_omissions(facts, inventory, targets)
    unconfirmed = revoke_guests(project, session, inventory, guests, yes=yes) if guests else []
    nodes = _revoke_keys(session, signing, words, yes=yes) if signing and words else []
    if words:
        terminal.show(*_remind_of_guests(facts, targets.guests))
    return Revoked(
        words, nodes, bool(guests), [one for one in unconfirmed if one.via in inventory.nodes and one.via not in nodes]
    )


def _list_needed(project: Project, inventory: Inventory, targets: Targets, facts: Mapping[str, Facts]) -> list[str]:
    """Return the nodes that are worth a risky login, given the `facts` of those that took none. Gossip spreads a
    signature from any node that accepts it, but a guest is only cut off by the node that serves it."""
    if targets.words:
        signer = project.key.read_public().key
        if not any(signer in node.owners for node in census.list_running(facts).values()):
            return list(inventory.nodes)
    return [served.via for served in find_guests(inventory, facts, targets.guests)]


def _warn_of_omissions(facts: Mapping[str, Facts], inventory: Inventory, targets: Targets) -> None:
    if targets.guests and (silent := [name for name in inventory.guest_nets if name not in (*facts, *targets.words)]):
        terminal.warn(f"cannot ask {abbreviate_list(silent)} for guests that your file lacks")
    others = census.list_others(census.list_running(facts).values(), {*inventory.nodes, *targets.words})
    if kept := [one.name for one in others if matches(targets.guests, one.name.raw)]:
        terminal.warn(
            f"these nodes match too, but KEEP their access, because the file that you have trusted lacks them: "
            f"{abbreviate_list(kept)}; revoke them or their token by name"
        )


def _revoke_keys(session: Session, signing: Signing, words: Sequence[str], *, yes: bool) -> list[str]:
    """Return the nodes of the file that have lost all their keys."""
    inventory = signing.inventory
    keys = [key for word in words for key in sorted(_find_keys(signing, word))]
    related = {one for key in keys for one in _list_other_keys(signing.ledger.record, inventory, key)}
    keys += sorted(filter(signing.list_unaware_nodes, related))
    for key in keys:
        signing.revoke(key)
    signing.warnings += _warn_of_aliases(signing, words)
    told = signing.deliver(session, signing.sign(yes=yes))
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
                f"{Name(word)} is not a node in the file that you have trusted, so it may have one of the logins, and "
                "ask for a sudo password; if the file is out of date, first update it and run: wesher-owner trust"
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
