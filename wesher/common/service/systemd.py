"""Ask systemd about wesher's services: which options one would start with, and why one isn't running.

systemd reports a service's properties with all drop-ins and specifiers applied (org.freedesktop.systemd1(5)). It only
reads environment files and expands variables in arguments when the service starts, so we do both ourselves.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, OPTIONS_BY_NAME
from wesher.common.host.disks import find_read_only_mount
from wesher.common.host.programs import PROGRAM_TIMEOUT_S, run_program
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance, Settings, read_variables
from wesher.common.wording.faults import Diagnosis, Fault

MIN_SYSTEMD_VERSION: Final = 247
"""Older versions have no credentials, and before 244 every restart would leave the mesh (RestartKillSignal=)."""

IGNORE_DEPENDENCIES: Final = "--job-mode=ignore-dependencies"
"""For a job from within the agent's start job, which an ordinary one would wait for, or cancel through PartOf=."""

_CREDENTIAL_DIRECTORIES: Final = ("/etc/credstore", "/run/credstore", "/usr/lib/credstore")
"""Where systemd looks for a credential that is named without a path (systemd.exec(5))."""

_FILE_ONLY_OPTIONS: Final = {
    "overlay-net": "blocking at boot and forwarding",
    "interface": "blocking at boot and forwarding",
    "key-dir": "blocking at boot",
    "accept-routes": "blocking at boot",
    "routes": "forwarding",
}
"""The options that other units need too, and what for."""

_Settings = Mapping[str, Any]

_SHOW_TIMEOUT_S: Final = 2.0

_STATES: Final = {
    "new": "is inactive; to join a mesh, run: sudo wesher join; otherwise: sudo systemctl enable --now {name}",
    "inactive": "is inactive; start it with: sudo systemctl start {name}",
    "failed": "has failed; see sudo journalctl -u {name}, then start it with: sudo systemctl start {name}",
    "restarting": "has failed, and systemd is about to start it again; see why: sudo journalctl -u {name}",
}
_IN_TRANSITION: Final = "is {state}; try again in a few seconds, or see: sudo journalctl -u {name}"


class NoUnit(Exception):
    """The service's options cannot be determined. The message is one line, including the fix."""


@dataclass(frozen=True, slots=True)
class Service:
    """The arguments and WESHER_ variables that a service passes to wesher, and the properties that systemd reports.
    `helper` has those of the helper's service, or is None if wesher runs as a single command."""

    words: Sequence[str]
    variables: Mapping[str, str]
    settings: _Settings
    helper: _Settings | None
    helper_words: Sequence[str] = ()

    @property
    def arguments(self) -> dict[str, str]:
        """The variables that the arguments of the agent and the helper stand for."""
        return _convert_arguments([*self.words, *self.helper_words])

    @property
    def options(self) -> Settings:
        return Settings({**self.variables, **self.arguments})


def read_service(name: str, edit: Callable[[str], str] = str) -> Service:
    """Return the service `name`, with or without `.service`, combined with its helper's service if it has one.

    `edit` may drop lines from the text of each environment file. Raises NoUnit, or UserError for a reserved name.
    """
    name = name.removesuffix(".service")
    if re.fullmatch(r"wesher@priv(-.*)?", name):
        raise UserError(f"{name} would share its user and directories with a helper; choose another name for the mesh")
    settings, helper = read_properties(name), None
    words, variables = read_command(settings, edit)
    helper_words: list[str] = []
    users = settings["User"]  # empty for root
    socket = extract_option("--helper-socket", words)[0] or variables.get("WESHER_HELPER_SOCKET")
    if socket:
        base, at, instance = name.partition("@")
        helper = read_properties(f"{base}-privhelper{at}{instance}")
        helper_words, helper_variables = read_command(helper, edit)
        variables = {**helper_variables, "WESHER_LISTEN": socket, **variables}
        users = f"{users}:{helper['User']}" if users and helper["User"] else ""
    if users:
        variables.setdefault("WESHER_USER", users)
    has_key = "WESHER_CLUSTER_KEY" in variables or any(word.startswith("--cluster-key") for word in words)
    credential = _find_key_credential(settings)
    if credential is not None and not has_key:
        variables.setdefault("WESHER_CLUSTER_KEY_FILE", credential)
    ours = {name: value for name, value in variables.items() if name.startswith("WESHER_")}
    return Service([word for word in words if word != "agent"], ours, settings, helper, helper_words)


def describe_misplaced_settings(service: Service) -> list[str]:
    """Return a warning for each option that other units need, but that the daemon gets from a drop-in instead of the
    settings file. Raises NoUnit."""
    try:
        instance = Instance.of_unit(service.settings["Id"])
    except UserError:  # the administrator's own unit, which pulls in no others
        return []
    in_file, warnings = instance.read_settings(), {}
    for unit in filter(None, (service.settings, service.helper)):
        words, variables = read_command(unit)
        in_unit = Settings(variables | _convert_arguments(words))
        for name, purpose in _FILE_ONLY_OPTIONS.items():
            text = in_unit.get_explicit(name)
            if text and text != in_file.get_text(name):
                warnings[name] = (
                    f"{name} is set in {unit['Id']} or a drop-in, which is ignored for {purpose}; remove it there, "
                    f"and put {OPTIONS_BY_NAME[name].env_var}={text} in {instance.settings_file}"
                )
    return [*warnings.values()]


def find_read_only_obstacle(service: Service) -> Diagnosis | None:
    """Return the fault if a read-only file system keeps the helper from starting. systemd has to open the hosts file
    for writing, and with an owner, the helper must be able to save a revocation."""
    paths = []
    if service.helper and service.helper["StandardInput"] == "file":
        paths.append(service.options.get_text("hosts-file"))
    if service.options.get_text("owner"):
        paths.append(service.options.get_text("key-dir"))
    directory = find_read_only_mount(*paths)
    return Fault.DISK_READ_ONLY(directory=directory) if directory else None


def _convert_arguments(words: Sequence[str]) -> dict[str, str]:
    variables = {}
    for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS):
        flag = f"--{option.name}"
        value = extract_option(flag, words)[0] if option.metavar else "1" * (flag in words)
        if value:
            variables[option.env_var] = value
    return variables


def extract_option(option: str, words: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the value of `option`, or None if it is absent, and the remaining words."""
    for i, word in enumerate(words):
        if word == option and i + 1 < len(words):
            return words[i + 1], [*words[:i], *words[i + 2 :]]
        if word.startswith(f"{option}="):
            return word.partition("=")[2], [*words[:i], *words[i + 1 :]]
    return None, list(words)


def read_properties(name: str) -> _Settings:
    """Return the properties of the service `name`, which systemd loads if necessary. Raises NoUnit."""
    settings = _load_unit(name)
    if settings["LoadState"] != "loaded":
        raise NoUnit(
            f"systemd has no service {name} to start ({settings['LoadState']}); list the installed ones: "
            "systemctl list-unit-files 'wesher*'"
        )
    return settings


def _load_unit(name: str) -> _Settings:
    from wesher.common.service.dbus import call_systemd  # noqa: PLC0415 - most users of this module don't need jeepney

    try:
        path = call_systemd(
            "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", "LoadUnit", f"{name}.service"
        )
        # An empty interface name asks for the properties of all the unit's D-Bus interfaces.
        properties = call_systemd(path, "org.freedesktop.DBus.Properties", "GetAll", "")
        return {key: value for key, (_signature, value) in properties.items()}
    except OSError as error:
        fix = "use sudo" if has_systemd() and os.geteuid() != 0 else "pass the service's options instead of --unit"
        raise NoUnit(f"cannot query systemd about the service ({error.strerror or error}); {fix}") from None


def read_command(settings: _Settings, edit: Callable[[str], str] = str) -> tuple[list[str], dict[str, str]]:
    """Return wesher's arguments and environment. Raises NoUnit if the service starts another program."""
    variables = dict(assignment.split("=", 1) for assignment in settings["Environment"])
    for path, is_optional in settings["EnvironmentFiles"]:
        variables |= read_variables(edit(_read_environment_file(path, is_optional=is_optional)))
    for program, words, *_ in settings["ExecStart"]:
        if os.path.basename(program).startswith("wesher"):
            return _expand_variables(words[1:], variables), variables
    raise NoUnit(
        f"{settings['Id']} does not start wesher itself, so its options are unknown; pass them to: wesher check"
    )


def _read_environment_file(path: str, *, is_optional: bool) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError as failure:
        if is_optional and failure.errno == errno.ENOENT:
            return ""
        raise NoUnit(
            f"{path} cannot be read: {failure.strerror}; use sudo, or check the unit's EnvironmentFile="
        ) from None


def _expand_variables(words: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Expand variables as systemd does: the word $NAME is split into words, and ${NAME} is replaced in place."""
    found: list[str] = []
    for word in words:
        if re.fullmatch(r"\$\w+", word):
            found += variables.get(word[1:], "").split()
        else:
            found.append(re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word))
    return found


def _find_key_credential(settings: _Settings) -> str | None:
    """Return the path of the credential `cluster-key`, or None if there is no such file."""
    credentials = [path for name, path in settings["LoadCredential"] if name == "cluster-key"]
    paths = (os.path.join(directory, path) for path in credentials for directory in _CREDENTIAL_DIRECTORIES)
    return next(filter(os.path.exists, paths), None)


def has_systemd() -> bool:
    """Return whether this host was booted with systemd (sd_booted(3)). A chroot wasn't, even if it shares /run."""
    with suppress(OSError):  # only root may look
        if not os.path.samefile("/", "/proc/1/root"):
            return False
    return os.path.isdir("/run/systemd/system")


def is_unbooted_image() -> bool:
    """Return whether systemd is installed but not running, as in a chroot or while a container image is built."""
    return not has_systemd() and any(map(os.path.exists, ("/usr/lib/systemd/systemd", "/lib/systemd/systemd")))


def can_run_services() -> bool:
    """Return whether this host was booted with a systemd that supports the units."""
    version = has_systemd() and re.search(r"\d+", run_program("systemctl", "--version").stdout)
    return bool(version and int(version[0]) >= MIN_SYSTEMD_VERSION)


def is_installed(name: str) -> bool:
    """Return whether systemd has the service `name`. Raises NoUnit."""
    return bool(_load_unit(name)["LoadState"] != "not-found")


def find_instance_with_wireguard_go(interface: str) -> Instance | None:
    """Return the installed instance whose wireguard-go service is running on `interface`, if there is one."""
    with suppress(UserError):
        for instance in (Instance(), Instance(interface)) if has_systemd() else ():
            if instance.read_settings().get_text("interface") == interface:
                state = show_unit(instance.get_unit("wireguard-go"), "ActiveState")["ActiveState"]
                return instance if state == "active" else None
    return None


def describe_stopped_service(instance: str) -> str:
    """Return the state of a stopped service and how to start it, for use in an error message.

    `instance` is `lab` for wesher@lab, and "" for wesher. The result is "" if the service is running or not installed,
    or if there is no systemd.
    """
    if not has_systemd():
        return ""
    names = ("Id", "LoadState", "ActiveState", "SubState", "UnitFileState")
    unit, state = Instance(instance).get_unit(), ""
    with suppress(UserError, NoUnit):
        state = describe_service(show_unit(unit, *names, timeout_s=_SHOW_TIMEOUT_S))
        if state and (obstacle := find_read_only_obstacle(read_service(unit))):
            return f"{unit}.service cannot start because {obstacle}"
    return state


def describe_service(service: Mapping[str, str]) -> str:
    """Like `describe_stopped_service`, given the service's properties."""
    if service.get("LoadState") != "loaded" or service["ActiveState"] == "active":
        return ""
    name, state = service["Id"].removesuffix(".service"), service["ActiveState"]
    if service.get("SubState") == "auto-restart":
        state = "restarting"
    is_new = state == "inactive" and service["UnitFileState"] != "enabled"  # starting it would create a new mesh
    if is_new and "@" in name:  # systemd loads any instance, even a misspelled one
        return ""
    text = _STATES.get("new" if is_new else state, _IN_TRANSITION).format(name=name, state=state)
    return f"{name}.service {text}"


def show_unit(unit: str, *names: str, timeout_s: float = PROGRAM_TIMEOUT_S) -> dict[str, str]:
    """Return some of a unit's properties as text, without the cost of importing a D-Bus client. Raises UserError."""
    shown = systemctl("show", f"--property={','.join(names)}", "--", unit, timeout_s=timeout_s)
    return dict.fromkeys(names, "") | dict(line.split("=", 1) for line in shown.splitlines())


def systemctl(*arguments: str, timeout_s: float = PROGRAM_TIMEOUT_S) -> str:
    """Run systemctl(1), and return its output. Raises UserError if it fails."""
    words = " ".join(arguments)
    try:
        done = run_program("systemctl", *arguments, timeout_s=timeout_s)
    except OSError as error:
        raise UserError(f"systemctl {words} failed: {error.strerror}") from None
    if done.returncode != 0:
        raise UserError(f"systemctl {words} failed: {done.stderr.strip()}")
    return done.stdout
