"""wesher-443.service under real systemd and nftables. tests/e2e/test_port_443.py has nodes that join through it."""

from __future__ import annotations

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import connect, start_pair
from tests.deploy.releases import ROOT, RUN, on_each_debian
from tests.lab import pages, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]


def is_served(machine: Machine, address: str = "192.168.77.1") -> bool:
    """Return whether another host can connect to port 443, once systemd has settled."""
    until(lambda: machine.run_ok("systemctl", "list-jobs", "--no-legend") == "", 30, "no job is left")
    attempt = ("timeout", "5", "bash", "-c", f": </dev/tcp/{address}/443")
    return machine.run("nsenter", "--net=/run/netns/peer", *attempt).status == 0


def enable_redirect(machine: Machine) -> None:
    start_pair(machine)
    assert not is_served(machine)
    machine.run_ok("sh", "-ec", pages.BLOCKED_UDP.find("sudo systemctl enable"))
    assert is_served(machine)


@on_each_debian
def test_the_redirect_outlasts_firewall_reloads_a_new_port_and_a_reboot_but_not_an_uninstall(
    factory: MachineFactory, machine: Machine
) -> None:
    enable_redirect(machine)
    for event in (
        "systemctl enable --now nftables; " + pages.BLOCKED_UDP.find("sudo systemctl reload"),
        "systemctl reload nftables",
        "systemctl restart nftables",
        "systemctl stop nftables; systemctl start nftables",
        "systemctl stop wesher; systemctl start wesher",
        "wesher set cluster-port=7947",
    ):
        machine.run_ok("sh", "-ec", event)
        assert is_served(machine), event

    with factory.machine(machine.srv, machine.layer()) as rebooted:
        connect(rebooted)
        until(lambda: is_served(rebooted), 30, "the port is served after a reboot")
        assert RUN.uninstall(rebooted).status == 0
        assert "443" not in rebooted.run_ok("nft", "list", "ruleset")
        assert rebooted.run_ok("find", "/etc/systemd/system", "-name", "wesher*") == ""


def test_the_redirect_can_be_limited_to_one_address_and_turned_off(machine: Machine) -> None:
    enable_redirect(machine)
    machine.run_ok("ip", "address", "add", "192.168.77.9/24", "dev", "veth0")
    setting = pages.NEIGHBOURS.find("Environment=").replace("ADDRESS", "192.168.77.9")
    machine.write("/etc/systemd/system/wesher-443.service.d/override.conf", f"[Service]\n{setting}\n")
    machine.run_ok("sh", "-ec", "systemctl daemon-reload; systemctl restart wesher-443")
    assert (is_served(machine), is_served(machine, "192.168.77.9")) == (False, True)

    machine.run_ok("sh", "-ec", pages.BLOCKED_UDP.find("sudo systemctl disable"))
    machine.run_ok("systemctl", "restart", "wesher")
    assert not is_served(machine, "192.168.77.9")


def test_a_firewall_reload_keeps_the_redirect_at_the_running_port_after_an_edit(machine: Machine) -> None:
    enable_redirect(machine)
    machine.run_ok("sh", "-ec", "echo WESHER_CLUSTER_PORT=7947 >>/etc/default/wesher; systemctl reload wesher-443")
    assert "redirect to :7946" in machine.run_ok("nft", "list", "table", "inet", "wesher_443")
    assert is_served(machine)


def listen_as_nobody(machine: Machine, address: str, port: int) -> None:
    server = f"import signal, socket; held = socket.create_server(('{address}', {port})); signal.pause()"
    machine.run_ok("systemd-run", "--uid=nobody", f"{ROOT}/current/bin/python", "-c", server)
    until(lambda: f"{address}:{port} " in machine.run_ok("ss", "-ltn"), 10, "the user listens")


@pytest.mark.parametrize(
    ("event", "port"),
    [
        pytest.param("wesher leave; systemctl restart nftables", 7946, id="left"),
        pytest.param("wesher set bind-addr=192.168.77.9", 7946, id="one address"),
        pytest.param(
            "echo WESHER_CLUSTER_PORT=7947 >>/etc/default/wesher; systemctl restart wesher-443", 7947, id="edited port"
        ),
        pytest.param(
            "systemctl stop wesher; rm /etc/default/wesher.last-good; echo WESHER_ALLOW=no-owner >>/etc/default/wesher;"
            "! systemctl start wesher",
            7946,
            id="failing",
        ),
    ],
)
def test_a_local_user_who_takes_the_cluster_port_does_not_get_port_443(machine: Machine, event: str, port: int) -> None:
    enable_redirect(machine)
    machine.run_ok("ip", "address", "add", "192.168.77.9/24", "dev", "veth0")
    machine.run_ok("sh", "-ec", event)
    listen_as_nobody(machine, "192.168.77.1", port)
    assert not is_served(machine)


@on_each_debian
def test_port_443_is_left_alone_while_wesher_is_stopped(machine: Machine) -> None:
    enable_redirect(machine)
    for event in ("systemctl stop wesher", "systemctl restart nftables"):
        machine.run_ok("sh", "-ec", event)
        assert not is_served(machine)
        assert "443" not in machine.run_ok("nft", "list", "ruleset"), event
    machine.run_ok("systemctl", "start", "wesher")
    assert is_served(machine)
