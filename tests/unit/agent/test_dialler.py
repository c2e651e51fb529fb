"""Connections to a node whose contact names a second port."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address

import pytest

from wesher.agent import dialler as dialler_module
from wesher.agent.dialler import MAX_ADDRESSES_PER_CONTACT, Dialler
from wesher.common.config.options import Contact
from wesher.common.wire.endpoint import Endpoint

HOST = ip_address("127.0.0.1")


@contextmanager
def open_port(behaviour: str) -> Iterator[int]:
    """Yield a port that "accepts", "refuses" or "drops" connections. A full backlog makes the kernel drop them."""
    with socket.socket() as listener, ExitStack() as stack:
        listener.bind((str(HOST), 0))
        if behaviour != "refuses":
            listener.listen(0 if behaviour == "drops" else 8)
        if behaviour == "drops":
            stack.enter_context(socket.create_connection(listener.getsockname()))
        yield listener.getsockname()[1]


def dial(cluster_port: int, named_port: int, port: int) -> list[int]:
    """Dial `port`, and return the ports of the connections that got a protocol."""
    connected: list[int] = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            connected.append(transport.get_extra_info("peername")[1])
            transport.close()

    async def run() -> None:
        dialler = Dialler(cluster_port)
        dialler.on_contact_resolved(Contact("vps", named_port), [Endpoint(HOST, 0)])
        await asyncio.wait_for(dialler.connect(Recorder, Endpoint(HOST, port)), 30)
        async with asyncio.timeout(30):  # for the attempt that has lost
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

    asyncio.run(run())
    return connected


@pytest.mark.parametrize("named", ["accepts", "refuses", "drops"])
def test_a_working_cluster_port_is_used_whatever_the_named_port_does(named: str) -> None:
    with open_port("accepts") as cluster_port, open_port(named) as named_port:
        assert dial(cluster_port, named_port, cluster_port) == [cluster_port]


@pytest.mark.parametrize("cluster", ["refuses", "drops"])
def test_the_named_port_stands_in_for_a_blocked_cluster_port(cluster: str) -> None:
    with open_port(cluster) as cluster_port, open_port("accepts") as named_port:
        assert dial(cluster_port, named_port, cluster_port) == [named_port]


def test_only_one_connection_gets_a_protocol_if_both_ports_answer_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialler_module, "HEAD_START_S", 0)
    with open_port("accepts") as cluster_port, open_port("accepts") as named_port:
        assert len(dial(cluster_port, named_port, cluster_port)) == 1


def test_the_dial_fails_if_both_ports_do() -> None:
    with open_port("refuses") as cluster_port, open_port("refuses") as named, pytest.raises(ConnectionRefusedError):
        dial(cluster_port, named, cluster_port)


def test_a_dial_to_any_other_port_is_exact() -> None:
    with open_port("accepts") as named_port, open_port("refuses") as port, pytest.raises(ConnectionRefusedError):
        dial(7946, named_port, port)


def test_the_ports_follow_a_contacts_latest_addresses_up_to_a_limit() -> None:
    dialler, many = Dialler(7946), [Endpoint(ip_address("10.0.0.0") + number, 0) for number in range(1000)]
    dialler.on_contact_resolved(Contact("vps", 443), many)
    assert len(dialler.other_ports) == MAX_ADDRESSES_PER_CONTACT
    dialler.on_contact_resolved(Contact("vps", 443), [Endpoint(HOST, 0)])
    dialler.on_contact_resolved(Contact("plain", 0), many)
    dialler.on_contact_resolved(Contact("explicit", 7946), many)
    assert dialler.other_ports == {HOST: 443}
