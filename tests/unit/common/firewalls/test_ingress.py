"""How much it matters that another firewall drops what comes out of the tunnels."""

from __future__ import annotations

import pytest

from tests.unit.firewalls import make_ingress
from wesher.common.findings import Severity
from wesher.common.policy.policy import Policy


@pytest.mark.parametrize(
    ("tcp", "udp", "rules", "expected"),
    [
        ((), (), "", Severity.PROBLEM),
        ((7946,), (68, 7946, 51820), "web1:22", Severity.PROBLEM),
        ((), (), "none", None),
        ((), (), "web1:192.168.7.0/24:443", None),
        ((22,), (), "", Severity.NOTE),
        ((), (53,), "", Severity.NOTE),
        ((22,), (), "admin*", Severity.NOTE),
        ((22,), (53,), "web1:22+53", None),
        ((22,), (), "web1:22+5432", Severity.WARNING),
        ((22, 8000), (), "web1:8000-8001", Severity.WARNING),
    ],
)
def test_the_access_rules_say_what_is_intended(
    tcp: tuple[int, ...], udp: tuple[int, ...], rules: str, expected: Severity | None
) -> None:
    findings = make_ingress(tcp, udp).judge(Policy.parse(rules), has_owner=True, is_gateway=False)
    assert [finding.severity for finding in findings] == ([expected] if expected else [])


def test_a_gateway_need_not_accept_connections_itself() -> None:
    (finding,) = make_ingress().judge(Policy(), has_owner=True, is_gateway=True)
    assert finding.severity is Severity.WARNING


@pytest.mark.parametrize(("rules", "is_exposed"), [("", True), ("*", True), ("web1:22", False)])
def test_the_form_for_one_port_is_offered_unless_access_rules_protect_the_host(rules: str, is_exposed: bool) -> None:
    (finding,) = make_ingress().judge(Policy.parse(rules), has_owner=False, is_gateway=False)
    text = finding.text
    assert text.endswith(" sudo ufw allow in on wgoverlay")
    assert ("ufw allow in on wgoverlay to any port" in text, "allow=none" in text) == (is_exposed, False)
