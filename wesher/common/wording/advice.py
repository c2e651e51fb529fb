"""Word a fix for the host that it is printed on, so that its commands can be pasted there.

Messages are written for the common case, in which an administrator with sudo runs one mesh. `Setup.adapt_commands`
turns their commands into those for a second mesh, or for root on a host without sudo.

A fix in faults.py can also have steps in square brackets, which `Setup.expand_steps` spells out for a wesher that runs
by hand, as a systemd service or in containers:

    [start], [restart]    start or restart wesher
    [restart-helper]      restart the helper too, even if its settings are the same
    [wireguard-go]        start wireguard-go
    [--mtu 1340]          set this option
    [--routes +NET]       add to this list
    [without --no-relay]  return these options to their defaults

A `Setup` is immutable, and its methods are pure. Like the locale, one of them applies to the whole process, because
errors and log lines get their words far from the code that knows the host.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

_DEFAULT_INTERFACE: Final = "wgoverlay"


class _Wordings(NamedTuple):
    by_hand: str
    as_service: str
    in_containers: str


_STEPS: Final = {
    "start": _Wordings(
        "start wesher",
        "run `sudo systemctl start {unit}`",
        "start wesher's containers",
    ),
    "restart": _Wordings(
        "restart wesher",
        "run `sudo systemctl restart {unit}`",
        "restart wesher's containers",
    ),
    "restart-helper": _Wordings(
        "restart wesher",
        "run `sudo systemctl restart wesher-privhelper{instance}`",
        "restart wesher's containers",
    ),
    "wireguard-go": _Wordings(
        "run `sudo wesher wireguard-go`",
        "run `sudo systemctl enable --now wesher-wireguard-go{instance}`",
        "start the wireguard-go container",
    ),
    "set": _Wordings(
        "restart wesher with {options} {value}",
        "run `sudo wesher set {force}{settings}={value}`",
        "recreate wesher's containers with {variables}={value}",
    ),
    "add": _Wordings(
        "restart wesher with {value} added to {options}",
        "run `sudo wesher set {settings}+={value}`",
        "recreate wesher's containers with {value} added to {variables}",
    ),
    "without": _Wordings(
        "restart wesher without {options}",
        "run `sudo wesher set {settings}=`",
        "recreate wesher's containers without {variables}",
    ),
}


class _Step(NamedTuple):
    """A parsed step in square brackets. `kind` is a key of _STEPS."""

    kind: str
    options: list[str]
    value: str = ""


_MESH_WIDE_OPTIONS: Final = {"--overlay-net", "--cluster-port", "--wireguard-port"}
"""Changing one cuts a node off until the others have followed, which `wesher set` only allows with --force."""

_COMMANDS_WITH_INTERFACE: Final = (
    *("events", "forget", "graph", "invite", "key list", "key rotate", "key show", "leave", "members"),
    *("guest add", "ip", "ping", "release-name", "status", "why", "wireguard-go"),
)
_COMMANDS_WITH_UNIT: Final = ("check", "connections", "join", "set", "whois")
"""A test holds both lists to the commands' own options. Asking click here would import every command, and wesher-owner
has none of them."""


@dataclass(frozen=True, slots=True)
class Setup:
    """How wesher runs on a host. `service` is the systemd service of the agent or the helper, such as
    wesher-privhelper@lab, or empty if there is none."""

    interface: str = _DEFAULT_INTERFACE
    service: str = ""
    is_container: bool = False
    needs_sudo: bool = True

    @property
    def interface_option(self) -> str:
        """` --interface NAME` in a second mesh, and nothing in the first."""
        return "" if self.interface == _DEFAULT_INTERFACE else f" --interface {self.interface}"

    def expand_steps(self, template: str) -> str:
        """Spell out the steps in square brackets. Fields in braces stay, so that no value can pass for a step."""
        text, *pieces = template.split("[")
        for piece in pieces:
            step, _, following_text = piece.partition("]")
            text += self._word_step(step) + following_text
        return text

    def adapt_commands(self, text: str) -> str:
        """Make each command that starts with `sudo` fit this host. Doing that twice changes nothing more."""
        adapted, *commands = text.split("sudo ")
        for command in commands:
            is_end_of_name = _is_part_of_word(adapted[-1:]) or adapted.endswith(".")
            is_for_other_host = adapted.endswith("ssh HOST ")
            if self.needs_sudo or is_end_of_name or is_for_other_host:
                adapted += "sudo "
            adapted += self._select_mesh(command)
        return adapted

    @property
    def _unit(self) -> str:
        """The agent's service, or "" if wesher runs by hand or in containers."""
        if self.is_container:
            return ""
        name, at, instance = self.service.partition("@")
        return name.removesuffix("-privhelper") + at + instance

    def _word_step(self, text: str) -> str:
        """Return the instruction for a step, worded for the way wesher runs here. `text` is the step without its square
        brackets. For example, "restart" becomes "run `sudo systemctl restart wesher`" for a service."""
        step = _parse_step(text)
        wordings = _STEPS[step.kind]
        if self.is_container:
            template = wordings.in_containers
        elif self._unit:
            template = wordings.as_service
        else:
            template = wordings.by_hand

        # Each template uses only some of the values below.
        _, at_sign, instance = self._unit.partition("@")
        setting_names = [option.removeprefix("--") for option in step.options]
        variables = ["WESHER_" + name.upper().replace("-", "_") for name in setting_names]
        needs_force = any(option in _MESH_WIDE_OPTIONS for option in step.options)
        return template.format(
            unit=self._unit,
            instance=at_sign + instance,  # "@lab" for wesher@lab, and "" for wesher
            options=", ".join(step.options),
            settings="= ".join(setting_names),  # "a= b" for --a and --b; the template adds the last "="
            variables=", ".join(variables),
            force="--force " if needs_force else "",
            value=step.value,
        )

    def _select_mesh(self, command: str) -> str:
        """Add the option without which a command of wesher would act on the first mesh, unless it has one."""
        for name, option in self._list_mesh_options().items():
            prefix = f"wesher {name}"
            if not command.startswith(prefix):
                continue
            arguments = command.removeprefix(prefix)
            if _is_part_of_word(arguments[:1]):  # another command, whose name only starts like this one's
                continue
            if arguments.startswith((" --interface", " --unit")):
                return command
            return prefix + option + arguments
        return command

    def _list_mesh_options(self) -> dict[str, str]:
        """Return, for each command of wesher, the option that selects this mesh, or "" if it needs none."""
        is_second_mesh = "@" in self._unit or self.interface != _DEFAULT_INTERFACE
        unit_option = ""
        if is_second_mesh:
            unit = self._unit or f"wesher@{self.interface}"
            unit_option = f" --unit {unit}"

        options = dict.fromkeys(_COMMANDS_WITH_INTERFACE, self.interface_option)
        options |= dict.fromkeys(_COMMANDS_WITH_UNIT, unit_option)
        if not self._unit:  # it has both options, and prefers the service, which knows its ports
            options["check"] = self.interface_option
        return options


def _parse_step(text: str) -> _Step:
    """Parse what is between the square brackets of a step. The module's docstring lists the forms."""
    match text.split():
        case ["without", *options]:
            return _Step("without", options)
        case [option, value] if value.startswith("+"):
            return _Step("add", [option], value.removeprefix("+"))
        case [option, value]:
            return _Step("set", [option], value)
        case _:
            return _Step(text, [])


def _is_part_of_word(character: str) -> bool:
    """Return whether a name can contain `character`. That includes dashes: a node may well be called no-sudo."""
    return character.isalnum() or character in ("-", "_")


_setup = Setup()


def get_setup() -> Setup:
    return _setup


def update_setup(**changes: Any) -> None:
    """Record what this process has learned about its host, as fields of `Setup`."""
    global _setup  # noqa: PLW0603 - see the module's docstring
    _setup = replace(_setup, **changes)


def adapt_commands(text: str) -> str:
    return _setup.adapt_commands(text)
