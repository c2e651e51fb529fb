"""The shipped systemd units, on a real systemd and with the kernel's WireGuard. The other machine of the mesh is in the
lab."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from security.privileges.asked import cannot_ask, stopped
from tests.lab import Lab, Node, Pinging, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, managed_names, peer_keys, start
from tests.lab.owner import Owner
from tests.lab.processes import descriptors, find_helper, proc_status
from tests.vm import services
from tests.vm.services import AGENT, HELPER, SOCKET, get_property, journal, main_pid, public_key, run

pytestmark = pytest.mark.vm

NET_ADMIN = 1 << 12


@pytest.fixture(scope="module")
def other_machine() -> Iterator[Node]:
    """Install the units here, and return another machine with a running daemon. Both belong to one mesh."""
    before = Path("/etc/hosts").read_bytes()
    services.install()
    with Lab(1) as lab:
        services.connect_to_lab(lab)
        (node,) = lab.nodes
        start(node)
        services.configure(join=node.address, bind_addr=services.ADDRESS)
        yield node
        run("systemctl", "stop", AGENT, HELPER, SOCKET)
        services.wesher("leave")
    assert before == Path("/etc/hosts").read_bytes()


@pytest.fixture
def peer(other_machine: Node) -> Node:
    """Start the agent's and the helper's unit, and return the other machine when both are in the mesh."""
    run("systemctl", "start", SOCKET, AGENT)
    await_mesh(other_machine)
    return other_machine


def await_mesh(other_machine: Node) -> None:
    """Wait until each machine can ping the other by its name."""
    until(lambda: services.can_ping(other_machine.name), 20, "this machine pings the other")
    until(lambda: other_machine.ping(managed_names(other_machine)["guest"]), 20, "the other pings this one")


def test_the_units_form_a_mesh_with_another_machine(peer: Node) -> None:
    """The agent gets its key as a credential, and the helper gets the hosts file as a descriptor."""
    status = services.status()
    assert status["node"]["backend"] == "kernel"
    assert status["problems"] == []
    assert services.wesher("key", "show").strip() == CLUSTER_KEY_TEXT
    warden = main_pid(HELPER)
    assert "/etc/hosts" in descriptors(find_helper(warden))
    for pid in (warden, find_helper(warden)):
        assert [os.readlink(f"/proc/{pid}/fd/{number}") for number in (0, 1)] == ["/dev/null"] * 2
    assert get_property(HELPER, "StatusText") == "serving the agent"
    assert get_property(AGENT, "StatusText") == "in the mesh"


@pytest.mark.nightly
def test_no_ping_is_lost_while_the_agent_is_killed_and_restarted(peer: Node) -> None:
    """The helper keeps its key and the tunnels. systemd restarts a killed agent."""
    helper, key, agent = main_pid(HELPER), public_key(), main_pid(AGENT)
    pings = [
        Pinging(services.start_program, peer.name, every=0.2),
        Pinging(peer.start_program, managed_names(peer)["guest"], every=0.2),
    ]

    os.kill(agent, signal.SIGKILL)
    until(lambda: main_pid(AGENT) not in (0, agent) and services.is_active(AGENT), 20, "it is back")
    run("systemctl", "restart", AGENT)
    until(lambda: services.status()["mesh"]["alive"] == 2, 20, "and in the mesh")

    assert [set(), set()] == [pinging.losses() for pinging in pings]
    assert (helper, key) == (main_pid(HELPER), public_key())


SQUATTER = """
import socket, time
while True:
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        for address in ("::", "0.0.0.0"):
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as wanted:
                try:
                    wanted.bind((address, 7946))
                except OSError:
                    continue
                print("taken", kind, address, flush=True)
                time.sleep(1000)
    time.sleep(0.05)  # a restart takes seconds in the guest, and a tighter loop would starve it
"""
"""A user without privileges that waits for the port of the gossip."""


def test_no_local_user_can_take_the_gossip_port_while_the_agent_restarts(peer: Node) -> None:
    """The port stays occupied after a restart and after a kill. It is free only when the service is stopped."""
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    nobody = services.start_program(*as_nobody, "python3", "-c", SQUATTER)
    agent = main_pid(AGENT)
    run("systemctl", "restart", AGENT)
    os.kill(main_pid(AGENT), signal.SIGKILL)
    until(lambda: main_pid(AGENT) not in (0, agent) and services.is_active(AGENT), 20, "it is back")
    until(lambda: services.status()["mesh"]["alive"] == 2, 20, "and in the mesh")
    assert (nobody.alive(), nobody.stdout_text()) == (True, "")
    assert get_property(AGENT, "NFileDescriptorStore") == "2"

    run("systemctl", "stop", AGENT)
    until(lambda: "taken" in nobody.stdout_text(), 10, "the port is free")
    nobody.kill()


@pytest.mark.nightly
def test_an_agent_with_a_new_address_opens_new_sockets(peer: Node) -> None:
    """systemd keeps sockets that are bound to the old address."""
    assert f"{services.ADDRESS}:7946" in run("ss", "-lunH")
    services.configure(join=peer.address, bind_addr="0.0.0.0")
    run("systemctl", "restart", AGENT)
    services.configure(join=peer.address, bind_addr=services.ADDRESS)
    until(lambda: services.status()["mesh"]["alive"] == 2, 20, "in the mesh")
    assert f"{services.ADDRESS}:7946" not in run("ss", "-lunH")
    assert get_property(AGENT, "NFileDescriptorStore") == "2"
    run("systemctl", "restart", AGENT)


@pytest.mark.nightly
def test_systemd_keeps_the_socket_of_the_metrics_too(peer: Node) -> None:
    """Another user could report false metrics at its port. Gossip's sockets are kept as before."""

    def find_sockets() -> set[str]:
        lines = run("ss", "-lntueH", "( sport = :7946 or sport = :17946 )").splitlines()
        return {word for line in lines for word in line.split() if word.startswith("ino:")}

    services.configure(join=peer.address, metrics="127.0.0.1:17946")
    run("systemctl", "restart", AGENT)
    before = find_sockets()
    run("systemctl", "restart", AGENT)
    assert len(find_sockets() & before) == 3  # the relay's socket is new each time, and shares gossip's port
    assert get_property(AGENT, "NFileDescriptorStore") == "3"
    services.configure(join=peer.address, bind_addr=services.ADDRESS)
    run("systemctl", "restart", AGENT)


def test_no_ping_is_lost_while_the_helper_is_restarted_and_killed(peer: Node) -> None:
    """The next helper takes over the link with its key. An upgrade restarts the helper, too."""
    key, pinging = public_key(), Pinging(services.start_program, peer.name, every=0.2)
    for replace in (
        lambda: run("systemctl", "restart", HELPER),
        lambda: os.kill(main_pid(HELPER), signal.SIGKILL),
        lambda: os.kill(find_helper(main_pid(HELPER)), signal.SIGKILL),
    ):
        helper = main_pid(HELPER)
        replace()
        until(lambda old=helper: main_pid(HELPER) not in (0, old) and services.is_active(AGENT), 20, "both are back")
        until(lambda: services.status()["mesh"]["alive"] == 2, 20, "and in the mesh")
    assert (key, set()) == (public_key(), pinging.losses())


def test_names_come_back_after_another_program_has_replaced_the_hosts_file(peer: Node) -> None:
    """`sed -i`, Ansible and many editors do this. The next helper opens the new file, and no packet is lost."""
    key, pinging = public_key(), Pinging(services.start_program, peer.name, every=0.2)
    run("sed", "-i", f"/{peer.name}/d", "/etc/hosts")
    until(lambda: peer.name in managed_names_here(), 60, "the name is back")
    assert (key, set()) == (public_key(), pinging.losses())


def test_a_reload_reaches_both_processes_and_restarts_neither(peer: Node) -> None:
    """`systemctl reload` of either unit reloads both."""
    processes = main_pid(AGENT), main_pid(HELPER)
    for unit in (AGENT, HELPER):
        seen = journal(AGENT).count("reload: ")
        run("systemctl", "reload", unit)
        until(lambda n=seen: journal(AGENT).count("reload: ") == n + 1, 10, f"{unit} is reloaded")
    assert services.warnings(AGENT)[-1].startswith("WARNING agent: reload: ")
    assert services.warnings(HELPER)[0].startswith("WARNING helper: sandbox without ")
    assert processes == (main_pid(AGENT), main_pid(HELPER))


def test_the_helper_restores_routes_that_a_network_manager_removes(peer: Node) -> None:
    """If systemd-networkd manages all links, it removes the addresses and routes that it does not know."""
    network = Path("/run/systemd/network/wg.network")
    network.parent.mkdir(exist_ok=True)
    network.write_text("[Match]\nName=wg*\n[Network]\nLinkLocalAddressing=no\n")
    run("/lib/systemd/systemd-udevd", "--daemon")  # systemd-networkd waits until udev has reported a link
    run("udevadm", "trigger", "--action=add", "--subsystem-match=net", "--settle")
    try:
        run("systemctl", "start", "systemd-networkd.service")
        until(lambda: "repaired: " in journal(HELPER), 15, "the helper has put something right")
        await_mesh(peer)
    finally:
        network.unlink()
        run("systemctl", "stop", "systemd-networkd.socket", "systemd-networkd.service")


def test_the_running_units_have_only_the_documented_privileges(peer: Node) -> None:
    """The test checks users, capabilities, seccomp, descriptors, environment and landlock of the running processes."""
    users = {name: int(run("id", "-u", name)) for name in ("wesher", "wesher-priv")}
    warden = main_pid(HELPER)
    helper = find_helper(warden)
    for pid, user, held, bounding_set in (
        (main_pid(AGENT), "wesher", 0, 0),
        (warden, "wesher-priv", 0, NET_ADMIN),  # shrinking that set takes CAP_SETPCAP, which the unit lacks
        (helper, "wesher-priv", NET_ADMIN, NET_ADMIN),
    ):
        for task in os.listdir(f"/proc/{pid}/task"):
            fields = proc_status(int(task))
            assert set(map(int, fields["Uid"].split())) == {users[user]}
            assert fields["Groups"].split() in ([], [run("id", "-g", user).strip()])
            assert int(fields["CapEff"], 16) == int(fields["CapPrm"], 16) == held
            assert int(fields["CapBnd"], 16) == bounding_set
            assert int(fields["CapInh"], 16) == int(fields["CapAmb"], 16) == 0
            assert (fields["NoNewPrivs"], fields["Seccomp"]) == ("1", "2")
        environment = Path(f"/proc/{pid}/environ").read_text()
        assert not re.search("KEY|SECRET", environment)
        if cannot_ask() is None:
            with stopped(pid) as process:
                assert process.call("openat", -100, b"/usr/bin/env\0", os.O_RDONLY, 0) == -13  # landlock: EACCES
    assert descriptors(helper) == Counter({"/dev/null": 2, "pipe": 1, "/etc/hosts": 1, "unix": 1, "netlink": 2})
    assert descriptors(warden) == Counter(
        {
            "/dev/null": 2,
            "pipe": 1,
            "seqpacket": 2,
            "settings file": 1,
            "blocked addresses": 1,
            "held names": 1,
            "inotify": 1,
            "count of removals": 1,
            "unix": 5,
            "netlink": 2,
        }
    )


@pytest.mark.nightly
def test_the_oom_killer_would_choose_an_ordinary_process_first(peer: Node) -> None:
    """The units' sandboxes must not keep systemd from lowering the score. `cat` is far smaller than these processes."""
    ordinary = int(run("choom", "-n", "0", "cat", "/proc/self/oom_score"))
    for pid in (main_pid(AGENT), main_pid(HELPER), find_helper(main_pid(HELPER))):
        assert int(Path(f"/proc/{pid}/oom_score").read_text()) < ordinary


def test_systemd_rates_the_exposure_of_the_units_as_low(peer: Node) -> None:
    """`systemd-analyze security` rates how much a unit is exposed. Lower is better."""
    for unit, most in ((AGENT, 1.5), (HELPER, 1.6)):
        output = run("systemd-analyze", "security", "--no-pager", unit)
        level = re.search(r"Overall exposure level for \S+: ([0-9.]+)", output)
        assert level is not None
        assert float(level[1]) <= most, output


def test_stopping_the_helper_removes_the_tunnels_while_both_machines_hold_the_names(peer: Node) -> None:
    """The agent ends too. After a start, the mesh is complete again."""
    here, there = managed_names_here(), managed_names(peer)
    run("systemctl", "stop", HELPER)
    until(lambda: get_property(AGENT, "ActiveState") == "inactive", 10, "both have ended")
    until(lambda: not peer_keys(peer), 10, "the other has dropped the tunnel")
    assert "wgoverlay" not in run("ip", "-brief", "link")
    assert (here, there) == (managed_names_here(), managed_names(peer))
    blocked = run("ip", "route", "show", "type", "unreachable").split()
    assert {here[peer.name], there["guest"]} <= set(blocked)
    for unit in (AGENT, HELPER):
        assert get_property(unit, "Result") == "success"
    run("systemctl", "start", AGENT)
    await_mesh(peer)


@pytest.mark.nightly
def test_a_vxlan_device_survives_restarts_and_also_a_stop_unless_it_is_bound_to_the_interface(peer: Node) -> None:
    """As docs/reference/neighbours.md says."""
    vxlan = "type", "vxlan", "dstport", "8472", "local", services.status()["node"]["overlay_addr"]
    run("ip", "link", "add", "bound", *vxlan, "id", "1", "dev", "wgoverlay")
    run("ip", "link", "add", "unbound", *vxlan, "id", "2")
    for unit in (AGENT, HELPER):
        run("systemctl", "restart", unit)
        run("systemctl", "start", AGENT)  # waits for it
        assert {"bound", "unbound"} <= {*os.listdir("/sys/class/net")}
    services.stop(AGENT)
    assert {"bound", "unbound"} & {*os.listdir("/sys/class/net")} == {"unbound"}
    run("ip", "link", "delete", "unbound")
    run("systemctl", "stop", HELPER)


def test_only_a_leave_unblocks_addresses(peer: Node) -> None:
    """They stay blocked through a restart, even for the moment without a helper, and after a stop."""
    address = managed_names_here()[peer.name]
    monitor = services.start_program("ip", "-o", "monitor", "route")
    key = public_key()

    run("systemctl", "restart", HELPER)
    until(lambda: services.is_active(AGENT), 60, "the next agent serves the tunnels that stayed")
    await_mesh(peer)

    assert public_key() == key
    run("systemctl", "stop", HELPER)
    assert get_property(HELPER, "Result") == "success"
    assert "Deleted unreachable" not in monitor.stdout_text()
    services.wesher("leave")
    until(lambda: f"Deleted unreachable {address}" in monitor.stdout_text(), 10, "the address is open")
    assert managed_names_here() == {}
    monitor.kill()


def managed_names_here() -> dict[str, str]:
    """Return the overlay address of each member in this machine's hosts file."""
    managed = [line for line in Path("/etc/hosts").read_text().splitlines() if "managed automatically" in line]
    lines = [line.split() for line in managed if ".mesh\t" not in line]
    return {name: address for address, name, *_ in lines}


def test_the_units_keep_the_node_key_of_a_mesh_with_an_owner(peer: Node) -> None:
    """With the first owner, the key of the link becomes the node key, and no ping is lost. The key outlasts a stop."""
    key, pinging = public_key(), Pinging(services.start_program, peer.name, every=0.2)
    services.configure(join=peer.address, bind_addr=services.ADDRESS, owner=Owner().option, unsigned="all")
    run("systemctl", "restart", AGENT)
    until(lambda: services.status()["mesh"]["alive"] == 2, 20, "in the mesh with an owner")
    assert (key, set()) == (public_key(), pinging.losses())
    file = Path("/var/lib/wesher-priv/wgoverlay.key")
    assert [(path.owner(), path.stat().st_mode & 0o777) for path in (file, file.parent)] == [
        ("wesher-priv", 0o600),
        ("wesher-priv", 0o700),
    ]

    run("systemctl", "stop", HELPER, AGENT)
    run("systemctl", "start", AGENT)
    await_mesh(peer)
    assert public_key() == key

    run("systemctl", "stop", HELPER, AGENT)
    services.configure(join=peer.address, bind_addr=services.ADDRESS)


@pytest.mark.nightly
def test_a_second_instance_has_its_own_users_ports_and_state(peer: Node) -> None:
    """Both instances run at the same time, and neither finds the other one."""
    for user in ("wesher-lab", "wesher-priv-lab"):
        run("systemd-sysusers", "--inline", f"u {user} - - - -")
    services.configure("wesher-lab", bind_addr=services.ADDRESS, cluster_port=7947, wireguard_port=51821)
    run("systemctl", "start", "wesher-privhelper@lab.socket", "wesher@lab.service")
    other = services.status("--interface", "lab")
    assert (other["node"]["interface"], other["mesh"]["size"]) == ("lab", 1)
    assert services.status()["mesh"]["size"] == 2
    owners = {
        Path(f"/proc/{main_pid(unit)}").stat().st_uid
        for unit in (AGENT, HELPER, "wesher@lab.service", "wesher-privhelper@lab.service")
    }
    assert len(owners) == 4
    run("systemctl", "stop", "wesher-privhelper@lab.service", "wesher-privhelper@lab.socket")
    assert "lab" not in os.listdir("/sys/class/net")
    until(lambda: services.can_ping(peer.name), 5, "this instance's tunnel carries")


@pytest.mark.nightly
def test_take_over_removes_the_link_of_a_crashed_go_wesher(other_machine: Node) -> None:
    """The link has a key and a peer, so no helper would replace it. If a Go wesher runs outside its unit, the script
    refuses."""
    take_over, installed_command = str(services.SHIPPED.parent / "release/take-over.sh"), Path(services.BIN) / "wesher"
    installed = Path("/opt/wesher/current/bin/wesher")
    installed.parent.mkdir(parents=True)
    installed_command.rename(installed)
    installed_command.symlink_to(installed)  # like the installer's link; the Go wesher has none
    run("systemctl", "stop", HELPER, AGENT, SOCKET)
    key = run("wg", "genkey")
    Path("/run/key").write_text(key)
    run("ip", "link", "add", "wgoverlay", "type", "wireguard")
    run("wg", "set", "wgoverlay", "private-key", "/run/key", "peer", run("wg", "genkey").strip())
    left = public_key()
    go = Path("/usr/local/sbin/wesher")
    shutil.copy("/usr/bin/sleep", go)
    unit = Path("/etc/systemd/system/wesher.service")
    unit.write_text("[Service]\nExecStart=/usr/local/sbin/wesher\n[Install]\nWantedBy=multi-user.target\n")
    run("systemctl", "daemon-reload")
    run("systemctl", "enable", "wesher.service")

    by_hand = subprocess.Popen([str(go), "infinity"])
    refused = subprocess.run([take_over], capture_output=True, text=True, check=False)
    assert (1, f"wesher: error: the Go wesher is running outside its systemd unit; kill process {by_hand.pid}") == (
        refused.returncode,
        refused.stderr.partition(" and try again")[0],
    )
    by_hand.kill()
    by_hand.wait()
    assert public_key() == left
    state = Path("/var/lib/wesher/wgoverlay.json")
    state.parent.mkdir(exist_ok=True)
    state.write_text(json.dumps({"ClusterKey": CLUSTER_KEY_TEXT, "Nodes": []}))
    run("chown", "-R", "wesher:wesher", str(state.parent))

    output = subprocess.run([take_over], capture_output=True, text=True, check=False)

    assert output.returncode == 0, output.stderr
    assert "removed interface wgoverlay, which the Go wesher left behind" in output.stderr
    run("systemctl", "start", SOCKET, AGENT)
    await_mesh(other_machine)
    assert public_key() != left


def stop_and_start() -> None:
    """Switch to another hosts file as documented."""
    run("systemctl", "stop", HELPER)
    run("systemctl", "start", AGENT)


@pytest.mark.nightly
def test_the_mesh_works_with_each_drop_in(peer: Node) -> None:
    """The drop-ins change ports, the path of the key, the state directory and the hosts file."""
    store, elsewhere, hosts = Path("/etc/wesher"), Path("/srv/wesher"), Path("/etc/hosts.wesher")
    for directory in (store, elsewhere):
        directory.mkdir(exist_ok=True)
    (store / "cluster-key").write_text(CLUSTER_KEY_TEXT)
    run("chown", "wesher:wesher", str(elsewhere))
    elsewhere.chmod(0o700)
    hosts.write_text("127.0.0.1 localhost\n")
    operators = Path("/etc/hosts").read_bytes().split(b"\n")[:2]

    for name in ("ports.conf", "key-file.conf", "state-directory.conf"):
        services.install_drop_in(AGENT, name)
    run("systemctl", "restart", AGENT)
    until(lambda: services.status()["mesh"]["alive"] == 2, 20, "in the mesh with three drop-ins")
    assert (elsewhere / "wgoverlay.json").exists()

    services.configure(join=peer.address, bind_addr=services.ADDRESS, hosts_file=hosts)
    services.install_drop_in(HELPER, "other-hosts-file.conf")
    stop_and_start()
    until(lambda: peer.name in hosts.read_text(), 30, "the other hosts file has the name")

    services.configure(join=peer.address, bind_addr=services.ADDRESS)
    (services.UNITS / f"{HELPER}.d" / "other-hosts-file.conf").unlink()
    services.install_drop_in(HELPER, "no-hosts-file.conf")
    stop_and_start()
    until(lambda: services.status()["mesh"]["alive"] == 2, 30, "in the mesh without a hosts file")
    assert services.status()["problems"] == []
    assert operators == Path("/etc/hosts").read_bytes().split(b"\n")[:2]
    assert "managed automatically" not in Path("/etc/hosts").read_text() + hosts.read_text()

    for unit in (AGENT, HELPER):
        run("rm", "-r", str(services.UNITS / f"{unit}.d"))
    run("systemctl", "daemon-reload")
    stop_and_start()


@pytest.mark.nightly
def test_the_check_of_a_unit_reports_each_problem_and_its_solution(peer: Node) -> None:
    """A running mesh has no problem, and the check does not disturb it. Then the test causes five problems, and the
    check must report exactly these."""

    def found() -> dict[str, str]:
        output = json.loads(services.wesher("check", "--unit", "wesher", "--json", check=False))["findings"]
        return {finding["what"]: finding["text"] for finding in output if finding["level"] != "ok"}

    processes, key = (main_pid(AGENT), main_pid(HELPER)), public_key()
    assert found() == {}
    assert (main_pid(AGENT), main_pid(HELPER), public_key()) == (*processes, key)

    run("systemctl", "stop", HELPER, SOCKET)
    assert found() == {}
    state = "/var/lib/wesher/wgoverlay.json"
    spoil = (
        "ip link add name other type wireguard",
        "wg set other listen-port 51820",
        "ip address add 10.0.0.5/8 dev other",
        "ip link set dev other up",
        f"chown root {state}",
        "mount --bind /etc/hosts /etc/hosts",
        "mount -o remount,bind,ro /etc/hosts",
    )
    for command in spoil:
        run(*command.split())
    missing = found()
    mend = ("umount /etc/hosts", f"chown wesher {state}", "ip link del dev other")
    for command in mend:
        run(*command.split())
    assert missing.keys() == {"wireguard port", "overlay", "state directory", "hosts file", "unit"}
    assert missing["wireguard port"].startswith(
        "WireGuard's UDP port 51820 cannot be used: Address already in use; stop the"
    )
    assert (
        "the overlay net 10.0.0.0/8 is also a network of this host; choose a different --overlay-net"
        in missing["overlay"]
    )
    uid = run("id", "-u", "wesher").strip()
    assert missing["state directory"].endswith(f"belongs to uid 0; move it away, or run: chown {uid} {state}")
    assert missing["hosts file"].startswith("/etc/hosts cannot be opened (Read-only file system), so ")
    assert (
        "(Read-only file system), so systemd cannot pass it to the helper, which would never start; " in missing["unit"]
    )
    assert found() == {}
    run("systemctl", "start", SOCKET, AGENT)
    await_mesh(peer)


def is_forwarding() -> bool:
    """Return whether this machine forwards packets."""
    return Path("/proc/sys/net/ipv4/ip_forward").read_text() == "1\n"


def has_rules() -> bool:
    """Return whether members can reach the network behind this machine."""
    rule = 'iifname "wgoverlay" ct original ip daddr 172.20.7.0/24 masquerade'
    return rule in run("nft", "list", "ruleset")


def test_a_restart_of_the_agent_applies_the_networks_behind_this_machine(peer: Node) -> None:
    """Nobody has to enable the service for that. nftables.service removes the rules of all programs, and gets those of
    wesher back."""
    assert (is_forwarding(), has_rules()) == (False, False)
    services.configure(join=peer.address, bind_addr=services.ADDRESS, routes="172.20.7.0/24")
    run("systemctl", "restart", AGENT)
    until(lambda: is_forwarding() and has_rules(), 10, "this machine forwards packets")
    run("systemctl", "restart", "nftables")
    until(has_rules, 10, "the rules are there again")
    run("systemctl", "reload", "nftables")
    until(has_rules, 10, "the rules are there again")

    services.configure(join=peer.address, bind_addr=services.ADDRESS)
    run("systemctl", "restart", AGENT)
    until(lambda: not is_forwarding() and not has_rules(), 10, "this machine forwards nothing")
    run("systemctl", "stop", "nftables")


def test_the_journal_has_no_denial_and_no_secret(other_machine: Node) -> None:
    """This covers all tests above. No access was denied, no filter killed a process, and no key was logged."""
    output = journal()
    secrets = [CLUSTER_KEY_TEXT, base64.b64decode(CLUSTER_KEY_TEXT).hex()]
    assert not [secret for secret in secrets if secret in output]
    denied = [
        line
        for line in output.splitlines()
        if "wesher" in line and re.search(r"(?i)denied|not permitted|SIGSYS|seccomp|audit|Traceback|core-dump", line)
    ]
    assert denied == []
