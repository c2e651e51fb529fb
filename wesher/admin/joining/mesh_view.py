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
from dataclasses import dataclass, field
from functools import reduce
from hashlib import sha256
from ipaddress import ip_address
from itertools import islice
from math import inf
from typing import Final, TypeVar

from privhelper.addressing import Address
from privhelper.owner import revocation_statement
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

_T = TypeVar("_T", bound=Ack | PushPull | DoorAnswer)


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
    return None if meta is None or meta.claim is None else sha256(f"{name!a} {meta.claim.claim_time}".encode()).digest()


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


@dataclass(eq=False)
class _Survey:
    """Sends a view query to all `contacts` at once."""

    contacts: Sequence[Contact]
    keyring: Keyring
    own_public_key: bytes
    member_names: Mapping[str, str]
    needs_every_member: bool  # any one of them may be alone in knowing that our token is revoked
    _dial_until: dict[Contact, float] = field(default_factory=dict)

    def run(self) -> list[tuple[Endpoint, PushPull | DoorAnswer] | int]:
        """Return the results of `_ask` in the order of the contacts, without those that became needless."""
        with ThreadPoolExecutor(len(self.contacts)) as pool:
            return [result for result in pool.map(self._query, self.contacts) if result != errno.ECANCELED]

    def _query(self, contact: Contact) -> tuple[Endpoint, PushPull | DoorAnswer] | int:
        def is_wanted() -> bool:
            return time.monotonic() < self._dial_until.get(contact, inf)

        result: tuple[Endpoint, PushPull | DoorAnswer] | int
        result = _ask(contact, make_view_query(None), (PushPull, DoorAnswer), self.keyring, is_wanted)
        if not isinstance(result, int) and (name := self._identify(*result)):
            is_outside = not (self.needs_every_member or is_private(result[0].ip))
            for other in self.contacts:
                is_same_member = other.host == contact.host or self.member_names.get(other.host) == name
                if is_same_member or (is_outside and is_private_address(other.host)):
                    self._dial_until.setdefault(other, time.monotonic() + _GRACE_S)
        return result

    def _identify(self, at: Endpoint, answer: PushPull | DoorAnswer) -> str:
        """Return the name of the node that has answered, or "" if it is our own."""
        if isinstance(answer, DoorAnswer):
            return next((door.name.raw for door in _list_doors([(at.ip, answer)], self.own_public_key)), "")
        return next((one.name for one in answer.nodes[:1] if read_public_key(one.meta) != self.own_public_key), "")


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
    """In the unprivileged child, fetch the members and keys from `contacts`, then probe for a live node with our name
    and for members that we can't reach."""
    keyring, now = Keyring([key]), seconds_since_2020()
    results = _Survey(contacts, keyring, own_public_key, member_names or {}, needs_every_member=bool(token_key)).run()
    failures = tuple(answer for answer in results if isinstance(answer, int))
    answers = [answer for answer in results if not isinstance(answer, int)]
    answered = tuple(at for at, _ in answers)
    views = [(at, answer) for at, answer in answers if isinstance(answer, PushPull)]
    if not views:
        shown = [(at.ip, one) for at, one in answers if isinstance(one, DoorAnswer)]
        doors, revocation = _list_doors(shown, own_public_key), revocation_statement(token_key)
        signatures = (one.signature for _, answer in shown for one in answer.statements if one.statement == revocation)
        return MeshView(
            failures=failures,
            answered=answered,
            cluster_key=key if answers else None,
            contacts=doors,
            revocations=tuple(islice(signatures, _MAX_MEMBERS)),
        )
    first, view = views[0]
    records = (one for one in decode_user_state(view.user_state) if isinstance(one, KeyRecord))
    keys = reduce(lambda keys, record: merge_record(keys, record, now), records, ClusterKeys.from_key(key))
    live = {entry.name: entry for entry in view.nodes if entry.state in (NodeState.ALIVE, NodeState.SUSPECT)}
    own = {name for name, entry in live.items() if read_public_key(entry.meta) == own_public_key}
    advertised = {name: make_endpoint(entry.addr, 0).ip for name, entry in live.items()}
    names = {ip: name for name, ip in advertised.items()}
    reached: dict[str, Address] = {}
    for (ip, _), answer in views:
        # A server that doesn't know its public address yet advertises another, but it always lists itself first.
        reached.setdefault(names.get(ip) or answer.nodes[0].name, ip)

    def answers_ping(name: str) -> bool:
        """Return whether a member answers at its advertised address."""
        contact, ping = Contact(str(advertised[name]), live[name].port), Ping(secrets.randbits(32), name)
        return not isinstance(_ask(contact, ping, (Ack,), keyring), int)

    def probe_member(name: str) -> bool:
        """Return whether a member answers by any path. The mesh may still list our name from an earlier run."""
        if name in reached:
            return True
        if not is_hidden(advertised[name], live[name].meta):
            return answers_ping(name)
        # Only members can reach a hidden node, so a contact tries on our behalf.
        contact = Contact(str(first.ip), first.port)
        answer = _ask(contact, make_view_query(TunnelRequest(name)), (PushPull,), keyring)
        report = None if isinstance(answer, int) else read_reports(answer[1])[1]
        return report is not None and report.is_tcp_open is True

    others = [name for name in live if name not in own]
    public = [name for name in others if not is_hidden(advertised[name], live[name].meta)]
    # A lone member may advertise the wrong address, which it corrects once others join.
    is_doubtful = (
        is_private(first.ip) and len(public) > 1 and all(reached.get(one) != advertised[one] for one in public)
    )
    is_elsewhere = is_doubtful and not any(map(answers_ping, public[:_MAX_ASKED]))
    namesakes = (name for name in others if name.casefold() == own_name.casefold() and probe_member(name))
    return MeshView(
        failures=failures,
        answered=answered,
        cluster_key=keys.primary.key,
        epoch=keys.primary.epoch,
        grace=keys.primary.grace,
        contacts=tuple(ContactAnswer(name=Name(name), addr=ip) for name, ip in reached.items() if name not in own),
        claims=tuple(filter(None, (hash_claim(name, live[name].meta) for name in others[:_MAX_MEMBERS]))),
        namesake=next(
            (ContactAnswer(name=Name(name), addr=reached.get(name, advertised[name])) for name in namesakes), None
        ),
        unreached=ContactAnswer(name=Name(public[0]), addr=advertised[public[0]]) if is_elsewhere else None,
    )


def _list_doors(answers: Sequence[tuple[Address, DoorAnswer]], own_public_key: bytes) -> tuple[ContactAnswer, ...]:
    """Return the other nodes that have answered, each at its first address. One that isn't approved yet shows no name,
    so its address stands in."""
    found: dict[str, Address] = {}
    for ip, answer in answers:
        certificate = read_chain(answer.chain)
        if certificate is None or certificate.public_key != own_public_key:
            found.setdefault(str(ip) if certificate is None else certificate.name, ip)
    return tuple(ContactAnswer(name=Name(name), addr=ip) for name, ip in found.items())


def _ask(
    contact: Contact,
    request: Ping | PushPull,
    kinds: tuple[type[_T], ...],
    keyring: Keyring,
    is_wanted: Callable[[], bool] = lambda: True,
) -> tuple[Endpoint, _T] | int:
    """Send `request` over TCP, and return the contact's endpoint and answer, or a number as in `MeshView.failures`."""
    try:
        stream = _connect(contact, is_wanted)
    except socket.gaierror:
        return UNRESOLVED
    except OSError as error:
        return error.errno or errno.ETIMEDOUT
    try:
        with stream:
            ip = ip_address(stream.getpeername()[0].partition("%")[0])
            answer = exchange(stream, request, keyring, time.monotonic() + _TIMEOUT_S)
    except OtherClusterKey:
        return OTHER_KEY
    except OSError:
        return NOT_WESHER
    if not isinstance(answer, kinds) or answer == request:  # an echo service returns the request itself
        return errno.EBUSY if isinstance(answer, ErrorReply) else NOT_WESHER  # see wesher/agent/swim/rate_limit.py
    return make_endpoint(ip.packed, contact.port), answer


def _connect(contact: Contact, is_wanted: Callable[[], bool]) -> socket.socket:
    """Like `socket.create_connection`, but fail with ECANCELED once the connection is no longer wanted."""
    *others, last = socket.getaddrinfo(*contact, type=socket.SOCK_STREAM)
    for family, *_, address in others:
        with suppress(OSError):
            return _dial(family, address, is_wanted)
    return _dial(last[0], last[-1], is_wanted)


def _dial(family: int, address: tuple[object, ...], is_wanted: Callable[[], bool]) -> socket.socket:
    stream = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    deadline, number = time.monotonic() + _TIMEOUT_S, stream.connect_ex(address)
    while number == errno.EINPROGRESS:
        if select.select([], [stream], [], _DIAL_POLL_INTERVAL_S)[1]:
            number = stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        elif not is_wanted():
            number = errno.ECANCELED
        elif time.monotonic() >= deadline:
            number = errno.ETIMEDOUT
    if number:
        stream.close()
        raise OSError(number, "cannot connect")
    return stream
