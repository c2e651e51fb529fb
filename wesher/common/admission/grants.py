"""Autoscaling tokens, with which machines admit themselves: `wesher-owner invite --for 'web-*'`.

Such a token holds an Ed25519 key, which an owner has signed for a prefix of names and a range of addresses
(signing/token_ranges.py). A new node signs its own certificate with that key, and then forgets it. The members store
only the owner's statement, so nodes can come and go without a trace, and revoking the token's key removes all of them
at once.

A name belongs either to the owner or to tokens. Otherwise a stolen token could stand in for an approved node wherever
that node's certificate isn't known, which includes every helper.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass, field
from typing import Final

from nacl.bindings import crypto_sign, crypto_sign_seed_keypair

from privhelper.bounds import Network
from wesher.common.config.options import parse_name_pattern
from wesher.common.host.clock import EPOCH_2020, seconds_since_2020
from wesher.common.host.deadlines import parse_deadline
from wesher.common.output.messages import CommandError
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wire.limits import SIGNATURE_SIZE
from wesher.common.wire.timestamps import MIN_VALID_TIME_S
from wesher.warden.addressing import MAX_NAME
from wesher.warden.owner import revocation_statement, token_statement, wrap_statement

SEED_SIZE: Final = 32
MAX_EXPIRY: Final = 2**32 - 1  # in 2156

_PREFIX: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NAME - 1}}}")


@dataclass(frozen=True, slots=True)
class Grant:
    """The secret part of a token: the `seed` of its key, and the owner's `signature` of that key for `prefix` and
    `addresses`, until `expires_at` as in `Token`."""

    prefix: str
    addresses: Network
    seed: bytes = field(repr=False)
    signature: bytes
    expires_at: int = 0

    @classmethod
    def make_unsigned(cls, prefix: str, addresses: Network, expires_at: int) -> Grant:
        """Return a grant with a new random key, and zeros in place of the owner's signature."""
        return cls(prefix, addresses, secrets.token_bytes(SEED_SIZE), bytes(SIGNATURE_SIZE), expires_at)

    @property
    def public_key(self) -> bytes:
        return crypto_sign_seed_keypair(self.seed)[0]

    @property
    def signed(self) -> SignedStatement:
        """The owner's statement."""
        statement = token_statement(self.public_key, self.prefix, self.addresses, self.expires_at)
        return SignedStatement(statement, self.signature)

    @property
    def revocation(self) -> bytes:
        """The statement that an owner has to sign to revoke this token."""
        return revocation_statement(self.public_key)

    def sign(self, net: Network, statement: bytes) -> SignedStatement:
        """Sign with the token's key, in the format that `ssh-keygen -Y sign` gives an owner's signatures."""
        _, private_key = crypto_sign_seed_keypair(self.seed)
        return SignedStatement(statement, crypto_sign(wrap_statement(net, statement), private_key)[:SIGNATURE_SIZE])


def parse_pattern(text: str) -> str:
    """Return the prefix in a pattern such as `web-*`. Raises ValueError if `text` has any other form."""
    if not parse_name_pattern(text).endswith("*") or not _PREFIX.fullmatch(text[:-1]):
        raise ValueError(f"{text!r} is not the start of a host name followed by *; write it like 'web-*', in quotes")
    return text[:-1]


def covers(prefix: str, name: str) -> bool:
    """Return whether a token for `prefix` could take `name`. The hosts file ignores case, so this does too. It also
    lists `db1` as `db1.SUFFIX`, and any node may have any suffix, now or later."""
    prefix = prefix.lower()
    name = name.lower()
    first_label, _, _ = prefix.partition(".")
    return name.startswith(prefix) or name == first_label


def parse_expiry(text: str) -> int:
    """Return the time that a value of --expires stands for, in seconds since 2020.

    Raises ValueError if it is invalid or out of range, and CommandError if this host's clock is not set."""
    now = seconds_since_2020()
    if now < MIN_VALID_TIME_S:
        raise CommandError("this host's clock is not set, so the token would have expired already; set the clock")
    expires_at = parse_deadline(text, EPOCH_2020 + now) - EPOCH_2020
    if expires_at > MAX_EXPIRY:
        raise ValueError(f"'{text}' is out of range; leave it out for no expiry")
    return expires_at
