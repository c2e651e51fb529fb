"""The state file of a real daemon. wesher reads the files of the original, and the original reads wesher's.

No broken file, full disk or wrong directory makes a node forget its cluster key, or start a new cluster without a
warning.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.ci import skip_but_in_ci
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, INTERFACE, USERS, start, status

pytestmark = pytest.mark.root

GOLDEN = Path(__file__).parents[1] / "golden" / "mesh"
GO_026 = (GOLDEN / "state_go_0.2.6.json").read_bytes()
GO_MASTER = (GOLDEN / "state_go_master.json").read_bytes()
KEY_TEXT = json.loads(GO_MASTER)["ClusterKey"]
NODES = [("test3", "10.99.0.4"), ("test2", "10.99.0.3")]

DIRECTORY = "/var/lib/wesher"
FILE = f"{DIRECTORY}/wgoverlay.json"
OF_026 = f"{DIRECTORY}/state.json"


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine. Its state directory belongs to root, as after a wesher that ran as root."""
    node = make_lab(1).nodes[0]
    node.run("mkdir", "-m", "700", DIRECTORY)
    return node


def run(node: Node, *arguments: str) -> Daemon:
    """Start a daemon without a given key, and wait until it is up."""
    daemon = node.start("--user", USERS, *arguments)
    until(lambda: status(node), 10, "up")
    return daemon


def stop(daemon: Daemon) -> None:
    """Stop the daemon, which leaves the mesh and writes its state."""
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(15) == 0


def said(daemon: Daemon, node: Node) -> list[str]:
    """Return the log lines about the state file. The path of its directory is shortened."""
    lines = [line for line in daemon.stderr_text().splitlines() if "state" in line]
    return [line.partition("agent: ")[2].replace(DIRECTORY, "…") for line in lines]


def cluster_key(node: Node, interface: str = INTERFACE) -> str:
    """Return the key that the running daemon uses."""
    return node.wesher("key", "show", "--interface", interface).stdout.strip()


def names(node: Node) -> list[str]:
    """Return the names of the files in the state directory."""
    return sorted(node.run("ls", "-A", DIRECTORY).stdout.split())


def owner_and_mode(node: Node, path: str) -> tuple[int, int]:
    """Return the uid of a file, and its permission bits."""
    info = (node.inside.root / path.lstrip("/")).stat()
    return info.st_uid, info.st_mode & 0o7777


def saved_nodes(node: Node) -> list[tuple[str, str]]:
    """Return name and address of each member in the state file."""
    return [(entry["Name"], entry["Addr"]) for entry in json.loads(node.read(FILE))["Nodes"]]


# --- files of the original


@pytest.mark.covers("C-85", "C-86", "C-89")
def test_a_state_file_of_the_originals_master_branch_is_taken_over(node: Node) -> None:
    """File and directory belong to root, and get the agent as their owner. Key, members and metadata stay, and nothing
    is logged."""
    node.write(FILE, GO_MASTER, mode=0o644)

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    assert owner_and_mode(node, DIRECTORY) == (AGENT_UID, 0o700)
    assert owner_and_mode(node, FILE) == (AGENT_UID, 0o600)
    stop(daemon)
    assert saved_nodes(node) == NODES
    before = [entry["Meta"] for entry in json.loads(GO_MASTER)["Nodes"]]
    assert [entry["Meta"] for entry in json.loads(node.read(FILE))["Nodes"]] == before
    assert (names(node), said(daemon, node)) == (["wgoverlay.json"], [])


@pytest.mark.covers("C-85")
@pytest.mark.parametrize("interface", ["wgoverlay", "wg7"])
def test_a_state_file_of_version_0_2_6_is_read_once_for_any_interface(node: Node, interface: str) -> None:
    """Its file has another name, and stays unchanged for a return to this version. The next start reads wesher's own
    file."""
    node.write(OF_026, GO_026)

    daemon = node.start("--user", USERS, "--interface", interface)
    until(lambda: cluster_key(node, interface) == KEY_TEXT, 10, "up")
    stop(daemon)

    ours = json.loads(node.read(f"{DIRECTORY}/{interface}.json"))
    assert (ours["ClusterKey"], [(entry["Name"], entry["Addr"]) for entry in ours["Nodes"]]) == (KEY_TEXT, NODES)
    assert node.read(OF_026) == GO_026
    assert owner_and_mode(node, OF_026) == (AGENT_UID, 0o600)
    assert said(daemon, node) == [
        f"state file …/{interface}.json: missing, so wesher fell back to …/state.json",
    ]
    again = node.start("--user", USERS, "--interface", interface)
    until(lambda: cluster_key(node, interface) == KEY_TEXT, 10, "up again")
    assert said(again, node) == []


def test_a_state_file_of_version_0_2_6_with_hard_links_is_refused(node: Node) -> None:
    """Otherwise root would give another file to the agent, which is linked there."""
    node.write("/var/lib/precious", b"root's")
    node.run("ln", "/var/lib/precious", OF_026)

    daemon = node.start("--user", USERS)

    assert daemon.wait(15) == 1
    (line,) = daemon.stderr_text().splitlines()
    assert line == (
        f"wesher: error: state file {OF_026} is not a regular file, or has hard links; replace it with a copy"
    )
    assert owner_and_mode(node, "/var/lib/precious") == (0, 0o600)


def test_a_state_file_of_version_0_2_6_is_ignored_if_wesher_has_its_own(node: Node) -> None:
    """The agent does not read it, and does not become its owner."""
    node.write(FILE, GO_MASTER)
    node.write(OF_026, b"rubbish")

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    assert owner_and_mode(node, OF_026) == (0, 0o600)
    assert said(daemon, node) == []


SHAPE = f"""{{
  "ClusterKey": "{KEY_TEXT}",
  "Nodes": [
    {{
      "Name": "test3",
      "Addr": "10.99.0.4",
      "Wesher": {{
        "Seen": SEEN,
        "Last": "alive"
      }}
    }},
    {{
      "Name": "test2",
      "Addr": "10.99.0.3",
      "Wesher": {{
        "Seen": SEEN,
        "Last": "alive"
      }}
    }}
  ],
  "Wesher": {{
    "Version": 1,
    "Own": {{
      "NodeName": "node1",
      "Incarnation": INCARNATION,
      "Attempt": 0,
      "ClaimTime": CLAIM_TIME
    }},
    "MetaForm": "0.2"
  }}
}}"""

GO_READER = """
package main

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
)

type node026 struct {
	Name        string
	Addr        net.IP
	OverlayAddr net.IPNet
	PubKey      string
}

type nodeMaster struct {
	Name        string
	Addr        net.IP
	Meta        []byte
	OverlayAddr netip.Addr
	PubKey      string
}

func read(version string, file any) {
	text, err := os.ReadFile(os.Args[1])
	if err == nil {
		err = json.Unmarshal(text, file)
	}
	if err != nil {
		fmt.Println(version, "discards it")
		return
	}
	again, _ := json.Marshal(file)
	fmt.Println(string(again))
}

func main() {
	read("0.2.6", &struct{ ClusterKey []byte; Nodes []node026 }{})
	read("master", &struct{ ClusterKey []byte; Nodes []nodeMaster }{})
}
"""


@pytest.mark.covers("C-87")
def test_the_state_file_has_the_form_that_the_original_reads(node: Node) -> None:
    """Each byte is compared. The file has two spaces for each level, the key on its own line, no OverlayAddr, and no
    final newline."""
    node.write(OF_026, GO_026)

    stop(run(node))

    text = node.read(FILE).decode()
    own, seen = json.loads(text)["Wesher"]["Own"], json.loads(text)["Nodes"][0]["Wesher"]["Seen"]
    expected = SHAPE.replace("INCARNATION", str(own["Incarnation"])).replace("CLAIM_TIME", str(own["ClaimTime"]))
    assert text == expected.replace("SEEN", str(seen))


def build_go_reader(directory: Path) -> None:
    """Compile GO_READER to the program `reader` in this directory. Without Go, skip the test, or fail it in CI."""
    go = shutil.which("go")
    if go is None:
        skip_but_in_ci("NOT TESTED: Go is not installed, so nothing but the file's shape says that Go can read it")

    (directory / "main.go").write_text(GO_READER)
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "GOCACHE": str(directory / "cache")}
    environment |= {"GO111MODULE": "off", "GOFLAGS": "", "CGO_ENABLED": "0"}
    if "GOROOT" in os.environ:
        environment["GOROOT"] = os.environ["GOROOT"]
    subprocess.run([go, "build", "-o", "reader", "main.go"], cwd=directory, env=environment, check=True, timeout=100)


def read_by_go(directory: Path, content: bytes) -> list[Any]:
    """Give a state file to the reader in this directory. Return its lines, with those that are JSON decoded."""
    (directory / "state.json").write_bytes(content)
    done = subprocess.run([directory / "reader", directory / "state.json"], capture_output=True, check=True)
    return [json.loads(line) if line[0] == "{" else line for line in done.stdout.decode().splitlines()]


@pytest.mark.covers("C-87")
@pytest.mark.parametrize("former", [GO_026, GO_MASTER], ids=["0.2.6", "master"])
def test_the_original_can_read_the_state_file(node: Node, tmp_path: Path, former: bytes) -> None:
    """Go's own decoder reads it with the types of both versions. Each version discards the file of the other one."""
    build_go_reader(tmp_path)

    node.write(OF_026 if former is GO_026 else FILE, former)
    stop(run(node))

    for decoded in read_by_go(tmp_path, node.read(FILE)):
        assert decoded["ClusterKey"] == KEY_TEXT
        assert [(entry["Name"], entry["Addr"]) for entry in decoded["Nodes"]] == NODES
    metas = [entry.get("Meta") for entry in json.loads(former)["Nodes"]]
    assert [entry["Meta"] for entry in read_by_go(tmp_path, node.read(FILE))[1]["Nodes"]] == metas
    assert "master discards it" in read_by_go(tmp_path, GO_026)
    assert "0.2.6 discards it" in read_by_go(tmp_path, GO_MASTER)


# --- damaged files


@pytest.mark.covers("C-88")
def test_a_state_file_that_ends_after_the_key_loses_only_the_members(node: Node) -> None:
    """The node stays in its cluster, logs the problem, and keeps the damaged file."""
    node.write(FILE, GO_MASTER[:200])

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    (line,) = said(daemon, node)
    assert line.startswith("state file …/wgoverlay.json: not JSON: ")
    assert line.endswith(
        "; only its cluster key can be used; the previous file was backed up to …/wgoverlay.json.old-1"
    )
    assert node.read(f"{FILE}.old-1") == GO_MASTER[:200]
    assert json.loads(node.read(FILE))["ClusterKey"] == KEY_TEXT
    assert owner_and_mode(node, f"{FILE}.old-1") == (AGENT_UID, 0o600)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (GO_MASTER[: GO_MASTER.index(b'",')], "not JSON: "),
        (b"", "empty"),
        (b'{"Nodes": []}', "it has no cluster key"),
        (b"\0" * 4096, "not JSON: "),
    ],
    ids=["cut off in the key", "empty", "no key", "zeros"],
)
def test_a_state_file_without_a_complete_key_prevents_a_start_and_stays_as_it_is(
    node: Node, content: bytes, reason: str
) -> None:
    """The operator has not asked for a new cluster. With a given key, the node starts, and keeps a copy of the file."""
    node.write(FILE, content)

    daemon = node.start("--user", USERS)

    assert daemon.wait(15) == 1
    (line,) = daemon.stderr_text().splitlines()
    assert line.startswith(f"wesher: error: state file {FILE}: {reason}")
    assert line.endswith("; run `sudo wesher join`, or pass --cluster-key, or --init to start a new mesh")
    assert (node.read(FILE), names(node)) == (content, ["wgoverlay.json"])

    daemon = start(node)
    until(lambda: status(node), 10, "up with a key given")
    assert json.loads(node.read(FILE))["ClusterKey"] == CLUSTER_KEY_TEXT
    assert len(said(daemon, node)) == (reason != "it has no cluster key")


def test_a_state_file_of_a_newer_version_is_used_and_copied_once(node: Node) -> None:
    """So nothing is lost if an operator installs an older version. The next start logs nothing about it."""
    newer = json.loads(GO_MASTER) | {"Wesher": {"Version": 2, "Retired": ["x"]}}
    newer_text = json.dumps(newer, indent=2).encode()
    node.write(FILE, newer_text)

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    assert said(daemon, node) == [
        "state file …/wgoverlay.json: it was written by a later version of wesher, and this one only uses the parts "
        "that it knows; the previous file was backed up to …/wgoverlay.json.old-1"
    ]
    assert node.read(f"{FILE}.old-1") == newer_text
    stop(daemon)
    assert saved_nodes(node) == NODES
    again = run(node)
    assert (said(again, node), names(node)) == ([], ["wgoverlay.json", "wgoverlay.json.old-1"])


@pytest.mark.covers("C-32")
def test_another_given_key_does_not_destroy_the_saved_one(node: Node) -> None:
    """An operator can give a wrong --cluster-key-file, and then correct it."""
    node.write(FILE, GO_MASTER)

    daemon = start(node)
    until(lambda: status(node), 10, "up")

    assert said(daemon, node) == [
        "state file …/wgoverlay.json: the configured cluster key replaces the saved one; the previous file was "
        "backed up to …/wgoverlay.json.old-1"
    ]
    assert node.read(f"{FILE}.old-1") == GO_MASTER
    assert json.loads(node.read(FILE))["ClusterKey"] == CLUSTER_KEY_TEXT


# --- directories in which nothing can be written


def read_only(node: Node) -> None:
    """Make the state directory read-only from now on."""
    node.run("mount", "--bind", DIRECTORY, DIRECTORY)
    node.run("mount", "-o", "remount,bind,ro", DIRECTORY)


def full(node: Node, content: bytes | None) -> None:
    """Make the state directory a full disk of two pages. It has the state file, if there is `content`, and a useless
    file."""
    node.run("mount", "-t", "tmpfs", "-o", "size=8k,mode=0700", "tmpfs", DIRECTORY)
    if content is not None:
        node.write(FILE, content)
    rubbish = f"{DIRECTORY}/rubbish.json.old-1"
    done = node.run("dd", "if=/dev/zero", f"of={rubbish}", "bs=4096", check=False)
    assert "No space left" in done.stderr
    node.run("chown", "-R", f"{AGENT_UID}:{AGENT_UID}", DIRECTORY)


READ_ONLY, FULL = "Read-only file system", "No space left on device"


def make_unwritable(node: Node, why: str, content: bytes | None) -> None:
    """Make a state directory in which nothing can be written, with a state file if there is `content`."""
    if why == FULL:
        full(node, content)
        return
    if content is not None:
        node.write(FILE, content)
    node.run("chown", "-R", f"{AGENT_UID}:{AGENT_UID}", DIRECTORY)
    read_only(node)


def make_writable(node: Node, why: str) -> None:
    """Remove the useless file from the full disk, or mount the directory read-write."""
    if why == FULL:
        node.run("rm", f"{DIRECTORY}/rubbish.json.old-1")
    else:
        node.run("mount", "-o", "remount,bind,rw", DIRECTORY)


@pytest.mark.parametrize("why", [READ_ONLY, FULL])
def test_a_node_that_cannot_write_its_state_starts_with_the_saved_key(node: Node, why: str) -> None:
    """It logs the problem once, and writes the file as soon as that is possible."""
    make_unwritable(node, why, GO_MASTER)

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    line = f"state file …/wgoverlay.json: cannot be written: {why}; will retry"
    assert said(daemon, node) == [line]
    stop(daemon)
    assert said(daemon, node) == [line]
    assert node.read(FILE) == GO_MASTER

    daemon = run(node)
    make_writable(node, why)
    stop(daemon)
    assert said(daemon, node) == [line, "state file …/wgoverlay.json: writable again"]
    assert (json.loads(node.read(FILE))["ClusterKey"], saved_nodes(node)) == (KEY_TEXT, NODES)
    assert "Own" in json.loads(node.read(FILE))["Wesher"]


@pytest.mark.parametrize("why", [READ_ONLY, FULL])
def test_a_node_that_cannot_write_its_state_generates_no_key(node: Node, why: str) -> None:
    """The key would be lost when the process ends. Nodes that have joined with it would then be alone."""
    make_unwritable(node, why, None)
    before = names(node)

    daemon = node.start("--user", USERS)

    assert daemon.wait(15) == 1
    (line,) = daemon.stderr_text().splitlines()
    assert line == (
        f"wesher: error: state file {FILE} cannot be written: {why}, so the cluster key would be lost; make it "
        "writable, or pass a key"
    )
    assert "key generated" not in daemon.stdout_text()
    assert names(node) == before


@pytest.mark.parametrize("why", [READ_ONLY, FULL])
def test_a_node_that_cannot_write_its_state_starts_with_a_given_key(node: Node, why: str) -> None:
    """The key is not lost, because the operator has it."""
    make_unwritable(node, why, None)

    daemon = start(node)
    until(lambda: status(node), 10, "up")

    assert cluster_key(node) == CLUSTER_KEY_TEXT
    assert said(daemon, node) == [f"state file …/wgoverlay.json: cannot be written: {why}; will retry"]
    make_writable(node, why)
    stop(daemon)
    assert json.loads(node.read(FILE))["ClusterKey"] == CLUSTER_KEY_TEXT


@pytest.mark.parametrize("why", [READ_ONLY, FULL])
def test_a_damaged_state_file_is_not_overwritten_before_it_is_copied(node: Node, why: str) -> None:
    """The disk has no room for the copy. The node uses the key of the file, and makes the copy as soon as possible."""
    damaged = GO_MASTER[:200]
    make_unwritable(node, why, damaged)

    daemon = run(node)

    assert cluster_key(node) == KEY_TEXT
    (line,) = said(daemon, node)
    assert line.endswith(f"; only its cluster key can be used; cannot be written: {why}; will retry")
    assert node.read(FILE) == damaged
    if why == FULL:
        node.run("mount", "-o", "remount,size=64k", DIRECTORY)
    make_writable(node, why)
    stop(daemon)
    assert (
        said(daemon, node)[-1]
        == "state file …/wgoverlay.json: the previous file was backed up to …/wgoverlay.json.old-1"
    )
    assert node.read(f"{FILE}.old-1") == damaged
    assert json.loads(node.read(FILE))["ClusterKey"] == KEY_TEXT


@pytest.mark.parametrize("why", [READ_ONLY, FULL])
def test_init_is_refused_if_the_old_state_cannot_be_copied(node: Node, why: str) -> None:
    """So the node does not lose the key of its old cluster."""
    make_unwritable(node, why, GO_MASTER)

    daemon = node.start("--user", USERS, "--init")

    assert daemon.wait(15) == 1
    (line,) = daemon.stderr_text().splitlines()
    assert line == f"wesher: error: --init: state file {FILE} cannot be copied: {why}"
    assert node.read(FILE) == GO_MASTER


def test_a_read_only_state_directory_of_root_is_refused_in_one_line(node: Node) -> None:
    """The agent could not even read it."""
    node.write(FILE, GO_MASTER)
    read_only(node)

    daemon = node.start("--user", USERS)

    assert daemon.wait(15) == 1
    (line,) = daemon.stderr_text().splitlines()
    assert line.startswith(f"wesher: error: {FILE} cannot be given to uid {AGENT_UID}: {READ_ONLY}; run: chown ")


@pytest.mark.smoke
def test_a_killed_daemon_returns_with_its_key_and_its_members(node: Node) -> None:
    """All its processes are killed at once, as in a power failure. The test does this several times."""
    node.write(FILE, GO_MASTER)
    for _ in range(4):
        daemon = run(node)
        os.kill(daemon.agent_pid, signal.SIGKILL)
        with suppress(ProcessLookupError):  # it may already have ended with its agent
            daemon.signal(signal.SIGKILL)
        daemon.wait(15)
        assert json.loads(node.read(FILE))["ClusterKey"] == KEY_TEXT
        assert saved_nodes(node) == NODES
        if node.backend == USERSPACE:  # the kernel's link stays until the next start replaces it
            until(lambda: INTERFACE not in node.links(), 10, "the link is gone")
