"""The guide's workflow, with the real git and pipx. test_team_guide.py runs the job that applies it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from dist.owner.backend import build_wheel
from tests.deploy.workflow import list_commands, read_workflow
from tests.lab import pages

pytestmark = pytest.mark.timeout(600)

FIRST_PULL_REQUEST = """
git init -qb main; git config user.name x; git config user.email x@y
git commit -qm start --allow-empty
git checkout -qb first; git add .; git commit -qm mesh
git checkout -q main; git merge -q --no-ff -m merge first
"""
MERGE_AS_GITHUB_DOES = """
git checkout -q --detach main
sed -i "$1" mesh.toml
git commit -qam change
git commit -qm 'a later commit' --allow-empty
head=$(git rev-parse HEAD)
git checkout -q --detach main
git merge -q --no-ff -m merge "$head"
"""


@pytest.mark.needs(bool(shutil.which("actionlint")), "actionlint")
def test_actionlint_accepts_the_guides_workflow_and_our_own(tmp_path: Path) -> None:
    (guide := tmp_path / "mesh.yml").write_text(read_workflow())
    subprocess.run(["actionlint", guide, *pages.ROOT.glob(".github/workflows/*")], cwd=pages.ROOT, check=True)


@pytest.mark.needs(bool(shutil.which("pipx")), "pipx")
def test_a_pull_request_gets_its_plan_and_fails_only_for_a_bad_file(tmp_path: Path) -> None:
    (checkout := tmp_path / "checkout").mkdir()
    variables = os.environ | {
        "WHEEL": f"{tmp_path}/{build_wheel(str(tmp_path))}",
        "GITHUB_STEP_SUMMARY": str(summary := tmp_path / "summary"),
        "WESHER_OWNER_KEY": f"{tmp_path}/none",
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "GIT_CONFIG_GLOBAL": os.devnull,
        **dict.fromkeys(("RUNNER_TEMP", "PIPX_HOME", "PIPX_BIN_DIR"), str(tmp_path)),
    }

    def run(script: str, *words: str) -> int:
        return subprocess.call(["bash", "-ec", script, "bash", *words], cwd=checkout, env=variables)

    install, plan = list_commands("plan")
    assert run(install) == 0
    (checkout / "mesh.toml").write_text(*pages.MANAGE.list_blocks("toml"))
    (checkout / "click.py").write_text("raise SystemExit('a committed module has run')")
    assert run(FIRST_PULL_REQUEST) == 0
    assert run(plan) == 0
    assert "port 5432 from web*" in summary.read_text()
    for change, status, shown in (
        (r"s/web\*:5432/&+443/", 0, "opens port 443 to web*"),
        (r"s/web\*:5432/&+22/", 1, "the assertion fails"),
        ("/must-deny/d", 0, "DELETED ASSERTION"),
        ("1i # a comment", 0, "changes nothing"),
    ):
        summary.write_text("")
        assert (run(MERGE_AS_GITHUB_DOES, change), run(plan), shown in summary.read_text()) == (0, status, True), change
