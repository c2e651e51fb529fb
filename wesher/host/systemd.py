"""For `wesher check --unit`: the options of an installed service, and checks of what systemd does before it starts.

systemd reports the settings of a service, with all drop-ins and specifiers (org.freedesktop.systemd1(5)). It reads
environment files and replaces variables in arguments only at the start, so this module does both.

If an agent's service names a helper's socket, the service of its helper is checked, too.

Find the service whose daemon does not run, so that the error message of a command can name it.

Run systemctl(1). This module is light to import, because each start of the service needs it.
"""

from __future__ import annotations

import errno
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from wesher.host.programs import run_program
from wesher.messages import UserError

_CREDENTIAL_DIRECTORIES: Final = ("/etc/credstore", "/run/credstore", "/usr/lib/credstore")
"""The directories of credentials that are named without a path (systemd.exec(5))."""

_ASSIGNMENT: Final = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t\r]*$""", re.MULTILINE)
"""A line of an environment file: the name, the quote and the value."""

_Settings = Mapping[str, Any]


class NoUnit(Exception):
    """The service cannot be checked. The text gives the reason in one line."""


@dataclass(frozen=True, slots=True)
class Service:
    """The arguments and WESHER_ variables that a service gives to wesher, and the settings that systemd reports.
    `helper`: the settings of the helper's service. None if the service runs the single command."""

    words: Sequence[str]
    variables: Mapping[str, str]
    settings: _Settings
    helper: _Settings | None


def read_service(name: str, edit: Callable[[str], str] = str) -> Service:
    """Return the service `name`, which may end with `.service`. `edit` gets the text of each environment file, and can
    leave out lines. Raises NoUnit, or UserError for a name that no mesh may have."""
    name = name.removesuffix(".service")
    if re.fullmatch(r"wesher@priv(-.*)?", name):
        raise UserError(f"{name} would get the user and the directories of a helper; choose another name for the mesh")
    settings, helper = _load_settings(name), None
    words, variables = read_command(settings, edit)
    users = settings["User"]
    socket = extract_option("--helper-socket", words)[0] or variables.get("WESHER_HELPER_SOCKET")
    if socket:
        base, at, instance = name.partition("@")
        helper = _load_settings(f"{base}-privhelper{at}{instance}")
        variables = {**read_command(helper, edit)[1], "WESHER_LISTEN": socket, **variables}
        users = users and helper["User"] and f"{users}:{helper['User']}"
    if users:
        variables.setdefault("WESHER_USER", users)
    has_key = "WESHER_CLUSTER_KEY" in variables or any(word.startswith("--cluster-key") for word in words)
    credential = _find_cluster_key(settings)
    if credential is not None and not has_key:
        variables.setdefault("WESHER_CLUSTER_KEY_FILE", credential)
    ours = {name: value for name, value in variables.items() if name.startswith("WESHER_")}
    return Service([word for word in words if word != "agent"], ours, settings, helper)


def extract_option(option: str, words: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the value of an option, or None if it is not given, and all other words."""
    for i, word in enumerate(words):
        if word == option and i + 1 < len(words):
            return words[i + 1], [*words[:i], *words[i + 2 :]]
        if word.startswith(f"{option}="):
            return word.partition("=")[2], [*words[:i], *words[i + 1 :]]
    return None, list(words)


def _load_settings(name: str) -> _Settings:
    """Return the properties of a service by name. Raises NoUnit."""
    manager = ("/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager")
    path = _call_systemd(*manager, "LoadUnit", "s", f"{name}.service")
    # the empty name means: the properties of all D-Bus interfaces of the unit
    found = _call_systemd(path, "org.freedesktop.DBus.Properties", "GetAll", "s", "")
    settings = {key: value["data"] for key, value in found.items()}
    if settings["LoadState"] != "loaded":
        raise NoUnit(
            f"systemd has no service {name} to start ({settings['LoadState']}); list the installed ones: "
            "systemctl list-unit-files 'wesher*'"
        )
    return settings


def _call_systemd(*call: str) -> Any:
    """Return the answer to a D-Bus call. Raises NoUnit."""
    try:
        done = run_program("busctl", "--json=short", "call", "org.freedesktop.systemd1", *call)
    except OSError as error:
        reason = str(error)
    else:
        if done.returncode == 0:
            return json.loads(done.stdout)["data"][0]
        reason = done.stderr.strip()
    raise NoUnit(
        f"systemd cannot be asked about the service ({reason}); install the package dbus, or replace --unit by the "
        "options of the service"
    )


def read_command(settings: _Settings, edit: Callable[[str], str] = str) -> tuple[list[str], dict[str, str]]:
    """Return wesher's arguments and environment. Raises NoUnit if the service starts another program."""
    variables = dict(assignment.split("=", 1) for assignment in settings["Environment"])
    for path, is_optional in settings["EnvironmentFiles"]:
        variables |= read_variables(edit(_read_environment_file(path, is_optional=is_optional)))
    for program, words, *_ in settings["ExecStart"]:
        if os.path.basename(program).startswith("wesher"):
            return _expand_variables(words[1:], variables), variables
    raise NoUnit(
        f"{settings['Id']} does not start wesher itself, so its options are not known; give them to: wesher check"
    )


def read_variables(text: str) -> dict[str, str]:
    """Return the variables in the text of an environment file. A comment ends with its line, as from systemd 254 on."""
    lines = re.sub(r"(?m)^[ \t]*[#;].*", "", text).replace("\\\n", "")
    return {name: value for name, _, value in _ASSIGNMENT.findall(lines)}


def _read_environment_file(path: str, *, is_optional: bool) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError as failure:
        if is_optional and failure.errno == errno.ENOENT:
            return ""
        raise NoUnit(f"{path} cannot be read: {failure.strerror}; use sudo, or see what the unit names") from None


def _expand_variables(words: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Return `words` with their variables replaced, as systemd does it. The word $NAME becomes the words of its value.
    ${NAME} is replaced inside its word."""
    found: list[str] = []
    for word in words:
        if re.fullmatch(r"\$\w+", word):
            found += variables.get(word[1:], "").split()
        else:
            found.append(re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word))
    return found


def _find_cluster_key(settings: _Settings) -> str | None:
    """Return the path of the credential `cluster-key`, or None if there is no such file."""
    credentials = [path for name, path in settings["LoadCredential"] if name == "cluster-key"]
    paths = (os.path.join(directory, path) for path in credentials for directory in _CREDENTIAL_DIRECTORIES)
    return next(filter(os.path.exists, paths), None)


_TIMEOUT_S: Final = 2.0

_REMEDIES: Final = {
    "new": "to join a mesh, run: sudo wesher join; otherwise: sudo systemctl start {name}",
    "inactive": "start it with: sudo systemctl start {name}",
    "failed": "see sudo journalctl -u {name}, and start it with: sudo systemctl start {name}",
}
_DEFAULT_REMEDY: Final = "try again in a few seconds, or see: sudo journalctl -u {name}"
"""The remedies by the state of the service. In all other states, systemd is starting or stopping it."""


def has_systemd() -> bool:
    """Return whether systemd runs the services of this machine (sd_booted(3))."""
    return os.path.isdir("/run/systemd/system")


def describe_stopped_service(instance: str) -> str:
    """Return the state of the installed service and a remedy, as a part of a sentence.

    `instance` is `lab` for the service `wesher@lab`, and empty for `wesher`. The text is empty if no service is
    installed, if it runs, or if there is no systemd.
    """
    if not has_systemd():
        return ""
    name = f"wesher@{instance}.service" if instance else "wesher.service"
    command = ["systemctl", "show", "--property=Id,LoadState,ActiveState,UnitFileState", "--", name]
    try:
        done = run_program(*command, timeout_s=_TIMEOUT_S)
    except OSError:
        return ""
    return describe_service(done.stdout)


def describe_service(properties: str) -> str:
    """Return the text of `describe_stopped_service`. `properties` is the output of `systemctl show`."""
    service = dict(line.split("=", 1) for line in properties.splitlines())
    if service.get("LoadState") != "loaded" or service["ActiveState"] == "active":
        return ""
    name, state = service["Id"].removesuffix(".service"), service["ActiveState"]
    is_new = state == "inactive" and service["UnitFileState"] != "enabled"  # a start would begin another mesh
    if is_new and "@" in name:  # systemd loads any instance, even a misspelled one
        return ""
    remedy = _REMEDIES.get("new" if is_new else state, _DEFAULT_REMEDY).format(name=name)
    return f"the service {name} is {state}; {remedy}"


def systemctl(*arguments: str) -> None:
    """Raises UserError if the command fails."""
    words = " ".join(arguments)
    try:
        done = run_program("systemctl", *arguments)
    except OSError as error:
        raise UserError(f"systemctl {words} has failed: {error.strerror}") from None
    if done.returncode != 0:
        raise UserError(f"systemctl {words} has failed: {done.stderr.strip()}")
