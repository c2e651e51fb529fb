"""To its user, wesher is one service, although the agent and the helper have a unit each."""

from __future__ import annotations

import pytest

from tests.deploy.machine import Machine
from tests.deploy.mesh import (
    AGENT,
    HELPER,
    count_lost_packets,
    main_pid,
    overlay_address_of_peer,
    public_key,
    start_pair,
    start_peer,
    status,
)
from tests.deploy.releases import RUN
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]


@pytest.fixture
def machine(machine: Machine) -> Machine:
    """Return a machine whose service is running."""
    start_pair(machine)
    return machine


def apply(machine: Machine, *settings: str) -> None:
    machine.write("/etc/default/wesher", "".join(f"{line}\n" for line in settings))
    machine.run_ok("systemctl", "restart", "wesher")


def is_active(machine: Machine, unit: str) -> bool:
    return machine.run("systemctl", "is-active", unit).out == "active\n"


def is_blocked(machine: Machine, address: str) -> bool:
    return address in machine.run_ok("ip", "route", "show", "type", "unreachable")


def test_a_restart_applies_the_helpers_settings_without_losing_a_packet(machine: Machine) -> None:
    start_peer(machine)
    key, address = public_key(machine), overlay_address_of_peer(machine)
    until(lambda: machine.run("ping", "-c1", "-W1", address).status == 0, 10, "the tunnel works")
    machine.run_ok("systemd-run", "--unit=ping", "-p", "StandardOutput=file:/run/ping", "ping", "-i0.1", address)

    apply(machine, "WESHER_MTU=1300", "WESHER_HOSTS_SUFFIX=lab")
    assert machine.run_ok("cat", "/sys/class/net/wgoverlay/mtu") == "1300\n"
    until(lambda: "peer.lab" in machine.run_ok("cat", "/etc/hosts"), 10, "the name has its suffix")
    apply(machine)
    assert machine.run_ok("cat", "/sys/class/net/wgoverlay/mtu") != "1300\n"

    machine.run_ok("ping", "-c1", "-W5", address)
    assert (public_key(machine), count_lost_packets(machine.run_ok("cat", "/run/ping"))) == (key, 0)


def test_a_restart_applies_a_new_host_name_a_drop_in_and_a_new_interface(machine: Machine) -> None:
    machine.run_ok("hostname", "renamed")
    apply(machine)
    assert status(machine)["node"]["name"] == "renamed"

    machine.write(f"/etc/systemd/system/{HELPER}.d/port.conf", "[Service]\nEnvironment=WESHER_WIREGUARD_PORT=51000\n")
    machine.run_ok("systemctl", "daemon-reload")
    apply(machine)
    assert machine.run_ok("wg", "show", "wgoverlay", "listen-port") == "51000\n"

    start_peer(machine)
    address, cluster_key = overlay_address_of_peer(machine), machine.run_ok("wesher", "key", "show")
    until(lambda: is_blocked(machine, address), 10, "the peer has its routes")
    machine.run_ok("systemctl", "kill", "--signal=STOP", "peer")  # so that the node can't learn of it again
    apply(machine, "WESHER_INTERFACE=mesh0")
    assert machine.run_ok("wg", "show", "interfaces") == "mesh0\n"
    assert machine.run_ok("wesher", "key", "show", "--interface", "mesh0") == cluster_key
    assert machine.run_ok("ip", "route", "show", "type", "unreachable").count(address) == 1


def test_the_helper_outlives_a_crash_a_plain_restart_and_a_mistake_in_the_settings(machine: Machine) -> None:
    helper, agent = main_pid(machine, HELPER), main_pid(machine, AGENT)
    name = machine.run_ok("hostname").strip()
    machine.run_ok("hostname", "from-dhcp")
    machine.run_ok("kill", "-KILL", str(agent))
    until(lambda: main_pid(machine, AGENT) not in (0, agent) and is_active(machine, AGENT), 20, "the agent is back")
    assert status(machine)["node"]["name"] == name
    machine.run_ok("hostname", name)
    apply(machine, "WESHER_RETAIN_FAILED=60")

    machine.write("/etc/default/wesher", "WESHER_MTU=large\n")
    assert machine.run("systemctl", "restart", "wesher").status != 0
    until(lambda: is_active(machine, AGENT), 20, "the agent runs with the last good settings")
    assert main_pid(machine, HELPER) == helper


def test_a_restart_after_a_crash_still_applies_a_new_host_name(machine: Machine) -> None:
    agent = main_pid(machine, AGENT)
    machine.run_ok("kill", "-KILL", str(agent))
    until(lambda: main_pid(machine, AGENT) not in (0, agent) and is_active(machine, AGENT), 20, "the agent is back")
    machine.run_ok("hostname", "renamed")
    apply(machine)
    assert status(machine)["node"]["name"] == "renamed"


def test_a_second_mesh_gets_its_forwarding_rules_whenever_it_starts(machine: Machine) -> None:
    """Without rules of its own, its members would reach the first mesh's subnet."""
    apply(machine, "WESHER_ROUTES=172.20.7.0/24")
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    settings = "WESHER_CLUSTER_PORT=7947\nWESHER_WIREGUARD_PORT=51821\nWESHER_OVERLAY_NET=172.29.0.0/16\n"
    for routes in ("", "172.20.8.0/24", ""):
        machine.write("/etc/default/wesher-lab", f"{settings}WESHER_ROUTES={routes}\n")
        machine.run_ok("systemctl", "restart", "wesher-wireguard-go@lab", "wesher@lab")
        rules = machine.run_ok("nft", "list", "ruleset")
        assert ('iifname "lab"' in rules, "172.20.8.0/24" in rules) == (True, bool(routes))

    machine.write("/etc/default/wesher-lab", f"{settings}WESHER_ROUTES=172.20.8.1/24\n")
    apply(machine, "WESHER_ROUTES=172.20.9.0/24")
    assert "172.20.9.0/24" in machine.run_ok("nft", "list", "ruleset"), "a typo in one mesh's file spares the other"


def test_a_second_mesh_cannot_take_the_helpers_name(machine: Machine) -> None:
    """systemd would give the helper's directories to the agent of wesher@priv."""
    assert "choose another name" in machine.run("wesher", "check", "--unit", "wesher@priv").err
    assert machine.run("systemctl", "start", "wesher@priv").status != 0
    assert machine.run_ok("stat", "-c", "%U", "/run/wesher-priv") == "root\n"
    apply(machine, "WESHER_MTU=1300")


def test_restarting_the_helper_brings_back_an_agent_that_had_failed(machine: Machine) -> None:
    machine.run_ok("rm", "/etc/default/wesher.last-good")
    machine.write("/etc/default/wesher", "WESHER_CLUSTER_PORT=many\n")
    assert machine.run("systemctl", "restart", "wesher").status != 0
    machine.write("/etc/default/wesher", "WESHER_MTU=1300\n")
    machine.run_ok("systemctl", "restart", HELPER)
    until(lambda: is_active(machine, AGENT), 20, "the agent runs")


def test_a_stop_ends_both_units_and_only_uninstalling_releases_addresses_and_names(machine: Machine) -> None:
    def look_up() -> list[str]:
        return machine.run("getent", "hosts", "peer").out.split()[:1]

    start_peer(machine)
    address, own = overlay_address_of_peer(machine), status(machine)["node"]["overlay_addr"]
    until(lambda: look_up() == [address], 10, "the peer has its name")

    machine.run_ok("systemctl", "stop", "wesher")
    assert machine.run_ok("wg", "show", "wgoverlay", "peers") == ""
    until(lambda: main_pid(machine, HELPER) == 0, 10, "the helper has exited")
    machine.run_ok("systemctl", "start", "wesher")
    machine.run_ok("systemctl", "stop", HELPER)
    assert not is_active(machine, AGENT)
    assert (is_blocked(machine, address), is_blocked(machine, own), look_up()) == (True, True, [address])

    assert RUN.uninstall(machine).status == 0
    assert (is_blocked(machine, address), is_blocked(machine, own), look_up()) == (False, False, [])
    assert machine.run_ok("find", "/var/lib", "-name", "*.blocked", "-o", "-name", "*.names") == ""


def test_every_stop_and_a_shutdown_announce_a_leave_but_no_restart_does(machine: Machine) -> None:
    def count_leaves() -> int:
        return machine.run_ok("cat", "/var/peer.log").count("' left")

    outlive = "[Unit]\nBefore=wesher.service\n[Service]\nStandardError=append:/var/peer.log\n"
    machine.run_ok("mkdir", "/etc/systemd/system/peer.service.d")
    machine.write("/etc/systemd/system/peer.service.d/outlive.conf", outlive)
    machine.run_ok("systemctl", "daemon-reload")
    start_peer(machine)
    for unit in (AGENT, HELPER):
        machine.run_ok("systemctl", "restart", unit)
    for before, units in enumerate([(HELPER,), (HELPER, AGENT), ()]):
        machine.run_ok("systemctl", "start", AGENT)
        until(lambda: [peer["state"] for peer in status(machine)["peers"]] == ["alive"], 30, "the node is back")
        assert count_leaves() == before
        if units:
            machine.run_ok("systemctl", "stop", *units)
    with open(f"/proc/{machine.pid}/root/var/peer.log", encoding="utf-8") as log:
        machine.shut_down()
        assert log.read().count("' left") == 3
