"""The mesh file on this computer, together with the user's key and what they trust.

Anyone who can commit may have edited the file, so its logins, owners and guests are only *trusted* once the user has
reviewed them with `wesher-owner trust` (trust.py). The same goes for its *publisher*, the key that must have signed the
releases that we install.
"""

from __future__ import annotations

import base64
import os
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from wesher.common.host.files import write_file
from wesher.common.mesh_file.inventory import (
    Inventory,
    Login,
    check_destination,
    check_node_name,
    matches,
    suggest,
)
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.common.mesh_file.syntax import MAX_FILE_BYTES, decode_mesh_file
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name
from wesher.owner import terminal
from wesher.owner.invocation import word_for_colleague
from wesher.owner.local.editor import Edit, Editor, edit_text
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.repository import is_in_repository, is_linked_in_repository
from wesher.owner.local.this_node import find_local_name
from wesher.owner.local.trust import TrustFile, follow_edit, list_regrouped, list_untrusted
from wesher.owner.remote.session import Session, open_session, uninterrupted


@dataclass(frozen=True, slots=True)
class Project:
    """The mesh file at `path`, and the user's key. If it `may_create` the file, a missing one counts as empty.

    The methods raise CommandError or OSError.
    """

    path: str
    key: OwnerKey
    may_create: bool = False

    @property
    def trust_file(self) -> TrustFile:
        return TrustFile(f"{self.key.path}.trusted", os.path.abspath(self.path))

    def open_session(self) -> AbstractContextManager[Session]:
        """Return a context manager for a new session, in which a command logs in to the hosts."""
        return open_session(f"{self.key.path}.sudo", self.trust_file.read())

    def refuse_in_repository(self, path: str, fix: str) -> None:
        """Raise CommandError if a commit to the mesh file's repository could replace `path`."""
        if is_in_repository(path, self.path):
            raise CommandError(f"{path} is in the repository of {self.path}, where any commit can replace it; {fix}")

    def read(self, *, check_assertions: bool = True) -> MeshFile:
        """Return the file, whether or not it is trusted."""
        return self._parse(self._read_text(), check_assertions=check_assertions)

    def read_trusted(self, edit: Edit | None = None) -> MeshFile:
        """Return the file, with any `edit` applied in memory. Raises CommandError if it is invalid or untrusted."""
        text = self._read_text()
        file = self._parse(text)
        trusted = self.trust_file.read()
        if not text and self.may_create:
            # We are about to create the file, so forget what was trusted for an earlier one at this path. Keep the
            # publisher, though, or deleting the file would turn off the check of the releases' signatures.
            trusted = Inventory(publisher=trusted.publisher)

        if any(list_untrusted(trusted, file.inventory)):
            is_under_sudo = "SUDO_USER" in os.environ and os.geteuid() == 0
            fix = "run: wesher-owner trust"
            if is_under_sudo:
                fix = f"if you normally run this without sudo, leave it out; otherwise {fix}"
            raise CommandError(
                f"the logins, owners, guests, overlay net or publisher in {self.path} are not the ones that you have "
                f"reviewed; {fix}"
            )

        if edit is not None:
            _, file = self._apply(edit, text, file.inventory)
        return file

    def review(self, *, yes: bool) -> None:
        """Carry out `wesher-owner trust`: show how the file differs from what the user has reviewed before, have them
        confirm that, and save it as trusted."""
        trusted = self.trust_file.read()
        # If the file is deleted, its publisher stays trusted until the user confirms the removal here. So if there is a
        # trusted publisher, a missing file must not be an error. `may_create` makes it read as an empty one.
        project = replace(self, may_create=bool(trusted.publisher))
        inventory = project.read().inventory

        # Besides what isn't trusted yet, show the groups that now match other devices.
        rows = [*list_untrusted(trusted, inventory), *list_regrouped(trusted, inventory)]
        if rows:
            caution = "A login gets that node's sudo password and approval, and an owner can admit any machine."
            if inventory.guests != trusted.guests:
                caution += " Whoever has a guest's key gets the rights of its name."
            terminal.confirm("Trust this?", terminal.Table(("WHAT", "TRUSTED", "NEW"), rows), caution, is_given=yes)

        self.trust_file.save(inventory)
        terminal.show(f"You trust the logins, owners and guests in {self.path}.")

    def edit(self, edit: Edit) -> None:
        """Apply an edit to the file, and trust that change, but no other.

        The file is read again, because a `git pull` may have changed it since the command began.
        """
        text = self._read_text()
        before = self._parse(text).inventory
        new_text, file = self._apply(edit, text, before)
        if new_text == text:
            return

        with uninterrupted():
            self._write_text(new_text)
            # For a new file, start from its empty inventory, and not from what was trusted for an earlier file here.
            is_new_file = not text
            trusted = before if is_new_file else self.trust_file.read()
            self.trust_file.save(follow_edit(trusted, before, file.inventory))

        message = f"updated {self.path}; commit it"
        if self._has_other_owners(file.inventory) and any(list_untrusted(before, file.inventory)):
            message += f", and have your colleagues run: {word_for_colleague('trust')}"
        terminal.say(message)

    def _has_other_owners(self, inventory: Inventory) -> bool:
        """Return whether the file has any owner besides the user. If the user has no key, every owner counts."""
        try:
            own_key = self.key.read_public().key
        except (CommandError, OSError):  # some commands need no key
            own_key = None
        return any(key != own_key for key in inventory.owner_keys)

    def list_revoked_guests(self, inventory: Inventory) -> list[bytes]:
        """Return the keys of the guests that the user has revoked in this mesh."""
        if inventory.net is None:
            return []
        return [base64.b64decode(key) for key in sorted(self.key.read_record(inventory.net).revoked_guests)]

    def list_revoked_nodes(self, inventory: Inventory) -> set[str]:
        """Return the node keys that the user has revoked in this mesh, in base64."""
        if inventory.net is None:
            return set()
        return self.key.read_record(inventory.net).revoked

    def forget_login(self, name: str) -> None:
        """Stop trusting a node's login, even if the mesh file can't be changed."""
        trusted = self.trust_file.read()
        nodes = dict(trusted.nodes)
        nodes.pop(name, None)
        self.trust_file.save(replace(trusted, nodes=nodes))

    def point_out_mentions(self, name: str) -> None:
        """Warn of the lines that still mention a device's former name, as in a rule or a group.

        A later device of that name would inherit whatever they grant.
        """
        # This finds the name as a whole item in a string, as in "web1+NAME:22", but not in a comment.
        mention = re.compile(rf"""^[^#]*["'+=]{re.escape(name)}["':+]""", re.IGNORECASE)
        line_numbers = []
        for number, line in enumerate(self._read_text().split("\n"), start=1):
            is_login = re.match(r"\s*ssh\b", line)
            if mention.match(line) and not is_login:
                line_numbers.append(str(number))

        if line_numbers:
            places = ", ".join(line_numbers)
            terminal.warn(f"{self.path} still mentions {name} on line {places}; change that, and apply it")

    def _apply(self, edit: Edit, text: str, before: Inventory) -> tuple[str, MeshFile]:
        """Return the file's `text` after an edit, and that text parsed. Nothing is written."""
        # If the mesh file is a symbolic link, a commit could point it at any empty file, or at another mesh's file, and
        # the caller would then write there. So refuse a link unless the inventory `before` the edit has nodes that the
        # user has reviewed.
        if os.path.islink(self.path) and not self._has_trusted_nodes(before):
            raise CommandError(f"{self.path} is a link to a file without trusted nodes; name that file with --file")

        new_text = edit_text(text, edit)
        if new_text is None:
            raise CommandError(f"this command cannot edit the layout of {self.path}; give each node a plain [section]")
        return new_text, self._parse(new_text, " after this change")

    def _has_trusted_nodes(self, inventory: Inventory) -> bool:
        """Return whether the `inventory` has any nodes, and nothing that the user has yet to review."""
        return bool(inventory.nodes) and not any(list_untrusted(self.trust_file.read(), inventory))

    def _read_text(self) -> str:
        """Return the file's text, which is "" if the file is missing and may be created."""
        if is_linked_in_repository(self.path):  # git would show the reviewers one text, and we would read another
            raise CommandError(f"{self.path} leads through a link that a commit can change; put the file itself there")
        try:
            with open(self.path, "rb") as file:
                return decode_mesh_file(file.read(MAX_FILE_BYTES + 1))
        except FileNotFoundError:
            if self.may_create and not os.path.lexists(self.path):
                return ""
            fix = "create it with `wesher-owner init HOST...`, or name another with --file"
            raise CommandError(f"there is no {self.path}; {fix}") from None
        except ValueError as error:
            raise CommandError(f"{self.path}: {error}") from None

    def _write_text(self, text: str) -> None:
        """Replace the file, or the target of its link, and keep its permissions. Keep its owner and its group too,
        as far as this user may set them."""
        path = os.path.realpath(self.path)
        if not os.path.exists(path):
            write_file(path, text.encode(), mode=0o644)
            return

        existing = os.stat(path)
        is_root = os.geteuid() == 0
        uid = existing.st_uid if is_root else -1  # -1 means that we don't set it
        gid = existing.st_gid if is_root or existing.st_gid in os.getgroups() else -1
        write_file(path, text.encode(), mode=existing.st_mode & 0o777, owner=(uid, gid))

    def _parse(self, text: str, when: str = "", *, check_assertions: bool = True) -> MeshFile:
        """Parse the file's `text`. An error starts with the file's path and `when`, such as " after this change"."""
        try:
            return parse_mesh_file(text.encode(), check_assertions=check_assertions)
        except ValueError as error:
            raise CommandError(f"{self.path}{when}: {error}") from None


def list_logins(inventory: Inventory) -> dict[str, Login]:
    """Return the logins that this computer can use.

    The login `ssh = "local"` is *personal*, unless it leads into a container: it means the computer of whichever
    colleague runs the command. So it only counts if the node's name is the one that this computer has.
    """
    logins = {}
    for name, login in inventory.logins.items():
        if not login.is_personal or name == find_local_name(login.instance):
            logins[name] = login
    return logins


def select_logins(inventory: Inventory, words: Sequence[str]) -> dict[str, Login]:
    """Return the logins for names, patterns and groups, or all if there are no `words`.

    Raises CommandError if a word is invalid or matches no login.
    """
    logins = list_logins(inventory)
    selected: dict[str, Login] = {}
    for word in words or ["*"]:
        patterns = expand_word(inventory, word)
        matching = {name: login for name, login in logins.items() if matches(patterns, name)}
        if not matching:
            subject = word if words else "any node"
            fix = suggest(word, logins) or '; add one to its section, as in ssh = "admin@192.0.2.7"'
            raise CommandError(f"the mesh file has no login for {subject}{fix}")
        selected |= matching
    return selected


def select_hubs(inventory: Inventory, guest: str, word: str) -> list[str]:
    """Return the one of a guest's hubs that `word`, the value of --via, names, or all if that is "". Raises
    CommandError if the guest has no such hub."""
    hubs = inventory.guests[guest].hubs
    selected = [hub for hub in hubs if not word or hub.lower() == word.lower()]
    if not selected:
        raise CommandError(f"{guest} has no tunnel to {Name(word)}; pass {' or '.join(hubs)} to --via")
    return selected


def expand_word(inventory: Inventory, word: str) -> Sequence[str]:
    """Return the patterns that a name, pattern or group stands for. Raises CommandError if it is none of these."""
    try:
        return inventory.expand(word)
    except ValueError as error:
        raise CommandError(str(error)) from None


@dataclass(frozen=True, slots=True)
class Selection:
    """Which nodes a command is about, by its arguments NODES. The methods raise CommandError.

    This is for commands such as `status`, which also cover the members without a login. Those aren't known until a node
    has been asked, so the patterns are kept as well as the logins.

    words    each argument, with the patterns that it stands for
    chosen   the matching nodes that have a login
    logins   the logins to use. They are those of the `chosen` nodes or, if there are none, all logins, because some
             node has to ask the members without a login for us.
    waived   the patterns of --allow-drift, for the members that may differ from the file
    """

    words: Mapping[str, Sequence[str]]
    chosen: Sequence[str]
    logins: Mapping[str, Login]
    waived: Sequence[str]
    is_affected: Callable[[str], bool] = bool  # a further test that a member's name must pass; by default, all do

    @classmethod
    def parse(cls, inventory: Inventory, words: Sequence[str], waived: Sequence[str] = ()) -> Selection:
        """Return the selection for the NODES in `words`, or for all if there are none, and for --allow-drift."""
        patterns_by_word = {word: expand_word(inventory, word) for word in words or ["*"]}
        all_logins = select_logins(inventory, words=())  # raises if the file has no login at all

        chosen: dict[str, Login] = {}
        for patterns in patterns_by_word.values():
            chosen |= {name: login for name, login in all_logins.items() if matches(patterns, name)}

        waived_patterns: list[str] = []
        for word in waived:
            waived_patterns += expand_word(inventory, word)
        return cls(words=patterns_by_word, chosen=list(chosen), logins=chosen or all_logins, waived=waived_patterns)

    @property
    def patterns(self) -> list[str]:
        all_patterns: list[str] = []
        for patterns in self.words.values():
            all_patterns += patterns
        return all_patterns

    def check(self, known: Collection[str], guests: Collection[str]) -> None:
        """Raise CommandError if one of the words matches none of the `known` nodes and tokens.

        If it matches one of the `guests` instead, the error says how to ask about a guest.
        """
        for word, patterns in self.words.items():
            if any(matches(patterns, name) for name in known):
                continue
            if any(matches(patterns, name) for name in guests):
                fix = f"; to see what a guest can reach, run: wesher-owner access --from {shlex.quote(word)}"
            elif re.fullmatch(r"[0-9.]+", word):
                fix = "; for a host in a subnet, name the subnet's gateway instead"
            else:
                fix = suggest(word, (str(Name(name)) for name in known))
            raise CommandError(f"no node matches {word}{fix}")


def parse_hosts(inventory: Inventory, words: Sequence[str]) -> dict[str, Login]:
    """Return the nodes for words such as `db1`, `admin@db1.example.com`, `local` and `db1=admin@192.0.2.7`.

    We never ask a host what it is called. A hostile one could give another node's name, and so get its approval.
    Raises CommandError for an invalid or repeated host.
    """
    hosts: dict[str, Login] = {}
    for word in words:
        try:
            name, login = _parse_host(inventory, word)
        except ValueError as error:
            raise CommandError(f"{word!r} is not a HOST: {error}") from None
        is_repeated_name = any(name.lower() == other.lower() for other in hosts)
        if is_repeated_name or login in hosts.values():
            raise CommandError(f"{name} is listed twice")
        hosts[name] = login
    return hosts


def _parse_host(inventory: Inventory, word: str) -> tuple[str, Login]:
    """Return the node's name and login for one HOST. Raises ValueError if the word is invalid.

    A HOST is the name of a node that has a login in the file, a DESTINATION for ssh, or NAME=DESTINATION.
    """
    if "=" in word:
        name, _, destination = word.rpartition("=")
        return _merge_with_file(inventory, name, Login(check_destination(destination)))

    listed_name = inventory.find_node(word)
    if listed_name:
        usable_logins = list_logins(inventory)
        if listed_name in usable_logins:
            return listed_name, usable_logins[listed_name]

    login = Login(check_destination(word))
    return _merge_with_file(inventory, _derive_name(login), login)


def _merge_with_file(inventory: Inventory, typed_name: str, typed_login: Login) -> tuple[str, Login]:
    """Return the name and login that the user has typed, completed with what the file says about that node.

    If the file has the node, its name is spelled as it is there. If the file also has its login, only the ssh
    destination is replaced, so the login still leads to the same container or systemd unit on the host. Raises
    ValueError if the name is new and invalid.
    """
    name = inventory.find_node(typed_name) or check_node_name(typed_name)
    login_in_file = inventory.logins.get(name)
    if login_in_file is None:
        return name, typed_login
    return name, login_in_file._replace(destination=typed_login.destination)


def _derive_name(login: Login) -> str:
    """Return a node's name for a HOST that has none. Raises ValueError if the destination is only an IP address."""
    if re.fullmatch(r"[0-9.]+|.*:.*", login.host):
        raise ValueError(f"a node needs a name; write NAME={login.destination}")
    if login.is_local:
        return find_local_name()
    return login.host.partition(".")[0]


def write_logins(hosts: Mapping[str, Login]) -> Edit:
    """Return the edit that gives each of these nodes its `ssh` line."""

    def edit(editor: Editor) -> None:
        for name, login in hosts.items():
            editor.set_value(name, "ssh", login.destination)

    return edit
