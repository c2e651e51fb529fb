"""The parsers of the options, and the transfer of the configuration to the agent."""

from __future__ import annotations

import base64
from dataclasses import fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.agent.configs import KEY, config
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import (
    DAEMON_OPTIONS,
    Contact,
    parse_advertise_addr,
    parse_bind_addr,
    parse_cluster_key,
    parse_directory,
    parse_join,
    parse_metrics_endpoint,
    parse_seconds,
)

TEXT = base64.b64encode(KEY).decode()


@pytest.mark.parametrize("text", [TEXT, f" {TEXT}\n", f"{TEXT}\r\n"])
def test_a_cluster_key_is_32_bytes_in_base64(text):
    """Blanks and line breaks around it do not matter."""
    assert parse_cluster_key(text) == KEY


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "unsupported cluster key length; expected 32, got 0"),
        (base64.b64encode(KEY[:16]).decode(), "unsupported cluster key length; expected 32, got 16"),
        (base64.b64encode(KEY + b"x").decode(), "unsupported cluster key length; expected 32, got 33"),
        ("secret!", "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
        (TEXT[:-1], "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
        (TEXT.replace("A", "_", 1), "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
        ("schlüssel", "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
        ("\udcff", "the cluster key is not valid base64; expected 32 bytes encoded as base64"),
    ],
)
def test_an_invalid_cluster_key_is_refused_and_not_quoted(text, error):
    """Scripts may look for the message about the length, so it is the same as in the original."""
    with pytest.raises(ValueError, match="^" + error.replace(".", r"\.") + "$"):
        parse_cluster_key(text)


@pytest.mark.parametrize(
    ("text", "contacts"),
    [
        ("", []),
        (",, ,", []),
        ("node-a", [("node-a", 0)]),
        ("node-a,node-b", [("node-a", 0), ("node-b", 0)]),
        (" node-a , node-b ,", [("node-a", 0), ("node-b", 0)]),
        ("node-a:7947", [("node-a", 7947)]),
        ("192.0.2.1", [("192.0.2.1", 0)]),
        ("192.0.2.1:1", [("192.0.2.1", 1)]),
        ("fd00::2", [("fd00::2", 0)]),
        ("::1", [("::1", 0)]),
        ("[fd00::1]", [("fd00::1", 0)]),
        ("[fd00::1]:65535", [("fd00::1", 65535)]),
        ("a,192.0.2.1:7946,[fd00::1]:7946", [("a", 0), ("192.0.2.1", 7946), ("fd00::1", 7946)]),
    ],
)
def test_a_contact_is_a_name_or_an_address_with_or_without_a_port(text, contacts):
    """Port 0 stands for this node's own cluster port."""
    assert parse_join(text) == tuple(Contact(*contact) for contact in contacts)


@pytest.mark.parametrize(
    "text",
    ["a:", "a:x", "a:0", "a:65536", "a:-1", "[fd00::1", "[fd00::1]7946", "[fd00::1]:", "[]:7946", ":7946", "b,a:x"],
)
def test_an_invalid_contact_is_refused(text):
    """Otherwise the node would try it forever."""
    with pytest.raises(ValueError, match="; use "):
        parse_join(text)


@pytest.mark.parametrize("text", ["192.0.2.1", "0.0.0.0", "::", "fd00::1", "fe80::1%eth0"])
def test_a_bind_address_is_an_ip_address(text):
    """It may be a wildcard."""
    assert str(parse_bind_addr(text)) == text


@pytest.mark.parametrize("text", ["", "eth0", "192.0.2.256", "192.0.2.1:7946", "[::1]", " ::1"])
def test_an_invalid_bind_address_is_refused(text):
    """Interfaces have their own option."""
    with pytest.raises(ValueError, match="is not a valid IP address; use one of this host's addresses"):
        parse_bind_addr(text)


@pytest.mark.parametrize("text", ["overlay:17946", "127.0.0.1:17946", "[::1]:9100", "0.0.0.0:1", "[::]:65535"])
def test_the_metrics_have_an_address_and_a_port(text):
    """An IPv6 address needs brackets."""
    assert str(parse_metrics_endpoint(text)) == text


@pytest.mark.parametrize(
    "text", ["", "9100", ":9100", "127.0.0.1", "::1", "[::1]", "::1:9100", "localhost:9100", "127.0.0.1:0"]
)
def test_metrics_without_an_address_or_a_port_are_refused(text):
    """Otherwise a wrong option could open the port to everyone."""
    with pytest.raises(ValueError, match=r"is not a valid address and port; use the form overlay:17946 or"):
        parse_metrics_endpoint(text)


@pytest.mark.parametrize("text", ["192.0.2.1", "fd00::1", "10.1.2.3"])
def test_an_advertised_address_is_one_that_others_can_reach(text):
    """It may be private, because the whole mesh may be in one private network."""
    assert str(parse_advertise_addr(text)) == text


@pytest.mark.parametrize(
    "text", ["", "node-a", "0.0.0.0", "::", "127.0.0.1", "224.0.0.1", "255.255.255.255", "fe80::1", "::1", "ff02::1"]
)
def test_an_advertised_address_that_others_cannot_reach_is_refused(text):
    """A name is refused, too."""
    with pytest.raises(ValueError, match="address"):
        parse_advertise_addr(text)


@pytest.mark.parametrize(
    ("text", "seconds"), [("0", 0), ("300", 300), ("300s", 300), ("5m", 300), ("72h", 259200), ("1d", 86400)]
)
def test_a_time_is_seconds_or_has_a_unit(text, seconds):
    """The units are those of systemd and Go. Only one unit is allowed."""
    assert parse_seconds(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "-1", "1.5", "1w", "5m30s", "1e3", "inf", "9999999999"])
def test_an_invalid_time_is_refused(text):
    """The message names the units."""
    with pytest.raises(ValueError, match="is not a valid duration; use seconds, or a number followed by s, m, h or d"):
        parse_seconds(text)


def test_an_option_with_choices_accepts_only_these():
    """The message about any other word lists them."""
    (profile,) = (option for option in DAEMON_OPTIONS if option.name == "profile")
    assert [profile.parse(name) for name in ("mesh", "lan", "wan")] == ["mesh", "lan", "wan"]
    with pytest.raises(ValueError, match="'local' is unknown; use one of mesh, lan, wan"):
        profile.parse("local")


@pytest.mark.parametrize(("text", "path"), [("/var/lib/wesher", "/var/lib/wesher"), ("/a/", "/a"), ("/", "/")])
def test_a_directory_is_an_absolute_path(text, path):
    """A slash at the end is removed."""
    assert parse_directory(text) == path


@pytest.mark.parametrize("text", ["", "state", "./state", "~/state"])
def test_a_relative_directory_is_refused(text):
    """The daemon runs in the directory /, and not in the one of the shell."""
    with pytest.raises(ValueError, match="is not absolute; use the full path"):
        parse_directory(text)


@given(
    st.none() | st.binary(min_size=32, max_size=32),
    st.lists(st.builds(Contact, st.text(), st.integers(0, 65535))).map(tuple),
    st.binary(min_size=4, max_size=16),
    st.text(),
)
def test_the_agent_receives_the_same_configuration(key, join, announced, path):
    """It is sent as JSON, which has fewer types."""
    sent = config(cluster_key=key, join=join, advertised_addr=announced, state_file=path)
    received = AgentConfig.from_json(sent.to_json())
    assert received == sent
    assert all(isinstance(contact, Contact) for contact in received.join)
    assert {field.name for field in fields(received)} == set(AgentConfig.__slots__)


def test_the_repr_of_a_configuration_hides_the_cluster_key():
    """It may appear in logs and tracebacks."""
    shown = repr(config())
    assert "node-b" in shown
    for form in (repr(KEY), KEY.hex(), TEXT, "cluster_key"):
        assert form not in shown


def test_each_option_has_its_own_name_and_variable():
    names = [option.name for option in DAEMON_OPTIONS]
    assert len(set(names)) == len(names)
    assert len({option.env_var for option in DAEMON_OPTIONS}) == len(DAEMON_OPTIONS)


def test_the_parser_of_each_option_accepts_its_default():
    """Otherwise an operator could not write the default into a file."""
    for option in DAEMON_OPTIONS:
        if option.default:
            option.parse(option.default)
