"""The service that `wesher join` configures: either the systemd unit, which it also starts, or a manual setup."""

from __future__ import annotations

import base64
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning, get
from wesher.admin.control.daemon import Daemon
from wesher.admin.joining.settings import strip_join_settings
from wesher.admin.settings.service import START_TIMEOUT_S
from wesher.common.config.changes import BY_VARIABLE, apply_changes, mark, parse_setting
from wesher.common.config.options import DEFAULT_USERS
from wesher.common.findings import CHECK_LEVELS, Finding, Severity
from wesher.common.host.files import prepare_file, read_text
from wesher.common.host.programs import run_program
from wesher.common.host.users import BadUsers, Credentials, act_as, resolve_agent_user
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, SETTINGS_FILE, read_env_file, read_variables
from wesher.common.service.systemd import (
    NoUnit,
    Service,
    can_run_services,
    has_systemd,
    is_installed,
    list_environment_files,
    read_service,
    systemctl,
)
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.file import EMPTY_STATE, StateFile
from wesher.common.state.saved_state import SavedNode, SavedState, StateError

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, slots=True)
class InstalledService:
    """A systemd service of wesher's, with its settings file and its agent's user.

    `unit` holds only the administrator's settings, not those that an earlier `wesher join` wrote to `settings_file`.
    The `pending` ones come from a mesh file through a token. They already count as the administrator's, but are only
    written when the service starts.
    """

    name: str
    unit: Service
    settings_file: str
    user: Credentials
    pending: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, name: str) -> InstalledService:
        """Ask systemd about the service. Raises CommandError."""
        if not has_systemd():
            raise CommandError(f"this host has no systemd to run the service {name}")
        try:
            unit = read_service(name, strip_join_settings, unchecked=OPTIONS_BY_VARIABLE)  # never the last good ones
            user = resolve_agent_user(str(unit.settings["User"]) or DEFAULT_USERS)
        except (NoUnit, BadUsers) as error:
            raise CommandError(str(error)) from None
        last_file = list_environment_files(unit.settings)[-1]
        return cls(name, unit, os.path.realpath(last_file), user)

    def with_pending(self, variables: Mapping[str, str]) -> InstalledService:
        unit = replace(self.unit, variables={**self.unit.variables, **variables})
        return replace(self, unit=unit, pending=variables)

    def read_settings(self) -> str:
        """Return the text of the settings file with the pending settings. Raises UserError if it has a mistake."""
        text = read_env_file(self.settings_file)
        if not self.pending:
            return text
        # A node's address isn't marked, because it would then go back to its default with the next mesh file.
        from_mesh_file = [name for name, value in self.pending.items() if value and name != "WESHER_ADDRESS"]
        return mark(apply_changes(text, self.pending), from_mesh_file)

    def get_option(self, variable: str) -> str:
        """Return what the administrator has set an option to, on the command line or as `variable`, or else ""."""
        return self.unit.options.variables.get(variable, "")

    def find_setting(self, variable: str, settings: str) -> str:
        """Return `variable` from `settings`, the text of an environment file, or else as `get_option` does."""
        return read_variables(settings).get(variable) or self.get_option(variable)

    @property
    def daemon(self) -> Daemon:
        return Daemon(self.unit.options.get_text("runtime-dir"), self.interface)

    @property
    def interface(self) -> str:
        return self.unit.options.get_text("interface")

    @property
    def state_file(self) -> StateFile:
        return StateFile(self.unit.options.state_file)

    def read_status(self) -> NodeStatus | None:
        """Return the daemon's status, or None if it doesn't answer."""
        try:
            return get(self.daemon.socket_path, NodeStatus)
        except (DaemonNotRunning, ControlSocketError):
            return None

    def load_state(self) -> SavedState:
        """Return the saved state, which is empty if there is no file. Raises CommandError."""
        file = self.state_file
        try:
            return file.load() or EMPTY_STATE
        except StateError as error:
            raise CommandError(f"state file {file.path}: {error}; move it away") from None

    def check_start(self, variables: Mapping[str, str], key: bytes) -> list[Finding]:
        """Run `wesher check` with these settings and this cluster key, and return its errors and warnings. Raises
        CommandError if the check itself fails."""
        command = [sys.executable, "-I", "-m", "wesher", "check", "--json", *self._list_check_options()]
        for variable, value in {**self.pending, **variables}.items():
            option = BY_VARIABLE[variable]
            if value and option.metavar:
                command.append(f"--{option.name}={value}")
            elif parse_setting(option, value):
                command.append(f"--{option.name}")
        if not self.get_option("WESHER_CLUSTER_KEY"):
            command.append("--cluster-key-file=/dev/stdin")
        done = run_program(*command, given=base64.b64encode(key).decode("ascii"), variables=self.unit.variables)

        severities = {level: severity for severity, level in CHECK_LEVELS.items()}
        try:
            entries = json.loads(done.stdout)["findings"]
            findings = [Finding(severities[entry["level"]], entry["text"], check=entry["what"]) for entry in entries]
        except (ValueError, KeyError):
            raise CommandError(f"`wesher check` failed: {done.stderr.strip()}; nothing was changed") from None

        # A warning about the cluster key compares it with the state file, but `wesher join` decides which key counts.
        # `wesher join` also has more to say about the firewall.
        return [
            finding
            for finding in findings
            if finding.severity is Severity.PROBLEM
            or (finding.severity is Severity.WARNING and finding.check not in ("cluster key", "firewall"))
        ]

    def _list_check_options(self) -> list[str]:
        return ["--unit", self.name]

    def start(self, settings: str, members: tuple[SavedNode, ...], keys: ClusterKeys | None) -> None:
        """Stop the service, write `settings` and the state file, then enable and start it. The saved cluster keys stay
        if `keys` is None.

        If either file can't be written, neither changes. Ctrl-C is deferred until everything is done. Raises UserError.
        """
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            with prepare_file(self.settings_file, settings) as replace_settings:
                was_running = self._stop()
                try:
                    self._write_state(members, keys)
                    replace_settings()
                except (OSError, StateError):
                    if was_running:
                        systemctl("start", "--no-block", self.name)
                    raise
            self._enable_and_start()
        except OSError as error:
            raise CommandError(
                f"cannot write the settings or the state file: {error.strerror}; fix that and try again"
            ) from None
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)

    def await_start(self) -> None:
        """Wait until the start has succeeded or failed, but at most START_TIMEOUT_S."""
        with suppress(UserError):  # systemd keeps trying, and the caller reports a daemon that doesn't answer
            systemctl("start", self.name, timeout_s=START_TIMEOUT_S)

    def _enable_and_start(self) -> None:
        systemctl("enable", "--quiet", self.name)
        systemctl("start", "--no-block", self.name)

    def _stop(self) -> bool:
        """Stop the service, and return whether it was running. The nodes' addresses stay blocked."""
        before = read_service(self.name).settings
        systemctl("stop", self.name)
        return before["ActiveState"] not in ("inactive", "failed")

    def _write_state(self, members: tuple[SavedNode, ...], keys: ClusterKeys | None) -> None:
        """Put `members` and any `keys` in the state file, creating its directory if need be. The service must be
        stopped, or it would overwrite them."""
        file = self.state_file
        directory = os.path.dirname(file.path)
        if not os.path.isdir(directory):
            os.makedirs(directory, 0o700)
            os.chown(directory, self.user.uid, self.user.gid)

        with act_as(self.user):
            state = replace(file.load() or EMPTY_STATE, nodes=members)
            if keys is not None:
                state = replace(state, cluster_key=keys.primary.key, keys=keys)
            file.save(state)


class ManualService(InstalledService):
    """wesher on a host that can't run its units. It has the same files, but the administrator starts and stops it.

    A shell then reads the settings. That is safe, because no value in a valid token means anything to a shell.
    """

    @classmethod
    def read(cls, name: str) -> ManualService:
        """Read the settings file. Raises CommandError if it names an unsuitable user for the agent."""
        all_variables = read_variables(strip_join_settings(read_text(SETTINGS_FILE)))
        variables = {variable: value for variable, value in all_variables.items() if variable.startswith("WESHER_")}
        try:
            user = resolve_agent_user(variables.get("WESHER_USER") or DEFAULT_USERS)
        except BadUsers as error:
            raise CommandError(str(error)) from None
        unit = Service(words=(), variables=variables, settings={}, helper=None)
        return cls(name, unit, os.path.realpath(SETTINGS_FILE), user)

    def start(self, settings: str, members: tuple[SavedNode, ...], keys: ClusterKeys | None) -> None:
        """Only write the files. Raises UserError."""
        if self.read_status() is not None:
            raise CommandError("wesher is running and would overwrite the state file; stop it and try again")
        os.makedirs(os.path.dirname(self.settings_file), exist_ok=True)
        super().start(settings, members, keys)

    def _list_check_options(self) -> list[str]:
        return []

    def _stop(self) -> bool:
        return False

    def _enable_and_start(self) -> None:
        pass


def find_service(name: str) -> InstalledService:
    """Return systemd's service `name` or, if that is the default one and can't run here, the manual one. Raises
    CommandError."""
    try:
        is_manual = name == "wesher" and not (can_run_services() and is_installed(name))
    except NoUnit as error:
        raise CommandError(str(error)) from None
    if is_manual:
        return ManualService.read(name)
    return InstalledService.read(name)
