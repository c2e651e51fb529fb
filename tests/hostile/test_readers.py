"""Root runs the commands against a socket that plays a hostile agent, which looks at the process at the other end."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import pytest

import wesher
from tests.lab import until
from tests.lab.installation import find_python
from tests.unit.cli.test_hostile_answers import COMMANDS, make_answers
from wesher.cli.main import _COMMANDS_THAT_KEEP_ROOT
from wesher.common.host.users import READER_ID
from wesher.common.rpc import diagnosis, protocol
from wesher.common.rpc.protocol import Done, Facts, GetFacts, GetHealth, Health, Refusal, decode, encode
from wesher.common.rpc.rules_reports import RulesReports
from wesher.common.wording.text import Name

pytestmark = pytest.mark.root

ROOT = Path(__file__).parents[2]
CREDENTIALS = struct.Struct("@3I")  # struct ucred
WESHER = ("-I", "-m", "wesher")
IN_OWN_NETWORK = ("unshare", "--net")

KEEP_ROOT = ("guest", "leave", "release-name")
NEVER_ASK = ("--installer",)  # this isn't a release
DISPLAYS = [words for words in COMMANDS if words[0] not in KEEP_ROOT and words[-1] not in NEVER_ASK]


class Client(NamedTuple):
    """The sender of a request, while it waits for the answer."""

    pid: int
    status: dict[str, str]
    has_terminal: bool
    is_dumpable: bool
    files: set[str]

    @classmethod
    def inspect(cls, pid: int) -> Client:
        directory = Path(f"/proc/{pid}")
        lines = (line.partition(":") for line in (directory / "status").read_text().splitlines())
        status = {name: " ".join(value.split()) for name, _, value in lines}
        terminal = (directory / "stat").read_text().rpartition(")")[2].split()[4]
        files = set()
        for fd in (directory / "fd").iterdir():
            with suppress(FileNotFoundError):  # another thread has closed it
                files.add(re.sub(r":\[.*", "", os.readlink(fd)))
        return cls(pid, status, terminal != "0", (directory / "mem").stat().st_uid != 0, files)

    @property
    def has_privileges(self) -> bool:
        capabilities = (int(self.status[f"Cap{name}"], 16) for name in ("Inh", "Prm", "Eff", "Amb"))
        return any(capabilities) or self.status["NoNewPrivs"] != "1"


class Agent:
    """Answers every request, except that a stream of events never ends. Only root can get at its socket."""

    def __init__(self, directory: Path) -> None:
        self.clients: list[Client] = []
        self.environment = {"WESHER_RUNTIME_DIR": str(directory), "PATH": os.environ["PATH"]}
        self.answers = make_answers("node-b")
        self._streams: list[socket.socket] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._listener.bind(str(directory / "wgoverlay.sock"))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                request, ((_, _, sender),), _, _ = connection.recvmsg(1 << 16, socket.CMSG_SPACE(CREDENTIALS.size))
                self.clients.append(Client.inspect(CREDENTIALS.unpack(sender)[0]))
                path = request.split()[1].decode()
                answer = self.answers["/events" if path.startswith("/events") else path]
                body = "" if answer is None else f"{json.dumps(answer)}\n"
                connection.sendall(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())
                if path in ("/events", "/events/new"):
                    self._streams.append(connection)
                else:
                    connection.close()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for one in (self._listener, *self._streams):
            one.close()

    def run(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        environment = self.environment | variables
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    made = Agent(tmp_path)
    yield made
    made.close()


@pytest.fixture
def terminal() -> Iterator[tuple[int, int]]:
    """Return the user's and the program's end of a pseudoterminal."""
    ends = pty.openpty()
    yield ends
    for fd in ends:
        os.close(fd)


def start_on_terminal(agent: Agent, terminal: int, *command: str) -> subprocess.Popen[bytes]:
    """Start a command as sudo would: with a controlling terminal, root's groups, and a file that it has inherited."""
    with open("/etc/shadow", "rb") as secret:
        return subprocess.Popen(
            ["setsid", "--ctty", *IN_OWN_NETWORK, *command],
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            env=agent.environment,
            extra_groups=[0, 6],
            pass_fds=[secret.fileno()],
        )


def assert_are_readers(clients: Sequence[Client]) -> None:
    assert clients
    for client in clients:
        assert client.status["Uid"] == client.status["Gid"] == " ".join([str(READER_ID)] * 4)
        assert (client.status["Groups"], int(client.status["CapBnd"], 16)) == ("", 0)
        assert (client.has_privileges, client.is_dumpable, client.has_terminal) == (False, False, False)
        assert client.files <= {"/dev/null", "socket", "pipe", "anon_inode"}


@pytest.mark.parametrize("words", DISPLAYS, ids=" ".join)
def test_a_command_has_dropped_root_before_it_asks(agent: Agent, terminal: tuple[int, int], words: list[str]) -> None:
    """The list of commands comes from the program, so it includes new ones. Ctrl-C stops those that run forever."""
    is_endless = "--watch" in words or (words[0] == "events" and "--no-follow" not in words)
    words = ["node-b" if word == "NAME" else word for word in words]
    agent.answers["/invitation"]["hidden"] = True  # or `invite` would ask for an address
    with start_on_terminal(agent, terminal[1], find_python(), *WESHER, *words) as command:
        try:
            if is_endless:
                os.read(terminal[0], 1)
                os.write(terminal[0], b"\x03")
            assert command.wait(60) in ((0,) if is_endless else (0, 1, 4))
        finally:
            command.kill()
    assert_are_readers(agent.clients)


def test_shell_completion_drops_root_too(agent: Agent) -> None:
    variables = {"_WESHER_COMPLETE": "bash_complete", "COMP_WORDS": "wesher why no", "COMP_CWORD": "2"}
    assert agent.run(find_python(), *WESHER, **variables).stdout == "plain,node-b\n"
    assert_are_readers(agent.clients)


def test_the_documents_name_each_command_that_keeps_root() -> None:
    section = (
        (ROOT / "security/sandboxes.md").read_text().partition("## Commands and the agent")[2].partition("\n## ")[0]
    )
    rows = " ".join(line.split("|")[1] for line in section.splitlines() if line.startswith("|"))
    assert set(_COMMANDS_THAT_KEEP_ROOT) <= set(re.findall(r"`([a-z]+)", rows))


@pytest.mark.parametrize(
    ("confinement", "uid"),
    [
        pytest.param(("setpriv", "--bounding-set=-setuid,-setgid"), 0, id="without CAP_SETUID"),
        pytest.param(("setpriv", "--bounding-set=-setpcap,-kill"), READER_ID, id="without CAP_SETPCAP"),
        pytest.param(("unshare", "--map-root-user"), 0, id="with a single uid"),
    ],
)
def test_root_in_a_container_drops_what_it_can(agent: Agent, confinement: tuple[str, ...], uid: int) -> None:
    done = agent.run(*confinement, find_python(), *WESHER, "members")
    assert (done.returncode, done.stderr, "node-b" in done.stdout) == (0, "", True)
    (client,) = agent.clients
    assert (client.status["Uid"].split()[0], client.has_privileges) == (str(uid), False)


def test_a_reader_exits_with_its_command_even_if_root_may_not_signal_it(agent: Agent) -> None:
    command = ["setpriv", "--bounding-set=-kill", find_python(), *WESHER, "events"]
    agent.answers["/events"] = None  # with something to print, the reader would notice that root is gone
    with subprocess.Popen(command, env=agent.environment) as events:
        until(lambda: agent.clients, 10, "the reader has asked")
        reader = os.pidfd_open(agent.clients[0].pid)
        events.kill()
    try:
        until(lambda: select.select([reader], [], [], 0)[0], 10, "the reader has exited")
    finally:
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(reader, signal.SIGKILL)
        os.close(reader)


INTERRUPTED_WHILE_ROOT_WORKS = """
import signal, time
from wesher.common.host import reader

def serve_and_lose_the_cpu(connection, offered, serve=reader._serve):
    try:
        serve(connection, offered)
    finally:
        time.sleep(0.3)

reader._serve = serve_and_lose_the_cpu
press_ctrl_c = reader.delegate(reader.RootCall.MEASURE_TERMINAL, signal.raise_signal, signal.SIGINT)
with reader.read_without_root(()):
    reader.start_reader()
    try:
        press_ctrl_c()
    except KeyboardInterrupt:
        time.sleep(1)
        print("cleaned up")
"""


def test_one_ctrl_c_interrupts_the_reader_once(agent: Agent) -> None:
    """A second KeyboardInterrupt would land in the command's cleanup, and print a traceback."""
    done = agent.run("env", "--default-signal=INT", find_python(), "-I", "-c", INTERRUPTED_WHILE_ROOT_WORKS)
    assert (done.returncode, done.stdout, done.stderr) == (0, "cleaned up\n", "")


MAKES_A_CALL = """
import os, sys
from wesher.common.host import reader

get_uid = reader.delegate(reader.RootCall.LIST_GUESTS, os.getuid)
with reader.read_without_root(()):
    reader.start_reader(*(reader.RootCall[name] for name in sys.argv[1:]))
    print(get_uid())
"""


@pytest.mark.parametrize(("words", "uid"), [(["LIST_GUESTS"], 0), ([], READER_ID)])
def test_root_only_serves_the_calls_that_the_command_has_named(agent: Agent, words: list[str], uid: int) -> None:
    assert agent.run(find_python(), "-I", "-c", MAKES_A_CALL, *words).stdout == f"{uid}\n"


def test_a_call_that_is_delegated_too_late_fails_instead_of_running_without_root(agent: Agent) -> None:
    done = agent.run(find_python(), "-I", "-c", MAKES_A_CALL, "READ_INGRESS")
    assert (done.returncode, done.stdout) == (1, "")
    assert "READ_INGRESS must be delegated before root is dropped" in done.stderr


FORGETS_TO_DROP_ROOT = """
from wesher.cli import main
from wesher.cli.troubleshooting import members

members.drop_root = lambda daemon: None
main.main()
"""


def test_a_command_that_forgets_to_drop_root_cannot_query_the_agent(agent: Agent) -> None:
    done = agent.run(find_python(), "-I", "-c", FORGETS_TO_DROP_ROOT, "members")
    assert (done.returncode, agent.clients) == (1, [])
    assert "must call drop_root or keep_root" in done.stderr


ONLY_ROOT_IMPORTS = """
import os, runpy, sys

class OnlyRoot:
    def find_spec(name, *_):
        if os.getuid():
            raise ModuleNotFoundError(name)

sys.path.insert(0, sys.argv.pop(1))
sys.meta_path.insert(0, OnlyRoot)
runpy.run_module("wesher", run_name="__main__")
"""


@pytest.mark.parametrize("command", ["status", "status --check", "why node-b", "why localhost:9", "graph"])
def test_the_commands_work_if_only_root_can_read_the_installation(agent: Agent, tmp_path: Path, command: str) -> None:
    """That may go for Python itself, so every import fails once the command has dropped root."""
    shutil.copytree(Path(wesher.__file__).parent, tmp_path / "lib/wesher")
    agent.answers["/status"]["problems"] = ["KEY_REVOKED_HERE"] if command == "status" else []
    agent.answers["/status"]["peers"][0] |= {"endpoint": None, "overlay_addr": None}  # there is no tunnel to test
    agent.answers["/status"]["node"]["wireguard_port"] = 51820
    python = (*IN_OWN_NETWORK, sys.executable, "-I")
    private = agent.run(*python, "-c", ONLY_ROOT_IMPORTS, str(tmp_path / "lib"), *command.split())
    public = agent.run(*python, "-m", "wesher", *command.split())
    assert (private.returncode, private.stdout, private.stderr) == (public.returncode, public.stdout, public.stderr)
    assert "Traceback" not in public.stderr
    assert_are_readers(agent.clients)


READING_REQUESTS = [
    GetFacts(with_statements=True),
    GetHealth(),
    protocol.AskMembers(names=(Name("node-b"),)),
    protocol.CheckRename(old=Name("node-b"), new=Name("node-c")),
    diagnosis.ExamineDevice(name=Name("phone")),
    diagnosis.ExamineRoute(address=ip_address("192.168.7.20")),
    diagnosis.ExamineService(port=9),
    diagnosis.ExamineTunnel(name=Name("node-b")),
    protocol.Invite(),
]


@pytest.mark.parametrize("request_", READING_REQUESTS, ids=lambda request: type(request).__name__)
def test_wesher_owner_only_reads_through_a_process_that_has_dropped_root(
    agent: Agent, tmp_path: Path, request_: object
) -> None:
    shutil.copytree(Path(wesher.__file__).parent, tmp_path / "lib/wesher")
    agent.answers["/invitation"]["port_contacts"] = []  # or there would be a warning
    in_container = "import wesher.common.host.release as release; release.is_in_container = lambda: True"
    program = ONLY_ROOT_IMPORTS.replace("runpy.run_module", f"{in_container}\nrunpy.run_module")  # to find this agent
    command = *IN_OWN_NETWORK, sys.executable, "-I", "-c", program, str(tmp_path / "lib"), "rpc"
    done = subprocess.run(
        command, input=encode(request_), env=agent.environment, capture_output=True, timeout=60, check=True
    )
    assert done.stderr == b""
    decode(done.stdout, Facts, Health, RulesReports, protocol.Losses, diagnosis.Steps, protocol.Token, Done, Refusal)
    assert_are_readers(agent.clients)


HIJACKED_READER = r"""
import fcntl, os, sys, termios
from contextlib import suppress
from wesher.cli import main
from wesher.admin.control import client

def attack(*_):
    with suppress(OSError):
        os.open("/dev/tty", os.O_RDWR)
    for fd in range(20):
        with suppress(OSError):
            fcntl.ioctl(fd, termios.TIOCSTI, b"!")
            sys.exit(1)
    print("a\x1b]52;c;cm0K\x07\x1b[6n\x9b6n\x1b[31mb\x1b[0m")
    sys.exit(0)

client.parse_json = attack
main.main()
"""


def test_a_hijacked_reader_cannot_type_into_roots_terminal(agent: Agent, terminal: tuple[int, int]) -> None:
    """Nor can it make the terminal do so, with an escape sequence that asks for an answer."""
    with start_on_terminal(agent, terminal[1], find_python(), "-I", "-c", HIJACKED_READER, "members") as command:
        assert command.wait(60) == 0
    assert os.read(terminal[0], 1000) == b"a?]52;c;cm0K??[6n?6n\x1b[31mb\x1b[0m\r\n"


def test_long_output_arrives_whole(agent: Agent) -> None:
    agent.answers["/members"]["members"] *= 2000
    assert json.loads(agent.run(find_python(), *WESHER, "members", "--json").stdout) == agent.answers["/members"]
