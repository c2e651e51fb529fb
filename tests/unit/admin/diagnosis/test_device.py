"""What the node that serves a guest can tell about the device."""

from __future__ import annotations

import json
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from tests.unit.cli import status_answers
from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis import device
from wesher.admin.diagnosis.device import Sample
from wesher.common import waiting
from wesher.common.findings import Finding, Severity
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name

HOME, TRAIN = "45.33.1.1:4000", "45.33.2.2:5000"
NAS = ip_address("192.168.7.50")

ANSWER = status_answers.status(
    status_answers.peer(name="gateway", endpoint="45.33.3.3"),
    subnets=({"subnet": "192.168.7.0/24", "gateway": "gateway", "unhealthy": False, "others": []},),
    routes=({"subnet": "192.168.1.0/24", "health_check": None, "failing_for_s": None},),
)
STATUS = parse_json(json.dumps(ANSWER).encode(), NodeStatus)


def examine(
    monkeypatch: pytest.MonkeyPatch, packets: dict[float, str], *, handshake_s: int = 40, own_address: str = "45.33.9.9"
) -> Finding:
    """Examine a device that was last at HOME. `packets` has their sources, by the seconds after which they arrive."""
    clock = SimpleNamespace(now_s=0.0)

    def sleep(duration_s: float) -> None:
        clock.now_s += duration_s

    def read_samples() -> dict[str, Sample]:
        sources = [HOME, *(source for time_s, source in packets.items() if time_s <= clock.now_s)]
        return {"phone": Sample(endpoint=sources[-1], last_handshake_s=handshake_s, received_bytes=32 * len(sources))}

    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: clock.now_s, sleep=sleep))
    monkeypatch.setattr(device, "_read_samples", read_samples)
    monkeypatch.setattr(device, "_read_link_port", lambda: 51821)
    monkeypatch.setattr(device, "find_guest_port_fault", lambda _: None)
    monkeypatch.setattr(device, "find_default_route_sources", lambda: [ip_address(own_address)])
    return device.examine_device(STATUS, Name("phone"), NAS)


@pytest.mark.parametrize(
    ("packets", "fault"),
    [
        pytest.param({25: HOME}, None, id="idle"),
        pytest.param({10: TRAIN, 35: TRAIN}, None, id="roaming"),
        pytest.param({}, Fault.GUEST_GONE, id="switched off since its handshake"),
        pytest.param({20: TRAIN, 45: HOME}, Fault.GUEST_SHARED, id="two idle devices"),
        pytest.param({0.2: HOME, 1: TRAIN, 1.5: HOME}, Fault.GUEST_SHARED, id="two busy devices"),
    ],
)
def test_a_device_is_judged_by_its_next_packets(
    monkeypatch: pytest.MonkeyPatch, packets: dict[float, str], fault: Fault | None
) -> None:
    step = examine(monkeypatch, packets)
    assert (step.severity is Severity.OK, step.fault and step.fault.fault) == (fault is None, fault)


@pytest.mark.parametrize("handshake_s", [40, 400])
@pytest.mark.parametrize(("own_address", "is_mentioned"), [("192.168.1.5", True), ("45.33.9.9", False)])
def test_hairpin_nat_is_only_suggested_for_a_node_behind_a_router(
    monkeypatch: pytest.MonkeyPatch, handshake_s: int, own_address: str, is_mentioned: bool
) -> None:
    step = examine(monkeypatch, {}, handshake_s=handshake_s, own_address=own_address)
    assert step.fault is not None
    assert ("hairpin" in step.fault.remedy) == is_mentioned


@pytest.mark.parametrize(
    ("source", "destination", "is_there"),
    [
        ("45.33.3.3", "192.168.7.50", True),
        ("45.33.1.1", "192.168.7.50", False),
        ("192.168.1.77", "192.168.1.50", True),
        ("192.168.1.77", "192.168.7.50", False),
        ("45.33.3.3", "192.168.1.50", False),
    ],
)
def test_a_device_is_in_an_office_if_it_has_an_address_there_or_that_of_its_gateway(
    source: str, destination: str, is_there: bool
) -> None:
    assert device.is_next_to(STATUS, ip_address(source), ip_address(destination)) == is_there
