"""Change the text of a mesh file, and keep its comments and its layout.

tomlkit counts the comment above a section as the end of the previous one. It would put a new key below that comment,
and delete the comment along with the wrong section, so headers are handled as lines of text. A hostile commit can hide
such a line in a string, and so turn an edit into another one. Each method therefore makes its edit twice, in the text
and in a plain dictionary of what it is meant to say, and `edit_text` checks that the two agree.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import Array

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.guests import (
    FIRST_TUNNEL_KEYS,
    SECOND_TUNNEL_KEYS,
    GuestEntry,
    GuestNet,
    Tunnel,
    is_guest_section,
)
from wesher.common.mesh_file.inventory import LOGIN_KEYS, OwnerEntry
from wesher.common.mesh_file.syntax import find_line, list_string_spans, outline
from wesher.common.output.messages import CommandError

_Scalar = str | bool | datetime
"""A single value in the file, such as the false in `ssh = false`."""


@dataclass(eq=False)
class Editor:
    """Edits a mesh file's `text`, and keeps track in `_meant` of what that text should then parse to."""

    text: str
    _meant: dict[str, Any] = field(init=False)

    def __post_init__(self) -> None:
        self._meant = tomllib.loads(self.text)

    @property
    def is_as_meant(self) -> bool:
        """Whether the text says exactly what the edits have meant, with the sections in the same order."""
        return _normalize(tomllib.loads(self.text)) == _normalize(self._meant)

    def set_head(self, key: str, value: Any) -> None:
        """Set one of the file's top-level keys, which stand above the first section, to a string or a list."""
        # First update what the text is meant to parse to, and then the text itself.
        if isinstance(value, str):
            self._meant[key] = value
        else:
            self._meant[key] = [str(item) for item in value]

        document = tomlkit.parse(self.text)
        if key in document:
            document[key] = value
            self.text = document.as_string()
        else:
            self._insert_in_head(tomlkit.dumps({key: value}))

    def _insert_in_head(self, assignment: str) -> None:
        """Insert an `assignment`, which ends in a newline, below overlay-net or else at the top of the file."""
        net_index = find_line(self.text, title="", key="overlay-net")  # the part above all sections has no title
        if net_index is not None:
            self._insert(net_index + 1, assignment.rstrip())
        elif not self.text:
            self._insert(0, assignment.rstrip())
        else:
            # Stay below any comment about the whole file. Keeping the newline leaves a blank line after the key.
            self._insert(self._count_opening_comment_lines(), assignment)

    def set_owners(self, owners: Sequence[OwnerEntry]) -> None:
        """Make these the file's owners. The lines of those who stay are left as they are."""
        document = tomlkit.parse(self.text)
        wanted_keys = {owner.key for owner in owners}
        lines: Any = document.get("owners", tomlkit.array())  # a TOML array with a string for each owner
        lines = _remove_items(lines, [line for line in lines if OwnerEntry.parse(line).key not in wanted_keys])
        # Replace an empty array with one that puts each owner on a line of their own, unless that loses a comment.
        if not lines and "#" not in lines.as_string():
            lines = tomlkit.array().multiline(multiline=True)

        present_keys = {OwnerEntry.parse(line).key for line in lines}
        lines.extend(owner.line for owner in owners if owner.key not in present_keys)
        self.set_head("owners", lines)

    def add_owner(self, owner: OwnerEntry) -> None:
        self.set_owners([*self._list_owners(), owner])

    def drop_owner(self, key: bytes) -> None:
        self.set_owners([owner for owner in self._list_owners() if owner.key != key])

    def _list_owners(self) -> list[OwnerEntry]:
        return [OwnerEntry.parse(line) for line in self._meant.get("owners", ())]

    def set_value(self, name: str, key: str, value: _Scalar, *, below: str = "ssh") -> None:
        """Set a key in a device's section. Add the section if it is missing, and rename it if its case is different.

        A new key goes `below` that one if the section has it, and otherwise below the header.
        """
        title = self._find_title(name)
        if title is None:
            self._meant[name] = {key: value}
            self.append(tomlkit.dumps({name: {key: value}}))
            return

        self._meant[title][key] = value  # what the text is meant to parse to after the edit below
        document: Any = tomlkit.parse(self.text)
        header_index = find_line(self.text, title)  # None if it is written without a header, as in `db1 = {...}`
        if key in document[title] or header_index is None:
            document[title][key] = value
            self.text = document.as_string()
        else:
            # tomlkit would put a new key below the next section's comment.
            previous_index = find_line(self.text, title, below) or header_index
            self._insert(previous_index + 1, tomlkit.dumps({key: value}).rstrip())

        if title != name:
            self.rename(title, name)

    def append(self, text: str) -> None:
        """Add text at the end, after a blank line. The caller must make the same change in `_meant`."""
        self.text = f"{self.text.rstrip()}\n\n{text}".lstrip()

    def make_hub(self, hub: str, served: GuestNet) -> None:
        """Add the guest-key, guest-endpoint and guest-net to a node's section, if that lacks them."""
        if served.key and "guest-key" not in self._meant[hub]:
            self.set_value(hub, "guest-key", encode_key(served.key))
        if "guest-net" not in self._meant[hub]:
            self.set_value(hub, "guest-endpoint", str(served.endpoint))
            self.set_value(hub, "guest-net", str(served.net))

    def add_guest(self, name: str, entry: GuestEntry) -> None:
        self._meant[name] = entry.to_section()
        self.append(tomlkit.dumps({name: entry.to_section()}))

    def add_second_tunnel(self, name: str, tunnel: Tunnel) -> None:
        previous_key = "address"
        for key, value in zip(SECOND_TUNNEL_KEYS, tunnel.to_values(), strict=True):
            self.set_value(name, key, value, below=previous_key)
            previous_key = key

    def drop_guests(self, names: Collection[str]) -> None:
        """Remove the sections of these guests. A name whose section isn't a guest's is ignored."""
        for name in names:
            if is_guest_section(self._meant.get(name)):
                self._drop(name, None)

    def drop_from_groups(self, names: Collection[str]) -> None:
        """Remove these `names`, which are in lower case, from the members of every group."""
        document: Any = tomlkit.parse(self.text)
        groups = [title for title in self._meant if title.startswith("@")]
        for group in groups:
            members = self._meant[group]["members"]
            leaving = [member for member in members if member.lower() in names]
            if leaving:
                document[group]["members"] = _remove_items(document[group]["members"], leaving)
                self._meant[group]["members"] = [member for member in members if member not in leaving]
        self.text = document.as_string()

    def drop_login(self, name: str) -> None:
        """Remove a node's login. Its settings stay, for the day when it is rebuilt."""
        self._drop(name, LOGIN_KEYS)

    def drop_node(self, name: str) -> None:
        """Remove a node's section. If it is one of a guest's two hubs, that guest keeps only its other tunnel."""
        for title, table in self._meant.items():
            if not is_guest_section(table) or "second-hub" not in table:
                continue
            if table["guest-of"].lower() == name.lower():
                for first_key, second_key in zip(FIRST_TUNNEL_KEYS, SECOND_TUNNEL_KEYS, strict=True):
                    self.set_value(title, first_key, table[second_key])
                self._drop(title, SECOND_TUNNEL_KEYS)
            elif table["second-hub"].lower() == name.lower():
                self._drop(title, SECOND_TUNNEL_KEYS)
        self._drop(name, None)

    def rename(self, old: str, new: str) -> None:
        """Rename a section, also where a guest has it as a hub. Raises CommandError if `new` exists already."""
        if new in self._meant:
            raise CommandError(f"the mesh file already has a section [{new}]; move its keys into [{old}] first")

        # First update what the text is meant to parse to, and then the text itself.
        renamed = {}
        for title, table in self._meant.items():  # the section keeps its place
            if title == old:
                renamed[new] = table
            else:
                renamed[title] = table
        self._meant = renamed

        header_index = find_line(self.text, old)
        if header_index is not None:
            lines = self.text.split("\n")
            _, _, comment = lines[header_index].partition("]")
            lines[header_index] = f"[{tomlkit.key(new).as_string()}]{comment}"
            self.text = "\n".join(lines)
        self._rename_hub(old, new)

    def _rename_hub(self, old: str, new: str) -> None:
        """Change guest-of and second-hub from `old` to `new` in every guest's section."""
        document: Any = tomlkit.parse(self.text)
        for title, table in self._meant.items():
            for key in ("guest-of", "second-hub"):
                if is_guest_section(table) and str(table.get(key)).lower() == old.lower():
                    document[title][key] = new
                    table[key] = new
        self.text = document.as_string()

    def _drop(self, name: str, keys: Sequence[str] | None) -> None:
        """Remove these `keys` from a section, or all if that is None. If none is left, remove its header too."""
        title = self._find_title(name)
        if title is None:
            return

        document: Any = tomlkit.parse(self.text)
        for key in list(document[title]):
            if keys is None or key in keys:
                del document[title][key]
                del self._meant[title][key]
        self.text = document.as_string()

        if not document[title]:
            self._drop_header(title)

    def _drop_header(self, title: str) -> None:
        """Remove the header of an empty section, if it has one, along with any blank line above it."""
        header_index = find_line(self.text, title)
        if header_index is None:
            return
        lines = self.text.split("\n")
        del lines[header_index]
        if header_index > 0 and not lines[header_index - 1].strip():
            del lines[header_index - 1]
        self.text = "\n".join(lines)
        del self._meant[title]

    def _find_title(self, name: str) -> str | None:
        """Return the title of the section for `name`, or None. Case is ignored, unless there is an exact match."""
        if name in self._meant:
            return name
        for title in self._meant:
            if title.lower() == name.lower():
                return title
        return None

    def _count_opening_comment_lines(self) -> int:
        """Return how many lines at the top are a comment about the whole file, including the blank line below it.

        Without that blank line, the comment is about the first section, and doesn't count.
        """
        lines = self.text.split("\n")
        comment_count = 0
        while comment_count < len(lines) and lines[comment_count].startswith("#"):
            comment_count += 1

        # The last of the `lines` is only what follows the final newline.
        has_blank_line = comment_count < len(lines) - 1 and not lines[comment_count].strip()
        if comment_count > 0 and has_blank_line:
            return comment_count + 1
        return 0

    def _insert(self, index: int, line: str) -> None:
        lines = self.text.split("\n")
        lines.insert(index, line)
        self.text = "\n".join(lines)


def _remove_items(array: Array, unwanted: Collection[str]) -> Array:
    """Return a TOML array of strings without the `unwanted` ones, and with its layout and comments intact.

    If an item is alone on its line, the whole line goes, including its comment. All other comments stay. tomlkit would
    delete any that follows the item, so this works on the array's text.
    """
    # Go backwards, so that a removal doesn't shift the positions of the items that are still to come.
    text = array.as_string()
    for item, span in reversed(list(zip(array, list_string_spans(text), strict=True))):
        if item not in unwanted:
            continue
        start, end = span

        # Remove the item together with a comma: the one that follows it, which may be on a later line, or else one just
        # before it. `outline` masks strings and comments in place, so that the commas in those don't count.
        masked = outline(text)
        before = text[:start].rstrip(" \t")
        if comma := re.compile(r"\s*,").match(masked, end):
            text = text[: comma.end() - 1] + text[comma.end() :]
            end += len(text[end:]) - len(text[end:].lstrip(" \t"))  # the blanks after the item go too
        elif before.endswith(",") and masked[len(before) - 1] == ",":
            start = len(before) - 1
        text = text[:start] + text[end:]

        # Remove the item's line if it is now empty, or only has a comment.
        line_start = text.rfind("\n", 0, start) + 1
        line_end = text.find("\n", start) + 1
        if line_end and not outline(text[line_start:line_end]).strip():
            text = text[:line_start] + text[line_end:]
    return tomlkit.array(text)


def _normalize(tables: dict[str, Any]) -> object:
    """Return a form of a parsed file for comparing it with another. The order of the sections matters in that form, and
    empty sections are left out."""
    sections = [(title, table) for title, table in tables.items() if isinstance(table, dict) and table]
    head = {key: value for key, value in tables.items() if not isinstance(value, dict)}
    return sections, head


Edit = Callable[[Editor], None]


def edit_text(text: str, edit: Edit) -> str | None:
    """Return a mesh file's `text` after an `edit`, or None if that fails, or the result doesn't parse to exactly what
    the edit was meant to produce.

    All lines get the line ending of the first.
    """
    first_line, _, _ = text.partition("\n")
    ending = "\r\n" if first_line.endswith("\r") else "\n"
    with suppress(TOMLKitError, ValueError, LookupError):
        editor = Editor(text.replace("\r\n", "\n"))
        edit(editor)
        if editor.is_as_meant:
            return editor.text.replace("\n", ending)
    return None
