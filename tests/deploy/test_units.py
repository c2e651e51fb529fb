"""How the installed units behave under a real systemd, and what the commands say about them."""

from __future__ import annotations

import pytest

from tests.deploy.machine import Machine
from tests.deploy.mesh import AGENT, HELPER, connect, keep_default_net, main_pid, start_pair, start_peer, status
from tests.deploy.releases import ROOT, assert_one_error
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="


def test_a_missing_hosts_file_is_made_readable_for_all_users(machine: Machine) -> None:
    """systemd makes the file when it opens it for the helper."""
    machine.run_ok("rm", "/etc/hosts")
    start_pair(machine)
    assert "644 root" == machine.run_ok("stat", "--format", "%a %U", "/etc/hosts").strip()


def break_helper(machine: Machine) -> None:
    """Make the helper fail in a way that the agent's unit can't foresee, until /run/broken is removed."""
    connect(machine)
    machine.write(f"/etc/systemd/system/{HELPER}.d/broken.conf", "[Service]\nExecStartPre=test ! -e /run/broken\n")
    machine.run_ok("sh", "-ec", "touch /run/broken; systemctl daemon-reload; systemctl start wesher-wireguard-go")


def test_a_start_command_ends_with_an_error_and_the_service_starts_when_it_can(machine: Machine) -> None:
    break_helper(machine)
    for command in ("start", "restart"):
        done = machine.run("systemctl", command, AGENT)
        assert done.status == 1
        assert done.err.startswith("Job for wesher.service failed")
    assert "wesher-privhelper.service cannot start; see: sudo journalctl -u wesher-privhelper" in machine.journal()
    machine.run_ok("rm", "/run/broken")
    until(lambda: main_pid(machine, HELPER) > 0 and status(machine), 30, "helper and agent run")


def test_a_restart_succeeds_as_soon_as_the_helper_can_start(machine: Machine) -> None:
    break_helper(machine)
    assert machine.run("systemctl", "start", AGENT).status == 1
    machine.run_ok("sh", "-ec", f"rm /run/broken; systemctl restart {AGENT}")
    assert status(machine)


def test_systemd_never_gives_up_on_an_agent_whose_helper_fails(machine: Machine) -> None:
    """A job timeout of 90 s once left the agent down for good if it expired between the agent's stop and its next
    start. The unit `slow` stretches that moment beyond the timeout."""
    break_helper(machine)
    machine.run_ok("systemctl", "start", "--no-block", AGENT)
    until(lambda: "wesher-privhelper.service: Failed" in machine.journal(), 30, "the helper has failed")
    machine.run_ok("systemd-run", "--unit=slow", "--service-type=oneshot", f"--property=Before={AGENT}", "sleep", "95")
    machine.run_ok("rm", "/run/broken")
    until(lambda: main_pid(machine, HELPER) > 0 and status(machine), 30, "helper and agent run")


def test_systemd_does_not_limit_the_number_of_starts(machine: Machine) -> None:
    """Its default limit is five starts in ten seconds. After that, the agent would have no socket."""
    units = (HELPER, AGENT, "wesher-wireguard-go.service", "wesher-privhelper.socket")
    for unit in units:
        limit = machine.run_ok("systemctl", "show", "--property=StartLimitIntervalUSec", "--value", unit).strip()
        assert limit == "0", unit
    for _ in range(7):
        machine.run_ok("systemctl", "restart", units[-1])


def test_the_journal_has_the_reason_if_wireguard_go_cannot_start(machine: Machine) -> None:
    """Here, udev has not opened the TUN device for all users."""
    machine.run_ok("chmod", "600", "/dev/net/tun")
    assert machine.run("systemctl", "restart", "wesher-wireguard-go").status == 1
    assert "/dev/net/tun cannot be opened (Permission denied)" in machine.journal()


def test_a_check_of_a_unit_reports_problems_between_systemd_and_the_program(machine: Machine) -> None:
    """systemd cannot open the hosts file for the helper."""
    machine.run_ok("sh", "-ec", "mount --bind /etc/hosts /etc/hosts; mount -o remount,bind,ro /etc/hosts")
    done = machine.run("wesher", "check", "--unit", "wesher")
    assert done.status == 4
    assert "/etc/hosts cannot be opened (Read-only file system), so systemd cannot pass it to the helper" in done.out


def test_a_check_of_a_unit_uses_the_settings_that_systemd_has_loaded(machine: Machine) -> None:
    """If the files are newer, a line says so."""

    def announced_and_outdated() -> tuple[str, bool]:
        output = machine.run("wesher", "check", "--unit", "wesher").out
        announced = output.partition(" is advertised")[0].split()[-1]
        return announced, "wesher.service has changed since systemd loaded it" in output

    drop_in = "/etc/systemd/system/wesher.service.d/address.conf"
    machine.write(drop_in, "[Service]\nEnvironment=WESHER_ADVERTISE_ADDR=192.0.2.1\n")
    start_pair(machine)
    assert announced_and_outdated() == ("192.0.2.1", False)
    machine.write(drop_in, "[Service]\nEnvironment=WESHER_ADVERTISE_ADDR=192.0.2.2\n")
    assert announced_and_outdated() == ("192.0.2.1", True)
    machine.run_ok("systemctl", "daemon-reload")
    assert announced_and_outdated() == ("192.0.2.2", False)


def test_a_check_of_an_instance_reads_the_files_of_the_instance(machine: Machine) -> None:
    """systemd puts the name of the instance into their paths."""
    connect(machine)
    machine.write("/etc/default/wesher-lab", "WESHER_ADVERTISE_ADDR=192.0.2.1\n")
    machine.write("/etc/credstore/wesher-lab.cluster-key", KEY, "600")
    output = machine.run("wesher", "check", "--unit", "wesher@lab").out
    assert "192.0.2.1 is advertised" in output
    assert "given in /etc/credstore/wesher-lab.cluster-key" in output


def test_other_wireguard_go_tunnels_on_the_machine_keep_running(machine: Machine) -> None:
    """All wireguard-go processes have their sockets in one directory. They end if this directory gets another owner."""
    machine.run_ok("rm", "-rf", "/run/wireguard")
    machine.run_ok("systemd-run", "--unit=other", f"{ROOT}/current/bin/wireguard-go", "--foreground", "other")
    until(lambda: machine.run("wg", "show", "other").status == 0, 10, "the other tunnel is there")
    machine.run_ok("systemd-tmpfiles", "--create")
    start_pair(machine)
    assert "listening port" in machine.run_ok("wg", "show", "other")
    machine.run_ok("systemctl", "stop", HELPER, "wesher-wireguard-go")
    assert "listening port" in machine.run_ok("wg", "show", "other")


def test_a_command_that_finds_no_daemon_names_the_stopped_service(machine: Machine) -> None:
    """An instance is named after somebody has enabled it, because systemd would start `wesher@typo` too."""
    done = machine.run("wesher", "status")
    assert (done.status, done.out) == (3, "")
    assert "wgoverlay.sock: wesher.service is inactive; to join a mesh, run: sudo wesher join; " in done.err
    lab = ("wesher", "status", "--interface", "lab")
    assert machine.run(*lab).err.endswith("lab.sock; start it with: wesher --interface lab\n")
    machine.run_ok("systemctl", "enable", "wesher@lab")
    assert "wesher@lab.service is inactive; start it with: sudo systemctl start wesher@lab\n" in machine.run(*lab).err


def test_any_user_can_ask_the_service_for_its_status(machine: Machine) -> None:
    """Neither the unit's umask nor its sandbox gets in the way, and a restart replaces the public file."""
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "wesher")
    start_pair(machine)
    assert "mesh of 1: 1 alive" in machine.run_ok(*as_nobody, "status")
    machine.run_ok("systemctl", "restart", AGENT)
    assert machine.run_ok(*as_nobody, "ip") == f"{status(machine)['node']['overlay_addr']}\n"
    machine.run_ok("systemctl", "stop", AGENT)
    assert machine.run(*as_nobody, "members").status == 3


def test_the_port_of_wireguard_go_is_free_for_the_next_helper(machine: Machine) -> None:
    """wireguard-go keeps the port after a helper has ended, for example after `wesher leave`."""
    start_pair(machine)
    machine.run_ok("systemctl", "stop", "wesher", "wesher-privhelper.socket", "wesher-privhelper")
    assert "in use, probably by the helper" in machine.run_ok("wesher", "check", "--unit", "wesher")


def test_the_service_announces_the_address_at_which_others_reach_it(machine: Machine) -> None:
    """The host also has docker's bridge. `check --unit` names the same address before the start."""
    connect(machine)
    machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go")
    assert "192.168.77.1 is advertised" in machine.run_ok("wesher", "check", "--unit", "wesher")
    keep_default_net(machine)
    machine.run_ok("systemctl", "enable", "--now", "wesher")
    start_peer(machine)
    assert "192.168.77.1:7946" == status(machine)["node"]["gossip_addr"]


def use_wireguard_go(machine: Machine) -> None:
    """Start it as the installer does if the kernel has no WireGuard."""
    connect(machine)
    machine.run_ok("wesher", "set", "wireguard=userspace")
    machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go")


@pytest.mark.cures("INTERFACE_OF_SERVICE")
def test_a_bare_wesher_on_an_installed_host_points_to_the_service(machine: Machine) -> None:
    use_wireguard_go(machine)
    done = machine.run("wesher")
    assert_one_error(done, "sudo wesher join")
    assert "ip link" not in done.err
    machine.run_ok("sh", "-ec", done.err.rpartition("run: sudo ")[2])
    machine.run_ok("systemd-run", "wesher")
    until(lambda: status(machine), 20, "it runs by hand")


def test_the_service_still_starts_after_its_unused_interface_was_deleted(machine: Machine) -> None:
    use_wireguard_go(machine)
    machine.run_ok("ip", "link", "delete", "wgoverlay")
    until(lambda: machine.run("systemctl", "is-active", "wesher-wireguard-go").status, 10, "wireguard-go has exited")
    machine.run_ok("wesher", "check", "--unit", "wesher")  # as `wesher join` does
    machine.run_ok("systemctl", "start", AGENT)
    assert status(machine)
