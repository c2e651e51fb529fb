"""With an owner, a node keeps its name when its host is renamed, and a copy of its disk stays out of the mesh."""

from __future__ import annotations

import base64
import signal
from collections.abc import Callable

import pytest

from tests.lab import Lab, Node, Pinging, Router, make_public, until, wesher_command
from tests.lab.faults import expect, expect_cause
from tests.lab.layouts import Layout
from tests.lab.mesh import INTERFACE, USERS, await_mesh, managed_names, peer_keys, public_key, rename, start, status
from tests.lab.owned_daemons import OWNED, approve, find, start_signed
from tests.lab.split_layout import start_agent, start_helper, start_split, start_wireguard
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]

RECORD = f"/var/lib/wesher-priv/{INTERFACE}.name"


def set_host_name(node: Node, name: str) -> None:
    """Unlike `rename`, this leaves the node's name to the tests as it was."""
    node.run("sh", "-c", f"echo {name} >/proc/sys/kernel/hostname")


def copy_disk(original: Node, copy: Node) -> None:
    archive = original.run("sh", "-c", "tar -C /var/lib -c wesher wesher-priv | base64").stdout
    copy.write("/run/disk.tar", base64.b64decode(archive))
    copy.run("tar", "-C", "/var/lib", "--numeric-owner", "-xf", "/run/disk.tar")


def join(node: Node, token: str) -> str:
    node.write("/etc/default/wesher", f"WESHER_USER={USERS}\nWESHER_OWNER={OWNED[1]}\n".encode())
    return node.run("sh", "-c", 'echo "$1" | setsid -w "$2" join', "sh", token, wesher_command(), timeout=60).stdout


def test_an_approved_node_keeps_its_name_and_its_key(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """Joining again, as provisioning tools do, changes neither."""
    first, second = nodes = make_lab(2).nodes
    start(first, *OWNED, "--advertise-addr", first.address)
    running = layout.start(second, *OWNED, "--join", first.address)
    approve(first, *nodes)
    await_mesh(nodes)
    key = public_key(second)

    set_host_name(second, "node2.example.com")
    running.kill()
    layout.start(second, *OWNED, "--join", first.address)

    await_mesh(nodes)
    assert f"{second.name} is in the mesh" in join(second, first.wesher("invite").stdout.splitlines()[-1])
    assert (public_key(second), status(second)["problems"]) == (key, [])


def test_a_renamed_node_does_not_take_its_own_tunnels_for_those_of_an_original(make_lab: Callable[[int], Lab]) -> None:
    """They outlive a restart of the helper, so their traffic would look like proof."""
    first, second = nodes = make_lab(2).nodes
    start(first, *OWNED)
    split = start_split(second, *OWNED, "--join", first.address)
    approve(first, *nodes)
    await_mesh(nodes)
    pinging = Pinging(first.start_program, managed_names(first)[second.name])

    set_host_name(second, "renamed")
    split.helper.signal(signal.SIGKILL)
    split.agent.wait(5)
    start_helper(second, *OWNED)
    agent = start_agent(second, *OWNED)

    until(lambda: status(second)["mesh"]["alive"] == 2, 10, "the new agent is in the mesh")
    assert not expect_cause(Fault.SEEKING_ORIGINAL).is_in(agent.stderr_text())
    assert pinging.losses() == set()


def test_a_node_from_before_names_were_recorded_takes_its_name_from_its_certificate(
    make_lab: Callable[[int], Lab],
) -> None:
    nodes = make_lab(2).nodes
    start_signed(nodes)[1].kill()
    nodes[1].run("rm", RECORD)
    set_host_name(nodes[1], "renamed")
    start(nodes[1], *OWNED)
    await_mesh(nodes)


@pytest.mark.parametrize("options", [(), OWNED], ids=["no owner", "not approved"])
def test_any_other_node_follows_its_host_name(make_lab: Callable[[int], Lab], options: tuple[str, ...]) -> None:
    (node,) = make_lab(1).nodes
    for name in ("before", "after"):
        rename(node, name)
        daemon = start(node, *options)
        until(lambda: status(node), 10, "it is up")
        assert status(node)["node"]["name"] == name
        daemon.kill()


@pytest.mark.cures("IS_COPY")
def test_a_copy_stays_out_until_join_makes_it_a_node_of_its_own(lab: Lab) -> None:
    server, original, copy = lab.nodes
    make_public(server)
    for node in (original, copy):
        Router(lab, [node])
    start_signed([server, original])
    copy_disk(original, copy)

    daemon = start(copy, *OWNED)
    assert find(copy, expect_cause(Fault.IS_COPY)) == expect(Fault.IS_COPY, name=original.name)
    assert (public_key(copy), peer_keys(copy)) == (public_key(original), set())
    assert (server.ping(original.name), status(copy)["peers"]) == (True, [])

    assert "restart wesher" in join(copy, server.wesher("invite").stdout.splitlines()[-1])
    daemon.kill()
    start(copy, *OWNED)
    approve(server, copy)
    await_mesh(lab.nodes)
    assert public_key(copy) != public_key(original)


@pytest.mark.cures("APPROVED_AS_OTHER")
def test_a_key_opens_no_tunnel_under_another_name(make_lab: Callable[[int], Lab]) -> None:
    """Its handshakes would take the tunnels from the node that the key was approved for."""
    first, second = nodes = make_lab(2).nodes
    start_signed(nodes)[1].kill()
    start_wireguard(second)

    helper, agent = start_helper(second, *OWNED, "--node-name", "other"), start_agent(second, *OWNED)
    assert find(second, expect_cause(Fault.APPROVED_AS_OTHER)) == expect(Fault.APPROVED_AS_OTHER, name=second.name)
    assert peer_keys(second) == set()

    agent.kill()
    helper.kill()
    start_helper(second, *OWNED, "--node-name", second.name)
    start_agent(second, *OWNED)
    await_mesh([first, second])
