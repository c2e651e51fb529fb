"""CI runs every test, always with the same examples, and only skips a part that has passed with the same files."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import pytest

from tests.ci.parts import CHECKOUT, Part
from tests.ci.runner import run_parts


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a git work tree with the hooks of this one, but no tests."""
    made = tmp_path / "checkout"
    subprocess.run(["git", "init", "--quiet", made], check=True)
    shutil.copy(CHECKOUT / "pyproject.toml", made)
    for name in ("ci", "lab"):
        shutil.copytree(CHECKOUT / "tests" / name, made / "tests" / name)
    for path in CHECKOUT.glob("tests/*.py"):
        shutil.copy(path, made / "tests")
    return made


def run_pytest(checkout: Path, directory: str, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    (checkout / "tests" / directory).mkdir(parents=True, exist_ok=True)
    (checkout / "tests" / directory / "test_new.py").write_text(source)
    command = sys.executable, "-B", "-m", "pytest", "tests", *options
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT)}
    return subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("directory", "marker", "has_part"),
    [
        ("e2e/nested", "[]", True),
        ("e2e", "pytest.mark.quick", True),
        ("e2e", "getattr(pytest.mark, 'quick')", False),
        ("deploy", "pytest.mark.full", False),
        ("unknown", "[]", False),
    ],
    ids=["new folder", "marked", "marked elsewhere", "level without a part", "new tier"],
)
def test_a_test_must_belong_to_a_part(checkout: Path, directory: str, marker: str, has_part: bool) -> None:
    done = run_pytest(checkout, directory, f"import pytest\npytestmark = {marker}\ndef test_it(): pass", "--co")
    assert (done.returncode == 0, "tests/ci/parts.py" not in done.stdout) == (has_part, has_part), done


PROPERTY = """
from hypothesis import given, strategies
@given(strategies.lists(strategies.text()))
def test_it(value): print("drew", ascii(value))
"""


def test_only_the_nightly_run_draws_new_examples(checkout: Path) -> None:
    def draw(imports: str, *options: str) -> list[str]:
        done = run_pytest(checkout, "unit", imports + PROPERTY, "-s", *options)
        assert done.returncode == 0, done
        return [line for line in done.stdout.splitlines() if line.startswith("drew")]

    assert draw("") == draw("import wesher.agent.agent")
    assert draw("", "--hypothesis-profile=exploring") != draw("", "--hypothesis-profile=exploring")


def run(checkout: Path, resumable: Collection[str], **commands: str) -> tuple[bool, list[str]]:
    """Return whether the run has passed, and which parts it has started."""
    log = checkout.parent / "log"
    log.write_text("")
    parts = {name: Part([f"echo {name} >>{log}", command, "true"]) for name, command in commands.items()}
    return run_parts(parts, resumable, checkout, checkout.parent / "cache"), log.read_text().split()


def test_a_resumed_run_repeats_only_what_has_not_passed(checkout: Path) -> None:
    assert run(checkout, {"a", "b", "c"}, a="false", b="true", c="kill -9 $$") == (False, ["a", "b", "c"])
    assert run(checkout, {"a", "b", "c"}, a="true", b="true", c="true") == (True, ["a", "c"])


def test_a_failure_cancels_an_earlier_pass(checkout: Path) -> None:
    assert run(checkout, (), a="true") == (True, ["a"])
    assert run(checkout, (), a="false") == (False, ["a"])
    assert run(checkout, {"a"}, a="false") == (False, ["a"])


@pytest.mark.parametrize("change", ["echo >>pyproject.toml", "touch new", "rm pyproject.toml", "chmod +x tests/*.py"])
def test_a_pass_does_not_count_for_other_files(checkout: Path, change: str) -> None:
    subprocess.run(["git", "add", "."], cwd=checkout, check=True)
    run(checkout, {"a"}, a="true")
    subprocess.run(change, shell=True, cwd=checkout, check=True)
    assert run(checkout, {"a"}, a="true") == (True, ["a"])


@pytest.mark.parametrize(
    ("file", "voided"),
    [
        ("docs/guides/phones.md", ["phones", "everything"]),
        ("docs/reference/metrics.md", ["metrics", "everything"]),
        ("docs/glossary.md", ["everything"]),
        ("tests/e2e/test_phones.py", ["phones", "everything"]),
        ("tests/e2e/test_shared.py", ["metrics", "everything"]),
        ("tests/lab/lab.py", ["phones", "metrics", "everything"]),
    ],
)
def test_a_change_only_voids_the_parts_that_use_the_file(checkout: Path, file: str, voided: list[str]) -> None:
    contents = {
        "tests/e2e/test_phones.py": "from tests.lab import pages\npages.PHONES.read()",
        "tests/e2e/test_metrics.py": "from tests.e2e import (\n    test_shared,\n)",
        "tests/e2e/test_shared.py": 'PAGE = ROOT / "docs" / "reference" / "metrics.md"',
        **dict.fromkeys(("docs/guides/phones.md", "docs/reference/metrics.md", "docs/glossary.md"), "# A page"),
    }
    for name, text in contents.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
    log = checkout.parent / "log"
    parts = {
        name: Part([f"echo {name} >>{log}"], repeats=[f"tests/e2e/test_{name}.py"]) for name in ("phones", "metrics")
    }
    parts["everything"] = Part([f"echo everything >>{log}"])
    assert run_parts(parts, parts, checkout, checkout.parent / "cache")

    log.write_text("")
    (checkout / file).write_text("# changed\n" + (checkout / file).read_text())
    assert run_parts(parts, parts, checkout, checkout.parent / "cache")
    assert log.read_text().split() == voided


def test_a_pass_does_not_count_if_the_files_have_changed_meanwhile(checkout: Path) -> None:
    run(checkout, {"a"}, a="touch new")
    (checkout / "new").unlink()
    assert run(checkout, {"a"}, a="true") == (True, ["a"])
