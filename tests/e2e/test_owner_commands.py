"""An owner lets nodes in and evicts them, with real daemons, ssh-keygen, ssh-agent and sudo."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from tests.e2e.mesh import ask, await_mesh, managed_names, public_key, start, status
from tests.lab import Daemon, Lab, Node, until
from tests.lab.lab import wesher_command
from wesher.control.answers import Keys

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


def read_fingerprint(node: Node) -> str:
    """Return the fingerprint of the cluster key that the node uses."""
    return next(key["fingerprint"] for key in ask(node, Keys)["keys"] if key["part"] == "seals")


def sign(node: Node, *words: str) -> tuple[int, str, str]:
    """Run a command of the owner, and return its status and its output."""
    done = node.wesher(*words, "--owner-key", KEY, check=False)
    return done.returncode, done.stdout, done.stderr


def test_an_owner_lets_nodes_in_and_evicts_them(make_lab: Callable[[int], Lab]) -> None:
    """Only signed nodes have tunnels. An evicted one has none, and its name is free."""
    first, second, third = nodes = make_lab(3).nodes
    start_unsigned(*nodes)

    code, out, _ = sign(first, "approve", "--all", "--yes")
    assert (code, out) == (0, f"{first.name}  {public_key(first)}\n[1/1] approved\n")
    for node in (second, third):
        assert node.name not in managed_names(first)
        code, out, _ = sign(first, "approve", node.name, public_key(node))
        assert (code, out.splitlines()[-1]) == (0, "[1/1] approved")
    await_mesh(nodes)

    evicted = public_key(second)
    code, out, _ = sign(first, "revoke", second.name)
    lines = out.splitlines()
    assert (code, lines[0], lines[-1]) == (0, f"revoked {second.name} (key {evicted})", "[2/2] use it")
    assert lines[1] == f"new cluster key {read_fingerprint(first)}"
    until(lambda: set(managed_names(third)) == {first.name}, 10, "the other members know it")
    assert not first.ping(second.name)
    code, _, err = sign(first, "approve", second.name, evicted)
    assert (code, f"the key of {second.name} was revoked" in err) == (1, True)

    code, out, _ = sign(first, "revoke", public_key(third))
    assert (code, out.splitlines()[0]) == (0, f"revoked key {public_key(third)}")
    until(lambda: not managed_names(first), 10, "no tunnel is left")


@pytest.mark.cures("UNSIGNED_MEMBERS", "KEY_BEFORE_EVICTION")
def test_a_node_is_evicted_although_another_one_is_not_signed(make_lab: Callable[[int], Lab]) -> None:
    """A member without a certificate would not get a new cluster key. The commands say so, and what to do."""
    first, second, third = nodes = make_lab(3).nodes
    start_unsigned(*nodes, options=("--unsigned", third.name))
    for node in (first, second):
        assert sign(first, "approve", node.name, public_key(node))[0] == 0
    await_mesh(nodes)
    before = read_fingerprint(first)

    code, out, err = sign(first, "revoke", second.name)
    assert (code, read_fingerprint(first)) == (0, before)
    assert out.endswith("\nthe revoked node has no tunnels, but can still read and disrupt gossip\n")
    assert f"would not get the new one: {third.name}; approve them" in err
    assert "run: sudo wesher key rotate" in first.wesher("status", "--check", check=False).stdout

    assert sign(first, "approve", third.name, public_key(third))[0] == 0
    code, out, _ = sign(first, "key", "rotate")
    assert (code, out.splitlines()[-1]) == (0, "[2/2] use it")
    until(
        lambda: "key rotate" not in first.wesher("status", "--check", check=False).stdout, 10, "nothing is left to do"
    )


@pytest.mark.smoke
def test_a_node_with_a_new_key_replaces_the_former_one(make_lab: Callable[[int], Lab]) -> None:
    """The machine was installed again. The owner is asked, because an attacker could have the same wish."""
    first, second = nodes = make_lab(2).nodes
    _, old = start_unsigned(*nodes)
    assert sign(first, "approve", "--all", "--yes")[0] == 0
    assert sign(first, "approve", second.name, public_key(second))[0] == 0
    await_mesh(nodes)
    former = public_key(second)
    old.kill()
    second.run("rm", "-r", "/var/lib/wesher-priv", "/var/lib/wesher")
    owner = first.read(f"{KEY}.pub").decode().split()[1]
    start(second, "--owner", owner, "--join", first.address)
    until(lambda: public_key(second) not in ("(none)", former), 10, "it has another key")

    code, out, err = sign(first, "approve", second.name, public_key(second))
    assert (code, out) == (1, f"{second.name} was approved with key {former}; that key will be revoked\n")
    assert "nothing was signed, because there is no terminal to confirm on; if you are sure, pass --yes" in err
    assert sign(first, "approve", second.name, public_key(second), "--yes")[0] == 0
    await_mesh(nodes)


def test_each_refusal_says_what_to_do(make_lab: Callable[[int], Lab]) -> None:
    """Nothing is signed."""
    node, ownerless = make_lab(2).nodes
    start_unsigned(node)
    start(ownerless)
    key = public_key(node)
    make_key(node, "/run/other")

    def refuse(*words: str, node: Node = node) -> str:
        done = node.run("env", "HOME=/run", wesher_command(), *words, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        return done.stderr.removeprefix("wesher: error: ")

    assert refuse("approve", node.name, key).startswith("no owner key at /run/.ssh/wesher, and ssh-agent cannot sign; ")
    assert refuse("approve", node.name, key, "--owner-key", "/run/other").startswith(
        "/run/other.pub is not in this node's --owner; pass the right --owner-key, or add it to the LIST"
    )
    node.run("sh", "-c", "mount -t tmpfs -o size=4k tmpfs /tmp && ! cat /dev/zero >/tmp/full 2>/dev/null")
    assert refuse("approve", node.name, key, "--owner-key", KEY).startswith(
        "cannot write the files for ssh-keygen in /tmp: No space left on device; "
    )
    until(lambda: status(ownerless), 10, "the node without an owner is up")
    assert refuse("revoke", node.name, node=ownerless).startswith("this mesh has no owner to sign anything; ")
    assert refuse("revoke", node.name, "--owner-key", KEY) == f"{node.name} is this node; revoke it from another one\n"
    assert refuse("revoke", "node9", "--owner-key", KEY).startswith("no approved key is known for node9; ")


@pytest.mark.parametrize("signer", ["file", "agent"])
def test_the_key_of_the_user_who_calls_sudo_signs(make_lab: Callable[[int], Lab], signer: str) -> None:
    """sudo removes the variable that leads to ssh-agent, and the command finds it again. The record belongs to the
    user."""
    (node,) = make_lab(1).nodes
    node.run("useradd", "--create-home", "--home-dir", "/tmp/alice", "--shell", "/bin/sh", "alice")
    node.write("/etc/sudoers.d/alice", b"alice ALL=(ALL:ALL) NOPASSWD: ALL\n", mode=0o440)
    node.run("su", "-", "alice", "-c", "mkdir -m 700 .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/wesher")
    owner = node.read("/tmp/alice/.ssh/wesher.pub").decode().split()[1]
    start(node, "--owner", owner)
    until(lambda: status(node), 10, "the daemon is up")
    call = f"sudo {wesher_command()} approve --all --yes"
    if signer == "agent":
        call = f"ssh-agent sh -c 'ssh-add -q .ssh/wesher && rm .ssh/wesher* && ! sudo env | grep SSH_AUTH && {call}'"

    done = node.run("su", "-", "alice", "-c", call)

    assert done.stdout.splitlines()[-1] == "[1/1] approved"
    assert node.run("stat", "-c", "%U %a", "/tmp/alice/.ssh/wesher.signed").stdout == "alice 600\n"
