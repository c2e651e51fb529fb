"""An upgrade with the release file, on the kernel's WireGuard. The steps are in upgrade.sh."""

from pathlib import Path

import pytest

from tests.deploy.releases import LATER, NOW, build
from tests.lab.ci import skip_but_in_ci
from tests.vm.guest import Guest, find_missing_requirement
from tests.vm.marker import LONGEST_SILENCE_S


@pytest.mark.nightly
@pytest.mark.timeout(0)  # the guest ends when it is silent
def test_an_upgrade_loses_no_packet(tmp_path: Path) -> None:
    if reason := find_missing_requirement():
        skip_but_in_ci(reason)
    for version in (NOW, LATER):
        build(version, tmp_path / "inputs", tmp_path, "amd64", "run")
    with Guest() as guest:
        script = f"sh tests/vm/upgrade.sh ../wesher-{NOW}-*.run ../wesher-{LATER}-*.run {LATER}"
        result = guest.run(script, LONGEST_SILENCE_S, list(tmp_path.glob("*.run")))
    assert result.status == 0, result.output
