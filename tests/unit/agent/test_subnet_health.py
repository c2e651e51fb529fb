"""The question to a host in a network behind this node, on the wire, and what the node announces then."""

from __future__ import annotations

import asyncio
import math
import socket
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from wesher.agent import subnets
from wesher.agent.mesh.peers.gateways import FAILURES_UNTIL_SILENT
from wesher.agent.subnets import SubnetProbe
from wesher.common.config.options import Route
from wesher.common.ipc.verdicts import format_verdicts
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.wording.faults import Fault

LOOPBACK = {4: ip_network("127.0.0.0/8"), 6: ip_network("::1/128")}
BROADCAST, PODS = ip_network("255.255.255.255/32"), ip_network("10.42.0.0/16")


@pytest.fixture(autouse=True)
def verdicts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the file of `wesher gateway`, which confirms all networks of these tests."""
    path = tmp_path / "verdicts"
    good = {("wg0", network): Fault.ACCEPTED for network in (*LOOPBACK.values(), BROADCAST, PODS)}
    path.write_text(format_verdicts(good, math.inf))
    monkeypatch.setattr(subnets, "VERDICTS_FILE", str(path))
    return path


@pytest.mark.parametrize("version", LOOPBACK)
def test_a_refusal_is_an_answer_and_a_service_notices_no_question(version: int) -> None:
    """Otherwise a service would log a broken connection every second. On a busy machine, a question can take longer
    than the kernel waits with the last packet of the handshake. So one of several is enough."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    host = str(LOOPBACK[version][1 if version == 4 else 0])
    announced = []
    with socket.socket(family, socket.SOCK_STREAM) as service:
        service.bind((host, 0))
        service.setblocking(False)
        route = Route(LOOPBACK[version], ip_address(host), service.getsockname()[1])

        def ask() -> bool:
            """Return whether the service has noticed the question."""
            asyncio.run(SubnetProbe("wg0", [route], announced.append).check_all())
            try:
                service.accept()[0].close()
            except BlockingIOError:
                return False
            return True

        asyncio.run(SubnetProbe("wg0", [route], announced.append).check_all())
        service.listen()
        assert not all(ask() for _ in range(20))
    assert [AdvertisedSubnet(route.network)] == announced[0] == announced[-1]


def test_a_host_without_a_way_to_it_is_silent_at_once_and_each_change_is_announced_once() -> None:
    """The network without a host to ask counts as good. The broadcast address has no TCP, so the kernel refuses it."""
    asked, other = BROADCAST, PODS
    announced = []
    probe = SubnetProbe("wg0", [Route(asked, ip_address("255.255.255.255")), Route(other)], announced.append)

    async def ask() -> None:
        async with asyncio.timeout(0.9):
            for _ in range(4):
                await probe.check_all()

    asyncio.run(ask())
    assert announced == [[AdvertisedSubnet(asked, is_silent=True), AdvertisedSubnet(other)]]
    assert [*probe.silent_since] == [asked]


def test_a_node_without_networks_announces_nothing() -> None:
    announced = []
    asyncio.run(SubnetProbe("wg0", (), announced.append).check_all())
    assert announced == []


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (format_verdicts({("wg0", PODS): Fault.GATEWAY_BLOCKED}, math.inf), Fault.GATEWAY_BLOCKED),
        (format_verdicts({("wg0", PODS): Fault.ACCEPTED}, 0), Fault.GATEWAY_UNWATCHED),
        (format_verdicts({("other", PODS): Fault.ACCEPTED}, math.inf), Fault.GATEWAY_NOT_SET_UP),
        ("", Fault.GATEWAY_NOT_SET_UP),
    ],
    ids=["blocked", "expired", "another mesh", "empty"],
)
def test_a_network_is_withdrawn_after_a_lasting_bad_verdict_and_returns_with_the_first_good_one(
    verdicts: Path, text: str, reason: Fault
) -> None:
    announced, good = [], verdicts.read_text()
    probe = SubnetProbe("wg0", [Route(PODS)], announced.append)
    asyncio.run(probe.check_all())
    verdicts.write_text(text)
    for _ in range(FAILURES_UNTIL_SILENT):
        assert announced == [[AdvertisedSubnet(PODS)]]
        asyncio.run(probe.check_all())
    assert (announced[-1], probe.unforwarded) == ([AdvertisedSubnet(PODS, is_silent=True)], {PODS: reason})
    verdicts.write_text(good)
    asyncio.run(probe.check_all())
    assert (announced[-1], probe.unforwarded) == ([AdvertisedSubnet(PODS)], {})
