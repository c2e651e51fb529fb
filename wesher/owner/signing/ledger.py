"""What an owner may sign, given what has been signed so far."""

from __future__ import annotations

import base64
import re
from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network, derive, is_edge
from privhelper.owner import is_signed
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.grants import covers
from wesher.common.admission.statements import Statements, Token
from wesher.common.output.messages import CommandError
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.signing.token_ranges import choose_range, is_inside

_KEY_OR_TOKEN: Final = re.compile(r".{43}=|.*\*")


class KeyInUse(CommandError):
    """The key of the node `name` is signed for the node `holder`."""

    def __init__(self, name: str, holder: Name) -> None:
        super().__init__(
            f"{name} has the key of {holder}, so nothing was signed; it is that node, a copy of its disk, or an "
            "impostor"
        )


@dataclass(frozen=True, slots=True)
class Ledger:
    """The caller has verified the `statements`. The `record` is that of the owner `signer`. Keys are in base64, unless
    they are bytes."""

    net: Network
    signer: bytes
    statements: Statements
    record: OwnerRecord

    def has_signed(self, signed: SignedStatement) -> bool:
        return is_signed((self.signer,), self.net, signed.statement, signed.signature)

    def list_names(self) -> list[tuple[str, str]]:
        """Return each key that is known to have been signed, with its name or its token's pattern. Some are revoked."""
        certified = ((encode_key(one.public_key), one.name) for one in self.statements.certificates)
        tokens = ((encode_key(one.public_key), f"{one.prefix}*") for one in self.statements.tokens)
        return [*dict.fromkeys((*self.record.names.items(), *certified, *tokens))]

    def find_keys(self, name: str) -> set[str]:
        """Return the keys of a name or a token's pattern, in any case."""
        return {key for key, signed in self.list_names() if signed.lower() == name.lower()}

    def find_revoked(self) -> set[str]:
        """A revocation in the record may never have reached the mesh, so it doesn't count while the mesh has the
        approval."""
        approved = {encode_key(one.public_key) for one in self.statements.approvals.values()}
        return {*(self.record.revoked - approved), *map(encode_key, self.statements.revoked)}

    def list_taken_addresses(self, name: str) -> dict[Address, str]:
        """Return the addresses that are approved for other names, with those names."""
        record, revoked = self.record, self.find_revoked()
        taken = {address: record.names[key] for address, key in record.keys.items() if key not in revoked}
        taken |= {one.address: one.name for one in self.statements.certificates}
        return {address: holder for address, holder in taken.items() if holder.lower() != name.lower()}

    def list_tokens(self) -> list[Token]:
        """Return the mesh's tokens and those in the record, which no node can hide, and which may be revoked."""
        recorded = [
            Token(base64.b64decode(key), self.record.names[key].removesuffix("*"), addresses)
            for key, addresses in self.record.ranges.items()
        ]
        return [one for one in (*self.statements.tokens, *recorded) if is_inside(one.addresses, self.net)]

    def check_name(self, name: str) -> None:
        """Raise CommandError if no node may be approved under this name."""
        if _KEY_OR_TOKEN.fullmatch(name):
            raise CommandError(f"`revoke` would mistake the name {Name(name)} for a key or a token; rename the node")
        revoked = self.find_revoked()
        for key, pattern in self.list_names():
            if key not in revoked and pattern.endswith("*") and covers(pattern[:-1], name):
                raise CommandError(
                    f"whoever has the token for {Name(pattern[:-1])}* could impersonate {Name(name)}; join with that "
                    "token instead, revoke it, or rename the node"
                )

    def check_keys(self, name: str, public_key: bytes, gossip_key: bytes) -> None:
        """Like `check_name`, and also raise CommandError for a key that is revoked, or KeyInUse for one that is signed
        for another name. A node with two names would survive the revocation of one."""
        key = encode_key(public_key)
        if public_key in self.statements.revoked or key in self.record.revoked:
            raise CommandError(
                f"the key of {Name(name)} was revoked permanently; run `sudo wesher status` on that node to see "
                "how to get a new one"
            )
        self.check_name(name)
        if other := min({holder for signed, holder in self.list_names() if signed == key} - {name}, default=None):
            raise KeyInUse(name, Name(other))
        # One key follows from the other. A second gossip key would let its holder gossip in this node's name.
        same = (one for one in self.statements.certificates if one.public_key == public_key)
        if any(one.gossip_key != gossip_key and self.has_signed(one.chain[0]) for one in same):
            raise CommandError(
                f"the second half of this KEY does not belong to {Name(name)}; take it from the node itself"
            )

    def choose_token_range(self, prefix: str, wanted: Network | None, used: Iterable[Network]) -> Network:
        """Return the range for a new token, clear of the `used` networks if possible. Raises CommandError if there
        must be no such token."""
        revoked = self.find_revoked()
        approved = {name for key, name in self.list_names() if key not in revoked and not name.endswith("*")}
        if covered := sorted(Name(name) for name in approved if covers(prefix, name)):
            raise CommandError(
                f"a token for {prefix}* could impersonate {abbreviate_list(covered)}, which an owner has approved; "
                "choose a prefix that no approved node has"
            )
        valid = [one for one in self.list_tokens() if encode_key(one.public_key) not in revoked]
        former = [one for one in self.list_tokens() if encode_key(one.public_key) in revoked]
        addresses: Collection[Address] = {*self.record.keys, *(one.address for one in self.statements.certificates)}
        return choose_range(self.net, prefix, wanted, valid, former, {*used, *map(ip_network, addresses)})


def find_free_address(net: Network, name: str, taken: Container[Address]) -> Address | None:
    addresses = (derive(net, name.encode(), attempt) for attempt in range(MAX_ATTEMPT + 1))
    return next((one for one in addresses if one not in taken and not is_edge(net, one)), None)
