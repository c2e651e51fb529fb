"""Read a mesh file, which anybody who can commit may have written, and edit it. Promises:

- The reader raises only ValueError, whose text is short and is a single line on the screen.
- The settings of an accepted file can be selected, and its rules and names are ones that a node parses.
- No alias is the name of a node or a guest.
- An edit is either refused, or changes no section but the one that it is about, and the groups.
"""

from __future__ import annotations

import tomllib

from wesher.common.config.options import parse_access_rules
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.mesh_file.syntax import decode_mesh_file
from wesher.owner.fleet.names import describe_idle_names
from wesher.owner.local.editor import Editor, edit_text

_MAX_ERROR_CHARS = 500


def check(data: bytes) -> None:
    try:
        file = parse_mesh_file(data)
    except ValueError as error:
        assert len(str(error)) <= _MAX_ERROR_CHARS
        assert "\n" not in str(error)
        return

    for pattern in file.patterns:
        if allow := file.select(pattern).get_explicit("allow"):
            parse_access_rules(allow)
        assert not any(map(file.select(pattern).is_invalid, ("aliases", "split-dns")))
    assert file.aliases.keys().isdisjoint(map(str.lower, (*file.inventory.nodes, *file.inventory.guests)))
    assert all(doubt.isprintable() for doubt in describe_idle_names(file, ()))
    assert all(doubt.isprintable() for doubt in (*file.list_doubts(()), *file.list_idle_assertions(())))

    for name in list(file.inventory.nodes)[:1]:
        _check_removal(decode_mesh_file(data), name)


def _check_removal(text: str, name: str) -> None:
    def remove(editor: Editor) -> None:
        editor.drop_node(name)
        editor.drop_from_groups([name.lower()])

    edited = edit_text(text, remove)
    if edited is None:
        return
    before = tomllib.loads(text)
    after = tomllib.loads(edited)
    assert not after.get(name)
    assert all(after.get(title, {}) == table for title, table in before.items() if title != name and title[:1] != "@")
