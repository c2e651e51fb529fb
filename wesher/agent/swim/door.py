"""The door, which in a mesh with an owner stands between the cluster key's encryption and gossip.

A member's message comes in an envelope (wire/envelope.py) that proves who sent it. Everybody else who has the cluster
key is a stranger, be it a node that waits for approval or one that has been revoked, and changes nothing that this node
acts on:

    a stranger sends                   and gets
    a ping                             an ack, at the address that the ping came from
    an address request                 the report (wire/view_query.py)
    a request for approval             the door's answer, and an entry in the waiting list (waiting_list.py)
    anything else on a stream          the door's answer (wire/knock.py), which says who this node is and who is revoked
    anything else in a datagram        nothing, though this node may knock at that address in turn (node.py)

While `--unsigned` is set, a message without an envelope counts as a member's, as it does in a mesh without an owner.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from wesher.agent.swim.waiting_list import WaitingList
from wesher.common.wire import envelope as envelopes
from wesher.common.wire.envelope import Envelope, GossipKey
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import Chain, ExtensionMessage, RevocationDigests, SignedStatement
from wesher.common.wire.knock import ApprovalRequest, DoorAnswer, Knock, encode_knock, encode_request, read_knock
from wesher.common.wire.messages import MessageType

MAX_CHECKS_PER_S: Final = 100
"""How many unknown certificates in datagrams are checked per second. Forging one costs a stranger nothing, while
checking them all would keep a CPU core busy."""

_OWN_TYPES: Final = (MessageType.ENVELOPE, MessageType.KNOCK, MessageType.KNOCK_WITH_DIGESTS, MessageType.DOOR_ANSWER)


class Authority(Protocol):
    """What the door needs to know about the owners' decisions. mesh/keys/ownership.py implements and explains it."""

    @property
    def public_key(self) -> bytes: ...
    @property
    def chain(self) -> Chain: ...
    @property
    def approval_request(self) -> ApprovalRequest | None: ...
    @property
    def admits_unsigned(self) -> bool: ...
    @property
    def digest(self) -> bytes: ...
    @property
    def revocation_digests(self) -> RevocationDigests | None: ...
    def authenticate(self, chain: Chain) -> bytes | None: ...
    def is_verified(self, chain: Chain) -> bool: ...
    def has_statement(self, signed: SignedStatement) -> bool: ...
    def find_gossip_key(self, name: str, meta: bytes) -> bytes | None: ...
    def list_for_knock(self, knock: Knock | None) -> Sequence[SignedStatement]: ...
    def list_missing(self, answer: Sequence[ExtensionMessage]) -> Sequence[SignedStatement]: ...
    def list_for_request(self, *, with_revocations: bool) -> Sequence[ExtensionMessage]: ...
    def list_for_answer(
        self, approval_digest: bytes | None, revocation_digests: RevocationDigests | None
    ) -> Sequence[ExtensionMessage]: ...


class Letter(NamedTuple):
    """A message that gossip may act on. The other fields describe its envelope, and are empty if it had none."""

    message: bytes
    chain: Chain = ()
    gossip_key: bytes | None = None
    nonce: bytes = b""


class Door:
    """Seals and opens this node's envelopes with `key`, and answers strangers. `nonce` returns 12 random bytes."""

    def __init__(self, authority: Authority, key: GossipKey, nonce: Callable[[], bytes]) -> None:
        self.authority = authority
        self.waiting = WaitingList()
        self._key = key
        self._nonce = nonce
        self._checks_second = 0
        self._checks = 0

    # --- sending

    @property
    def overhead(self) -> int:
        """The bytes that an envelope from this node adds to its message."""
        return envelopes.measure_overhead(self.authority.chain)

    def find_gossip_key(self, name: str, meta: bytes) -> bytes | None:
        """Return the key to seal a node's messages for, or None unless it and this node have valid certificates."""
        return self.authority.find_gossip_key(name, meta) if self.authority.chain else None

    def seal(self, message: bytes, gossip_key: bytes, request_nonce: bytes = b"") -> Envelope:
        """Return `message` in an envelope for the holder of `gossip_key`. An answer names its `request_nonce`."""
        nonce = self._nonce() + self._nonce()
        return self._key.seal(message, self.authority.chain, gossip_key, nonce, request_nonce)

    def knock(self) -> bytes:
        """Return the message that asks another node's door for its answer. It also asks for an owner's approval if this
        node has a request for one."""
        request = self.authority.approval_request
        if request is not None:
            return encode_request(request)
        return encode_knock(self.authority.public_key, self.authority.revocation_digests)

    def answer(self, request: bytes) -> bytes:
        """Return the answer to a stranger's `request`. If that is a knock, it includes the stranger's certificate."""
        statements = self.authority.list_for_knock(read_knock(request))
        return bytes(DoorAnswer(self.authority.chain, tuple(statements)))

    # --- receiving

    def admit_datagram(self, plain: bytes, now: float) -> Letter | None:
        """Return a member's message, or None for a stranger's. A stream proves its source address and has a rate limit,
        but a datagram doesn't, so only MAX_CHECKS_PER_S datagrams per second may cost a signature check."""
        return self._admit(plain, b"", lambda: self._take_check(now))

    def admit_request(self, plain: bytes) -> Letter | None:
        """Return a member's request on a stream, or None for a stranger's."""
        return self._admit(plain, b"")

    def admit_answer(self, plain: bytes, asked: bytes | None, request_nonce: bytes) -> Letter | None:
        """Return the answer to a request that was sealed for the gossip key `asked`, or that had no envelope if that is
        None. Return None if the answer comes from anybody else, or belongs to another request."""
        letter = self._admit(plain, request_nonce)
        if letter is None or letter.gossip_key != asked:
            return None
        return letter

    def is_news(self, letter: Letter) -> bool:
        """Return whether the letter shows an owner's statement that this node doesn't have yet. It must be kept, or a
        node could gossip without anybody knowing which key to revoke."""
        return bool(letter.chain) and not self.authority.has_statement(letter.chain[-1])

    def _admit(self, plain: bytes, request_nonce: bytes, may_check: Callable[[], bool] = lambda: True) -> Letter | None:
        """Return the message in the decrypted bytes `plain` if it counts as a member's, or else None.

        `request_nonce` is the nonce of the request that the message must answer, or empty if it isn't an answer. An
        unknown certificate costs a signature check, and is refused unchecked if `may_check` returns False."""
        authority = self.authority
        if not plain or plain[0] not in _OWN_TYPES:  # an ordinary memberlist message
            return Letter(plain) if authority.admits_unsigned else None
        if not authority.chain:
            return None  # without a certificate, this node couldn't answer

        try:
            envelope = Envelope.from_bytes(plain)
            chain = envelope.chain
            if not authority.is_verified(chain) and not may_check():
                return None  # the certificate is unknown, and no signature check can be spared for it
            sender_key = authority.authenticate(chain)
            if sender_key is None:
                return None
            message = self._key.open(envelope, sender_key, request_nonce)
            return Letter(message, chain, sender_key, envelope.nonce)
        except WireError:
            return None

    def _take_check(self, now: float) -> bool:
        """Count a signature check, and return whether it is within this second's limit."""
        if int(now) != self._checks_second:
            self._checks_second = int(now)
            self._checks = 0
        self._checks += 1
        return self._checks <= MAX_CHECKS_PER_S
