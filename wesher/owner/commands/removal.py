"""`revoke` and `remove`."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from wesher.common.admission.encoding import parse_public_key
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.members import list_ignoring
from wesher.owner.commands.signing import Signing, check_is_owner, require_net
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import Session, check_name, read_facts
from wesher.owner.remote.ssh import Host, HostError, Unreachable
from wesher.owner.signing.record import OwnerRecord


def revoke(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """This goes by what the user has trusted, so that a broken or hostile mesh file can't hold up a revocation."""
    inventory = project.trust_file.read()
    if not inventory.owners:
        inventory = project.read_trusted().inventory
    with project.open_session() as session:
        names = _revoke(project, session, inventory, words, yes=yes)
    for name in names:
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            project.edit(partial(Editor.drop_login, name=name))
        project.forget_login(name)


def remove(project: Project, word: str, *, yes: bool) -> None:
    """The revocation comes first. It may cut off the login to the node, but unlike the rest, it must happen."""
    inventory = project.read_trusted().inventory
    name = inventory.find_node(word) or word
    login = list_logins(inventory).get(name)
    with project.open_session() as session:
        if login is not None:
            session.log_in({name: login}, any_will_do=True)
            session.survey([name])
        if inventory.owners:
            _revoke(project, session, inventory, [name], yes=yes)
        else:
            terminal.confirm(f"Remove {Name(name)} from the mesh?", is_given=yes, no="nothing was changed")
        leave = partial(Host.run_ok, words=["wesher", "leave"], timeout_s=30)
        has_left = bool(login and session.each("leaving the mesh", leave, [name]))
        if not has_left and not inventory.owners:
            _forget(session, inventory, name)
    project.edit(partial(Editor.drop_node, name=name))
    project.point_out_mentions(name)
    fix = login.adapt_commands("sudo wesher leave") if login and login.instance else "sudo wesher uninstall"
    rest = "wesher is stopped there" if has_left else f"if the machine still exists, run there: {fix}"
    terminal.show(f"{Name(name)} is removed; {rest}")


def _forget(session: Session, inventory: Inventory, name: str) -> None:
    session.log_in({other: login for other, login in list_logins(inventory).items() if other != name}, any_will_do=True)
    for other in session.working:
        if session.each("forgetting", partial(Host.run_ok, words=["wesher", "forget", "--", name]), [other]):
            return
    raise CommandError(f"no node has forgotten {Name(name)}")


def _revoke(project: Project, session: Session, inventory: Inventory, words: Sequence[str], *, yes: bool) -> list[str]:
    """Return the names that have lost all their keys. No such node is logged in to, or it would get a password."""
    check_is_owner(project.key, inventory)
    if project.key.successor.exists:
        terminal.warn("`owners replace` did not finish, and this only counts for the old key; repeat it afterwards")
    record = project.key.read_record(require_net(inventory))
    others = list_logins(inventory)
    for name in _find_targets(record, inventory, words).intersection(others):
        session.passwords.stop_sharing(others.pop(name).destination)
    session.log_in(others, any_will_do=True)
    facts = session.each("reading its state", _read_facts, others)
    signing = Signing.open(project.key, inventory, census.list_running(facts))
    if not signing.nodes:
        raise CommandError("no other node answers, so nothing was signed")
    keys = [key for word in words for key in sorted(_find_keys(signing, word))]
    related = {one for key in keys for one in _list_other_keys(signing.ledger.record, inventory, key)}
    keys += sorted(filter(signing.list_unaware_nodes, related))
    for key in keys:
        signing.revoke(key)
    signing.warnings += _warn_of_aliases(signing, words)
    told = signing.deliver(session, signing.sign(yes=yes))
    terminal.show(f"The revocation has reached {abbreviate_list(told)}. Other nodes learn of it from them.")
    terminal.show(*_remind_of_guests(facts))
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
    """Return the nodes of the file that the `words` stand for, as far as that can be told without asking any node."""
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
        raise CommandError(f"no token is known for {Name(word[:-1])}*; see: wesher-owner invite --list")
    for token in signing.ledger.statements.tokens:
        if word.startswith(token.prefix):
            raise CommandError(
                f"{Name(word)} can only have been admitted by a token, which it could use to rejoin; to revoke the "
                f"token and all its nodes, run: wesher-owner revoke {shlex.quote(token.prefix + '*')}"
            )
    names = [str(Name(name)) for _, name in signing.ledger.list_names()]
    raise CommandError(f"no approved key is known for {Name(word)}{suggest(word, names)}")


def _remind_of_guests(facts: Mapping[str, Facts]) -> Iterator[str]:
    if guests := [f"{guest.name} on {name}" for name, one in facts.items() for guest in one.guests]:
        yield (
            f"A machine that is also a guest keeps that access. The guests are {abbreviate_list(guests)}; to remove "
            "one, run: wesher-owner run NODE guest remove NAME"
        )
