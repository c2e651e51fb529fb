"""The mesh file, which has the settings of all nodes. Each node picks its own out of it.

    ["*"]                       a section is a pattern of node names, as in an access rule
    mtu = 1380                  a later section overrides a single value
    allow = ["admin*:22"]       and adds to a list, unless it restores the default with ""

Every node checks the whole file, so that a mistake stops the first node and not only the ones that it concerns.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from privhelper.rules import matches_name
from wesher.settings.changes import add_items, check_value, find_setting, is_list
from wesher.settings.mistakes import NAME_PATTERN

MAX_FILE_BYTES: Final = 1 << 16

_REFUSALS: Final = {
    **dict.fromkeys(("owner", "unsigned"), "wesher-owner changes it in an order that keeps the tunnels up"),
    **dict.fromkeys(("node-name", "address"), "it belongs to one node; see `wesher-owner --help`"),
    "address-range": "it comes from the token that has admitted the node",
    "overlay-net": "a change cuts each node off from the others",
}

_SHARED: Final = ("cluster-port", "wireguard-port")


class Section(NamedTuple):
    """`values` are as in the settings file, by the name of the setting."""

    pattern: str
    values: Mapping[str, str]


def parse_mesh_file(content: bytes) -> list[Section]:
    """Raises ValueError, whose message has the line."""
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"the file is larger than {MAX_FILE_BYTES >> 10} KiB; is it the right one?")
    text = content.decode("utf-8-sig", "replace")
    try:
        tables = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ValueError(f'invalid TOML: {error}; write sections as ["db*"], and text in quotes') from None
    sections = []
    for pattern, table in tables.items():
        with _locating(text, pattern):
            if not isinstance(table, dict):
                raise ValueError(f'{pattern} is outside any section; put ["*"] above it')
            if not NAME_PATTERN.fullmatch(pattern):
                raise ValueError('a section is one name, in which * matches any text, such as ["db*"]')
        values = {}
        for name, value in table.items():
            with _locating(text, pattern, name):
                if isinstance(value, dict):
                    raise ValueError(f'a name with a dot needs quotes, as in ["{pattern}.{name}"]')
                if name in _SHARED and pattern != "*":
                    raise ValueError(f'{name} must be the same on every node, so it can only be in ["*"]')
                values[name] = _format_value(name, value)
        sections.append(Section(pattern, values))
    return sections


def select_settings(sections: Sequence[Section], node_name: str) -> dict[str, str]:
    """Return the settings that the file has for this node, by variable. An empty value means the default."""
    selected: dict[str, str] = {}
    for pattern, values in sections:
        for name, value in values.items() if matches_name([pattern], node_name) else ():
            option = find_setting(name)
            is_added = is_list(option) and value
            selected[option.env_var] = add_items(option, selected.get(option.env_var, ""), value) if is_added else value
    return selected


def _format_value(name: str, value: object) -> str:
    if name in _REFUSALS:
        raise ValueError(f"{name} cannot be set in this file, because {_REFUSALS[name]}")
    option = find_setting(name)
    match value:
        case bool() if option.metavar is None:
            text = "1" if value else ""
        case str() | int() | float() if not isinstance(value, bool):
            text = str(value)
        case []:  # for `allow`, it would look like the opposite of what it does
            raise ValueError(f'{name} is an empty list; for the default, which has no rules or items, write ""')
        case list() if is_list(option) and all(isinstance(item, str) and item for item in value):
            text = ",".join(value)
        case _:
            form = "a list of strings" if is_list(option) else "a single value" if option.metavar else "true or false"
            raise ValueError(f"{name} must be {form}")
    check_value(option, text)
    return text


@contextmanager
def _locating(text: str, *keys: str) -> Iterator[None]:
    """Add to a ValueError the line on which the value with these `keys` begins. tomllib keeps no positions, so this
    looks for the shortest part of the file that has it."""
    try:
        yield
    except ValueError as error:
        lines, start = text.split("\n"), 1
        for end in range(1, len(lines) + 1):
            with suppress(tomllib.TOMLDecodeError):  # the cut is inside a list
                found = tomllib.loads("\n".join(lines[:end]) + "\n")
                if keys[0] in found and all(key in found[keys[0]] for key in keys[1:]):
                    break
                start = end + 1
        raise ValueError(f"line {start}: {error}") from None
