"""`wesher set` changes what it is asked to in a settings file of any layout, and nothing else."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from wesher.common.config.changes import apply_changes, list_marked, mark
from wesher.common.service.instance import check_env_text, read_variables

VALUES = {
    "WESHER_MTU": ["1380", "1400"],
    "WESHER_JOIN": ["db1", "db1,192.0.2.1:7946"],
    "WESHER_ALLOW": ["none", "anna+bob:22,web*:80+443"],
    "TZ": ["UTC"],
}
COMMENTS = ["", "# J\u00f6rg's", "#WESHER_MTU=1280", "  ; WESHER_ALLOW=*", '# a "quote']
LAYOUTS = ["{}={}", "  {} = {}  ", '{}="{}"', "{}='{}'", "{}={}\r", "{}=\\\n{}"]


@st.composite
def draw_variables(draw: st.DrawFn) -> dict[str, str]:
    names = draw(st.lists(st.sampled_from(list(VALUES)), unique=True))
    return {name: draw(st.sampled_from(VALUES[name])) for name in names}


@given(draw_variables(), draw_variables(), st.data())
def test_a_change_keeps_the_other_variables_and_the_comments(
    variables: dict[str, str], changes: dict[str, str], data: st.DataObject
) -> None:
    comments = data.draw(st.lists(st.sampled_from(COMMENTS), max_size=3))
    lines = [data.draw(st.sampled_from(LAYOUTS)).format(*variable) for variable in variables.items()]
    text = "\n".join(data.draw(st.permutations([*lines, *comments]))) + data.draw(st.sampled_from(["", "\n"]))
    check_env_text("settings", text)
    assert read_variables(text) == variables

    changes.pop("TZ", None)
    changed_text = mark(apply_changes(text, changes), changes)
    check_env_text("settings", changed_text)
    assert read_variables(changed_text) == variables | changes
    assert set(list_marked(changed_text)) == set(changes)
    assert [comment for comment in comments if comment and comment not in changed_text.split("\n")] == []
