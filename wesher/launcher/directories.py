"""The directories and files that root gives to the agent's user before the agent starts.

An ordinary user who starts wesher must own them already. Otherwise an error names the command that changes it.

Open the hosts file for the helper, which cannot open any file itself, and clean it after the helper has gone.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import Final

from privhelper.hosts import BANNER, MAX_FILE, HostsFile
from privhelper.policy import Pinned
from wesher import messages
from wesher.host.users import DAC_OVERRIDE, Credentials, act_as, has_capability
from wesher.launcher.spawn import LaunchError
from wesher.messages import explain_open_error

_LEGACY_FILE_NAME: Final = "state.json"  # wesher 0.2.6's; wesher/agent/state.py reads it in the same case


def check_installation_readable(executable: str, users: Sequence[Credentials]) -> None:
    """Raise LaunchError if one of `users` cannot run `executable`, or load the modules that this process has loaded.
    The reason may be a private directory above, such as /root, or an installation under umask 077."""
    needed: dict[str, int] = {}
    for path in (executable, os.path.realpath(executable)):
        needed.update(dict.fromkeys(list_path_prefixes(path), stat.S_IXOTH))
    for path in _loaded_modules():
        directory = os.path.dirname(path)
        for part in list_path_prefixes(directory):
            needed.setdefault(part, stat.S_IXOTH)
        needed[directory], needed[path] = stat.S_IROTH | stat.S_IXOTH, stat.S_IROTH  # Python lists a module's directory
    if sys.prefix != sys.base_prefix:
        needed[f"{sys.prefix}/pyvenv.cfg"] = stat.S_IROTH
    for part, bits in needed.items():
        info = os.stat(part)
        if not all(has_permission(info, user, bits) for user in users):
            uids = " and ".join(dict.fromkeys(str(user.uid) for user in users))
            raise LaunchError(f"uid {uids} cannot run wesher: no permission for {part}; {_suggest_fix(part)}")


def _loaded_modules() -> Iterator[str]:
    """Yield the files of all loaded modules except the script. The other processes load nearly the same ones."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if name != "__main__" and file is not None and os.path.exists(file):
            yield os.path.abspath(file)


def _suggest_fix(closed: str) -> str:
    """Return how to make `closed` readable. If it is part of an installation, open the whole installation."""
    roots = [sys.prefix] if sys.prefix != sys.base_prefix else []
    roots += [path for path in sys.path if os.path.basename(path) in ("site-packages", "dist-packages")]
    root = next((root for root in roots if f"{closed}/".startswith(f"{root}/")), None)
    if root is None:
        return "install wesher where every user can read and execute it"
    return f"run: chmod -R a+rX {root}"


def list_path_prefixes(path: str) -> list[str]:
    """Return all directories above `path`, and `path` itself. It must be absolute."""
    parts = path.split("/")
    return ["/".join(parts[: i + 1]) or "/" for i in range(len(parts))]


def has_permission(info: os.stat_result, user: Credentials, bits: int) -> bool:
    """Return whether the file's mode gives `user` the permissions `bits`, written as S_IROTH, S_IWOTH and S_IXOTH.
    `user` has no supplementary groups."""
    owner, group = info.st_uid == user.uid, info.st_gid == user.gid
    return info.st_mode >> (6 if owner else 3 if group else 0) & bits == bits


def hand_over_state(directory: str, file: str, agent: Credentials, *, dry_run: bool = False) -> bool:
    """Make the state directory if necessary, and give it and the state file to the agent. If there is no state file,
    give the agent the file of wesher 0.2.6 instead. Return whether the directory exists. Raises LaunchError. With
    `dry_run`, raise the same errors, but change nothing.

    A file of root's is given away only while root owns the directory too. Otherwise an attacker who controls the agent
    could have made a hard link there to any file of root's.
    """
    with nullcontext() if dry_run else _act_as_directory_owner(directory, agent):
        fd = _open_directory(directory, agent, 0o700, _is_state_file_name, dry_run=dry_run)
        if fd is None:
            return False
        for path in (file, f"{directory}/{_LEGACY_FILE_NAME}"):
            if (file_fd := _open_state_file(fd, path, agent)) is not None:
                _set_owner_and_mode(file_fd, path, agent, 0o600, dry_run=dry_run)
                break
        _set_owner_and_mode(fd, directory, agent, 0o700, dry_run=dry_run)
    return True


@contextmanager
def _act_as_directory_owner(directory: str, agent: Credentials) -> Iterator[None]:
    """Within this context, be the agent if it owns the directory and this process lacks CAP_DAC_OVERRIDE. A systemd
    unit need not give root this capability, without which root cannot enter the agent's directory."""
    try:
        is_the_agents = os.lstat(directory).st_uid == agent.uid
    except OSError:
        is_the_agents = False
    if not is_the_agents or has_capability(DAC_OVERRIDE):
        yield
        return
    with act_as(agent):
        yield


def _open_state_file(directory_fd: int, path: str, agent: Credentials) -> int | None:
    """Return a descriptor of the file; None if there is none. Raises LaunchError if the agent must not get it."""
    try:
        fd = os.open(os.path.basename(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory_fd)
    except FileNotFoundError:
        return None
    except OSError as error:
        reason = explain_open_error(error, path)
        raise LaunchError(f"state file {path} cannot be opened: {reason}; move it away") from None
    info, may_be_roots = os.fstat(fd), os.fstat(directory_fd).st_uid == 0
    if not stat.S_ISREG(info.st_mode) or info.st_nlink != 1:
        raise LaunchError(f"state file {path} is not a regular file, or has hard links; replace it by a copy")
    if info.st_uid != agent.uid and not (may_be_roots and info.st_uid == 0):
        raise LaunchError(
            f"state file {path} belongs to uid {info.st_uid}; move it away, or run: chown {agent.uid} {path}"
        )
    return fd


def hand_over_runtime(path: str, agent: Credentials, *, dry_run: bool = False) -> bool:
    """Make the runtime directory if necessary, and give it to the agent, as `hand_over_state` does."""
    fd = _open_directory(path, agent, 0o755, _is_socket_name, dry_run=dry_run)
    if fd is not None:
        _set_owner_and_mode(fd, path, agent, 0o755, dry_run=dry_run)
    return fd is not None


def hand_over_keys(path: str, helper: Credentials, *, dry_run: bool = False) -> bool:
    """Make the directory of the node key if necessary, and give it to the helper, as `hand_over_state` does."""
    with nullcontext() if dry_run else _act_as_directory_owner(path, helper):
        fd = _open_directory(path, helper, 0o700, _is_key_file_name, dry_run=dry_run)
        if fd is not None:
            _set_owner_and_mode(fd, path, helper, 0o700, dry_run=dry_run)
    return fd is not None


def _open_directory(
    path: str, agent: Credentials, mode: int, is_ours: Callable[[str], bool], *, dry_run: bool
) -> int | None:
    """Make `path` if necessary, and return its descriptor. Raises LaunchError, also if the agent must not get it. With
    `dry_run`, make nothing, and return None if `path` could be made."""
    try:
        if dry_run and not os.path.lexists(path):
            _check_creatable(path)
            return None
        if not dry_run:
            os.makedirs(os.path.dirname(path) or "/", mode=0o755, exist_ok=True)
            with suppress(FileExistsError):
                os.mkdir(path, mode)
    except OSError as error:
        raise LaunchError(
            f"directory {path} cannot be made: {error.strerror}; run as root: install -d -o {agent.uid} -m {mode:o} "
            f"{path}"
        ) from None
    return _open_existing_directory(path, agent, is_ours)


def _check_creatable(path: str) -> None:
    """Raise OSError if `path` cannot be made."""
    above = next(part for part in reversed(list_path_prefixes(os.path.dirname(path))) if os.path.lexists(part))
    if not os.path.isdir(above):
        raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
    if os.statvfs(above).f_flag & os.ST_RDONLY:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))
    if not os.access(above, os.W_OK | os.X_OK):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))


def _open_existing_directory(path: str, agent: Credentials, is_ours: Callable[[str], bool]) -> int:
    """Return a descriptor of `path`. Raises LaunchError if the agent must not get the directory. If root owns it,
    `is_ours` must be true for each name in it. Otherwise `--state-dir /etc` would give away the system."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError as error:
        reason = explain_open_error(error, path)
        raise LaunchError(f"directory {path} cannot be used: {reason}; correct that, or give another") from None
    owner = os.fstat(fd).st_uid
    if owner not in (0, agent.uid) or (owner == 0 and not all(map(is_ours, os.listdir(fd)))):
        raise LaunchError(
            f"directory {path} belongs to uid {owner}, and may have files of other programs; give another, or run: "
            f"chown {agent.uid} {path}"
        )
    return fd


def _set_owner_and_mode(fd: int, path: str, agent: Credentials, mode: int, *, dry_run: bool) -> None:
    """Set the mode and the owner, but only if they are wrong, because the disk may be read-only. Close `fd`. The mode
    is set first, because root needs CAP_FOWNER to set it after the owner has changed. Raises LaunchError. With
    `dry_run`, only raise the error of a read-only disk."""
    info = os.fstat(fd)
    has_mode, has_owner = stat.S_IMODE(info.st_mode) == mode, (info.st_uid, info.st_gid) == (agent.uid, agent.gid)
    try:
        if dry_run and not (has_mode and has_owner) and os.fstatvfs(fd).f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        if not dry_run and not has_mode:
            os.fchmod(fd, mode)
        if not dry_run and not has_owner:
            os.fchown(fd, agent.uid, agent.gid)
    except OSError as error:
        raise LaunchError(
            f"{path} cannot be given to uid {agent.uid}: {error.strerror}; run: chown {agent.uid}:{agent.gid} {path}; "
            f"chmod {mode:o} {path}"
        ) from None
    finally:
        os.close(fd)


def _is_state_file_name(name: str) -> bool:
    return name.endswith(".json") or ".json." in name


def _is_key_file_name(name: str) -> bool:
    return name.endswith((".key", ".key.new", ".revoked", ".blocked"))


def _is_socket_name(name: str) -> bool:
    return name.endswith(".sock")


class HostsFileUnavailable(Exception):
    """The reason why there is no hosts file to manage, and the remedy, in one line."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}, so no names of members are written; correct this, or give --hosts-file or --no-etc-hosts"
        )


def open_hosts_file(path: str) -> int:
    """Return a descriptor of the hosts file, for reading and writing. Raises HostsFileUnavailable."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        reason = messages.explain_open_error(error, path)
        raise HostsFileUnavailable(f"{path} cannot be opened ({reason})") from None
    info = os.fstat(fd)
    if not stat.S_ISREG(info.st_mode) or info.st_uid not in (0, os.geteuid()):
        os.close(fd)
        raise HostsFileUnavailable(f"{path} is not a regular file that belongs to root")
    return fd


def open_hosts_file_or_warn(pinned: Pinned) -> int | None:
    """Return a descriptor of the hosts file, None with `--no-etc-hosts`. If it cannot be used, warn and return None."""
    if not pinned.etc_hosts:
        return None
    try:
        return open_hosts_file(pinned.hosts_file)
    except HostsFileUnavailable as error:
        messages.warn(str(error))
        return None


def remove_names(path: str, pinned: Pinned) -> None:
    """Remove the lines of `pinned.interface` from the hosts file at `path`, if it has any. Raises OSError.

    Unlike `open_hosts_file`, this accepts a symbolic link and any owner, as systemd does when it opens the file.
    """
    if not os.path.isfile(path):
        return
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        if not re.search(re.escape(BANNER + pinned.interface.encode("ascii")) + rb"(?!\S)", file.read(MAX_FILE) or b""):
            return
    with open(path, "r+b") as file:
        HostsFile(file.fileno(), replace(pinned, hosts_file=path), alone=False).clear()
