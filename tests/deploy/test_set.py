"""`wesher set` on installed machines, with real systemd and a real ssh login through the mesh.

`laptop` is logged in to `server`, and `other` is a third node that keeps answering. They form a mesh with an owner, and
every test leaves it as it found it.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.deploy.lan import await_mesh, plug_in
from tests.deploy.machine import Machine, MachineFactory, Result
from tests.deploy.mesh import AGENT, HELPER, count_lost_packets, main_pid, start_pair, status
from tests.deploy.quick_start import has_members, join
from tests.deploy.releases import LATER, NOW, RUN, Layers, Way
from tests.lab import Lab, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.mesh import CLUSTER_KEY_TEXT, start

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

SETTINGS: Final = "/etc/default/wesher"
DONE: Final = ", and other nodes still answer\n"
BACK: Final = "The previous ones are back, and work."

SERVER_ADDRESS: Final = "45.33.9.12"
CLOSED_ADDRESS: Final = "45.33.9.33"
"""Another address of the server, from which it can talk to the others, but at which it accepts no connection."""

OFFICE, OFFICE_ADDRESS = "172.20.7.0/24", "172.20.7.1"
"""A subnet behind the server, and the server's address in it."""

NETWORK: Final = "hostname {name}; ip address add 45.33.9.{number}/24 dev host0; ip link set host0 up"
SERVER_NETWORKS: Final = f"""
ip link add office type veth peer name cable
ip address add {OFFICE_ADDRESS}/24 dev office
ip link set cable up
ip link set office up
ip address add {CLOSED_ADDRESS}/24 dev host0
nft 'table ip host {{ chain in {{ type filter hook input priority 0; }}; }}'
nft add rule ip host in ip daddr {CLOSED_ADDRESS} tcp dport 7946 drop
"""
SSH: Final = ("ssh", "-o", "BatchMode=yes", "-o", "StrictHostKeyChecking=no", "-o", "LogLevel=error")

DROP_INS: Final = f"/run/systemd/system/{HELPER}.d"
HELPER_FUNCTIONS: Final = f"""
override() {{ mkdir -p {DROP_INS}; printf '[Service]\\n%b\\n' "$1" >{DROP_INS}/test.conf; systemctl daemon-reload; }}
await() {{ until [ "$(systemctl show --value --property=SubState {HELPER})" = "$1" ]; do sleep 0.05; done; }}
crash() {{ systemctl kill --signal=KILL {HELPER}; }}
stop() {{ systemctl stop {HELPER}; }}
"""
UNEXPECTED_ENDS: Final = {
    "at-once": "crash; stop",
    "before-the-restart": "override RestartSec=600; crash; await auto-restart; sleep 1; stop",
    "during-the-next-start": "override 'ExecStart=\\nExecStart=sleep 600'; crash; await start; stop",
}
"""When the helper's unit is stopped after a crash."""


class Mesh(NamedTuple):
    laptop: Machine
    server: Machine
    other: Machine


@pytest.fixture(scope="module")
def machines(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Mesh]:
    with Lab(1) as lab, ExitStack() as stack:
        made = Mesh(*(stack.enter_context(factory.machine(releases, layers(RUN))) for _ in Mesh._fields))
        for number, (name, machine) in enumerate(made._asdict().items(), start=11):
            lab.lan.ip(
                f"link add name m{number} type veth peer name host0 netns {machine.pid}",
                f"link set m{number} master lan up",
            )
            machine.run_ok("sh", "-ec", NETWORK.format(name=name, number=number))
        laptop, server, _ = made
        server.run_ok("sh", "-ec", SERVER_NETWORKS)

        assert "is not running" in laptop.run_ok("wesher", "set", "overlay-net=10.70.0.0/16")
        assert main_pid(laptop, AGENT) == 0
        laptop.run_ok("systemctl", "enable", "--now", "wesher")
        token = laptop.run_ok("wesher", "invite").splitlines()[-1]
        assert [join(machine, token).status for machine in made[1:]] == [0, 0]

        laptop.run_ok("mkdir", "-p", "/root/.ssh/wesher.d")
        for key in ("wesher.d/owner", "id_ed25519"):
            laptop.run_ok("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", f"/root/.ssh/{key}")
        owner = laptop.run_ok("cat", "/root/.ssh/wesher.d/owner.pub").split()[1]
        for machine in made:
            assert machine.run_ok("wesher", "set", f"owner={owner}", "unsigned=all").endswith(DONE)
        head = f'overlay-net = "10.70.0.0/16"\nowners = ["{owner}"]\n'
        laptop.write("/root/mesh.toml", f'{head}[{status(laptop)["node"]["name"]}]\nssh = "local"\n')
        as_owner = partial(laptop.run_ok, "wesher-owner", "--file", "/root/mesh.toml")
        as_owner("trust", "--yes")
        for node in (status(machine)["node"] for machine in made):
            as_owner("approve", "--yes", node["name"], node["public_key"] + node["gossip_key"])
        for machine in made:
            assert machine.run_ok("wesher", "set", "unsigned=").endswith(DONE)

        server.write("/root/.ssh/authorized_keys", laptop.run_ok("cat", "/root/.ssh/id_ed25519.pub"), "600")
        server.run_ok("sh", "-ec", "ssh-keygen -A; systemctl start ssh")
        yield made


@pytest.fixture
def mesh(machines: Mesh) -> Iterator[Mesh]:
    """Return the healthy mesh, and check afterwards that no trial is left over."""
    for machine in machines:
        until(partial(is_healthy, machine), 30, "the mesh is healthy")
    settings = machines.server.run_ok("wesher", "set")
    yield machines
    assert machines.server.run_ok("wesher", "set") == settings
    assert machines.server.run_ok("sh", "-c", f"ls {SETTINGS}*") == f"{SETTINGS}\n{SETTINGS}.last-good\n"


def is_healthy(machine: Machine) -> bool:
    return machine.run("wesher", "status", "--check").status == 0 and has_members(machine, 2)


def is_healthy_after(machine: Machine, previous_helper: int) -> bool:
    return main_pid(machine, HELPER) != previous_helper and is_healthy(machine)


def set_over_ssh(mesh: Mesh, *words: str, host: str = "server") -> Result:
    """Its output only arrives if the login has survived."""
    return mesh.laptop.run(*SSH, host, "wesher", "set", *words)


@contextmanager
def running(machine: Machine, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command in the background, and close its input at the end."""
    with subprocess.Popen(machine.command(*words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


def await_overlay_net(machine: Machine, prefix: str) -> None:
    until(lambda: f"inet {prefix}" in machine.run("ip", "address", "show", "wgoverlay").out, 60, f"it is in {prefix}")


def assert_applied(done: Result) -> None:
    assert (done.status, done.out.endswith(DONE), done.err, len(done.progress)) == (0, True, "", 1), done


def await_end_of_trial(machine: Machine) -> None:
    until(lambda: machine.run("test", "-e", f"{SETTINGS}.before-set").status != 0, 120, "the trial is over")


def test_a_good_change_loses_no_packet_and_can_be_read_back(mesh: Mesh) -> None:
    mesh.laptop.run_ok("systemd-run", "--unit=ping", "-p", "StandardOutput=file:/run/ping", "ping", "-i0.1", "server")

    changes = "no-relay: 0 (default) -> 1\nmtu: 1420 (default) -> 1300\nrestarted wesher.service"
    assert set_over_ssh(mesh, "mtu=1300", "no-relay=1", "routes=") == Result(0, changes + DONE, "")
    assert mesh.server.run_ok("cat", "/sys/class/net/wgoverlay/mtu") == "1300\n"
    words = mesh.server.run_ok("wesher", "set").split()
    assert words[:3] == ["mtu=1300", "no-relay=1", "overlay-net=10.70.0.0/16"]
    agent = main_pid(mesh.server, AGENT)
    assert mesh.server.run_ok("wesher", "set", *words) == "nothing has changed\n"
    assert main_pid(mesh.server, AGENT) == agent
    assert_applied(set_over_ssh(mesh, "mtu=", "no-relay="))

    mesh.laptop.run_ok("systemctl", "stop", "ping")
    assert count_lost_packets(mesh.laptop.run_ok("cat", "/run/ping")) == 0


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("wireguard=kernel", "wesher-privhelper.service fails: "),
        ("overlay-net=10.71.0.0/16", ""),
        ("bind-addr=127.0.0.1", ""),
        (f"bind-addr={CLOSED_ADDRESS}", ""),
        ("max-peers=1", "there is a new problem: no tunnel to "),
        ("accept-routes=172.20.99.0/24", "there is a new problem: 172.20.99.0/24: no node advertises this subnet"),
    ],
)
def test_a_login_through_the_mesh_survives_a_wrong_setting_and_shows_the_error(
    mesh: Mesh, setting: str, reason: str
) -> None:
    text = mesh.server.run_ok("cat", SETTINGS)
    done = set_over_ssh(mesh, setting)
    print(done.err)
    assert (done.status, done.out, done.err.count("\n")) == (1, "", 1), done
    assert reason in done.err
    assert BACK in done.err
    assert mesh.server.run_ok("cat", SETTINGS) == text
    assert status(mesh.server)["node"]["gossip_addr"] == f"{SERVER_ADDRESS}:7946"
    mesh.laptop.run_ok(*SSH, "server", "true")


@pytest.mark.parametrize("name", ["cluster-port", "wireguard-port"])
def test_a_port_that_the_others_use_only_changes_by_force_and_can_then_be_restored(mesh: Mesh, name: str) -> None:
    agent, refused = main_pid(mesh.server, AGENT), set_over_ssh(mesh, f"{name}=7999")
    assert (refused.status, "laptop, other" in refused.err, main_pid(mesh.server, AGENT)) == (1, True, agent)
    mesh.server.run_ok("wesher", "set", "--force", f"{name}=7999")
    mesh.server.run_ok("wesher", "set", f"{name}=")


@pytest.mark.cures("NOT_ALLOWED")
def test_access_rules_spare_the_login_of_someone_else_unless_they_are_forced(mesh: Mesh) -> None:
    with running(mesh.laptop, *SSH, "server", "cat") as login:
        assert login.stdin is not None
        assert login.stdout is not None
        print("hello", file=login.stdin, flush=True)
        assert login.stdout.readline() == "hello\n"
        refused = mesh.server.run("wesher", "set", "allow=other,laptop:80,wbe*")
        assert refused.status == 1
        assert "would cut off open connections: laptop to port 22;" in refused.err
        assert "warning: the rule wbe* matches no node" in refused.err

        assert mesh.server.run_ok("wesher", "set", "--force", "allow=other").endswith(".service\n")
        until(partial(is_healthy, mesh.server), 30, "the mesh is healthy")
        assert "other applies to other" in mesh.server.run_ok("wesher", "check", "--unit", "wesher")
        explained = mesh.laptop.run("wesher", "why", "server:22").out
        assert "the access rules of server do not allow laptop to reach port 22" in explained
        (fix,) = re.findall(r"`sudo (wesher set allow\+=laptop:22)`", explained)
        assert mesh.server.run_ok(*fix.split()).endswith("nothing was restarted\n")
        assert "allow=other,laptop:22" in mesh.server.run_ok("wesher", "set").split()
    assert_applied(set_over_ssh(mesh, "allow="))
    assert "wesher-wgoverlay" not in mesh.server.run_ok("nft", "list", "tables")
    assert mesh.server.run_ok("systemctl", "show", "--value", "-p", "NFileDescriptorStore", HELPER) == "1\n"


def test_access_rules_pass_and_drop_every_packet_through_restarts_crashes_and_an_upgrade(mesh: Mesh) -> None:
    """All the while, a saved ruleset is reloaded, which flushes any table that has lost its owner."""
    server = mesh.server
    assert server.run_ok("wesher", "set", "allow=laptop:5432").endswith(DONE)
    server.run_ok("sh", "-c", "(echo flush ruleset; nft list ruleset) >/run/saved.nft")
    server.run_ok("systemd-run", "--unit=reload", "sh", "-ec", "while sleep 0.1; do nft -f /run/saved.nft; done")
    address = status(server)["node"]["overlay_addr"]
    with stream_datagrams(mesh.laptop.pid, server.pid, address, (5432, 5433)) as tally:
        for command in (
            f"systemctl restart {HELPER}",
            f"systemctl kill --signal=KILL {HELPER}",
            f"systemctl kill --signal=USR2 {HELPER}",  # as when the hosts file has been replaced
            "wesher set allow=laptop:5432+80,other keepalive=20",  # the rules alone would change in place
            "! wesher set wireguard=kernel",  # the helper fails to start, until the setting is taken back
            f"sh {RUN.locate(LATER)}",
            f"sh {RUN.locate(NOW)}",
        ):
            previous = main_pid(server, HELPER)
            server.run_ok("sh", "-c", command)
            until(partial(is_healthy_after, server, previous), 30, command)
    server.run_ok("sh", "-ec", "systemctl is-active reload; systemctl stop reload")
    assert tally.arrived == {5432: tally.sent}
    assert server.run_ok("wesher", "set", "allow=", "keepalive=").endswith(DONE)


@pytest.mark.parametrize("way", UNEXPECTED_ENDS)
def test_a_closed_port_stays_closed_through_a_crash_a_stop_and_a_flush(mesh: Mesh, way: str) -> None:
    """The flushes go on all the while, so a table without an owner vanishes as it does before Linux 6.9."""
    server = mesh.server
    assert server.run_ok("wesher", "set", "allow=laptop:5432").endswith(DONE)
    address = status(server)["node"]["overlay_addr"]
    server.run_ok("sh", "-c", "nft list table ip host >/run/host.nft")
    server.run_ok("systemd-run", "--unit=flush", "sh", "-ec", "while sleep 0.05; do nft flush ruleset; done")
    with stream_datagrams(mesh.laptop.pid, server.pid, address, (5432, 5433)) as tally:
        until(lambda: tally.arrived[5432], 10, "the open port is reached")
        server.run_ok("sh", "-ec", HELPER_FUNCTIONS + UNEXPECTED_ENDS[way])
        until(lambda: "wesher-wgoverlay" not in server.run_ok("nft", "list", "tables"), 10, "the rules are gone")
        sent = tally.sent
        until(lambda: tally.sent > sent + 100, 10, "more datagrams are sent")
    addresses = server.run_ok("ip", "address")
    server.run_ok(
        "sh", "-ec", f"systemctl stop flush; nft -f /run/host.nft; rm -rf {DROP_INS}; systemctl daemon-reload"
    )
    server.run_ok("systemctl", "start", "wesher")
    until(partial(is_healthy, server), 30, "the node is back")
    assert server.run_ok("wesher", "set", "allow=").endswith(DONE)
    assert tally.arrived[5433] == 0
    assert address not in addresses


def test_an_mtu_that_the_network_cannot_carry_is_taken_back(mesh: Mesh) -> None:
    """Like many real networks, this one drops fragments. Gossip and small probes don't notice."""
    rules = "table ip net { chain in { type filter hook prerouting priority -450; ip frag-off & 0x3fff != 0 drop; }; }"
    mesh.laptop.run_ok("nft", rules)
    try:
        done = set_over_ssh(mesh, "mtu=9000")
    finally:
        mesh.laptop.run_ok("nft", "delete table ip net")
    assert "to port 22, through the tunnel to laptop, is cut off" in done.err
    assert BACK in done.err


def test_routes_need_no_other_step_and_are_not_withdrawn_from_under_a_login(mesh: Mesh) -> None:
    advertised = mesh.server.run_ok("wesher", "set", f"routes={OFFICE}")
    assert advertised.endswith(f"{DONE}nodes on wgoverlay may reach {OFFICE}\n")
    assert mesh.laptop.run_ok("wesher", "set", f"accept-routes={OFFICE}").endswith(DONE)

    assert "to laptop, is cut off" in set_over_ssh(mesh, "routes=", host=OFFICE_ADDRESS).err
    assert OFFICE in mesh.server.run_ok("nft", "list", "ruleset")

    mesh.laptop.run_ok("wesher", "set", "accept-routes=")
    assert set_over_ssh(mesh, "routes=").status == 0
    assert OFFICE not in mesh.server.run_ok("nft", "list", "ruleset")


def test_a_new_advertised_address_gets_the_time_that_the_others_need(mesh: Mesh) -> None:
    mesh.server.run_ok("ip", "address", "add", "45.33.9.22/24", "dev", "host0")
    assert_applied(set_over_ssh(mesh, "advertise-addr=45.33.9.22"))
    assert "45.33.9.22:7946" in [peer["gossip_addr"] for peer in status(mesh.laptop)["peers"]]
    assert_applied(set_over_ssh(mesh, "advertise-addr="))
    assert status(mesh.server)["node"]["gossip_addr"] == f"{SERVER_ADDRESS}:7946"
    mesh.server.run_ok("ip", "address", "del", "45.33.9.22/24", "dev", "host0")


KILLS: Final = {
    "hangup": "kill -KILL $(ps -o ppid= -p $(cat /run/set.pid))",  # the login's sshd, so that the terminal hangs up
    "kill": "kill -KILL $(cat /run/set.pid)",
    "session": "systemctl kill --signal=KILL session.scope",  # as logind does with KillUserProcesses=yes
}


@pytest.mark.parametrize("kill", KILLS)
def test_the_previous_settings_come_back_if_the_login_or_the_command_is_killed(mesh: Mesh, kill: str) -> None:
    scope = "systemd-run --quiet --scope --unit=session" if kill == "session" else ""
    command = f"echo $$ >/run/set.pid; exec {scope} wesher set overlay-net=10.72.0.0/16"
    with running(mesh.laptop, *SSH, "-tt", "server", command):
        await_overlay_net(mesh.server, "10.72.")
        mesh.server.run_ok("sh", "-ec", KILLS[kill])
        await_end_of_trial(mesh.server)
        await_overlay_net(mesh.server, "10.70.")
        until(lambda: mesh.laptop.run(*SSH, "server", "true").status == 0, 60, "a new login works")


def test_a_command_that_follows_a_killed_one_still_protects_the_node(mesh: Mesh) -> None:
    with running(mesh.server, "sh", "-c", "echo $$ >/run/set.pid; exec wesher set overlay-net=10.72.0.0/16"):
        await_overlay_net(mesh.server, "10.72.")
        second = mesh.server.run("sh", "-c", f"{KILLS['kill']}; wesher set overlay-net=10.71.0.0/16")
    assert "The previous ones are back, and work" in second.err


def test_a_second_command_waits_for_the_first_and_loses_no_change(mesh: Mesh) -> None:
    with running(mesh.server, "wesher", "set", "mtu=1380") as first:
        until(lambda: mesh.server.run("test", "-e", f"{SETTINGS}.before-set").status == 0, 30, "the first has begun")
        second = mesh.server.run("wesher", "set", "keepalive=25")
        assert first.communicate()[0].endswith(DONE)
        assert second.out.endswith(DONE)
    assert {"keepalive=25", "mtu=1380"} < {*mesh.server.run_ok("wesher", "set").split()}
    mesh.server.run_ok("wesher", "set", "keepalive=", "mtu=")


def test_the_previous_settings_come_back_after_a_power_cut(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    with Lab(2) as lab:
        member = lab.nodes[1]
        start(member)
        with factory.machine(releases, layers(RUN)) as machine:
            plug_in(machine, lab, "first")
            machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
            machine.run_ok("wesher", "set", f"join={member.address}")
            machine.run_ok("systemctl", "enable", "--now", "wesher")
            await_mesh(machine, member, "before")
            with running(machine, "wesher", "set", "overlay-net=172.29.0.0/16", "routes=172.20.7.0/24"):
                until(lambda: "172.29." in status(machine)["node"]["overlay_addr"], 30, "the trial is running")
                disk = machine.layer()
        with factory.machine(releases, disk) as machine:
            plug_in(machine, lab, "second")
            await_mesh(machine, member, "after")
            assert machine.run_ok("wesher", "set") == f"join={member.address}\n"
            until(lambda: OFFICE not in machine.run_ok("nft", "list", "ruleset"), 30, "nothing is forwarded")


def test_a_trial_that_was_abandoned_earlier_does_not_undo_a_join(machine: Machine) -> None:
    """After a power cut, the trial stays open until the service next starts."""
    with Lab(2) as lab:
        member = lab.nodes[1]
        start(member)
        plug_in(machine, lab, "first")
        machine.run_ok("ln", SETTINGS, f"{SETTINGS}.before-set")
        machine.run_ok("wesher", "join", member.address, stdin=CLUSTER_KEY_TEXT)
        assert machine.run_ok("wesher", "set") == f"join={member.address}\n"


def test_a_second_mesh_has_its_own_settings(machine: Machine) -> None:
    start_pair(machine)
    agent, lab = main_pid(machine, AGENT), ("wesher", "set", "--unit", "wesher@lab")
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    machine.run_ok(*lab, "cluster-port=7947", "wireguard-port=51821", "overlay-net=172.29.0.0/16")
    machine.run_ok("systemctl", "start", "wesher-wireguard-go@lab", "wesher@lab")

    assert machine.run_ok(*lab, "mtu=1300").endswith(".service\n")
    assert BACK in machine.run(*lab, "cluster-port=").err  # the first mesh has that port
    assert machine.run_ok("cat", "/sys/class/net/lab/mtu", "/sys/class/net/wgoverlay/mtu") == "1300\n1420\n"
    assert (machine.run_ok("wesher", "set"), main_pid(machine, AGENT)) == ("", agent)


def test_a_refusal_or_a_full_disk_changes_nothing_and_a_broken_file_can_be_repaired(machine: Machine) -> None:
    start_pair(machine)
    machine.write(f"/etc/systemd/system/{HELPER}.d/own.conf", "[Service]\nEnvironment=WESHER_KEEPALIVE=25\n")
    machine.run_ok("systemctl", "daemon-reload")
    agent = main_pid(machine, AGENT)
    assert "keepalive is set in a unit or a drop-in" in machine.run("wesher", "set", "keepalive=").err
    assert "use sudo" in machine.run("setpriv", "--reuid=65534", "wesher", "set", "mtu=1300").err
    assert machine.run_ok("setpriv", "--reuid=65534", "wesher", "set") == "keepalive=25\n"

    machine.run_ok("mount", "-t", "tmpfs", "-o", "size=4k,mode=755", "tmpfs", "/etc/default")
    machine.write(SETTINGS, "# full\n")
    assert "No space left on device" in machine.run("wesher", "set", "mtu=1300").err
    assert (machine.run_ok("sh", "-c", "cat /etc/default/*"), main_pid(machine, AGENT)) == ("# full\n", agent)
    machine.run_ok("umount", "/etc/default")

    assert "cannot serve metrics at [::1]:1" in machine.run("wesher", "set", "metrics=[::1]:1").err

    machine.run_ok("rm", f"{SETTINGS}.last-good")
    machine.write(SETTINGS, "WESHER_CLUSTER_PORT=many\n")
    assert machine.run("systemctl", "restart", "wesher").status != 0
    assert machine.run_ok("wesher", "set", "cluster-port=").endswith(".service\n")
    assert machine.run_ok("systemctl", "is-active", AGENT, HELPER) == "active\nactive\n"
