"""Look up the users of agent and helper, and drop privileges permanently.

A process changes its uid between fork and exec, so afterwards its memory holds nothing of its parent's. If any step
fails, so does the start: no process ever runs with more privilege than it should.
"""

from __future__ import annotations

import errno
import os
import pwd
import resource
import signal
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

import prctl

from privhelper.sandbox import LIBC, check_libc_result, drop_privileges, set_capabilities
from wesher.common.config.options import DEFAULT_USERS

MAX_ID: Final = 0xFFFFFFFE  # to setresuid(2), the next number means "unchanged"

CHOWN: Final = 0  # CAP_CHOWN
DAC_OVERRIDE: Final = 1  # CAP_DAC_OVERRIDE: bypass file permissions
SETGID: Final = 6  # CAP_SETGID
SETUID: Final = 7  # CAP_SETUID
SETPCAP: Final = 8  # CAP_SETPCAP
NET_BIND_SERVICE: Final = 10  # CAP_NET_BIND_SERVICE

_NOBODY: Final = 65534  # the kernel's overflow uid and gid, which need no entry in /etc/passwd

READER_ID: Final = 65520
"""The uid and gid of a reader (reader.py). Debian and systemd both leave it unassigned, so no other process can signal
a reader, or be signalled or traced by one. Neither the agent's user nor `nobody` would ensure that."""

_GUESTS_ID: Final = 65521
"""The uid and gid of the guests' wireguard-go, which is unassigned too. Guests belong to the host and not to one mesh,
so no mesh's --user applies."""

# python-prctl has no ambient capabilities, no securebits for them, and no MDWE.
_PR_SET_SECUREBITS: Final = 28
_PR_GET_MDWE: Final = 66
_PR_CAP_AMBIENT: Final = 47
_PR_CAP_AMBIENT_RAISE: Final = 2
_PR_CAP_AMBIENT_CLEAR_ALL: Final = 4

# See capabilities(7). uid 0 gets no special treatment (NOROOT), changing the uid leaves capabilities alone
# (NO_SETUID_FIXUP), KEEP_CAPS is off, and nothing more can become ambient (NO_CAP_AMBIENT_RAISE). Every bit is locked.
# The helper's one capability is raised beforehand, so it survives the exec.
_SECUREBITS: Final = 0b1110_1111


@dataclass(frozen=True, slots=True)
class Credentials:
    uid: int
    gid: int

    def assume(self, capabilities: Collection[int] = ()) -> None:
        """Become this user permanently, keeping only `capabilities`, which survive exec. There must be only one thread.

        The bounding set is emptied too, so file capabilities grant a later program nothing. Without CAP_SETUID, the
        process must already have this uid, and only drops capabilities, from the bounding set too if it can. Raises
        OSError if any step fails.
        """
        if has_capability(SETUID):
            self._change_user(capabilities)
        elif self.uid == os.getuid():
            _limit_capabilities(capabilities)
        else:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    def _change_user(self, capabilities: Collection[int]) -> None:
        """Take this uid and gid, which must not be root's, and keep only `capabilities`."""
        if not (0 < self.uid <= MAX_ID and 0 < self.gid <= MAX_ID):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

        os.setgroups([])
        os.setresgid(self.gid, self.gid, self.gid)

        # Keep two extra capabilities for now: SETPCAP to empty the bounding set, and SETUID to change the uid.
        set_capabilities({*capabilities, SETPCAP, SETUID}, inheritable=capabilities)
        _limit_bounding_set(())
        prctl.set_keepcaps(True)  # or leaving uid 0 would clear the permitted set
        os.setresuid(self.uid, self.uid, self.uid)

        # Leaving uid 0 has cleared the effective and ambient sets, so fill them again. SETUID is no longer needed, but
        # locking the securebits still requires SETPCAP.
        set_capabilities({*capabilities, SETPCAP}, inheritable=capabilities)
        _set_ambient(capabilities)
        check_libc_result(LIBC.prctl(_PR_SET_SECUREBITS, _SECUREBITS, 0, 0, 0))

        set_capabilities(capabilities, inheritable=capabilities)  # drops the extra SETPCAP


def _limit_capabilities(capabilities: Collection[int]) -> None:
    """Keep only `capabilities`, without changing the user. The bounding set is limited too if we may do that."""
    if has_capability(SETPCAP):
        _limit_bounding_set(capabilities)
    set_capabilities(capabilities, inheritable=capabilities)
    _set_ambient(capabilities)


def drop_all_privileges() -> None:
    """Give up every capability for good, and become `nobody` if this is root. Raises OSError if any step fails."""
    is_root = os.getuid() == 0
    user = Credentials(_NOBODY, _NOBODY) if is_root else Credentials(os.getuid(), os.getgid())
    user.assume()
    set_no_new_privs()


def leave_root() -> None:
    """Become the readers' user for good, without groups or capabilities, and keep other processes out of our memory.
    Where root can't change its uid, as in some containers, it only gives up the rest. Raises OSError on failure."""
    prctl.set_dumpable(False)
    if has_capability(SETPCAP):
        _limit_bounding_set(())

    reader = choose_reader()
    if has_capability(SETGID):
        with suppress(PermissionError):  # a user namespace can forbid it
            os.setgroups([])
        os.setresgid(reader.gid, reader.gid, reader.gid)
    if has_capability(SETUID):
        os.setresuid(reader.uid, reader.uid, reader.uid)

    drop_privileges()


def choose_reader() -> Credentials:
    return Credentials(_choose_id(READER_ID, "uid_map"), _choose_id(READER_ID, "gid_map"))


def choose_guests_user() -> Credentials:
    return Credentials(_choose_id(_GUESTS_ID, "uid_map"), _choose_id(_GUESTS_ID, "gid_map"))


def _choose_id(wanted: int, map_name: str) -> int:
    """Return `wanted` or, in a user namespace that lacks it, the nearest lower id."""
    candidates = [min(wanted, id_range[-1]) for id_range in _read_mapped_ids(map_name) if id_range[0] <= wanted]
    return max(candidates, default=0)


def has_capability(capability: int) -> bool:
    """Return whether this process has `capability` in its effective set."""
    effective: dict[int, bool] = prctl.get_caps((capability, prctl.CAP_EFFECTIVE))[prctl.CAP_EFFECTIVE]
    return effective[capability]


def is_mdwe_supported() -> bool:
    """Return whether the kernel has memory-deny-write-execute, which was added in Linux 6.3."""
    return bool(LIBC.prctl(_PR_GET_MDWE, 0, 0, 0, 0) >= 0)


def set_resource_limits(max_open_fds: int, *, allow_threads: bool = False) -> None:
    """Limit open file descriptors, and forbid core dumps, locked memory and message queues. Unless `allow_threads` is
    set, forbid new processes and threads too. The limits survive exec."""
    for name in (resource.RLIMIT_CORE, resource.RLIMIT_MEMLOCK, resource.RLIMIT_MSGQUEUE):
        resource.setrlimit(name, (0, 0))
    if not allow_threads:
        resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    fd_limit = max_open_fds if hard_limit == resource.RLIM_INFINITY else min(max_open_fds, hard_limit)
    resource.setrlimit(resource.RLIMIT_NOFILE, (fd_limit, fd_limit))


def set_no_new_privs() -> None:
    """Set no_new_privs and nothing else, for a program that must keep a capability across its exec."""
    prctl.set_no_new_privs(True)


def set_parent_death_signal() -> None:
    """Have the kernel kill this process when its parent dies. Changing the uid afterwards clears this (prctl(2))."""
    prctl.set_pdeathsig(signal.SIGKILL)


def close_fds_from(first_fd: int) -> None:
    """Close every file descriptor from `first_fd` up, even those above a limit that has since been lowered."""
    # Unless both Python and the kernel know close_range(2), os.closerange would try two billion numbers one by one.
    for fd in map(int, os.listdir("/proc/self/fd")):
        if fd >= first_fd:
            with suppress(OSError):  # the listing's own file descriptor is already closed
                os.close(fd)


def _set_ambient(capabilities: Collection[int]) -> None:
    # Clearing first keeps a future capability, unknown to python-prctl, from surviving the exec.
    check_libc_result(LIBC.prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
    for capability in capabilities:
        check_libc_result(LIBC.prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, capability, 0, 0))


def _limit_bounding_set(kept_capabilities: Collection[int]) -> None:
    with open("/proc/sys/kernel/cap_last_cap", encoding="ascii") as file:
        last_capability = int(file.read())
    for capability in range(min(last_capability, prctl.CAP_LAST_CAP) + 1):
        if capability not in kept_capabilities:
            prctl.capbset_drop(capability)


class BadUsers(Exception):
    """The agent and the helper cannot run as these users. The message is one line, including the fix."""


def resolve_users(text: str) -> tuple[Credentials, Credentials]:
    """Return the users of agent and helper from `AGENT[:HELPER]`, each a name or a uid. Raises BadUsers if one is
    unknown or root, or if both are the same."""
    agent, helper = _look_up_users(text, _split_names(text))
    if agent.uid == helper.uid:
        raise _make_same_user_error(text)
    return agent, helper


def resolve_agent_user(text: str) -> Credentials:
    """Return only the agent's user, for an agent whose helper is already running. Raises BadUsers if it is unknown or
    root."""
    agent_name, _ = _split_names(text)
    (agent,) = _look_up_users(text, [agent_name])
    return agent


def resolve_helper_service_users(
    text: str, agent_uid: int | None, *, can_change_user: bool
) -> tuple[Credentials, Credentials]:
    """Return the users of agent and helper, for a helper that is a service of its own.

    `text` is the value of --user, and names both users. Either name can be overridden:

    - If `agent_uid` is set, that is the agent's user.
    - If the helper lacks CAP_SETUID (`can_change_user` is False), it stays the current user.

    An overridden name isn't looked up, because that user may exist only in another container. Raises BadUsers if a name
    that is looked up is unusable.
    """
    if agent_uid is None and can_change_user:
        return resolve_users(text)

    agent = resolve_agent_user(text) if agent_uid is None else _look_up_uid(agent_uid)
    if can_change_user:
        _, helper_name = _split_names(text)
        (helper,) = _look_up_users(text, [helper_name])
    else:
        helper = Credentials(os.getuid(), os.getgid())
    return agent, helper


def _split_names(text: str) -> tuple[str, str]:
    agent, _, helper = text.partition(":")
    _, _, default_helper = DEFAULT_USERS.partition(":")
    return agent, helper or default_helper


def _look_up_users(text: str, names: Sequence[str]) -> list[Credentials]:
    """Return the user for each of `names`. Raises BadUsers if one is unknown, is root, or has a uid that this user
    namespace lacks. `text`, the value of --user, is for the errors."""
    users = []
    missing_names = []
    for name in names:
        user = _look_up_user(name)
        if user is None:
            missing_names.append(name)
        else:
            users.append(user)

    if missing_names:
        raise _make_missing_users_error(missing_names)
    if any(user.uid == 0 or user.gid == 0 for user in users):
        raise _make_same_user_error(text)

    unmapped_uids = ", ".join(str(user.uid) for user in users if not _is_uid_mapped(user.uid))
    if unmapped_uids:
        raise BadUsers(f"--user {text}: this container has no uid {unmapped_uids}; use lower numbers, such as 901:902")
    return users


def _is_uid_mapped(uid: int) -> bool:
    """Return whether this user namespace has the uid. An unprivileged container may map only a few thousand."""
    return any(uid in ids for ids in _read_mapped_ids("uid_map"))


def _read_mapped_ids(map_name: str) -> list[range]:
    """Return the ranges of ids that this user namespace has. `map_name` is `uid_map` or `gid_map`."""
    try:
        with open(f"/proc/self/{map_name}", encoding="ascii") as file:
            return [range(int(first), int(first) + int(count)) for first, _, count in map(str.split, file)]
    except FileNotFoundError:  # a kernel without user namespaces
        return [range(MAX_ID + 1)]


def _make_missing_users_error(names: Sequence[str]) -> BadUsers:
    commands = "; ".join(f"useradd --system --no-create-home --shell /usr/sbin/nologin {name}" for name in names)
    return BadUsers(f"no such user: {', '.join(names)}; create it with: {commands}")


def _make_same_user_error(text: str) -> BadUsers:
    return BadUsers(f"--user {text}: agent and helper need two different users; neither may be root")


def _look_up_user(name: str) -> Credentials | None:
    """Return the user with this name or uid, or None for an unknown name. Raises BadUsers if the uid is too high."""
    if name.isascii() and name.isdigit():
        uid = int(name[:11])
        if uid > MAX_ID:
            raise BadUsers(f"--user: {name} is not a valid uid; the highest is {MAX_ID}")
        return _look_up_uid(uid)

    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        return None
    return Credentials(entry.pw_uid, entry.pw_gid)


def _look_up_uid(uid: int) -> Credentials:
    """Return the uid with its primary group or, if it has no passwd entry, with the gid of the same number."""
    try:
        return Credentials(uid, pwd.getpwuid(uid).pw_gid)
    except KeyError:
        return Credentials(uid, uid)


@contextmanager
def act_as(user: Credentials) -> Iterator[None]:
    """If running as root, switch the effective user to `user`, so that new files and sockets belong to it."""
    if os.geteuid() != 0:
        yield
        return
    os.setegid(user.gid)
    os.seteuid(user.uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
