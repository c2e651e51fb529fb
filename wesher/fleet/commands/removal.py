"""`revoke` and `remove`."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from wesher.fleet import terminal
from wesher.fleet.commands import census
from wesher.fleet.commands.signing import Signing, check_is_owner, require_net
from wesher.fleet.local.editor import Editor
from wesher.fleet.local.project import Project, list_logins
from wesher.fleet.protocol import Facts
from wesher.fleet.remote.session import Session
from wesher.fleet.remote.ssh import Host
from wesher.messages import CommandError
from wesher.owner.encoding import parse_public_key
from wesher.settings.inventory import Inventory, suggest
from wesher.text import Name, abbreviate_list


def revoke(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """This goes by what the user has trusted, so that a broken or hostile mesh file can't hold up a revocation."""
    inventory = project.trust_file.read()
    if not inventory.owners:
        inventory = project.read_trusted().inventory
    with project.open_session() as session:
        names = _revoke(project, session, inventory, words, yes=yes)
    for name in names:
        project.forget_login(name)
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            project.edit(partial(Editor.drop_login, name=name))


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
    rest = "wesher is stopped there" if has_left else "if the machine still exists, run there: sudo wesher uninstall"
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
    former = {new: old for old, new in record.replacements if old not in record.revoked}
    targets = {record.names.get(one, one).lower() for word in words for one in (word, former.get(word, word))}
    if any(_is_key(word) and word not in record.names for word in words):
        terminal.warn("your record lacks that key, so its node may ask for a sudo password; if you can, use its name")
    others = {name: login for name, login in list_logins(inventory).items() if name.lower() not in targets}
    session.log_in(others, any_will_do=True)
    facts = session.survey(others, with_statements=True)
    signing = Signing.open(project.key, inventory, census.list_running(facts))
    if not signing.nodes:
        raise CommandError("no other node answers, so nothing was signed")
    keys = [key for word in words for key in sorted(_find_keys(signing, word))]
    unsettled = (pair for pair in record.replacements if not record.revoked.intersection(pair))
    keys += [key for pair in unsettled if {*pair} & {*keys} for key in pair]  # after a rename, it may have both
    for key in keys:
        signing.revoke(key)
    told = signing.deliver(session, signing.sign(yes=yes))
    terminal.show(f"The revocation has reached {abbreviate_list(told)}. Other nodes learn of it from them.")
    terminal.show(*_remind_of_guests(facts))
    revoked = {*keys, *signing.ledger.find_revoked()}
    return [name for name in inventory.nodes if (own := signing.ledger.find_keys(name)) & {*keys} and own <= revoked]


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
