"""Look at a mesh before this machine joins it.

Each contact gets a view query (wesher/swim/view_query.py), which changes nothing in the mesh. The answer shows whether
the cluster key is still valid, which members there are now, and whether one of them has this machine's name.

A member may announce an address that leads nowhere from here: a private one in its cloud, or its overlay address if it
is hidden. So this machine joins only at the addresses at which the contacts have answered.

The answers may come from an attacker, so a process without privileges reads them.
"""

from __future__ import annotations

import errno
import secrets
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import reduce
from ipaddress import ip_address
from typing import Final, TypeVar

from privhelper.addressing import Address
from wesher.control.answers import ClusterKey, ContactAnswer
from wesher.diagnosis.probes import OtherClusterKey, exchange
from wesher.diagnosis.unprivileged import call_unprivileged
from wesher.host.bind_address import is_private
from wesher.host.clock import seconds_since_2020
from wesher.host.users import Credentials
from wesher.mesh.cluster_keys import ClusterKeys, merge_record
from wesher.mesh.metadata import is_hidden, read_public_key
from wesher.options import Contact
from wesher.swim.io import make_endpoint
from wesher.swim.view_query import decode_user_state, make_view_query, read_reports
from wesher.text import Name
from wesher.wire.extensions import KeyRecord, TunnelRequest
from wesher.wire.keyring import Keyring
from wesher.wire.messages import Ack, ErrorReply, NodeState, Ping, PushPull

OTHER_KEY: Final = 0
"""The failure of a contact that answers with another cluster key."""

NOT_WESHER: Final = errno.EPROTO
"""The failure of a contact that accepts a connection, but doesn't answer as a node would."""

UNRESOLVED: Final = errno.ENONET
"""The failure of a contact whose name has no address. `connect` never fails with this number."""

_TIMEOUT_S: Final = 4.0  # seconds for one exchange; a packet that is lost twice is sent again after three

_MAX_MEMBERS: Final = 100  # members in the result

_MAX_ASKED: Final = 3  # members that are asked at the address that they announce

_T = TypeVar("_T", Ack, PushPull)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshView:
    """The mesh, as the first contact that answers sees it.

    failures            the error number of each contact that has not answered, or one of the constants above
    cluster_key         the key that the members use now, with its epoch and grace; None if no contact has answered
    contacts            the other members that have answered, each with the first address at which it did
    members             some live members, with the addresses that they announce
    namesake            another machine that answers to this machine's name. Upper and lower case do not matter
    unreached           a member, if this machine is in another private network: it reaches only a contact there, and no
                        member at the address that the others use
    """

    failures: tuple[int, ...]
    cluster_key: ClusterKey | None = field(default=None, repr=False)
    epoch: int = 0
    grace: int = 0
    contacts: tuple[ContactAnswer, ...] = ()
    members: tuple[ContactAnswer, ...] = ()
    namesake: ContactAnswer | None = None
    unreached: ContactAnswer | None = None


def view_mesh(
    agent: Credentials, contacts: Sequence[Contact], key: bytes, own_name: str, own_public_key: bytes
) -> MeshView:
    """Ask all `contacts`, which have the same port, as the user `agent`. Raises OSError, and ValueError.

    own_name          the name that this machine would have in the mesh
    own_public_key    its WireGuard key if it is a member, and its service runs. Then it can be a contact, too
    """
    return call_unprivileged(agent, MeshView, _view, contacts, key, own_name, own_public_key)


def _view(contacts: Sequence[Contact], key: bytes, own_name: str, own_public_key: bytes) -> MeshView:
    keyring, now = Keyring([key]), seconds_since_2020()

    def query(contact: Contact) -> tuple[Address, PushPull] | int:
        return _ask(contact, make_view_query(None), PushPull, keyring)

    with ThreadPoolExecutor(len(contacts)) as pool:
        results = list(pool.map(query, contacts))
    failures = tuple(answer for answer in results if isinstance(answer, int))
    views = [answer for answer in results if not isinstance(answer, int)]
    if not views:
        return MeshView(failures=failures)
    first, view = views[0]
    records = (one for one in decode_user_state(view.user_state) if isinstance(one, KeyRecord))
    keys = reduce(lambda keys, record: merge_record(keys, record, now), records, ClusterKeys.from_key(key))
    live = {entry.name: entry for entry in view.nodes if entry.state in (NodeState.ALIVE, NodeState.SUSPECT)}
    own = {name for name, entry in live.items() if read_public_key(entry.meta) == own_public_key}
    announced = {name: make_endpoint(entry.addr, 0).ip for name, entry in live.items()}
    names = {ip: name for name, ip in announced.items()}
    reached: dict[str, Address] = {}
    for ip, answer in views:
        # A server may announce another address, because it does not know its public one yet. But it lists itself first.
        reached.setdefault(names.get(ip) or answer.nodes[0].name, ip)

    def answers(name: str) -> bool:
        """Return whether a member answers at the address that it announces."""
        contact, ping = Contact(str(announced[name]), contacts[0].port), Ping(secrets.randbits(32), name)
        return not isinstance(_ask(contact, ping, Ack, keyring), int)

    def is_there(name: str) -> bool:
        """Return whether a member answers. Members may still know this machine by its name, from before."""
        if name in reached:
            return True
        if not is_hidden(announced[name], live[name].meta):
            return answers(name)
        # Only members reach a hidden one, so a contact tries it.
        contact = Contact(str(first), contacts[0].port)
        answer = _ask(contact, make_view_query(TunnelRequest(name)), PushPull, keyring)
        report = None if isinstance(answer, int) else read_reports(answer[1])[1]
        return report is not None and report.is_tcp_open is True

    others = [name for name in live if name not in own]
    public = [name for name in others if not is_hidden(announced[name], live[name].meta)]
    # One member alone may announce a wrong address, and corrects that when others join it.
    is_doubtful = is_private(first) and len(public) > 1 and all(reached.get(one) != announced[one] for one in public)
    is_elsewhere = is_doubtful and not any(map(answers, public[:_MAX_ASKED]))
    namesakes = (name for name in others if name.casefold() == own_name.casefold() and is_there(name))
    return MeshView(
        failures=failures,
        cluster_key=keys.primary.key,
        epoch=keys.primary.epoch,
        grace=keys.primary.grace,
        contacts=tuple(ContactAnswer(name=Name(name), addr=ip) for name, ip in reached.items() if name not in own),
        members=tuple(ContactAnswer(name=Name(name), addr=announced[name]) for name in others[:_MAX_MEMBERS]),
        namesake=next(
            (ContactAnswer(name=Name(name), addr=reached.get(name, announced[name])) for name in namesakes), None
        ),
        unreached=ContactAnswer(name=Name(public[0]), addr=announced[public[0]]) if is_elsewhere else None,
    )


def _ask(contact: Contact, request: Ping | PushPull, kind: type[_T], keyring: Keyring) -> tuple[Address, _T] | int:
    """Return the address of the contact and its answer, which is a `kind`, or its failure."""
    try:
        stream = socket.create_connection(contact, _TIMEOUT_S)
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
    if not isinstance(answer, kind) or answer == request:  # an echo service returns the request itself
        return errno.EBUSY if isinstance(answer, ErrorReply) else NOT_WESHER  # see wesher/swim/rate_limit.py
    return make_endpoint(ip.packed, 0).ip, answer
