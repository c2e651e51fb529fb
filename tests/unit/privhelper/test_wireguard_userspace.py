"""The connection to wireguard-go: the exact bytes of each request, and the reaction to every kind of answer.

The requests come from the warden's `Device`, as the helper's commands. The tests need no thread, because they put each
answer into the socket before the request.
"""

from __future__ import annotations

import errno
import os
import re
import select
import socket
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper import wireguard_go
from privhelper.bounds import Network
from privhelper.protocol import Reading
from privhelper.wireguard_go import UserspaceDevice
from tests.contract.served_helper import InlineHelper, make_bounds, make_commands
from tests.unit.warden.helper_with_fakes import PINNED
from wesher.warden.helper_client import Device
from wesher.warden.protocol import Op, Peer, encode_reply

KEY, KEY2 = b"\x11" * 32, b"\x22" * 32
PEER = Peer(KEY, ip_address("192.0.2.7"), ip_address("10.1.2.3"), "node-a")
PEER6 = Peer(KEY2, ip_address("2a01:4f8::7"), ip_address("fd00::3"), "node-b")
PORT = PINNED.wireguard_port
OK = "errno=0\n\n"
SECRET = "5ec2e7" * 10 + "5ec2"


class WireGuardGo:
    """The other end of the connection. It sends prepared answers, and shows the requests."""

    def __init__(self, overlay_net: Network = PINNED.overlay_net) -> None:
        self._socket, ours = socket.socketpair()
        self._socket.settimeout(5)
        self.helpers_device = UserspaceDevice(ours, PORT, keepalive=25)
        self._lifeline = socket.socketpair()
        commands = make_commands(make_bounds(replace(PINNED, overlay_net=overlay_net)), device=self.helpers_device)
        self.device = Device(InlineHelper(commands), PORT, self._lifeline[0])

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

    def is_given_up(self) -> bool:
        """Return whether the warden's lifeline is readable, which makes it stop the node."""
        return bool(select.select([self._lifeline[0]], [], [], 0)[0])

    def exit(self) -> None:
        self._socket.close()

    def close(self) -> None:
        for opened in (self._socket, self.helpers_device.socket, *self._lifeline):
            opened.close()


@pytest.fixture
def wg() -> Iterator[WireGuardGo]:
    """Yield a wireguard-go. Its `device` is connected to it."""
    with closing(WireGuardGo()) as go:
        yield go


def set_peer(device: Device, peer: Peer = PEER, *, sets_endpoint: bool = True) -> None:
    device.set_peer(peer, [ip_network(peer.overlay_addr)], sets_endpoint=sets_endpoint, replaces_ips=True)


PEER_LINES = "persistent_keepalive_interval=25 replace_allowed_ips=true"
REQUESTS: dict[str, Callable[[Device], object]] = {
    f"set=1 public_key={KEY.hex()} endpoint=192.0.2.7:51820 {PEER_LINES} allowed_ip=10.1.2.3/32": set_peer,
    f"set=1 public_key={KEY2.hex()} endpoint=[2a01:4f8::7]:4000 {PEER_LINES} allowed_ip=fd00::3/128": (
        lambda device: set_peer(device, replace(PEER6, nat_port=4000))
    ),
    f"set=1 public_key={KEY.hex()} {PEER_LINES} allowed_ip=10.1.2.3/32": (
        lambda device: set_peer(device, sets_endpoint=False)
    ),
    f"set=1 public_key={KEY.hex()} remove=true": lambda device: device.remove_peer(KEY),
    f"set=1 replace_peers=true private_key={'00' * 32}": Device.clear,
    "set=1 listen_port=51820": Device.listen,
    "get=1": Device.read,
}


@pytest.mark.parametrize("lines", REQUESTS)
def test_each_request_has_exactly_these_lines(lines: str) -> None:
    with closing(WireGuardGo(ip_network("fd00::/8") if "fd00::" in lines else PINNED.overlay_net)) as wg:
        wg.prepare_answer(OK)
        REQUESTS[lines](wg.device)
        assert wg.read_requests() == [*lines.split(), "", ""]


def test_a_batch_is_one_request_with_its_changes_in_order(wg: WireGuardGo) -> None:
    wg.prepare_answer(OK)
    with wg.device.batch():
        wg.device.remove_peer(KEY2)
        set_peer(wg.device, sets_endpoint=False)
    lines = f"set=1 public_key={KEY2.hex()} remove=true public_key={KEY.hex()} {PEER_LINES} allowed_ip=10.1.2.3/32"
    assert wg.read_requests() == [*lines.split(), "", ""]
    assert not wg.is_given_up()


def test_a_batch_that_has_failed_somewhere_ends_the_connection(wg: WireGuardGo) -> None:
    """The warden then stops the node, because its books may lack a peer that wireguard-go still has."""
    wg.prepare_answer("errno=22\n\n")
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)), wg.device.batch():
        wg.device.remove_peer(KEY)
    assert wg.is_given_up()


def test_a_batch_with_one_record_out_of_bounds_changes_nothing_and_ends_the_connection(wg: WireGuardGo) -> None:
    def send_batch() -> None:
        with wg.device.batch():
            wg.device.remove_peer(KEY)
            set_peer(wg.device, PEER6)

    with pytest.raises(PermissionError):
        send_batch()
    assert wg.is_given_up()

    wg.prepare_answer(OK)
    wg.device.read()
    assert wg.read_requests() == ["get=1", "", ""]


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
errno=0

"""
READING = Reading(True, 51820, ANSWER[ANSWER.index("\npublic_key") : ANSWER.index("errno")].encode())


def test_a_reading_has_the_peers_and_never_the_private_key(wg: WireGuardGo) -> None:
    for answer, reading in ((ANSWER, READING), (f"private_key={SECRET}\n{OK}", Reading(True, 0, b""))):
        wg.prepare_answer(answer)
        assert wg.device.read() == reading
    assert SECRET not in repr(READING) + repr(vars(wg.device)) + repr(vars(wg.helpers_device))


def test_an_impossible_port_counts_as_none(wg: WireGuardGo) -> None:
    wg.prepare_answer(f"listen_port=65536\n{OK}")
    assert wg.device.read().port == 0


@pytest.mark.parametrize("line", [f"private_key={'77' * 32}\n", ""])
def test_a_key_that_another_program_has_changed_or_removed_is_noticed(line: str, wg: WireGuardGo) -> None:
    for answer in (ANSWER, f"{line}listen_port=51820\n{OK}"):
        wg.prepare_answer(answer)
        assert wg.device.read().has_key is (answer == ANSWER)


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

    assert READING == UserspaceDevice(Piecemeal(), PORT, 0).read()  # type: ignore[arg-type]


CALLS = [set_peer, Device.read, Device.clear]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("code", [errno.EINVAL, errno.EPERM, errno.EADDRINUSE, 4095])
def test_an_error_of_wireguard_go_raises_os_error_and_the_connection_stays(
    call: Callable[[Device], object], code: int, wg: WireGuardGo
) -> None:
    """wireguard-go sends the number of an error with a minus."""
    wg.prepare_answer(f"errno=-{code}\n\n")
    with pytest.raises(OSError, match=re.escape(os.strerror(code))) as raised:
        call(wg.device)
    assert code == raised.value.errno
    wg.read_requests()
    wg.prepare_answer(ANSWER)
    assert READING == wg.device.read()


GARBAGE = {
    "no errno": f"private_key={SECRET}\n\n",
    "nothing but the end": "\n\n",
    "errno is no number": f"private_key={SECRET}\nerrno={SECRET}\n\n",
    "errno is empty": "errno=\n\n",
    "errno too large for a reply": "errno=-65536\n\n",
    "errno too large for C": f"errno={10**30}\n\n",
    "errno too long for int": "errno=" + "9" * 5000 + "\n\n",
    "two answers": f"private_key={SECRET}\n{OK}{OK}",
    "text after errno": f"errno=0\nprivate_key={SECRET}\n\n",
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", GARBAGE)
def test_an_invalid_answer_raises_os_error_and_closes_the_connection(
    call: Callable[[Device], object], name: str, wg: WireGuardGo
) -> None:
    """Otherwise the rest of the answer could be taken for the next one."""
    wg.prepare_answer(GARBAGE[name])
    with pytest.raises(OSError, match="does not answer") as raised:
        call(wg.device)
    assert errno.EPROTO == raised.value.errno
    assert wg.is_disconnected()


@pytest.mark.parametrize("call", CALLS)
def test_the_end_of_wireguard_go_raises_os_error(call: Callable[[Device], object], wg: WireGuardGo) -> None:
    """Here wireguard-go ends in the middle of its answer."""
    wg.prepare_answer("errno=0\n")
    wg.exit()
    with pytest.raises(OSError, match="does not answer"):
        call(wg.device)


def test_a_missing_answer_raises_os_error_and_closes_the_connection(
    monkeypatch: pytest.MonkeyPatch, wg: WireGuardGo
) -> None:
    """A late answer would be taken for the next one. The closed connection stops the node."""
    monkeypatch.setattr(wireguard_go, "ANSWER_TIMEOUT_S", 0.05)
    with pytest.raises(OSError, match="does not answer"):
        wg.device.read()
    assert wg.is_disconnected()


def test_an_endless_answer_raises_os_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the answer could fill the memory."""
    monkeypatch.setattr(wireguard_go, "MAX_ANSWER_BYTES", 1000)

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
        UserspaceDevice(connection, PORT, 0).read()  # type: ignore[arg-type]
    assert connection.is_closed


uapi_lines = st.one_of(
    st.sampled_from(["public_key=" + "11" * 32, "errno=0", "errno=-22", "endpoint=[::1]:5", "rx_bytes=12", "="]),
    st.builds(
        "{}={}".format,
        st.sampled_from(["public_key", "endpoint", "listen_port", "private_key", "errno"]),
        st.text(st.characters(codec="utf-8", exclude_characters="\n"), max_size=10)
        | st.integers().map(str)
        | st.just("ff" * 32),
    ),
)


@given(answer=st.lists(uapi_lines, max_size=6).map("\n".join))
def test_every_answer_gives_a_reading_that_fits_into_a_reply_or_os_error(answer: str) -> None:
    """There is no other exception."""
    go = WireGuardGo()
    go.prepare_answer(answer + "\n\n")
    try:
        encode_reply(Op.READ, go.device.read().peers)
    except OSError as error:
        encode_reply(Op.READ, errno=error.errno)
    finally:
        go.close()


@pytest.mark.parametrize(
    "answer", [*GARBAGE.values(), f"private_key={SECRET}\nerrno=-22\n\n"], ids=[*GARBAGE, "refused"]
)
def test_the_private_key_is_in_no_exception(answer: str, wg: WireGuardGo) -> None:
    wg.prepare_answer(answer)
    with pytest.raises(OSError, match="Errno") as raised:
        wg.device.read()
    assert SECRET not in "".join([*traceback.format_exception(raised.value), repr(raised.value.__context__)])
