"""Whatever the other side sends, a probe ends in time, and blames the cluster key only on evidence."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address

import pytest

from tests.unit.cli.saved_state import KEY, OTHER_KEY
from wesher.admin.diagnosis import probes
from wesher.admin.diagnosis.contacts import find_contact_fault
from wesher.admin.diagnosis.probes import EndpointProbe, OwnPort, ProbeSettings, exchange
from wesher.admin.joining import mesh_view
from wesher.common.config.options import Contact
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import ErrorReply, Ping
from wesher.common.wire.stream import encrypt_stream
from wesher.common.wording.faults import Fault

HERE = ip_address("127.0.0.1")
PROBER = EndpointProbe(ProbeSettings((KEY,), HERE, None, 7946, 9, 1420), OwnPort(HERE, 7946, "", ()))


def test_a_member_that_sends_without_a_pause_cannot_extend_a_probe() -> None:
    """Its datagrams are no answers. The time limit ends the probe, although more of them are waiting."""
    with socket.socket(type=socket.SOCK_DGRAM) as prober, socket.socket(type=socket.SOCK_DGRAM) as member:
        for end in (prober, member):
            end.bind(("127.0.0.1", 0))
        for _ in range(64):
            member.sendto(b"x", prober.getsockname())
        assert list(PROBER._receive_acks([prober], {1}, 0)) == []
        assert prober.recv(1, socket.MSG_DONTWAIT) == b"x"


def test_an_answer_that_trickles_in_cannot_extend_an_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probes, "MAX_DATAGRAM_BYTES", 1)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(refuse_with(KEY))
        with pytest.raises(TimeoutError):
            exchange(ours, Ping(1, ""), Keyring([KEY]), deadline=time.monotonic())


def refuse_with(key: bytes) -> bytes:
    return encrypt_stream(encode(ErrorReply("no")), Keyring([key]), bytes(12))


@contextmanager
def answering(reply: Callable[[bytes], bytes | None]) -> Iterator[int]:
    """Yield a port that answers one connection and closes it. If `reply` returns None, it waits in silence."""

    def serve() -> None:
        with suppress(OSError), listener.accept()[0] as stream:
            answer = reply(stream.recv(65536))
            if answer is None:
                stream.recv(1)
            else:
                stream.sendall(answer)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield listener.getsockname()[1]
        thread.join()


@pytest.mark.full
@pytest.mark.parametrize(
    ("reply", "fault", "failure"),
    [
        pytest.param(lambda _: refuse_with(OTHER_KEY), Fault.FOREIGN_KEY, mesh_view.OTHER_KEY, id="another mesh"),
        pytest.param(lambda _: b"HTTP/1.1 302 Found\r\n", Fault.NOT_WESHER, mesh_view.NOT_WESHER, id="captive portal"),
        pytest.param(lambda _: b"", Fault.NOT_WESHER, mesh_view.NOT_WESHER, id="database"),
        pytest.param(lambda _: None, Fault.NOT_WESHER, mesh_view.NOT_WESHER, id="stuck daemon"),
        pytest.param(lambda request: request, Fault.NOT_WESHER, mesh_view.NOT_WESHER, id="echo"),
    ],
)
def test_only_an_encrypted_answer_is_blamed_on_the_cluster_key(reply, fault, failure) -> None:
    """`check` and `why` use the probe, and `join` uses the view."""
    with answering(reply) as port:
        (result,) = PROBER.probe_endpoints([Endpoint(HERE, port)])
    found = find_contact_fault("db1", result, (port, 51820), str)
    assert found is not None
    assert (found.fault, "key" in str(found)) == (fault, fault is Fault.FOREIGN_KEY)
    with answering(reply) as port:
        assert mesh_view._query_mesh([Contact("127.0.0.1", port)], KEY, "new", b"", b"").failures == (failure,)
