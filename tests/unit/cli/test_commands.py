"""The commands that ask a daemon, with its real control socket: their output and their exit status."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.until import until
from tests.unit.cli import status_answers
from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.graphs import EVIL, MIXED
from tests.unit.cli.terminal import KEY, ROOT, Terminal
from tests.unit.command_line import Run
from wesher.admin.diagnosis.proof import Proof
from wesher.cli.troubleshooting.why import pings
from wesher.common.service import running_helper
from wesher.common.wording.faults import Fault

CAPTURES_KEY = "ILICZ3yBMCGAWNIq5Pn0bewBVimW3Q2yRVJ/Be+b1Uc="

GOOD = status_answers.status(status_answers.peer())
DEGRADED = status_answers.status(
    status_answers.peer(state="failed", since_s=10.0, gossip_addr=None),
    problems=("the hosts file has been replaced\nby \x1b[2J",),
)
FINDINGS = [
    str(Fault.UNKNOWN()),
    "node-b failed 10s ago; start it; if it will not come back, run: sudo wesher forget node-b",
]


@pytest.fixture
def run(ask_daemon: Run) -> Run:
    """Return the function that asks a daemon, as `run`."""
    return ask_daemon


@pytest.fixture
def daemon_answers(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Return the answers of a running daemon. A test may change them."""
    prepared: dict[str, Any] = {
        "/status": GOOD,
        "/members": {"members": [status_answers.member()]},
        "/graph": MIXED,
        "/key": {"cluster_key": KEY},
        "/invitation": {},
    }
    with serving(tmp_path, prepared, {"/tunnel": lambda _: ""}, {"/tunnel": {"ends": []}}):
        yield prepared


DAEMON_COMMANDS = [
    ["status"],
    ["status", "--json"],
    ["status", "--check"],
    ["status", "--check", "--json"],
    ["members"],
    ["members", "--json"],
    ["graph"],
    ["graph", "--json"],
    ["graph", "--format", "dot"],
    ["events"],
    ["events", "--json"],
    ["events", "--no-follow"],
    ["key", "show"],
    ["key", "show", "--json"],
    ["leave"],
    ["forget", "node-b"],
]


@pytest.mark.parametrize("command", DAEMON_COMMANDS)
def test_without_a_daemon_the_commands_end_with_status_3(run, tmp_path, command):
    """The error says how to start one."""
    code, out, err = run(*command)
    assert (code, out) == (3, "")
    assert err == f"wesher: error: no daemon is listening on {tmp_path}/wgoverlay.sock; start it with: wesher\n"


def test_the_path_of_the_socket_follows_from_interface_and_directory(run, tmp_path):
    """The options and variables are those of the daemon."""
    _, _, err = run("status", "--interface", "wg9")
    assert f"{tmp_path}/wg9.sock" in err
    _, _, err = run("status", "--runtime-dir", "/nonexistent")
    assert "/nonexistent/wgoverlay.sock" in err


@pytest.mark.parametrize("path", ["/status", "/members", "/graph", "/key"])
def test_json_output_has_all_known_fields_of_the_answer(run, daemon_answers, path):
    """A field that this version does not know cannot be checked, so it is left out."""
    before = daemon_answers[path]
    daemon_answers[path] = before | {"new": {"x": [1]}}
    command = {"/status": ["status"], "/members": ["members"], "/graph": ["graph"], "/key": ["key", "show"]}[path]
    code, out, err = run(*command, "--json")
    shown = json.loads(json.dumps(before).replace("NO_REPORT", str(Fault.NO_REPORT())))
    assert (code, json.loads(out), err) == (0, shown, "")


def test_the_normal_output_is_text_for_people(run, daemon_answers):
    """It is a table. Only the cluster key is a single line, which a program can read from a pipe."""
    code, out, err = run("status")
    assert (code, err) == (0, "")
    assert out.splitlines()[0].startswith("node-a  10.9.9.9 on wgoverlay")
    code, out, err = run("members")
    assert (code, err) == (0, "")
    assert [line.split()[0] for line in out.splitlines()] == ["NODE", "node-b"]
    assert run("key", "show") == (0, KEY + "\n", "")


@pytest.mark.parametrize(
    ("settings", "expected"), [({"allow": "web*:5432,backup1"}, ["access rules: web*:5432,backup1"]), ({}, [])]
)
def test_status_shows_the_access_rules_that_the_helper_enforces(run, daemon_answers, monkeypatch, settings, expected):
    monkeypatch.setattr(running_helper, "find_helper", lambda _: running_helper.RunningHelper(1, settings))
    daemon_answers["/status"] = GOOD | {"node": GOOD["node"] | {"approved": True}}
    code, out, _ = run("status")
    assert (code, [line for line in out.splitlines() if line.startswith("access rules")]) == (0, expected)


def test_a_graph_can_be_text_or_dot(run, daemon_answers):
    """JSON is a third format, and cannot be combined with another one."""
    code, out, err = run("graph")
    assert (code, err) == (0, "")
    assert out.startswith("has not answered, and no node sees it: echo (no answer)\n")
    assert run("graph", "--format", "dot")[1].startswith("digraph wesher {")
    assert run("graph", "--format", "dot", "--json")[0] == 2
    assert run("graph", "--format", "png")[0] == 2


@pytest.mark.parametrize("form", ["text", "dot"])
def test_hostile_data_in_a_graph_cannot_control_the_terminal(run, daemon_answers, form):
    """Names can have any bytes. If an attacker controls the agent, ages can be any numbers."""
    daemon_answers["/graph"] = EVIL
    code, out, err = run("graph", "--format", form)
    assert (code, err) == (0, "")
    assert all(line.isascii() and line.isprintable() for line in out.splitlines())
    for age in (float("inf"), float("nan"), 10**400, -1):
        row = EVIL["observers"][0] | {"handshakes": [age] * 6}
        daemon_answers["/graph"] = EVIL | {"observers": [row]}
        code, out, err = run("graph", "--format", form)
        assert code in (0, 1)
        assert "Traceback" not in err


INVALID_ANSWERS = [
    {},
    {"peers": 1, "node": [], "members": 7, "cluster_key": 7},
    {"members": [{"name": 3}], "cluster_key": None},
    {"members": "a member", "cluster_key": ["a key"]},
    MIXED | {"names": "ab"},
    MIXED | {"observers": {"ouch": 1}},
]


@pytest.mark.parametrize("command", [["status"], ["status", "--check"], ["members"], ["graph"], ["key", "show"]])
@pytest.mark.parametrize("answer", INVALID_ANSWERS)
def test_an_answer_with_wrong_fields_is_an_error_of_one_line(run, daemon_answers, command, answer):
    """There is no traceback."""
    daemon_answers["/status"] = daemon_answers["/members"] = daemon_answers["/graph"] = daemon_answers["/key"] = answer
    code, out, err = run(*command)
    assert (code, out) == (1, "")
    assert err.startswith("wesher: error: the daemon and this command are different versions; ")
    assert err.count("\n") == 1


INVALID_STATUSES = {
    "infinite age": status_answers.status(status_answers.peer(last_handshake_s=float("inf"))),
    "age that is no number": status_answers.status(status_answers.peer(last_handshake_s=float("nan"))),
    "number too large for a float": status_answers.status(status_answers.peer(rtt_ms=10**400)),
    "number in place of a name": status_answers.status(status_answers.peer(name=7)),
    "text in place of a list": GOOD | {"problems": "ouch"},
    "object in place of a list": GOOD | {"problems": {"ouch": 1}},
}


@pytest.mark.parametrize("answer", INVALID_STATUSES.values(), ids=INVALID_STATUSES)
def test_an_invalid_status_is_an_error_of_one_line(run, daemon_answers, answer):
    """An attacker who controls the agent can send any number, and a text in place of a list."""
    daemon_answers["/status"] = answer
    code, out, err = run("status")
    assert (code, out, err.count("\n")) == (1, "", 1)
    assert err.startswith("wesher: error: the daemon and this command are different versions; ")


@pytest.mark.parametrize(
    ("command", "path", "answer"),
    [
        (["ping", "node-b"], "/status", GOOD | {"peers": [{"name": "node-b"}]}),
        (["why", "node-b"], "/status", GOOD | {"node": {"name": ["node-a"]}}),
        (["invite"], "/invitation", {"cluster_key": KEY, "contacts": [], "overlay_net": "", "cluster_port": 1e999}),
    ],
)
def test_no_command_of_root_ends_with_a_traceback(run, daemon_answers, command, path, answer):
    """An attacker who controls the agent can leave out any field."""
    daemon_answers[path] = answer
    code, out, err = run(*command)
    assert (code, out, err.count("\n")) == (1, "", 1)
    assert err.startswith("wesher: error: the daemon and this command are different versions; ")


def test_check_refuses_a_text_in_place_of_the_list_of_problems(run, daemon_answers):
    """Otherwise each character would be one problem."""
    daemon_answers["/status"] = GOOD | {"problems": "ouch"}
    code, out, err = run("status", "--check")
    assert (code, out) == (1, "")
    assert err.startswith("wesher: error: the daemon and this command are different versions; ")


# --- an output that cannot be written


COMMANDS_WITH_OUTPUT = [
    ["status"],
    ["status", "--json"],
    ["status", "--check"],
    ["members"],
    ["graph", "--format", "dot"],
    ["key", "show"],
    ["status", "--help"],
    ["--version"],
]


def run_with_output(output: int, directory: Path, *arguments: str) -> tuple[int, str]:
    """Run a command with this file as its standard output. Return its exit status and its standard error."""
    done = subprocess.run(
        [sys.executable, "-m", "wesher", *arguments],
        stdout=output,
        stderr=subprocess.PIPE,
        text=True,
        timeout=60,
        check=False,
        cwd=ROOT,
        env=os.environ | {"WESHER_RUNTIME_DIR": str(directory)},
    )
    return done.returncode, done.stderr


@pytest.mark.full
@pytest.mark.parametrize("command", COMMANDS_WITH_OUTPUT, ids=" ".join)
def test_a_full_disk_is_an_error_of_one_line(daemon_answers, tmp_path, command):
    """The status is 1, also for `--check`, which normally reports problems by status 4."""
    daemon_answers["/status"] = DEGRADED
    full = os.open("/dev/full", os.O_WRONLY)
    try:
        error = "wesher: error: cannot write the output: No space left on device; redirect it elsewhere\n"
        assert run_with_output(full, tmp_path, *command) == (1, error)
    finally:
        os.close(full)


def test_another_system_error_is_not_blamed_on_the_output(ask_daemon, monkeypatch):
    def fail(*_: object) -> None:
        raise PermissionError(13, "Permission denied", "/etc/default/wesher")

    monkeypatch.setattr("wesher.admin.control.daemon.Daemon.get", fail)
    error = "wesher: error: unexpected system error: /etc/default/wesher: Permission denied\n"
    assert ask_daemon("status") == (1, "", error)


def test_a_pipe_without_a_reader_causes_no_message(daemon_answers, tmp_path):
    """`wesher status | head -0` only ends with status 1."""
    reader, writer = os.pipe()
    os.close(reader)
    try:
        assert run_with_output(writer, tmp_path, "status") == (1, "")
    finally:
        os.close(writer)


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "status", "expected_error"),
    [
        ("status --check", 4, ""),
        ("status --watch", 2, "wesher: error: --watch needs a terminal; run the command without it\n"),
        ("key rotate", 1, "wesher: error: the daemon at {socket} does not support this command; restart it\n"),
    ],
)
def test_a_command_works_the_same_without_a_standard_output(daemon_answers, tmp_path, command, status, expected_error):
    """A service manager may close it, and so does `>&-` in a shell."""
    daemon_answers["/status"] = DEGRADED
    program = ["sh", "-c", f'"$0" -m wesher {command} >&-', sys.executable]
    env = os.environ | {"WESHER_RUNTIME_DIR": str(tmp_path)}
    done = subprocess.run(program, capture_output=True, text=True, timeout=60, check=False, cwd=ROOT, env=env)
    socket = f"{tmp_path}/wgoverlay.sock"
    assert (done.returncode, done.stderr) == (status, expected_error.format(socket=socket))


def test_without_a_standard_error_an_error_is_not_written_to_the_output(tmp_path):
    """Otherwise KEY=$(wesher key show 2>&-) would store the text of the error."""
    program = ["sh", "-c", '"$0" -m wesher key show 2>&-', sys.executable]
    env = os.environ | {"WESHER_RUNTIME_DIR": str(tmp_path)}
    done = subprocess.run(program, capture_output=True, timeout=60, check=False, cwd=ROOT, env=env)
    assert (done.returncode, done.stdout) == (3, b"")


# --- status --check


def test_the_check_of_a_healthy_mesh_prints_nothing(run, daemon_answers):
    daemon_answers["/status"] = status_answers.status(status_answers.peer(endpoint=None))  # without a tunnel
    assert run("status", "--check") == (0, "", "")
    code, out, err = run("status", "--check", "--json")
    assert (code, json.loads(out), err) == (0, {"degraded": [], "warnings": []}, "")


@pytest.mark.full
def test_the_check_of_a_degraded_mesh_prints_a_line_for_each_problem(run, daemon_answers):
    """The status is 4. The lines are on stdout, and have no control characters."""
    daemon_answers["/status"] = DEGRADED
    assert run("status", "--check") == (4, "".join(f"{line}\n" for line in FINDINGS), "")
    code, out, err = run("status", "--check", "--json")
    assert (code, json.loads(out), err) == (4, {"degraded": FINDINGS, "warnings": []}, "")


# --- status --watch


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ([], "--watch needs a terminal; run the command without it"),
        (["--json"], "--watch cannot be used with --check or --json; pass only one of them"),
        (["--check"], "--watch cannot be used with --check or --json; pass only one of them"),
    ],
)
def test_watch_needs_a_terminal_and_excludes_check_and_json(run, daemon_answers, options, error):
    """In a file, its screens would help nobody."""
    assert run("status", "--watch", *options) == (2, "", f"wesher: error: {error}\n")


@pytest.fixture
def watcher(tmp_path: Path, daemon_answers: dict[str, Any]) -> Iterator[Terminal]:
    """Return a command that watches the daemon."""
    watcher = Terminal(tmp_path, "status", "--watch")
    yield watcher
    watcher.close()


@pytest.mark.full
def test_watch_draws_each_change_until_it_is_interrupted(watcher, daemon_answers):
    """It clears the screen each time. Ctrl-C is its normal end, and no error."""
    cleared = b"\x1b[2J"
    until(lambda: watcher.has_drawn(cleared, b"node-b  alive"), 20, "the first screen")
    daemon_answers["/status"] = DEGRADED
    until(lambda: watcher.has_drawn(cleared, b"node-b  alive", cleared, b"node-b  failed"), 20, "the next")
    watcher.process.send_signal(signal.SIGINT)
    assert watcher.process.wait(20) == 0


@pytest.mark.full
def test_watch_continues_while_the_daemon_restarts(tmp_path, request):
    """It shows the error, and ends because of it only at its own start."""
    prepared = {"/status": GOOD}
    with serving(tmp_path, prepared):
        watcher = Terminal(tmp_path, "status", "--watch")
        request.addfinalizer(watcher.close)
        until(lambda: watcher.has_drawn(b"node-b  alive"), 20, "the first screen")
    until(lambda: watcher.has_drawn(b"node-b  alive", b"no daemon is listening on"), 20, "its absence")
    with serving(tmp_path, prepared):
        until(lambda: watcher.has_drawn(b"no daemon is listening on", b"node-b  alive"), 20, "its return")


# --- colours


@pytest.mark.parametrize(
    ("variables", "has_colours"),
    [({}, True), ({"NO_COLOR": ""}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)],
)
@pytest.mark.parametrize("command", ["status", "members", "graph"])
def test_a_terminal_shows_problems_in_colour(tmp_path, daemon_answers, request, command, variables, has_colours):
    """The user can switch this off. A pipe never gets colours."""
    daemon_answers["/status"] = DEGRADED
    daemon_answers["/members"] = {"members": [status_answers.member(state="failed")]}
    terminal = Terminal(tmp_path, command, **variables)
    request.addfinalizer(terminal.close)
    until(lambda: terminal.has_drawn(b"node-b" if command != "graph" else b"see each other"), 20, "the output")
    assert (b"\x1b[31m" in terminal.seen) is has_colours
    assert (b"\x1b" in terminal.seen) is has_colours


def test_a_pipe_gets_no_colours(run, daemon_answers):
    daemon_answers["/status"] = DEGRADED
    assert "\x1b" not in run("status")[1]


# --- leave and forget


def test_leave_reports_success_or_the_reason_of_the_failure(run, tmp_path):
    """The status is 0 after a success, and 1 after a failure."""
    calls: list[Any] = []
    reasons = iter(["", Fault.DETACHED.encode(), "the helper is\ngone"])

    def leave(arguments: Any) -> str:
        calls.append(arguments)
        return next(reasons)

    with serving(tmp_path, {"/status": GOOD}, {"/leave": leave}):
        code, out, err = run("leave")
        assert (code, out.startswith("this node has left the mesh"), err) == (0, True, "")
        assert run("leave") == (1, "", f"wesher: error: {Fault.DETACHED()}\n")
        assert run("leave") == (1, "", f"wesher: error: {Fault.UNKNOWN()}\n")
    assert calls == [{}] * 3


def test_an_interrupted_leave_says_that_the_daemon_continues(run, monkeypatch):
    """Ctrl-C ends only the command."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("wesher.admin.control.daemon.Daemon.post", interrupted)
    error = "wesher: error: interrupted, but the daemon is still leaving the mesh; see its log\n"
    assert run("leave") == (1, "", error)


def test_forget_accepts_a_name_with_any_bytes(run, tmp_path):
    """The output has no control characters. If the daemon refuses, the status is 1, and the error has its reason."""
    names: list[Any] = []

    def forget(arguments: Any) -> str:
        names.append(arguments["name"])
        return Fault.IS_ALIVE.encode("node-b") if arguments["name"] == "node-b" else ""

    with serving(tmp_path, {"/status": GOOD}, {"/forget": forget}):
        code, out, err = run("forget", "x\x1b\udcff")
        assert (code, out, err) == (
            0,
            "this node has forgotten 'x\\x1b\\xff'; the other nodes will do the same\n",
            "",
        )
        assert run("forget", "node-b") == (1, "", f"wesher: error: {Fault.IS_ALIVE(name='node-b')}\n")
    assert names == ["x\x1b\udcff", "node-b"]
    assert run("forget")[0] == 2


@pytest.mark.parametrize(
    ("member", "revoked"),
    [
        ({"approved": True}, ["node-b"]),
        ({"approved": True, "state": "absent"}, ["node-b"]),
        ({"approved": True, "token": "node-*"}, ["node-*"]),
        ({"approved": True, "state": "revoked"}, []),
        ({"approved": False}, []),
        ({"approved": None}, []),
    ],
)
@pytest.mark.parametrize("command", [["forget", "node-b"], ["leave"]])
def test_removing_a_node_says_what_is_left_to_revoke(run, tmp_path, command, member, revoked):
    status = GOOD | {"node": GOOD["node"] | {"name": "node-b", "approved": member["approved"]}}
    answers = {"/status": status, "/members": {"members": [status_answers.member(**member)]}}
    with serving(tmp_path, answers, {"/forget": lambda _: "", "/leave": lambda _: ""}):
        code, out, _ = run(*command)
    assert (code, shlex.split(out.partition("wesher-owner revoke ")[2])) == (0, revoked)


def test_a_command_that_the_daemon_does_not_know_is_an_error(run, daemon_answers):
    """The daemon was started before an upgrade."""
    code, out, err = run("leave")
    assert (code, out) == (1, "")
    assert err.endswith(" does not support this command; restart it\n")


def test_a_test_of_all_tunnels_fails_if_there_is_none(run, daemon_answers):
    """Otherwise monitoring would see a success although the node is alone."""
    daemon_answers["/status"] = status_answers.status()
    code, out, err = run("ping")
    assert (code, out) == (1, "")
    assert "this node has no tunnel to test" in err


def test_a_broken_tunnel_has_the_exit_status_of_any_other_problem(run, daemon_answers, monkeypatch):
    monkeypatch.setattr(pings, "prove_tunnels", lambda peers, _: {peer.name: Proof(None) for peer in peers})
    daemon_answers["/status"] = status_answers.status(
        status_answers.peer(), refused=(status_answers.refusal("weak", "PEER_WEAK_KEY"),)
    )
    assert [run("ping", *names)[0] for names in ((), ("weak",), ("typo",))] == [4, 4, 1]


@pytest.mark.parametrize("state", ["failed", "left"])
def test_a_node_that_is_gone_has_no_path(run, daemon_answers, state):
    """WireGuard still has the endpoint that it last used."""
    gone = status_answers.peer(state=state, relay="web1", path="relayed", path_reason="idle")
    daemon_answers["/status"] = status_answers.status(gone)
    (peer,) = json.loads(run("status", "--json")[1])["peers"]
    assert (peer["path"], peer["path_reason"], peer["relay"]) == (None, None, None)
    assert run("status")[1].splitlines()[-1].split()[:4] == ["node-b", state, "10.1.2.3", "-"]


def test_a_daemon_of_the_template_units_is_found_in_its_own_directory(ask_daemon: Run, tmp_path: Path) -> None:
    """The agent of another cluster can make a socket with this name in its own directory. Without this rule, `key
    rotate` could send the next key of this cluster to that agent."""
    directory = tmp_path / "wesher"
    own_directory = tmp_path / "wesher-wgoverlay"
    own_directory.mkdir()
    directory.mkdir()
    with serving(directory, {"/key": {"cluster_key": CAPTURES_KEY}}):
        with serving(own_directory, {"/key": {"cluster_key": KEY}}):
            assert (0, f"{KEY}\n", "") == ask_daemon("key", "show", "--runtime-dir", str(directory))
        status, _, err = ask_daemon("key", "show", "--runtime-dir", str(directory))
        assert status == 3
        assert f"no daemon is listening on {own_directory}/wgoverlay.sock" in err
