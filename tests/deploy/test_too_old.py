"""Upgrades start from the earlier release. An installation from before it is told to install that one first."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.machine import MachineFactory, differences
from tests.deploy.releases import EARLIER, NOW, ROOT, TOO_OLD, Way

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]


def test_a_release_that_is_too_old_is_left_alone_until_the_earlier_one_has_replaced_it(
    factory: MachineFactory, all_releases: Path, way: Way
) -> None:
    with factory.machine(all_releases) as machine:
        assert way.install(machine, TOO_OLD).status == 0
        before = machine.snapshot("/var/lib", "/var/log")

        refused = way.install(machine, NOW)
        assert refused.status == 1
        assert f"wesher {TOO_OLD}-1 is too old for this upgrade; install 1.0.0-1060 first" in refused.err
        assert differences(before, machine.snapshot("/var/lib", "/var/log")) == {}

        for version in (EARLIER, NOW):
            done = way.install(machine, version)
            assert done.status == 0, done
            assert machine.run_ok("readlink", f"{ROOT}/current") == f"{version}-1\n"
