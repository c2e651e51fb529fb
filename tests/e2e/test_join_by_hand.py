"""`wesher join` on a host without systemd writes the settings and the key, and prints the command to run."""

from __future__ import annotations

import re
import shlex
import signal
from collections.abc import Callable
from dataclasses import replace
from subprocess import CompletedProcess

import pytest

from tests.e2e.diagnosis import assert_good, why
from tests.lab import Lab, Node, until, wesher_command
from tests.lab.faults import expect
from tests.lab.firewall_rules import dropping, rules
from tests.lab.mesh import USERS, await_mesh, start, status
from tests.lab.owned_daemons import approve, start_approved
from wesher.common.admission.token import Invitation, decode_token, encode_token
from wesher.common.config.options import describe_value
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]

SETTINGS = "/etc/default/wesher"
STATE = "/var/lib/wesher/wgoverlay.json"


def join(node: Node, token: str) -> CompletedProcess[str]:
    """The token comes on a pipe, and there is no terminal, as under `ssh HOST sudo sh`."""
    return node.run("sh", "-c", 'echo "$1" | setsid -w "$2" join', "sh", token, wesher_command(), check=False)


def test_the_printed_command_joins_the_mesh_now_and_after_a_restart(make_lab: Callable[[int], Lab]) -> None:
    first, second = nodes = make_lab(2).nodes
    start(first, "--overlay-net", "10.88.0.0/16", "--cluster-port", "7000")
    until(lambda: status(first), 10, "the first node is up")
    token, own = first.wesher("invite").stdout.splitlines()[-1], f"WESHER_USER={USERS}\n".encode()
    second.write(SETTINGS, own)

    refused = join(second, encode_token(replace(decode_token(token), cluster_key=bytes(32))))
    assert (refused.returncode, expect(Fault.OLD_TOKEN).is_in(refused.stderr)) == (1, True), refused
    assert (second.read(SETTINGS), second.run("ls", "/var/lib").stdout) == (own, "")

    done = join(second, token)
    assert (done.returncode, "has not joined yet" in done.stdout) == (0, True), done
    sudo, *command = shlex.split(done.stdout.splitlines()[-1])
    assert sudo == "sudo"
    for _ in range(2):
        daemon = second.start_program(*command)
        await_mesh(nodes)
        assert "node2 is in the mesh: 10.88." in join(second, token).stdout
        daemon.kill()


def test_a_token_with_a_name_only_fits_a_host_of_that_name(make_lab: Callable[[int], Lab]) -> None:
    """A daemon that is started by hand has no setting for its name."""
    first, second = make_lab(2).nodes
    start(first)
    until(lambda: status(first), 10, "the first node is up")
    settings = f"WESHER_USER={USERS}\n".encode()
    second.write(SETTINGS, settings)
    invitation = decode_token(make_token(first))

    refused = join(second, encode_token(replace(invitation, node_name="carol-laptop")))
    assert (refused.returncode, "carol-laptop" in refused.stderr) == (1, True)
    assert second.read(SETTINGS) == settings

    done = join(second, encode_token(replace(invitation, node_name=second.name)))
    assert done.returncode == 0, done
    second.start_program(*shlex.split(done.stdout.splitlines()[-1])[1:])
    until(lambda: second.name in first.wesher("members").stdout, 30, "it has joined")


def start_with_saved_key(node: Node) -> None:
    node.start_program(wesher_command(), "--user", USERS)
    until(lambda: status(node), 10, f"{node.name} is up")


def stop(node: Node) -> None:
    node.daemons[-1].signal(signal.SIGTERM)
    assert node.daemons[-1].wait(20) == 0


def make_token(node: Node) -> str:
    return node.wesher("invite").stdout.splitlines()[-1]


@pytest.fixture
def stopped_pair(make_lab: Callable[[int], Lab]) -> tuple[Node, Node]:
    """Two nodes that have formed a mesh, and have then been stopped."""
    first, second = nodes = make_lab(2).nodes
    second.write(SETTINGS, f"WESHER_USER={USERS}\n".encode())
    start(first)
    start(second, "--join", first.address)
    await_mesh(nodes)
    stop(second)
    stop(first)
    return first, second


def test_a_node_does_not_follow_a_rebuilt_server_into_a_new_mesh(stopped_pair: tuple[Node, Node]) -> None:
    """The server has its old name and address. It makes no difference if the new mesh rotates its key."""
    server, node = stopped_pair
    server.run("rm", STATE)
    start_with_saved_key(server)
    before = node.read(STATE), node.read(SETTINGS)
    for _ in range(2):
        refused = join(node, make_token(server))
        assert (refused.returncode, expect(Fault.IN_OTHER_MESH).is_in(refused.stderr)) == (1, True), refused
        assert (node.read(STATE), node.read(SETTINGS)) == before
        server.wesher("key", "rotate")


def test_a_node_that_has_missed_a_key_rotation_rejoins_with_a_new_token(stopped_pair: tuple[Node, Node]) -> None:
    server, node = stopped_pair
    start_with_saved_key(server)
    server.wesher("forget", node.name)
    server.wesher("key", "rotate")
    done = join(node, make_token(server))
    assert done.returncode == 0, done
    start_with_saved_key(node)
    await_mesh(stopped_pair)


def test_a_closed_port_is_named_on_the_way_into_a_mesh_with_an_owner(make_lab: Callable[[int], Lab]) -> None:
    """Joining and fetching the certificate need only TCP, so it is `why` that names a closed UDP port."""
    first, second = make_lab(2).nodes
    start_approved(first, "--advertise-addr", first.address)
    token, own = first.wesher("invite").stdout.splitlines()[-1], f"WESHER_USER={USERS}\n".encode()
    second.write(SETTINGS, own)

    dropping(first, "tcp dport 7946")
    refused = join(second, token)
    assert (refused.returncode, "TCP" in refused.stderr, "7946" in refused.stderr) == (1, True, True), refused
    assert second.read(SETTINGS) == own

    dropping(first, "udp dport 7946")
    done = join(second, token)
    assert done.returncode == 0, done
    second.start_program(*shlex.split(done.stdout.splitlines()[-1])[1:])
    approve(first, second)
    until(lambda: "on node1, open UDP port 7946" in why(second, first.name).remedy, 30, "gossip's port is named")

    rules(first, "")
    assert_good(second, first)


def test_a_running_daemon_keeps_its_files(make_lab: Callable[[int], Lab]) -> None:
    """It has the right key but no contact, and would overwrite the one from the token."""
    first, second = nodes = make_lab(2).nodes
    start(first, "--cluster-port", "7000")
    start(second)
    until(lambda: all(map(status, nodes)), 10, "both are up")
    own = f"WESHER_USER={USERS}\n".encode()
    second.write(SETTINGS, own)

    refused = join(second, first.wesher("invite").stdout.splitlines()[-1])
    assert (refused.returncode, "stop it and try again" in refused.stderr) == (1, True), refused
    assert second.read(SETTINGS) == own


@pytest.fixture
def invited(make_lab: Callable[[int], Lab]) -> tuple[Node, Invitation]:
    """Return a new host, and a token with its name for a mesh that has an owner and access rules."""
    first, second = make_lab(2).nodes
    start_approved(first)
    second.write(SETTINGS, f"WESHER_USER={USERS}\n".encode())
    return second, replace(decode_token(make_token(first)), node_name=second.name, needs_rules=True)


def test_a_token_sets_what_root_has_not_and_only_once(invited: tuple[Node, Invitation]) -> None:
    host, invitation = invited
    host.write("/tmp/mesh.toml", b'["*"]\nkeepalive = 9\n')
    host.wesher("set", "--file", "/tmp/mesh.toml")
    host.wesher("set", "mtu=1300")
    settings = (("allow", "db1:22"), ("accept-routes", "192.168.77.0/24=gw1"), ("no-relay", "1"), ("mtu", "1380"))
    token = encode_token(replace(invitation, settings=settings))
    assert "paste it at the prompt" in host.wesher("join", token, check=False).stderr

    done = join(host, token)
    assert done.returncode == 0, done
    assert "the token sets allow: db1:22" in done.stderr
    assert "keeps its own mtu=1300" in done.stderr
    in_force = host.wesher("set").stdout
    assert {word for word in in_force.split() if not word.startswith("owner=")} == {
        *("allow=db1:22", "accept-routes=192.168.77.0/24=gw1", "no-relay=1", "mtu=1300", f"node-name={host.name}")
    }

    replayed = join(host, encode_token(replace(invitation, settings=(("allow", "*"),))))
    assert (replayed.returncode, "keeps its own allow" in replayed.stderr) == (0, True), replayed
    assert host.wesher("set").stdout == in_force

    host.write("/tmp/mesh.toml", b'["*"]\nallow = []\n')
    host.wesher("set", "--file", "/tmp/mesh.toml")
    assert "no-relay" not in host.wesher("set").stdout, "it came from the mesh file, which no longer has it"


def test_a_token_opens_nothing_of_the_host_unasked(invited: tuple[Node, Invitation]) -> None:
    host, invitation = invited
    host.wesher("set", f"owner={describe_value(invitation.owners)}")
    host.write("/tmp/mesh.toml", b'["*"]\nallow = []\n')
    host.wesher("set", "--file", "/tmp/mesh.toml")
    before = host.read(SETTINGS)

    refused = join(host, encode_token(replace(invitation, settings=(("mtu", "1380"),))))
    assert (refused.returncode, "turn off this host's access rules" in refused.stderr) == (1, True), refused
    unknown_key = replace(invitation, cluster_key=bytes(32), settings=(("allow", "*"),))
    assert join(host, encode_token(unknown_key)).returncode == 1
    assert host.read(SETTINGS) == before

    risky = {"accept-routes": "203.0.113.0/24=gw1", "routes": "192.168.77.0/24", "hosts-suffix": "example.com"}
    risky["split-dns"] = "example.org=203.0.113.53"
    token = encode_token(replace(invitation, settings=(("allow", "none"), *risky.items())))
    for _ in risky:
        (fix,) = re.findall("`sudo wesher (.*?)`", join(host, token).stderr)
        host.wesher(*shlex.split(fix))
    assert join(host, token).returncode == 0
