"""`rename` and `address`: change a node's identity (wesher/admin/rpc/identity.py has the node's side).

An owner can only revoke a key, so the new identity has a new one. We sign its certificate and the revocations of both
keys in advance, which lets the node finish alone, whether it keeps the change or undoes it. A hostile node would keep
both keys, so afterwards we also send the other nodes the revocation of the key that it says it has given up.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, NoReturn

from privhelper.addressing import Address
from wesher.common.access.policy import allows_all, describe_target, parse_rules
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate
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
from wesher.owner.fleet import census
from wesher.owner.local.editor import Edit, Editor
from wesher.owner.local.project import Project, list_logins, parse_hosts
from wesher.owner.remote.session import Session, require_running, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError, Unreachable
from wesher.owner.rollout.signing import Signing, check_is_owner
from wesher.owner.terminal import noting
from wesher.owner.views.reach import describe_reach

IDENTITY_TIMEOUT_S: Final = 300.0
"""How long a node may take to try a new name or address, and to go back."""

_IMPATIENT_SSH_OPTIONS: Final = ("-oServerAliveCountMax=3", "-oServerAliveInterval=3", "-oConnectTimeout=8")


def change_identity(project: Project, word: str, new_name: str | None, address: Address | None, *, yes: bool) -> None:
    """Change a node's name or address, first in the mesh and then in the file. Raises CommandError if the change is
    refused or undone."""
    inventory = project.read_trusted().inventory
    name, login = _find_node(inventory, word)
    new_name = new_name or name  # the node keeps its name if only its address changes
    _check_new_name(inventory, name, new_name)
    project.read_trusted(_write_identity(name, new_name, address, login))  # stop now if the file can't take the edit
    if inventory.owners:
        check_is_owner(project.key, inventory)

    with project.open_session() as session:
        session.log_in({name: login})
        before = session.one("reading its state", _await_identity, name, "nothing was changed")
        node_has_owner = bool(before.public_key)  # a node without an owner reports no key here
        if node_has_owner and not inventory.owners:
            raise CommandError(f"{name} has an owner, but the mesh file has none; first run: wesher-owner init")

        host = session.hosts[name]
        change = IdentityChange(
            project=project,
            session=session,
            inventory=inventory,
            host=host,
            new_name=new_name,
            address=address,
            is_through_mesh=_is_through_mesh(host, before),
        )
        fixed_address: Address | None  # the address to write into the file
        if inventory.owners:
            after, fixed_address = change.run_signed(before, yes=yes)
        else:
            after = change.run_unsigned(before)
            fixed_address = address  # None unless the user has typed one
        new_login = change.choose_new_login(before, after, fixed_address)
        session.passwords.follow(login.destination, new_login.destination)

    project.edit(_write_identity(name, new_name, fixed_address, new_login))
    if fixed_address:
        terminal.show(f"{new_name} is at {fixed_address}, which the file now fixes.")
    else:
        terminal.show(f"{new_name} is at {after.address}.")
    if new_login != login:
        terminal.show(f"Its login has changed, so let ssh record the host key: ssh {new_login.destination} true")
    if new_name != name:
        _advise_after_rename(project, inventory, name)


def _find_node(inventory: Inventory, word: str) -> tuple[str, Login]:
    """Return the name and the login of the node that the user has typed. Raises CommandError if the file lacks it."""
    hosts = parse_hosts(inventory, [word])
    name, login = hosts.popitem()
    if name not in inventory.nodes:
        fix = suggest(name, inventory.nodes) or "; add it first"
        raise CommandError(f"the mesh file has no node {name}{fix}")
    return name, login


def _check_new_name(inventory: Inventory, name: str, new_name: str) -> None:
    """Raise CommandError if `new_name` is invalid, or if the file has it for another node than `name`."""
    try:
        check_node_name(new_name)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if inventory.find_node(new_name) not in (None, name):
        raise CommandError(f"the mesh file already has a node {new_name}; choose another name, or remove that node")


def _write_identity(name: str, new_name: str, address: Address | None, login: Login) -> Edit:
    """Return the edit that gives a node's section its new login, address and name."""

    def edit(editor: Editor) -> None:
        editor.set_value(name, "ssh", login.destination)
        if address is not None:
            editor.set_value(name, "address", str(address))
        if new_name != name:
            editor.rename(name, new_name)

    return edit


def _advise_after_rename(project: Project, inventory: Inventory, old_name: str) -> None:
    project.point_out_mentions(old_name)
    if inventory.list_guests_of(old_name):
        terminal.warn("its guests reach no other node until you run: wesher-owner apply")
    terminal.show("Its settings go by its name, so check them with: wesher-owner plan")


def _await_identity(host: Host) -> Identity:
    """Return the node's identity, once it has kept or undone any change that it is trying. Raises HostError if that
    takes too long."""

    def ask() -> object:
        return host.ask_for_any(GetIdentity(), (Identity, Trying))

    answer = ask()
    if isinstance(answer, Trying):
        answer = retry(IDENTITY_TIMEOUT_S, ask, _is_trial_over)
    if not isinstance(answer, Identity):
        raise HostError("it is busy with another change")
    return answer


def _is_trial_over(answer: object) -> bool:
    """Return whether the node has kept or undone its change. Until then, it answers with Trying."""
    return isinstance(answer, Identity)


def _is_through_mesh(host: Host, identity: Identity) -> bool:
    """Return whether our login arrives at the node's overlay address."""
    if host.login.is_local:
        return False
    try:
        outcome = host.run_as_user(["sh", "-c", "echo $SSH_CONNECTION"])
    except HostError:
        return False

    words = outcome.output.split()  # the last two are the server's address and port
    return len(words) >= 2 and words[-2] == str(identity.address).encode()


def _replace_hostname(login: Login, old_hostname: str, new_hostname: str) -> Login:
    """Return the login with the new host name. A login to an alias from the ssh configuration is returned unchanged,
    because only the user can update that."""
    before_host, host, after_host = login.destination.rpartition(login.host)
    is_alias = host.lower() != old_hostname.lower()
    if is_alias:
        return login
    return login._replace(destination=f"{before_host}{new_hostname}{after_host}")


class _KeyReplacement(NamedTuple):
    """A node's old and new public key. The `statements` are, in this order: the old key's revocation, the new key's
    approval, and the new key's revocation."""

    old_key: bytes
    new_key: bytes
    statements: tuple[SignedStatement, ...]

    @property
    def statements_if_kept(self) -> Sequence[SignedStatement]:
        return self.statements[:2]

    @property
    def statements_if_undone(self) -> Sequence[SignedStatement]:
        return self.statements[2:]


@dataclass(eq=False)
class IdentityChange:
    """Gives the node on `host` a `new_name`, which may be its present one, and an `address`, if there is one."""

    project: Project
    session: Session
    inventory: Inventory
    host: Host
    new_name: str
    address: Address | None
    is_through_mesh: bool  # our login uses the tunnel, so the change interrupts it

    def run_unsigned(self, before: Identity) -> Identity:
        """Make the change in a mesh without an owner, and return the new identity. Raises CommandError if it is refused
        or undone."""
        if self._has_wanted_name_and_address(before):
            return before

        self._check_name(before)
        after = self._try(before, ChangeIdentity(name=Name(self.new_name), address=self.address))
        if not self._has_wanted_name_and_address(after):
            self._fail_as_undone(after)
        return after

    def run_signed(self, before: Identity, *, yes: bool) -> tuple[Identity, Address]:
        """Approve and try the new identity, and return it with the address that was signed. Raises CommandError if it
        is refused or undone."""
        name = self.host.name
        facts = self._survey_mesh()
        nodes = census.list_running(facts)
        other_nodes = {other: node for other, node in nodes.items() if other != name}
        signing = Signing.open(self.project.key, self.inventory, nodes)

        # An interrupted run may have left something to finish, or have made the whole change.
        self._finish_interrupted_changes(signing, before, other_nodes)
        new_certificate = signing.find_certificate(self.new_name, before.public_key)
        if new_certificate and self._was_made_earlier(signing, before):
            return before, new_certificate.address

        self._check_name(before)
        old_certificate = self._require_certificate(signing, before)
        if self.address is None:  # it keeps its address, for the sake of firewalls and open connections
            self.address = old_certificate.address
        self._check_is_free(signing, self.address)

        notes: list[str] = []
        reach: list[terminal.Shown] = []
        if self.new_name != name:
            notes = self._check_rules(other_nodes)
            renamed_file = self.project.read_trusted(lambda editor: editor.rename(name, self.new_name))
            reach = describe_reach([self.new_name], renamed_file, facts, formerly=name)

        replacement = self._sign(signing, old_certificate.public_key, self.address, notes, reach, yes=yes)
        after = self._try_replacement(before, replacement)
        has_new_key = after.public_key == replacement.new_key
        self._pass_on(signing, other_nodes, replacement, is_kept=has_new_key)
        if not has_new_key or not self._has_wanted_name_and_address(after):
            self._fail_as_undone(after)
        return after, self.address

    def choose_new_login(self, before: Identity, after: Identity, new_address: Address | None) -> Login:
        """Return the login to use after the change. If ssh finds the node by a name or an address that the change has
        replaced, tell the user, and put the new one into the login.

        `new_address` is the address that the user has typed or signed, or else None. The address in `after` only shows
        whether the node has moved, because we don't take a node's word for where to log in.
        """
        login = self.host.login
        if not self.is_through_mesh:
            return login

        name = self.host.name
        old_hostname = self.host.configuration.get("hostname", "")
        first_label = old_hostname.partition(".")[0]
        is_found_by_address = old_hostname == str(before.address)
        is_found_by_name = first_label.lower() == name.lower()
        is_address_outdated = is_found_by_address and after.address != before.address
        is_name_outdated = is_found_by_name and self.new_name != name
        if not (is_address_outdated or is_name_outdated):
            return login

        terminal.say(f"ssh no longer finds it as {old_hostname}. If your ssh configuration mentions that, change it.")

        if is_address_outdated:
            if new_address is None:  # we have no address that we can trust, so the user has to correct the login
                return login
            return _replace_hostname(login, old_hostname, str(new_address))
        domain = old_hostname[len(name) :]  # what follows the name, with its leading dot
        return _replace_hostname(login, old_hostname, self.new_name + domain)

    # --- Where things stand

    def _survey_mesh(self) -> dict[str, Facts]:
        """Return the facts of all nodes that answer. Raises CommandError unless the changing node is running."""
        name = self.host.name
        self.session.log_in(list_logins(self.inventory))
        other_names = [other for other in self.session.hosts if other != name]
        facts = self.session.survey(other_names, with_statements=True)
        facts[name] = self.session.one("reading its state", _read_own_state, name, "nothing was changed")
        return facts

    def _has_wanted_name_and_address(self, identity: Identity) -> bool:
        return identity.name.raw == self.new_name and self.address in (None, identity.address)

    def _was_made_earlier(self, signing: Signing, identity: Identity) -> bool:
        """Return whether the node has the wanted identity already. After a rename, the owner's record must confirm that
        its key has replaced one of the old name's, or the login may simply lead to another node."""
        if not self._has_wanted_name_and_address(identity):
            return False
        if self.new_name == self.host.name:
            return True

        record = signing.ledger.record
        present_key = encode_key(identity.public_key or b"")
        replaced_keys = [old_key for old_key, new_key in record.replacements if new_key == present_key]
        return any(record.names.get(key) == self.host.name for key in replaced_keys)

    def _finish_interrupted_changes(
        self, signing: Signing, identity: Identity, other_nodes: Mapping[str, Running]
    ) -> None:
        """Finish revoking the keys that the node has given up in earlier, interrupted runs.

        Each such key is noted as revoked in the owner's record, and its signed revocation is sent to the other nodes
        that lack it. If no node has that revocation, there is nothing to send, and we warn instead.
        """
        ledger = signing.ledger
        abandoned_keys = self._list_abandoned_keys(signing, identity)
        lines = [f"revoked {key}" for key in abandoned_keys if key not in ledger.record.revoked]
        if lines:
            self.project.key.add_to_record(ledger.net, lines)

        for key in abandoned_keys:
            unaware_nodes = [name for name in signing.list_unaware_nodes(key) if name in other_nodes]
            if not unaware_nodes:
                continue
            some_node_has_revocation = key in map(encode_key, ledger.statements.revoked)
            if some_node_has_revocation:
                # Every delivery adds the statements that a node has missed, so even an empty one sends the revocation.
                self._deliver(signing, unaware_nodes, key, statements=())
            else:
                self._warn_of_revocation(key)

    def _list_abandoned_keys(self, signing: Signing, identity: Identity) -> list[str]:
        """Return the keys that the node has given up in earlier changes, judging by the one that it has kept. The
        owner's record has each change as a pair of keys."""
        record = signing.ledger.record
        kept_key = encode_key(identity.public_key or b"")
        if kept_key in record.revoked:
            return []

        node_keys = signing.ledger.find_keys(self.host.name)
        abandoned_keys = []
        for pair in record.replacements:
            if kept_key in pair and node_keys.intersection(pair):
                abandoned_keys += [key for key in pair if key != kept_key]
        return abandoned_keys

    # --- Checks before the change

    def _check_name(self, identity: Identity) -> None:
        if identity.name.raw != self.host.name:
            raise CommandError(f"the host of {self.host.name} calls itself {identity.name}; nothing was changed")

    def _require_certificate(self, signing: Signing, identity: Identity) -> Certificate:
        """Return the certificate for the node's present name and key. Raises CommandError if no owner has signed it."""
        name = self.host.name
        certificate = signing.find_certificate(name, identity.public_key)
        if certificate is None:
            raise CommandError(
                f"no owner has approved {name} with the key that it reports; add it first or, if a token has admitted "
                "it, replace it with a node that has the name you want"
            )
        return certificate

    def _check_is_free(self, signing: Signing, address: Address) -> None:
        """Raise CommandError unless the node may be approved with the new name and this address."""
        ledger = signing.ledger
        if self.new_name.lower() != self.host.name.lower():
            valid_keys = ledger.find_keys(self.new_name) - ledger.find_revoked()
            if valid_keys:
                raise CommandError(f"there already is a node called {self.new_name}; choose another name, or revoke it")
        ledger.check_name(self.new_name)
        signing.check_address(self.host.name, address)

    def _check_rules(self, other_nodes: Mapping[str, Running]) -> list[str]:
        """Return notes on what the new name means for the node's settings, and on the access that it loses. Raises
        CommandError if it would cut off an open connection, which may be one of our own logins."""
        name = self.host.name
        losses_by_node = self._ask_for_losses(other_nodes)
        silent_nodes = [other for other in self.session.hosts if other != name and other not in losses_by_node]
        self._refuse_unchecked_logins(silent_nodes, other_nodes)

        notes = list(self._describe_section_changes())
        notes += self._describe_lost_access(other_nodes)
        notes += self._describe_lost_routes(losses_by_node)

        members_without_login = census.list_others(other_nodes.values(), self.session.hosts)
        unchecked = silent_nodes + [str(member.name) for member in members_without_login if member.is_expected]
        if unchecked:
            listed = abbreviate_list(unchecked)
            notes.append(f"Could not ask {listed} whether a rule allows {name} but not {self.new_name}.")
        return notes

    def _ask_for_losses(self, other_nodes: Iterable[str]) -> dict[str, Losses]:
        """Return what each node says the new name would lose there. Raises CommandError if that includes an open
        connection."""
        request = CheckRename(old=Name(self.host.name), new=Name(self.new_name))
        losses = self.session.each("checking its rules", lambda host: host.ask(request, Losses), other_nodes)
        for other, loss in losses.items():
            terminal.quote(other, loss.texts)

        cutting_nodes = [other for other, loss in losses.items() if loss.cuts_connection]
        if cutting_nodes:
            raise CommandError(
                "nothing was changed, because that would cut off connections that may include your logins; first allow "
                f"{self.new_name} on {abbreviate_list(cutting_nodes)}, in the mesh file, and apply it"
            )
        return losses

    def _refuse_unchecked_logins(self, unchecked: Sequence[str], other_nodes: Mapping[str, Running]) -> None:
        """Raise CommandError if the mesh has access rules, and our login to one of the `unchecked` nodes comes from the
        node that is being renamed."""
        has_rules = any(node.allow for node in other_nodes.values()) or self.project.read().has_rules
        if not has_rules:
            return
        for other in unchecked:
            if self._is_on_the_way_to(self.session.hosts[other]):
                raise CommandError(
                    f"nothing was changed, because the access rules of {other} may lock out {self.new_name}, and "
                    "cannot be checked; try again once you can log in there, or set its ssh to false in the mesh file"
                )

    def _is_on_the_way_to(self, other: Host) -> bool:
        """Return whether the changing node is this computer, or a jump host of our login to `other`."""
        proxy_words = re.split(r"[^\w.-]+", other.proxy)
        return self.host.login.is_local or self.host.name in proxy_words or self.host.login.host in proxy_words

    def _describe_section_changes(self) -> Iterator[str]:
        """Yield a note for each section of the file that matches only one of the two names."""
        for section in self.project.read().sections:
            if section.title == self.host.name:  # its own section is renamed with it
                continue
            matches_old = matches(section.patterns, self.host.name)
            matches_new = matches(section.patterns, self.new_name)
            if matches_old != matches_new:
                verb = "stops" if matches_old else "starts"
                yield f'The section ["{section.title}"] {verb} applying to it, at the next apply.'

    def _describe_lost_access(self, other_nodes: Mapping[str, Running]) -> Iterator[str]:
        for other, node in other_nodes.items():
            rules = parse_rules(node.allow)
            for rule in rules:
                if matches(rule.names, self.host.name) and not allows_all(rules, self.new_name, rule):
                    yield f"{self.new_name} loses {describe_target(rule)} on {other}."

    def _describe_lost_routes(self, losses: Mapping[str, Losses]) -> Iterator[str]:
        """Yield a note about the nodes that accept a subnet from the old name only, if there are any."""
        names = []
        for other, loss in losses.items():
            if any("accept-routes" in text for text in loss.texts):
                names.append(other)
        if names:
            listed = abbreviate_list(names)
            yield f"{self.new_name} is no gateway for {listed}, whose accept-routes name {self.host.name}."

    # --- The change itself

    def _sign(
        self,
        signing: Signing,
        old_public_key: bytes,
        address: Address,
        notes: Sequence[str],
        reach: Sequence[terminal.Shown],
        *,
        yes: bool,
    ) -> _KeyReplacement:
        """Have the node create new keys, and sign the statements for both outcomes: the change is kept, or undone.

        Before signing, ask the user, and show the `notes` and `reach`. `reach` says what the new name can access.
        """
        name = self.host.name
        keys = self.session.one("creating a key", self._create_keys, name, "nothing was signed")
        old_key = encode_key(old_public_key)
        new_key = encode_key(keys.public_key)
        was_approved_before = any(key == new_key for key, _ in signing.ledger.list_names())
        if was_approved_before:
            raise CommandError(f"nothing was signed, because {name} offers a key that has been approved before")

        # Neither revocation goes into the owner's record yet, because only the outcome shows which one applies.
        # Don't reorder the three statements, because `_KeyReplacement` tells them apart by position.

        # If the change is kept:
        signing.revoke(old_key, is_recorded=False, action="revoke old key")
        signing.approve(self.new_name, keys.public_key, keys.gossip_key, address, former_name=name)
        # If it is undone:
        signing.revoke(new_key, is_recorded=False, action="revoke if undone")

        explanation = (
            f"{name} stays in the mesh. An approval ties a key to one name and address, so it needs a new key. Only "
            "one revocation is used: that of the old key if the change works, or that of the new key if it is undone."
        )
        statements = signing.sign(*notes, explanation, reach=reach, yes=yes, lines=[f"replacing {old_key} {new_key}"])
        return _KeyReplacement(old_public_key, keys.public_key, tuple(statements))

    def _create_keys(self, host: Host) -> NewKeys:
        """Return the public keys for the new identity. Raises HostError unless the node proves that the WireGuard key
        is its own."""
        challenge = Challenge()
        request = PrepareIdentity(name=Name(self.new_name), address=self.address, challenge=bytes(challenge))
        keys = host.ask(request, NewKeys)
        if not challenge.is_met(keys.public_key, keys.proof):
            raise HostError("it offers a key that is not its own")
        return keys

    def _try_replacement(self, before: Identity, replacement: _KeyReplacement) -> Identity:
        """Like `_try`, with the signed statements. Raises CommandError unless the node ends up with one of its keys."""
        name = self.host.name
        request = ChangeIdentity(name=Name(self.new_name), address=self.address, statements=replacement.statements)
        with noting(
            f"An honest {name} revokes one of its two keys by itself. If it is compromised, evict it for good with: "
            f"wesher-owner revoke {encode_key(replacement.old_key)} {encode_key(replacement.new_key)}"
        ):
            after = self._try(before, request)
            if after.public_key not in (replacement.old_key, replacement.new_key):
                raise CommandError(f"{name} reports neither its old key nor its new one")
        return after

    def _try(self, before: Identity, request: ChangeIdentity) -> Identity:
        """Start the change, and return the node's identity once it has kept or undone it. Raises CommandError if the
        node stops answering."""
        session = self.session
        host = self.host

        def start(host: Host) -> Trying:
            return host.ask(request, Trying, TEST_TIMEOUT_S)

        session.disconnect(keep=host.route)  # the other connections may not outlast the change
        trial = session.one("starting the change", start, host.name, "stopped")

        if self.is_through_mesh:  # the change breaks our connection, so each poll has to log in again
            host.connection.close()
            new_address = request.address or trial.address or before.address
            possible_addresses = [new_address, before.address]  # the node may keep the change, or undo it
            poll: Callable[[], object] = partial(self._poll_through_mesh, possible_addresses)
        else:
            poll = self._poll

        with noting(f"Unless it has heard from this computer, {host.name} goes back. In two minutes, run this again."):
            return self._await_outcome(poll)

    def _await_outcome(self, poll: Callable[[], object]) -> Identity:
        """Call `poll` until the node has kept or undone the change, and return the node's identity. Raises CommandError
        if the node hasn't reported an outcome when time is up."""
        host = self.host
        activity = "restarting; it goes back by itself unless its tunnels work and this computer can log in"
        try:
            with terminal.step(host.name, activity, may_ask=host.needs_terminal):
                answer = retry(IDENTITY_TIMEOUT_S, poll, _is_trial_over)
        except HostError as error:
            self.session.failures[host.name] = error
            answer = None

        if not isinstance(answer, Identity):  # the last poll has failed, or the node still answers with Trying
            raise CommandError(f"{host.name} does not answer")
        return answer

    def _poll(self) -> object:
        """Confirm to the node that we can still log in, and return its Identity, or Trying if it hasn't decided yet."""
        return self.host.ask_for_any(GetIdentity(confirms=True), (Identity, Trying))

    def _poll_through_mesh(self, addresses: list[Address]) -> object:
        """Like `_poll`, with a new login to the first of the node's two possible `addresses`, since its names come and
        go. If that is unreachable, swap the two for the next call."""
        self.host.connection.overrides = (
            f"-oHostName={addresses[0]}",
            f"-oHostKeyAlias={self._find_key_alias()}",
            *_IMPATIENT_SSH_OPTIONS,
        )
        self.host.reconnect()
        try:
            return self._poll()
        except Unreachable:
            self.host.connection.close()
            addresses.reverse()
            raise

    def _find_key_alias(self) -> str:
        """Return the name under which ssh knows the host's key, so that no other machine can confirm the change."""
        configuration = self.host.configuration
        alias = configuration.get("hostkeyalias")
        if alias:
            return alias
        hostname = configuration.get("hostname", self.host.login.host)
        port = configuration.get("port", "22")
        return hostname if port == "22" else f"[{hostname}]:{port}"

    # --- After the change

    def _pass_on(
        self, signing: Signing, other_nodes: Mapping[str, Running], replacement: _KeyReplacement, *, is_kept: bool
    ) -> None:
        """Record which key the node has given up, and send the other nodes the statements for that outcome."""
        if is_kept:
            abandoned_key = encode_key(replacement.old_key)
            statements = replacement.statements_if_kept
        else:
            abandoned_key = encode_key(replacement.new_key)
            statements = replacement.statements_if_undone

        self.project.key.add_to_record(signing.ledger.net, [f"revoked {abandoned_key}"])
        for name in other_nodes:
            self.session.hosts[name].reconnect()
        self._deliver(signing, other_nodes, abandoned_key, statements)

    def _deliver(
        self, signing: Signing, names: Iterable[str], abandoned_key: str, statements: Sequence[SignedStatement]
    ) -> None:
        """Send these nodes the statements. If none accepts them, only warn that the key remains to be revoked."""
        try:
            signing.deliver(self.session, statements, names)
        except CommandError:
            self._warn_of_revocation(abandoned_key)

    def _warn_of_revocation(self, key: str) -> None:
        terminal.warn(
            f"no other node has the revocation of a former key of {self.host.name}; run: wesher-owner revoke {key}"
        )

    def _fail_as_undone(self, identity: Identity) -> NoReturn:
        """Quote the node's reason for going back, and raise CommandError."""
        terminal.quote(self.host.name, [identity.failure])
        raise CommandError(f"the change was undone, and {self.host.name} is as it was")


def _read_own_state(host: Host) -> Facts:
    """Return the facts of a running node, which may already have its new name."""
    facts = host.ask(GetFacts(with_statements=True), Facts)
    require_running(facts)
    return facts
