"""Pass a guest's query on to this host's resolvers, and keep from the guest what is only true on this host.

A resolver on the host, such as systemd-resolved or dnsmasq, answers from /etc/hosts and the host name before it asks
anybody. On Debian, that makes the node's own name 127.0.1.1, even if it is also the name of a public website. For such
names, we ask the servers behind that resolver. For all others we don't, because it may be blocking them on purpose.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, cast

from privhelper.addressing import Network
from wesher.gateway.names import sources
from wesher.gateway.names.answers import Query, Response, encode_addresses, encode_failure, is_host_only, parse_response
from wesher.gateway.names.framing import receive, send

_HEAD_START_S: Final = 1.5  # that each resolver gets over the next; all three are asked before a client gives up
_TIMEOUT_S: Final = 5.0  # as long as the C library waits for one resolver


def resolve(query: Query, message: bytes, kind: socket.SocketKind, reach: Collection[Network]) -> bytes:
    """Return the response to `message` for a guest that may reach `reach`. The resolvers are asked the way the guest
    has asked, so a truncated answer makes the guest itself switch to TCP. Raises OSError."""
    ask = partial(ask_in_turn, query, message, kind)
    resolvers = sources.read_resolvers()
    response = ask(resolvers, lambda one: not one.is_failure)
    if response is None:
        return encode_failure(query)

    own = sources.read_own_addresses() if any(not one.is_global for one in response.addresses) else ()
    unreachable = [address for address in own if not any(address in network for network in reach)]
    if not any(is_host_only(address, unreachable) for address in response.addresses):
        return response.message
    if not response.has_alias and not sources.is_local_name(query.name):
        usable = [address for address in response.addresses if not is_host_only(address)]
        return encode_addresses(query, usable)

    def is_usable(other: Response) -> bool:
        return not other.is_failure and not any(is_host_only(address, unreachable) for address in other.addresses)

    second = ask([*dict.fromkeys([*sources.read_upstreams(), *resolvers])], is_usable)
    if second is not None and is_usable(second):
        return second.message
    return encode_addresses(query, [one for one in response.addresses if not is_host_only(one, unreachable)])


def ask_in_turn(
    query: Query,
    message: bytes,
    kind: socket.SocketKind,
    resolvers: Sequence[sources.Resolver],
    is_good: Callable[[Response], bool],
) -> Response | None:
    """Return the first good response, or else the last one, or None if there was none.

    The next resolver is asked as soon as those before it have failed, or are slow. A slow one can still win.
    """
    unasked, last = list(resolvers), None
    deadline = time.monotonic() + _TIMEOUT_S
    with ExitStack() as sockets, selectors.PollSelector() as waiting:
        while (unasked or waiting.get_map()) and time.monotonic() < deadline:
            if unasked:
                try:
                    waiting.register(_send_query(sockets, unasked.pop(0), message, kind), selectors.EVENT_READ)
                except OSError:
                    continue
            remaining_s = deadline - time.monotonic()
            for key, _ in waiting.select(min(_HEAD_START_S, remaining_s) if unasked else remaining_s):
                upstream = waiting.unregister(key.fileobj).fileobj
                with suppress(OSError):
                    last = parse_response(query, receive(cast(socket.socket, upstream))) or last
                if last is not None and is_good(last):
                    return last
    return last


def _send_query(
    sockets: ExitStack, resolver: sources.Resolver, message: bytes, kind: socket.SocketKind
) -> socket.socket:
    """Send `message` from a new socket, which `sockets` closes. Raises OSError."""
    family, *_, address = socket.getaddrinfo(*resolver, flags=socket.AI_NUMERICHOST)[0]
    upstream = sockets.enter_context(socket.socket(family, kind))
    upstream.settimeout(_HEAD_START_S)
    upstream.connect(address)
    send(upstream, message)
    return upstream
