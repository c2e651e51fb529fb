"""`security/privileges.md` lists what the processes of both layouts have, and what they may do. The tests compare it
with running processes."""

import pytest

from security.privileges import FILE, REWRITE, facts
from security.privileges.asked import cannot_ask
from security.privileges.document import cells, reconcile, render, unseen
from security.privileges.facts import Table
from tests.lab.ci import skip_but_in_ci

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def seen() -> dict[str, Table]:
    """Return the facts about running processes on this machine."""
    return facts.read()


@pytest.mark.covers("T-27", "T-28", "T-29")
@pytest.mark.quick
def test_the_document_of_privileges_is_true_for_running_processes(seen: dict[str, Table]) -> None:
    """This kernel may be stricter than the document, and rows that it cannot show are not compared."""
    text = FILE.read_text(encoding="utf-8")
    assert text == render(reconcile(seen, cells(text))), f"{FILE.name} is not true; if the change is meant: {REWRITE}"


def test_this_machine_can_show_every_row_of_the_document(seen: dict[str, Table]) -> None:
    """Otherwise the comparison leaves rows out."""
    if missing := unseen(seen):
        skip_but_in_ci(f"{len(missing)} rows not compared ({cannot_ask() or 'an old kernel'}), from {missing[0]} on")


def test_the_document_would_be_different_without_a_sandbox() -> None:
    """So the facts come from the running processes, not from the settings."""
    observed = facts.read("--sandbox", "off")
    claimed = cells(FILE.read_text(encoding="utf-8"))

    differing = set()
    for title, table in observed.items():
        for row, row_cells in table.items():
            for name, cell in row_cells.items():
                if cell is not None and cell != claimed[title][row][name]:
                    differing.add((row, name))

    sandboxed = ("agent", "warden", "helper", "log process")
    assert differing >= {(row, name) for row in ("seccomp", "limits") for name in sandboxed}
    if None not in observed["Processes"]["securebits"].values():
        assert "yes" == observed["Files"]["read a program in /usr"]["agent"]
        assert "yes" == observed["Network"]["send UDP anywhere"]["log process"]
        assert claimed["Processes"]["securebits"] == observed["Processes"]["securebits"]
