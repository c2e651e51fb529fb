"""An owner lets nodes in and evicts them, with real daemons, ssh-keygen and sudo."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from ipaddress import ip_network
from itertools import count
from pathlib import Path

import pytest

from privhelper.addressing import derive
from tests.e2e.diagnosis import findings
from tests.e2e.mesh import await_mesh, managed_names, public_key, rename, start, status
from tests.e2e.owned_mesh import find
from tests.e2e.test_join_by_hand import SETTINGS, USERS, join
from tests.lab import Daemon, Lab, Node, Router, make_public, until
from tests.lab.faults import expect, expect_cause
from tests.lab.lab import wesher_command
from tests.lab.owners_computer import prepare_owner
from tests.lab.terminal import SIGN, run_on_terminal
from wesher.faults import Fault

pytestmark = pytest.mark.root

KEY = "/run/owner"  # the owner's private key on a node


def make_key(node: Node, path: str = KEY) -> str:
    """Make an owner's key on the node, and return the value of --owner."""
    node.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path)
    return node.read(f"{path}.pub").decode().split()[1]


def start_unsigned(*nodes: Node, options: Sequence[str] = ()) -> list[Daemon]:
    """Start a mesh whose owner's key is on the first node. No node is signed yet."""
    first, *others = nodes
    options = ("--owner", make_key(first), *options)
    running = [start(first, *options)]
    running += [start(node, "--join", first.address, *options) for node in others]
    for node in nodes:
        until(lambda n=node: status(n), 10, f"{node.name} is up")
    return running


def read_keys(node: Node) -> str:
    """Return the KEY of `wesher approve`."""
    own = status(node)["node"]
    return f"{own['public_key']}{own['gossip_key']}"


def sign(node: Node, *words: str) -> tuple[int, str, str]:
    """Run a command of the owner, and return its status and its output."""
    done = node.wesher(*words, "--owner-key", KEY, check=False)
    return done.returncode, done.stdout, done.stderr


def test_an_owner_lets_nodes_in_and_revokes_them(make_lab: Callable[[int], Lab]) -> None:
    """The thief of the second node has the mesh forget it first, which doesn't save him."""
    first, second, third = nodes = make_lab(3).nodes
    _, stolen, _ = start_unsigned(*nodes)

    assert sign(first, "approve")[0] == 0
    for node in (second, third):
        assert node.name not in managed_names(first)
        code, out, _ = sign(first, "approve", node.name, read_keys(node))
        assert (code, out.splitlines()[-1]) == (0, "[1/1] approved")
    await_mesh(nodes)

    revoked, keys = public_key(second), read_keys(second)
    code, _, err = sign(first, "approve", "alias", keys)
    assert (code, expect(Fault.COPIED_KEY, name=second.name).is_in(err)) == (1, True)

    reminder = f"wesher-owner revoke {second.name}\n"
    assert reminder in second.wesher("leave").stdout
    stolen.wait(10)
    until(lambda: reminder in first.wesher("forget", second.name, check=False).stdout, 10, "it is forgotten")
    assert reminder in first.wesher("forget", second.name).stdout
    first.run("rm", f"{KEY}.signed")
    code, out, err = sign(first, "revoke", second.name)
    assert (code, out.splitlines()[0], err) == (0, f"revoked {second.name} (key {revoked})", "")
    start(second, "--owner", first.read(f"{KEY}.pub").decode().split()[1], "--join", third.address)
    find(second, expect_cause(Fault.KEY_REVOKED_HERE), "status")
    assert set(managed_names(third)) == {first.name}
    code, _, err = sign(first, "approve", second.name, keys)
    assert (code, f"the key of {second.name} was revoked" in err) == (1, True)

    code, out, err = sign(first, "revoke", public_key(third))
    assert (code, out.splitlines()[0], err) == (0, f"revoked key {public_key(third)}", "")
    until(lambda: not managed_names(first), 10, "no tunnel is left")


def test_a_node_whose_address_is_taken_moves_to_the_one_that_approve_suggests(make_lab: Callable[[int], Lab]) -> None:
    first, second = nodes = make_lab(2).nodes
    start_unsigned(*nodes)
    taken, free = (str(derive(ip_network("10.0.0.0/8"), second.name.encode(), attempt)) for attempt in (0, 1))
    assert (
        sign(first, "approve")[0] == sign(first, "approve", "offline", ("B" * 42 + "A=") * 2, taken, "--wait=0")[0] == 0
    )

    code, _, err = sign(first, "approve", second.name, read_keys(second))
    assert (code, f"{taken} was approved for offline; run: " in err) == (1, True)
    assert sign(first, *err.partition("run: sudo wesher ")[2].split())[0] == 0
    await_mesh(nodes)
    assert managed_names(first) == {second.name: free}


@pytest.mark.cures("SIGNED_ADDRESS_TAKEN")
def test_two_owners_approve_one_address_and_another_approval_parts_the_nodes(make_lab: Callable[[int], Lab]) -> None:
    """Each owner signs while the two nodes know nothing of each other."""
    first, second = nodes = make_lab(2).nodes
    net = ip_network("10.70.0.0/24")
    address = derive(net, first.name.encode(), 0)
    twin = next(name for number in count() if derive(net, (name := f"twin{number}").encode(), 0) == address)
    rename(second, twin)
    options = "--owner", f"{make_key(first)},{make_key(second)}", "--overlay-net", str(net)
    start(first, *options)
    alone = start(second, *options)
    for node in nodes:
        until(lambda n=node: status(n), 10, f"{node.name} is up")
        assert sign(node, "approve")[0] == 0
    alone.kill()
    start(second, *options, "--join", first.address)

    def find_loser() -> list[Node]:
        conflict = expect_cause(Fault.SIGNED_ADDRESS_TAKEN)
        return [node for node in nodes if conflict.is_in(node.wesher("status", check=False).stdout)]

    until(find_loser, 20, "a node reports the conflict")
    assert sign(find_loser()[0], "approve")[0] == 0
    until(lambda: first.ping(twin) and second.ping(first.name), 20, "each has an address of its own")
    for node in nodes:
        until(lambda n=node: n.wesher("status", "--check", check=False).returncode == 0, 20, f"{node.name} is well")


@pytest.mark.cures("COPIED_KEY_HERE")
def test_a_key_under_another_name_is_replaced_as_approve_says(make_lab: Callable[[int], Lab]) -> None:
    first, second = nodes = make_lab(2).nodes
    _, daemon = start_unsigned(*nodes)
    for path in (KEY, f"{KEY}.pub"):
        second.write(path, first.read(path), mode=0o600)
    assert [sign(node, "approve")[0] for node in nodes] == [0, 0]
    await_mesh(nodes)
    owner = first.read(f"{KEY}.pub").decode().split()[1]

    def restart(running: Daemon) -> Daemon:
        running.kill()
        restarted = start(second, "--owner", owner, "--join", first.address)
        until(lambda: status(second), 10, "it is up again")
        return restarted

    rename(second, "renamed")
    second.run("rm", "-r", "/var/lib/wesher", "/var/lib/wesher-priv/wgoverlay.name")  # only the key is left
    daemon = restart(daemon)
    code, _, err = sign(second, "approve")
    assert code == 1
    ((key_file, old_name),) = re.findall(r"`sudo rm (\S+)`.* wesher-owner revoke (\S+)$", err)
    second.run("rm", key_file)
    restart(daemon)
    assert sign(second, "approve")[0] == sign(first, "revoke", old_name)[0] == 0
    until(lambda: first.ping("renamed") and set(managed_names(first)) == {"renamed"}, 20, "only the new name is left")
    for node in nodes:
        until(lambda n=node: n.wesher("status", "--check", check=False).returncode == 0, 20, f"{node.name} is well")


@pytest.mark.hosts("plain", because="it makes its own networks")
def test_a_node_behind_nat_is_listed_as_waiting_and_approved_by_its_fingerprint(
    make_lab: Callable[[int], Lab], tmp_path: Path
) -> None:
    """The owner has no login on it."""
    lab = make_lab(2)
    public, laptop = lab.nodes
    make_public(public)
    Router(lab, [laptop])
    start_unsigned(public)
    assert sign(public, "approve")[0] == 0
    token = public.wesher("invite").stdout.splitlines()[-1]
    laptop.write(SETTINGS, f"WESHER_USER={USERS}\n".encode())
    laptop.start_program(*shlex.split(join(laptop, token).stdout.splitlines()[-1])[1:])
    find(public, laptop.name, "status")
    assert findings(public) == []
    assert sign(public, "approve", "--all", "--yes")[0] == 0

    (words,) = re.findall(r"^ +wesher-owner (.+)", join(laptop, token).stdout, re.MULTILINE)
    assert (f"`wesher-owner {words}`" in laptop.wesher("status").stdout, len(words) < 50) == (True, True)
    session = run_on_terminal([*prepare_owner(tmp_path, public), *words.split()], {SIGN: "y"})
    assert session.status == 0, session.screen
    await_mesh(lab.nodes)
    assert status(public)["waiting"] == []


def test_wesher_owner_approves_and_revokes(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    first, second = nodes = make_lab(2).nodes
    start_unsigned(*nodes)
    owner = prepare_owner(tmp_path, *nodes)

    for node in nodes:
        assert run_on_terminal([*owner, "approve", node.name, read_keys(node)], {SIGN: "y"}).status == 0
    await_mesh(nodes)
    screen = run_on_terminal([*owner, "status"], {}, 90).screen
    assert re.search(rf"\n{second.name} +ok +{managed_names(first)[second.name]} ", screen)

    session = run_on_terminal([*owner, "revoke", second.name], {SIGN: "y"})
    assert (session.status, f" key {public_key(second)}\n" in session.screen) == (0, True)
    until(lambda: not managed_names(first), 10, "the tunnel is gone")


def test_a_node_with_a_new_key_replaces_the_former_one(make_lab: Callable[[int], Lab]) -> None:
    """The machine was installed again. The owner is asked, because an attacker could have the same wish."""
    first, second = nodes = make_lab(2).nodes
    _, old = start_unsigned(*nodes)
    assert sign(first, "approve", "--all", "--yes")[0] == 0
    assert sign(first, "approve", second.name, read_keys(second))[0] == 0
    await_mesh(nodes)
    former = public_key(second)
    old.kill()
    second.run("rm", "-r", "/var/lib/wesher-priv", "/var/lib/wesher")
    owner = first.read(f"{KEY}.pub").decode().split()[1]
    start(second, "--owner", owner, "--join", first.address)
    until(lambda: status(second)["node"]["public_key"] != former, 10, "it has another key")

    code, out, err = sign(first, "approve", second.name, read_keys(second))
    assert (code, out) == (1, f"{second.name} was approved with key {former}; that key will be revoked\n")
    assert "nothing was signed, because there is no terminal to confirm on; if you are sure, pass --yes" in err
    assert sign(first, "approve", second.name, read_keys(second), "--yes")[0] == 0
    await_mesh(nodes)


def test_each_refusal_says_what_to_do(make_lab: Callable[[int], Lab]) -> None:
    """Nothing is signed."""
    node, ownerless = make_lab(2).nodes
    start_unsigned(node)
    start(ownerless)
    key = read_keys(node)
    make_key(node, "/run/other")

    def refuse(*words: str, node: Node = node) -> str:
        done = node.run("env", "HOME=/run", wesher_command(), *words, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        return done.stderr.removeprefix("wesher: error: ")

    assert refuse("approve", node.name, key).startswith("no owner key at /run/.ssh/wesher.d/owner; ")
    assert refuse("approve", node.name, key, "--owner-key", "/run/other").startswith(
        "/run/other.pub is not in this node's --owner; use the right key"
    )
    node.run("sh", "-c", "mount -t tmpfs -o size=4k tmpfs /tmp && ! cat /dev/zero >/tmp/full 2>/dev/null")
    assert refuse("approve", node.name, key, "--owner-key", KEY).startswith(
        "cannot write the files for ssh-keygen in /tmp: No space left on device; "
    )
    until(lambda: status(ownerless), 10, "the node without an owner is up")
    assert refuse("revoke", node.name, node=ownerless).startswith("this mesh has no owner to sign anything; ")
    assert refuse("revoke", node.name, "--owner-key", KEY) == f"{node.name} is this node; revoke it from another node\n"
    assert refuse("revoke", "node9", "--owner-key", KEY).startswith("no approved key is known for node9; ")


def test_the_key_of_the_user_who_calls_sudo_signs(make_lab: Callable[[int], Lab]) -> None:
    """The record belongs to the user, too."""
    (node,) = make_lab(1).nodes
    node.run("useradd", "--create-home", "--home-dir", "/tmp/alice", "--shell", "/bin/sh", "alice")
    node.write("/etc/sudoers.d/alice", b"alice ALL=(ALL:ALL) NOPASSWD: ALL\n", mode=0o440)
    node.run("su", "-", "alice", "-c", "mkdir -p .ssh/wesher.d && ssh-keygen -qt ed25519 -N '' -f .ssh/wesher.d/owner")
    owner = node.read("/tmp/alice/.ssh/wesher.d/owner.pub").decode().split()[1]
    start(node, "--owner", owner)
    until(lambda: status(node), 10, "the daemon is up")

    done = node.run("su", "-", "alice", "-c", f"sudo {wesher_command()} approve")

    assert done.stdout.splitlines()[-1] == "[1/1] approved"
    assert node.run("stat", "-c", "%U %a", "/tmp/alice/.ssh/wesher.d/owner.signed").stdout == "alice 600\n"
