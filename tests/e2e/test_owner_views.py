"""The commands know which nodes are signed, evicted or waiting. Each remedy that they print is followed."""

from __future__ import annotations

import re
import shlex
import signal
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.remedies import RemedyFollower
from tests.lab import Lab, Node, until, wesher_command
from tests.lab.faults import expect, expect_cause
from tests.lab.layouts import Layout
from tests.lab.mesh import ask, await_mesh, managed_names, public_key, start, status
from tests.lab.owned_daemons import OTHER_OWNER, OWNED, OWNER, certify, find, publish, start_signed
from tests.unit.cli import status_answers
from tests.unit.cli.fake_daemon import serving
from wesher.admin.control.command_answers import MemberList
from wesher.common.admission.encoding import parse_node_keys
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="an owner does not depend on the host's networks")]

NOT_APPROVED = expect_cause(
    Fault.NOT_SIGNED_HERE
)  # the fix depends on whether the helper is visible, and is tested by running it


def approve(at: Node, line: str) -> None:
    """Sign what the printed command says, and nothing else."""
    command = re.search(r": wesher-owner approve (\S+) (\S+)(?: (\S+))?$", line)
    assert command is not None, line
    name, keys, address = command.groups()
    publish(at, OWNER.approve(*shlex.split(name), *parse_node_keys(keys), address))


def get_keys(node: Node) -> str:
    """Return the KEY that approves the node."""
    return f"{public_key(node)}{status(node)['node']['gossip_key']}"


def check_key(node: Node) -> str:
    """Return the line that `status --check` prints if it does not see the helper, as in a container. Do what it says:
    compare the key with that of the interface."""
    until(lambda: status(node), 10, f"{node.name} is up")
    hidden = (
        "unshare",
        "--mount",
        "sh",
        "-c",
        f"mount -t tmpfs none /run/wesher-priv && {wesher_command()} status --check",
    )
    line = node.run(*hidden, check=False).stdout.rstrip()
    compared = re.search(r"`sudo (wg show \S+ public-key)`", line)
    assert compared is not None, line
    assert node.run(*compared[1].split()).stdout.strip() in line
    return line


def list_members(node: Node) -> dict[str, tuple[str, bool | None]]:
    """Return the state of each member, and whether it is signed."""
    return {one["name"]: (one["state"], one["approved"]) for one in ask(node, MemberList)["members"]}


def reports_nothing(node: Node) -> bool:
    """Return whether `status --check` prints nothing."""
    return not node.wesher("status", "--check", check=False).stdout


@pytest.mark.cures("NOT_SIGNED_HERE", "NOT_SIGNED_YET", "NOT_SIGNED_UNPROVEN")
def test_a_new_node_is_approved_with_the_line_that_it_prints(make_lab: Callable[[int], Lab]) -> None:
    """Its address is in the line, because it does not follow from the name."""
    first, new = make_lab(2).nodes
    options = ("--owner", OWNER.option)
    start(first, *options)
    approve(first, check_key(first))
    start(new, *options, "--address", "10.5.6.7", "--join", first.address)
    line = find(new, NOT_APPROVED, "status")
    assert line.endswith(f" {get_keys(new)} 10.5.6.7")
    shown = new.wesher("why", first.address, check=False)
    assert (shown.returncode, NOT_APPROVED.is_in(shown.stdout)) == (4, True), shown
    assert list_members(new) == {first.name: ("absent", True), new.name: ("alive", False)}

    approve(first, line)
    await_mesh((first, new))
    assert list_members(first) == list_members(new) == {first.name: ("alive", True), new.name: ("alive", True)}
    for node in (first, new):
        until(lambda n=node: reports_nothing(n), 20, f"{node.name} reports nothing")
        assert f"{new.name} approved" in node.wesher("events", "--no-follow").stdout


@pytest.mark.cures("KEY_REVOKED_HERE", "KEY_REVOKED_IN_FILE", "PEER_REVOKED")
def test_an_evicted_node_comes_back_with_a_new_key(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """Nobody is told to start it or to forget it. Its link may still have the revoked key."""
    first, evicted = make_lab(2).nodes
    start(first, "--owner", OWNER.option)
    approve(first, find(first, NOT_APPROVED))
    options = ("--owner", OWNER.option, "--join", first.address)
    running = layout.start(evicted, *options)
    approve(first, find(evicted, NOT_APPROVED))
    await_mesh((first, evicted))
    former = public_key(evicted)

    publish(first, OWNER.revoke(b64decode(former)))
    until(lambda: not managed_names(first), 10, "the tunnel is gone")
    assert list_members(first)[evicted.name] == ("revoked", False)
    assert reports_nothing(first)
    assert expect_cause(Fault.PEER_REVOKED).is_in(first.wesher("why", evicted.name, check=False).stdout)
    assert f"{evicted.name} revoked" in first.wesher("events", "--no-follow").stdout
    line = find(evicted, expect_cause(Fault.KEY_REVOKED_IN_FILE))

    removal = re.search(r"run `sudo (rm \S+)`, then restart wesher", line)
    assert removal is not None
    evicted.run(*removal[1].split())
    running.signal(signal.SIGKILL)  # so the link keeps its key, as for the next helper of a service manager
    running.wait(20)
    layout.start(evicted, *options)
    approve(first, find(evicted, NOT_APPROVED))
    await_mesh((first, evicted))
    assert public_key(evicted) != former
    assert list_members(first)[evicted.name] == ("alive", True)


@pytest.mark.cures("OWNER_MISSING", "WRONG_SIGNATURE")
def test_a_node_without_an_owner_finds_out(make_lab: Callable[[int], Lab]) -> None:
    """Later, its administrator adds a second owner, whose signatures were refused before."""
    first, other = make_lab(2).nodes
    start(first, "--owner", OWNER.option)
    approve(first, find(first, NOT_APPROVED))
    machine = RemedyFollower(other, "--join", first.address)
    machine.follow(machine.find(expect(Fault.OWNER_MISSING)), KEY=OWNER.option)
    approve(first, machine.find(NOT_APPROVED))
    await_mesh((first, other))

    statement = OTHER_OWNER.approve("later", bytes(range(32)), bytes(range(32)))
    with pytest.raises(CommandError, match=expect(Fault.WRONG_SIGNATURE).pattern):
        publish(other, statement)
    machine.options["--owner"] = f"{OTHER_OWNER.option},{OWNER.option}"
    machine.stop()
    machine.start()
    publish(other, statement)


@pytest.mark.cures("UNSIGNED_IGNORED")
def test_a_node_with_the_wrong_owner_finds_out(make_lab: Callable[[int], Lab]) -> None:
    """That owner has even approved it, so nothing but the contact's certificate shows the mistake."""
    first, other = make_lab(2).nodes
    start_signed([first])
    machine = RemedyFollower(other, "--join", first.address, "--owner", OTHER_OWNER.option)
    publish(other, certify(other, OTHER_OWNER))
    machine.find(expect(Fault.UNSIGNED_IGNORED, names=first.address))

    machine.options["--owner"] = OWNER.option
    machine.stop()
    machine.start()
    approve(first, machine.find(NOT_APPROVED))

    await_mesh((first, other))
    until(lambda: reports_nothing(other), 20, "it reports nothing")


@pytest.mark.cures("PEER_NOT_SIGNED")
def test_a_node_that_only_some_members_admit_is_named_by_the_others(lab: Lab) -> None:
    """--unsigned was dropped from one node too early. It hears of the unapproved node from the other."""
    lenient, strict, unapproved = lab.nodes
    exception = "--unsigned", unapproved.name
    start(lenient, *OWNED, *exception)
    start(strict, *OWNED, "--join", lenient.address)
    machine = RemedyFollower(unapproved, *OWNED, *exception, "--join", lenient.address)
    publish(lenient, certify(lenient), certify(strict))

    find(strict, expect(Fault.UNSIGNED_IGNORED, names=unapproved.name))
    shown = strict.wesher("why", unapproved.name, check=False)
    assert (shown.returncode, expect_cause(Fault.PEER_NOT_SIGNED).is_in(shown.stdout)) == (4, True)

    del machine.options["--unsigned"]
    machine.stop()
    machine.start()
    approve(lenient, machine.find(NOT_APPROVED))
    await_mesh(lab.nodes)
    until(lambda: reports_nothing(strict), 20, "it reports nothing")


@pytest.mark.parametrize("problem", ["NOT_SIGNED_HERE", "KEY_REVOKED_HERE"])
def test_the_agent_chooses_neither_the_key_nor_the_file_in_a_command(
    make_lab: Callable[[int], Lab], problem: str
) -> None:
    """An attacker controls the agent, and root follows the remedy. The helper of the real daemon still runs."""
    (node,) = make_lab(1).nodes
    start(node, "--owner", OWNER.option)
    until(lambda: status(node), 10, "it is up")
    keys = get_keys(node)
    answer = status_answers.status(name="db1", problems=(problem,))
    answer["node"] |= {"public_key": "A" * 43 + "=", "gossip_key": "A" * 43 + "=", "interface": "evil"}
    directory = Path(node.inside.root, "run/evil")
    directory.mkdir()
    with serving(directory, {"/status": answer}):
        shown = node.wesher("status", "--runtime-dir", "/run/evil").stdout
    expected = {
        "NOT_SIGNED_HERE": f"approve {node.name} {keys}\n",
        "KEY_REVOKED_HERE": "wesher-priv/wgoverlay.key`",
    }
    assert expected[problem] in shown
