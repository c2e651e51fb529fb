"""The step "service", with real sockets on loopback. 127.0.0.9 stands in for the overlay address."""

from __future__ import annotations

import socket
from ipaddress import ip_address

import pytest

from wesher.admin.diagnosis import targets
from wesher.admin.diagnosis.targets import examine_own_service
from wesher.common.findings import Finding, Severity
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name


def examine(server: socket.socket) -> Finding:
    return examine_own_service(Name("db1"), Endpoint(ip_address("127.0.0.9"), server.getsockname()[1]))


def test_a_service_at_the_overlay_address_is_good() -> None:
    with socket.create_server(("127.0.0.9", 0)) as server:
        assert examine(server).severity is Severity.OK


def test_a_service_at_another_address_is_named_with_that_address() -> None:
    with socket.create_server(("127.0.0.2", 0)) as server:
        step = examine(server)
    assert step.fault is not None
    assert (step.fault.fault, step.fault.values["addresses"]) == (Fault.SERVICE_ELSEWHERE, "localhost (127.0.0.2)")


def test_a_socket_that_does_not_listen_is_no_service() -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.9", 0))
        step = examine(server)
    assert step.fault is not None
    assert step.fault.fault is Fault.SERVICE_ABSENT


def test_a_udp_service_is_neither_good_nor_broken() -> None:
    with socket.socket() as placeholder, socket.socket(type=socket.SOCK_DGRAM) as server:
        placeholder.bind(("127.0.0.9", 0))
        server.bind(placeholder.getsockname())
        assert examine(server).severity is Severity.UNKNOWN


def test_a_host_that_ignores_pings_but_accepts_the_probe_is_reported_without_a_port(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(targets, "measure_round_trip", lambda _: None)
    with socket.create_server(("127.0.0.9", 0)) as server:
        monkeypatch.setattr(targets, "DISCARD_PORT", server.getsockname()[1])
        step = targets._probe_host(Endpoint(ip_address("127.0.0.9"), 0))
    assert step is not None
    assert step.severity is Severity.OK
    assert "port" not in step.text
