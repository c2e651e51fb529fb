"""`rename` and `address` (wesher/admin/rpc/identity.py has the node's side).

An owner can only revoke a key, so the new identity has a new one. We sign its certificate and the revocations of both
keys in advance, which lets the node finish alone in either direction. A hostile node would keep both, so the other
nodes then get the revocation of the key that it says it has given up.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from privhelper.addressing import Address
from wesher.common.access.policy import allows_all, describe_target, parse_rules
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import Inventory, Login, check_node_name, matches, suggest
from wesher.common.output.messages import CommandError
from wesher.common.rpc.key_proof import Challenge
from wesher.common.rpc.protocol import (
    ChangeIdentity,
    CheckRename,
    Facts,
    GetFacts,
    GetIdentity,
    Identity,
    Losses,
    NewKeys,
    PrepareIdentity,
    Running,
    Trying,
)
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.reach import describe_reach
from wesher.owner.commands.signing import Signing, check_is_owner
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins, parse_hosts
from wesher.owner.remote.session import Session, require_running, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError, Unreachable
from wesher.owner.terminal import noting

IDENTITY_TIMEOUT_S: Final = 300.0
"""How long a node may take to try a new name or address, and to go back."""

_IMPATIENT: Final = ("-oServerAliveCountMax=3", "-oServerAliveInterval=3", "-oConnectTimeout=8")


def change_identity(project: Project, word: str, new_name: str | None, address: Address | None, *, yes: bool) -> None:
    """Change a node's name or address, first in the mesh and then in the file. Raises CommandError."""
    inventory = project.read_trusted().inventory
    ((name, login),) = parse_hosts(inventory, [word]).items()
    if name not in inventory.nodes:
        raise CommandError(f"the mesh file has no node {name}" + (suggest(name, inventory.nodes) or "; add it first"))
    try:
        new_name = check_node_name(new_name or name)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if inventory.find_node(new_name) not in (None, name):
        raise CommandError(f"the mesh file already has a node {new_name}; choose another name, or remove that node")
    project.read_trusted(lambda editor: _write(editor, name, new_name, address, login))
    if inventory.owners:
        check_is_owner(project.key, inventory)
    with project.open_session() as session:
        session.log_in({name: login})
        before = session.one("reading its state", _await_settled, name, "nothing was changed")
        if before.public_key and not inventory.owners:
            raise CommandError(f"{name} has an owner, but the mesh file has none; first run: wesher-owner init")
        host = session.hosts[name]
        change = IdentityChange(project, session, inventory, host, new_name, address, _is_through_mesh(host, before))
        after, address = change.run_signed(before, yes=yes) if inventory.owners else change.run_unsigned(before)
        new_login = change.follow_login(before, address)
        session.passwords.follow(login.destination, new_login.destination)
    project.edit(lambda editor: _write(editor, name, new_name, address, new_login))
    terminal.show(f"{new_name} is at {address or after.address}" + (", which the file now fixes." if address else "."))
    if new_login != login:
        terminal.show(f"Its login has changed, so let ssh record the host key: ssh {new_login.destination} true")
    if new_name != name:
        project.point_out_mentions(name)
        if inventory.list_guests_of(name):
            terminal.warn("its guests reach no other node until you run: wesher-owner apply")
        terminal.show("Its settings go by its name, so check them with: wesher-owner plan")


def _write(editor: Editor, name: str, new_name: str, address: Address | None, login: Login) -> None:
    editor.set_value(name, "ssh", login.destination)
    if address is not None:
        editor.set_value(name, "address", str(address))
    if new_name != name:
        editor.rename(name, new_name)


def _await_settled(host: Host) -> Identity:
    request = GetIdentity()
    answer = host.ask_for_any(request, (Identity, Trying))
    if isinstance(answer, Trying):
        answer = retry(IDENTITY_TIMEOUT_S, lambda: host.ask_for_any(request, (Identity, Trying)), _is_settled)
    if not isinstance(answer, Identity):
        raise HostError("it is busy with another change")
    return answer


def _is_settled(answer: object) -> bool:
    return isinstance(answer, Identity)


def _is_through_mesh(host: Host, identity: Identity) -> bool:
    if not host.login.is_local:
        with suppress(HostError):
            words = host.run_as_user(["sh", "-c", "echo $SSH_CONNECTION"]).output.split()
            return words[-2:-1] == [str(identity.address).encode()]
    return False


@dataclass(eq=False)
class IdentityChange:
    """The `run` methods return the node's identity, and its address if the user has typed or signed that."""

    project: Project
    session: Session
    inventory: Inventory
    host: Host
    new_name: str
    address: Address | None
    is_through_mesh: bool

    def run_unsigned(self, before: Identity) -> tuple[Identity, Address | None]:
        if not self._is_done(before):
            self._check_name(before)
            before = self._try(before, ChangeIdentity(name=Name(self.new_name), address=self.address))
        return self._require_done(before), self.address

    def run_signed(self, before: Identity, *, yes: bool) -> tuple[Identity, Address]:
        """Approve and try the new identity. Raises CommandError if it is refused or undone."""
        session, name = self.session, self.host.name
        session.log_in(list_logins(self.inventory))
        facts = session.survey([one for one in session.hosts if one != name], with_statements=True)
        others = census.list_running(facts)
        own_facts = session.one("reading its state", _read_own_state, name, "nothing was changed")
        signing = Signing.open(self.project.key, self.inventory, others | {name: require_running(own_facts)})
        self._settle_record(signing, before, others)
        done = signing.find_certificate(self.new_name, before.public_key)
        if done and self._is_done(before) and (self.new_name == name or self._has_replaced(signing, before)):
            return before, done.address  # an interrupted run has got this far
        self._check_name(before)
        if (old := signing.find_certificate(name, before.public_key)) is None:
            raise CommandError(
                f"no owner has approved {name} with the key that it reports; add it first or, if a token has admitted "
                "it, replace it with a node that has the name you want"
            )
        address = self.address = self.address or old.address  # for the sake of firewalls and open connections
        if (
            self.new_name.lower() != name.lower()
            and signing.ledger.find_keys(self.new_name) - signing.ledger.find_revoked()
        ):
            raise CommandError(f"there already is a node called {self.new_name}; choose another name, or revoke it")
        signing.ledger.check_name(self.new_name)
        signing.check_address(name, address)
        notes: list[str] = []
        reach: list[terminal.Shown] = []
        if self.new_name != name:
            notes += self._check_rules(others)
            file = self.project.read_trusted(lambda editor: editor.rename(name, self.new_name))
            reach = describe_reach([self.new_name], file, facts | {name: own_facts}, formerly=name)
        keys = session.one("creating a key", self._create_keys, name, "nothing was signed")
        old_key, new_key = encode_key(old.public_key), encode_key(keys.public_key)
        if any(key == new_key for key, _ in signing.ledger.list_names()):
            raise CommandError(f"nothing was signed, because {name} offers a key that has been approved before")
        signing.revoke(old_key, is_recorded=False, action="revoke old key")
        signing.approve(self.new_name, keys.public_key, keys.gossip_key, address, formerly=name)
        signing.revoke(new_key, is_recorded=False, action="revoke if undone")
        notes.append(
            f"{name} stays in the mesh. An approval ties a key to one name and address, so it needs a new key. Only "
            "one revocation is used: that of the old key if the change works, or that of the new key if it is undone."
        )
        signed = signing.sign(*notes, reach=reach, yes=yes, lines=[f"replacing {old_key} {new_key}"])
        with noting(
            f"An honest {name} revokes one of its two keys by itself. If it is compromised, evict it for good with: "
            f"wesher-owner revoke {old_key} {new_key}"
        ):
            after = self._try(before, ChangeIdentity(name=Name(self.new_name), address=address, statements=(*signed,)))
            if after.public_key not in (old.public_key, keys.public_key):
                raise CommandError(f"{name} reports neither its old key nor its new one")
        has_changed = after.public_key == keys.public_key
        self._pass_on(signing, others, *((old_key, signed[:2]) if has_changed else (new_key, signed[2:])))
        return self._require_done(after, has_changed=has_changed), address

    def _create_keys(self, host: Host) -> NewKeys:
        challenge = Challenge()
        request = PrepareIdentity(name=Name(self.new_name), address=self.address, challenge=bytes(challenge))
        keys = host.ask(request, NewKeys)
        if not challenge.is_met(keys.public_key, keys.proof):
            raise HostError("it offers a key that is not its own")
        return keys

    def _is_done(self, identity: Identity) -> bool:
        return identity.name.raw == self.new_name and self.address in (None, identity.address)

    def _require_done(self, identity: Identity, *, has_changed: bool = True) -> Identity:
        if not (has_changed and self._is_done(identity)):
            terminal.quote(self.host.name, [identity.failure])
            raise CommandError(f"the change was undone, and {self.host.name} is as it was")
        return identity

    def _check_name(self, identity: Identity) -> None:
        if identity.name.raw != self.host.name:
            raise CommandError(f"the host of {self.host.name} calls itself {identity.name}; nothing was changed")

    def _has_replaced(self, signing: Signing, identity: Identity) -> bool:
        record, key = signing.ledger.record, encode_key(identity.public_key or b"")
        return any(new == key and record.names.get(old) == self.host.name for old, new in record.replacements)

    def _settle_record(self, signing: Signing, identity: Identity, others: Mapping[str, Running]) -> None:
        """Record how an interrupted change has ended, judging by the key that the node has kept."""
        ledger, kept = signing.ledger, encode_key(identity.public_key or b"")
        own = ledger.find_keys(self.host.name)
        pairs = (pair for pair in ledger.record.replacements if kept in pair and own.intersection(pair))
        losers = [key for pair in pairs for key in pair if key != kept and kept not in ledger.record.revoked]
        if missing := [key for key in losers if key not in ledger.record.revoked]:
            self.project.key.add_to_record(ledger.net, [f"revoked {key}" for key in missing])
        for key in losers:
            if not (unaware := [name for name in signing.list_unaware_nodes(key) if name in others]):
                continue
            if key in map(encode_key, ledger.statements.revoked):
                self._deliver(signing, unaware, key, ())  # with the revocations that other nodes have
            else:
                self._warn_of_revocation(key)

    def _check_rules(self, others: Mapping[str, Running]) -> Iterator[str]:
        """Yield what the new name means for its settings, and what it loses. Raises CommandError if it would cut off
        an open connection, which each of our logins is somewhere."""
        session, name, new_name = self.session, self.host.name, self.new_name
        request = CheckRename(old=Name(name), new=Name(new_name))
        losses = session.each("checking its rules", lambda host: host.ask(request, Losses), others)
        for other, found in losses.items():
            terminal.quote(other, found.texts)
        if cutting := [other for other, found in losses.items() if found.cuts_connection]:
            raise CommandError(
                "nothing was changed, because that would cut off connections that may include your logins; first allow "
                f"{new_name} on {abbreviate_list(cutting)}, in the mesh file, and apply it"
            )
        unchecked = [other for other in session.hosts if other != name and other not in losses]
        has_rules = any(node.allow for node in others.values()) or self.project.read().has_rules
        for other in (one for one in unchecked if has_rules and self._is_on_the_way_to(session.hosts[one])):
            raise CommandError(
                f"nothing was changed, because the access rules of {other} may lock out {new_name}, and cannot be "
                "checked; try again once you can log in there, or set its ssh to false in the mesh file"
            )
        for title, patterns, *_ in self.project.read().sections:
            if title != name and (did := matches(patterns, name)) != matches(patterns, new_name):
                yield f'The section ["{title}"] {"stops" if did else "starts"} applying to it, at the next apply.'
        for other, node in others.items():
            rules = parse_rules(node.allow)
            for rule in rules:
                if matches(rule.names, name) and not allows_all(rules, new_name, rule):
                    yield f"{new_name} loses {describe_target(rule)} on {other}."
        if routing := [other for other, found in losses.items() if any("accept-routes" in one for one in found.texts)]:
            yield f"{new_name} is no gateway for {abbreviate_list(routing)}, whose accept-routes name {name}."
        unchecked += [str(one.name) for one in census.list_others(others.values(), session.hosts) if one.is_expected]
        if unchecked:
            yield f"Could not ask {abbreviate_list(unchecked)} whether a rule allows {name} but not {new_name}."

    def _is_on_the_way_to(self, other: Host) -> bool:
        words = re.split(r"[^\w.-]+", other.proxy)
        return self.host.login.is_local or self.host.name in words or self.host.login.host in words

    def _try(self, before: Identity, request: ChangeIdentity) -> Identity:
        """Start the change, and follow the node until it has kept or undone it."""
        session, host = self.session, self.host
        session.disconnect(keep=host.route)  # the others may not outlast it
        began = session.one(
            "starting the change", lambda one: one.ask(request, Trying, TEST_TIMEOUT_S), host.name, "stopped"
        )
        places = [request.address or began.address or before.address, before.address]
        if self.is_through_mesh:
            host.connection.close()

        def poll() -> object:
            """Through the mesh, the node is at one of two addresses, and its names come and go."""
            if self.is_through_mesh:
                host.connection.overrides = (
                    f"-oHostName={places[0]}",
                    f"-oHostKeyAlias={self._find_key_alias()}",
                    *_IMPATIENT,
                )
                host.reconnect()
            try:
                return host.ask_for_any(GetIdentity(confirms=True), (Identity, Trying))
            except Unreachable:
                if self.is_through_mesh:
                    host.connection.close()
                    places.reverse()
                raise

        activity = "restarting; it goes back by itself unless its tunnels work and this computer can log in"
        with noting(f"Unless it has heard from this computer, {host.name} goes back. In two minutes, run this again."):
            try:
                with terminal.step(host.name, activity, may_ask=host.needs_terminal):
                    after = retry(IDENTITY_TIMEOUT_S, poll, _is_settled)
            except HostError as error:
                after, session.failures[host.name] = None, error
            if not isinstance(after, Identity):
                raise CommandError(f"{host.name} does not answer")
        return after

    def _find_key_alias(self) -> str:
        """Return the name under which ssh knows the host's key, so that no other machine can confirm the change."""
        settings = self.host.configuration
        name, port = settings.get("hostname", self.host.login.host), settings.get("port", "22")
        return settings.get("hostkeyalias") or (name if port == "22" else f"[{name}]:{port}")

    def _pass_on(
        self, signing: Signing, others: Mapping[str, Running], loser: str, signed: Sequence[SignedStatement]
    ) -> None:
        self.project.key.add_to_record(signing.ledger.net, [f"revoked {loser}"])
        for name in others:
            self.session.hosts[name].reconnect()
        self._deliver(signing, others, loser, signed)

    def _deliver(self, signing: Signing, names: Iterable[str], loser: str, signed: Sequence[SignedStatement]) -> None:
        try:
            signing.deliver(self.session, signed, names)
        except CommandError:
            self._warn_of_revocation(loser)

    def _warn_of_revocation(self, key: str) -> None:
        terminal.warn(
            f"no other node has the revocation of a former key of {self.host.name}; run: wesher-owner revoke {key}"
        )

    def follow_login(self, before: Identity, address: Address | None) -> Login:
        """Return the login for the future, since ssh may have found the node by its former name or address."""
        login, name, used = self.host.login, self.host.name, self.host.configuration.get("hostname", "")
        if self.is_through_mesh and used == str(before.address) and address != before.address:
            old, new = used, address and str(address)
        elif self.is_through_mesh and used.partition(".")[0].lower() == name.lower() and self.new_name != name:
            old, new = used, self.new_name + used[len(name) :]
        else:
            return login
        terminal.say(f"ssh no longer finds it as {old}. If your ssh configuration mentions that, change it.")
        head, found, tail = login.destination.rpartition(login.host)
        return login._replace(destination=f"{head}{new}{tail}") if new and found.lower() == old.lower() else login


def _read_own_state(host: Host) -> Facts:
    """Return the facts of a running node, which may already have its new name."""
    facts = host.ask(GetFacts(with_statements=True), Facts)
    require_running(facts)
    return facts
