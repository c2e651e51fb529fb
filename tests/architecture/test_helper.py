"""The helper is frozen: it takes no new command, module, library or system call. Any later duty goes to the warden,
whose libraries and I/O are listed too."""

import ast
import re

from privhelper.protocol import FORMATS
from tests.architecture.test_architecture import ROOT, build_graph, find_imports, is_inside
from tests.lab.code_lines import code_lines
from wesher.launcher.sandbox.profiles import HELPER_PROFILE, WARDEN_PROFILE

HELPER = "privhelper"
WARDEN = "wesher.warden"


def read_sources(package: str) -> dict[str, str]:
    """Return the text of each module, by its name."""
    return {path.stem: path.read_text() for path in (ROOT / package.replace(".", "/")).glob("*.py")}


def list_libraries(package: str) -> set[str]:
    imports = [targets for name, targets in build_graph().items() if is_inside(name, {package})]
    return {target.split(".")[0] for targets in imports for target in targets} - {"privhelper", "wesher"}


def test_the_helper_has_these_commands() -> None:
    actions = {command.name: " ".join(action.name for action in FORMATS[command].actions) for command in FORMATS}
    assert actions == {
        "SET_PEER": "SET",
        "SET_ADDR": "ADD DELETE",
        "WRITE_HOSTS": "WRITE WRITE_AT_EXIT DISABLE_OTHERS",
        "SET_ROUTE": "ADD APPEND REPLACE DELETE",
        "SET_RULES": "FOR_OVERLAY_NET FOR_SUBNETS",
        "SET_ACCESS": "GRANT WITHDRAW PREPARE SWITCH DELETE_TABLE",
        "SET_LINK": "RESTORE LISTEN CLEAR DELETE",
        "READ": "PEERS HOSTS_FILE",
    }


def test_the_helper_has_these_modules_and_libraries() -> None:
    modules = (
        "__init__ __main__ access bounds commands hosts keeper netlink protocol routing rtnetlink sandbox wireguard_go "
        "wireguard_kernel"
    )
    libraries = (
        "__future__ bisect collections contextlib ctypes enum errno fcntl functools ipaddress itertools json math "
        "os prctl re select socket struct sys time traceback typing zlib"
    )
    assert sorted(read_sources(HELPER)) == modules.split()
    assert sorted(list_libraries(HELPER)) == libraries.split()


def test_the_helper_has_these_system_calls() -> None:
    own_process = (
        "brk clock_getres clock_gettime clock_nanosleep exit exit_group futex getegid geteuid getgid getpid getrandom "
        "gettid gettimeofday getuid madvise mmap mprotect mremap munmap nanosleep restart_syscall rseq rt_sigaction "
        "rt_sigprocmask rt_sigreturn sched_yield set_robust_list sigaltstack time"
    )
    open_files = (
        "close fcntl fdatasync fstat fsync ftruncate ioctl lseek poll ppoll pread64 pwrite64 read readv recvfrom "
        "sendto shutdown write writev"
    )
    allowed = {rule.syscall for rule in HELPER_PROFILE if rule.error_number is None}
    assert allowed == {*own_process.split(), *open_files.split(), "stat", "lstat", "newfstatat", "statx"}

    wardens = {rule.syscall for rule in WARDEN_PROFILE if rule.error_number is None}
    assert allowed - wardens == {"ftruncate"}
    assert wardens - allowed == set("accept accept4 getpeername getsockname getsockopt setsockopt wait4".split())


def test_the_warden_has_these_libraries_and_does_io_in_these_modules() -> None:
    libraries = (
        "collections contextlib dataclasses enum errno functools ipaddress itertools json nacl os re select signal "
        "socket struct time traceback typing"
    )
    assert sorted(list_libraries(WARDEN)) == libraries.split()

    graph = {name.removeprefix(f"{WARDEN}."): targets for name, targets in build_graph().items() if WARDEN in name}
    users = {library: {name for name in graph if library in graph[name]} for library in ("socket", "time", "signal")}
    assert users == {
        "socket": {"__main__", "helper_client", "host_networks", "passed_fds", "server", "service_manager"},
        "time": {"__main__", "log", "server", "service_manager"},
        "signal": {"server"},
    }


def test_neither_uses_the_wireguard_private_key() -> None:
    """The warden can only verify signatures. The helper can erase the key, and with wireguard-go it compares a hash to
    notice that another program has replaced it."""
    imports = {name for source in read_sources(WARDEN).values() for name in find_imports(source)}
    assert {name.rpartition(".")[2] for name in imports if is_inside(name, {"nacl"})} == {
        *("bindings", "crypto_hash_sha512", "crypto_sign_open", "exceptions", "CryptoError")
    }

    users = set()
    for module, source in [*read_sources(HELPER).items(), *read_sources(WARDEN).items()]:
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.FunctionDef) and "private_key" in ast.unparse(node).lower():
                users.add(f"{module}.{node.name}")
    assert users == {"wireguard_kernel.clear", "wireguard_go.clear", "wireguard_go.read"}


def test_only_the_protocol_decodes_requests() -> None:
    """The server receives a request, looks at its version, and hands it over. No other module can get at its bytes."""
    sources = read_sources(WARDEN)
    assert {name for name, source in sources.items() if re.search(r"LAYOUTS|decode_peer", source)} == {"protocol"}
    assert {name for name, source in sources.items() if re.search(r"agent\.recv|decode_request", source)} == {
        "protocol",
        "server",
    }

    uses = set()
    for parent in ast.walk(ast.parse(sources["server"])):
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.Name) and node.id == "request" and isinstance(node.ctx, ast.Load):
                uses.add(ast.unparse(parent))
    assert {use.partition("(")[0] for use in uses} == {"not request", "request[0]", "protocol.decode_request"}


def test_security_md_gives_the_size_of_both() -> None:
    text = (ROOT / "SECURITY.md").read_text()
    for folder in ("privhelper/", "wesher/warden/"):
        (stated,) = re.findall(rf"`{folder}`, about ([\d,]+) lines of code", text)
        assert abs(sum(map(code_lines, (ROOT / folder).glob("*.py"))) - int(stated.replace(",", ""))) < 75
