"""wesher-owner can take access away on a node whose settings file has a mistake, and nothing that was typed is lost."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from wesher.admin.rpc import facts, requests
from wesher.admin.settings import planning
from wesher.common.config.changes import mark
from wesher.common.rpc.protocol import Apply, Done, Refusal, ReviewSettings
from wesher.common.service import instance
from wesher.common.service.instance import Instance

OWNER = "WESHER_OWNER=AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER\n"
GOOD = mark(f"{OWNER}WESHER_ALLOW=anna:22,eve:22\n", ["WESHER_ALLOW"])

MISTAKES = [f"{GOOD}export WESHER_MTU=1300\n", f"{GOOD}WESHER_MTU=large\n", GOOD.replace("eve:22", "eve:2e2"), ""]


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the settings file of a node that has once started with GOOD."""
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    monkeypatch.setattr(Instance, "lock_file", str(tmp_path / "lock"))
    monkeypatch.setattr(planning, "can_run_services", lambda: False)
    monkeypatch.setattr(planning, "find_untrusted_bridges", lambda _: {})
    (tmp_path / "wesher.last-good").write_text(GOOD)
    return tmp_path / "wesher"


def apply(allow: str) -> Any:
    values = (("WESHER_ALLOW", allow),)
    plan: Any = requests.answer("wesher", ReviewSettings(values=values))
    if isinstance(plan, Refusal):
        return plan
    return requests.answer("wesher", Apply(values=values, digest=plan.digest))


@pytest.mark.parametrize("mistaken", MISTAKES)
def test_narrowing_works_and_keeps_the_mistaken_file(file: Path, mistaken: str) -> None:
    file.write_text(mistaken)
    assert facts.read_own_settings("wesher").get_explicit("allow") == "anna:22,eve:22", "the owner narrows these"

    answer = apply("anna:22")

    assert isinstance(answer, Done), answer
    assert file.read_text() == file.with_suffix(".last-good").read_text() == GOOD.replace(",eve:22", "")
    assert file.with_suffix(".rejected-1").read_text() == mistaken
    assert f"{file}.rejected-1" in answer.warnings[0]

    file.write_text(f"{mistaken}\nexport AGAIN=1\n")
    assert isinstance(apply("none"), Done)
    assert file.with_suffix(".rejected-1").read_text() == mistaken


@pytest.mark.parametrize("allow", ["anna:22,eve:22", "anna:22+80"])
def test_any_other_change_leaves_the_mistake_to_whoever_made_it(file: Path, allow: str) -> None:
    file.write_text(MISTAKES[0])
    assert f"{file}, line " in apply(allow).text
    assert file.read_text() == MISTAKES[0]
