"""Root uses files that the watcher, which isn't root, may have rewritten or replaced."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path

import pytest

from wesher.common.output.messages import UserError
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.gateway import state
from wesher.gateway.guests import Guest
from wesher.gateway.rules import Forwarding, Overlay
from wesher.warden.options import AccessRule

RULE = AccessRule("100%", ((8000, 8099),), ip_network("fd01::/64"))
PHONE = Guest("phone", "", ip_address("fd02::2"), (ip_network("fd03::/64"),), excepted=(ip_network("fd04::/64"),))
VISITOR = Guest("visitor", "", ip_address("fd02::3"), (), expires_at=1800000000)
MESH = Overlay("wgoverlay", ip_network("fd05::/64"), [ip_network("fd06::/64")], (RULE,))
EXIT = ExitFilter(
    (PublicAddress(node="db1", address=IPv4Address("45.33.3.3"), allow="bob:2222", public_ports=((443, 443),)),)
)
PLAN = Forwarding([MESH], [PHONE, VISITOR], 51821, ip_address("fd07::1"), ip_network("fd08::/64"), "lab", EXIT)
ADDRESSES = ("fd01::", "fd02::2", "fd03::", "fd04::", "fd05::", "fd06::", "fd07::1", "fd08::")


@pytest.mark.parametrize(
    ("honest", "forged"),
    [
        *((port, '"1; flush ruleset"') for port in ("8000", "8099", "51821")),
        *(("1800000000", expiry) for expiry in ('"1; flush ruleset"', "1.8e9", "-1", "18446744074")),
        *((address, f"{address}%; flush ruleset") for address in ADDRESSES),
        *((value, f"{value}; flush ruleset") for value in ("45.33.3.3", "2222", "443")),
        *((interface, "../../root") for interface in ("wgoverlay", "lab")),
    ],
)
def test_a_plan_can_carry_neither_commands_for_nft_nor_paths(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, honest: str, forged: str
) -> None:
    file = tmp_path / "plan.json"
    monkeypatch.setattr(state, "GATEWAY_DIR", str(tmp_path))
    monkeypatch.setattr(state, "PLAN_FILE", str(file))
    state.write_plan(PLAN)
    assert state.read_plan() == PLAN
    file.write_text(file.read_text().replace(honest, forged))
    with pytest.raises(ValueError, match=file.name):
        state.read_plan()


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setattr(state, "GATEWAY_DIR", str(tmp_path))
    return tmp_path


def test_the_watchers_group_can_open_a_new_lock_but_other_users_cannot(directory: Path) -> None:
    with state.locked():
        assert stat.S_IMODE((directory / "lock").stat().st_mode) == 0o660


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    "plant", [os.symlink, os.link, lambda _, path: os.mkfifo(path)], ids=["symbolic link", "hard link", "FIFO"]
)
def test_root_opens_nothing_that_was_planted_in_place_of_a_file(
    directory: Path, plant: Callable[[Path, Path], None]
) -> None:
    secret = directory / "secret"
    secret.write_text("password")
    plant(secret, directory / "ip")
    plant(secret, directory / "lock")

    with pytest.raises(OSError, match="/ip"):
        state.read(str(directory / "ip"))
    with pytest.raises(UserError), state.locked():
        pass


def test_root_refuses_a_huge_file_which_costs_the_watcher_no_space(directory: Path) -> None:
    path = directory / "ip"
    path.touch()
    os.truncate(path, 100_000_000)
    with pytest.raises(OSError, match="/ip"):
        state.read(str(path))
