"""What a starting service gets: the settings file, the last good settings, or an error; and a net for a new mesh."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest

from tests.lab.owner import Owner
from wesher.admin.joining.settings import merge_settings
from wesher.admin.settings import alarm, loading, new_mesh, starting
from wesher.admin.settings import file as settings_file
from wesher.admin.settings.file import SettingsFile
from wesher.common.config.changes import apply_changes
from wesher.common.output.messages import UserError
from wesher.common.service import instance, systemd
from wesher.common.service.instance import Instance, read_variables
from wesher.gateway import kernel_routes

NET = "WESHER_OVERLAY_NET=10.70.0.0/16\n"
GOOD = f"{NET}WESHER_MTU=1300\n"
NEWER = f"{NET}WESHER_MTU=1280\n"
BAD = f"{NET}export WESHER_MTU=1200\n"


@dataclass
class Host:
    directory: Path
    unit: dict[str, Any] = field(default_factory=dict)
    commands: list[str] = field(default_factory=list)

    @property
    def file(self) -> Path:
        return self.directory / "wesher"

    @property
    def last_good(self) -> Path:
        return self.directory / "wesher.last-good"

    def start(self, text: str | None = None) -> str:
        """Start the agent's unit after a reboot, and return what systemd gets to read."""
        if text is not None:
            self.file.write_text(text)
        loaded = self.directory / "loaded"
        loaded.unlink(missing_ok=True)
        starting.prepare_agent_start("wesher.service", print)
        return loaded.read_text()


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path)
    host.unit.update(
        Id="wesher.service",
        User="",
        Environment=[f"WESHER_STATE_DIR={tmp_path}/state", f"WESHER_KEY_DIR={tmp_path}/keys"],
        EnvironmentFiles=[("/run/wesher.settings", True)],
        ExecStart=[("/usr/bin/wesher", ["wesher"])],
        LoadCredential=[],
        SetCredential=[("cluster-key", b"none")],
    )
    for module in (instance, new_mesh):
        monkeypatch.setattr(module, "SETTINGS_FILE", str(host.file))
    monkeypatch.setattr(Instance, "loaded_file", str(tmp_path / "loaded"))
    monkeypatch.setattr(systemd, "read_properties", lambda _: host.unit)
    monkeypatch.setattr(starting, "rerun_earlier_units", lambda _: None)
    monkeypatch.setattr(alarm, "run_program", lambda *words: host.commands.append(" ".join(words)))
    monkeypatch.setattr(kernel_routes, "read_out_interfaces", lambda nets, tunnels: dict.fromkeys(nets, ()))
    return host


def test_a_bad_file_gives_way_to_the_last_good_one_for_every_reader(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    assert host.start(GOOD) == GOOD
    assert host.start(BAD) == GOOD
    assert "line 2: systemd ignores a line that starts with `export`" in " ".join(capsys.readouterr().err.split())
    assert host.start(f"{NET}WESHER_MTU=large\n") == GOOD
    assert Instance().read_settings().get_text("mtu") == "1300"
    assert systemd.read_service("wesher").options.get_text("mtu") == "1300"
    assert host.start(NEWER) == NEWER
    assert host.start(BAD) == NEWER


@pytest.mark.parametrize("damage", [Path.mkdir, lambda path: path.symlink_to("gone")], ids=["directory", "link"])
def test_an_unreadable_file_is_not_taken_for_an_empty_one(host: Host, damage: Any) -> None:
    host.start(GOOD)
    host.file.unlink()
    damage(host.file)
    assert host.start() == GOOD


def test_an_empty_or_missing_file_does_not_turn_the_rules_off(host: Host) -> None:
    with_rules = f"{NET}WESHER_OWNER={Owner().option}\nWESHER_ALLOW=web\n"
    host.start(with_rules)
    assert host.start("") == with_rules
    host.file.unlink()
    assert host.start() == with_rules
    assert host.start(GOOD) == GOOD


def test_a_node_that_has_never_started_refuses_a_bad_file(host: Host) -> None:
    SettingsFile.of_service("wesher").write(GOOD)
    loading.load_settings(Instance())  # as wireguard-go's unit does when it is installed
    with pytest.raises(UserError, match="line 2"):
        host.start(BAD)


def test_a_unit_that_reads_the_file_itself_does_not_start_with_a_bad_one(host: Host) -> None:
    """It may be a copy of an older unit, or have a second file in a drop-in."""
    host.start(GOOD)
    host.unit["EnvironmentFiles"] = [(str(host.file), True)]
    with pytest.raises(UserError, match="line 2"):
        host.start(BAD)


def test_only_root_can_read_the_copies(host: Host) -> None:
    host.start(GOOD)
    assert {os.stat(path).st_mode & 0o777 for path in (host.last_good, Instance().loaded_file)} == {0o600}


def test_options_that_conflict_are_not_good(host: Host) -> None:
    host.start(GOOD)
    assert host.start(f"{NET}WESHER_ALLOW=web\n") == GOOD  # without an owner
    assert host.start(f"{NET}WESHER_ROUTES=10.70.0.0/15\n") == GOOD
    assert host.start(BAD) == GOOD


def test_a_drop_in_may_have_what_the_file_lacks(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = f"WESHER_OWNER={Owner().option}"
    drop_in = host.directory / "owner.conf"
    drop_in.write_text(f"[Service]\nEnvironment={owner}\n")
    host.unit["Environment"].append(owner)
    monkeypatch.setattr(instance, "glob", lambda _: [str(drop_in)])

    host.start(GOOD)
    assert host.start(f"{NET}WESHER_ALLOW=web\n") == f"{NET}WESHER_ALLOW=web\n"
    assert host.commands == []


@pytest.mark.parametrize("has_started", [True, False])
@pytest.mark.parametrize("text", [BAD, f"{NET}WESHER_MTU=large\n", f"{NET}WESHER_ALLOW=web\n"])
def test_a_mistake_raises_the_alarm_once_even_if_the_start_is_retried(host: Host, text: str, has_started: bool) -> None:
    if has_started:
        host.start(GOOD)
    for _ in range(2):
        with suppress(UserError):
            host.start(text)
    assert host.commands == ["systemctl start --no-block wesher-settings"]


def test_a_change_to_a_stopped_node_is_not_undone_by_a_later_mistake(host: Host) -> None:
    host.start(GOOD)
    SettingsFile.of_service("wesher").write(NEWER)
    assert host.start(BAD) == NEWER


@pytest.mark.parametrize(("is_kept", "expected"), [(True, NEWER), (False, GOOD)])
def test_settings_on_trial_are_only_good_once_they_are_kept(host: Host, is_kept: bool, expected: str) -> None:
    host.start(GOOD)
    host.file.write_text(f"{NET}WESHER_MTU=large\n")
    file = SettingsFile.of_service("wesher")
    file.begin_trial(NEWER)
    assert host.start() == NEWER
    if not is_kept:
        file.restore()
    file.end_trial()
    assert host.start(BAD) == expected


def test_a_full_disk_stops_no_good_file_and_leaves_no_outdated_copy(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    host.start(GOOD)
    monkeypatch.setattr(settings_file, "write_file", fail)
    assert host.start() == GOOD
    assert host.start(BAD) == GOOD
    assert host.start(NEWER) == NEWER
    with pytest.raises(UserError, match="line 2"):
        host.start(BAD)


def test_a_new_mesh_gets_a_narrow_net_once(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    text = host.start("WESHER_MTU=1300")
    net = read_variables(text)["WESHER_OVERLAY_NET"]
    assert ip_network(net).prefixlen == 16
    assert net in capsys.readouterr().out
    assert host.start() == text == host.file.read_text() == host.last_good.read_text()


def test_a_new_net_avoids_routes_subnets_and_other_meshes(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_out_interfaces(nets: list[Any], tunnels: object) -> dict[Any, list[str]]:
        return {net: ["eth0"] if net.overlaps(ip_network("10.64.0.0/12")) else [] for net in nets}

    monkeypatch.setattr(kernel_routes, "read_out_interfaces", read_out_interfaces)
    (host.directory / "wesher-lab").write_text("WESHER_OVERLAY_NET=10.80.0.0/14\n")
    text = host.start("WESHER_ROUTES=10.84.0.0/15\nWESHER_ACCEPT_ROUTES=10.87.3.0/24\n")
    assert read_variables(text)["WESHER_OVERLAY_NET"] == "10.86.0.0/16"


@pytest.mark.parametrize(
    "text",
    ["WESHER_JOIN=db1\n", f"WESHER_CLUSTER_KEY={'A' * 43}=\n", "WESHER_CLUSTER_KEY_FILE=/key\n", NET],
)
def test_a_node_with_a_contact_a_key_or_a_net_keeps_its_net(host: Host, text: str) -> None:
    assert host.start(text) == text


@pytest.mark.parametrize("name", ["state/wgoverlay.json", "state/state.json", "keys/mesh0.blocked"])
def test_an_existing_mesh_keeps_its_net(host: Host, name: str) -> None:
    path = host.directory / name
    path.parent.mkdir()
    path.touch()
    assert host.start("") == ""


def test_a_node_with_an_encrypted_key_keeps_its_net(host: Host) -> None:
    host.unit["LoadCredentialEncrypted"] = [("cluster-key", "/etc/key.cred")]
    assert host.start("") == ""


def test_a_net_that_cannot_be_saved_is_not_used(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(settings_file, "prepare_file", fail)
    with pytest.raises(UserError, match="cannot save the new mesh's overlay net"):
        host.start("")


def test_a_token_or_root_may_replace_the_chosen_net(host: Host) -> None:
    text = host.start("")
    assert merge_settings("file", text, {"WESHER_OVERLAY_NET": "10.0.0.0/8"}, {}) == ""
    assert apply_changes(text, {"WESHER_OVERLAY_NET": "10.70.0.0/16"}) == NET


def test_the_step_that_every_unit_waits_for_does_not_import_the_launcher() -> None:
    script = "import sys, wesher.cli.internal.service, wesher.admin.settings.loading; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()

    assert "wesher.admin.settings.loading" in modules
    assert [name for name in modules if name.startswith("wesher.launcher")] == []
