"""The command line. Each mistake is one line and an exit status, each valid command line is a plan, and no key is
shown.

No test starts a daemon, because a function that notes the plan replaces the launcher."""

from __future__ import annotations

import base64
import codecs
import errno
import os
import sys
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from privhelper.sandbox import NET_ADMIN
from tests.unit.command_line import set_addresses, subprocess_run
from wesher.cli import main as cli
from wesher.cli.daemon import run as daemon_command
from wesher.cli.main import extract_cluster_key, restart_without_key
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import Contact
from wesher.common.host.addresses import InterfaceAddress
from wesher.launcher import plan
from wesher.launcher.launch import LaunchPlan
from wesher.launcher.spawn import LaunchError
from wesher.warden.service_manager import ServiceManager

KEY = bytes(range(32))
KEY_TEXT = base64.b64encode(KEY).decode()
SECRET = "c2VjcmV0LXRoYXQtaXMtdG9vLXNob3J0"
USERS = ("--user", "64001:64002")

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def plans(monkeypatch: pytest.MonkeyPatch) -> list[LaunchPlan]:
    """Return the plans that would have been launched. The user is root, on a host named node-a with one private
    address."""
    launched: list[LaunchPlan] = []
    monkeypatch.setattr(daemon_command, "launch", launched.append)

    def note_and_exit(found: LaunchPlan, _: str) -> None:
        launched.append(found)
        sys.exit(0)  # because launch_agent does not return

    monkeypatch.setattr(daemon_command, "launch_agent", note_and_exit)
    monkeypatch.setattr(cli.os, "geteuid", lambda: 0)
    monkeypatch.setattr(plan, "has_capability", lambda capability: True)
    monkeypatch.setattr(plan.socket, "gethostname", lambda: "node-a")
    address = InterfaceAddress("eth0", IPv4Address("192.168.1.10"), 24)
    set_addresses(monkeypatch, address)
    return launched


@pytest.fixture
def run(plans: list[LaunchPlan], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `wesher` in this process. It returns the exit status, stdout and stderr."""

    def run(*arguments: str, env: Mapping[str, str] | None = None) -> tuple[int, str, str]:
        for name in [name for name in os.environ if name.startswith("WESHER_")]:
            monkeypatch.delenv(name)
        for name, value in (env or {}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(sys, "argv", ["wesher", *arguments])

        def no_restart(*_: object) -> None:
            raise AssertionError("starts over, to hide a key")

        monkeypatch.setattr(cli.os, "execve", no_restart)
        with pytest.raises(SystemExit) as caught:
            cli.main()
        code = caught.value.code
        out, err = capsys.readouterr()
        return (code if isinstance(code, int) else 0), out, err

    return run


def get_only_plan(plans: list[LaunchPlan]) -> tuple[LaunchPlan, AgentConfig]:
    """Return the only plan, and the agent's configuration in it."""
    (plan,) = plans
    return plan, plan.agent_config


# --- mistakes


@pytest.mark.parametrize("arguments", [["--version"], ["agent", "--help"], ["-h"], ["status", "--help"]])
def test_the_help_and_the_version_end_with_status_0(run, plans, arguments):
    """They are written to stdout."""
    code, out, err = run(*arguments)
    assert (code, err, plans) == (0, "", [])
    assert out


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--bogus"], "No such option"),
        (["positional"], "No such command 'positional'; see wesher --help"),
        (["--mtu", "1420", "x"], "Got unexpected extra argument (x); see wesher agent --help"),
        (["forget"], "Missing argument 'NAME'; see wesher forget --help"),
        (["agent", "a", "b"], "Got unexpected extra arguments (a b)"),
        (["--mtu", "1420", "status"], "Got unexpected extra argument (status)"),
        (["key", "bogus"], "No such command 'bogus'"),
        (["--overlay-net", "banana"], "'banana' is not a valid network; use CIDR notation, such as 10.0.0.0/8"),
        (["--overlay-net", "127.0.0.0/8"], "127.0.0.0/8 cannot carry an overlay"),
        (["--overlay-net", "10.0.0.0/31"], "10.0.0.0/31 has no room for two nodes"),
        (["--overlay-net", "fd00::/8", "--mtu", "1279"], "--mtu 1279 is too small for the IPv6 overlay fd00::/8"),
        (
            ["--address", "10.0.0.5"],
            "--address 10.0.0.5 is not derived from the node's name, so other nodes would refuse it; set",
        ),
        (["--static-addresses", "--address", "11.0.0.5"], "--address 11.0.0.5 is outside the overlay net 10.0.0.0/8"),
        (["--log-level", "loud"], "'loud' is not a valid log level; use one of debug, info, warn, error"),
        (["--bind-addr", "eth0"], "'eth0' is not a valid IP address; use one of this host's addresses"),
        (["--bind-addr", "192.0.2.1", "--bind-iface", "eth0"], "setting both bind address and bind interface is not"),
        (["--cluster-port", "0"], "'0' is out of range; use a number from 1 to 65535"),
        (["--max-peers", "4001"], "'4001' is out of range; use a number from 1 to 4000"),
        (["--interface", "much-too-long-name"], "'much-too-long-name' is not a valid interface name"),
        (["--join", "a:b"], "'b' is out of range; use a number from 1 to 65535"),
        (["--state-dir", "relative"], "'relative' is not absolute; use the full path"),
        (["--join", "[fd00::1"], "'[fd00::1' is not a valid address; use [ADDRESS]:PORT"),
        (
            ["--advertise-addr", "me"],
            "'me' is not a valid IP address; use the one at which other nodes reach this node",
        ),
        (["--advertise-addr", "127.0.0.1"], "other nodes cannot reach this node at 127.0.0.1"),
        (["--meta-format", "0.1"], "'0.1' is unknown; use one of auto, 0.2, 0.3"),
        (["--log-format", "xml"], "'xml' is unknown; use one of text, json"),
        (
            ["--cluster-key", KEY_TEXT, "--cluster-key-file", "/key"],
            "--cluster-key-file are mutually exclusive; set only one",
        ),
        (["--metrics", "127.0.0.1:7946"], "--metrics and gossip both use port 7946; choose another port for --metrics"),
        (["--cluster-key"], "Option '--cluster-key' requires an argument"),
        (["wireguard-go", "extra"], "Got unexpected extra argument (extra)"),
    ],
)
def test_a_mistake_is_an_error_of_one_line_with_status_2(run, plans, arguments, error):
    """The error names the option. Nothing is launched."""
    code, out, err = run(*arguments)
    assert (code, out, plans) == (2, "", [])
    assert err.startswith("wesher: error: ")
    assert err.count("\n") == 1
    assert error in err


def test_the_error_about_a_variable_names_its_option(run, plans):
    code, _, err = run(env={"WESHER_LOG_LEVEL": "loud"})
    assert (code, plans) == (2, [])
    assert "--log-level" in err
    assert "'loud' is not a valid log level" in err


def test_unknown_variables_are_one_warning(run, plans):
    """So a typing mistake is visible, but does not prevent the start."""
    code, _, err = run(*USERS, env={"WESHER_JION": "a", "WESHER_BOGUS": "b", "WESHER_MTU": "1400"})
    assert (code, err) == (0, "wesher: warning: unknown environment variables are ignored: WESHER_BOGUS, WESHER_JION\n")
    assert get_only_plan(plans)[0].pinned.mtu == 1400


def test_a_start_without_privileges_ends_with_status_1(run, plans, monkeypatch):
    """The command line itself has no mistake."""
    monkeypatch.setattr(cli.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(plan, "has_capability", lambda _: False)
    code, out, err = run()
    assert (code, out, plans) == (1, "", [])
    assert err.startswith("wesher: error: wesher must be started as root, or with CAP_NET_ADMIN, ")
    assert err.count("\n") == 1


def test_the_error_about_a_host_without_an_address_names_the_options(run, plans, monkeypatch):
    """The status is 1."""
    set_addresses(monkeypatch)
    code, _, err = run(*USERS)
    assert (code, plans) == (1, [])
    assert "set --bind-addr or --bind-iface" in err


def test_if_netlink_is_forbidden_the_error_says_so(run, plans, monkeypatch):
    """A drop-in for the systemd unit may forbid it."""

    def forbidden() -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(plan, "find_guest_interfaces", forbidden)
    code, _, err = run(*USERS)
    assert (code, plans) == (1, [])
    assert "cannot be read: Address family not supported by protocol; allow netlink sockets" in err
    assert run(*USERS, "--bind-addr", "192.0.2.7") == (0, "", "")


def test_a_failed_launch_is_an_error_of_one_line(run, monkeypatch):
    """A line break in its text could forge another message."""

    def fail(_: LaunchPlan) -> None:
        raise LaunchError("cannot do\nthis \x1b[31mnow")

    monkeypatch.setattr(daemon_command, "launch", fail)
    assert run(*USERS) == (1, "", "wesher: error: cannot do this  [31mnow\n")


# --- a good command line


@pytest.mark.covers("C-31")
def test_without_options_the_defaults_are_those_of_the_original(run, plans):
    assert run(*USERS) == (0, "", "")
    plan, agent = get_only_plan(plans)
    pinned = plan.pinned
    assert (pinned.node_name, str(pinned.overlay_net), pinned.interface) == ("node-a", "10.0.0.0/8", "wgoverlay")
    assert (pinned.wireguard_port, pinned.mtu, pinned.max_peers) == (51820, 1420, 1000)
    assert (pinned.etc_hosts, pinned.hosts_file) == (True, "/etc/hosts")
    assert (plan.agent_user.uid, plan.helper_user.uid) == (64001, 64002)
    assert (plan.state_dir, agent.runtime_dir, agent.log_level) == ("/var/lib/wesher", "/run/wesher", "info")
    assert agent.state_file == "/var/lib/wesher/wgoverlay.json"
    assert agent == AgentConfig(
        cluster_key=None,
        join=(),
        init=False,
        bind_addr="0.0.0.0",
        advertised_addr=bytes(10) + b"\xff\xff\xc0\xa8\x01\x0a",
        is_advertised_addr_automatic=True,
        guest_interfaces={},
        is_relay=True,
        allows_direct=True,
        bind_iface="",
        cluster_port=7946,
        profile="mesh",
        meta_format="auto",
        retain_failed=300.0,
        forget_after=259200.0,
        interface="wgoverlay",
        state_file="/var/lib/wesher/wgoverlay.json",
        runtime_dir="/run/wesher",
        log_level="info",
        log_format="text",
        sandbox="strict",
        show_key=False,
        has_separate_helper=False,
        watchdog_interval=0.0,
        expected_pinned_options=(),
        host_name="node-a",
    )


@pytest.mark.parametrize(
    ("options", "is_relay"),
    [(["--bind-addr=0.0.0.0"], True), (["--no-relay"], False), (["--bind-addr=192.0.2.7"], False)],
)
def test_a_node_relays_if_it_listens_on_all_addresses(run, plans, options, is_relay):
    """Else the packets from the tunnels do not reach gossip's socket."""
    assert run(*USERS, *options) == (0, "", "")
    assert get_only_plan(plans)[1].is_relay is is_relay


GIVEN = {
    "join": "node-b,[fd00::1]:7000",
    "init": "1",
    "bind-addr": "192.0.2.7",
    "cluster-port": "7000",
    "log-level": "debug",
    "state-dir": "/srv/state/",
    "runtime-dir": "/srv/run",
    "user": "64001:64002",
    "overlay-net": "fd12:3456::1/32",
    "interface": "wg7",
    "wireguard-port": "51871",
    "mtu": "1300",
    "max-peers": "50",
    "keepalive": "25",
    "hosts-suffix": ".mesh.example",
    "advertise-addr": "198.51.100.7",
    "profile": "wan",
    "meta-format": "0.2",
    "retain-failed": "2m",
    "log-format": "json",
    "wireguard": "userspace",
    "hosts-file": "/srv/hosts",
    "no-etc-hosts": "1",
}


def check_given(plan: LaunchPlan, agent: AgentConfig) -> None:
    """Check that all values of GIVEN have arrived."""
    pinned = plan.pinned
    assert (str(pinned.overlay_net), pinned.interface, pinned.wireguard_port) == ("fd12:3456::/32", "wg7", 51871)
    assert (pinned.mtu, pinned.max_peers, pinned.hosts_file, pinned.etc_hosts) == (1300, 50, "/srv/hosts", False)
    assert (plan.state_dir, agent.state_file) == ("/srv/state", "/srv/state/wg7.json")
    assert agent.join == (Contact("node-b", 0), Contact("fd00::1", 7000))
    assert (agent.init, agent.bind_addr, agent.advertised_addr) == (True, "192.0.2.7", b"\xc6\x33\x64\x07")
    assert (pinned.keepalive, pinned.hosts_suffix, plan.wireguard_mode) == (25, "mesh.example", "userspace")
    assert (agent.profile, agent.meta_format, agent.retain_failed) == ("wan", "0.2", 120.0)
    assert (agent.log_format, agent.has_separate_helper) == ("json", False)
    assert (agent.cluster_port, agent.log_level, agent.runtime_dir) == (7000, "debug", "/srv/run")


@pytest.mark.parametrize("command", [[], ["agent"]])
def test_each_option_reaches_the_plan(run, plans, command):
    """The word `agent` can be left out, as in the original."""
    switches = ("init", "no-etc-hosts")
    arguments = [f"--{name}" if name in switches else f"--{name}={value}" for name, value in GIVEN.items()]
    assert run(*command, *arguments) == (0, "", "")
    check_given(*get_only_plan(plans))


@pytest.mark.covers("C-31")
def test_each_option_can_be_a_variable(run, plans):
    """The command line has priority."""
    env = {"WESHER_" + name.upper().replace("-", "_"): value for name, value in GIVEN.items()}
    warning = "wesher: warning: WESHER_INIT is set, so every start creates a new mesh; unset it after the first start\n"
    assert run("--log-level", "debug", env=env | {"WESHER_LOG_LEVEL": "error"}) == (0, "", warning)
    check_given(*get_only_plan(plans))


def test_an_agent_with_a_separate_helper_refuses_the_options_of_the_helper(run, plans, monkeypatch):
    """They would have no effect. As variables they are allowed, because both processes may share a file of
    variables."""
    monkeypatch.setattr(plan, "has_capability", lambda number: number != NET_ADMIN)
    for option in ("--hosts-file=/srv/hosts", "--wireguard=kernel", "--ip-as-name"):
        code, out, err = run("--helper-socket", "/run/wesher-priv/wgoverlay.sock", option)
        assert (code, out, err.count("\n"), plans) == (2, "", 1, [])
        assert option.partition("=")[0] in err
    assert run("--helper-socket", "/run/h.sock", *USERS, env={"WESHER_HOSTS_FILE": "/srv/hosts"}) == (0, "", "")


def test_the_agent_can_compare_its_options_with_those_of_a_separate_helper(run, plans):
    """It gets only the options that the user gave. It also gets the interface, which is in the names of its files, and
    the owner, which both need."""
    assert run("--helper-socket", "/run/h.sock", *USERS, "--mtu=1400", env={"WESHER_MAX_PEERS": "7"}) == (0, "", "")
    agent = get_only_plan(plans)[1]
    assert agent.has_separate_helper
    expected = {"interface": "wgoverlay", "mtu": "1400", "max-peers": "7", "owner": ""}
    assert dict(agent.expected_pinned_options) == expected


@pytest.mark.parametrize(
    ("env", "is_in_container", "expected"),
    [({"NOTIFY_SOCKET": "@none"}, False, True), ({"NOTIFY_SOCKET": "@none"}, True, False), ({}, False, False)],
)
def test_only_a_service_outside_a_container_is_known_to_stop_before_its_helper(
    run, plans, monkeypatch, env, is_in_container, expected
):
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    monkeypatch.setattr(plan, "is_in_container", lambda: is_in_container)
    monkeypatch.setattr(plan, "ServiceManager", lambda _: ServiceManager({}))  # which opens no socket
    assert run("--helper-socket", "/run/h.sock", "--join", "192.0.2.1", *USERS, env=env) == (0, "", "")
    assert get_only_plan(plans)[1].stops_before_helper is expected


def test_the_bind_address_can_be_the_name_of_the_node(run, plans, monkeypatch):
    """This is a hidden option of the original. It has no effect if the address is a wildcard."""
    assert run(*USERS, "--ip-as-name", "--bind-addr", "192.0.2.7") == (0, "", "")
    assert run(*USERS, "--ip-as-name") == (0, "", "")
    public = InterfaceAddress("eth0", IPv4Address("8.8.8.7"), 24)  # which the original binds, if nothing is given
    set_addresses(monkeypatch, public)
    assert run(*USERS, "--ip-as-name") == (0, "", "")
    assert [found.pinned.node_name for found in plans] == ["192.0.2.7", "node-a", "8.8.8.7"]


def test_an_ordinary_user_runs_both_processes(run, plans, monkeypatch):
    """This user needs CAP_NET_ADMIN. `--user` is refused, because it would have no effect."""
    monkeypatch.setattr(plan.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(plan, "has_capability", lambda _: True)
    assert run() == (0, "", "")
    assert (
        get_only_plan(plans)[0].agent_user
        == get_only_plan(plans)[0].helper_user
        == plan.Credentials(os.getuid(), os.getgid())
    )
    code, _, err = run(*USERS)
    assert (code, err.count("\n")) == (2, 1)
    assert "--user needs root" in err


def test_a_credential_of_the_service_manager_is_the_cluster_key(run, plans, tmp_path):
    """A missing credential is no error."""
    (tmp_path / "cluster-key").write_text(KEY_TEXT)
    (tmp_path / "cluster-key").chmod(0o400)
    assert run(*USERS, env={"CREDENTIALS_DIRECTORY": str(tmp_path)}) == (0, "", "")
    assert run(*USERS, env={"CREDENTIALS_DIRECTORY": str(tmp_path / "none")}) == (0, "", "")
    assert [found.agent_config.cluster_key for found in plans] == [KEY, None]


def test_the_units_fallback_is_no_key_but_an_empty_credential_is_an_error(run, plans, tmp_path):
    credential, environment = tmp_path / "cluster-key", {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    credential.touch(0o600)
    assert run(*USERS, env=environment)[0] == 1
    credential.write_text("none")
    assert run(*USERS, env=environment) == (0, "", "")
    assert [found.agent_config.cluster_key for found in plans] == [None]


def test_quotes_around_the_value_of_a_variable_are_removed(run, plans):
    """`docker run --env-file` passes them on. With them, the name of an interface or a host would be wrong."""
    env = {"WESHER_INTERFACE": '"wg1"', "WESHER_JOIN": "'a,b'", "WESHER_USER": '"61001:61002"', "WESHER_INIT": '"0"'}
    assert run(env=env) == (0, "", "")
    plan, config = get_only_plan(plans)
    assert (plan.pinned.interface, config.interface, config.join) == ("wg1", "wg1", (("a", 0), ("b", 0)))
    assert run(env={"WESHER_JOIN": '"a"," b"'})[::2] == (
        2,
        "wesher: error: WESHER_JOIN has mismatched quotes; set its value without quotes\n",
    )


def test_quotes_around_a_cluster_key_are_removed() -> None:
    """The process restarts without the key in its environment, and then ends because of the next mistake."""
    code, _, err = subprocess_run("check", WESHER_CLUSTER_KEY=f'"{KEY_TEXT}"', WESHER_MTU="x")
    assert code == 2
    assert "'--mtu': 'x' is out of range" in err


# --- the cluster key


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    """Make a file with a key that only its owner can read."""
    path = tmp_path / "key"
    path.write_text(KEY_TEXT + "\n")
    path.chmod(0o600)
    return path


def test_a_cluster_key_can_be_read_from_a_file(run, plans, key_file):
    """The path is an option or a variable."""
    assert run(*USERS, "--cluster-key-file", str(key_file)) == (0, "", "")
    assert run(*USERS, env={"WESHER_CLUSTER_KEY_FILE": str(key_file)}) == (0, "", "")
    assert [plan.agent_config.cluster_key for plan in plans] == [KEY, KEY]


@pytest.mark.parametrize(
    "content",
    [
        codecs.BOM_UTF8 + f"{KEY_TEXT}\r\n".encode(),
        f"\r\n {KEY_TEXT} \t\r\n\r\n".encode(),
        codecs.BOM_UTF16_LE + f"{KEY_TEXT}\r\n".encode("utf-16-le"),
        codecs.BOM_UTF16_BE + KEY_TEXT.encode("utf-16-be"),
    ],
    ids=["byte-order mark", "blanks", "UTF-16", "UTF-16, high byte first"],
)
def test_a_key_file_may_come_from_any_editor(run, plans, key_file, content):
    """Editors for Windows write invisible characters before the text. These do not belong to the key."""
    key_file.write_bytes(content)
    assert run(*USERS, "--cluster-key-file", str(key_file)) == (0, "", "")
    assert get_only_plan(plans)[1].cluster_key == KEY


def test_a_key_file_that_every_user_can_read_causes_a_warning(run, plans, key_file):
    """The key is used in any case."""
    key_file.chmod(0o604)
    code, _, err = run(*USERS, "--cluster-key-file", str(key_file))
    assert (code, get_only_plan(plans)[1].cluster_key) == (0, KEY)
    assert err == f"wesher: warning: every user can read the cluster key in {key_file}; run: chmod 600 {key_file}\n"


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (SECRET, "unsupported cluster key length; expected 32, got 24"),
        ("not base64: " + SECRET, "the cluster key is not valid base64"),
        ("", "unsupported cluster key length; expected 32, got 0"),
        (f"{KEY_TEXT}\nsudo {SECRET}\n", "has more than one line; it must contain only the key"),
        (None, "cannot be read: No such file or directory"),
    ],
)
def test_an_invalid_key_file_is_named_but_not_quoted(run, plans, key_file, content, error):
    """Its content may be another secret."""
    key_file.unlink()
    if content is not None:
        key_file.write_text(content)
        key_file.chmod(0o600)
    code, out, err = run("--cluster-key-file", str(key_file))
    assert (code, out, plans) == (1, "", [])
    assert str(key_file) in err
    assert error in err
    assert SECRET not in err


def test_a_key_and_a_key_file_exclude_each_other(run, plans, key_file):
    """One of them would have no effect. The error shows neither of them."""
    code, out, err = run("--cluster-key", KEY_TEXT, "--cluster-key-file", str(key_file))
    assert (code, out, plans) == (2, "", [])
    assert err == "wesher: error: --cluster-key and --cluster-key-file are mutually exclusive; set only one of them\n"


@pytest.mark.parametrize(
    ("arguments", "env"),
    [
        (["--cluster-key", SECRET], {}),
        ([f"--cluster-key={SECRET}"], {}),
        (["agent", "--cluster-key", SECRET], {}),
        ([], {"WESHER_CLUSTER_KEY": SECRET}),
        (["--cluster-key", "!" + SECRET], {}),
        ([f"-cluster-key={SECRET}"], {}),  # one dash
        ([f"--cluster-kee={SECRET}"], {}),
        (["--cluster-key", SECRET, "--cluster-key-file", "/nonexistent"], {}),
    ],
)
def test_an_invalid_cluster_key_is_refused_and_never_shown(run, plans, arguments, env):
    """Not even a part is shown, because only one character of a valid key may be missing."""
    code, out, err = run(*arguments, env=env)
    assert (code, out, plans) == (2, "", [])
    assert err.count("\n") == 1
    assert SECRET not in err
    assert SECRET[:8] not in err


OTHER = {"PATH": "/bin"}


@pytest.mark.parametrize(
    ("argv", "environment", "hidden"),
    [
        ([], {}, None),
        (["--join", "a"], OTHER, None),
        (["--cluster-key", "K"], OTHER, ("K", [], OTHER)),
        (["--cluster-key=K"], OTHER, ("K", [], OTHER)),
        (["agent", "--join", "a", "--cluster-key", "K", "--init"], {}, ("K", ["agent", "--join", "a", "--init"], {})),
        (["--cluster-key", "K", "--cluster-key=L"], {}, ("L", [], {})),  # the last one counts, as for each option
        (["--join", "a"], {"WESHER_CLUSTER_KEY": "E", **OTHER}, ("E", ["--join", "a"], OTHER)),
        (["--cluster-key", "K"], {"WESHER_CLUSTER_KEY": "E"}, ("K", [], {})),
        (["--cluster-key-file", "f"], {"WESHER_CLUSTER_KEY": "E"}, (None, ["--cluster-key-file", "f"], {})),
        (["--cluster-key-file=f"], {"WESHER_CLUSTER_KEY": "E"}, (None, ["--cluster-key-file=f"], {})),
        ([], {"WESHER_CLUSTER_KEY": ""}, (None, [], {})),
        (["--cluster-key="], {"WESHER_CLUSTER_KEY": "E"}, ("", [], {})),  # empty is a mistake, not "none given"
        (["--cluster-key", "K"], {"WESHER_CLUSTER_KEY_FILE": "f"}, ("K", [], {"WESHER_CLUSTER_KEY_FILE": "f"})),
        (["--cluster-key"], {}, None),  # the parser of the command line reports this mistake
        (["--cluster-key", "K", "--cluster-key-file", "f"], {}, None),  # and this one
        (["--cluster-key-file=f", "--cluster-key=K"], {"WESHER_CLUSTER_KEY": "E"}, None),
        (["--cluster-keys", "K"], {}, None),  # another option
    ],
)
def test_a_cluster_key_is_removed_from_the_command_line_and_the_environment(argv, environment, hidden):
    """All users can read the command line of a process, and root can read its environment."""
    assert extract_cluster_key(argv, environment) == hidden


def test_a_given_cluster_key_survives_the_restart_in_a_memfd(monkeypatch):
    """The process restarts, because its old command line and its old environment have the key. The new ones do not."""
    restarts = []

    def note_restart(executable: str, argv: list[str], environment: dict[str, str]) -> None:
        (option,) = (word for word in argv if word.startswith("--cluster-key-file="))
        path = option.partition("=")[2]
        fd = int(path.rpartition("/")[2])
        restarts.append((executable, argv[:-1], environment, Path(path).read_text(), os.get_inheritable(fd)))
        os.close(fd)

    monkeypatch.setattr(cli.os, "execve", note_restart)
    monkeypatch.setattr(sys, "argv", ["wesher", "--cluster-key", KEY_TEXT, "--join", "a"])
    monkeypatch.setenv("WESHER_CLUSTER_KEY", "another")
    restart_without_key()
    ((executable, argv, environment, content, inherited),) = restarts
    assert (executable, argv) == (sys.executable, [sys.executable, "-I", "-m", "wesher", "--join", "a"])
    assert "WESHER_CLUSTER_KEY" not in environment
    assert (content, inherited) == (KEY_TEXT, True)


# --- in a new process


def test_the_module_prints_its_version():
    code, out, err = subprocess_run("--version")
    assert (code, err) == (0, "")
    assert out.startswith("v")


def test_a_cluster_key_is_not_shown_after_the_restart():
    """The new process reads it from the memfd, and then ends because of the next mistake."""
    conflicting = ("--bind-addr", "192.0.2.1", "--bind-iface", "eth0")
    for arguments, env in ((("--cluster-key", KEY_TEXT), {}), ((), {"WESHER_CLUSTER_KEY": KEY_TEXT})):
        code, out, err = subprocess_run(*arguments, *conflicting, **env)
        assert (code, out) == (2, "")
        assert "setting both bind address and bind interface is not supported" in err
        assert KEY_TEXT not in err


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_new_cluster_key_is_shown_only_on_a_terminal(run, plans, monkeypatch, is_terminal):
    """The launcher looks for the terminal, because the agent does not use the operator's terminal."""
    monkeypatch.setattr(plan.os, "isatty", lambda fd: fd == 2 and is_terminal)
    run(*USERS)
    assert get_only_plan(plans)[1].show_key is is_terminal
