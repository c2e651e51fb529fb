"""`wesher invite` and `wesher join` on installed machines with systemd: success, each refusal, and a second try."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import AGENT, main_pid, public_key
from tests.deploy.quick_start import NETWORKS, has_members, join, pings
from tests.deploy.releases import RUN, Layers, Way
from tests.lab import Lab, pages, until
from tests.lab.owner import Owner, as_argument
from wesher.admin.control import daemon as control
from wesher.admin.control.client import post
from wesher.admin.control.command_answers import AcceptedStatements
from wesher.admin.joining.first_tunnel import WAIT_S
from wesher.common.admission.encoding import parse_node_keys
from wesher.common.admission.token import TokenContact, decode_token, encode_token
from wesher.common.wire.extensions import SignedStatement

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

NET = "10.88.0.0/16"
SETTINGS = "/etc/default/wesher"
STATE = "/var/lib/wesher/wgoverlay.json"


@pytest.fixture(scope="module")
def machines(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> Iterator[tuple[Machine, Machine]]:
    """Two machines on one Ethernet, with wesher installed. The first runs, in an overlay net that the user chose."""
    installed = layers(RUN)
    with Lab(1) as lan, factory.machine(releases, installed) as first, factory.machine(releases, installed) as second:
        for number, machine in enumerate((first, second), start=11):
            lan.lan.ip(
                f"link add name m{number} type veth peer name host0 netns {machine.pid}",
                f"link set m{number} master lan up",
            )
            machine.run_ok("sh", "-ec", NETWORKS.format(name=f"server{number}", number=number))
        first.run_ok("sh", "-c", f"echo WESHER_OVERLAY_NET={NET} >>{SETTINGS}")
        first.run_ok("systemctl", "enable", "--now", "wesher")
        yield first, second


@pytest.mark.covers("T-77")
def test_a_token_contradicts_no_setting_of_the_administrator(machines: tuple[Machine, Machine]) -> None:
    """Such a token changes nothing. The setting can be in the file or in a drop-in."""
    first, second = machines
    token = first.run_ok("wesher", "invite").splitlines()[-1]
    before = second.run_ok("cat", SETTINGS)
    drop_in = "/run/systemd/system/wesher-privhelper.service.d/own.conf"
    own = "[Service]\nEnvironment=WESHER_HOSTS_SUFFIX=own.example\n"
    public = encode_token(replace(decode_token(token), overlay_net="198.51.100.0/24"))
    with_suffix = encode_token(replace(decode_token(token), hosts_suffix="lab"))

    def refuse(token: str, reason: str) -> None:
        text = second.run_ok("cat", SETTINGS)
        refused = join(second, token)
        assert refused.status == 1
        assert reason in refused.err
        assert second.run_ok("cat", SETTINGS) == text
        assert second.run("test", "-e", STATE).status != 0

    refuse(public, "the token has the public overlay net 198.51.100.0/24")
    second.run_ok("sh", "-c", f"echo WESHER_OVERLAY_NET=10.99.0.0/16 >>{SETTINGS}")
    refuse(token, f"{SETTINGS} has WESHER_OVERLAY_NET=10.99.0.0/16, but the mesh needs {NET}; nothing was changed")
    second.run_ok("sh", "-c", f"cat >{SETTINGS}", stdin=f"WESHER_CLUSTER_KEY={base64.b64encode(bytes(32)).decode()}\n")
    refuse(token, "WESHER_CLUSTER_KEY holds a different cluster key, which the service would use")
    second.run_ok("sh", "-c", f"cat >{SETTINGS}", stdin=before)
    second.run_ok("install", "-D", "/dev/stdin", drop_in, stdin=own)
    second.run_ok("systemctl", "daemon-reload")
    refuse(with_suffix, "the service has WESHER_HOSTS_SUFFIX=own.example, but the mesh needs lab; nothing was changed")
    second.run_ok("rm", drop_in)
    second.run_ok("systemctl", "daemon-reload")


@pytest.mark.cures("OLD_TOKEN", "NAMESAKE")
def test_a_machine_joins_with_one_line_and_no_failed_try_leaves_a_trace(machines: tuple[Machine, Machine]) -> None:
    """First it gets tokens that cannot work. Then it has a member's name, a wrong network and a full disk."""
    first, second = machines
    token = first.run_ok("wesher", "invite").splitlines()[-1]
    invitation = decode_token(token)
    second.run_ok("sh", "-c", f"echo WESHER_HOSTS_SUFFIX=own.example >>{SETTINGS}")
    before = second.run_ok("cat", SETTINGS)

    def refuse(reason: str, token: str = token, *words: str) -> None:
        refused = join(second, token, *words)
        assert refused.status == 1
        assert reason in refused.err
        assert second.run_ok("cat", SETTINGS) == before
        assert second.run("test", "-e", STATE).status != 0
        assert second.run("systemctl", "is-active", "wesher").out.strip() == "inactive"

    refuse("the token is incomplete", token[:-5])
    refuse("192.168.77.11 now has a different cluster key", encode_token(replace(invitation, cluster_key=bytes(32))))
    refuse(
        "no node responded (192.168.77.12: Connection refused)", first.run_ok("wesher", "key", "show"), "192.168.77.12"
    )
    for name in ("server11", "SERVER11"):
        second.run_ok("hostname", name)
        refuse("the node at 192.168.77.11 has the same name, server11")
    second.run_ok("hostname", "server12")
    second.run_ok("ip", "address", "add", "10.88.0.1/16", "dev", "office")  # the overlay net is taken
    refuse("this host cannot join yet, and nothing was changed")
    second.run_ok("ip", "address", "del", "10.88.0.1/16", "dev", "office")
    second.run_ok("mount", "-t", "tmpfs", "-o", "size=4k,mode=755", "tmpfs", "/etc/default")
    second.run_ok("sh", "-c", f"cat >{SETTINGS}", stdin=before[:4096])  # one page, so the disk is full now
    assert "or the state file: No space left on device; fix that" in join(second, token).err
    assert second.run_ok("ls", "/etc/default") == "wesher\n"
    second.run_ok("umount", "/etc/default")
    credential = "/etc/credstore/wesher.cluster-key"
    second.run_ok("install", "-D", "-m", "600", "/dev/stdin", credential, stdin=base64.b64encode(bytes(32)).decode())
    refuse(f"{credential} holds a different cluster key, which the service would use")
    second.run_ok("rm", credential)

    # Since this token was made, one member has left the mesh, and the others have changed their key.
    contacts = (TokenContact("gone", "192.168.77.99"), *invitation.contacts)
    first.run_ok("wesher", "key", "rotate")
    done = join(second, encode_token(replace(invitation, contacts=contacts)))
    assert (done.status, done.err) == (0, "")
    assert done.out.startswith("server12 is in the mesh: 10.88.")
    assert done.out.endswith(", 2 nodes\n")
    assert pings(second, "server11.own.example")
    until(partial(has_members, first, 1), 30, "the first one sees it too")
    for machine in machines:
        assert machine.run("wesher", "status", "--check").out == ""
    assert second.run_ok("systemctl", "is-enabled", "wesher").strip() == "enabled"
    assert second.run_ok("stat", "-c", "%U %a", STATE).split() == ["wesher", "600"]
    pid = main_pid(second, AGENT)
    assert join(second, token).out == done.out  # a second call only tests the tunnel
    assert main_pid(second, AGENT) == pid


@pytest.mark.cures("IN_OTHER_MESH")
def test_a_member_moves_to_another_mesh_with_the_printed_command(machines: tuple[Machine, Machine]) -> None:
    """Before that, nothing is changed, because the state file may have the only copy of a cluster key."""
    first, second = machines
    token = first.run_ok("wesher", "invite").splitlines()[-1]
    second.run_ok("systemctl", "stop", "wesher-privhelper", "wesher")
    member = {"Name": "elsewhere", "Addr": "192.0.2.9", "Meta": None}
    other = json.dumps({"ClusterKey": base64.b64encode(bytes(32)).decode(), "Nodes": [member]})
    second.run_ok("sh", "-c", f"cat >{STATE}", stdin=other)
    second.run_ok("systemctl", "start", "wesher")
    pid = main_pid(second, AGENT)
    refused = join(second, token)
    assert refused.status == 1
    assert "nothing was changed, because this host is already in another mesh" in refused.err
    assert main_pid(second, AGENT) == pid
    second.run_ok("sh", "-c", refused.err.partition("and try again: ")[2].replace("sudo ", ""))
    done = join(second, token)
    assert done.status == 0, done
    assert "A" * 43 in second.run_ok("cat", f"{STATE}.left")


def test_a_host_whose_service_was_started_too_early_joins_all_the_same(machines: tuple[Machine, Machine]) -> None:
    first, second = machines
    token = first.run_ok("wesher", "invite").splitlines()[-1]
    second.run_ok("sh", "-c", f"wesher leave; rm -f {STATE} /etc/default/wesher; systemctl start wesher")
    until(lambda: "ClusterKey" in second.run("cat", STATE).out, 15, "the host has founded a mesh of its own")
    done = join(second, token)
    assert done.status == 0, done
    until(partial(pings, second, "server11"), 15, "the tunnel works")


def test_a_host_whose_service_is_slow_to_start_joins_all_the_same(machines: tuple[Machine, Machine]) -> None:
    first, second = machines
    drop_in = "/run/systemd/system/wesher.service.d/slow.conf"
    second.run_ok("install", "-D", "/dev/stdin", drop_in, stdin=f"[Service]\nExecStartPre=+sleep {WAIT_S}\n")
    second.run_ok("sh", "-c", f"wesher leave; rm -f {STATE} {SETTINGS}; systemctl daemon-reload")
    done = join(second, first.run_ok("wesher", "invite").splitlines()[-1])
    second.run_ok("sh", "-ec", f"rm {drop_in}; systemctl daemon-reload")
    assert done.status == 0, done


def test_a_host_joins_a_second_mesh_with_an_instance_of_the_service(machines: tuple[Machine, Machine]) -> None:
    """Both hosts run the documented commands. The second one gets ports, net and suffix from the token."""
    first, second = machines
    prepare, start, join_it = (block.replace("sudo ", "") for block in pages.SERVICES.list_blocks())
    first.run_ok("sh", "-ec", prepare)
    second.run_ok("sh", "-ec", join_it.splitlines()[0])  # makes the users
    for machine in machines:
        machine.run("systemctl", "enable", "--now", "wesher-wireguard-go@lab")
    token = first.run_ok("sh", "-ec", start).splitlines()[-1]
    done = second.run("sh", "-ec", join_it, stdin=f"{token}\n")
    assert done.out.startswith("server12 is in the mesh: 10.71."), done
    until(partial(pings, second, "server11.lab"), 15, "the tunnel works")


@pytest.mark.cures("KEY_REVOKED_IN_FILE")
def test_a_machine_that_has_joined_waits_for_the_owner(machines: tuple[Machine, Machine]) -> None:
    """The command does not wait, because a script may have to go on. The owner approves what the machine prints. Later,
    the machine is evicted, and comes back with a new key."""
    first, second = machines
    owner = Owner(net=ip_network(NET))

    def approve(text: str) -> None:
        found = re.search(r"wesher-owner approve (server\d+) (\S+)$", text, re.MULTILINE)
        assert found is not None, text
        tell(first, owner.approve(found[1], *parse_node_keys(found[2])))

    second.run("wesher", "leave")
    second.run_ok("rm", "-f", STATE)
    first.run_ok("sh", "-c", f"echo WESHER_OWNER={owner.option} >>{SETTINGS}")
    first.run_ok("systemctl", "restart", "wesher-privhelper", "wesher")
    until(lambda: "approve" in first.run("wesher", "status").out, 30, "the first node knows its owner")
    approve(first.run_ok("wesher", "status"))
    token = first.run_ok("wesher", "invite").splitlines()[-1]
    done = join(second, token)
    assert (done.status, done.err, bool(done.progress)) == (0, "", True)
    assert done.out.startswith("server12 has reached the mesh and is waiting for approval. ")
    assert f"\nWESHER_OWNER={owner.option}\n" in second.run_ok("cat", SETTINGS)
    assert join(second, token) == done
    (short,) = re.findall(r"wesher-owner approve server12 \S+$", done.out, re.MULTILINE)
    assert short in second.run_ok("wesher", "status")
    approve(second.run_ok("wesher", "status"))
    until(lambda: join(second, token).out.startswith("server12 is in the mesh: 10.88."), 30, "it has a tunnel")

    former = public_key(second)
    tell(first, owner.revoke(base64.b64decode(former)))
    until(lambda: "an owner has revoked" in second.run("wesher", "status", "--check").out, 30, "the machine knows it")
    commands = re.findall(r"`sudo (.*?)`", second.run("wesher", "status", "--check").out)
    assert len(commands) == 2
    for command in commands:
        second.run_ok(*command.split())
    until(lambda: "approve" in second.run("wesher", "status").out, 30, "it waits for the owner again")
    approve(second.run_ok("wesher", "status"))
    until(lambda: join(second, token).out.startswith("server12 is in the mesh: 10.88."), 30, "it has a tunnel")
    assert public_key(second) != former

    second.run_ok("systemctl", "stop", "wesher-privhelper", "wesher")
    refused = join(second, encode_token(replace(decode_token(token), owners=(bytes(32),))))
    assert (refused.status, refused.err.count("\n")) == (1, 1)
    assert f"the token has a different owner, but {SETTINGS} has WESHER_OWNER={owner.option}" in refused.err


def tell(machine: Machine, statement: SignedStatement) -> None:
    """Give a signed statement to the daemon."""
    socket = control.Daemon(f"/proc/{machine.pid}/root/run/wesher", "wgoverlay").socket_path
    post(socket, AcceptedStatements, {"statements": [as_argument(statement)]})
