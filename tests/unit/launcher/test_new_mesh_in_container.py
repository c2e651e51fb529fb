"""No container founds a mesh with all of 10.0.0.0/8 unasked."""

from __future__ import annotations

import shlex
import subprocess
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from wesher.common.config.options import Contact
from wesher.common.config.start_options import OptionConflict, StartOptions
from wesher.launcher import plan

QUADLET = Path(__file__).parents[3] / "dist/container/quadlet/wesher-helper.container"


@pytest.fixture
def founder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> StartOptions:
    """Return the options of an agent's container that has no settings and no state."""
    monkeypatch.setattr(plan, "is_in_container", lambda: True)
    monkeypatch.setattr(plan.os, "geteuid", lambda: 61001)
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    paths = {"state_dir": str(tmp_path), "runtime_dir": str(tmp_path), "helper_socket": str(tmp_path / "helper")}
    return StartOptions.from_values({**paths, "bind_addr": ip_address("127.0.0.1")})


def test_a_founder_is_told_to_choose_a_net(founder: StartOptions) -> None:
    with pytest.raises(OptionConflict, match="--env WESHER_OVERLAY_NET="):
        plan.make_plan(founder)


def test_any_other_container_starts_with_the_default(founder: StartOptions) -> None:
    others = [
        replace(founder, explicit_names=frozenset({"overlay-net"})),
        replace(founder, join=(Contact("192.0.2.1", 0),)),
        replace(founder, cluster_key=bytes(32)),
    ]
    nets = [plan.make_plan(options).pinned.overlay_net for options in others]
    Path(founder.state_dir, "wgoverlay.json").touch()
    nets.append(plan.make_plan(founder).pinned.overlay_net)
    assert set(map(str, nets)) == {"10.0.0.0/8"}


@pytest.mark.parametrize(("text", "status"), [("WESHER_OVERLAY_NET=10.0.0.0/8\n", 0), ("WESHER_OVERLAY_NET=\n", 1)])
def test_the_quadlets_need_a_net(tmp_path: Path, text: str, status: int) -> None:
    file = tmp_path / "environment"
    file.write_text(text)
    (line,) = [line for line in QUADLET.read_text().splitlines() if line.startswith("ExecStartPre=")]
    command = shlex.split(line.removeprefix("ExecStartPre=").replace("/etc/wesher/environment", str(file)))
    assert subprocess.run(command, capture_output=True, check=False).returncode == status
