"""dist/systemd/modules-load.conf, in a guest of its own, because the other tests have loaded the module already."""

from __future__ import annotations

import pytest

from tests.lab.ci import skip_but_in_ci
from tests.vm.guest import Guest, find_missing_requirement

JOB = """
set -e
modprobe --remove wireguard
/lib/systemd/systemd-modules-load "$PWD/dist/systemd/modules-load.conf"
test -d /sys/module/wireguard
"""


@pytest.mark.nightly
@pytest.mark.timeout(1800)  # it may have to build the image
def test_systemd_loads_the_wireguard_module() -> None:
    if missing := find_missing_requirement():
        skip_but_in_ci(missing)
    with Guest() as guest:
        result = guest.run(JOB, 500)
    assert result.status == 0, result.output
