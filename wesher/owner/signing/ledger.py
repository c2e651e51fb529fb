"""Decide what an owner may sign, given what has been signed so far.

An owner approves a node by signing its name, keys and address. They can also sign a token, with which any machine whose
name starts with the token's prefix can approve itself.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Container, Iterable
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Address, Network
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.grants import covers
from wesher.common.admission.statements import Statements, Token
from wesher.common.output.messages import CommandError
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.signing.token_ranges import choose_range, is_inside
from wesher.warden.addressing import MAX_ATTEMPT, derive, is_edge
from wesher.warden.owner import is_signed

_KEY_OR_TOKEN: Final = re.compile(r".{43}=|.*\*")


class KeyInUse(CommandError):
    """The node `name` was about to be approved with a key that is already signed for another node, the `holder`."""

    def __init__(self, name: str, holder: Name) -> None:
        super().__init__(
            f"{name} has the key of {holder}, so nothing was signed; it is that node, a copy of its disk, or an "
            "impostor"
        )


@dataclass(frozen=True, slots=True)
class Ledger:
    """Everything that is known to have been signed for the mesh `net`.

    The `statements` come from the nodes, and the caller has verified them. The `record` is the one that the owner
    `signer` keeps on this computer, of what they have signed and revoked. Its `names` map each signed key to a node's
    name or a token's pattern, its `keys` map each signed address to a key, and its `ranges` map each token's key to the
    addresses that the token may use. A key of type `str` is in base64.
    """

    net: Network
    signer: bytes
    statements: Statements
    record: OwnerRecord

    def has_signed(self, signed: SignedStatement) -> bool:
        """Return whether the signature is the `signer`'s, and not another owner's."""
        return is_signed((self.signer,), self.net, signed.statement, signed.signature)

    def list_names(self) -> list[tuple[str, str]]:
        """Return a pair (key, name) for each key that is known to have been signed, even if it was revoked since.

        A token's name is its pattern, such as `web-*`.
        """
        pairs = list(self.record.names.items())
        for certificate in self.statements.certificates:
            pairs.append((encode_key(certificate.public_key), certificate.name))
        for token in self.statements.tokens:
            pairs.append((encode_key(token.public_key), f"{token.prefix}*"))
        return list(dict.fromkeys(pairs))

    def find_keys(self, name: str) -> set[str]:
        """Return the keys that were signed for a name or a token's pattern, ignoring case."""
        return {key for key, signed_name in self.list_names() if signed_name.lower() == name.lower()}

    def find_revoked(self) -> set[str]:
        """Return the keys that are revoked, according to the nodes or to this computer's record.

        A revocation in the record may never have reached the nodes, so it doesn't count while they still have that
        key's approval.
        """
        approved_in_mesh = {encode_key(approval.public_key) for approval in self.statements.approvals.values()}
        revoked_in_mesh = set(map(encode_key, self.statements.revoked))
        return (self.record.revoked - approved_in_mesh) | revoked_in_mesh

    def list_taken_addresses(self, name: str) -> dict[Address, str]:
        """Return the addresses that the node `name` can't get, because they are approved for another node. Each maps to
        that node's name."""
        revoked = self.find_revoked()
        holders: dict[Address, str] = {}
        for address, key in self.record.keys.items():
            if key not in revoked:
                holders[address] = self.record.names[key]
        for certificate in self.statements.certificates:
            holders[certificate.address] = certificate.name
        return {address: holder for address, holder in holders.items() if holder.lower() != name.lower()}

    def list_tokens(self) -> list[Token]:
        """Return the tokens that the nodes report, and then those in the record, in case the nodes hide one.

        A token may appear twice, and may be revoked. One whose addresses lie outside `net` is left out.
        """
        tokens = list(self.statements.tokens)
        for key, addresses in self.record.ranges.items():
            prefix = self.record.names[key].removesuffix("*")
            tokens.append(Token(base64.b64decode(key), prefix, addresses))
        return [token for token in tokens if is_inside(token.addresses, self.net)]

    def check_name(self, name: str) -> None:
        """Check that a node may be approved under this name.

        Raises CommandError if the name looks like a key or a token's pattern, or if an unrevoked token covers it.
        """
        if _KEY_OR_TOKEN.fullmatch(name):
            raise CommandError(f"`revoke` would mistake the name {Name(name)} for a key or a token; rename the node")

        revoked = self.find_revoked()
        for key, pattern in self.list_names():
            if key in revoked or not pattern.endswith("*"):
                continue
            prefix = pattern.removesuffix("*")
            if covers(prefix, name):
                raise CommandError(
                    f"whoever has the token for {Name(prefix)}* could impersonate {Name(name)}; join with that "
                    "token instead, revoke it, or rename the node"
                )

    def check_keys(self, name: str, public_key: bytes, gossip_key: bytes) -> None:
        """Check that a node may be approved under this name with these keys.

        Raises CommandError if `public_key` is revoked, if `check_name` fails, or if the signer has approved that key
        with another `gossip_key`. Raises KeyInUse if it is signed for another name.
        """
        key = encode_key(public_key)
        if public_key in self.statements.revoked or key in self.record.revoked:
            raise CommandError(
                f"the key of {Name(name)} was revoked permanently; run `sudo wesher status` on that node to see "
                "how to get a new one"
            )
        self.check_name(name)

        # Refuse a second name for this key, because a node with two names would survive the revocation of one.
        names_of_key = {signed_name for signed_key, signed_name in self.list_names() if signed_key == key}
        other_name = min(names_of_key - {name}, default=None)  # the error names just one, the first in the alphabet
        if other_name:
            raise KeyInUse(name, Name(other_name))

        # A node derives its gossip key from its WireGuard key, so it has only one. An attacker could present the node's
        # WireGuard key with a gossip key of their own. If we signed that pair, they could gossip in the node's name.
        for certificate in self.statements.certificates:
            has_other_gossip_key = certificate.public_key == public_key and certificate.gossip_key != gossip_key
            signed_certificate = certificate.chain[0]  # the rest of the chain is its token, if it has one
            if has_other_gossip_key and self.has_signed(signed_certificate):
                raise CommandError(
                    f"the second half of this KEY does not belong to {Name(name)}; take it from the node itself"
                )

    def choose_token_range(self, prefix: str, wanted: Network | None, used: Iterable[Network]) -> Network:
        """Return the range of overlay addresses for the nodes of a new token. `wanted` is the range that the user has
        asked for, if any. If possible, the range is clear of the `used` networks and of all signed addresses.

        Raises CommandError if the prefix covers the name of an approved node, or if `choose_range` finds no range.
        """
        revoked_keys = self.find_revoked()
        approved_names = {name for key, name in self.list_names() if key not in revoked_keys and not name.endswith("*")}
        covered_names = sorted(Name(name) for name in approved_names if covers(prefix, name))
        if covered_names:
            raise CommandError(
                f"a token for {prefix}* could impersonate {abbreviate_list(covered_names)}, which an owner has "
                "approved; choose a prefix that no approved node has"
            )

        valid_tokens = []
        revoked_tokens = []
        for token in self.list_tokens():
            if encode_key(token.public_key) in revoked_keys:
                revoked_tokens.append(token)
            else:
                valid_tokens.append(token)

        signed_addresses = set(self.record.keys)
        signed_addresses.update(certificate.address for certificate in self.statements.certificates)
        used_networks = set(used)
        used_networks.update(map(ip_network, signed_addresses))
        return choose_range(self.net, prefix, wanted, valid_tokens, revoked_tokens, used_networks)


def find_free_address(net: Network, name: str, taken: Container[Address]) -> Address | None:
    """Return the first usable address that `name` hashes to and that isn't `taken`, or None if there is none."""
    for attempt in range(MAX_ATTEMPT + 1):
        address = derive(net, name.encode(), attempt)
        if address not in taken and not is_edge(net, address):
            return address
    return None
