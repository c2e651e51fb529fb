"""The files and directories that the launcher prepares for processes that couldn't do so themselves.

Root hands the state and runtime directories to the agent's user and the key directory to the helper's, and opens the
hosts file for the helper. An ordinary user who starts wesher must own the directories already; otherwise the error has
the command that fixes it.

With `dry_run`, for `wesher check`, a `hand_over_` function raises the same errors but changes nothing.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Final

from privhelper.hosts import MAX_FILE
from wesher.common.host.users import DAC_OVERRIDE, Credentials, act_as, has_capability
from wesher.common.output import messages
from wesher.common.output.messages import explain_open_error
from wesher.launcher.names.hosts_cleanup import RetiredLines
from wesher.launcher.spawn import LaunchError
from wesher.warden.options import Pinned

_LEGACY_FILE_NAME: Final = "state.json"  # the Go wesher 0.2.6's, which wesher/agent/state.py falls back to


def check_installation_readable(executable: str, users: Sequence[Credentials]) -> None:
    """Raise LaunchError if one of `users` can't run `executable` or load the modules that this process has loaded. The
    usual causes are a private parent directory such as /root, and an installation under umask 077."""
    for path, bits in _collect_needed_permissions(executable).items():
        info = os.stat(path)
        if not all(has_permission(info, user, bits) for user in users):
            distinct_uids = dict.fromkeys(str(user.uid) for user in users)
            uids = " and ".join(distinct_uids)
            raise LaunchError(f"uid {uids} cannot run wesher: no permission for {path}; {_suggest_fix(path)}")


def _collect_needed_permissions(executable: str) -> dict[str, int]:
    """Return the permissions that a user needs on each path in order to run `executable` and load our modules.

    They are written as S_IROTH and S_IXOTH, which `has_permission` shifts if the user is the owner or in the group.
    """
    needed: dict[str, int] = {}
    for path in (executable, os.path.realpath(executable)):
        for prefix in list_path_prefixes(path):
            needed[prefix] = stat.S_IXOTH

    for path in _list_module_files():
        directory = os.path.dirname(path)
        for prefix in list_path_prefixes(directory):
            needed.setdefault(prefix, stat.S_IXOTH)
        needed[directory] = stat.S_IROTH | stat.S_IXOTH  # Python lists a module's directory
        needed[path] = stat.S_IROTH

    if sys.prefix != sys.base_prefix:  # in a virtual environment
        needed[f"{sys.prefix}/pyvenv.cfg"] = stat.S_IROTH
    return needed


def _list_module_files() -> Iterator[str]:
    """Yield the files of all loaded modules except the script. The other processes load nearly the same ones."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if name != "__main__" and file is not None and os.path.exists(file):
            yield os.path.abspath(file)


def _suggest_fix(unreadable: str) -> str:
    """Return how to make the path readable. Inside a Python installation, the fix covers all of it."""
    roots = [sys.prefix] if sys.prefix != sys.base_prefix else []
    roots += [path for path in sys.path if os.path.basename(path) in ("site-packages", "dist-packages")]
    for root in roots:
        if f"{unreadable}/".startswith(f"{root}/"):
            return f"run: chmod -R a+rX {root}"
    return "install wesher where every user can read and execute it"


def list_path_prefixes(path: str) -> list[str]:
    """Return every ancestor of an absolute path, from / down, and the path itself."""
    parts = path.split("/")
    return ["/".join(parts[: i + 1]) or "/" for i in range(len(parts))]


def has_permission(info: os.stat_result, user: Credentials, bits: int) -> bool:
    """Return whether the file's mode grants `bits` (S_IROTH, S_IWOTH, S_IXOTH) to `user`, who has only one group."""
    if info.st_uid == user.uid:
        bits <<= 6
    elif info.st_gid == user.gid:
        bits <<= 3
    return info.st_mode & bits == bits


def hand_over_state(directory: str, file: str, agent: Credentials, *, dry_run: bool = False) -> bool:
    """Create the state directory if necessary, and make the agent the owner of it and of the state file.

    Return True, unless this is a dry run and the directory doesn't exist. Raises LaunchError if the directory or the
    file can't be given to the agent, or if that wouldn't be safe.
    """
    as_directory_owner = nullcontext() if dry_run else _act_as_directory_owner(directory, agent)
    with as_directory_owner:
        fd = _create_and_open_directory(directory, agent, 0o700, _is_state_file_name, dry_run=dry_run)
        if fd is None:
            return False

        # Hand over the first of these that exists: our state file, or that of the Go wesher 0.2.6.
        for path in (file, f"{directory}/{_LEGACY_FILE_NAME}"):
            file_fd = _open_state_file(fd, path, agent)
            if file_fd is not None:
                _hand_over_and_close(file_fd, path, agent, 0o600, dry_run=dry_run)
                break

        _hand_over_and_close(fd, directory, agent, 0o700, dry_run=dry_run)
    return True


@contextmanager
def _act_as_directory_owner(directory: str, user: Credentials) -> Iterator[None]:
    """Act as `user` if it owns the directory and we lack CAP_DAC_OVERRIDE. A systemd unit may withhold that capability,
    and root can't enter another user's private directory without it."""
    try:
        is_owner = os.lstat(directory).st_uid == user.uid
    except OSError:
        is_owner = False

    if is_owner and not has_capability(DAC_OVERRIDE):
        with act_as(user):
            yield
    else:
        yield


def _open_state_file(directory_fd: int, path: str, agent: Credentials) -> int | None:
    """Open the file, or return None if there is none. Raises LaunchError if it isn't safe to give to the agent."""
    try:
        fd = os.open(os.path.basename(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory_fd)
    except FileNotFoundError:
        return None
    except OSError as error:
        reason = explain_open_error(error, path)
        raise LaunchError(f"state file {path} cannot be opened: {reason}; move it away") from None

    info = os.fstat(fd)
    is_in_roots_directory = os.fstat(directory_fd).st_uid == 0
    if not stat.S_ISREG(info.st_mode) or info.st_nlink != 1:
        raise LaunchError(f"state file {path} is not a regular file, or has hard links; replace it with a copy")

    # Accept root's file only in root's directory. In the agent's directory, a hostile agent could replace the state
    # file with a hard link to any of root's files. We would then make the agent that file's owner.
    allowed_owners = (agent.uid, 0) if is_in_roots_directory else (agent.uid,)
    if info.st_uid not in allowed_owners:
        raise LaunchError(
            f"state file {path} belongs to uid {info.st_uid}; move it away, or run: chown {agent.uid} {path}"
        )
    return fd


def hand_over_runtime(path: str, agent: Credentials, *, dry_run: bool = False) -> bool:
    """Create the runtime directory if it is missing, and give it to the agent. Return False only if a dry run finds no
    directory. Raises LaunchError."""
    fd = _create_and_open_directory(path, agent, 0o755, _is_runtime_file_name, dry_run=dry_run)
    if fd is not None:
        _hand_over_and_close(fd, path, agent, 0o755, dry_run=dry_run)
    return fd is not None


def hand_over_keys(path: str, helper: Credentials, *, dry_run: bool = False) -> bool:
    """Create the key directory if it is missing, and give it to the helper. Return False only if a dry run finds no
    directory. Raises LaunchError."""
    with nullcontext() if dry_run else _act_as_directory_owner(path, helper):
        fd = _create_and_open_directory(path, helper, 0o700, _is_key_file_name, dry_run=dry_run)
        if fd is not None:
            _hand_over_and_close(fd, path, helper, 0o700, dry_run=dry_run)
    return fd is not None


def _create_and_open_directory(
    path: str, user: Credentials, mode: int, is_ours: Callable[[str], bool], *, dry_run: bool
) -> int | None:
    """Create the directory `path` if it is missing, and open it with `_open_existing_directory`. A dry run returns None
    instead of creating it. Raises LaunchError if it can't be created or isn't safe to give to `user`."""
    try:
        if not dry_run:
            os.makedirs(os.path.dirname(path) or "/", mode=0o755, exist_ok=True)
            with suppress(FileExistsError):
                os.mkdir(path, mode)
        elif not os.path.lexists(path):
            _check_creatable(path)
            return None
    except OSError as error:
        raise LaunchError(
            f"directory {path} cannot be created: {error.strerror}; run as root: install -d -o {user.uid} -m {mode:o} "
            f"{path}"
        ) from None
    return _open_existing_directory(path, user, is_ours)


def _check_creatable(path: str) -> None:
    """Raise the OSError that creating `path` would."""
    ancestors = list_path_prefixes(os.path.dirname(path))
    nearest_existing = next(ancestor for ancestor in reversed(ancestors) if os.path.lexists(ancestor))
    if not os.path.isdir(nearest_existing):
        raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
    if os.statvfs(nearest_existing).f_flag & os.ST_RDONLY:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))
    if not os.access(nearest_existing, os.W_OK | os.X_OK):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))


def _open_existing_directory(path: str, user: Credentials, is_ours: Callable[[str], bool]) -> int:
    """Return a file descriptor for the directory. Raises LaunchError if it can't be opened or isn't safe to give to
    `user`.

    The directory must belong to `user` or to root. If root owns it, `is_ours` must accept the name of every file in it.
    Otherwise a mistake such as `--state-dir /etc` would make `user` the owner of /etc.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError as error:
        reason = explain_open_error(error, path)
        raise LaunchError(f"directory {path} cannot be used: {reason}; fix that, or choose another") from None

    owner = os.fstat(fd).st_uid
    has_foreign_owner = owner not in (0, user.uid)
    has_foreign_files = owner == 0 and not all(is_ours(name) for name in os.listdir(fd))
    if has_foreign_owner or has_foreign_files:
        raise LaunchError(
            f"directory {path} belongs to uid {owner} and may hold other programs' files; choose another, or run: "
            f"chown {user.uid} {path}"
        )
    return fd


def _hand_over_and_close(fd: int, path: str, user: Credentials, mode: int, *, dry_run: bool) -> None:
    """Give the open file or directory `fd` this `mode` and owner, then close it. Raises LaunchError if that fails.

    What is already right is left alone, because the file system may be read-only. A dry run changes nothing, and only
    fails if a change is needed on a read-only file system.
    """
    info = os.fstat(fd)
    has_mode = stat.S_IMODE(info.st_mode) == mode
    has_owner = (info.st_uid, info.st_gid) == (user.uid, user.gid)

    try:
        if dry_run:
            needs_change = not (has_mode and has_owner)
            if needs_change and os.fstatvfs(fd).f_flag & os.ST_RDONLY:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            return
        if not has_mode:  # first, because after the chown root would need CAP_FOWNER
            os.fchmod(fd, mode)
        if not has_owner:
            os.fchown(fd, user.uid, user.gid)
    except OSError as error:
        raise LaunchError(
            f"{path} cannot be given to uid {user.uid}: {error.strerror}; run: chown {user.uid}:{user.gid} {path}; "
            f"chmod {mode:o} {path}"
        ) from None
    finally:
        os.close(fd)


def _is_state_file_name(name: str) -> bool:
    return name.endswith(".json") or ".json." in name


def _is_key_file_name(name: str) -> bool:
    return name.endswith(
        (".key", ".key.new", ".key.before-set", ".name", ".name.new", ".revoked", ".blocked", ".names")
    )


def _is_runtime_file_name(name: str) -> bool:
    return name.endswith((".sock", ".public"))


class HostsFileUnavailable(Exception):
    """The hosts file cannot be managed. The message is one line, including the fix."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}, so node names will not be written; fix that, or set --hosts-file or --no-etc-hosts"
        )


def open_hosts_file(path: str) -> int:
    """Open the file read-write. Raises HostsFileUnavailable unless it is a regular file owned by root or by us."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        reason = explain_open_error(error, path)
        raise HostsFileUnavailable(f"{path} cannot be opened ({reason})") from None

    info = os.fstat(fd)
    if not stat.S_ISREG(info.st_mode) or info.st_uid not in (0, os.geteuid()):
        os.close(fd)
        raise HostsFileUnavailable(f"{path} is not a regular file that belongs to root")
    return fd


def open_hosts_file_or_warn(pinned: Pinned) -> int | None:
    """Open the hosts file. Return None with --no-etc-hosts or, after a warning, if the file cannot be used."""
    if not pinned.etc_hosts:
        return None
    try:
        return open_hosts_file(pinned.hosts_file)
    except HostsFileUnavailable as error:
        messages.warn(str(error))
        return None


def remove_names(path: str, banner: bytes) -> None:
    """Remove the lines that end with `banner` from the hosts file at `path`, if it has any. Raises OSError.

    Unlike `open_hosts_file`, this accepts a symbolic link and any owner, as systemd does when it opens the file.
    """
    if not os.path.isfile(path):
        return
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        content = file.read(MAX_FILE) or b""
    if not re.search(re.escape(banner) + rb"(?!\S)", content):
        return

    with open(path, "r+b") as file:
        RetiredLines(file.fileno(), banner).remove()
