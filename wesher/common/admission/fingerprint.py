"""The fingerprint by which an owner approves a node, such as 3f9a-07c1-b2e4-55d0-9a6b-e1c8.

It is made of the SHA-256 of the bytes that the owner signs, so that wesher-owner can check it whichever node has passed
the keys on:

    the first five groups    80 bits over the certificate without its address: the name, and both keys
    the sixth group          16 bits over the whole certificate

Leaving out the sixth group lets the owner approve the node at another address than the one that it has printed.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

from privhelper.bounds import Address
from wesher.common.output.messages import CommandError
from wesher.warden.owner import certificate_statement

_KEY_DIGITS: Final = 20
_ADDRESS_DIGITS: Final = 4


def make_fingerprint(name: str, public_key: bytes, gossip_key: bytes, address: Address) -> str:
    statement = certificate_statement(name, public_key, gossip_key, address)
    key_digits = sha256(statement.removesuffix(address.packed)).hexdigest()[:_KEY_DIGITS]
    address_digits = sha256(statement).hexdigest()[:_ADDRESS_DIGITS]
    return _group(key_digits + address_digits)


def read_fingerprint(text: str) -> str | None:
    """Return a fingerprint as `make_fingerprint` spells it, or None if `text` isn't one. Case and dashes don't matter,
    because people read these out and retype them."""
    digits = text.replace("-", "").lower()
    is_complete = len(digits) in (_KEY_DIGITS, _KEY_DIGITS + _ADDRESS_DIGITS)
    if not is_complete or not re.fullmatch("[0-9a-f]+", digits):
        return None
    return _group(digits)


def matches_fingerprint(fingerprint: str, name: str, public_key: bytes, gossip_key: bytes, address: Address) -> bool:
    """Return whether `fingerprint`, as `read_fingerprint` returns it, is this node's. Raises CommandError if only the
    address is wrong."""
    actual = make_fingerprint(name, public_key, gossip_key, address)
    if drop_address(actual) != drop_address(fingerprint):
        return False
    if not actual.startswith(fingerprint):
        raise CommandError(
            f"the last group of this fingerprint does not match the address {address}; check it, and pass the ADDRESS "
            f"if {name} has printed one"
        )
    return True


def drop_address(fingerprint: str) -> str:
    """Return the fingerprint without its sixth group, which is the only one that depends on the address."""
    return _group(fingerprint.replace("-", "")[:_KEY_DIGITS])


def _group(digits: str) -> str:
    """Return the digits in groups of four, joined by dashes."""
    return "-".join(re.findall("....", digits))
