"""Turn arguments such as `mtu=1380` into the new text of a settings file, or reject them.

Both settings and changes are mappings from variable names to text. As in the file, an empty value means the default.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from wesher.common.config.mistakes import refuse_mistakes
from wesher.common.config.names import parse_aliases, resolve_destinations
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

_NEEDS_DROP_IN: Final = "it needs a drop-in for the service; see /usr/share/doc/wesher/docs/reference/services.md"
_BELONGS_TO_UNITS: Final = "the units decide that; see /usr/share/doc/wesher/docs/reference/services.md"
_IS_KEY: Final = "keys don't belong in the settings; see /usr/share/doc/wesher/docs/reference/keys.md"

_REFUSALS: Final = {
    **dict.fromkeys(("cluster-key", "cluster-key-file"), _IS_KEY),
    **dict.fromkeys(("state-dir", "hosts-file", "no-etc-hosts"), _NEEDS_DROP_IN),
    **dict.fromkeys(("user", "agent-uid", "listen", "helper-socket", "runtime-dir", "key-dir"), _BELONGS_TO_UNITS),
    "init": "every start would create a new mesh; to leave this one, run: sudo wesher leave",
    "interface": (
        "it renames the node's files, which can't be undone safely; see "
        "/usr/share/doc/wesher/docs/reference/settings.md"
    ),
    "ip-as-name": "a service doesn't support it; set node-name instead",
}

SETTABLE: Final = {option.name: option for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS) if option.name not in _REFUSALS}

BY_VARIABLE: Final = {option.env_var: option for option in SETTABLE.values()}

_TAILSCALE_NAMES: Final = {"advertise-routes": "routes", "hostname": "node-name"}

_PLAIN_VALUE: Final = re.compile(r"[\w%*+,./:=@\[\]-]*", re.ASCII)
"""What systemd, a shell and `docker run --env-file` all read the same way without quotes."""

JOIN_MARK: Final = "# Written by wesher join: "
"""Starts the comment that precedes, and repeats, each line of `wesher join`."""

NEW_MESH_MARK: Final = "# Chosen when this node started a new mesh: "
"""The same for the overlay net that the service has chosen. `wesher join` may replace that like a line of its own."""

ANY_MARK: Final = f"(?:{JOIN_MARK}|{NEW_MESH_MARK})"

_FILE_MARK: Final = "# Set by a mesh file:"
"""Starts the comment that lists the variables which go back to their defaults once the mesh file lacks them. It is in
the settings file itself, so that a rollback covers it."""


def parse_changes(words: Sequence[str], settings: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the changes that NAME=VALUE words ask for. NAME+=VALUE adds to a list in `settings`, and NAME-=VALUE
    removes from it.

    Raises ValueError if a word is malformed or removes an item that isn't there, if words contradict each other, or if
    they remove the last access rule without saying `allow=`. Whether a value suits its option is left to
    `check_settings`.
    """
    changes: dict[str, str] = {}
    for word in words:
        option, operator, value = _parse_assignment(word)
        variable = option.env_var
        old_value = changes.get(variable, settings.get(variable, ""))
        if option.name == "allow":
            value = _write_out_aliases(value, {**settings, **changes}.get("WESHER_ALIASES", ""))
        if operator == "+":
            changes[variable] = add_items(option, old_value, value)
        elif operator == "-":
            changes[variable] = _remove_items(option, old_value, value)
        elif variable in changes and changes[variable] != value:
            raise ValueError(f"{option.name} is given twice; separate the items of a list with commas")
        else:
            changes[variable] = value

    leaves_no_access_rule = changes.get("WESHER_ALLOW") == ""
    is_explicit_reset = "allow=" in words
    if leaves_no_access_rule and not is_explicit_reset:
        raise ValueError(
            "without any rule, every node can reach every port; write allow= for that, or allow=none to admit nobody"
        )
    return changes


def _write_out_aliases(allow: str, aliases: str) -> str:
    """Return the rules with an address in place of each destination that is one of the `aliases`. Raises ValueError if
    that stands for a node."""
    try:
        by_name = {alias.name: alias for alias in parse_aliases(aliases)}
    except ValueError:  # there are none, or `check_settings` will name the mistake
        return allow

    rules = []
    for item in allow.split(","):
        for node, rule in resolve_destinations(item, by_name):
            if node:
                raise ValueError(f"allow: the destination of {item} is the node {node}; give that node the rule {rule}")
            rules.append(rule)
    return ",".join(rules)


class _Assignment(NamedTuple):
    option: Option
    operator: str  # "+" or "-" to edit a list, and "" to replace the value
    value: str


def _parse_assignment(word: str) -> _Assignment:
    """Parse NAME=VALUE, NAME+=VALUE or NAME-=VALUE. Raises ValueError if `word` is none of them, if NAME can't be
    changed in that way, or if VALUE has special characters."""
    name, equals, value = word.partition("=")
    operator = ""
    if name.endswith(("+", "-")):
        operator = name[-1]
        name = name[:-1]

    option = find_setting(name)
    example_value = option.metavar or "1"
    if not equals:
        raise ValueError(f"{name} needs a value; write {name}={example_value}, or {name}= for the default")
    _check_characters(option, value)
    if operator and not is_list(option):
        raise ValueError(f"{name} is not a list; write {name}={example_value}")
    return _Assignment(option, operator, value)


def find_setting(name: str) -> Option:
    """Return the option called `name`. Raises ValueError unless `wesher set` can change it."""
    check_is_settable(name)
    if name in SETTABLE:
        return SETTABLE[name]

    from difflib import get_close_matches  # noqa: PLC0415 - every start of the service imports this module

    similar_names = get_close_matches(respell_setting(name), SETTABLE, n=1)
    fix = f"did you mean {similar_names[0]}?" if similar_names else "`wesher set --help` lists them"
    raise ValueError(f"there is no setting {name!r}; {fix}")


def check_is_settable(name: str) -> None:
    """Raise ValueError if `name` is one of the options that `wesher set` refuses to change."""
    if name in _REFUSALS:
        raise ValueError(f"{name} cannot be set with this command, because {_REFUSALS[name]}")


def respell_setting(name: str) -> str:
    """Return what the setting is called that somebody means who writes its variable, or its name in Tailscale."""
    spelling = name.lower().removeprefix("--").removeprefix("wesher_").replace("_", "-")
    return _TAILSCALE_NAMES.get(spelling, spelling)


def is_list(option: Option) -> bool:
    return (option.metavar or "").endswith(",...")


def add_items(option: Option, old: str, new: str) -> str:
    """Return the list `old` with the `new` items that it lacks. In `allow`, any real rule replaces `none`."""
    items = list(dict.fromkeys(_split(old) + _split(new)))
    if option.name == "allow" and len(items) > 1:
        items = [item for item in items if item != NO_RULES]
    return ",".join(items)


def _remove_items(option: Option, old: str, unwanted: str) -> str:
    """Return the list `old` without the `unwanted` items. Raises ValueError if one of them isn't in the list, because a
    misspelling would otherwise keep a rule that was meant to go."""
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
    if option.name in ("routes", "accept-routes", "inside", "forward-from"):
        with suppress(ValueError):
            return parse_subnet(item.partition("=")[0]) == parse_subnet(word)
    return item == word


def _split(items: str) -> list[str]:
    return [item for item in items.replace(" ", "").split(",") if item]


def _check_characters(option: Option, value: str) -> None:
    if not _PLAIN_VALUE.fullmatch(value):
        raise ValueError(f"{option.name} cannot be {value!r}; leave out spaces, quotes and other special characters")


def check_value(option: Option, value: str) -> None:
    """Check one setting on its own. Raises ValueError if `value` is wrong whatever the other settings are."""
    _check_characters(option, value)

    values = {}
    for settable in SETTABLE.values():
        text = value if settable is option else ""
        values[settable.field_name] = parse_setting(settable, text)
    options = StartOptions.from_values(values)

    if value:
        refuse_mistakes(options, [option.name])


def check_settings(settings: Mapping[str, str]) -> StartOptions:
    """Parse and cross-check `settings` as the agent and the helper would at their start. Raises ValueError if either
    would refuse them."""
    values = {
        option.field_name: parse_setting(option, settings.get(option.env_var, "")) for option in SETTABLE.values()
    }
    options = StartOptions.from_values(values)

    try:
        check_option_conflicts(options)
    except OptionConflict as error:
        raise ValueError(str(error)) from None
    check_subnets("routes", [route.network for route in options.routes], options.overlay_net)
    build_pinned("unused", options)  # only for its checks
    return options


def check_changes(settings: Mapping[str, str], changes: Mapping[str, str]) -> StartOptions:
    """Return the options that result from `changes`. Raises ValueError if `check_settings` does, if a new value can't
    work (mistakes.py), or if an access rule has a destination outside the subnets that this node advertises."""
    options = check_settings({**settings, **changes})

    names_with_new_value = []
    for option in _list_changed(settings, changes):
        is_reset_to_default = not changes[option.env_var]
        if not is_reset_to_default:
            names_with_new_value.append(option.name)
    refuse_mistakes(options, names_with_new_value)

    subnets = [route.network for route in options.routes]
    for rule in options.allow:
        destination = rule.destination
        if destination is None:
            continue
        first_address, last_address = destination[0], destination[-1]
        is_advertised = any(first_address in subnet and last_address in subnet for subnet in subnets)
        if not is_advertised:
            raise ValueError(f"allow: {destination} is not in a subnet that this node advertises; add it to routes")
    return options


class Change(NamedTuple):
    """A setting's old and new text. If they are the same, the setting only starts or stops coming from the mesh
    file."""

    option: Option
    old: str
    new: str

    def describe(self, text: str) -> str:
        """Return `text`, which is `old` or `new`, for display. An empty one is shown as the option's default."""
        if text:
            return text
        default = self.option.default if self.option.metavar else "0"
        return f"{default} (default)".lstrip()


def list_changes(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Change]:
    return [
        Change(option, settings.get(option.env_var, ""), changes[option.env_var])
        for option in _list_changed(settings, changes)
    ]


def list_differences(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Change]:
    """Like `list_changes`, without those that only spell the same value differently."""
    return [change for change in list_changes(settings, changes) if not _is_same_value(change)]


def _is_same_value(change: Change) -> bool:
    """Return whether the old and the new text are both valid, and mean the same."""
    option = change.option
    try:
        old_value = parse_setting(option, change.old or option.default)
        new_value = parse_setting(option, change.new or option.default)
    except ValueError:
        return False
    return bool(old_value == new_value)


def _list_changed(settings: Mapping[str, str], changes: Mapping[str, str]) -> list[Option]:
    options = (option for option in SETTABLE.values() if option.env_var in changes)
    return [option for option in options if changes[option.env_var] != settings.get(option.env_var, "")]


def parse_setting(option: Option, text: str) -> Any:
    """Return the value that `text` stands for. An empty text is False for a switch, and None for any other option.
    Raises ValueError, with the option's name, if the text is invalid."""
    if option.metavar is None:  # a switch
        if text.lower() not in (*TRUE_VALUES, *FALSE_VALUES):
            raise ValueError(f"{option.name}: '{text}' is not a valid boolean; use 1 or 0")
        return text.lower() in TRUE_VALUES

    if not text:
        return None
    try:
        return option.parse(text)
    except ValueError as error:
        raise ValueError(f"{option.name}: {error}") from None


def list_settings(settings: Mapping[str, str]) -> Iterator[str]:
    """Yield what differs from the defaults, as shell words that `parse_changes` accepts. Keys are never among them."""
    for name, option in sorted(SETTABLE.items()):
        text = settings.get(option.env_var, "").replace(" ", "")  # a hand-written list may have spaces
        is_default = text in ("", option.default)
        is_switched_off = not option.metavar and text.lower() in FALSE_VALUES
        if not is_default and not is_switched_off:
            yield f"{name}={shlex.quote(text)}"


def apply_changes(text: str, changes: Mapping[str, str]) -> str:
    """Return the settings file `text` with one line for each changed variable, or none if it returns to its default.
    All other lines stay. A line of `wesher join` loses its mark, because it is now the administrator's own."""
    for variable, value in changes.items():
        text = _remove_variable(text, variable)
        if value or variable == "WESHER_ALLOW":  # `wesher join` asks whether the node is open on purpose
            text = _append_line(text, f"{variable}={value}")
    return text


def _remove_variable(text: str, variable: str) -> str:
    """Return the settings file `text` without the lines that set `variable`, or that mark it as `wesher join`'s."""
    join_comment = f"{ANY_MARK}{variable}="
    assignment = rf"[ \t]*{variable}[ \t]*=(?:.*\\\n)*"  # a backslash continues it on the next line
    return re.sub(rf"(?m)^(?:{join_comment}|{assignment}).*\n?", "", text)


def append_marked(text: str, mark: str, assignment: str) -> str:
    """Return the settings file `text` with the `assignment` at its end, below a comment that repeats it."""
    return _append_line(text, f"{mark}{assignment}\n{assignment}")


def _append_line(text: str, line: str) -> str:
    if text and not text.endswith("\n"):
        text += "\n"
    if text.endswith("\\\n"):  # without a blank line, the last line would swallow ours
        text += "\n"
    return f"{text}{line}\n"


def list_marked(text: str) -> list[str]:
    """Return the variables that the settings file `text` has taken from a mesh file."""
    marked = " ".join(re.findall(rf"(?m)^{_FILE_MARK}(.*)$", text)).split()
    return [option.env_var for option in SETTABLE.values() if option.env_var in marked]


def add_resets(values: Mapping[str, str], marked: Collection[str] = ()) -> dict[str, str]:
    """Return a node's `values` from a mesh file, plus an empty one for each setting that goes back to its default
    because the file doesn't have it.

    Those are the `marked` ones (`list_marked`), and the guests, who can't come from anywhere else. A container has no
    marks, and neither has a value that was pasted while the node had no login.
    """
    resets = dict.fromkeys((*marked, SETTABLE["guests"].env_var), "")
    return {**resets, **values}


def mark(text: str, variables: Collection[str]) -> str:
    """Return the settings file `text` with the comment that `list_marked` reads."""
    unmarked_text = re.sub(rf"(?m)^{_FILE_MARK}.*\n?", "", text)
    if not variables:
        return unmarked_text
    names = " ".join(sorted(variables))
    return f"{_FILE_MARK} {names}\n{unmarked_text}"
