"""The running processes of both layouts have only what docs/internals/processes.md lists, as /proc shows it. If one
process ends, the processes that depend on it end too."""

import base64
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.lab import wesher_command
from tests.lab.layouts import LAYOUTS, Layout, Running
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY,
    CLUSTER_KEY_TEXT,
    HELPER_UID,
    INTERFACE,
    KEY_FILE,
    has_nothing_left,
    join_up,
    peer_keys,
    public_key,
    start,
    start_mesh,
    status,
)
from tests.lab.processes import (
    DESCRIPTORS,
    all_of,
    capabilities,
    descriptors,
    proc_status,
)
from tests.lab.split_layout import as_user, helper_socket, start_helper, start_wireguard
from wesher.launcher.log_process import COMMAND

pytestmark = [pytest.mark.root, pytest.mark.backend(USERSPACE)]  # wireguard-go is one of the processes

NET_ADMIN = 1 << 12
CLEAN_ENVIRONMENT = {"PATH", "LANG"}


def holds_a_terminal(pid: int) -> bool:
    """Return whether one of the process's descriptors is a terminal."""
    return any(os.readlink(f"/proc/{pid}/fd/{fd}").startswith("/dev/pts/") for fd in os.listdir(f"/proc/{pid}/fd"))


def list_terminal_holders(program: Daemon) -> set[str]:
    """Return the start of the command line of each of the program's descendants that has a terminal open."""
    return {" ".join(argv[:4]) for pid, argv in program.children().items() if holds_a_terminal(pid)}


def find_process(command_lines: dict[int, list[str]], word: str) -> int:
    """Return the pid of the only process that has this word in its command line."""
    (pid,) = (pid for pid, argv in command_lines.items() if word in argv)
    return pid


def writes_to(writer_pid: int, reader_pid: int) -> bool:
    """Return whether the stdout or stderr of one process is the stdin of another."""
    stdin = os.readlink(f"/proc/{reader_pid}/fd/0")
    return stdin in {os.readlink(f"/proc/{writer_pid}/fd/{fd}") for fd in (1, 2)}


def fill(pipe: str) -> int:
    """Write into a pipe until it is full, and return the number of bytes."""
    written, fd = 0, os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        while True:
            written += os.write(fd, b"x")
    os.close(fd)
    return written


def is_gone(pid: int) -> bool:
    """Return whether the process has ended. A zombie has ended too."""
    try:
        return proc_status(pid)["State"].startswith("Z")
    except (FileNotFoundError, ProcessLookupError):
        return True


def forms_of(key: bytes) -> list[bytes]:
    """Return the forms in which a key could be written somewhere."""
    return [key, key.hex().encode(), base64.b64encode(key)]


def has_cluster_key(content: bytes) -> bool:
    """Return whether the cluster key occurs in `content`, in any of its forms."""
    return any(form in content for form in forms_of(CLUSTER_KEY))


def writable_memory(pid: int) -> Iterator[bytes]:
    """Yield each writable region of a process's memory."""
    with open(f"/proc/{pid}/mem", "rb") as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            span, mode = line.split()[:2]
            if not mode.startswith("rw"):
                continue
            low, high = (int(part, 16) for part in span.split("-"))
            try:
                memory.seek(low)
                yield memory.read(high - low)
            except (OSError, ValueError):
                continue  # no process can read [vvar] and similar regions


def files_of(node: Node) -> Iterator[tuple[str, bytes]]:
    """Yield path and content of every file in the node's own directories."""
    for top in ("/run", "/var/lib", "/etc", "/tmp"):
        for path in (node.inside.root / top.lstrip("/")).rglob("*"):
            if path.is_file() and not path.is_symlink():
                yield str(path), path.read_bytes()


Pair = tuple[Node, Running]


@pytest.fixture(scope="module")
def pairs() -> Iterator[dict[str, Pair]]:
    """Start a mesh of two nodes in each layout, and return the first node of each. Tests must not change them."""
    with ExitStack() as stack:
        labs = {name: stack.enter_context(Lab(2, backend=USERSPACE)) for name in LAYOUTS}
        yield {name: (lab.nodes[0], join_up(LAYOUTS[name].start, lab.nodes)[0]) for name, lab in labs.items()}


@pytest.fixture
def either(layout: Layout, pairs: dict[str, Pair]) -> Pair:
    """Return the node of each layout in turn."""
    return pairs[layout.name]


@pytest.fixture
def pair(pairs: dict[str, Pair]) -> Pair:
    """Return the node that the launcher started."""
    return pairs["launched"]


@pytest.mark.smoke
def test_each_process_has_its_own_uid_and_only_its_capabilities(either: Pair) -> None:
    """Agent and warden have none, and the helper has CAP_NET_ADMIN. None can get more, or is in a group of root."""
    _, running = either
    found = all_of(running)

    owners = dict.fromkeys(found, HELPER_UID) | {"agent": AGENT_UID}
    ours = {name: pid for name, pid in found.items() if name != "wireguard-go" or "log process" in found}
    for name, pid in found.items():
        fields = proc_status(pid)
        assert [str(owners[name])] * 4 == fields["Uid"].split()
        assert [str(owners[name])] * 4 == fields["Gid"].split()
        assert fields["Groups"] == ""
        assert name not in ours or fields["NoNewPrivs"] == "1"
    nothing = {"CapInh": 0, "CapPrm": 0, "CapEff": 0, "CapBnd": 0, "CapAmb": 0}
    helper, agent = capabilities(found["helper"]), capabilities(found["agent"])
    assert nothing | {"CapPrm": NET_ADMIN, "CapEff": NET_ADMIN} == helper
    assert nothing == capabilities(found["warden"])
    assert proc_status(found["helper"])["Seccomp"] == proc_status(found["warden"])["Seccomp"] == "2"
    if "log process" in found:
        assert nothing == agent == capabilities(found["log process"])
        assert nothing == capabilities(found["wireguard-go"])
    else:  # an agent that starts without capabilities cannot empty its bounding set
        assert nothing == agent | {"CapBnd": 0}


def test_no_process_has_a_descriptor_that_is_not_listed(either: Pair, layout: Layout) -> None:
    """So none has leaked from the shell, the launcher or another process."""
    _, running = either
    found = all_of(running)

    for name, expected in DESCRIPTORS[layout.name].items():
        until(lambda n=name, e=expected: e == descriptors(found[n]), 5, f"{name}'s descriptors when nothing is asked")


@pytest.mark.parametrize("closed", ["0", "1", "2", "0 1 2"])
def test_a_closed_standard_descriptor_does_not_make_the_hosts_file_an_output(
    make_lab: Callable[[int], Lab], closed: str
) -> None:
    """The first file that a program opens gets the free number. Then every line of the log would go into this file."""
    node = make_lab(1).nodes[0]
    before = node.hosts()
    closing = " ".join(f"{fd}>&-" for fd in closed.split())
    command = f"exec {wesher_command()} --user {AGENT_UID}:{HELPER_UID} --log-level debug {closing}"
    daemon = node.start_program("sh", "-c", command)
    until(lambda: status(node), 10, "up")

    daemon.signal(signal.SIGTERM)

    assert daemon.wait(10) == 0
    assert before == node.hosts()


def test_no_process_has_the_operators_environment(either: Pair) -> None:
    """A separate helper is not checked, because its service manager gives it an environment."""
    _, running = either
    pids = all_of(running)

    checked_processes = ("helper", "warden", "agent", "log process") if "log process" in pids else ("helper", "agent")
    for name in checked_processes:
        entries = Path(f"/proc/{pids[name]}/environ").read_bytes().split(b"\0")
        names = {entry.partition(b"=")[0].decode() for entry in entries if entry}
        assert names - ({"PWD"} if name == "log process" else set()) == CLEAN_ENVIRONMENT  # the shell adds it


@pytest.mark.covers("T-29")
def test_only_root_can_read_memory_and_descriptors_of_agent_and_helper(either: Pair) -> None:
    """All three processes are non-dumpable, so /proc shows these things only to root, not even to their own uid."""
    node, running = either

    for name, pid in all_of(running).items():
        if name not in ("agent", "warden", "helper"):
            continue
        assert os.stat(f"/proc/{pid}/mem").st_uid == 0
        inner = proc_status(pid)["NSpid"].split()[-1]
        for uid in (AGENT_UID, HELPER_UID):
            peek = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "head", "-c1"]
            assert node.run(*peek, f"/proc/{inner}/environ", check=False).returncode != 0


def test_the_agent_has_its_own_session_without_a_terminal(pair: Pair) -> None:
    """Otherwise it could type commands into the operator's shell with TIOCSTI."""
    _, daemon = pair

    found = all_of(daemon)
    assert os.getsid(found["agent"]) == found["agent"]
    assert os.getsid(found["wireguard-go"]) == found["wireguard-go"]


@pytest.mark.covers("T-22")
def test_only_helper_and_wireguard_have_the_private_key(either: Pair) -> None:
    """It is in no file, environment or argument list, and never in the memory of the agent or the warden."""
    node, running = either
    key = base64.b64decode(node.run("wg", "show", INTERFACE, "private-key").stdout)
    assert len(key) == 32

    for pid in all_of(running).values():
        for what in ("environ", "cmdline"):
            content = Path(f"/proc/{pid}/{what}").read_bytes()
            assert not any(form in content for form in forms_of(key))
    for path, content in files_of(node):
        assert not any(form in content for form in forms_of(key)), path
    for pid in (running.agent_pid, running.pid):
        assert not any(form in region for region in writable_memory(pid) for form in forms_of(key))
    # The same search finds the cluster key, so this test can fail.
    assert any(CLUSTER_KEY in region for region in writable_memory(running.agent_pid))


@pytest.mark.covers("C-32")
@pytest.mark.parametrize("way", ["option", "option with =", "environment", "file"])
def test_only_the_agent_and_its_state_file_have_the_cluster_key(make_lab: Callable[[int], Lab], way: str) -> None:
    """This is true for every way to give the key. It is in no argument list and no environment, and the helper never
    has it."""
    node = make_lab(1).nodes[0]
    users = ("--user", f"{AGENT_UID}:{HELPER_UID}")
    match way:
        case "option":
            daemon = node.start(*users, "--cluster-key", CLUSTER_KEY_TEXT)
        case "option with =":
            daemon = node.start(*users, f"--cluster-key={CLUSTER_KEY_TEXT}")
        case "environment":
            daemon = node.start(*users, env={"WESHER_CLUSTER_KEY": CLUSTER_KEY_TEXT})
        case _:
            daemon = start(node)
    until(lambda: status(node), 10, "up")
    assert node.wesher("key", "show").stdout.strip() == CLUSTER_KEY_TEXT

    for pid in all_of(daemon).values():
        for what in ("environ", "cmdline"):
            content = Path(f"/proc/{pid}/{what}").read_bytes()
            assert not has_cluster_key(content)
    for name in ("helper", "wireguard-go", "log process", "warden"):
        pid = all_of(daemon)[name]
        assert not any(has_cluster_key(region) for region in writable_memory(pid)), name

    given_files = {str(node.inside.root / "run/cluster.key")} if way == "file" else set()
    holders = {path for path, content in files_of(node) if has_cluster_key(content)}
    state = node.inside.root / "var/lib/wesher/wgoverlay.json"
    assert holders - given_files == {str(state)}
    assert (state.stat().st_uid, state.stat().st_mode & 0o777) == (AGENT_UID, 0o600)
    assert (state.parent.stat().st_uid, state.parent.stat().st_mode & 0o777) == (AGENT_UID, 0o700)


@pytest.mark.covers("C-75")
@pytest.mark.parametrize("victim", ["warden", "helper", "agent", "wireguard-go"])
def test_killing_one_process_ends_the_others_within_a_second(make_lab: Callable[[int], Lab], victim: str) -> None:
    """After SIGKILL, a process cannot inform the others. The link is gone too, and the names are held."""
    lab = make_lab(2)
    node = lab.nodes[0]
    daemon = start_mesh(lab.nodes)[0]
    found = all_of(daemon)

    os.kill(found[victim], signal.SIGKILL)

    until(lambda: all(map(is_gone, found.values())), 1, f"all end when the {victim} is killed")
    until(lambda: INTERFACE not in node.links(), 1, "the link is gone")
    assert daemon.wait(5) == (-signal.SIGKILL if victim == "warden" else 1)
    assert ("privileged process was killed by signal 9" in daemon.stderr_text()) == (victim == "helper")
    assert victim != "helper" or "wireguard-go has exited" not in daemon.stderr_text()
    assert has_nothing_left(node, but_held={lab.nodes[1].name})


@pytest.mark.covers("C-76")
def test_a_start_after_a_kill_removes_the_old_hosts_lines(make_lab: Callable[[int], Lab]) -> None:
    """A killed helper leaves them. The next helper takes them over, so that `leave` removes them."""
    lab = make_lab(2)
    node = lab.nodes[0]
    before = node.hosts()
    daemon = start_mesh(lab.nodes)[0]
    daemon.signal(signal.SIGKILL)
    daemon.wait(5)
    assert b"managed automatically" in node.hosts()
    until(lambda: INTERFACE not in node.links(), 1, "the link is gone")

    again = start(node)
    until(lambda: status(node), 5, "up again")
    again.signal(signal.SIGTERM)

    assert again.wait(10) == 0
    node.wesher("leave")
    assert before == node.hosts()


def test_the_helper_ends_if_the_agent_cannot_start(make_lab: Callable[[int], Lab]) -> None:
    """The agent's port is taken. Everything ends with one line about it, and nothing is left."""
    node = make_lab(1).nodes[0]
    script = (
        "import socket; s = socket.socket(); s.bind(('0.0.0.0', 7946)); s.listen(); print('ok', flush=True); s.accept()"
    )
    blocker = node.start_program("python3", "-c", script)
    until(lambda: "ok" in blocker.stdout_text(), 5, "the port is taken")

    daemon = start(node)

    assert daemon.wait(15) == 1
    errors = [line for line in daemon.stderr_text().splitlines() if "error" in line]
    assert [line.partition(";")[0] for line in errors] == [
        "wesher: error: cannot bind 0.0.0.0 port 7946: Address already in use"
    ]
    assert has_nothing_left(node)


def test_only_root_and_the_agents_group_can_use_the_control_socket(pair: Pair) -> None:
    """This socket gives out the cluster key. Therefore it belongs to the agent, and has the mode 0660."""
    node, _ = pair
    control = node.inside.root / "run/wesher/wgoverlay.sock"
    assert (control.stat().st_uid, control.stat().st_gid, control.stat().st_mode & 0o777) == (
        AGENT_UID,
        AGENT_UID,
        0o660,
    )

    def may_write(*groups: str) -> bool:
        who = ["setpriv", "--reuid=61003", "--regid=61003", *groups]
        return node.run(*who, "test", "-w", "/run/wesher/wgoverlay.sock", check=False).returncode == 0

    assert not may_write("--clear-groups")
    assert may_write(f"--groups={AGENT_UID}")


@pytest.mark.covers("T-33", "C-58")
def test_agent_and_wireguard_do_not_have_the_operators_terminal_open(make_lab: Callable[[int], Lab]) -> None:
    """A process with an open terminal can switch off its echo, and read what the operator types. The new cluster key is
    still shown there."""
    node = make_lab(1).nodes[0]
    command = f"{wesher_command()} --user {AGENT_UID}:{HELPER_UID}"
    terminal = node.start_program("script", "--quiet", "--return", "--command", command, "/dev/null")

    until(lambda: "new cluster key generated: " in terminal.stdout_text(), 10, "the key is on the terminal")

    until(lambda: status(node), 10, "up")
    key = node.wesher("key", "show").stdout.strip()
    assert f"new cluster key generated: {key}" in terminal.stdout_text()

    helper = find_process(terminal.children(), "wesher.warden")
    holders = list_terminal_holders(terminal)
    assert not any("wesher.agent" in argv or "wireguard-go" in argv for argv in holders)
    assert any("cat -v" in argv for argv in holders)  # the search works
    os.kill(helper, signal.SIGINT)
    assert terminal.wait(10) == 0


def test_escape_sequences_of_a_hostile_agent_do_not_reach_the_output(make_lab: Callable[[int], Lab]) -> None:
    """The log process writes them as visible text."""
    node = make_lab(1).nodes[0]
    daemon = start(node)
    until(lambda: status(node), 10, "up")

    with open(f"/proc/{daemon.agent_pid}/fd/2", "wb", buffering=0) as agents_stderr:
        agents_stderr.write(b"\x1b]0;owned\x07 and \xc3\xa9\n")

    until(lambda: "^[]0;owned^G and M-CM-)\n" in daemon.stderr_text(), 5, "it is spelled out")


def test_only_the_log_process_writes_into_the_operators_pipe(make_lab: Callable[[int], Lab]) -> None:
    """An example is `wesher 2>&1 | tee log`. The agent has another pipe, and the log process writes its escape
    sequences as visible text."""
    node = make_lab(1).nodes[0]
    piped = node.start_program("sh", "-c", f"{wesher_command()} --user {AGENT_UID}:{HELPER_UID} 2>&1 | cat")
    until(lambda: status(node), 10, "up")

    children = piped.children()
    (cat,) = (pid for pid, argv in children.items() if argv == ["cat"])
    holders = {" ".join(argv) for pid, argv in children.items() if pid != cat and writes_to(pid, cat)}
    assert {" ".join(COMMAND), "cat -v"} == holders

    agent = find_process(children, "wesher.agent")
    with open(f"/proc/{agent}/fd/2", "wb", buffering=0) as agents_stderr:
        agents_stderr.write(b"\x1b[2J\n")
    until(lambda: "^[[2J" in piped.stdout_text(), 5, "it is spelled out")


@pytest.mark.covers("T-34")
def test_a_log_process_that_hangs_costs_only_log_lines(make_lab: Callable[[int], Lab]) -> None:
    """This happens if the operator presses Ctrl-S. Agent and helper continue to work, and can be stopped."""
    lab = make_lab(2)
    node, other = lab.nodes
    daemon = start(node, "--log-level", "debug")
    start(other, "--join", node.address)
    until(lambda: status(node)["mesh"]["alive"] == 2, 10, "both are up")
    log = all_of(daemon)["log process"]
    os.kill(log, signal.SIGSTOP)
    assert fill(f"/proc/{daemon.agent_pid}/fd/2") > 0

    key = public_key(other)
    lab.nodes[1].daemons[0].signal(signal.SIGTERM)

    until(lambda: key not in peer_keys(node), 5, "it still receives a leave, and logs it")
    until(lambda: status(node)["mesh"]["left"] == 1, 5, "it still answers")
    daemon.signal(signal.SIGTERM)
    until(lambda: INTERFACE not in node.links(), 5, "it stops after SIGTERM")
    os.kill(log, signal.SIGCONT)
    assert daemon.wait(10) == 0


@pytest.mark.covers("T-24")
def test_the_kernel_kills_an_agent_that_does_not_end_with_its_helper(make_lab: Callable[[int], Lab]) -> None:
    """The agent hangs, and the helper's uid may not kill it. The kernel kills the agent when the helper's end of a pipe
    closes."""
    node = make_lab(1).nodes[0]
    daemon = start(node)
    until(lambda: status(node), 10, "up")
    agent = daemon.agent_pid
    os.kill(agent, signal.SIGSTOP)

    daemon.signal(signal.SIGTERM)

    assert daemon.wait(40) == 1
    until(lambda: is_gone(agent), 5, "the agent is gone too")
    assert has_nothing_left(node)
    again = start(node)
    until(lambda: status(node), 10, "and the next start finds its port free")
    assert again.alive()


def test_an_agent_that_hangs_ends_and_is_logged_if_all_processes_get_sigterm(make_lab: Callable[[int], Lab]) -> None:
    """systemd sends the signal to all processes with KillMode=control-group. The log process must not end before the
    last line."""
    node = make_lab(1).nodes[0]
    daemon = start(node)
    until(lambda: status(node), 10, "up")
    agent = daemon.agent_pid
    os.kill(agent, signal.SIGSTOP)

    found = all_of(daemon)
    for name in ("log process", "wireguard-go", "helper", "warden"):
        os.kill(found[name], signal.SIGTERM)

    assert daemon.wait(40) == 1
    until(lambda: is_gone(agent), 5, "the agent is gone too")
    until(lambda: "ERROR helper: " in daemon.stderr_text(), 5, "the log has the helper's last line")


def test_the_main_process_ends_last(make_lab: Callable[[int], Lab]) -> None:
    """When it ends, a service manager kills all remaining processes. The last lines of the log would then be lost."""
    (node,) = make_lab(1).nodes
    daemon = start(node)
    until(lambda: status(node), 10, "up")
    others = daemon.children()
    assert len(others) == 5
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(15) == 0
    assert [others[pid] for pid in others if not is_gone(pid)] == []


@pytest.mark.covers("T-33")
def test_the_agent_of_the_split_layout_does_not_have_the_terminal_open(make_lab: Callable[[int], Lab]) -> None:
    """Otherwise it could ask the operator for a password, and read it."""
    node = make_lab(1).nodes[0]
    start_wireguard(node)
    start_helper(node)
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    node.run("chown", str(AGENT_UID), KEY_FILE)
    command = f"{wesher_command()} --helper-socket {helper_socket()} --cluster-key-file {KEY_FILE} --log-level debug"
    as_agent = " ".join((*as_user(AGENT_UID), command))
    terminal = node.start_program("script", "--quiet", "--return", "--command", as_agent, "/dev/null")
    until(lambda: status(node), 10, "up")

    holders = list_terminal_holders(terminal)
    assert not any("wesher.agent" in argv for argv in holders)
    assert any("cat -v" in argv for argv in holders)  # the search works
    until(lambda: "DEBUG agent: 'node1' is " in terminal.stdout_text(), 5, "what it says is on the terminal")

    agent = find_process(terminal.children(), "wesher.agent")
    for fd in (1, 2):  # so Ctrl-S costs log lines, but no answers to pings
        flags = re.search(r"(?m)^flags:\s*([0-7]+)$", Path(f"/proc/{agent}/fdinfo/{fd}").read_text())
        assert flags is not None
        assert int(flags[1], 8) & os.O_NONBLOCK
    os.kill(agent, signal.SIGINT)
    assert terminal.wait(10) == 0
