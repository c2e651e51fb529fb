"""With selinux.conf, the helper opens the hosts file itself, and nothing else changes. These machines have no SELinux;
tests/vm/test_selinux.py has a guest that does."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.machine import Machine, differences
from tests.deploy.mesh import (
    AGENT,
    HELPER,
    count_lost_packets,
    helper_pid,
    main_pid,
    overlay_address_of_peer,
    public_key,
    start_pair,
    start_peer,
)
from tests.deploy.quick_start import join, pings
from tests.deploy.releases import DEB, RPM, RUN, Way
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

DROP_INS = Path(__file__).parent.parent.parent / "dist/systemd/drop-ins"
CONFIGURATION = ("/etc/selinux/config", "SELINUX=permissive\n")
SHOW_INPUT = ("systemctl", "show", "--property=StandardInput", "--value")
LIST_DROP_INS = ("find", "/usr/lib/systemd/system", "-path", "*/wesher*.d/*")


@pytest.fixture
def machine(machine: Machine) -> Machine:
    """Return a machine whose service runs with the drop-in, and has a peer."""
    machine.write(*CONFIGURATION)
    assert RUN.install(machine).status == 0
    start_pair(machine)
    start_peer(machine)
    until(lambda: pings(machine, "peer"), 10, "the peer answers by name")
    return machine


def add_drop_in(machine: Machine, name: str) -> None:
    machine.write(f"/etc/systemd/system/{HELPER}.d/{name}", (DROP_INS / name).read_text())
    machine.run_ok("systemctl", "daemon-reload")


def read_privileges(machine: Machine, unit: str) -> str:
    """Return both processes' users, capabilities and seccomp filters, and the owners and modes of what they write."""
    fields = "^(Umask|Uid|Gid|Groups|Cap...|NoNewPrivs|Seccomp.*):"
    files = [f"/proc/{pid}/status" for pid in (main_pid(machine, unit), helper_pid(machine, unit))]
    processes = machine.run_ok("grep", "-hE", fields, *files)
    return processes + machine.run_ok(
        "sh", "-c", "find /run/wesher-priv /var/lib/wesher-priv* -printf '%p %u:%g %m\n' | sort"
    )


@pytest.mark.parametrize("way", [RUN, DEB, RPM], ids=lambda way: way.suffix)
def test_the_drop_ins_are_installed_only_with_selinux_and_go_with_wesher(fresh: Machine, way: Way) -> None:
    before = fresh.snapshot()
    assert way.install(fresh).status == 0
    assert fresh.run_ok(*LIST_DROP_INS) == ""

    fresh.write(*CONFIGURATION)
    assert way.install(fresh).status == 0
    assert len(fresh.run_ok(*LIST_DROP_INS).split()) == 2

    assert way.uninstall(fresh).status == 0
    assert not [path for path in differences(before, fresh.snapshot()) if path.startswith("/usr/lib/systemd/")]


def test_the_helper_of_each_mesh_ends_up_with_the_same_privileges_as_without_the_drop_in(machine: Machine) -> None:
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    settings = "WESHER_CLUSTER_PORT=7947\nWESHER_WIREGUARD_PORT=51821\nWESHER_OVERLAY_NET=172.29.0.0/16\n"
    machine.write("/etc/default/wesher-lab", settings)
    machine.run_ok("systemctl", "start", "wesher-wireguard-go@lab", "wesher@lab")
    helpers = (HELPER, "wesher-privhelper@lab.service")
    with_drop_in = [read_privileges(machine, unit) for unit in helpers]
    assert {machine.run_ok(*SHOW_INPUT, unit) for unit in helpers} == {"null\n"}
    assert "/etc/hosts" in machine.run_ok("ls", "-l", f"/proc/{helper_pid(machine, helpers[1])}/fd")

    machine.run_ok(*LIST_DROP_INS, "-delete")
    machine.run_ok("systemctl", "daemon-reload")
    machine.run_ok("systemctl", "restart", *helpers)
    assert with_drop_in == [read_privileges(machine, unit) for unit in helpers]


def test_the_tunnels_outlast_a_new_setting_and_a_replaced_hosts_file(machine: Machine) -> None:
    key, address, helper = public_key(machine), overlay_address_of_peer(machine), main_pid(machine, HELPER)
    machine.run_ok("systemd-run", "--unit=ping", "-p", "StandardOutput=file:/run/ping", "ping", "-i0.1", address)
    machine.run_ok("systemctl", "restart", AGENT)
    assert main_pid(machine, HELPER) == helper

    machine.write("/etc/default/wesher", "WESHER_HOSTS_SUFFIX=lab\n")
    machine.run_ok("systemctl", "restart", AGENT)
    until(lambda: pings(machine, "peer.lab"), 10, "the name has its suffix")

    machine.run_ok("sed", "-i", "/peer/d", "/etc/hosts")
    until(lambda: pings(machine, "peer.lab"), 40, "the new file has the name")
    assert (public_key(machine), count_lost_packets(machine.run_ok("cat", "/run/ping"))) == (key, 0)


def test_a_node_can_check_leave_and_join_again(machine: Machine) -> None:
    assert "/etc/hosts can be written" in machine.run_ok("wesher", "check", "--unit", "wesher")
    token = machine.run_ok(
        "nsenter", "--net=/run/netns/peer", "wesher", "invite", "--runtime-dir=/run/peer", "--interface=wgpeer"
    ).splitlines()[-1]

    machine.run_ok("wesher", "leave")
    assert "peer" not in machine.run_ok("cat", "/etc/hosts")

    joined = join(machine, token)
    assert joined.status == 0, joined
    until(lambda: pings(machine, "peer"), 10, "the peer answers by name")


def test_the_drop_ins_for_the_hosts_file_still_work(machine: Machine) -> None:
    def switch(drop_in: str, settings: str) -> None:
        add_drop_in(machine, drop_in)
        machine.write("/etc/default/wesher", settings)
        machine.run_ok("systemctl", "stop", HELPER)
        machine.run_ok("systemctl", "start", AGENT)

    machine.write("/etc/hosts.wesher", "")
    switch("other-hosts-file.conf", "WESHER_HOSTS_FILE=/etc/hosts.wesher\n")
    until(lambda: "peer" in machine.run_ok("cat", "/etc/hosts.wesher"), 30, "the other file has the name")
    assert machine.run_ok(*SHOW_INPUT, HELPER) == "null\n"

    switch("no-hosts-file.conf", "")
    until(lambda: pings(machine, overlay_address_of_peer(machine)), 30, "the tunnel is back")
    assert "peer" not in machine.run_ok("cat", "/etc/hosts", "/etc/hosts.wesher")
    assert "CapBnd:\t0000000000001000\n" in read_privileges(machine, HELPER)
