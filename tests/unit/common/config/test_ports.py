"""The ports and protocols in access rules."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.config.options import format_access_rules, parse_access_rules
from wesher.common.config.ports import ALL_TRAFFIC, PROTOCOLS, PortRange, Ports
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy

port_range = st.builds(
    lambda first, length, protocol: PortRange(first, first + length, protocol),
    st.integers(1, 12),
    st.integers(0, 4),
    st.sampled_from(("", *PROTOCOLS)),
)
ports = st.lists(port_range, max_size=4).map(Ports)


def expand(ports: Ports) -> set[tuple[int, str]]:
    return {
        (port, protocol)
        for first, last, named in ports
        for port in range(first, last + 1)
        for protocol in ([named] if named else PROTOCOLS)
    }


@given(ports, ports)
def test_the_operators_work_as_for_sets(first: Ports, second: Ports) -> None:
    assert expand(first | second) == expand(first) | expand(second)
    assert expand(first & second) == expand(first) & expand(second)
    assert expand(first - second) == expand(first) - expand(second)
    assert (first - second) | (first & second) == first | first


@given(ports.filter(bool))
def test_ports_survive_being_written_and_stored(ports: Ports) -> None:
    assert Ports.parse(str(ports)) == Ports.decode(ports.encode()) == ports


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("bob:5432/tcp+53/UDP+80", "bob:5432/tcp+53/udp+80"),
        ("bob:*", "bob"),
        ("bob:192.168.7.0/24:*", "bob:192.168.7.0/24"),
        ("bob:[fd00::/64]:*/udp", "bob:[fd00::/64]:1-65535/udp"),
        ("bob:22/tcp//192.168.7.5:53/udp", "bob:22/tcp,bob:192.168.7.5:53/udp"),
    ],
)
def test_a_rule_is_read_as_people_write_it(written: str, meant: str) -> None:
    assert format_access_rules(parse_access_rules(written)) == meant


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("tcp/22", "after each port"),
        ("tcp:22", "after each port"),
        ("22tcp", "after each port"),
        ("tcp", r"use \*/tcp"),
        ("22/sctp", "must be tcp or udp"),
        ("22/tcp/udp", "must be tcp or udp"),
        ("22/", "must be tcp or udp"),
        ("70000/tcp", "1 to 65535"),
        ("22+*", "no others beside it"),
        ("any", r"use \*"),
    ],
)
def test_a_mistake_is_named(text: str, fix: str) -> None:
    with pytest.raises(ValueError, match=fix):
        Ports.parse(text)


def test_a_rule_without_a_protocol_is_stored_as_earlier_releases_expect() -> None:
    assert Ports.parse("22+80-89").encode() == ((22, 22), (80, 89))
    assert ALL_TRAFFIC.encode() == ()


def test_the_digest_depends_on_the_protocols_but_not_on_their_spelling() -> None:
    tcp, udp, both, each = (
        digest_policy(Policy.parse(text)) for text in ("a:22/tcp", "a:22/udp", "a:22", "a:22/udp,a:22/tcp")
    )
    assert len({tcp, udp, both}) == 3
    assert each == both


def test_what_is_left_of_all_traffic_names_the_exceptions() -> None:
    assert (ALL_TRAFFIC - Ports.parse("22/tcp+80")).describe() == "every port except 22/tcp, 80"
