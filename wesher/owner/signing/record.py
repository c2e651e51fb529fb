"""The owner's own record of what they have signed and revoked, kept in FILE.signed next to their key FILE.

The nodes know this too, but they may be compromised. Each line is one decision:

    net NET                    the lines that follow are about this mesh
    signed NAME ADDRESS KEY
    signed PREFIX* RANGE KEY   a token
    revoked KEY
    revoked-guest KEY          no signature goes with this, and the guest's node may have missed it
    unconfirmed HUB GUEST KEY  so this hub has yet to confirm that it has cut off the guest
    confirmed HUB KEY          and now it has
    replacing KEY KEY          a node that tries a new name or address is going to revoke one of these
    at HOST[:PORT] KEY         where the user has said, with --at, that other hosts reach this node

The file is append-only, so an interrupted command can't damage it, and lines that don't parse are ignored. The key
comes last because of a full disk: a truncated key invalidates its line, whereas a truncated name would be another name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final

from privhelper.bounds import Address, Network
from wesher.common.host.files import read_text
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile

OWNER_KEY_IN_HOME: Final = ".ssh/wesher.d/owner"
"""Desktop keyrings offer every key pair in ~/.ssh itself through their ssh agent, unasked. Any server that the owner
visited with `ssh -A` could then sign."""

_KEY: Final = "[A-Za-z0-9+/]{43}="
_LINE: Final = re.compile(
    rf"(?:signed (?P<name>[!-~]+)(?: (?P<address>[0-9a-f.:/]+))?|revoked|replacing (?P<old>{_KEY})) (?P<key>{_KEY})"
)


@dataclass(frozen=True, slots=True)
class OwnerRecord:
    """The decisions that the record has about one mesh. Public keys are in base64."""

    names: dict[str, str] = field(default_factory=dict)  # by public key, including the revoked ones
    revoked: set[str] = field(default_factory=set)
    keys: dict[Address, str] = field(default_factory=dict)  # by address, likewise
    ranges: dict[str, Network] = field(default_factory=dict)  # by the key of a token, including the revoked ones
    replacements: list[tuple[str, str]] = field(default_factory=list)  # an old key and a new one
    revoked_guests: set[str] = field(default_factory=set)
    unconfirmed: dict[tuple[str, str], str] = field(default_factory=dict)  # the guest's name, by hub and key
    confirmed: set[tuple[str, str]] = field(default_factory=set)  # a hub and a key
    contacts: dict[str, str] = field(default_factory=dict)  # the last value of --at, by the node's key

    def find_contact(self, key: str) -> str:
        """Return the last value of --at for the node with this key, even from before a rename, or else ""."""
        related_keys = self.find_related_keys(key)
        contacts = [contact for holder, contact in self.contacts.items() if holder in related_keys]
        return contacts[-1] if contacts else ""

    def find_related_keys(self, key: str) -> set[str]:
        """Return all keys that the node with this `key` has been given, including this one.

        A node gets a new key for a new name or address, so this follows the chain of `replacements` both ways.
        """
        related_keys = {key}
        while True:
            known_count = len(related_keys)
            for pair in self.replacements:
                if related_keys.intersection(pair):
                    related_keys.update(pair)
            if len(related_keys) == known_count:
                return related_keys

    def add(self, line: str) -> None:
        """Take note of the decision on one line of the file, or ignore the line if it doesn't parse."""
        if guest := re.fullmatch(f"revoked-guest ({_KEY})", line):
            self.revoked_guests.add(guest[1])
            return
        if request := re.fullmatch(f"unconfirmed ([!-~]+) ([!-~]+) ({_KEY})", line):
            self.unconfirmed[request[1], request[3]] = request[2]
            return
        if answer := re.fullmatch(f"confirmed ([!-~]+) ({_KEY})", line):
            self.unconfirmed.pop((answer[1], answer[2]), None)
            self.confirmed.add((answer[1], answer[2]))
            return
        if contact := re.fullmatch(f"at ([!-~]+) ({_KEY})", line):
            self.contacts[contact[2]] = contact[1]
            return

        # The other three kinds of line share one pattern.
        fields = _LINE.fullmatch(line)
        if fields is None:
            return
        if fields["old"]:  # replacing OLD KEY
            self.replacements.append((fields["old"], fields["key"]))
        elif fields["name"]:  # signed NAME ADDRESS KEY
            self._add_signed(fields["name"], fields["address"] or "", fields["key"])
        else:  # revoked KEY
            self.revoked.add(fields["key"])

    def _add_signed(self, name: str, address: str, key: str) -> None:
        """Take note of a signed node and its `address`, or of a signed token and its range of addresses.

        If the address is missing or invalid, the name is still noted for the key.
        """
        self.names.setdefault(key, name)
        with suppress(ValueError):
            if "/" in address:
                self.ranges[key] = ip_network(address)
            else:
                self.keys[ip_address(address)] = key


def parse_record(text: str, net: Network) -> OwnerRecord:
    """Return the decisions in `text` that are about the mesh `net`."""
    record = OwnerRecord()
    is_relevant = False
    for line in text.splitlines():
        if line.startswith("net "):
            is_relevant = line == f"net {net}"
        elif is_relevant:
            record.add(line)
    return record


def read_record(key_path: str, net: Network) -> OwnerRecord:
    """Return the record next to a key, which is empty if there is none. Raises OSError, or CommandError if it has a
    later format."""
    path = f"{key_path}.signed"
    text = read_text(path)
    try:
        StoredFile.OWNER_RECORD.check_text(path, text)
    except LaterFormat as error:
        raise CommandError(str(error)) from None
    return parse_record(text, net)


def add_to_record(key_path: str, net: Network, lines: Iterable[str]) -> None:
    """Append `lines`, and wait until they are on disk. Raises OSError."""
    with open(os.open(f"{key_path}.signed", os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "r+b") as file:
        earlier = file.read()
        text = "".join(f"{line}\n" for line in (f"net {net}", *lines))
        if earlier and not earlier.endswith(b"\n"):  # if the disk was full, the last line may be incomplete
            text = "\n" + text

        file.write(text.encode("ascii"))
        file.flush()
        os.fsync(file.fileno())
