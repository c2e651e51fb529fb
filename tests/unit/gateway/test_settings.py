"""`wesher gateway` reads the settings of all services."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from wesher.common.policy.grants import FromGuest
from wesher.common.policy.policy import Policy
from wesher.common.service import instance, systemd
from wesher.gateway import settings
from wesher.gateway.guests import Guest
from wesher.gateway.rules import Overlay


def test_each_service_has_its_own_networks_and_a_copy_of_the_settings_none(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """An administrator may keep a copy next to the file."""
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(settings, "has_systemd", lambda: False)
    monkeypatch.setattr(settings, "find_helper", {"lab": object(), "wgoverlay": object()}.get)
    for backup in ("old", "wgoverlay"):
        (tmp_path / f"wesher-{backup}").write_text("WESHER_ROUTES=192.168.9.0/24\n")
    (tmp_path / "wesher-broken").write_text("WESHER_ROUTES=nonsense\n")
    (tmp_path / "wesher").write_text("WESHER_ROUTES=192.168.7.0/24=192.168.7.1\n")
    (tmp_path / "wesher-lab").write_text("WESHER_OVERLAY_NET=10.88.0.0/16\n")
    (tmp_path / "wesher-before-the-upgrade").write_text("WESHER_ROUTES=192.168.8.0/24\n")
    assert list(settings.read_overlays()) == [
        Overlay("wgoverlay", ip_network("10.0.0.0/8"), [ip_network("192.168.7.0/24")]),
        Overlay("lab", ip_network("10.88.0.0/16"), []),
    ]


@pytest.mark.parametrize(
    ("status", "shown", "counts"),
    [
        (0, "ActiveState=inactive\nUnitFileState=disabled\nJob=\n", False),
        (0, "ActiveState=failed\nUnitFileState=disabled\nJob=\n", False),
        (0, "ActiveState=inactive\nUnitFileState=enabled\nJob=\n", True),
        (0, "ActiveState=inactive\nUnitFileState=disabled\nJob=412\n", True),
        (0, "ActiveState=activating\nUnitFileState=disabled\nJob=\n", True),
        (1, "", True),
    ],
    ids=["backup", "given up", "enabled", "queued", "starting", "no answer"],
)
def test_a_mesh_counts_before_its_helper_runs_if_systemd_will_start_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, status: int, shown: str, counts: bool
) -> None:
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(settings, "has_systemd", lambda: True)
    monkeypatch.setattr(systemd, "run_program", lambda *command, **_: CompletedProcess(command, status, shown, ""))
    (tmp_path / "wesher-lab").write_text("")
    assert ("lab" in [overlay.interface for overlay in settings.read_overlays()]) is counts


@pytest.mark.parametrize(
    ("text", "ports"),
    [("phone:22", [((22, 22),)]), ("phone:22\nWESHER_ROUTES=nonsense", [((22, 22),)]), ("phone:nonsense", [])],
    ids=["valid", "another mistake", "invalid"],
)
def test_until_the_helper_runs_guests_get_no_more_than_the_rules_in_the_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str, ports: object
) -> None:
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(settings, "read_plan", lambda: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    (tmp_path / "wesher").write_text(f"WESHER_ALLOW={text}\n")
    (overlay,) = settings.read_overlays([])
    phone = Guest("phone", "", ip_address("172.31.87.2"), ())
    assert overlay.access_rules
    assert [grant.to_rule().ports for grant in Policy(overlay.access_rules).list_grants(FromGuest(phone.name))] == ports


def test_an_unusable_file_admits_no_guest_and_spares_the_other_mesh(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(settings, "read_plan", lambda: None)
    monkeypatch.setattr(settings, "find_helper", {"lab": object()}.get)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    (tmp_path / "wesher").write_text("export WESHER_ALLOW=phone:22\n")
    (tmp_path / "wesher-lab").write_text("WESHER_ROUTES=192.168.7.0/24\n")
    first, lab = settings.read_overlays([])
    assert first.access_rules
    assert not Policy(first.access_rules).admits(FromGuest("phone"))
    assert lab.subnets == [ip_network("192.168.7.0/24")]


def test_until_the_helper_runs_the_rules_of_a_drop_in_count_too(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """At boot, the guests' link may come up long before the helper."""
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(settings, "has_systemd", lambda: True)
    unit = {
        "Id": "wesher.service",
        "Environment": ["WESHER_ALLOW=phone:22"],
        "EnvironmentFiles": [],
        "ExecStart": [("/usr/bin/wesher", ["wesher"])],
        "User": "",
        "LoadCredential": [],
    }
    monkeypatch.setattr(systemd, "read_properties", {"wesher": unit}.get)
    (overlay,) = settings.read_overlays()
    assert [(rule.pattern, rule.ports) for rule in overlay.access_rules] == [("phone", ((22, 22),))]
