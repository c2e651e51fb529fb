"""Change the text of a mesh file, and keep its comments and its layout.

tomlkit counts the comment above a section as the end of the previous one. It would put a new key below that comment,
and delete the comment along with the wrong section, so headers are handled as lines of text. A hostile commit can hide
such a line in a string, and so turn an edit into another one (F-189). Each method therefore also records what it means.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.guests import GuestEntry, GuestNet, is_guest_section
from wesher.common.mesh_file.inventory import LOGIN_KEYS, OwnerEntry
from wesher.common.mesh_file.parser import find_line
from wesher.common.output.messages import CommandError


@dataclass(eq=False)
class Editor:
    text: str
    _meant: dict[str, Any] = field(init=False)

    def __post_init__(self) -> None:
        self._meant = tomllib.loads(self.text)

    @property
    def is_as_meant(self) -> bool:
        """The order of the sections matters too."""

        def normalize(tables: dict[str, Any]) -> object:
            sections = [(key, value) for key, value in tables.items() if isinstance(value, dict) and value]
            return sections, {key: value for key, value in tables.items() if not isinstance(value, dict)}

        return normalize(tomllib.loads(self.text)) == normalize(self._meant)

    def set_head(self, key: str, value: Any) -> None:
        self._meant[key] = value if isinstance(value, str) else [*map(str, value)]
        document = tomlkit.parse(self.text)
        if key in document:
            document[key] = value
            self.text = document.as_string()
            return
        net, number = find_line(self.text, "", "overlay-net"), self._count_title_lines()
        line = tomlkit.dumps({key: value})
        self._insert(number if net is None else net + 1, line if net is None and self.text else line.rstrip())

    def set_owners(self, owners: Sequence[OwnerEntry]) -> None:
        """The lines of those who stay are left as they are."""
        document = tomlkit.parse(self.text)
        listed: Any = document.get("owners") or tomlkit.array().multiline(True)
        for line in [line for line in listed if OwnerEntry.parse(line).key not in {one.key for one in owners}]:
            listed.remove(line)
        present = {OwnerEntry.parse(line).key for line in listed}
        listed.extend(one.line for one in owners if one.key not in present)
        self.set_head("owners", listed)

    def add_owner(self, owner: OwnerEntry) -> None:
        self.set_owners([*map(OwnerEntry.parse, self._meant.get("owners", ())), owner])

    def drop_owner(self, key: bytes) -> None:
        self.set_owners([one for one in map(OwnerEntry.parse, self._meant.get("owners", ())) if one.key != key])

    def set_value(self, name: str, key: str, value: str | bool) -> None:
        """Add the node's section if it has none."""
        title = self._find_title(name)
        self._meant.setdefault(title or name, {})[key] = value
        if title is None:
            self.append(tomlkit.dumps({name: {key: value}}))
            return
        document: Any = tomlkit.parse(self.text)
        header, ssh = find_line(self.text, title), find_line(self.text, title, "ssh")
        if key in document[title] or header is None:
            document[title][key] = value
            self.text = document.as_string()
        else:
            self._insert((ssh or header) + 1, tomlkit.dumps({key: value}).rstrip())
        if title != name:
            self.rename(title, name)

    def append(self, text: str) -> None:
        self.text = f"{self.text.rstrip()}\n\n{text}".lstrip()

    def add_guest(self, name: str, entry: GuestEntry, served: GuestNet) -> None:
        if served.key and "guest-key" not in self._meant[entry.via]:
            self.set_value(entry.via, "guest-key", encode_key(served.key))
        if "guest-net" not in self._meant[entry.via]:
            self.set_value(entry.via, "guest-endpoint", str(served.endpoint))
            self.set_value(entry.via, "guest-net", str(served.net))
        self._meant[name] = entry.to_section()
        self.append(tomlkit.dumps({name: entry.to_section()}))

    def drop_guests(self, names: Collection[str]) -> None:
        for name in (one for one in names if is_guest_section(self._meant.get(one))):
            self._drop(name, None)

    def drop_from_groups(self, names: Collection[str]) -> None:
        """`names` are in lower case."""
        document: Any = tomlkit.parse(self.text)
        for group in (title for title in self._meant if title.startswith("@")):
            for member in [one for one in self._meant[group]["members"] if one.lower() in names]:
                document[group]["members"].remove(member)
                self._meant[group]["members"].remove(member)
        self.text = document.as_string()

    def drop_login(self, name: str) -> None:
        """The node's settings stay, for the day when it is rebuilt."""
        self._drop(name, LOGIN_KEYS)

    def drop_node(self, name: str) -> None:
        self._drop(name, None)

    def rename(self, old: str, new: str) -> None:
        """Rename a section. Raises CommandError if `new` exists already."""
        if new in self._meant:
            raise CommandError(f"the mesh file already has a section [{new}]; move its keys into [{old}] first")
        self._meant = {new if title == old else title: table for title, table in self._meant.items()}
        lines, header = self.text.split("\n"), find_line(self.text, old)
        if header is not None:
            lines[header] = f"[{tomlkit.key(new).as_string()}]{lines[header].partition(']')[2]}"
            self.text = "\n".join(lines)
        document: Any = tomlkit.parse(self.text)
        for title, table in self._meant.items():
            if is_guest_section(table) and table.get("guest-of") == old:
                document[title]["guest-of"] = table["guest-of"] = new
        self.text = document.as_string()

    def _drop(self, name: str, keys: Sequence[str] | None) -> None:
        if (title := self._find_title(name)) is None:
            return
        document: Any = tomlkit.parse(self.text)
        for key in [key for key in document[title] if keys is None or key in keys]:
            del document[title][key], self._meant[title][key]
        self.text = document.as_string()
        if not document[title] and (header := find_line(self.text, title)) is not None:
            lines = self.text.split("\n")
            is_set_apart = header > 0 and not lines[header - 1].strip()
            self.text = "\n".join([*lines[: header - is_set_apart], *lines[header + 1 :]])
            del self._meant[title]

    def _find_title(self, name: str) -> str | None:
        titles = [title for title in self._meant if title.lower() == name.lower()]
        return name if name in titles else next(iter(titles), None)

    def _count_title_lines(self) -> int:
        """A comment at the top is about the file if a blank line follows it, and otherwise about the first section."""
        lines = self.text.split("\n")
        count = next((number for number, line in enumerate(lines) if not line.startswith("#")), len(lines))
        return count + 1 if 0 < count < len(lines) - 1 and not lines[count].strip() else 0

    def _insert(self, number: int, line: str) -> None:
        lines = self.text.split("\n")
        self.text = "\n".join([*lines[:number], line, *lines[number:]])


Edit = Callable[[Editor], None]


def edit_text(text: str, edit: Edit) -> str | None:
    """Return None unless the result is exactly what was meant. All lines get the ending of the first."""
    ending = "\r\n" if text.partition("\n")[0].endswith("\r") else "\n"
    with suppress(TOMLKitError, ValueError, LookupError):
        edit(editor := Editor(text.replace("\r\n", "\n")))
        return editor.text.replace("\n", ending) if editor.is_as_meant else None
    return None
