"""The pinned options: the values that they accept, and those that they refuse."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import fields, replace
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.owner import Owner
from tests.unit.default_options import DEFAULTS
from tests.unit.warden.helper_with_fakes import Helper
from tests.unit.warden.strategies import pinned
from wesher.agent.helper.client import PinnedPolicy
from wesher.common.config.options import (
    AGENT_OPTIONS,
    DAEMON_OPTIONS,
    HELPER_OPTIONS,
    NODE_NAME_OPTION,
    PINNED_OPTIONS,
    Option,
    Route,
    describe_value,
    parse_access_rules,
    parse_port,
)
from wesher.common.config.start_options import StartOptions, build_pinned
from wesher.launcher.helper.arguments import parse_arguments
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.protocol import Op, Topic

OPTIONS: Mapping[str, Option] = {option.name: option for option in (NODE_NAME_OPTION, *PINNED_OPTIONS, *AGENT_OPTIONS)}
OFFICE, HOME, CLUSTER = map(ip_network, ("192.168.7.0/24", "192.168.1.20/32", "fd00:7::/64"))
OWNED = "--owner", Owner().option


@pytest.mark.covers("C-42")
@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("node-name", "node-a", "node-a"),
        ("node-name", "Node.Example.org", "Node.Example.org"),
        ("node-name", "x" * 64, "x" * 64),
        ("node-name", "-_!~", "-_!~"),
        ("overlay-net", "10.0.0.0/8", ip_network("10.0.0.0/8")),
        ("overlay-net", "10.1.2.3/8", ip_network("10.0.0.0/8")),
        ("overlay-net", "192.168.1.4/30", ip_network("192.168.1.4/30")),
        ("overlay-net", "100.64.0.0/10", ip_network("100.64.0.0/10")),
        ("overlay-net", "10.0.0.0/9", ip_network("10.0.0.0/9")),
        ("overlay-net", "FD00::1/8", ip_network("fd00::/8")),
        ("overlay-net", "2001:db8::/126", ip_network("2001:db8::/126")),
        ("interface", "wgoverlay", "wgoverlay"),
        ("interface", "x" * 15, "x" * 15),
        ("interface", "wg-0_1.2@", "wg-0_1.2@"),
        ("interface", "...", "..."),
        ("wireguard-port", "1", 1),
        ("wireguard-port", "65535", 65535),
        ("wireguard-port", "051820", 51820),
        ("mtu", "576", 576),
        ("mtu", "65535", 65535),
        ("max-peers", "1", 1),
        ("max-peers", "4000", 4000),
        ("keepalive", "0", 0),
        ("keepalive", "25", 25),
        ("keepalive", "65535", 65535),
        ("hosts-suffix", "mesh", "mesh"),
        ("hosts-suffix", "mesh.example", "mesh.example"),
        ("hosts-suffix", "site_1.example", "site_1.example"),
        ("hosts-suffix", ".Mesh.Example.", "Mesh.Example"),
        ("hosts-suffix", "x" * 63, "x" * 63),
        ("address", "10.0.0.5", ip_address("10.0.0.5")),
        ("address", "fd00::5", ip_address("fd00::5")),
        ("hosts-file", "/etc/hosts", "/etc/hosts"),
        ("hosts-file", "/run/a b/../hosts", "/run/a b/../hosts"),
        ("routes", "192.168.7.0/24", (Route(OFFICE),)),
        ("routes", "192.168.7.0/24=192.168.7.1", (Route(OFFICE, ip_address("192.168.7.1")),)),
        (
            "routes",
            "192.168.7.0/24=192.168.7.1:443, fd00:7::/64=[fd00:7::1]:80",
            (Route(OFFICE, ip_address("192.168.7.1"), 443), Route(CLUSTER, ip_address("fd00:7::1"), 80)),
        ),
        ("routes", "fd00:7::/64=fd00:7::1", (Route(CLUSTER, ip_address("fd00:7::1")),)),
        ("accept-routes", "192.168.7.0/24,192.168.1.20", (AcceptedSubnet(OFFICE), AcceptedSubnet(HOME))),
        ("accept-routes", "192.168.7.0/24=gw1+gw2", (AcceptedSubnet(OFFICE, ("gw1", "gw2")),)),
        ("allow", "Web*:22+80-89, db1", (("web*", ((22, 22), (80, 89)), None), ("db1", (), None))),
    ],
)
def test_an_option_converts_valid_values(name: str, text: str, value: Any) -> None:
    assert value == OPTIONS[name].parse(text)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("node-name", text) for text in ("", "x" * 65, "a b", "a\n", "a\0", "\x7f", "hôte", " ")),
        *(
            ("overlay-net", text)
            for text in (
                "", "x", "10.0.0.0", "10.0.0.1/32", "10.0.0.0/31", "10.0.0.0/33", "10.0.0.0/-1", "10.0.0.0/8/8",
                "0.0.0.0/0", "127.0.0.0/8", "127.1.0.0/16", "224.0.0.0/4", "239.1.0.0/16", "169.254.0.0/16", "10/8",
                "::/0", "::1/128", "fd00::/127", "fd00::/128", "ff00::/8", "fe80::/10", "fd00::%eth0/64",
                "0.0.0.0/8", "126.0.0.0/7", "169.0.0.0/8", "169.254.7.0/24", "128.0.0.0/1", "240.0.0.0/4", "::/8",
                "::ffff:169.254.0.0/112", "fe00::/8", "fe80::/64", "febf::/16", "f000::/4", "8000::/1",
                "fe80::1%1/64", "10.0.0.0/8 ", "10.0.0.0/8\n",
            )
        ),
        *(
            ("interface", text)
            for text in ("", "x" * 16, "a/b", "a:b", "a b", "a%d", ".", "..", "a\n", "a\0", "\x1b", "wgö", "\u00a0")
        ),
        *(
            (number, text)
            for number in ("wireguard-port", "mtu", "max-peers")
            for text in ("", "0", "-1", "65536", "+80", "1e3", "0x50", " 80", "80\n", "8_0", "٨٠", "²", "9" * 5000)
        ),
        ("wireguard-port", "0000065535123"),
        ("wireguard-port", "00000000000000000080"),
        ("mtu", "575"),
        ("max-peers", "4001"),
        *(("keepalive", text) for text in ("", "-1", "65536", "25s", "2.5", "off")),
        *(
            ("hosts-suffix", text)
            for text in (
                "", ".", "..", "a..b", "-a", "a-.b", "a b", "a!b", "mésh", "x" * 64, "a." * 32 + "a", "a\n", "%",
            )
        ),
        *(("address", text) for text in ("", "x", "10.0.0.5/8", "10.0.0", "010.0.0.1", "fd00::1%eth0", "10.0.0.5 ")),
        *(
            (name, text)
            for name in ("routes", "accept-routes")
            for text in (
                "", ",", "x", "192.168.7.1/24", "0.0.0.0/0", "::/0", "127.0.0.0/8", "224.0.0.0/8", "fe80::%eth0/64",
                "192.168.7.0/24,192.168.7.0/24", "192.168.7.0/24,192.168.0.0/16", "192.168.7.0/24=",
                ",".join(f"192.168.{number}.0/24" for number in range(17)),
            )
        ),
        *(("routes", f"192.168.7.0/24={text}") for text in ("x", "192.168.8.1", "192.168.7.1:0", "fd00::1", "gw:80")),
        *(("accept-routes", f"192.168.7.0/24={text}") for text in ("+", "gw 1", "gw1+", "****", "+".join("abcdefghi"))),
        *(("allow", text) for text in ("", ",", "a b", "a*b*c*d*", ":22", "a:", "a:0", "a:65536", "a:ssh", "a:9-1")),
        *(("allow", text) for text in ("a:1-", "a:1+", "a:1:2", "a:80,443", "a:" + "1+" * 256 + "1", "a:22//", "a://22")),
        ("allow", ",".join(f"node:{number + 1}" for number in range(257))),
        *(("hosts-file", text) for text in ("", "hosts", "./hosts", "../etc/hosts", "~/hosts")),
    ],
)  # fmt: skip
def test_an_option_refuses_invalid_values(name: str, text: str) -> None:
    """The error says what to give."""
    with pytest.raises(ValueError, match=r"; (use|list) .*\w") as raised:
        OPTIONS[name].parse(text)
    assert raised.value.__cause__ is None


@given(st.text(st.sampled_from("0123456789"), max_size=20) | st.text(max_size=8))
def test_a_port_is_in_its_range_or_refused_for_any_text(text: str) -> None:
    try:
        port = parse_port(text)
    except ValueError:
        return
    assert 1 <= port == int(text) <= 65535


def test_the_defaults_are_those_of_the_original() -> None:
    assert replace(DEFAULTS, extra_suffix="mesh") == parse_arguments(["--node-name=node-a"], {}).pinned


@pytest.mark.covers("C-62")
def test_without_a_node_name_the_host_name_is_used() -> None:
    """The original does the same."""
    assert socket.gethostname() == parse_arguments([], {}).pinned.node_name


@pytest.mark.covers("C-62")
def test_a_host_name_that_cannot_name_a_node_is_an_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The user must then give another name."""
    monkeypatch.setattr(socket, "gethostname", lambda: "hôte")
    with pytest.raises(SystemExit, match="2"):
        parse_arguments([], {})
    assert "is not a valid node name" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    "argv",
    [
        ["--overlay-net=10.0.0.0/33"],
        ["--interface=a/b"],
        ["--wireguard-port=0"],
        ["--mtu=1"],
        ["--max-peers=4001"],
        ["--allow=db1"],
        ["--allow=db1", *OWNED, "--unsigned=all"],
        ["--hosts-file=hosts"],
        ["--overlay-net=fd00::/8", "--mtu=1279"],
        ["--node-nam=x"],
        ["--join=192.0.2.1"],
        ["--no-etc-hosts=yes"],
        ["--accept-routes=fd00:7::/64"],
        ["--accept-routes=8.0.0.0/6"],
        ["--accept-routes=192.168.7.0/24=gw1"],
        ["--accept-routes=192.168.7.0/24=gw1", *OWNED, "--unsigned=all"],
        ["--accept-routes=192.168.7.0/24=gw*", *OWNED, "--unsigned=db1,GW1"],
        ["--accept-routes=10.42.0.0/16", "--static-addresses", "--address=10.42.0.5"],
        ["extra"],
    ],
)
def test_a_wrong_command_line_ends_with_status_2(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Abbreviations and the options of the agent are wrong, too."""
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["--node-name=node-a", *argv], {})
    assert "error:" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    ("net", "mtu", "is_valid"), [("fd00::/8", 1280, True), ("fd00::/8", 1279, False), ("10.0.0.0/8", 576, True)]
)
def test_an_ipv6_overlay_needs_an_mtu_of_at_least_1280(net: str, mtu: int, is_valid: bool) -> None:
    """With a smaller one, Linux removes IPv6 from the link."""
    options = StartOptions.from_values({"overlay_net": ip_network(net), "mtu": mtu})
    if is_valid:
        assert mtu == build_pinned("node-a", options).mtu
    else:
        with pytest.raises(ValueError, match="at least 1280"):
            build_pinned("node-a", options)


@pytest.mark.parametrize(
    ("net", "address", "error"),
    [
        ("10.0.0.0/24", "10.0.0.1", None),
        ("10.0.0.0/24", "10.0.0.254", None),
        ("fd00::/64", "fd00::1", None),
        (
            "10.0.0.0/24",
            "10.0.0.0",
            "--address 10.0.0.0 is the first or last address of 10.0.0.0/24, which many programs",
        ),
        ("10.0.0.0/24", "10.0.0.255", "is the first or last address of 10.0.0.0/24"),
        ("fd00::/64", "fd00::", "is the first or last address of fd00::/64"),
        ("fd00::/64", "fd00::ffff:ffff:ffff:ffff", "is the first or last address of fd00::/64"),
        ("10.0.0.0/24", "10.0.1.0", "--address 10.0.1.0 is outside the overlay net 10.0.0.0/24; choose one inside it"),
        ("10.0.0.0/24", "::10.0.0.1", "is outside the overlay net"),
        ("fd00::/64", "10.0.0.1", "is outside the overlay net"),
    ],
)
def test_a_given_address_must_be_inside_the_overlay_net(
    net: str, address: str, error: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    """It may be neither the first nor the last address."""
    argv = ["--node-name=a", "--static-addresses", f"--overlay-net={net}", f"--address={address}"]
    if error is None:
        assert ip_address(address) == parse_arguments(argv, {}).pinned.address
        return
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(argv, {})
    assert error in capsys.readouterr().err.splitlines()[-1]


def test_a_given_address_needs_static_addresses(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise all other nodes would refuse it. But --static-addresses needs no --address, because the node can use
    the address of its name."""
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["--address=10.0.0.5"], {})
    assert "set --static-addresses on every node, or remove --address" in capsys.readouterr().err.splitlines()[-1]
    found = parse_arguments(["--static-addresses"], {}).pinned
    assert (found.static_addresses, found.address) == (True, None)


def test_with_an_owner_a_given_address_needs_no_other_option() -> None:
    found = parse_arguments(["--node-name=a", "--address=10.0.0.5", f"--owner={Owner().option}"], {}).pinned
    assert (found.static_addresses, str(found.address)) == (False, "10.0.0.5")


@given(pinned)
def test_all_pinned_options_fit_into_the_greeting(value: Pinned) -> None:
    """So no option accepts a value that the protocol cannot send."""
    reply = PinnedPolicy.from_json(Helper(value).send(Op.READ, Topic.GREETING, 0))
    assert replace(value, hosts_file="") == Pinned(*(getattr(reply, field.name) for field in fields(Pinned)))


def test_each_pinned_option_has_its_own_variable() -> None:
    """The names are those of the original."""
    variables = {option.env_var for option in PINNED_OPTIONS}
    assert {"WESHER_OVERLAY_NET", "WESHER_INTERFACE", "WESHER_WIREGUARD_PORT", "WESHER_NO_ETC_HOSTS"} <= variables
    assert len(PINNED_OPTIONS) == len(variables)


def test_names_that_are_signed_can_choose_peers_and_gateways() -> None:
    """Other names can still be unsigned."""
    argv = ["--node-name=node-a", *OWNED, "--unsigned=go1", "--accept-routes=192.168.7.0/24=gw1"]
    pinned = parse_arguments(argv, {}).pinned
    assert pinned.accept_routes == (AcceptedSubnet(OFFICE, ("gw1",)),)


def test_every_option_has_a_field_in_the_typed_record() -> None:
    names = {one.name for one in fields(StartOptions)} - {"explicit_names", "command_line_names"}
    assert names == {option.field_name for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}


def test_a_chosen_name_cannot_be_a_list_but_a_host_name_is_taken_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Go wesher accepts any host name."""
    monkeypatch.setattr(socket, "gethostname", lambda: "a,b")
    assert parse_arguments([], {}).pinned.node_name == "a,b"
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["--node-name=a,b"], {})


@pytest.mark.parametrize(
    "text", ["none", "anna+ops-*:22+80-89", "ci:192.168.7.0/24", "ci:192.168.7.5:22", "ci:[fd00:7::/64]:22,db1"]
)
def test_access_rules_are_printed_as_they_are_written(text: str) -> None:
    assert describe_value(parse_access_rules(text)) == text


def test_many_names_with_the_same_ports_become_one_rule() -> None:
    rules = parse_access_rules(",".join(f"person{number}:{22 + number % 2}" for number in range(250)))
    assert [(len(rule.names), rule.ports) for rule in rules] == [(125, ((22, 22),)), (125, ((23, 23),))]
    with pytest.raises(ValueError, match="too long"):
        parse_access_rules("+".join(f"person{number}" for number in range(12_000)))


@pytest.mark.parametrize("text", ["a+:22", "a+443", "a:", "a:[]:22", "a:192.168.7.1/24", "a:1.2.3:22", "a:fd00::1"])
def test_a_malformed_access_rule_is_refused(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011
        parse_access_rules(text)
