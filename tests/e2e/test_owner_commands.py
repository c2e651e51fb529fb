"""An owner lets nodes in and evicts them, with wesher-owner and real daemons that were started by hand."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import count
from pathlib import Path

import pytest

from tests.e2e.diagnosis import findings
from tests.e2e.test_join_by_hand import SETTINGS, USERS, join
from tests.lab import Daemon, Lab, Node, Router, make_public, until
from tests.lab.faults import expect_cause
from tests.lab.lab import wesher_command
from tests.lab.mesh import await_mesh, managed_names, public_key, rename, start, status
from tests.lab.owned_daemons import find
from tests.lab.owners_computer import (
    OWNER_KEY,
    approve_by_keys,
    prepare_owner,
    read_keys,
    run_owner_on,
    settle_owner_on,
)
from tests.lab.terminal import SIGN, run_on_terminal
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root


def make_key(node: Node) -> str:
    """Make an owner's key on the node, and return the value of --owner."""
    node.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", OWNER_KEY)
    return node.read(f"{OWNER_KEY}.pub").decode().split()[1]


def start_unsigned(*nodes: Node, options: Sequence[str] = ()) -> list[Daemon]:
    """Start a mesh whose owner's key is on the first node. No node is signed yet."""
    first, *others = nodes
    options = ("--owner", make_key(first), *options)
    running = [start(first, *options)]
    running += [start(node, "--join", first.address, *options) for node in others]
    for node in nodes:
        until(lambda n=node: status(n), 10, f"{node.name} is up")
    settle_owner_on(first)
    return running


def sign(node: Node, *words: str) -> tuple[int, str, str]:
    """Run a command of the owner, and return its status and its output."""
    done = run_owner_on(node, *words, "--yes")
    return done.returncode, done.stdout, done.stderr


def test_an_owner_lets_nodes_in_and_revokes_them(make_lab: Callable[[int], Lab]) -> None:
    """The thief of the second node has the mesh forget it first, which doesn't save him."""
    first, second, third = nodes = make_lab(3).nodes
    _, stolen, _ = start_unsigned(*nodes)

    approve_by_keys(first, first)
    for node in (second, third):
        assert node.name not in managed_names(first)
        approve_by_keys(first, node)
    await_mesh(nodes)

    keys = read_keys(second)
    code, _, err = sign(first, "approve", "alias", keys)
    assert (code, f"the key of {second.name}" in err) == (1, True)

    reminder = f"wesher-owner revoke {second.name}\n"
    assert reminder in second.wesher("leave").stdout
    stolen.wait(10)
    until(lambda: reminder in first.wesher("forget", second.name, check=False).stdout, 10, "it is forgotten")
    assert reminder in first.wesher("forget", second.name).stdout
    first.run("rm", f"{OWNER_KEY}.signed")
    assert sign(first, "revoke", second.name)[0] == 0
    start(second, "--owner", first.read(f"{OWNER_KEY}.pub").decode().split()[1], "--join", third.address)
    find(second, expect_cause(Fault.KEY_REVOKED_HERE), "status")
    assert set(managed_names(third)) == {first.name}
    code, _, err = sign(first, "approve", second.name, keys)
    assert (code, f"the key of {second.name} was revoked" in err) == (1, True)

    assert sign(first, "revoke", public_key(third))[0] == 0
    until(lambda: not managed_names(first), 10, "no tunnel is left")


def test_a_node_whose_address_is_taken_moves_to_the_one_that_approve_suggests(make_lab: Callable[[int], Lab]) -> None:
    first, second = nodes = make_lab(2).nodes
    start_unsigned(*nodes)
    taken, free = (str(derive(ip_network("10.0.0.0/8"), second.name.encode(), attempt)) for attempt in (0, 1))
    approve_by_keys(first, first)
    assert sign(first, "approve", "offline", ("B" * 42 + "A=") * 2, taken)[0] == 0

    code, _, err = sign(first, "approve", second.name, read_keys(second))
    assert code == 1
    assert sign(first, *err.partition("run: wesher-owner ")[2].split())[0] == 0
    await_mesh(nodes)
    assert managed_names(first) == {second.name: free}


def find_name_with_same_address(net: IPv4Network | IPv6Network, name: str) -> str:
    """Return another name from which the same address in `net` follows."""
    address = derive(net, name.encode(), 0)
    candidates = (f"twin{number}" for number in count())
    return next(twin for twin in candidates if derive(net, twin.encode(), 0) == address)


@pytest.mark.cures("SIGNED_ADDRESS_TAKEN")
def test_two_owners_approve_one_address_and_another_approval_parts_the_nodes(make_lab: Callable[[int], Lab]) -> None:
    """Each owner signs while the two nodes know nothing of each other."""
    first, second = nodes = make_lab(2).nodes
    net = ip_network("10.70.0.0/24")
    twin = find_name_with_same_address(net, first.name)
    rename(second, twin)

    options = "--owner", f"{make_key(first)},{make_key(second)}", "--overlay-net", str(net)
    start(first, *options)
    alone = start(second, *options)
    for node in nodes:
        until(lambda n=node: status(n), 10, f"{node.name} is up")
        settle_owner_on(node, str(net), options[1])
        approve_by_keys(node, node)
    alone.kill()
    start(second, *options, "--join", first.address)

    def find_loser() -> list[Node]:
        conflict = expect_cause(Fault.SIGNED_ADDRESS_TAKEN)
        return [node for node in nodes if conflict.is_in(node.wesher("status", check=False).stdout)]

    until(find_loser, 20, "a node reports the conflict")
    loser = find_loser()[0]
    code, _, err = sign(loser, "add", loser.name)
    assert code == 0, err
    until(lambda: first.ping(twin) and second.ping(first.name), 20, "each has an address of its own")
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
    approve_by_keys(public, public)
    token = public.wesher("invite").stdout.splitlines()[-1]
    laptop.write(SETTINGS, f"WESHER_USER={USERS}\n".encode())
    laptop.start_program(*shlex.split(join(laptop, token).stdout.splitlines()[-1])[1:])
    find(public, laptop.name, "status")
    assert findings(public) == []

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


def test_a_node_with_a_new_key_replaces_the_former_one(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    """The machine was installed again. The owner is asked, because an attacker could have the same wish."""
    first, second = nodes = make_lab(2).nodes
    _, old = start_unsigned(*nodes)
    approve_by_keys(first, *nodes)
    await_mesh(nodes)
    former = public_key(second)
    old.kill()
    second.run("rm", "-r", "/var/lib/wesher-priv", "/var/lib/wesher")
    owner = first.read(f"{OWNER_KEY}.pub").decode().split()[1]
    start(second, "--owner", owner, "--join", first.address)
    until(lambda: status(second)["node"]["public_key"] != former, 10, "it has another key")

    words = "approve", second.name, read_keys(second)
    assert run_owner_on(first, *words).returncode == 1
    session = run_on_terminal([*prepare_owner(tmp_path, first), *words], {r"\[y/N\] ": "y"})
    assert (session.status, f" key {former}\n" in session.screen) == (0, True)
    await_mesh(nodes)


def test_init_takes_over_a_node_that_was_started_with_its_owner_as_an_option(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    start(node, "--owner", make_key(node), "--overlay-net", "10.99.0.0/16")
    until(lambda: status(node), 10, "it is up")
    code, _, err = sign(node, "init", "local")
    assert (code, status(node)["node"]["approved"]) == (0, True), err


def test_init_finishes_once_a_node_is_restarted_with_the_saved_settings(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    daemon = start(node)
    until(lambda: status(node), 10, "it is up")
    code, _, err = sign(node, "init", "local")
    assert (code, SETTINGS in err, "--force" in err) == (1, True, False), err
    daemon.kill()
    node.start_program("sh", "-ac", f". {SETTINGS}; exec {wesher_command()} --user {USERS}")
    until(lambda: status(node), 10, "it is up again")
    code, _, err = sign(node, "init", "local")
    assert (code, status(node)["node"]["approved"]) == (0, True), err


def test_a_unit_selects_a_node_that_was_started_on_another_interface(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    start(node, "--owner", make_key(node), "--interface", "lab")
    settle_owner_on(node, unit="wesher@lab")
    fix = find(node, expect_cause(Fault.NOT_SIGNED_HERE), "status", "--interface", "lab")
    for words in (fix.rpartition("wesher-owner ")[2], "invite --for ci-*", "revoke ci-*"):
        code, _, err = sign(node, *words.split())
        assert code == 0, err
    assert node.wesher("status", "--check", "--interface", "lab").stdout == ""
