"""The command line and the environment of the helper: priorities, ignored variables, and errors of one line."""

from __future__ import annotations

from typing import Any

import pytest

from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, LOG_OPTIONS
from wesher.launcher.helper.arguments import HelperArguments, parse_arguments

NAMED = ["--node-name=node-a"]


def get_error(argv: list[str], environment: dict[str, str], capsys: pytest.CaptureFixture[str]) -> str:
    """Return the error, which must be one line with status 2."""
    with pytest.raises(SystemExit) as raised:
        parse_arguments([*NAMED, *argv], environment)
    assert 2 == raised.value.code
    out, err = capsys.readouterr()
    assert "" == out
    assert 1 == err.count("\n")
    assert err.startswith("wesher: error: ")
    return err


@pytest.mark.parametrize(
    ("variable", "text", "argument", "get", "from_variable", "from_argument"),
    [
        ("WESHER_INTERFACE", "wg1", "--interface=wg2", lambda a: a.pinned.interface, "wg1", "wg2"),
        ("WESHER_WIREGUARD_PORT", "1", "--wireguard-port=2", lambda a: a.pinned.wireguard_port, 1, 2),
        ("WESHER_KEEPALIVE", "25", "--keepalive=0", lambda a: a.pinned.keepalive, 25, 0),
        ("WESHER_HOSTS_SUFFIX", ".mesh", "--hosts-suffix=m.n", lambda a: a.pinned.hosts_suffix, "mesh", "m.n"),
        ("WESHER_NODE_NAME", "b", "--node-name=c", lambda a: a.pinned.node_name, "node-a", "c"),
        ("WESHER_LISTEN", "/run/a", "--listen=/run/b", lambda a: a.listen, "/run/a", "/run/b"),
        ("WESHER_AGENT_UID", "7", "--agent-uid=0", lambda a: a.agent_uid, 7, 0),
        ("WESHER_LINGER", "1", "--linger=0", lambda a: a.linger, 1, 0),
        ("WESHER_USER", "a:b", "--user=c:d", lambda a: a.users, "a:b", "c:d"),
        ("WESHER_WIREGUARD", "kernel", "--wireguard=auto", lambda a: a.wireguard_mode, "kernel", "auto"),
        ("WESHER_LOG_LEVEL", "WARN", "--log-level=debug", lambda a: a.log_level, "warn", "debug"),
        ("WESHER_LOG_FORMAT", "json", "--log-format=text", lambda a: a.log_format, "json", "text"),
    ],
)
def test_the_command_line_has_priority_over_the_environment(
    variable: str, text: str, argument: str, get: Any, from_variable: Any, from_argument: Any
) -> None:
    """The environment has priority over the default."""
    assert from_variable == get(parse_arguments(NAMED, {variable: text}))
    assert from_argument == get(parse_arguments([*NAMED, argument], {variable: text}))
    assert from_variable != get(parse_arguments(NAMED, {})) or variable == "WESHER_NODE_NAME"


def test_a_variable_that_the_command_line_replaces_may_be_invalid() -> None:
    assert 1400 == parse_arguments([*NAMED, "--mtu=1400"], {"WESHER_MTU": "much"}).pinned.mtu


def test_an_empty_variable_is_ignored() -> None:
    """Unit files may have such variables."""
    empty = {option.env_var: "" for option in (*HELPER_OPTIONS, *LOG_OPTIONS)}
    assert parse_arguments(NAMED, {}) == parse_arguments(NAMED, empty)


def test_the_helper_has_these_defaults() -> None:
    """It waits 300 s for the next agent. Without options, it does not listen on a socket, and the agent's uid is not
    fixed."""
    expected: dict[str, Any] = {
        "wireguard_mode": "auto",
        "users": "wesher:wesher-priv",
        "sandbox": "strict",
        "listen": None,
        "agent_uid": None,
        "linger": 300,
        "key_dir": "/var/lib/wesher-priv",
        "log_level": "info",
        "log_format": "text",
    }
    found = parse_arguments(NAMED, {})
    assert HelperArguments(pinned=found.pinned, **expected) == found


@pytest.mark.covers("C-47")
@pytest.mark.parametrize(
    ("text", "is_on"),
    [(text, True) for text in ("1", "true", "True", "t", "yes", "y", "on", "ON")]
    + [(text, False) for text in ("", "0", "false", "FALSE", "f", "no", "n", "off")],
)
def test_a_switch_can_be_a_variable(text: str, is_on: bool) -> None:
    """The agent and the original accept the same words."""
    assert is_on is not parse_arguments(NAMED, {"WESHER_NO_ETC_HOSTS": text}).pinned.etc_hosts


@pytest.mark.parametrize("quote", ["'", '"'])
def test_quotes_around_the_value_of_a_variable_are_removed(quote: str) -> None:
    """systemd removes them from its files of variables, but `docker run --env-file` does not."""
    plain = {option.env_var: option.default for option in (*HELPER_OPTIONS, *LOG_OPTIONS)}
    plain |= {
        "WESHER_INTERFACE": "wg1",
        "WESHER_STATIC_ADDRESSES": "true",
        "WESHER_HOSTS_FILE": "/srv/o'brien\"s/hosts",
    }
    quoted = {name: f"{quote}{value}{quote}" for name, value in plain.items() if quote not in value}
    assert parse_arguments(NAMED, plain) == parse_arguments(NAMED, plain | quoted)


@pytest.mark.parametrize("value", ['"wg1', "wg1'", "\"wg1'", '"', '"a","b"'])
def test_quotes_that_do_not_match_are_refused(value: str, capsys: pytest.CaptureFixture[str]) -> None:
    """They would become part of a name. The error does not show the value, because it may be the cluster key."""
    line = get_error([], {"WESHER_INTERFACE": value}, capsys)
    assert line == "wesher: error: WESHER_INTERFACE has mismatched quotes; set its value without quotes\n"


def test_the_command_line_can_only_turn_a_switch_on() -> None:
    """Its switches have no value and no opposite."""
    assert not parse_arguments([*NAMED, "--no-etc-hosts"], {"WESHER_NO_ETC_HOSTS": "0"}).pinned.etc_hosts


@pytest.mark.parametrize(
    ("argv", "environment", "expected"),
    [
        ([], {"WESHER_NO_ETC_HOSTS": "maybe"}, "WESHER_NO_ETC_HOSTS: 'maybe' is not a valid boolean; use 1 or 0"),
        ([], {"WESHER_MTU": "1"}, "--mtu: '1' is out of range; use a number from 576 to 65535"),
        (["--linger=-1"], {}, "--linger: '-1' is out of range; use a number from 0 to 86400"),
        (["--linger=86401"], {}, "--linger"),
        (["--agent-uid=4294967295"], {}, "--agent-uid"),
        (["--agent-uid=wesher"], {}, "--agent-uid"),
        (["--listen=run/sock"], {}, "--listen: 'run/sock' is not absolute; use the full path"),
        (["--wireguard=boringtun"], {}, "'boringtun' is unknown; use one of auto, kernel, userspace"),
        (["--log-level=loud"], {}, "--log-level: 'loud' is not a valid log level"),
        (["--log-format=xml"], {}, "--log-format"),
        (["--hosts-suffix=a!b"], {}, "--hosts-suffix: 'a!b' is not a valid domain"),
        (["--keepalive=x"], {}, "--keepalive"),
        (["--lin=3"], {}, "unrecognized arguments: --lin=3"),
        (["--cluster-key=x"], {}, "unrecognized arguments"),
        (["extra"], {}, "unrecognized arguments: extra"),
        (["two\nlines"], {}, r"two\nlines"),
        (["--interface=a\nb"], {}, r"'a\nb' is not a valid interface name"),
        (["--overlay-net=fd00::/8"], {"WESHER_MTU": "1279"}, "--mtu 1279 is too small for the IPv6 overlay"),
    ],
)
def test_a_mistake_is_an_error_of_one_line_with_status_2(
    argv: list[str], environment: dict[str, str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error has the option, the reason, and what to give."""
    assert expected in get_error(argv, environment, capsys)


def test_unknown_variables_are_one_warning(capsys: pytest.CaptureFixture[str]) -> None:
    """So a typing mistake is visible. Variables of other programs are ignored."""
    environment = {"WESHER_MTUU": "1", "WESHER_A\n": "", "WESHER": "x", "PATH": "/bin", "wesher_mtu": "1"}
    parse_arguments(NAMED, environment)
    expected = "wesher: warning: unknown environment variables are ignored: WESHER_A\\n, WESHER_MTUU\n"
    assert ("", expected) == capsys.readouterr()


def test_the_variables_of_the_agent_are_ignored(capsys: pytest.CaptureFixture[str]) -> None:
    """Both programs may share a file of variables. For the helper, the values may be wrong."""
    environment = {
        option.env_var: "nonsense" for option in DAEMON_OPTIONS if option not in (*HELPER_OPTIONS, *LOG_OPTIONS)
    }
    assert parse_arguments(NAMED, {}) == parse_arguments(NAMED, environment)
    assert ("", "") == capsys.readouterr()


def test_the_help_has_every_option(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        parse_arguments(["--help"], {})
    text = capsys.readouterr().out
    assert [] == [option.name for option in (*HELPER_OPTIONS, *LOG_OPTIONS) if f"--{option.name}" not in text]
