"""What a guest gets from this host's resolvers, which are real sockets on loopback here."""

from __future__ import annotations

import fnmatch
import glob
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_address, ip_network

import pytest

from wesher.common.dns import files, transport
from wesher.common.dns.files import Resolver
from wesher.common.dns.messages import encode_query, parse_query, parse_response
from wesher.common.dns.transport import receive, send
from wesher.gateway.names import resolvers, sources
from wesher.gateway.names.answers import Directory

PUBLIC, PRIVATE, OVERLAY = "45.33.80.80", "172.31.16.10", "10.70.0.1"
HOSTS = "127.0.1.1 Site.example.org # ads.example.org\n127.0.0.1 short\n"
MAIL, MAIL_OVERLAY = "mail.example.org", "44.70.0.2"  # an overlay net may have public addresses
SERVFAIL, NXDOMAIN = 2, 3

Behaviour = Callable[[bytes], bytes | None]


def responding(*addresses: str, flags: int = 0x8180, delay_s: float = 0, is_alias: bool = False) -> Behaviour:
    def respond(query: bytes) -> bytes:
        time.sleep(delay_s)
        packed = [ip_address(address).packed for address in addresses]
        records = [
            struct.pack("!3HIH", 0xC00C, 1 if len(data) == 4 else 28, 1, 60, len(data)) + data for data in packed
        ]
        if is_alias:
            records.insert(0, struct.pack("!3HIHH", 0xC00C, 5, 1, 60, 2, 0xC00C))
        return b"".join([query[:2], struct.pack("!5H", flags, 1, len(records), 0, 0), query[12:], *records])

    return respond


class Host:
    """A host with these `resolvers`, and `upstreams` behind them, which a guest asks over `kind`."""

    def __init__(self, kind: socket.SocketKind, sockets: ExitStack) -> None:
        self.resolvers: list[Resolver] = []
        self.upstreams: list[Resolver] = []
        self._kind, self._sockets = kind, sockets

    def start(self, behaviour: Behaviour) -> Resolver:
        listener = self._sockets.enter_context(socket.socket(type=self._kind))
        listener.bind(("127.0.0.1", 0))
        if self._kind == socket.SOCK_STREAM:
            listener.listen()
        threading.Thread(target=self._serve, args=(listener, behaviour), daemon=True).start()
        return Resolver(*listener.getsockname())

    def _serve(self, listener: socket.socket, behaviour: Behaviour) -> None:
        with suppress(OSError):
            while self._kind == socket.SOCK_DGRAM:
                query, sender = listener.recvfrom(512)
                if response := behaviour(query):
                    listener.sendto(response, sender)
            while True:
                connection = self._sockets.enter_context(listener.accept()[0])
                if response := behaviour(receive(connection)):
                    send(connection, response)

    def ask(self, name: str = "www.example.org", version: int = 4) -> list[str] | int:
        """Return the addresses that the guest gets, or the code of the error."""
        query = parse_query(message := encode_query(name, version))
        assert query is not None
        reach, nodes = [ip_network("10.70.0.0/16")], Directory({MAIL: ip_address(MAIL_OVERLAY)})
        response = parse_response(query, resolvers.resolve(query, message, self._kind, reach, nodes))
        assert response is not None
        return response.message[3] & 0xF or [*map(str, response.addresses)]


@pytest.fixture(params=[socket.SOCK_DGRAM, socket.SOCK_STREAM], ids=["udp", "tcp"])
def host(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    with ExitStack() as sockets:
        made = Host(request.param, sockets)
        monkeypatch.setattr(transport, "_HEAD_START_S", 0.2)
        monkeypatch.setattr(files, "read_resolvers", lambda: made.resolvers)
        monkeypatch.setattr(files, "read_upstreams", lambda: made.upstreams)
        monkeypatch.setattr(sources, "read_own_addresses", lambda: {*map(ip_address, (PUBLIC, PRIVATE, OVERLAY))})
        monkeypatch.setattr(sources, "read_text", {"/etc/hosts": HOSTS}.get)
        monkeypatch.setattr(socket, "gethostname", lambda: "node.example.org")
        yield made


FAILURES: dict[str, Behaviour] = {
    "refuses": responding(flags=0x8185),
    "fails": responding(flags=0x8182),
    "does not implement": responding(flags=0x8184),
    "refers to others": responding(flags=0x8100),
    "is silent": lambda _: None,
    "sends garbage": lambda _: b"garbage",
    "answers another query": lambda query: responding("45.33.9.9")(b"id" + query[2:]),
}


@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
def test_the_next_resolver_is_asked_after_a_failure(host: Host, failure: Behaviour) -> None:
    host.resolvers = [host.start(failure), Resolver("127.0.0.1", 1), host.start(responding(PUBLIC))]
    assert host.ask() == [PUBLIC]


def test_the_guest_hears_of_it_if_all_fail(host: Host) -> None:
    host.resolvers = [Resolver("127.0.0.1", 1), Resolver("no address")]
    assert host.ask() == SERVFAIL


def test_a_slow_resolver_still_counts_after_the_next_has_failed(host: Host) -> None:
    host.resolvers = [host.start(responding(PUBLIC, delay_s=0.4)), host.start(FAILURES["refuses"])]
    assert host.ask() == [PUBLIC]


@pytest.mark.parametrize(
    ("block", "result"),
    [
        (responding("0.0.0.0"), ["0.0.0.0"]),
        (responding(flags=0x8183), NXDOMAIN),
        (responding(), []),
        (responding("127.0.0.1"), []),
        (responding(PRIVATE), [PRIVATE]),
    ],
)
def test_a_blocked_name_stays_blocked(host: Host, block: Behaviour, result: object) -> None:
    host.resolvers, host.upstreams = [host.start(block)], [host.start(responding(PUBLIC))]
    assert host.ask("ads.example.org") == result


@pytest.mark.parametrize("name", ["site.example.org", "node.example.org", "short.example.org"])
@pytest.mark.parametrize("local", [["127.0.1.1"], ["169.254.3.4"], [OVERLAY, PRIVATE]], ids="+".join)
def test_a_name_of_this_host_has_its_public_address(host: Host, name: str, local: list[str]) -> None:
    host.resolvers, host.upstreams = [host.start(responding(*local))], [host.start(responding(PUBLIC))]
    assert host.ask(name) == [PUBLIC]


def test_a_name_of_this_host_keeps_an_address_that_the_guest_reaches(host: Host) -> None:
    host.resolvers, host.upstreams = [host.start(responding(OVERLAY))], [host.start(responding(PUBLIC))]
    assert host.ask("site.example.org") == [OVERLAY]


def test_the_public_name_of_a_node_keeps_its_public_address(host: Host) -> None:
    host.resolvers = [host.start(responding(PUBLIC))]
    assert host.ask(MAIL) == [PUBLIC]


@pytest.mark.parametrize(("name", "is_alias"), [(MAIL, False), ("imap.example.org", True)])
@pytest.mark.parametrize(
    ("upstream", "addresses"),
    [
        (responding(PUBLIC), [PUBLIC]),
        (responding(), []),
        (responding(flags=0x8183), [MAIL_OVERLAY]),
        (responding(PRIVATE), [MAIL_OVERLAY]),
        (FAILURES["fails"], [MAIL_OVERLAY]),
    ],
    ids=["public", "public with another type", "unknown", "private", "no answer"],
)
def test_a_name_from_the_hosts_file_leads_into_the_mesh_only_if_it_is_not_public(
    host: Host, name: str, is_alias: bool, upstream: Behaviour, addresses: list[str]
) -> None:
    host.resolvers = [host.start(responding(MAIL_OVERLAY, is_alias=is_alias))]
    host.upstreams = [host.start(upstream)]
    assert host.ask(name) == addresses


def test_without_a_better_answer_the_guest_gets_only_what_it_can_use(host: Host) -> None:
    host.resolvers = [host.start(responding("::1", "fe80::1", "2600::1"))]
    assert host.ask("node.example.org", 6) == host.ask("www.example.org", 6) == ["2600::1"]


def test_the_servers_behind_a_local_resolver_come_from_its_files(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = {
        "/run/systemd/resolve/resolv.conf": "# nameserver 1.1.1.1\nnameserver fe80::1%2\nsearch lan\n",
        "/etc/dnsmasq.d/own": "#server=1.1.1.1\nserver=/corp/10.0.0.1\nserver=127.0.0.1#5335\nserver=9.9.9.9\n",
    }
    monkeypatch.setattr(glob, "glob", lambda pattern: fnmatch.filter(texts, pattern))
    monkeypatch.setattr(files, "read_text", texts.get)
    assert files.read_upstreams() == [Resolver("fe80::1%2"), Resolver("127.0.0.1", 5335), Resolver("9.9.9.9")]
