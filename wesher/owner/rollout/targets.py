"""What the words after `revoke` and `remove` stand for: nodes, keys, tokens, guests and groups.

A token is named by its pattern, such as `web-*`. The `record` is this computer's own list of what the user has signed,
whereas the `ledger` also has the statements that the nodes hold.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from wesher.common.admission.encoding import parse_public_key
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name
from wesher.owner.signing.ledger import Ledger
from wesher.owner.signing.record import OwnerRecord


class Targets(NamedTuple):
    """What the user wants to lock out. A name that the file lacks may be a node's or a guest's, so it is in both."""

    node_words: Sequence[str]  # the names of nodes, their keys, and the patterns of tokens
    guests: Sequence[str]  # the names and patterns of guests
    reviewed_guests: Sequence[str]  # the same, but with the groups as the user has last trusted them

    @classmethod
    def parse(cls, words: Sequence[str], inventory: Inventory, trusted: Inventory) -> Targets:
        """Sort the user's words into those that may stand for nodes and those that may stand for guests.

        A group, such as `@phones`, stands for both the file's nodes and the guests that match its patterns. Anyone who
        can commit may have edited a group, so `reviewed_guests` takes the patterns from the `trusted` inventory
        instead, which the user has reviewed. Raises CommandError if the `inventory` has no such group.
        """
        groups = dict.fromkeys(word for word in words if word.startswith("@"))
        names = [inventory.find_node(word) or word for word in words if word not in groups]  # as the file spells them

        group_patterns: list[str] = []
        reviewed_patterns: list[str] = []
        for group in groups:
            try:
                group_patterns += inventory.expand(group)
            except ValueError as error:
                raise CommandError(str(error)) from None
            reviewed_patterns += trusted.groups.get(group, ())

        node_words = [name for name in names if name.lower() not in inventory.guests]
        node_words += [node for node in inventory.nodes if matches(group_patterns, node) and node not in names]
        guest_names = [name for name in names if name not in inventory.nodes and not is_token(name)]
        return cls(node_words, guests=guest_names + group_patterns, reviewed_guests=guest_names + reviewed_patterns)

    def with_guests(self, names: Collection[str]) -> Targets:
        """Return the targets with these guests added. They count as reviewed, since the trusted file names them."""
        return self._replace(guests=[*self.guests, *names], reviewed_guests=[*self.reviewed_guests, *names])


class RecordedDevice(NamedTuple):
    """What one word stands for, as far as this computer can tell without asking any node."""

    names: set[str]  # every name or token's pattern that the device has had
    is_identified: bool  # if not, it may be a node that the file lists under another name


def is_token(word: str) -> bool:
    """Return whether `word` is the pattern of a token, such as `web-*`."""
    return word.endswith("*")


def is_key(word: str) -> bool:
    """Return whether `word` is a public key in base64."""
    with suppress(ValueError):
        return bool(parse_public_key(word))
    return False


def look_up_device(word: str, record: OwnerRecord, inventory: Inventory) -> RecordedDevice:
    """Return the names of the device that a name, a key or a token's pattern stands for, without asking any node.

    These include the names that it had before or after a rename. The result also says whether the device is identified:
    it is a node in the file or a token, or its keys are all revoked already. Otherwise the caller warns that it may be
    one of the file's nodes under a name that the record doesn't know.
    """
    keys = {key for key, name in record.names.items() if word == key or word.lower() == name.lower()}
    keys |= list_other_keys(keys, record, inventory)
    aliases = {record.names[key] for key in keys if key in record.names}
    aliases.add(word)

    # The file's nodes are taken as the file spells them, and a token's pattern may match several.
    nodes_in_file = {node for node in inventory.nodes if matches(aliases, node)}
    names_not_in_file = {alias for alias in aliases if not is_key(alias) and not inventory.find_node(alias)}

    is_revoked_already = bool(keys) and keys.issubset(record.revoked)
    is_identified = bool(nodes_in_file) or any(map(is_token, aliases)) or is_revoked_already
    return RecordedDevice(nodes_in_file | names_not_in_file, is_identified)


def list_other_keys(keys: Iterable[str], record: OwnerRecord, inventory: Inventory) -> set[str]:
    """Return the keys that the nodes with these `keys` were given before or after a change of name or address.

    They have to be revoked too, because a hostile node can keep a key that it claims to have given up.

    There is one exception. If one of the `keys` is revoked already, we leave out any related key that is still valid
    and belongs to a node in the file. The name of the revoked key may have passed to another node, so the user may not
    mean the renamed node at all.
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


def require_keys(word: str, ledger: Ledger, inventory: Inventory) -> Collection[str]:
    """Return the keys that a name, a token's pattern or a key stands for. If there are none, raise CommandError with
    what the user may have meant.

    Keys that seem revoked are included, because the nodes that have got the revocation may not have passed it on.
    """
    if is_key(word):
        return [word]
    if keys := ledger.find_keys(word):
        return keys

    # No key is known. The rest only chooses the most helpful error.
    if is_token(word):
        devices = [name for name in (*inventory.nodes, *inventory.guests) if matches([word], name)]
        fix = "see: wesher-owner invite --list"
        if devices:
            fix = f"for devices, use a group or their names: {' '.join(devices)}"
        raise CommandError(f"no token is known for {Name(word[:-1])}*; {fix}")

    for token in ledger.statements.tokens:
        if word.startswith(token.prefix):
            raise CommandError(
                f"{Name(word)} can only have been admitted by a token, which it could use to rejoin; to revoke the "
                f"token and all its nodes, run: wesher-owner revoke {shlex.quote(token.prefix + '*')}"
            )
    if f"@{word}" in inventory.groups:
        raise CommandError(f"no device is called {word}; for the whole group, write @{word}")

    approved_names = [str(Name(name)) for _, name in ledger.list_names()]
    suggestion = suggest(word, (*approved_names, *inventory.guests))
    raise CommandError(f"no approved key is known for {Name(word)}{suggestion}")


def describe_shared_keys(words: Sequence[str], ledger: Ledger, inventory: Inventory) -> Iterator[str]:
    """Yield a warning for each of the file's nodes that the `words` don't name, but that shares a key with them.

    An owner who is leaving can approve a server's key under a second name, so that the colleague who cleans up that
    name locks the server out.
    """
    named_keys: set[str] = set()
    for word in words:
        named_keys |= ledger.find_keys(word)

    for key, name in ledger.list_names():
        if key in named_keys and name in inventory.nodes and not matches(words, name):
            yield f"{name} has one of these keys, and would be locked out too"


def list_locked_out(keys: Collection[str], ledger: Ledger) -> list[str]:
    """Return the names of the nodes, and the patterns of the tokens, that lose their last valid key when these `keys`
    are revoked."""
    revoked_keys = {*keys, *ledger.find_revoked()}
    return [name for key, name in ledger.list_names() if key in keys and ledger.find_keys(name) <= revoked_keys]
