"""The table of health checks, and which findings replace which."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import status
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis import checkup
from wesher.admin.diagnosis.checkup import HEALTH_CHECKS, Check, RootCheck, check_health, drop_symptoms
from wesher.admin.diagnosis.status_faults import StatusFault
from wesher.common.findings import Finding, Severity, problem_from, warning, warning_from
from wesher.common.wording import advice
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name


def make(fault: Fault, **values: object) -> Diagnosis:
    """Return the fault with a different made-up word for each value, so that no two texts end alike."""
    return fault(**{field: Name(f"{fault.name}-{field}") for field in fault.fields} | values)


def examined(fault: Fault, cause: Fault) -> Finding:
    return StatusFault(make(fault), examined=Name("db1")).explain(make(cause))


CLOSED = problem_from(make(Fault.FIREWALL_CLOSED))
SILENT = problem_from(make(Fault.HIDDEN_ALL_SILENT))
MUTE = warning_from(make(Fault.TUNNELLED_DROPPED))


def test_each_check_has_a_name_of_its_own() -> None:
    assert len({check.name for check in HEALTH_CHECKS}) == len(HEALTH_CHECKS)


@pytest.mark.parametrize("symptom", [SILENT, examined(Fault.GOSSIP_SILENT, Fault.CLOSED_HERE)])
def test_closed_ports_replace_their_symptoms(symptom: Finding) -> None:
    assert drop_symptoms([CLOSED, symptom]) == [CLOSED]
    assert drop_symptoms([symptom]) == [symptom]


@pytest.mark.parametrize(
    "other",
    [
        examined(Fault.FAILED, Fault.CLOSED_HERE),
        examined(Fault.GOSSIP_SILENT, Fault.CLOSED_THERE),
        problem_from(make(Fault.GUEST_PORT_CLOSED)),
    ],
)
def test_closed_ports_hide_nothing_that_opening_them_may_not_fix(other: Finding) -> None:
    assert drop_symptoms([CLOSED, other]) == [CLOSED, other]


def test_every_fault_whose_fix_opens_the_ports_counts_as_their_symptom() -> None:
    faults = {fault for fault in Fault if "open_ports" in fault.fields} - {Fault.GUEST_PORT_CLOSED}
    findings = drop_symptoms([problem_from(make(fault)) for fault in faults])
    assert findings == [CLOSED]


def test_closed_ports_are_not_repeated_if_they_are_the_cause_of_another_problem() -> None:
    failure = examined(Fault.HIDDEN_FAILED_TOGETHER, Fault.FIREWALL_CLOSED)
    assert drop_symptoms([CLOSED, failure]) == [failure]


def test_a_peers_firewall_is_only_blamed_if_this_hosts_has_no_problem() -> None:
    closed = make(Fault.INGRESS_CLOSED)
    assert drop_symptoms([problem_from(closed), MUTE]) == [problem_from(closed)]
    assert drop_symptoms([warning_from(closed), MUTE]) == [warning_from(closed), MUTE]


def test_a_finding_keeps_its_fault_on_the_way_from_roots_process() -> None:
    findings = [problem_from(make(fault)) for fault in Fault]
    assert pickle.loads(pickle.dumps(findings)) == findings


def summarize(findings: Sequence[Finding]) -> list[tuple[str, str]]:
    return [(finding.check, finding.text) for finding in findings]


def test_a_row_is_all_that_a_check_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    table = (
        RootCheck("root's", lambda _: [CLOSED, Finding(Severity.NOTE, "unimportant")]),
        Check("anybody's", lambda node: [SILENT, MUTE, warning(str(node.status.node.name))]),
    )
    answer = read(NodeStatus, status())
    monkeypatch.setattr(advice, "_setup", advice.Setup())
    monkeypatch.setattr(checkup, "HEALTH_CHECKS", table)
    monkeypatch.setattr(checkup, "TunnelExaminer", Mock())
    monkeypatch.setattr(checkup, "read_configured_ingress", Mock())
    monkeypatch.setattr(Daemon, "get", lambda *_: answer)

    result = check_health(Daemon("/nowhere", "wgtest"))
    assert summarize(result.problems) == [("root's", CLOSED.text)]
    assert summarize(result.warnings) == [("anybody's", MUTE.text), ("anybody's", str(answer.node.name))]
    assert result.is_firewalled
