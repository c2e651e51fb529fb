"""Root reads a plan that the watcher, which isn't root, may have rewritten."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from privhelper.options import AccessRule
from wesher.gateway import state
from wesher.gateway.guests import Guest
from wesher.gateway.rules import Forwarding, Overlay

RULE = AccessRule("100%", ((8000, 8099),), ip_network("fd01::/64"))
PHONE = Guest("phone", "", ip_address("fd02::2"), (ip_network("fd03::/64"),), excepted=(ip_network("fd04::/64"),))
MESH = Overlay("wgoverlay", ip_network("fd05::/64"), [ip_network("fd06::/64")], (RULE,))
PLAN = Forwarding([MESH], [PHONE], 51821, ip_address("fd07::1"), ip_network("fd08::/64"), "lab")
ADDRESSES = ("fd01::", "fd02::2", "fd03::", "fd04::", "fd05::", "fd06::", "fd07::1", "fd08::")


@pytest.mark.guards("F-220")
@pytest.mark.parametrize(
    ("honest", "forged"),
    [
        *((port, '"1; flush ruleset"') for port in ("8000", "8099", "51821")),
        *((address, f"{address}%; flush ruleset") for address in ADDRESSES),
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
