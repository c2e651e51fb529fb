"""The settings file, from which root's commands learn about a helper without asking the agent.

An attacker may control the agent, so a command that passes a setting on, or builds a firewall rule from it, reads it
here instead.

Just before it becomes the helper, the launcher writes its settings to a directory that only root and the helper's user
can write. The helper then holds a write lock on the file for as long as it lives. Only a process that can write the
file can take such a lock, and the kernel tells a reader who has it. That exposes a file that has outlived its helper,
and nobody has to search /proc, where every user chooses what their processes look like.

That file never changes. If root gives the helper new rules, it puts them in a second file, which readers lay over the
first. So no reader sees half of a change, and a crash can't damage what the cleanup after it depends on.

Network namespaces may share /run and have interfaces of the same name, so the file's name includes the namespace.
"""

from __future__ import annotations

import json
import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from glob import glob
from typing import Annotated, Any, Final

from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.config.settings import Settings
from wesher.common.host.files import find_lock_holder, umask, write_file
from wesher.common.host.release import is_in_container
from wesher.common.output import messages
from wesher.common.output.messages import CommandError
from wesher.common.parsing.bounded_json import parse_json, to_json

SETTINGS_DIRECTORY: Final = "/run/wesher-priv/settings"

FIRST_SETTINGS_FD: Final = 48
"""The lock takes a file descriptor that is open for writing. It gets at least this number, and the warden's sandbox
only lets it write to lower ones."""

RELOAD_ID: Final = "reload-id"
"""The setting of a helper that takes new rules while it runs. It is random, and tells that helper from earlier ones."""

RELOADABLE: Final = ("allow", "guests", "aliases")
"""The options that such a helper can take."""

_MAX_FILE_BYTES: Final = 1 << 20

_SERVICE: Final = r"wesher[\w@-]*"
_KEY: Final = r"[A-Za-z0-9+/]{43}="
_FORMS: Final = {
    "service": _SERVICE,
    "public-key": _KEY,
    "gossip-key": _KEY,
    "address": r"[0-9a-f.:]+",
    "address-range": r"[0-9a-f.:]+/[0-9]+",
    "interface": r"[^/]+",
}
"""The form of the settings that end up unquoted in commands for the user to paste, or in the names of files."""


def _require_printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("unprintable text")
    return text


_Text = Annotated[str, _require_printable]


@dataclass(frozen=True, slots=True)
class _Content:
    settings: tuple[tuple[_Text, _Text], ...] = ()
    hosts_files: tuple[_Text, ...] = ()

    def __post_init__(self) -> None:
        for name, value in self.settings:
            if name in _FORMS and value and not re.fullmatch(_FORMS[name], value, re.ASCII):
                raise ValueError(f"invalid {name}")


@dataclass(frozen=True, slots=True)
class Reloaded:
    """The settings that root has replaced in the helper with this `reload_id`."""

    reload_id: _Text
    digest: _Text
    allow: _Text
    guests: _Text
    aliases: _Text = ""


@dataclass(frozen=True, slots=True)
class RunningHelper:
    """A helper that holds the lock on its settings file. `settings` are by option name. `pid` is 0 if the helper is in
    another PID namespace, such as a container's."""

    pid: int
    settings: Mapping[str, str]


def find_helper(interface: str) -> RunningHelper | None:
    """Return the helper of `interface`, or None if none is running or its settings file can't be trusted."""
    content, pid = _read_with_pid(_locate(interface))
    return None if pid is None else RunningHelper(pid, dict(content.settings))


def find_helper_service(interface: str) -> str:
    """Return the systemd service that runs the helper of `interface`, such as wesher-privhelper@lab, or ""."""
    helper = find_helper(interface)
    return "" if helper is None else helper.settings.get("service", "")


def find_helper_of_service(service: str) -> RunningHelper | None:
    """Return the helper that a systemd service such as wesher-privhelper@lab runs, whatever its interface is."""
    for settings, pid in _read_files_of(service):
        if pid is not None:
            return RunningHelper(pid, settings)
    return None


def list_former_interfaces(service: str) -> list[str]:
    """Return the interfaces whose last helper was run by this service, and has exited."""
    return [settings.get("interface", "") for settings, pid in _read_files_of(service) if pid is None]


def _read_files_of(service: str) -> Iterator[tuple[dict[str, str], int | None]]:
    """Yield the settings in each file that a helper of `service` has written, and its pid, or None if it has exited."""
    _, at, instance = service.partition("@")
    for path in glob(f"{SETTINGS_DIRECTORY}{at}{instance}/{_get_namespace_prefix()}*.json"):
        content, pid = _read_with_pid(path)
        if ("service", service) in content.settings:
            yield dict(content.settings), pid


def list_hosts_files(interface: str) -> Sequence[str]:
    """Return the hosts files that helpers of `interface` have managed since boot, even if none is running now."""
    content, _ = _read_with_pid(_locate(interface))
    return content.hosts_files


def publish_settings(interface: str, settings: Mapping[str, str], hosts_file: str | None) -> None:
    """Record this process as the helper of `interface`. A failure is only a warning, because the mesh works anyway.

    The settings go into a file that stays open and locked, even across exec, to show that the helper is alive. Call
    this after `install_fds`, which would otherwise close the file and so release the lock.
    """
    path = _locate(interface)
    directory = os.path.dirname(path)

    service = find_own_service()
    hosts_files = set(list_hosts_files(interface))  # those of earlier helpers since boot stay on record
    if hosts_file:
        hosts_files.add(hosts_file)
    content = {"settings": [*settings.items(), ("service", service)], "hosts_files": sorted(hosts_files)}

    try:
        with umask(0o022):
            os.makedirs(directory, exist_ok=True)
        _remove_files_of_former_namespaces(directory)
        write_file(
            path, json.dumps(content).encode("ascii"), mode=0o644, durable=False, locked_from_fd=FIRST_SETTINGS_FD
        )
    except OSError as error:
        messages.warn(
            f"cannot write to {directory}: {error.strerror}; commands such as `wesher invite` will take "
            "the helper's settings from their own environment"
        )


def publish_reloaded(interface: str, reloaded: Reloaded) -> None:
    """Record which rules the helper of `interface` has now. Raises OSError."""
    content = json.dumps(to_json(reloaded)).encode("ascii")
    write_file(_locate_reloaded(_locate(interface)), content, mode=0o644, durable=False)


def parse_service(cgroup: str) -> str:
    """Return the wesher service that the text of /proc/self/cgroup names, or ""."""
    match = re.search(rf"/({_SERVICE})\.service$", cgroup, re.MULTILINE | re.ASCII)
    return "" if match is None else match[1]


def find_own_service() -> str:
    """Return the wesher service that this process belongs to, or ""."""
    with suppress(OSError), open("/proc/self/cgroup", encoding="utf-8", errors="replace") as file:
        return parse_service(file.read())
    return ""


def locate_directory(interface: str) -> str:
    """Return the directory for the settings file of `interface`. The helper of wesher@NAME has one of its own, which no
    other helper can write."""
    instance_directory = f"{SETTINGS_DIRECTORY}@{interface}"
    return instance_directory if os.path.isdir(instance_directory) else SETTINGS_DIRECTORY


def _locate(interface: str) -> str:
    return f"{locate_directory(interface)}/{_get_namespace_prefix()}{interface}.json"


def _locate_reloaded(settings_path: str) -> str:
    return f"{settings_path}.reloaded"


def _get_namespace_prefix() -> str:
    try:
        inode = os.stat("/proc/self/ns/net").st_ino
    except FileNotFoundError:  # an image's chroot may have no /proc, and then no helper can run in it
        inode = 0
    return f"net{inode}-"


def _remove_files_of_former_namespaces(directory: str) -> None:
    """Remove other namespaces' unlocked files. A restarted container gets a new namespace, but keeps its volume."""
    for name in os.listdir(directory):
        if not name.endswith(".json") or name.startswith(_get_namespace_prefix()):
            continue
        path = f"{directory}/{name}"
        _, pid = _read_with_pid(path)
        if pid is None:
            with suppress(FileNotFoundError):
                os.unlink(path)


def _read_with_pid(path: str) -> tuple[_Content, int | None]:
    """Return the content and its helper's pid, which is None once the helper has exited. A file that is missing or
    malformed, or that someone else could have written, counts as empty and stale."""
    try:
        with open(_open_trusted(path), "rb") as file:
            content = _add_reloaded(parse_json(file.read(_MAX_FILE_BYTES), _Content), path)
            return content, find_lock_holder(file.fileno())
    except (OSError, ValueError):
        return _Content(), None


def _add_reloaded(content: _Content, path: str) -> _Content:
    """Return the `content` of a settings file with the rules that its helper has been given since, if any. Raises
    OSError or ValueError if those can't be read."""
    settings = dict(content.settings)
    if RELOAD_ID not in settings:
        return content
    try:
        with open(_open_trusted(_locate_reloaded(path)), "rb") as file:
            reloaded = parse_json(file.read(_MAX_FILE_BYTES), Reloaded)
    except FileNotFoundError:
        return content
    if reloaded.reload_id != settings[RELOAD_ID]:
        return content

    settings |= {name: getattr(reloaded, name) for name in ("digest", *RELOADABLE)}
    return replace(content, settings=tuple(settings.items()))


def _open_trusted(path: str) -> int:
    """Return a file descriptor for reading the file. Raises OSError if it can't be opened, or if an untrusted user
    could have put it there.

    Other users must not be able to write to the file's directory. Who may own that directory depends on its parent:
    - Normally only root can create /run/wesher-priv, so root chose who owns it and the directories in it. Any owner is
      trusted.
    - In a container, the parent may be a volume that everyone can write to. The owner must then be root or this
      process's user. A volume that is mounted read-only, as in the agent's container, counts as the normal case.
    """
    directory, name = os.path.split(path)
    is_parent_shared = _is_shared_volume(os.path.dirname(directory))

    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        info = os.fstat(directory_fd)
        if _can_others_write(info):
            raise PermissionError(directory)
        if is_parent_shared and info.st_uid not in (0, os.geteuid()):  # anybody could have created it
            raise PermissionError(directory)
        return os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory_fd)
    finally:
        os.close(directory_fd)


def _is_shared_volume(path: str) -> bool:
    """Return whether other users can create entries in the directory. A container's read-only mount doesn't count."""
    if not _can_others_write(os.stat(path)):
        return False
    if is_in_container():
        is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        return not is_read_only
    return True


def _can_others_write(info: os.stat_result) -> bool:
    return bool(info.st_mode & (stat.S_IWGRP | stat.S_IWOTH))


class ConfiguredSettings:
    """The settings of the daemon on `interface`. If no helper has published any, for example because this container
    lacks its volume, they come from the environment."""

    def __init__(self, interface: str) -> None:
        helper = find_helper(interface)
        self._is_running = helper is not None
        if helper is not None:
            self._settings = helper.settings
        else:
            content, _ = _read_with_pid(_locate(interface))  # what the last helper has left behind, if anything
            self._settings = dict(content.settings)

    def find(self, name: str) -> str | None:
        """Return a setting as text, or None unless a running helper has published it."""
        return self.recall(name) if self._is_running else None

    def recall(self, name: str) -> str | None:
        """Like `find`, even if the helper has exited. A compromised agent can make its helper exit and go on answering,
        and that must not make commands fall back to the defaults."""
        return self._settings.get(name)

    def recall_all(self) -> Settings:
        """Return the options as `get_text` finds them."""
        published = {name: text for name, text in self._settings.items() if name in OPTIONS_BY_NAME}
        return Settings(os.environ).with_values(published)

    def get_text(self, name: str) -> str:
        """Return an option as text: the last helper's value, or else the environment's, or else the default."""
        published = self.recall(name)
        if published is not None:
            return published
        return Settings(os.environ).get_text(name)

    def get(self, name: str, reported: object) -> Any:
        """Return the parsed option. Raises CommandError if it differs from the value that the agent has `reported`."""
        option = OPTIONS_BY_NAME[name]
        text = self.get_text(name)
        value = option.parse(text) if text else ""
        if value != reported:
            raise CommandError(
                f"the daemon's --{name} differs from the value that this command found ({value or 'none'}); use sudo, "
                f"or set {option.env_var} to the daemon's value"
            )
        return value
