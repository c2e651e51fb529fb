"""Look at a mesh from the outside, before joining it.

Each contact is sent a view query (wesher/common/wire/view_query.py), which changes nothing in the mesh. The answer
shows whether the cluster key is still valid, who the members are, and whether one of them already has our name. In a
mesh with an owner, a contact shows only its own certificate (wesher/agent/swim/door.py), and wesher-owner checks the
name.

A member may advertise an address that we can't reach, such as a private one in its cloud, or its overlay address if it
is behind NAT. We therefore join only through the addresses at which contacts have actually answered.

Such an address is usually silent, so we stop dialling it once another answer has made it needless (`_Survey`). A
contact that has accepted the connection is always heard out.

The answers may come from an attacker, so they are parsed in an unprivileged process.
"""

from __future__ import annotations

import errno
import secrets
import select
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from ipaddress import ip_address
from math import inf
from typing import Final, Generic, TypeVar

from privhelper.bounds import Address
from wesher.admin.control.command_answers import ClusterKey, ContactAnswer
from wesher.admin.diagnosis.probes import OtherClusterKey, exchange
from wesher.admin.diagnosis.unprivileged import call_unprivileged
from wesher.common.admission.statements import read_chain
from wesher.common.config.options import Contact
from wesher.common.host.clock import seconds_since_2020
from wesher.common.host.users import Credentials
from wesher.common.metadata.node import decode_or_none, is_hidden, read_public_key
from wesher.common.parsing.fields import Base64, GossipAddress
from wesher.common.state.cluster_keys import ClusterKeys, merge_record
from wesher.common.wire.endpoint import Endpoint, is_private, make_endpoint
from wesher.common.wire.extensions import KeyRecord, TunnelRequest
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import DoorAnswer
from wesher.common.wire.messages import Ack, ErrorReply, NodeState, Ping, PushPull
from wesher.common.wire.view_query import decode_user_state, make_view_query, read_reports
from wesher.common.wording.text import Name
from wesher.warden.owner import revocation_statement

OTHER_KEY: Final = 0
"""The failure of a contact that uses a different cluster key."""

NOT_WESHER: Final = errno.EPROTO
"""The failure of a contact that accepts a connection, but doesn't answer as a node would."""

UNRESOLVED: Final = errno.ENONET
"""The failure of a contact whose name doesn't resolve. `connect` itself never fails with this number."""

_TIMEOUT_S: Final = 4.0  # per exchange; TCP resends a twice-lost packet after three seconds

_GRACE_S: Final = 0.25
"""How long a needless contact is still dialled. If it works, it may be the better address, or a second way in."""

_DIAL_POLL_INTERVAL_S: Final = 0.05

_MAX_MEMBERS: Final = 100  # in the result

_MAX_ASKED: Final = 3  # members to probe at their advertised address

_T_co = TypeVar("_T_co", bound=Ack | PushPull | DoorAnswer, covariant=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshView:
    """The mesh as seen by the first contact that answers.

    failures       an errno, or one of the constants above, for each contact that was waited for and didn't answer
    answered       where contacts did answer
    cluster_key    the key now in use, with its epoch and grace; None if no contact answered
    contacts       the other members that answered, each with the first address at which it did
    claims         the result of `hash_claim` for some of the live members
    namesake       another host that answers to our name, ignoring case
    unreached      set if the mesh is in another private network, where we reach a contact but no member at its
                   advertised address: one of those members
    revocations    the unchecked signatures with which contacts say that the token's key is revoked
    """

    failures: tuple[int, ...]
    answered: tuple[GossipAddress, ...] = ()
    cluster_key: ClusterKey | None = field(default=None, repr=False)
    epoch: int = 0
    grace: int = 0
    contacts: tuple[ContactAnswer, ...] = ()
    claims: tuple[Base64, ...] = ()
    namesake: ContactAnswer | None = None
    unreached: ContactAnswer | None = None
    revocations: tuple[Base64, ...] = ()


def hash_claim(name: str, metadata: bytes | None) -> bytes | None:
    """Return a digest of a node's name and of when it claimed its overlay address, or None if it has no claim. That
    time is in its state file, so it survives restarts and moves, but not a rebuild or a change of mesh."""
    meta = decode_or_none(metadata)
    if meta is None or meta.claim is None:
        return None
    return sha256(f"{name!a} {meta.claim.claim_time}".encode()).digest()


def view_mesh(
    agent: Credentials,
    contacts: Sequence[Contact],
    key: bytes,
    own_name: str,
    own_public_key: bytes,
    token_key: bytes = b"",
    member_names: Mapping[str, str] | None = None,
) -> MeshView:
    """Query all `contacts`, whose ports must not be 0, as the user `agent`. Raises OSError or ValueError.

    `own_name` is the name we would have in the mesh. If our daemon is already running, it may be among the contacts,
    and `own_public_key` identifies it. `token_key` is the public key of a token that is to admit us. `member_names`
    says whom to expect at the contacts' hosts, as far as that is known.
    """
    return call_unprivileged(
        agent, MeshView, _query_mesh, contacts, key, own_name, own_public_key, token_key, member_names
    )


@dataclass(frozen=True, slots=True)
class _Answer(Generic[_T_co]):
    """The `message` with which a contact has answered at `endpoint`."""

    endpoint: Endpoint
    message: _T_co


@dataclass(frozen=True, slots=True)
class _Failure:
    """Why a contact hasn't answered. `error_number` is as in `MeshView.failures`."""

    error_number: int


@dataclass(eq=False)
class _Survey:
    """Sends a view query to all `contacts` at once."""

    contacts: Sequence[Contact]
    keyring: Keyring
    own_public_key: bytes
    member_names: Mapping[str, str]
    needs_every_member: bool  # any one of them may be alone in knowing that our token is revoked
    _dial_until: dict[Contact, float] = field(default_factory=dict)

    def run(self) -> list[_Answer[PushPull | DoorAnswer] | _Failure]:
        """Return the results in the order of the contacts, without those that became needless."""
        with ThreadPoolExecutor(len(self.contacts)) as pool:
            results = pool.map(self._query, self.contacts)
            return [result for result in results if result != _Failure(errno.ECANCELED)]

    def _query(self, contact: Contact) -> _Answer[PushPull | DoorAnswer] | _Failure:
        def is_wanted() -> bool:
            return time.monotonic() < self._dial_until.get(contact, inf)

        result: _Answer[PushPull | DoorAnswer] | _Failure
        result = _ask(contact, make_view_query(None), (PushPull, DoorAnswer), self.keyring, is_wanted)
        if isinstance(result, _Answer):
            self._stop_needless_dialling(contact, result)
        return result

    def _stop_needless_dialling(self, contact: Contact, answer: _Answer[PushPull | DoorAnswer]) -> None:
        """Leave only `_GRACE_S` to the contacts that this answer makes needless: the same member's other addresses,
        and, unless we need every member's answer, all private addresses once a public one has answered."""
        name = self._identify(answer)
        if not name:
            return

        can_skip_private = not self.needs_every_member and not is_private(answer.endpoint.ip)
        for other in self.contacts:
            is_same_member = other.host == contact.host or self.member_names.get(other.host) == name
            if is_same_member or (can_skip_private and is_private_address(other.host)):
                self._dial_until.setdefault(other, time.monotonic() + _GRACE_S)

    def _identify(self, answer: _Answer[PushPull | DoorAnswer]) -> str | None:
        """Return the name of the node that has answered, or None if it is our own or doesn't say."""
        message = answer.message
        if isinstance(message, DoorAnswer):
            return _identify_door(answer.endpoint.ip, message, self.own_public_key)
        if not message.nodes:
            return None
        sender = message.nodes[0]  # a member always lists itself first
        return None if read_public_key(sender.meta) == self.own_public_key else sender.name


def is_private_address(host: str) -> bool:
    try:
        return is_private(ip_address(host))
    except ValueError:
        return False


def _query_mesh(
    contacts: Sequence[Contact],
    key: bytes,
    own_name: str,
    own_public_key: bytes,
    token_key: bytes,
    member_names: Mapping[str, str] | None = None,
) -> MeshView:
    """Ask the `contacts`, and make a view of their answers. This is `view_mesh`'s work in the unprivileged child."""
    keyring = Keyring([key])
    now = seconds_since_2020()
    survey = _Survey(contacts, keyring, own_public_key, member_names or {}, needs_every_member=bool(token_key))
    results = survey.run()

    answers = [result for result in results if isinstance(result, _Answer)]
    view = MeshView(
        failures=tuple(result.error_number for result in results if isinstance(result, _Failure)),
        answered=tuple(answer.endpoint for answer in answers),
    )
    if not answers:
        return view

    member_lists = _select_answers(answers, PushPull)
    if not member_lists:  # a mesh with an owner sends outsiders a DoorAnswer instead of its members (swim/door.py)
        doors = _select_answers(answers, DoorAnswer)
        return replace(
            view,
            cluster_key=key,
            contacts=_list_doors(doors, own_public_key),
            revocations=_list_revocations(doors, token_key),
        )

    primary = _read_keys(member_lists[0].message, key, now).primary
    members = _Members(member_lists, keyring, own_public_key)
    return replace(
        view,
        cluster_key=primary.key,
        epoch=primary.epoch,
        grace=primary.grace,
        contacts=members.list_contacts(),
        claims=members.list_claims(),
        unreached=members.find_unreached(),
        namesake=members.find_namesake(own_name),
    )


def _select_answers(answers: Sequence[_Answer[PushPull | DoorAnswer]], kind: type[_T_co]) -> list[_Answer[_T_co]]:
    """Return the answers whose message is a `kind`."""
    return [_Answer(answer.endpoint, answer.message) for answer in answers if isinstance(answer.message, kind)]


def _read_keys(member_list: PushPull, key: bytes, now: int) -> ClusterKeys:
    """Return our cluster `key`, merged with the keys that came with a member list."""
    keys = ClusterKeys.from_key(key)
    for message in decode_user_state(member_list.user_state):
        if isinstance(message, KeyRecord):
            keys = merge_record(keys, message, now)
    return keys


class _Members:
    """The live members in the first of the `member_lists`, and what we can learn by probing them."""

    def __init__(self, member_lists: Sequence[_Answer[PushPull]], keyring: Keyring, own_public_key: bytes) -> None:
        self._keyring = keyring
        self._first_contact = member_lists[0].endpoint

        entries = member_lists[0].message.nodes
        self._live = {entry.name: entry for entry in entries if entry.state in (NodeState.ALIVE, NodeState.SUSPECT)}
        self._own_names = {name for name, entry in self._live.items() if read_public_key(entry.meta) == own_public_key}
        self._other_names = [name for name in self._live if name not in self._own_names]

        self._advertised = {name: make_endpoint(entry.addr, 0).ip for name, entry in self._live.items()}
        self._reached = self._name_contacts(member_lists)

    def _name_contacts(self, member_lists: Sequence[_Answer[PushPull]]) -> dict[str, Address]:
        """Return the first address at which each contact has answered, by the contact's name."""
        names = {ip: name for name, ip in self._advertised.items()}
        reached: dict[str, Address] = {}
        for answer in member_lists:
            ip = answer.endpoint.ip
            # A server that doesn't know its public address yet advertises another, but it always lists itself first.
            name = names.get(ip) or answer.message.nodes[0].name
            reached.setdefault(name, ip)
        return reached

    def list_contacts(self) -> tuple[ContactAnswer, ...]:
        """Return the other members that have answered."""
        return tuple(
            ContactAnswer(name=Name(name), addr=ip) for name, ip in self._reached.items() if name not in self._own_names
        )

    def list_claims(self) -> tuple[bytes, ...]:
        claims = [hash_claim(name, self._live[name].meta) for name in self._other_names[:_MAX_MEMBERS]]
        return tuple(claim for claim in claims if claim is not None)

    def find_unreached(self) -> ContactAnswer | None:
        """Return one of the members if the mesh is in another private network, where we reach a contact, but no member
        at its advertised address."""
        public_names = [name for name in self._other_names if not self._is_hidden(name)]
        if not is_private(self._first_contact.ip):
            return None
        if len(public_names) <= 1:  # a lone member may advertise the wrong address, which it corrects once others join
            return None
        if any(self._reached.get(name) == self._advertised[name] for name in public_names):
            return None
        if any(self._answers_ping(name) for name in public_names[:_MAX_ASKED]):
            return None
        return ContactAnswer(name=Name(public_names[0]), addr=self._advertised[public_names[0]])

    def find_namesake(self, own_name: str) -> ContactAnswer | None:
        """Return another member with our name, ignoring case. It only counts if it answers, because the mesh may still
        list our name from an earlier run."""
        for name in self._other_names:
            if name.casefold() == own_name.casefold() and self._answers_by_any_path(name):
                return ContactAnswer(name=Name(name), addr=self._reached.get(name, self._advertised[name]))
        return None

    def _is_hidden(self, name: str) -> bool:
        return is_hidden(self._advertised[name], self._live[name].meta)

    def _answers_ping(self, name: str) -> bool:
        """Return whether a member answers at its advertised address."""
        contact = Contact(str(self._advertised[name]), self._live[name].port)
        ping = Ping(secrets.randbits(32), name)
        return isinstance(_ask(contact, ping, (Ack,), self._keyring), _Answer)

    def _answers_by_any_path(self, name: str) -> bool:
        if name in self._reached:
            return True
        if not self._is_hidden(name):
            return self._answers_ping(name)

        # Only members can reach a hidden node, so a contact tries on our behalf.
        contact = Contact(str(self._first_contact.ip), self._first_contact.port)
        result = _ask(contact, make_view_query(TunnelRequest(name)), (PushPull,), self._keyring)
        if isinstance(result, _Failure):
            return False
        _handshakes, report = read_reports(result.message)
        return report is not None and report.is_tcp_open is True


def _identify_door(ip: Address, message: DoorAnswer, own_public_key: bytes) -> str | None:
    """Return the name in a door's answer, or None if it comes from our own node. A node that isn't approved yet shows
    no name, so its address stands in."""
    certificate = read_chain(message.chain)
    if certificate is None:
        return str(ip)
    return None if certificate.public_key == own_public_key else certificate.name


def _list_doors(doors: Sequence[_Answer[DoorAnswer]], own_public_key: bytes) -> tuple[ContactAnswer, ...]:
    """Return the other nodes that have answered, each at its first address."""
    addresses: dict[str, Address] = {}
    for door in doors:
        name = _identify_door(door.endpoint.ip, door.message, own_public_key)
        if name is not None:
            addresses.setdefault(name, door.endpoint.ip)
    return tuple(ContactAnswer(name=Name(name), addr=ip) for name, ip in addresses.items())


def _list_revocations(doors: Sequence[_Answer[DoorAnswer]], token_key: bytes) -> tuple[bytes, ...]:
    """Return the unchecked signatures with which the `doors` say that `token_key` is revoked."""
    revocation = revocation_statement(token_key)
    signatures = []
    for door in doors:
        signatures += [signed.signature for signed in door.message.statements if signed.statement == revocation]
    return tuple(signatures[:_MAX_MEMBERS])


def _ask(
    contact: Contact,
    request: Ping | PushPull,
    kinds: tuple[type[_T_co], ...],
    keyring: Keyring,
    is_wanted: Callable[[], bool] = lambda: True,
) -> _Answer[_T_co] | _Failure:
    """Send `request` over TCP, and return the contact's answer, which must be one of `kinds`, or why there is none.
    The attempt to connect is cancelled once `is_wanted` returns False."""
    try:
        stream = _connect(contact, is_wanted)
    except socket.gaierror:
        return _Failure(UNRESOLVED)
    except OSError as error:
        return _Failure(error.errno or errno.ETIMEDOUT)

    try:
        with stream:
            peer_host = stream.getpeername()[0]
            ip = ip_address(peer_host.partition("%")[0])
            message = exchange(stream, request, keyring, time.monotonic() + _TIMEOUT_S)
    except OtherClusterKey:
        return _Failure(OTHER_KEY)
    except OSError:
        return _Failure(NOT_WESHER)

    if isinstance(message, ErrorReply):  # see wesher/agent/swim/rate_limit.py
        return _Failure(errno.EBUSY)
    if not isinstance(message, kinds) or message == request:  # an echo service returns the request itself
        return _Failure(NOT_WESHER)
    if isinstance(message, PushPull) and not message.nodes:  # every node lists at least itself
        return _Failure(NOT_WESHER)
    return _Answer(make_endpoint(ip.packed, contact.port), message)


def _connect(contact: Contact, is_wanted: Callable[[], bool]) -> socket.socket:
    """Like `socket.create_connection`, but fail with ECANCELED once the connection is no longer wanted."""
    candidates = socket.getaddrinfo(contact.host, contact.port, type=socket.SOCK_STREAM)
    for family, *_, address in candidates[:-1]:
        with suppress(OSError):
            return _dial(family, address, is_wanted)

    family, *_, address = candidates[-1]  # only this one's error reaches the caller
    return _dial(family, address, is_wanted)


def _dial(family: int, address: tuple[object, ...], is_wanted: Callable[[], bool]) -> socket.socket:
    """Connect to one address. Raises OSError if that fails, times out, or is no longer wanted."""
    stream = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    deadline = time.monotonic() + _TIMEOUT_S
    error_number = stream.connect_ex(address)
    while error_number == errno.EINPROGRESS:
        _, writable, _ = select.select([], [stream], [], _DIAL_POLL_INTERVAL_S)
        if writable:
            error_number = stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        elif not is_wanted():
            error_number = errno.ECANCELED
        elif time.monotonic() >= deadline:
            error_number = errno.ETIMEDOUT

    if error_number:
        stream.close()
        raise OSError(error_number, "cannot connect")
    return stream
