"""The error of a command that finds no daemon names the service that is stopped. The texts are those of systemd 252."""

from __future__ import annotations

import pytest

from wesher.common.service.systemd import describe_service

Unit = dict[str, str]


def unit(name: str, state: str = "inactive", file_state: str = "disabled", load_state: str = "loaded") -> Unit:
    return {"Id": f"{name}.service", "LoadState": load_state, "ActiveState": state, "UnitFileState": file_state}


@pytest.mark.parametrize(
    ("properties", "text"),
    [
        (
            unit("wesher", file_state="enabled"),
            "wesher.service is inactive; start it with: sudo systemctl start wesher",
        ),
        (
            unit("wesher", "failed", "enabled"),
            "wesher.service has failed; see sudo journalctl -u wesher, then start it with: sudo systemctl start wesher",
        ),
        (
            unit("wesher", "activating", "enabled"),
            "wesher.service is activating; try again in a few seconds, or see: sudo journalctl -u wesher",
        ),
        (
            unit("wesher", "activating", "enabled") | {"SubState": "auto-restart"},
            "wesher.service has failed, and systemd is about to start it again; see why: sudo journalctl -u wesher",
        ),
        (
            unit("wesher"),
            "wesher.service is inactive; to join a mesh, run: sudo wesher join; otherwise: sudo systemctl enable "
            "--now wesher",
        ),
        (unit("wesher", "active", "enabled"), ""),
        (unit("wesher", load_state="not-found", file_state=""), ""),
        (unit("wesher", load_state="masked"), ""),
        ({}, ""),
    ],
)
def test_a_stopped_service_is_named_with_its_state_and_a_remedy(properties: Unit, text: str) -> None:
    """If the service runs, its daemon is for another interface."""
    assert describe_service(properties) == text


def test_an_instance_is_named_only_if_somebody_has_set_it_up() -> None:
    """systemd can load each instance, also `wesher@typo`."""
    assert describe_service(unit("wesher@lab")) == ""
    for lab in (unit("wesher@lab", file_state="enabled"), unit("wesher@lab", "failed")):
        assert describe_service(lab).endswith("start it with: sudo systemctl start wesher@lab")
