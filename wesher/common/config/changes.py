"""Turn arguments such as `mtu=1380` into the new text of a settings file, or reject them.

Both settings and changes are mappings from variable names to text. As in the file, an empty value means the default.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

from wesher.common.config.mistakes import refuse_mistakes
from wesher.common.config.options import (
    DAEMON_OPTIONS,
    FALSE_VALUES,
    HELPER_OPTIONS,
    NO_RULES,
    TRUE_VALUES,
    Option,
    check_subnets,
    parse_subnet,
)
from wesher.common.config.start_options import OptionConflict, StartOptions, build_pinned, check_option_conflicts

_NEEDS_DROP_IN: Final = "it needs a drop-in for the service; see docs/reference/services.md"
_BELONGS_TO_UNITS: Final = "the units decide that; see docs/reference/services.md"
_IS_KEY: Final = "keys don't belong in the settings; see docs/reference/keys.md"

_REFUSALS: Final = {
    **dict.fromkeys(("cluster-key", "cluster-key-file"), _IS_KEY),
    **dict.fromkeys(("state-dir", "runtime-dir", "key-dir", "hosts-file", "no-etc-hosts"), _NEEDS_DROP_IN),
    **dict.fromkeys(("user", "agent-uid", "listen", "helper-socket"), _BELONGS_TO_UNITS),
    "init": "every start would create a new mesh; to leave this one, run: sudo wesher leave",
    "interface": "it renames the node's files, which can't be undone safely; see docs/reference/settings.md",
    "ip-as-name": "a service doesn't support it; set node-name instead",
}

SETTABLE: Final = {one.name: one for one in (*DAEMON_OPTIONS, *HELPER_OPTIONS) if one.name not in _REFUSALS}

BY_VARIABLE: Final = {one.env_var: one for one in SETTABLE.values()}

_TAILSCALE_NAMES: Final = {"advertise-routes": "routes", "hostname": "node-name"}

_PLAIN_VALUE: Final = re.compile(r"[\w%*+,./:=@\[\]-]*", re.ASCII)
"""What systemd, a shell and `docker run --env-file` all read the same way without quotes."""

JOIN_MARK: Final = "# Written by wesher join: "
"""Starts the comment that precedes, and repeats, each line of `wesher join`."""


_FILE_MARK: Final = "# Set by a mesh file:"
"""Starts the comment that lists the variables which go back to their defaults once the mesh file lacks them. It is in
the settings file itself, so that a rollback covers it."""


def parse_changes(words: Sequence[str], settings: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the changes that NAME=VALUE words ask for. NAME+=VALUE adds to a list in `settings`, and NAME-=VALUE
    removes from it. Raises ValueError, but leaves values to `check_settings`."""
    changes: dict[str, str] = {}
    for left, equals, value in (word.partition("=") for word in words):
        name, operator = (left[:-1], left[-1]) if left.endswith(("+", "-")) else (left, "")
        option = find_setting(name)
        if not equals:
            raise ValueError(f"{name} needs a value; write {name}={option.metavar or 1}, or {name}= for the default")
        _check_characters(option, value)
        if operator and not is_list(option):
            raise ValueError(f"{name} is not a list; write {name}={option.metavar or 1}")
        if operator:
            old = {**settings, **changes}.get(option.env_var, "")
            changes[option.env_var] = (add_items if operator == "+" else _remove_items)(option, old, value)
        elif changes.setdefault(option.env_var, value) != value:
            raise ValueError(f"{name} is given twice; separate the items of a list with commas")
    if changes.get("WESHER_ALLOW") == "" and "allow=" not in words:
        raise ValueError(
            "without any rule, every node can reach every port; write allow= for that, or allow=none to admit nobody"
        )
    return changes


def find_setting(name: str) -> Option:
    """Raises ValueError unless `wesher set` can change it."""
    if name in _REFUSALS:
        raise ValueError(f"{name} cannot be set with this command, because {_REFUSALS[name]}")
    if name not in SETTABLE:
        spelling = name.lower().removeprefix("wesher_").replace("_", "-")
        similar = get_close_matches(_TAILSCALE_NAMES.get(spelling, spelling), SETTABLE, 1)
        fix = f"did you mean {similar[0]}?" if similar else "`wesher set --help` lists them"
        raise ValueError(f"there is no setting {name!r}; {fix}")
    return SETTABLE[name]


def is_list(option: Option) -> bool:
    return (option.metavar or "").endswith(",...")


def add_items(option: Option, old: str, new: str) -> str:
    items = [*dict.fromkeys((*_split(old), *_split(new)))]
    if option.name == "allow" and len(items) > 1:
        items = [item for item in items if item != NO_RULES]
    return ",".join(items)


def _remove_items(option: Option, old: str, unwanted: str) -> str:
    """Return the list `old` without the `unwanted` items. A misspelled one raises ValueError, or a rule that was meant
    to go would stay."""
    items = _split(old)
    removed = []
    for word in _split(unwanted):
        named = [item for item in items if _is_item_named(option, item, word)]
        if not named:
            raise ValueError(f"{option.name} has no item {word}; it is {old or 'empty'}")
        removed += named
    return ",".join(item for item in items if item not in removed)


def _is_item_named(option: Option, item: str, word: str) -> bool:
    """Return whether `word` stands for this item of a list. For a route, its subnet is enough."""
    if option.name in ("routes", "accept-routes"):
        with suppress(ValueError):
            return parse_subnet(item.partition("=")[0]) == parse_subnet(word)
    return item == word


def _split(items: str) -> list[str]:
    return [item for item in items.replace(" ", "").split(",") if item]


def _check_characters(option: Option, value: str) -> None:
    if not _PLAIN_VALUE.fullmatch(value):
        raise ValueError(f"{option.name} cannot be {value!r}; leave out spaces, quotes and other special characters")


def check_value(option: Option, value: str) -> None:
    """Raise ValueError if `value` is wrong whatever the other settings are."""
    _check_characters(option, value)
    parsed = {one.field_name: _parse(one, value if one is option else "") for one in SETTABLE.values()}
    refuse_mistakes(StartOptions.from_values(parsed), [option.name] if value else [])


def check_settings(settings: Mapping[str, str]) -> StartOptions:
    """Parse and cross-check `settings` as the agent and the helper would at their start. Raises ValueError."""
    values = {option.field_name: _parse(option, settings.get(option.env_var, "")) for option in SETTABLE.values()}
    options = StartOptions.from_values(values)
    try:
        check_option_conflicts(options)
    except OptionConflict as error:
        raise ValueError(str(error)) from None
    check_subnets("routes", [route.network for route in options.routes], options.overlay_net)
    build_pinned("unused", options)
    return options


def check_changes(settings: Mapping[str, str], changes: Mapping[str, str]) -> StartOptions:
    """Like `check_settings` for the result of `changes`, but stricter with the values that are new. Raises
    ValueError."""
    options = check_settings({**settings, **changes})
    refuse_mistakes(options, [option.name for option in _list_changed(settings, changes) if changes[option.env_var]])
    for destination in filter(None, (rule.destination for rule in options.allow)):
        if not any(destination[0] in one.network and destination[-1] in one.network for one in options.routes):
            raise ValueError(f"allow: {destination} is not in a subnet that this node advertises; add it to routes")
    return options


class Change(NamedTuple):
    """If `old` and `new` are the same, the setting only starts or stops coming from the mesh file."""

    option: Option
    old: str
    new: str

    def describe(self, text: str) -> str:
        default = self.option.default if self.option.metavar else "0"
        return text or f"{default} (default)".lstrip()


def list_changes(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Change]:
    return [
        Change(one, settings.get(one.env_var, ""), changes[one.env_var]) for one in _list_changed(settings, changes)
    ]


def list_differences(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Change]:
    """Like `list_changes`, without those that only spell the same value differently."""

    def is_same(change: Change) -> bool:
        with suppress(ValueError):
            old, new = (_parse(change.option, text or change.option.default) for text in (change.old, change.new))
            return bool(old == new)
        return False

    return [change for change in list_changes(settings, changes) if not is_same(change)]


def _list_changed(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Option]:
    options = (option for option in SETTABLE.values() if option.env_var in changes)
    return [option for option in options if changes[option.env_var] != settings.get(option.env_var, "")]


def _parse(option: Option, text: str) -> Any:
    if option.metavar is None:
        if text.lower() not in (*TRUE_VALUES, *FALSE_VALUES):
            raise ValueError(f"{option.name}: '{text}' is not a valid boolean; use 1 or 0")
        return text.lower() in TRUE_VALUES
    try:
        return option.parse(text) if text else None
    except ValueError as error:
        raise ValueError(f"{option.name}: {error}") from None


def list_settings(settings: Mapping[str, str]) -> Iterator[str]:
    """Yield what differs from the defaults, as shell words that `parse_changes` accepts. Keys are never among them."""
    for name, option in sorted(SETTABLE.items()):
        text = settings.get(option.env_var, "").replace(" ", "")  # a hand-written list may have spaces
        if text not in ("", option.default) and (option.metavar or text.lower() not in FALSE_VALUES):
            yield f"{name}={shlex.quote(text)}"


def apply_changes(text: str, changes: Mapping[str, str]) -> str:
    """Return the settings file `text` with one line for each changed variable, or none if it returns to its default.
    All other lines stay. A line of `wesher join` loses its mark, because it is now the administrator's own."""
    for variable, value in changes.items():
        text = re.sub(rf"(?m)^(?:{JOIN_MARK}{variable}=|[ \t]*{variable}[ \t]*=(?:.*\\\n)*).*\n?", "", text)
        if value or variable == "WESHER_ALLOW":  # `wesher join` asks whether the node is open on purpose
            ending = "" if not text or text.endswith("\n") else "\n"
            gap = "\n" if f"{text}{ending}".endswith("\\\n") else ""  # or the last line would swallow ours
            text += f"{ending}{gap}{variable}={value}\n"
    return text


def list_marked(text: str) -> list[str]:
    """Return the variables that the settings file `text` has taken from a mesh file."""
    marked = " ".join(re.findall(rf"(?m)^{_FILE_MARK}(.*)$", text)).split()
    return [option.env_var for option in SETTABLE.values() if option.env_var in marked]


def add_resets(values: Mapping[str, str], marked: Collection[str] = ()) -> dict[str, str]:
    """Return a node's `values` from a mesh file, with an empty one for each setting that its silence resets.

    Those are the `marked` ones, and the guests, who can't come from anywhere else. A container has no marks, and
    neither has a value that was pasted while the node had no login.
    """
    return {**dict.fromkeys((*marked, SETTABLE["guests"].env_var), ""), **values}


def mark(text: str, variables: Collection[str]) -> str:
    """Return the settings file `text` with the comment that `list_marked` reads."""
    rest = re.sub(rf"(?m)^{_FILE_MARK}.*\n?", "", text)
    return f"{_FILE_MARK} {' '.join(sorted(variables))}\n{rest}" if variables else rest
