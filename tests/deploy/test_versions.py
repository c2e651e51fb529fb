"""Package managers and the Ansible role take a final release for newer than its release candidates."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.deploy.machine import CHECKOUT, MachineFactory
from tests.deploy.releases import ARCHITECTURE, build, get_inputs

ANSIBLE = Path("/var/cache/wesher/ansible/bin/ansible-playbook")

ASCENDING = ("1.0.0rc1-9", "1.0.0rc1-10", "1.0.0rc2-1", "1.0.0rc10-1", "1.0.0-1", "1.0.0-2", "1.0.1rc1-1", "1.0.10-1")


@pytest.mark.root
@pytest.mark.timeout(1200)
def test_dpkg_and_rpm_sort_a_candidate_before_its_release(factory: MachineFactory, tmp_path: Path) -> None:
    build("2.0.0rc1", get_inputs(factory), tmp_path, ARCHITECTURE, "deb", "rpm")
    stem = tmp_path / f"wesher-2.0.0rc1-1-{ARCHITECTURE}"
    deb = subprocess.check_output(["dpkg-deb", "--field", f"{stem}.deb", "Version"], text=True).strip()
    rpm = subprocess.check_output(["rpm", "-qp", "--queryformat", "%{EVR}", f"{stem}.rpm"], text=True)
    assert deb == rpm == "2.0.0~rc1-1"


def test_a_version_that_would_sort_wrongly_is_not_built(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        build("2.0.0b1", tmp_path, tmp_path, ARCHITECTURE, "deb")
    assert "the version must look like" in capfd.readouterr().err


@pytest.mark.needs(ANSIBLE.exists(), "Ansible; run: sudo dist/test.sh tests/deploy/test_versions.py")
def test_the_role_chooses_the_newest_file(tmp_path: Path) -> None:
    plays = []
    for count, newest in enumerate(ASCENDING, start=1):
        offered = tmp_path / str(count)
        offered.mkdir()
        for release in ASCENDING[:count]:
            (offered / f"wesher-{release}-amd64.run").touch()
        is_chosen = f"wesher_installer == '{offered}/wesher-{newest}-amd64.run'"
        variables = {"wesher_releases": str(offered), "ansible_facts": {"architecture": "x86_64"}}
        plays.append(
            {
                "hosts": "localhost",
                "gather_facts": False,
                "vars_files": [str(CHECKOUT / "dist/ansible/wesher/defaults/main.yml")],
                "tasks": [{"name": newest, "assert": {"that": is_chosen}, "vars": variables}],
            }
        )
    (tmp_path / "site.yml").write_text(json.dumps(plays))
    command = ["env", "LC_ALL=C.UTF-8", str(ANSIBLE), "site.yml"]
    done = subprocess.run(command, cwd=tmp_path, input="", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"ok={len(ASCENDING)}" in done.stdout
