"""Local programs connect to this node's own overlay address too. Once the link has lost it, their packets must not
follow the default route."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from privhelper.bounds import Address
from tests.hostile.helper_machine import RECORDS, HelperMachine
from tests.hostile.operator_settings import GATEWAY, GATEWAY6, OVERLAY, OVERLAY6
from tests.lab import until
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import VERSION, Op

pytestmark = pytest.mark.root


@pytest.fixture(scope="module", params=[OVERLAY, OVERLAY6], ids=["IPv4", "IPv6"])
def options(request: pytest.FixtureRequest) -> tuple[str, ...]:
    return "--overlay-net", request.param


@pytest.fixture(scope="module")
def routed_machine() -> Iterator[HelperMachine]:
    with HelperMachine() as made:
        made.node.inside.ip(f"route add default via {GATEWAY}", f"route add default via {GATEWAY6}")
        yield made


@pytest.fixture
def machine(routed_machine: HelperMachine) -> Iterator[HelperMachine]:
    """Return a machine with default routes, on which no address is blocked."""
    yield routed_machine
    routed_machine.reset()
    routed_machine.node.run("sh", "-c", f"rm -f {RECORDS}.*; ip route flush type unreachable")
    routed_machine.node.run("ip", "-6", "route", "flush", "type", "unreachable")


def trace(machine: HelperMachine, address: Address) -> str:
    """Return where a local program's packet for `address` goes: "here", "router" or "nowhere"."""
    if f" {address}/" in machine.node.run("ip", "-6", "address").stdout:  # the kernel adds its route asynchronously
        until(lambda: machine.node.run("ip", "-6", "route", "show", "table", "local", str(address)).stdout, 5, "local")
    route = machine.node.run("ip", "route", "get", str(address), check=False).stdout.split()
    if "local" in route:
        return "here"
    if "via" in route:
        return "router"
    return "nowhere"


def test_the_former_address_is_blocked_after_set_addr(machine: HelperMachine, options: tuple[str, ...]) -> None:
    """Only the administrator's stop of a helper that was started by hand opens it."""
    machine.ensure_helper(*options)
    with closing(machine.connect()) as agent:
        first, second = agent.set_address(0), agent.set_address(1)
        assert ("nowhere", "here") == (trace(machine, first), trace(machine, second))
        agent.set_address(0)
        assert ("here", "nowhere") == (trace(machine, first), trace(machine, second))
    machine.stop()
    assert ("router", "router") == (trace(machine, first), trace(machine, second))


@pytest.mark.parametrize("farewell", [encode_request(Op.BYE), bytes([VERSION])], ids=["BYE", "a violation"])
def test_the_address_is_blocked_after_the_agent_has_ended_the_helper(
    machine: HelperMachine, options: tuple[str, ...], farewell: bytes
) -> None:
    helper = machine.ensure_helper(*options)
    with closing(machine.connect()) as agent:
        address = agent.set_address(0)
        agent.send(farewell)
    helper.wait(15)
    assert "nowhere" == trace(machine, address)
    machine.ensure_helper(*options)
    assert "nowhere" == trace(machine, address)


def test_the_address_is_blocked_after_the_service_has_stopped(machine: HelperMachine, options: tuple[str, ...]) -> None:
    machine.start_helper(*options, is_service=True)
    helper = machine.ensure_helper(*options)
    with closing(machine.connect()) as agent:
        address = agent.set_address(0)
        helper.signal(signal.SIGTERM)
        agent.request(Op.BYE)
    assert helper.wait(15) == 0
    assert "nowhere" == trace(machine, address)


def test_an_inherited_address_is_blocked_although_the_agent_never_asks_for_it(
    machine: HelperMachine, options: tuple[str, ...]
) -> None:
    """Before an upgrade, the previous helper had neither blocked nor recorded it."""
    helper = machine.ensure_helper(*options)
    with closing(machine.connect()) as agent:
        address = agent.set_address(0)
        helper.kill()
    machine.node.run("sh", "-c", f"rm {RECORDS}.blocked && ip route delete unreachable {address}")

    machine.ensure_helper(*options)
    assert "here" == trace(machine, address)
    machine.connect().request(Op.BYE)

    assert "nowhere" == trace(machine, address)
