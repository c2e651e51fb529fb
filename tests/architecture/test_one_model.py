"""Each kind of question has one place that answers it (ARCHITECTURE.md, "The owner's computer")."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "wesher"
COMMANDS = ("owner", "admin", "cli")


def walk(*packages: str) -> Iterator[tuple[str, ast.AST]]:
    """Yield every node of the syntax trees in these packages, with the path of its file."""
    for package in packages:
        for path in (SOURCE / package).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                yield str(path.relative_to(SOURCE)), node


def test_only_policy_reads_the_fields_of_a_rule() -> None:
    """common/config and the mesh file have the rules' syntax, and gateway/state.py stores them as they are."""
    readers = set()
    for path, node in walk(""):
        is_field = isinstance(node, ast.Attribute) and node.attr in (
            "pattern",
            "names",
            "ports",
            "destination",
            "covers",
        )
        if is_field and isinstance(node.value, ast.Name) and node.value.id.endswith("rule"):
            readers.add(path)
    assert {str(Path(path).parent) for path in readers} <= {"common/policy", "common/config", "common/mesh_file"}


def test_there_is_one_kind_of_finding() -> None:
    names = ("Finding", "Level", "Severity")
    assert {path for path, node in walk("") if isinstance(node, ast.ClassDef) and node.name in names} == {
        "common/findings.py"
    }


def test_commands_wait_in_one_way() -> None:
    calls = [(path, node) for path, node in walk(*COMMANDS) if isinstance(node, ast.Call)]
    assert [path for path, call in calls if ast.unparse(call.func) == "time.sleep"] == []


def test_wesher_owner_leaves_the_parsing_of_settings_to_settings() -> None:
    calls = [(path, ast.unparse(node)) for path, node in walk("owner") if isinstance(node, ast.Call)]
    assert [path for path, call in calls if "parse_if_valid" in call or call.endswith(".settings)")] == []
