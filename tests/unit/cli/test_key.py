"""`wesher key`: its output, its requests to the daemon, and the end of each command."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.key_answers import answer, entry
from tests.unit.cli.shown import read
from tests.unit.command_line import Run
from wesher.admin.control import daemon as daemon_module
from wesher.cli import terminal
from wesher.common.wording.faults import Fault

KEY_TEXT = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
NEW, OLD, OTHER = "a1b2c3d4", "00112233", "ffff0000"


@pytest.fixture
def run(ask_daemon: Run) -> Run:
    """Return the function that asks a daemon, as `run`."""
    return ask_daemon


class Daemon:
    """A daemon with prepared `answers`. `requests` has the commands that it got. `refusals` has the reasons for its
    next refusals, by path."""

    def __init__(self) -> None:
        self.answers: dict[str, Any] = {"/keys": answer(entry(OLD, "in_use"))}
        self.requests: list[tuple[str, Mapping[str, Any]]] = []
        self.refusals: dict[str, list[str]] = {}

    def handle_command(self, path: str, arguments: Mapping[str, Any]) -> str:
        """Note the command. Return the reason if it is refused, otherwise an empty string."""
        self.requests.append((path, arguments))
        reasons = self.refusals.get(path, [])
        return reasons.pop(0) if reasons else ""


@pytest.fixture
def daemon(tmp_path: Path):
    """Run a daemon that accepts the three commands."""
    made = Daemon()
    rotation = {"new": True, "fingerprint": NEW, "grace": 259_200, "failed": []}
    results: dict[str, Any] = {
        "/key/rotate": rotation,
        "/key/use": {"fingerprint": NEW},
        "/key/replace": {"fingerprint": NEW},
    }
    made.answers["rotation"] = rotation
    commands = {path: (lambda arguments, path=path: made.handle_command(path, arguments)) for path in results}
    with serving(tmp_path, made.answers, commands, results):
        yield made


def test_the_list_is_a_table_and_names_the_members_without_a_key(run: Run, daemon: Daemon) -> None:
    """Go nodes never get a new key."""
    daemon.answers["/keys"] = answer(
        entry(NEW, "pending", epoch=216_000_000, seconds_left=86_000, without=["n2", "n\x1b3"], not_using=["n1", "n2"]),
        entry(OLD, "in_use", not_using=[]),
        entry("99999999", "replaced", seconds_left=59, without=["n1"], not_using=["n1", "n2", "n\x1b3"]),
        go=("g1",),
        size=4,
    )
    code, out, err = run("key", "list")
    assert (code, err) == (0, "")
    assert out.splitlines() == [
        "KEY       STATE     SINCE                 HAVE IT  USE IT  EXPIRES IN",
        f"{NEW}  pending   2026-11-05 00:00 UTC  [1/4]    [1/4]   23h",
        f"{OLD}  in use    the start             [3/4]    [3/4]   -",
        "99999999  replaced  the start             [2/4]    [0/4]   59s",
        f"nodes without key {NEW}: n2, 'n\\x1b3'",
        "Go nodes (alive or remembered), which cannot change their key: g1",
    ]


def test_the_list_has_a_question_mark_if_the_number_of_holders_is_unknown(run: Run, daemon: Daemon) -> None:
    """The metadata of a member have no room for the fingerprints of all old keys."""
    daemon.answers["/keys"] = answer(entry(OLD, "replaced", unknown=["n1", "n2", "n3"], not_using=["n1", "n2", "n3"]))
    assert run("key", "list")[1].splitlines()[1].split()[-3:] == ["[?/3]", "[0/3]", "-"]


def test_json_output_has_all_fields_of_the_answer(run: Run, daemon: Daemon) -> None:
    """Scripts rely on its fields."""
    code, out, _ = run("key", "list", "--json")
    assert (code, json.loads(out)) == (0, daemon.answers["/keys"])


def test_a_rotation_installs_a_new_key_and_then_uses_it(run: Run, daemon: Daemon, monkeypatch) -> None:
    """After each step, it waits for the members. Without a terminal, each step is one line."""
    key_lists = iter(
        (
            answer(entry(NEW, "pending", without=["n2", "n3"], not_using=["n1", "n2", "n3"])),
            answer(entry(NEW, "pending", not_using=["n1", "n2", "n3"])),
            answer(entry(NEW, "in_use", not_using=["n3"])),
            answer(entry(NEW, "in_use")),
        )
    )
    monkeypatch.setattr(daemon_module.Daemon, "get", lambda _, kind: read(kind, next(key_lists)))
    code, out, err = run("key", "rotate", "--grace", "2h")
    assert (code, err) == (0, "")
    assert out.splitlines() == [
        f"new key {NEW}",
        "[1/3] have the new key, waiting for n2, n3",
        "[3/3] have the new key",
        "[2/3] use the new key, waiting for n3",
        "[3/3] use the new key",
        "done: the old key stays valid for 3d",
    ]
    assert daemon.requests == [
        ("/key/rotate", {"grace": 7200, "dry_run": False}),
        ("/key/use", {"fingerprint": NEW, "without": []}),
    ]


def test_the_daemon_gets_the_names_of_excluded_members(run: Run, daemon: Daemon) -> None:
    """The daemon then uses the key, although this member does not have it."""
    daemon.answers["/keys"] = answer(entry(NEW, "pending", without=["n2"], not_using=["n2"]))
    code, out, _ = run("key", "rotate", "--without", "n2")
    assert code == 0
    assert "[2/3] have the new key, not yet" not in out
    assert daemon.requests[-1] == ("/key/use", {"fingerprint": NEW, "without": ["n2"]})


def test_a_rotation_waits_for_a_member_that_joins_during_it(run: Run, daemon: Daemon) -> None:
    """Because of this member, the daemon refuses to use the key, and is asked again."""
    daemon.answers["/keys"] = answer(entry(NEW, "pending"))
    daemon.refusals["/key/use"] = [Fault.KEY_LACKING.encode("n4")]
    assert run("key", "rotate")[0] == 0
    assert [path for path, _ in daemon.requests] == ["/key/rotate", "/key/use", "/key/use"]


def test_a_rotation_begins_again_if_its_key_is_replaced_before_its_use(run: Run, daemon: Daemon, monkeypatch) -> None:
    """An attacker may have sent keys just before, and each member has received other ones."""
    replaced = answer(entry(OTHER, "in_use"), entry(NEW, "replaced"))
    key_lists = iter((answer(entry(NEW, "pending")), *[replaced] * 2, *[answer(entry(NEW, "pending"))] * 2))
    monkeypatch.setattr(daemon_module.Daemon, "get", lambda _, kind: read(kind, next(key_lists)))
    daemon.refusals["/key/use"] = ["a newer key is already in use; see: sudo wesher key list"]
    assert run("key", "rotate", "--wait", "2")[0] == 0
    assert [path.removeprefix("/key/") for path, _ in daemon.requests] == ["rotate", "use", "rotate", "rotate", "use"]


@pytest.mark.parametrize("step", ["post", "get"])
def test_an_interrupted_rotation_says_how_to_continue(run: Run, daemon: Daemon, monkeypatch, step: str) -> None:
    """The status is 1, because the usage was right."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(daemon_module.Daemon, step, interrupted)
    code, _, err = run("key", "rotate")
    assert (code, err) == (1, "wesher: error: interrupted; to continue, run the command again on any node\n")


@pytest.mark.parametrize("field", ["without", "not_using"])
def test_a_rotation_waits_only_for_a_limited_time(run: Run, daemon: Daemon, field: str) -> None:
    """The error names the missing members, and says what the user can do."""
    daemon.answers["/keys"] = answer(entry(NEW, "pending", **{field: ["n2"]}))
    code, _, err = run("key", "rotate", "--wait", "0")
    verb = "have" if field == "without" else "use"
    assert code == 1
    assert err == (
        f"wesher: error: not all nodes {verb} the new key after 0s: n2; run the command again to continue, or skip "
        "a node with --without NAME\n"
    )


def test_on_a_terminal_the_progress_is_one_line(capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    """It is drawn again only if it has changed. Later output begins on a new line."""
    monkeypatch.setattr(terminal, "_get_width", lambda: 80)
    texts = ["[1/3] have it, waiting for n2", "[1/3] have it, waiting for n2", "[3/3] have it"]
    terminal.show_progress(texts, is_terminal=True)
    assert capsys.readouterr().out == "\r\x1b[K[1/3] have it, waiting for n2\r\x1b[K[3/3] have it\n"


def test_on_a_narrow_terminal_the_progress_is_cut(capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    """A longer line would need two rows, and the next one would replace only the second."""
    monkeypatch.setattr(terminal, "_get_width", lambda: 20)
    terminal.show_progress(["[1/3] have it, waiting for n2, n3"], is_terminal=True)
    assert capsys.readouterr().out == "\r\x1b[K[1/3] have it, wait\n"


def test_a_dry_run_installs_no_key(run: Run, daemon: Daemon) -> None:
    """It names the key from an unfinished rotation, the missing members, and what a rotation would do."""
    daemon.answers["rotation"] |= {"failed": ["n7"]}
    code, out, _ = run("key", "rotate", "--dry-run")
    assert (code, out.splitlines()) == (
        0,
        [
            "would generate a new key; the old key stays valid for 3d",
            "failed nodes: n7; they will get the key if they return within 3d",
        ],
    )
    daemon.answers["rotation"] |= {"new": False, "failed": []}
    _, out, _ = run("key", "rotate", "--dry-run")
    assert out == f"would continue with key {NEW} from an unfinished rotation; the old key stays valid for 3d\n"
    assert [arguments["dry_run"] for _, arguments in daemon.requests] == [True, True]


def test_a_refusal_by_the_daemon_is_shown(run: Run, daemon: Daemon) -> None:
    daemon.refusals["/key/rotate"] = [Fault.GO_MEMBERS.encode("n4")]
    assert run("key", "rotate") == (1, "", f"wesher: error: {Fault.GO_MEMBERS(names='n4')}\n")


@pytest.mark.parametrize(
    "keys",
    [[entry(OLD, "in_use")], [entry(OTHER, "in_use"), entry(NEW, "replaced", not_using=["n1"])]],
    ids=["dropped", "replaced"],
)
def test_a_rotation_ends_if_another_one_has_replaced_its_key(run: Run, daemon: Daemon, keys: list[Any]) -> None:
    """No member will ever have this key, or encrypt with it. The same happens to the next ones."""
    daemon.answers["/keys"] = answer(*keys)
    code, out, err = run("key", "rotate")
    assert (code, out) == (1, f"new key {NEW}\n" * 5)
    assert err == (f"wesher: error: another rotation has replaced key {NEW}; see: sudo wesher key list\n")


def test_a_key_from_a_file_is_sent_only_to_the_daemon_of_this_node(run: Run, daemon: Daemon, tmp_path: Path) -> None:
    """The key never appears on a command line."""
    file = tmp_path / "new.key"
    file.write_text(KEY_TEXT + "\n")
    file.chmod(0o600)
    code, out, err = run("key", "rotate", "--key-file", str(file))
    assert (code, err) == (0, "")
    assert out == f"this node now has only cluster key {NEW}, and cannot talk to nodes that lack it\n"
    assert daemon.requests == [("/key/replace", {"cluster_key": KEY_TEXT})]


def test_a_mesh_with_an_owner_refuses_a_rotation_and_names_revoke(run: Run, daemon: Daemon) -> None:
    daemon.refusals["/key/rotate"] = [Fault.OWNER_REVOKES.encode()]
    code, out, err = run("key", "rotate")
    assert (code, out, [path for path, _ in daemon.requests]) == (1, "", ["/key/rotate"])
    assert err.endswith("wesher-owner revoke NAME\n")


@pytest.mark.parametrize("arguments", [["--dry-run"], ["--without", "n2"], ["--grace", "1h"], ["--wait", "5"]])
def test_a_key_file_cannot_be_combined_with_the_options_of_a_rotation(
    run: Run, daemon: Daemon, arguments: list[str]
) -> None:
    """They would have no effect."""
    code, _, err = run("key", "rotate", "--key-file", "/nonexistent", *arguments)
    assert code == 2
    assert f"--key-file cannot be used with {arguments[0]};" in err
    assert not daemon.requests


@pytest.mark.parametrize(
    "invalid",
    [
        {},
        {"size": 3, "go_nodes": [], "keys": 7},
        {"size": "many", "go_nodes": [], "keys": []},
        {"size": 3, "go_nodes": [], "keys": [{"fingerprint": NEW}]},
        answer(entry(NEW, "dancing")),
        answer(entry(NEW, "in_use", epoch=10**30)),
    ],
)
def test_an_answer_with_wrong_fields_is_an_error_of_one_line(run: Run, daemon: Daemon, invalid: dict[str, Any]) -> None:
    """The daemon may have another version."""
    daemon.answers["/keys"] = invalid
    code, out, err = run("key", "list")
    assert (code, out) == (1, "")
    assert err.startswith("wesher: error: the daemon and this command are different versions")
    if invalid.get("keys") not in ([],) and "state" not in str(invalid):
        assert run("key", "rotate")[0] == 1
