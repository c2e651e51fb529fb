"""The release file on a guest where SELinux enforces. The steps are in selinux.sh."""

import subprocess
from pathlib import Path

import pytest

from tests.lab.ci import skip_but_in_ci
from tests.vm.guest import CHECKOUT, SELINUX, Guest, find_missing_requirement
from tests.vm.marker import LONGEST_SILENCE_S

ROOTS_LOGIN_CONTEXT = "unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023"


@pytest.mark.nightly
@pytest.mark.timeout(0)  # the guest ends when it is silent
def test_wesher_installs_meshes_restarts_and_reboots_without_a_denial(tmp_path: Path) -> None:
    if reason := find_missing_requirement():
        skip_but_in_ci(reason)
    subprocess.run([CHECKOUT / "dist/build.sh", "--output", tmp_path, "amd64", "run"], check=True)
    with Guest(SELINUX) as guest:
        script = f"runcon {ROOTS_LOGIN_CONTEXT} /bin/sh tests/vm/selinux.sh"
        result = guest.run(script, LONGEST_SILENCE_S, list(tmp_path.glob("*.run")))
    assert result.status == 0, result.output
