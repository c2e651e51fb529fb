"""`wesher set` where it only writes: without systemd, or with a service that is stopped."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.command_line import Run
from wesher.admin.settings import editing, planning
from wesher.admin.settings.file import SettingsFile
from wesher.cli.setup import set as command
from wesher.common.service.instance import read_variables
from wesher.common.service.systemd import Service


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the settings file of a host without systemd, on which we are root."""
    path = tmp_path / "default" / "wesher"
    monkeypatch.setattr(SettingsFile, "of_service", lambda _: SettingsFile(str(path), str(tmp_path / "lock")))
    monkeypatch.setattr(planning, "can_run_services", lambda: False)
    monkeypatch.setattr(editing.os, "geteuid", lambda: 0)
    monkeypatch.setattr(editing.os, "fchown", lambda *_: None)
    return path


def test_without_systemd_it_checks_and_writes_and_asks_for_a_restart(ask_daemon: Run, path: Path) -> None:
    code, out, _ = ask_daemon("set", "overlay-net=fd00::/64")
    assert (code, "restart it yourself" in out) == (0, True)

    code, _, err = ask_daemon("set", "keepalive=25", "mtu=1000")
    assert (code, err.count("\n"), "too small for the IPv6 overlay" in err) == (1, 1, True)
    assert path.read_text() == "WESHER_OVERLAY_NET=fd00::/64\n"
    assert ask_daemon("set") == (0, "overlay-net=fd00::/64\n", "")


def test_a_stopped_service_gets_its_file_unless_its_command_line_would_win(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unit = {"Id": "wesher.service", "ActiveState": "inactive", "Environment": [], "EnvironmentFiles": [[path, True]]}
    for module in (editing, planning):
        monkeypatch.setattr(module, "find_service", lambda _: Service(["--profile=wan", "--no-relay"], {}, unit, None))

    for word in ("profile=lan", "no-relay="):
        assert "is set in a unit or a drop-in" in ask_daemon("set", word)[2]
    assert not path.exists()
    assert ask_daemon("set")[1] == "no-relay=1\nprofile=wan\n"
    assert "wesher.service is not running" in ask_daemon("set", "mtu=1300")[1]
    assert read_variables(path.read_text()) == {"WESHER_MTU": "1300"}


def test_a_setting_goes_back_to_its_default_only_if_it_has_come_from_the_file(ask_daemon: Run, path: Path) -> None:
    mesh_file = path.parent.with_name("mesh.toml")
    ask_daemon("set", "node-name=db1", "keepalive=25", "mtu=1380", "profile=wan")
    for content, expected in (
        ('["db*"]\nmtu = 1380', "keepalive=25 mtu=1380 node-name=db1 profile=wan"),  # it only takes the setting over
        ('["*"]\nno-relay = true\nkeepalive = 9', "keepalive=9 no-relay=1 node-name=db1 profile=wan"),
        ('["web*"]\nno-relay = true', "node-name=db1 profile=wan"),
    ):
        mesh_file.write_text(content)
        before = path.read_text()
        assert (ask_daemon("set", "--check", "--file", str(mesh_file))[0], path.read_text()) == (4, before)
        assert ask_daemon("set", "--file", str(mesh_file))[0] == 0
        assert ask_daemon("set")[1].split() == expected.split()
        assert ask_daemon("set", "--check", "--file", str(mesh_file))[:2] == (0, "nothing has changed\n")


def test_a_mistake_in_another_nodes_section_changes_nothing(ask_daemon: Run, path: Path) -> None:
    mesh_file = path.parent.with_name("mesh.toml")
    mesh_file.write_text('["*"]\nmtu = 1380\n["another"]\nmtu = 9')
    code, _, err = ask_daemon("set", "--file", str(mesh_file))
    assert (code, f"{mesh_file}: line 4: " in err, path.exists()) == (1, True, False)


OWNER = "AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER"
IDENTITY = f'overlay-net = "10.70.0.0/16"\nowners = ["ssh-ed25519 {OWNER}"]\n[db1]\naddress = "10.70.0.5"\n'


@pytest.mark.parametrize("is_member", [False, True])
def test_only_a_host_outside_any_mesh_takes_its_identity_from_the_file(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch, is_member: bool
) -> None:
    monkeypatch.setattr(editing, "is_member", lambda _: is_member)
    mesh_file = path.parent.with_name("mesh.toml")
    mesh_file.write_text(IDENTITY + "mtu = 1380")
    ask_daemon("set", "node-name=db1")
    code, _, err = ask_daemon("set", "--file", str(mesh_file))
    identity = [] if is_member else ["address=10.70.0.5", "overlay-net=10.70.0.0/16", f"owner={OWNER}"]
    assert (code, ask_daemon("set")[1].split()) == (0, sorted([*identity, "mtu=1380", "node-name=db1"]))
    assert err.count("stays as it is") == (3 if is_member else 0)


@pytest.mark.parametrize("rules", ["", 'allow = ""', 'allow = ["*"]', '["db"]\nallow = ["web*:5432"]'])
def test_a_file_turns_filtering_off_only_with_consent(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch, rules: str
) -> None:
    monkeypatch.setattr(editing, "is_member", lambda _: False)
    mesh_file = path.parent.with_name("mesh.toml")
    ask_daemon("set", "node-name=db1")
    mesh_file.write_text(IDENTITY + "allow = []")
    assert ask_daemon("set", "--file", str(mesh_file))[0] == 0
    closed = path.read_text()

    mesh_file.write_text(IDENTITY + rules)
    for options in ([], ["--force"]):
        assert (ask_daemon("set", *options, "--file", str(mesh_file))[0], path.read_text()) == (1, closed)
    assert ask_daemon("set", "--open", "--file", str(mesh_file))[0] == 0
    assert "allow=none" not in ask_daemon("set")[1]


def test_a_container_names_the_variables_that_it_lacks(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "is_in_container", lambda: True)
    monkeypatch.setenv("WESHER_MTU", "1380")
    code, _, err = ask_daemon("set", "mtu=1380", "keepalive=25")
    assert (code, "WESHER_KEEPALIVE=25" in err, "WESHER_MTU" in err) == (5, True, False)
    assert (ask_daemon("set", "mtu=1380", "keepalive=0")[0], path.exists()) == (0, False)
