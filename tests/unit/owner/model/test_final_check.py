"""After its last round, a rollout reads the changed nodes again, and believes no "done" that their facts deny."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.model.edits import Edit, ToggleKey, ToggleRule
from tests.unit.owner.model.expiry import SetExpiry
from tests.unit.owner.model.meaning import HUB
from tests.unit.owner.model.team import Setup, Team
from tests.unit.owner.model.test_against_a_model import Promises
from wesher.common.rpc.protocol import Done, encode
from wesher.owner.process import Outcome

NEW_MTU = ToggleKey("web*", "mtu", 1380)


@pytest.fixture
def history(desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Promises:
    promises = Promises(Team(desk, tmp_path, monkeypatch))
    promises.start(Setup("public"))
    return promises


@pytest.mark.parametrize(
    ("edit", "node", "skipped", "error"),
    [
        (NEW_MTU, "web1", "Apply", "the settings of web1 still differ"),
        (SetExpiry("bob-phone", 2), HUB, "ServeGuests", f"the guests of {HUB} still differ"),
        (ToggleRule("web*", "@bob:22"), HUB, "FilterExit", f"the exit of {HUB} still differs"),
    ],
    ids=["settings", "hub", "exit"],
)
def test_apply_fails_if_a_node_has_skipped_a_request(
    history: Promises, edit: Edit, node: str, skipped: str, error: str
) -> None:
    history._edit("anna", [edit])
    history.world.nodes[node].faults[skipped] = lambda: Outcome(0, encode(Done()), "")
    done = history.team.run("anna", "apply --yes")
    assert (done.status, error in done.screen) == (1, True)


def test_a_node_that_waits_to_be_restarted_by_hand_is_only_a_warning(history: Promises) -> None:
    history._edit("anna", [NEW_MTU])
    answer = Done(warnings=("restart wesher",), needs_restart=True)
    history.world.nodes["web1"].faults["Apply"] = lambda: Outcome(0, encode(answer), "")
    done = history.team.run("anna", "apply --yes")
    assert (done.status, "restart wesher" in done.screen) == (0, True)
