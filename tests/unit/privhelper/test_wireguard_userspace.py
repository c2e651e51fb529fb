"""The connection to wireguard-go: the exact bytes of each request, and the reaction to every kind of answer.

The tests need no thread. They put each answer into the socket before the request, and the code under test cannot notice
this.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import socket
import traceback
from collections.abc import Callable, Iterator
from ipaddress import ip_address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.lab.helper_side import encode_reply

from privhelper import wireguard_userspace as userspace
from privhelper.protocol import Op, Peer
from privhelper.wireguard import UserspaceDevice
from tests.lab.helper_protocol import OperationFailure, StatusPart, decode_reply
from tests.unit.privhelper.helper_with_fakes import PINNED
from wesher.mesh.peer_status import PeerStatus

KEY, KEY2 = b"\x11" * 32, b"\x22" * 32
PEER = Peer(KEY, ip_address("192.0.2.7"), ip_address("10.1.2.3"), "node-a")
PEER6 = Peer(KEY2, ip_address("2001:db8::7"), ip_address("fd00::3"), "node-b")
OK = "errno=0\n\n"
SECRET = "5ec2e7" * 10 + "5ec2"


class WireGuardGo:
    """The other end of the connection. It sends prepared answers, and shows the requests."""

    def __init__(self) -> None:
        self._socket, ours = socket.socketpair()
        self._socket.settimeout(5)
        self.device = UserspaceDevice(ours, PINNED)

    def prepare_answer(self, answer: str | bytes) -> None:
        """Put an answer into the socket."""
        self._socket.sendall(answer.encode() if isinstance(answer, str) else answer)

    def read_requests(self) -> list[str]:
        """Return the lines of all requests since the last call."""
        return self._socket.recv(1 << 20).decode("ascii").split("\n")

    def is_disconnected(self) -> bool:
        """Return whether the helper has closed the connection. Earlier requests are skipped."""
        self._socket.setblocking(False)
        try:
            while self._socket.recv(1 << 20):
                pass
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """End wireguard-go."""
        self._socket.close()


@pytest.fixture
def wg() -> Iterator[WireGuardGo]:
    """Yield a wireguard-go. Its `device` is connected to it."""
    go = WireGuardGo()
    yield go
    go.close()
    go.device._connection.close()


def test_one_request_first_removes_peers_and_then_adds_others(wg: WireGuardGo) -> None:
    """So an address can move from an old key to a new one. The only allowed IP is the overlay address."""
    wg.prepare_answer(OK)
    wg.device.apply([b"\x33" * 32], [PEER, PEER6])
    assert [
        "set=1",
        f"public_key={'33' * 32}",
        "remove=true",
        f"public_key={'11' * 32}",
        "endpoint=192.0.2.7:51820",
        "persistent_keepalive_interval=0",
        "replace_allowed_ips=true",
        "allowed_ip=10.1.2.3/32",
        f"public_key={'22' * 32}",
        "endpoint=[2001:db8::7]:51820",
        "persistent_keepalive_interval=0",
        "replace_allowed_ips=true",
        "allowed_ip=fd00::3/128",
        "",
        "",
    ] == wg.read_requests()


def test_without_a_change_no_request_is_sent(wg: WireGuardGo) -> None:
    """There is no answer in the socket, so a request would fail."""
    wg.device.apply([], [])
    wg.prepare_answer(OK)
    wg.device.reset(bytes(32))
    assert [
        "set=1",
        "replace_peers=true",
        f"private_key={'00' * 32}",
        "listen_port=51820",
        "",
        "",
    ] == wg.read_requests()


ANSWER = f"""private_key={SECRET}
listen_port=51820
fwmark=1
public_key={"11" * 32}
preshared_key={"00" * 32}
protocol_version=1
endpoint=192.0.2.7:51820
last_handshake_time_sec=1700000000
last_handshake_time_nsec=5
tx_bytes=18446744073709551615
rx_bytes=7
persistent_keepalive_interval=0
allowed_ip=10.1.2.3/32
public_key={"22" * 32}
endpoint=[2001:db8::7]:51820
last_handshake_time_sec=0
last_handshake_time_nsec=0
tx_bytes=0
rx_bytes=0
allowed_ip=fd00::3/128
allowed_ip=fd00::4/128
public_key={"33" * 32}
endpoint=[fe80::1%eth0]:51820
public_key={"44" * 32}
errno=0

"""
READING = [
    PeerStatus(KEY, ip_address("192.0.2.7"), 1_700_000_000, 7, 2**64 - 1, 51820),
    PeerStatus(KEY2, ip_address("2001:db8::7"), 0, 0, 0, 51820),
    PeerStatus(b"\x33" * 32, ip_address("fe80::1"), 0, 0, 0, 51820),
    PeerStatus(b"\x44" * 32, None, 0, 0, 0),
]


def test_a_reading_has_every_peer(wg: WireGuardGo) -> None:
    """Some peers have no endpoint, an endpoint of IPv6 or one with a zone. Most of them had no handshake."""
    wg.prepare_answer(ANSWER)
    assert READING == list(wg.device.read() or {})
    assert ["get=1", "", ""] == wg.read_requests()


def test_a_reading_without_peers_is_empty(wg: WireGuardGo) -> None:
    """The answer has only the fields of the device."""
    wg.prepare_answer(f"private_key={SECRET}\nlisten_port=51820\nerrno=0\n\n")
    assert {} == wg.device.read()


@pytest.mark.parametrize("size", [1, 2, 7, 64])
def test_an_answer_can_come_in_pieces(size: int) -> None:
    """An answer can be cut at any byte."""

    class Piecemeal:
        def __init__(self) -> None:
            self._rest = ANSWER.encode()

        def settimeout(self, _: float) -> None: ...
        def sendall(self, _: bytes) -> None: ...
        def recv(self, _: int) -> bytes:
            piece, self._rest = self._rest[:size], self._rest[size:]
            return piece

    assert READING == list(UserspaceDevice(Piecemeal(), PINNED).read() or {})  # type: ignore[arg-type]


CALLS: list[Callable[[UserspaceDevice], object]] = [
    lambda device: device.reset(b"\x55" * 32),
    lambda device: device.apply([KEY], [PEER]),
    lambda device: device.read(),
    lambda device: device.reset(bytes(32)),
]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("code", [errno.EINVAL, errno.EPERM, errno.EADDRINUSE, 4095])
def test_an_error_of_wireguard_go_raises_os_error_and_the_connection_stays(
    call: Callable[[UserspaceDevice], object], code: int, wg: WireGuardGo
) -> None:
    """wireguard-go sends the number of an error with a minus."""
    wg.prepare_answer(f"errno=-{code}\n\n")
    with pytest.raises(OSError, match=re.escape(os.strerror(code))) as raised:
        call(wg.device)
    assert code == raised.value.errno
    wg.read_requests()
    wg.prepare_answer(ANSWER)
    assert READING == list(wg.device.read() or {})


GARBAGE = {
    "no errno": f"private_key={SECRET}\n\n",
    "nothing but the end": "\n\n",
    "errno is no number": f"private_key={SECRET}\nerrno={SECRET}\n\n",
    "errno is empty": "errno=\n\n",
    "errno too large for a reply": "errno=-4096\n\n",
    "errno too large for C": f"errno={10**30}\n\n",
    "errno too long for int": "errno=" + "9" * 5000 + "\n\n",
    "not ASCII": b"private_key=\xff\xfe\nerrno=0\n\n",
    "text after errno": f"errno=0\nprivate_key={SECRET}\n\n",
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", GARBAGE)
def test_an_invalid_answer_raises_os_error_and_closes_the_connection(
    call: Callable[[UserspaceDevice], object], name: str, wg: WireGuardGo
) -> None:
    """Otherwise the rest of the answer could be taken for the next one."""
    wg.prepare_answer(GARBAGE[name])
    with pytest.raises(OSError, match="does not answer") as raised:
        call(wg.device)
    assert errno.EPROTO == raised.value.errno
    assert wg.is_disconnected()


@pytest.mark.parametrize("call", CALLS)
def test_the_end_of_wireguard_go_raises_os_error(call: Callable[[UserspaceDevice], object], wg: WireGuardGo) -> None:
    """Here wireguard-go ends in the middle of its answer."""
    wg.prepare_answer("errno=0\n")
    wg.close()
    with pytest.raises(OSError, match="does not answer"):
        call(wg.device)


def test_a_missing_answer_raises_os_error_and_closes_the_connection(
    monkeypatch: pytest.MonkeyPatch, wg: WireGuardGo
) -> None:
    """A late answer would be taken for the next one. The closed connection ends the helper."""
    monkeypatch.setattr(userspace, "ANSWER_TIMEOUT_S", 0.05)
    with pytest.raises(OSError, match="does not answer"):
        wg.device.read()
    assert wg.is_disconnected()


def test_an_endless_answer_raises_os_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the answer could fill the memory."""
    monkeypatch.setattr(userspace, "MAX_ANSWER", 1000)

    class Endless:
        def __init__(self) -> None:
            self.sent = 0
            self.is_closed = False

        def settimeout(self, _: float) -> None: ...
        def sendall(self, _: bytes) -> None: ...
        def shutdown(self, _: int) -> None:
            self.is_closed = True

        def recv(self, _: int) -> bytes:
            self.sent += 100
            assert self.sent < 2000, "more was read than may be"
            return b"rx_bytes=0" * 10

    connection = Endless()
    with pytest.raises(OSError, match="does not answer"):
        UserspaceDevice(connection, PINNED).read()  # type: ignore[arg-type]
    assert connection.is_closed


@pytest.mark.parametrize(
    "field",
    [
        "public_key=11",
        f"public_key={'11' * 33}",
        f"public_key={'xy' * 32}",
        "public_key=",
        f"public_key={'11' * 32}\nendpoint=nowhere:1",
        f"public_key={'11' * 32}\nendpoint=192.0.2.256:1",
        f"public_key={'11' * 32}\nrx_bytes=-1",
        f"public_key={'11' * 32}\ntx_bytes={2**64}",
        f"public_key={'11' * 32}\nlast_handshake_time_sec=-62135596800",
        f"public_key={'11' * 32}\nlast_handshake_time_sec=soon",
    ],
)
def test_a_peer_with_invalid_values_raises_os_error(field: str, wg: WireGuardGo) -> None:
    """Such values do not fit into a reply, and would end the helper."""
    wg.prepare_answer(f"{field}\nerrno=0\n\n")
    with pytest.raises(OSError, match="invalid peers") as raised:
        wg.device.read()
    assert errno.EPROTO == raised.value.errno


uapi_lines = st.one_of(
    st.sampled_from(["public_key=" + "11" * 32, "errno=0", "errno=-22", "endpoint=[::1]:5", "rx_bytes=12", "="]),
    st.builds(
        "{}={}".format,
        st.sampled_from(["public_key", "endpoint", "rx_bytes", "tx_bytes", "last_handshake_time_sec", "errno"]),
        st.text(st.characters(codec="utf-8", exclude_characters="\n"), max_size=10)
        | st.integers().map(str)
        | st.just("ff" * 32),
    ),
)


@settings(deadline=None)
@given(answer=st.lists(uapi_lines, max_size=6).map("\n".join))
def test_every_answer_gives_a_reading_that_fits_into_a_reply_or_os_error(answer: str) -> None:
    """There is no other exception."""
    go = WireGuardGo()
    go.prepare_answer(answer + "\n\n")
    try:
        reading = StatusPart(tuple(status for status in go.device.read() or {} if any(status.public_key)), False)
    except OSError as error:
        failure = OperationFailure(Op.STATUS, error.errno or 0)
        assert (1, failure) == decode_reply(encode_reply(1, failure))
    else:
        assert (1, reading) == decode_reply(encode_reply(1, reading))
    finally:
        go.close()
        go.device._connection.close()


@pytest.mark.parametrize("name", [*GARBAGE, "good", "refused"])
def test_the_private_key_is_in_no_exception_and_no_log(
    name: str, wg: WireGuardGo, caplog: pytest.LogCaptureFixture
) -> None:
    """The key is also not in the causes of an exception, or in the repr of the device."""
    caplog.set_level(logging.DEBUG)
    answers = {"good": OK, "refused": "errno=-22\n\n"} | GARBAGE
    wg.prepare_answer(answers[name])
    errors: list[BaseException] = []
    try:
        wg.device.reset(b"\x55" * 32)
    except OSError as error:
        errors.append(error)
    private = wg.read_requests()[2].removeprefix("private_key=")
    if name in GARBAGE:
        other = WireGuardGo()
        other.prepare_answer(answers[name])
        with pytest.raises(OSError, match="does not answer") as raised:
            other.device.read()
        errors.append(raised.value)
        other.close()
        other.device._connection.close()
    texts = [repr(wg.device), str(vars(wg.device)), caplog.text]
    while errors:
        error = errors.pop()
        texts += [repr(error), str(error), *traceback.format_exception(error, chain=True)]
        errors += [cause for cause in (error.__cause__, error.__context__) if cause is not None]
    assert [] == [text for text in texts if private in text or SECRET in text]
