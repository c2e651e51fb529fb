"""Ask systemd about wesher's services: which options one would start with, and why one isn't running.

systemd reports a service's properties with all drop-ins and specifiers applied (org.freedesktop.systemd1(5)). It only
reads environment files and expands variables in arguments when the service starts, so we do both ourselves.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, OPTIONS_BY_NAME
from wesher.common.config.settings import Settings
from wesher.common.host.disks import find_read_only_mount
from wesher.common.host.programs import PROGRAM_TIMEOUT_S, run_program
from wesher.common.output.messages import UserError
from wesher.common.service.instance import BadSettingsFile, Instance, read_env_file, read_variables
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
    "inside": "blocking at boot",
    "routes": "forwarding",
    "forward-from": "forwarding",
}
"""The options that other units need too, and what for."""

_Settings = Mapping[str, Any]

_SHOW_TIMEOUT_S: Final = 2.0

_STATES: Final = {
    "not-enabled": "is inactive; to join a mesh, run: sudo wesher join; otherwise: sudo systemctl enable --now {name}",
    "inactive": "is inactive; start it with: sudo systemctl start {name}",
    "failed": "has failed; see sudo journalctl -u {name}, then start it with: sudo systemctl start {name}",
    "restarting": "has failed, and systemd is about to start it again; see why: sudo journalctl -u {name}",
}
_IN_TRANSITION: Final = "is {state}; try again in a few seconds, or see: sudo journalctl -u {name}"


class NoUnit(Exception):
    """The service's options cannot be determined. The message is one line, including the fix."""


class BadEnvironmentFile(NoUnit):
    """One of the service's environment files has a mistake, and no last good one can take its place."""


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
    def is_running(self) -> bool:
        """Whether the agent is running, or systemd is trying to start it."""
        return self.settings["ActiveState"] not in ("inactive", "failed")

    @property
    def arguments(self) -> dict[str, str]:
        """The variables that the arguments of the agent and the helper stand for."""
        return _convert_arguments([*self.words, *self.helper_words])

    @property
    def options(self) -> Settings:
        return Settings({**self.variables, **self.arguments})


def _keep_text(text: str) -> str:
    return text


def read_service(name: str, edit: Callable[[str], str] = _keep_text, *, unchecked: Collection[str] = ()) -> Service:
    """Return the service `name`, with or without `.service`, combined with its helper's service if it has one.

    Each environment file's text is passed through `edit` before it is parsed. The `unchecked` variables may have
    invalid values there. Raises NoUnit if the options can't be determined, or UserError for a reserved name.
    """
    name = name.removesuffix(".service")
    if re.fullmatch(r"wesher@priv(-.*)?", name):  # a mesh named priv or priv-NAME
        raise UserError(f"{name} would share its user and directories with a helper; choose another name for the mesh")

    properties = read_properties(name)
    words, variables = read_command(properties, edit, unchecked=unchecked)  # its command line and its environment

    helper_properties = None
    helper_words: list[str] = []
    helper_socket = _find_helper_socket(words, variables)
    if helper_socket:
        helper_properties = read_properties(_name_helper_service(name))
        helper_words, helper_variables = read_command(helper_properties, edit, unchecked=unchecked)
        # The helper listens where the agent connects. If both services set a variable, the agent's value wins.
        variables = {**helper_variables, "WESHER_LISTEN": helper_socket, **variables}

    # The units' User= is the default for --user, and the agent's LoadCredential= is the default for the cluster key.
    users = _describe_users(properties, helper_properties)
    if users:
        variables.setdefault("WESHER_USER", users)
    key_credential = find_key_credential(properties)
    if key_credential is not None and not _has_cluster_key(words, variables):
        variables.setdefault("WESHER_CLUSTER_KEY_FILE", key_credential)

    return Service(
        words=[word for word in words if word != "agent"],  # without the subcommand
        variables={variable: value for variable, value in variables.items() if variable.startswith("WESHER_")},
        settings=properties,
        helper=helper_properties,
        helper_words=helper_words,
    )


def _find_helper_socket(words: Sequence[str], variables: Mapping[str, str]) -> str | None:
    argument, _ = extract_option("--helper-socket", words)
    return argument or variables.get("WESHER_HELPER_SOCKET")


def _name_helper_service(agent_service: str) -> str:
    """Return wesher-privhelper for wesher, and wesher-privhelper@lab for wesher@lab."""
    base, at, instance = agent_service.partition("@")
    return f"{base}-privhelper{at}{instance}"


def _describe_users(agent: _Settings, helper: _Settings | None) -> str:
    """Return the User= of the services as a value of --user, or "" if one has none, and so starts as root."""
    agent_user: str = agent["User"]
    if helper is None:
        return agent_user
    if agent_user and helper["User"]:
        return f"{agent_user}:{helper['User']}"
    return ""


def _has_cluster_key(words: Sequence[str], variables: Mapping[str, str]) -> bool:
    return "WESHER_CLUSTER_KEY" in variables or any(word.startswith("--cluster-key") for word in words)


def describe_misplaced_settings(service: Service) -> list[str]:
    """Return a warning for each option that must be in the settings file, but is set in a unit or a drop-in instead.

    The units that block addresses at boot and set up forwarding only read the settings file, so they would miss such an
    option. Raises NoUnit as `read_command` does.
    """
    try:
        instance = Instance.of_unit(service.settings["Id"])
    except UserError:  # the administrator's own unit, which pulls in no others
        return []
    in_file = instance.read_settings()

    units = [service.settings]
    if service.helper:
        units.append(service.helper)

    warnings = {}  # by option, so that one which both units set is reported once
    for unit in units:
        words, variables = read_command(unit)
        in_unit = Settings(variables | _convert_arguments(words))
        for name, purpose in _FILE_ONLY_OPTIONS.items():
            text = in_unit.get_explicit(name)
            if text and text != in_file.get_text(name):
                warnings[name] = (
                    f"{name} is set in {unit['Id']} or a drop-in, which is ignored for {purpose}; remove it there, "
                    f"and put {OPTIONS_BY_NAME[name].env_var}={text} in {instance.settings_file}"
                )
    return list(warnings.values())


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
    """Return the WESHER_ variables that these command-line arguments stand for."""
    variables = {}
    for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS):
        flag = f"--{option.name}"
        if option.metavar:
            value, _ = extract_option(flag, words)
            if value:
                variables[option.env_var] = value
        elif flag in words:  # a switch
            variables[option.env_var] = "1"
    return variables


def extract_option(option: str, words: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the value of `option`, or None if it is absent, and the remaining words."""
    for i, word in enumerate(words):
        if word == option and i + 1 < len(words):
            return words[i + 1], [*words[:i], *words[i + 2 :]]
        if word.startswith(f"{option}="):
            _, _, value = word.partition("=")
            return value, [*words[:i], *words[i + 1 :]]
    return None, list(words)


def read_properties(name: str) -> _Settings:
    """Return the properties of the service `name`, which systemd loads if necessary. Raises NoUnit if it can't be
    loaded, or systemd can't be queried."""
    settings = _load_unit(name)
    if settings["LoadState"] != "loaded":
        raise NoUnit(
            f"systemd has no service {name} to start ({settings['LoadState']}); list the installed ones: "
            "systemctl list-unit-files 'wesher*'"
        )
    return settings


def _load_unit(name: str) -> _Settings:
    """Return the properties of the service `name`, even if it doesn't exist. Raises NoUnit if the query fails."""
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


def read_command(
    settings: _Settings, edit: Callable[[str], str] = str, *, unchecked: Collection[str] = ()
) -> tuple[list[str], dict[str, str]]:
    """Return wesher's arguments and environment. Raises NoUnit if the service starts another program, or if one of
    its environment files is unusable."""
    variables = dict(assignment.split("=", 1) for assignment in settings["Environment"])
    for path, is_optional in settings["EnvironmentFiles"]:
        variables |= read_variables(edit(_read_environment_file(path, unchecked, is_optional=is_optional)))
    for program, words, *_ in settings["ExecStart"]:
        if os.path.basename(program).startswith("wesher"):
            return _expand_variables(words[1:], variables), variables
    raise NoUnit(
        f"{settings['Id']} does not start wesher itself, so its options are unknown; pass them to: wesher check"
    )


def _read_environment_file(path: str, unchecked: Collection[str], *, is_optional: bool) -> str:
    """Return the text that systemd would find at the unit's next start, or "" if the file is optional and missing.
    Raises BadEnvironmentFile, or NoUnit if this user can't read it."""
    if not is_optional and not os.path.lexists(path):
        raise NoUnit(f"{path} cannot be read: No such file or directory; check the unit's EnvironmentFile=")
    instance = _find_instance_that_loads(path)
    try:
        if instance is None:
            return read_env_file(path, unchecked=unchecked)
        return instance.read_text(unchecked=unchecked)
    except BadSettingsFile as error:
        raise BadEnvironmentFile(str(error)) from None
    except UserError as error:
        raise NoUnit(str(error)) from None


def list_environment_files(settings: _Settings) -> list[str]:
    """Return the files from which a unit gets its variables, with the settings file in place of its copy in /run."""
    paths = []
    for path, _is_optional in settings["EnvironmentFiles"]:
        instance = _find_instance_that_loads(path)
        paths.append(path if instance is None else instance.settings_file)
    return paths


def _find_instance_that_loads(path: str) -> Instance | None:
    """Return the instance whose `loaded_file` is `path`, if there is one."""
    match = re.fullmatch(r"/run/wesher(?:-([^/]+))?\.settings", os.fspath(path))
    return None if match is None else Instance(match[1] or "")


def _expand_variables(words: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Expand variables as systemd does: the word $NAME is split into words, and ${NAME} is replaced in place."""
    expanded_words: list[str] = []
    for word in words:
        if re.fullmatch(r"\$\w+", word):
            expanded_words += variables.get(word[1:], "").split()
        else:
            expanded_words.append(re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word))
    return expanded_words


def find_key_credential(settings: _Settings) -> str | None:
    """Return the path of the credential `cluster-key`, or None if there is no such file."""
    sources = [source for name, source in settings["LoadCredential"] if name == "cluster-key"]
    for source in sources:
        for directory in _CREDENTIAL_DIRECTORIES:
            path = os.path.join(directory, source)  # an absolute source stays as it is
            if os.path.exists(path):
                return path
    return None


def has_key_credential(service: Service) -> bool:
    """Return whether a drop-in may give the agent a cluster key that `read_service` can't see, such as an encrypted
    one."""
    for name in ("LoadCredentialEncrypted", "SetCredentialEncrypted", "ImportCredential"):
        if service.settings.get(name):  # older versions of systemd lack these
            return True
    literal_credentials = service.settings.get("SetCredential", ())
    return any(name == "cluster-key" and bytes(value) != b"none" for name, value in literal_credentials)


def has_systemd() -> bool:
    """Return whether this host was booted with systemd (sd_booted(3)). A chroot wasn't, even if it shares /run."""
    with suppress(OSError):  # only root may look
        if not os.path.samefile("/", "/proc/1/root"):
            return False
    return os.path.isdir("/run/systemd/system")


def is_unbooted_image() -> bool:
    """Return whether systemd is installed but not running, as in a chroot or while a container image is built."""
    if has_systemd():
        return False
    return os.path.exists("/usr/lib/systemd/systemd") or os.path.exists("/lib/systemd/systemd")


def can_run_services() -> bool:
    """Return whether this host was booted with a systemd that supports the units."""
    if not has_systemd():
        return False
    version = re.search(r"\d+", run_program("systemctl", "--version").stdout)
    return version is not None and int(version[0]) >= MIN_SYSTEMD_VERSION


def is_installed(name: str) -> bool:
    """Return whether systemd has the service `name`. Raises NoUnit if systemd can't be queried."""
    return bool(_load_unit(name)["LoadState"] != "not-found")


def find_instance_with_wireguard_go(interface: str) -> Instance | None:
    """Return the installed instance whose wireguard-go service is running on `interface`, if there is one."""
    if not has_systemd():
        return None
    with suppress(UserError):
        for instance in (Instance(), Instance(interface)):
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

    unit = Instance(instance).get_unit()
    property_names = ("Id", "LoadState", "ActiveState", "SubState", "UnitFileState")
    try:
        description = describe_service(show_unit(unit, *property_names, timeout_s=_SHOW_TIMEOUT_S))
    except UserError:
        return ""
    if not description:
        return ""

    try:
        obstacle = find_read_only_obstacle(read_service(unit))
    except BadEnvironmentFile as mistake:
        return f"{unit}.service cannot start because of {mistake}"
    except (UserError, NoUnit):
        return description
    return f"{unit}.service cannot start because {obstacle}" if obstacle else description


def describe_service(service: Mapping[str, str]) -> str:
    """Return the state of a stopped service and how to start it, given its properties. The result is "" if the service
    is running or not installed."""
    if service.get("LoadState") != "loaded" or service["ActiveState"] == "active":
        return ""

    name = service["Id"].removesuffix(".service")
    state = service["ActiveState"]
    if service.get("SubState") == "auto-restart":
        state = "restarting"
    elif state == "inactive" and service["UnitFileState"] != "enabled":
        # systemd reports any wesher@NAME as loaded, even if NAME is misspelled. So an instance that is neither running
        # nor enabled counts as not installed.
        if "@" in name:
            return ""
        state = "not-enabled"  # its advice mentions `wesher join`, because simply starting it would create a new mesh

    text = _STATES.get(state, _IN_TRANSITION).format(name=name, state=state)
    return f"{name}.service {text}"


def show_unit(unit: str, *names: str, timeout_s: float = PROGRAM_TIMEOUT_S) -> dict[str, str]:
    """Return some of a unit's properties as text, without the cost of importing a D-Bus client. A property that systemd
    leaves out is "". Raises UserError if systemctl fails."""
    output = systemctl("show", "--property=" + ",".join(names), "--", unit, timeout_s=timeout_s)
    properties = dict(line.split("=", 1) for line in output.splitlines())
    return dict.fromkeys(names, "") | properties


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
