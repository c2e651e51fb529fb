"""Groups that contain groups."""

from __future__ import annotations

import json

import pytest

from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file


def parse(groups: dict[str, list[str]], rest: str = "") -> MeshFile:
    text = "".join(f'["{name}"]\nmembers = {json.dumps(members)}\n' for name, members in groups.items())
    return parse_mesh_file((text + rest).encode())


def test_a_group_has_the_members_of_its_groups_in_rules_and_as_a_section() -> None:
    groups = {"@staff": ["@ops", "bob", "@dev"], "@ops": ["anna", "@oncall"], "@oncall": ["pager*"], "@dev": ["anna"]}
    file = parse(groups, '[db1]\nallow = ["@staff:22"]\nmust-allow = ["pager1:22"]\n')
    assert file.select("db1").get_explicit("allow") == "anna+pager*+bob:22"

    file = parse({"@ops": ["anna"]}, '["@staff"]\nmembers = ["@ops"]\nmtu = 1380\n')
    assert file.select("anna").get_explicit("mtu") == "1380"


@pytest.mark.parametrize(
    ("groups", "error"),
    [
        ({"@a": ["@a"]}, "line 2: a group cannot contain itself, but @a contains @a"),
        ({"@a": ["@b"], "@b": ["@c"], "@c": ["x", "@a"]}, "@a contains @b contains @c contains @a"),
        ({"@ops": ["anna"], "@staff": ["@opps"]}, r"line 4: there is no group @opps; did you mean @ops\?"),
        ({f"@g{n}": [f"n{n}", f"@g{n + 1}"] for n in range(2000)} | {"@g2000": []}, "1,000,000 members"),
    ],
)
def test_a_mistake_is_named(groups: dict[str, list[str]], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse(groups)
