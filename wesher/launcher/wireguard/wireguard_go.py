"""Find wireguard-go, give it a TUN link and a UAPI listener, and start it in a sandbox, without any capability.

wireguard-go parses packets from strangers, and belongs to another project. It needs no privilege, because the launcher
creates its link, and the helper gives that link an address, an MTU and routes. Since the program knows nothing of the
sandbox, we enter it before the exec, so it must also allow what the dynamic linker and the Go runtime do at startup.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import socket
import stat
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from privhelper.sandbox import NET_ADMIN, drop_privileges
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host.files import umask
from wesher.common.host.processes import list_processes
from wesher.common.host.programs import BASE_ENVIRONMENT, run_program
from wesher.common.host.release import find_release, is_in_container
from wesher.common.host.users import (
    NET_BIND_SERVICE,
    Credentials,
    set_no_new_privs,
    set_parent_death_signal,
    set_resource_limits,
)
from wesher.common.wording.faults import Fault
from wesher.launcher.sandbox import seccomp
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import (
    enter_sandbox,
    prepare_sandbox,
)
from wesher.launcher.sandbox.profiles import BUNDLED_WIREGUARD_GO_PROFILE, WIREGUARD_GO_PROFILE
from wesher.launcher.sockets import read_lowest_unprivileged_port
from wesher.launcher.spawn import LaunchError, install_fds, open_dev_null, spawn
from wesher.launcher.wireguard.link import UAPI_DIRECTORY, locate_uapi_socket
from wesher.warden.service_manager import ServiceManager

_TUN: Final = "/dev/net/tun"
_TUN_SYSFS_ENTRY: Final = "/sys/class/misc/tun"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN: Final = 0x0001
_IFF_NO_PI: Final = 0x1000
_IFF_VNET_HDR: Final = 0x4000
_IFF_TUN_EXCL: Final = 0x8000
_LAST_RELEASE_WITH_PACKET_INFO: Final = 20230223
"""Up to this release, wireguard-go expects 4 bytes of packet information before each packet of the TUN device. Later
releases expect none, and accept the flag that lets the kernel pass on large segments."""
_FLAG_READING_FUNCTION: Final = b"tun.(*NativeTun).initFromFlags"
"""The function with which later releases read the TUN device's flags. Go keeps its name even in a stripped program. We
can't rely on the version number alone, because Debian 13's 0.0.20231211 reports itself as 0.0.20230223."""
_BUNDLED_SUFFIX: Final = b"+wesher"
"""What dist/build.sh appends to the version of the wireguard-go that has our fixes."""
_IFREQ: Final = struct.Struct("@16sH22s")

_MAX_PROGRAM_BYTES: Final = 16 << 20  # wireguard-go has 3 to 5 MB
_MAX_OPEN_FDS: Final = 256
"""wireguard-go needs about 25 file descriptors, plus one for each client of its UAPI socket."""
_LIBRARIES: Final = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib")
_READ_AT_START: Final = (
    "/etc/ld.so.cache",
    "/etc/localtime",  # for the times in its log
    "/proc/self/maps",  # for the end of the main thread's stack
    "/sys/devices/system/cpu/online",
    "/sys/kernel/mm/transparent_hugepage/hpage_pmd_size",
)


def start(
    interface: str, user: Credentials, log_level: str, log_fd: int, sandbox_mode: str
) -> tuple[int, socket.socket]:
    """Create the TUN link and start wireguard-go on it. Return its pid and a UAPI connection. Raises LaunchError."""
    program = find_program()
    tun = _create_tun(interface, _choose_tun_flags(program))
    listener, connection = _open_uapi(interface, user)
    parent = os.getpid()

    def before_exec() -> None:
        os.setsid()
        _confine(program, user, sandbox_mode, parent_pid=parent)

    fds = [open_dev_null(), log_fd, log_fd, tun, listener]
    # wireguard-go is usually kept silent, because it logs an error when the helper stops it by deleting its link.
    environment = _build_environment(logs_errors=log_level == "debug")
    pid = spawn([program, "--foreground", interface], environment, fds, before_exec)
    os.close(tun)
    os.close(listener)
    return pid, socket.socket(fileno=connection)


def start_detached(interface: str, user: Credentials, client: Credentials, port: int, sandbox_mode: str) -> None:
    """Start a wireguard-go that can bind `port`, and runs until its link is deleted. Besides root, the user `client`
    may use its socket. Raises LaunchError."""
    program = find_program()
    tun = _create_tun(interface, _choose_tun_flags(program))
    listener, connection = _open_uapi(interface, client, is_world_readable=client != user)
    os.close(connection)
    capabilities = (NET_BIND_SERVICE,) if port < read_lowest_unprivileged_port() else ()

    def before_exec() -> None:
        os.setsid()
        os.chdir("/")
        _confine(program, user, sandbox_mode, capabilities=capabilities)

    dev_null = open_dev_null()  # our own streams may be root's terminal, or a pipe that our caller reads to its end
    fds = [dev_null, dev_null, dev_null, tun, listener]
    spawn([program, "--foreground", interface], _build_environment(logs_errors=False), fds, before_exec)


def exec_wireguard_go(interface: str, user: Credentials, sandbox_mode: str) -> NoReturn:
    """Replace this process with a wireguard-go for `interface` that runs as `user`. Raises LaunchError, NoSandbox.

    This is used when the helper and wireguard-go are separate services.
    """
    program = find_program()
    tun = _create_tun(interface, _choose_tun_flags(program))

    # The UAPI socket must belong to the helper's user. On a host, the helper runs as `user` too. In a container, it
    # runs as the user that this process has now. That is root if the container engine gives only root capabilities.
    helper = user
    if is_in_container():
        helper = Credentials(os.getuid(), os.getgid())
    listener, connection = _open_uapi(interface, helper, is_world_readable=helper != user)
    os.close(connection)

    # The link exists and the UAPI socket listens, so we can report READY=1 even before the exec.
    ServiceManager(os.environ).ready(f"serving {interface}")

    install_fds([open_dev_null(), os.dup(1), os.dup(2), tun, listener])
    _confine(program, user, sandbox_mode)
    environment = _build_environment(logs_errors=True)
    os.execve(program, [program, "--foreground", interface], environment)  # noqa: S606 - a clean environment


def _confine(
    program: str, user: Credentials, mode: str, *, parent_pid: int | None = None, capabilities: Collection[int] = ()
) -> None:
    """Become `user`, and enter a sandbox that allows only what `program` needs. Raises NoSandbox, OSError.

    The sandbox is skipped if `mode` turns it off, or if seccomp is unavailable. With a `parent_pid`, the process dies
    along with that parent. The `capabilities` survive the exec.
    """
    is_sandboxed = mode != SANDBOX_OFF and seccomp.is_available()
    profile = BUNDLED_WIREGUARD_GO_PROFILE if _is_bundled(program) else WIREGUARD_GO_PROFILE

    # At startup, wireguard-go sets the MTU of its link, and exits if that fails. The sandbox skips that system call
    # and reports success. Without the sandbox, the call is really made, and needs CAP_NET_ADMIN.
    if is_sandboxed:
        user.assume(capabilities)
    else:
        user.assume((NET_ADMIN, *capabilities))

    if parent_pid is not None:
        set_parent_death_signal()
        if os.getppid() != parent_pid:  # the parent has died already, so no signal will come
            os._exit(1)

    if not is_sandboxed:
        set_no_new_privs()
        return

    release = find_release()
    libraries = (f"{release}/lib",) if release else _LIBRARIES
    grants = Grants(read=_READ_AT_START, execute=(program, *libraries))
    prepared = prepare_sandbox(mode, profile, grants)

    if capabilities:  # we must keep these, and `drop_privileges` would take them away
        set_no_new_privs()
    else:
        drop_privileges()
    set_resource_limits(_MAX_OPEN_FDS, allow_threads=True)
    enter_sandbox(prepared)


def _build_environment(*, logs_errors: bool) -> dict[str, str]:
    return BASE_ENVIRONMENT | {
        "WG_TUN_FD": "3",
        "WG_UAPI_FD": "4",
        "WG_PROCESS_FOREGROUND": "1",
        "LOG_LEVEL": "error" if logs_errors else "silent",
    }


def find_program() -> str:
    """Return the path of wireguard-go. Raises LaunchError if it is missing, or if there is no TUN device."""
    program = _locate_program()
    os.close(_open_tun())
    return program


def is_any_running() -> bool:
    return any(process.read_name() == "wireguard-go" for process in list_processes())


def is_faulty(interface: str) -> bool:
    """Return whether the installed wireguard-go, or the one that serves `interface`, can misaddress IPv6 packets.

    Every upstream release that supports offloads has that fault, and our bundled build fixes it. To tell which one a
    program is, we search its file and never run it, because any user can start a process called wireguard-go.
    """
    programs = list(_find_running_programs(interface))
    with suppress(LaunchError):
        programs.append(_locate_program())

    for program in programs:
        with suppress(OSError):
            has_offloads = _contains(program, _FLAG_READING_FUNCTION)
            if has_offloads and not _is_bundled(program):
                return True
    return False


def _is_bundled(program: str) -> bool:
    """Return whether this is wesher's own build of wireguard-go. Raises OSError."""
    return _contains(program, _BUNDLED_SUFFIX)


def _find_running_programs(interface: str) -> Iterator[str]:
    """Yield a path to the program of each wireguard-go that serves `interface` in our network namespace."""
    for process in list_processes():
        with suppress(OSError):
            if process.read_name() != "wireguard-go":
                continue
            if not os.path.samefile(f"{process.directory}/ns/net", "/proc/self/ns/net"):
                continue
            arguments = Path(process.directory, "cmdline").read_bytes().split(b"\0")
            if interface.encode() in arguments:
                yield f"{process.directory}/exe"


def find_program_without_loading_tun() -> str:
    """Like `find_program`, but don't open the TUN device if that would load its driver."""
    if os.path.exists(_TUN_SYSFS_ENTRY) or not os.path.exists(_TUN):
        return find_program()
    return _locate_program()


def read_version(program: str) -> str:
    """Run `program` and return the release that it reports, such as 0.0.20220316, or "?" if it reports none."""
    release = re.search(r"\bv?([0-9]+\.[0-9]+\.[0-9]+(\+wesher)?)", _run_version_command(program))
    return "?" if release is None else release[1]


def _locate_program() -> str:
    """Return the path of our release's own wireguard-go, or else the host's. Raises LaunchError if there is none."""
    release = find_release()
    if release:
        return f"{release}/bin/wireguard-go"
    program = shutil.which("wireguard-go", path=BASE_ENVIRONMENT["PATH"])
    if program is None:
        raise LaunchError(str(Fault.NO_WIREGUARD_INSTALLED()))
    return program


def check_uapi_directory(user: Credentials) -> None:
    """Raise LaunchError if this user, who isn't root, can't create the UAPI socket."""
    if not os.access(UAPI_DIRECTORY, os.W_OK):
        raise LaunchError(
            f"wireguard-go needs {UAPI_DIRECTORY} for its socket; run as root: install -d -o {user.uid} -m 755 "
            f"{UAPI_DIRECTORY}"
        )


def _open_tun() -> int:
    try:
        return os.open(_TUN, os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise LaunchError(
            f"{_TUN} cannot be opened ({error.strerror}), but userspace WireGuard needs it; run: sudo modprobe tun, or "
            "pass the device to this container"
        ) from None


def _choose_tun_flags(program: str) -> int:
    """Return the TUNSETIFF flags that this release of wireguard-go expects. Runs `program` to ask for its version."""
    release = re.search(r"\bv?0\.0\.([0-9]{8})", _run_version_command(program))
    claims_to_be_old = release is not None and int(release[1]) <= _LAST_RELEASE_WITH_PACKET_INFO
    if claims_to_be_old and not _contains(program, _FLAG_READING_FUNCTION):
        return _IFF_TUN
    return _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR


def _contains(program: str, text: bytes) -> bool:
    with open(program, "rb") as file:
        return text in file.read(_MAX_PROGRAM_BYTES)


def _run_version_command(program: str) -> str:
    return run_program(program, "--version", timeout_s=10).stdout


def _create_tun(interface: str, flags: int) -> int:
    """Create a TUN link and return its file descriptor. Raises LaunchError, for example if the name is taken."""
    fd = _open_tun()
    request = _IFREQ.pack(interface.encode("ascii"), flags | _IFF_TUN_EXCL, b"")
    try:
        fcntl.ioctl(fd, _TUNSETIFF, request)
    except OSError as error:
        if error.errno in (errno.EBUSY, errno.EEXIST, errno.EINVAL):
            raise make_taken_error(interface) from None
        if error.errno == errno.EPERM:
            raise LaunchError(str(Fault.INTERFACE_REFUSED(name=interface))) from None
        raise LaunchError(f"interface {interface} cannot be created: {error.strerror}") from None
    return fd


def make_taken_error(interface: str) -> LaunchError:
    """Return the error for a link that is in the way. The installer may have started the wireguard-go that has it."""
    from wesher.common.service.systemd import find_instance_with_wireguard_go  # noqa: PLC0415 - a good start doesn't need it

    instance = find_instance_with_wireguard_go(interface)
    if instance is None:
        return LaunchError(str(Fault.INTERFACE_EXISTS(name=interface)))
    unit = instance.get_unit()
    provider = instance.get_unit("wireguard-go")
    return LaunchError(str(Fault.INTERFACE_OF_SERVICE(name=interface, unit=unit, provider=provider)))


def _open_uapi(interface: str, helper: Credentials, *, is_world_readable: bool = False) -> tuple[int, int]:
    """Create the UAPI socket, through which wireguard-go is configured, and return the file descriptors of the listener
    and of a connection to it. Raises LaunchError if it can't be created.

    Only the helper's uid may connect, because a client can read the private key.

    wireguard-go watches the socket's path, and exits if it disappears. Watching takes read permission, so pass
    `is_world_readable` if wireguard-go has another uid than the helper. Connecting still takes write permission.
    """
    path = locate_uapi_socket(interface)  # where wg(8) looks for it
    # wg(8) removes a socket that refuses a connection, so ours has a temporary name until it listens.
    temporary_path = f"{path}.new"
    _prepare_uapi_directory(helper)

    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with suppress(FileNotFoundError):
            os.unlink(temporary_path)
        # Set the mode (0644 or 0600) through the umask. The directory may belong to another user, who could replace
        # the socket with a symbolic link, and a later chmod would follow that link.
        with umask(0o133 if is_world_readable else 0o177):
            listener.bind(temporary_path)
        listener.listen(4)

        # Connect before the chown: root may lack CAP_DAC_OVERRIDE, and then cannot connect later.
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.connect(temporary_path)
        if helper.uid != os.geteuid():  # a systemd unit may forbid even a chown that changes nothing
            os.chown(temporary_path, helper.uid, helper.gid, follow_symlinks=False)

        # Our caller has just created the link, so any socket at `path` is a dead one, and may be replaced.
        os.rename(temporary_path, path)
    except OSError as error:
        raise LaunchError(f"wireguard-go's socket {path} cannot be created: {error.strerror}") from None
    return listener.detach(), connection.detach()


def _prepare_uapi_directory(helper: Credentials) -> None:
    """As root, create UAPI_DIRECTORY and set its mode. As any other user, raise LaunchError unless it is writable."""
    if os.geteuid() == 0:
        os.makedirs(UAPI_DIRECTORY, mode=0o755, exist_ok=True)
        # systemd-tmpfiles makes the directory sticky, so that the helper's user can write to it too. That must stay.
        if not os.stat(UAPI_DIRECTORY).st_mode & stat.S_ISVTX:
            os.chmod(UAPI_DIRECTORY, 0o755)  # noqa: S103 - as wg(8) does; the sockets in it are private
    else:
        check_uapi_directory(helper)
