"""Installation, upgrade and removal on a real systemd. The same tests run for the .run file and the packages."""

from __future__ import annotations

import itertools
import re
import subprocess

import pytest

from tests.deploy.machine import SUITES, Machine, MachineFactory, differences
from tests.deploy.mesh import (
    AGENT,
    HELPER,
    PAIR,
    connect,
    count_lost_packets,
    helper_pid,
    main_pid,
    overlay_address_of_peer,
    public_key,
    start_pair,
    start_peer,
    status,
)
from tests.deploy.releases import DEB, LATER, NOW, ROOT, RPM, RUN, Way, on_each_debian
from tests.lab import until
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

KEPT = ("/var/lib/wesher", "/etc/default/wesher", "/etc/credstore", "/etc/wesher")
"""Paths that stay after wesher is removed, in addition to the users."""
USERS = ("/etc/passwd", "/etc/group", "/etc/shadow", "/etc/gshadow")

in_each_way = pytest.mark.parametrize(
    ("factory", "way"),
    [pytest.param(suite, way, id=f"{suite}-{way.suffix}") for suite in SUITES for way in (RUN, DEB, RPM)],
    indirect=True,
)


def test_an_installation_starts_no_service_and_names_the_next_commands(fresh: Machine, way: Way) -> None:
    """A new node that starts without a contact would begin its own mesh."""
    done = way.install(fresh, NOW)
    assert done.status == 0, done
    assert "systemctl enable --now wesher" in done.out + done.err
    assert f"v{NOW}-1" == fresh.run_ok("wesher", "--version").strip()
    for unit in (*PAIR, "wesher-privhelper.socket"):
        assert fresh.run("systemctl", "is-active", unit).out == "inactive\n"
        assert fresh.run("systemctl", "is-enabled", unit).out in ("disabled\n", "indirect\n")  # indirect: has Also=


def test_only_root_can_change_the_installed_files(installed: Machine, way: Way) -> None:
    """Root, the agent and the helper run these files. Python does not write there either, because all modules are
    compiled."""
    assert "" == installed.run_ok("find", ROOT, "-not", "-user", "root", "-o", "-not", "-group", "root", "-o",
                                "-perm", "/022", "-not", "-type", "l")  # fmt: skip
    before = installed.snapshot()
    for command in ("wesher", "wesher-privhelper"):
        installed.run_ok(command, "--help")
    assert {} == differences(before, installed.snapshot())


@on_each_debian
def test_the_services_load_no_library_of_the_host(machine: Machine) -> None:
    """The host has no Python, and Debian 11's C library is older than the bundled Python needs."""
    assert machine.run("sh", "-c", "command -v python3 || command -v wireguard-go").out == ""
    start_pair(machine)
    start_peer(machine)
    processes = [(unit, main_pid(machine, unit)) for unit in (*PAIR, "wesher-wireguard-go")]
    for unit, pid in (*processes, (HELPER, helper_pid(machine))):
        maps = machine.run_ok("cat", f"/proc/{pid}/maps")
        code = set(re.findall(r"(?m)^\S+ r-xp .* (/\S+)$", maps))
        expected = "libc.so" if unit in PAIR else "wireguard-go"  # which is linked statically
        assert any(expected in path for path in code), unit
        assert {path for path in code if not path.startswith(f"{ROOT}/{NOW}-1/")} == set(), unit


@pytest.mark.parametrize("factory", ["bookworm", "trixie"], indirect=True)
def test_systemd_accepts_the_installed_units(machine: Machine) -> None:
    """Debian 11's systemd ignores PrivateIPC=, ExecPaths= and NoExecPaths=, and says so."""
    units = machine.run_ok("sh", "-c", "cd /usr/lib/systemd/system && ls -d $PWD/wesher*").split()
    assert len(units) > 4
    done = machine.run("systemd-analyze", "verify", "--man=no", *(unit for unit in units if "@" not in unit))
    assert (done.status, done.err) == (0, "")
    for unit in ("wesher", "wesher-privhelper"):
        program = machine.run_ok("systemctl", "show", "--property", "ExecStart", "--value", unit)
        assert "path=/usr/bin/wesher" in program


def test_manual_pages_and_completions_are_in_the_right_directories(installed: Machine, way: Way) -> None:
    """Each shell has its own directory for completions."""
    for name in ("man/man1/wesher.1.gz", "man/man1/wesher-privhelper.1.gz", "man/man1/wesher-owner.1.gz",
                 "doc/wesher/docs/guides/owner.md", "bash-completion/completions/wesher",
                 "fish/vendor_completions.d/wesher.fish"):  # fmt: skip
        installed.run_ok("test", "-s", f"/usr/share/{name}")


def test_a_second_installation_changes_nothing(installed: Machine, way: Way) -> None:
    """A package replaces every file with an equal one, so it also restarts the services."""
    start_pair(installed)
    pids = [main_pid(installed, unit) for unit in PAIR]
    before = installed.snapshot("/var/lib/wesher")
    done = way.install(installed, NOW)
    assert done.status == 0, done
    assert {} == differences(before, installed.snapshot("/var/lib/wesher"))
    assert way is not RUN or pids == [main_pid(installed, unit) for unit in PAIR]


@in_each_way
def test_an_upgrade_and_a_downgrade_lose_no_packet(installed: Machine, way: Way) -> None:
    """Agent and helper start again. The next helper takes over the tunnels with their key."""
    start_pair(installed)
    start_peer(installed)
    address = overlay_address_of_peer(installed)
    until(lambda: installed.run_ok("ping", "-c1", "-W1", address), 20, "the tunnel carries")
    key = public_key(installed)
    for version in (LATER, NOW):
        agent, helper = main_pid(installed, AGENT), main_pid(installed, HELPER)
        ping = subprocess.Popen(installed.command("ping", "-i", "0.05", address), stdout=subprocess.PIPE, text=True)
        done = way.install(installed, version)
        until(lambda: [peer["state"] for peer in status(installed)["peers"]] == ["alive"], 30, "they are a mesh again")
        installed.run_ok("ping", "-c1", "-W1", address)
        installed.run_ok("pkill", "-INT", "-x", "ping")
        output = ping.communicate(timeout=10)[0]
        assert done.status == 0, done
        assert "own tunnels stay up; any traffic that it relays for others pauses" in done.out
        assert 0 == count_lost_packets(output)
        assert key == public_key(installed)
        assert not {agent, helper} & {main_pid(installed, unit) for unit in PAIR}
        assert status(installed)["version"] == f"{version}-1"
        installed.run_ok("wesher", "ping", "peer")


@in_each_way
def test_a_removal_keeps_only_state_and_settings_and_a_purge_keeps_nothing(fresh: Machine, way: Way) -> None:
    """The test compares all files of the machine. wesher runs when it is removed. The mesh has an owner, so a node key
    belongs to the state."""
    if way is RPM:  # it would delete this empty directory, not knowing that it belongs to Debian's systemd
        fresh.run("rmdir", "/usr/lib/modules-load.d")
    before = fresh.snapshot()
    assert way.install(fresh, NOW).status == 0
    fresh.run_ok("sh", "-c", f"echo WESHER_OWNER={Owner().option} >>/etc/default/wesher")
    start_pair(fresh)
    until(lambda: status(fresh), 10, "the agent answers")
    assert way.install(fresh, LATER).status == 0
    done = way.uninstall(fresh)
    assert done.status == 0, done
    left = {name for name in differences(before, fresh.snapshot()) if not name.startswith(KEPT)}
    assert left <= {*USERS, "/etc/default", "/etc", "/var/lib"}
    assert "wgoverlay" not in fresh.run_ok("ip", "-brief", "link")
    listed = fresh.run_ok("systemctl", "list-units", "--all", "--plain", "--no-legend", "wesher*").splitlines()
    # systemd remembers removed units for a while
    assert all(line.split()[1:4] == ["not-found", "inactive", "dead"] for line in listed)
    for state in ("/var/lib/wesher/wgoverlay.json", "/var/lib/wesher-priv/wgoverlay.key"):
        assert fresh.run("test", "-e", state).status == 0
    if way is DEB:
        fresh.run_ok("dpkg", "--purge", "wesher")
    else:
        assert way.install(fresh).status == 0
        fresh.run_ok("wesher", "uninstall", "--purge")
    assert {} == differences(before, fresh.snapshot())


def test_a_purge_of_a_running_wesher_leaves_only_a_user_that_existed_before(fresh: Machine, way: Way) -> None:
    """An administrator may have made it. Services that are enabled for the next boot are removed too."""
    fresh.run_ok("useradd", "--system", "--no-create-home", "--shell", "/usr/sbin/nologin", "wesher")
    before = fresh.snapshot()
    assert way.install(fresh, NOW).status == 0
    start_pair(fresh)
    fresh.run_ok("wesher", "uninstall", "--purge")
    assert {} == differences(before, fresh.snapshot())
    assert fresh.run_ok("find", "/run", "-maxdepth", "2", "-name", "wesher*") == ""


def test_an_upgrade_does_not_restart_a_node_whose_settings_have_a_mistake(installed: Machine, way: Way) -> None:
    """The node is healthy, because nobody has restarted it since the edit."""
    start_pair(installed)
    installed.run_ok("sh", "-c", "echo WESHER_MTU=abc >>/etc/default/wesher")
    done = way.install(installed, LATER)
    assert done.status == (1 if way is RUN else 0)
    assert re.search(r"wesher.service would refuse its settings: /etc/default/wesher, line \d+: mtu: ", done.err)
    assert status(installed)["version"] == f"{NOW}-1"


def test_the_installer_says_how_to_rejoin_after_an_uninstall(machine: Machine) -> None:
    start_pair(machine)
    assert "sudo" not in RUN.install(machine).out
    machine.run_ok("wesher", "uninstall")
    machine.run_ok("sh", "-c", RUN.install(machine).out.splitlines()[-1].partition(":")[2])
    assert status(machine)["version"] == f"{NOW}-1"


def test_the_release_files_refuse_to_replace_each_other(fresh: Machine) -> None:
    """Each names the command that makes room, and that command works."""
    for first in (RUN, DEB, RPM):
        assert first.install(fresh).status == 0
        before = fresh.snapshot()
        for second, version in itertools.product({RUN, DEB, RPM} - {first}, (NOW, LATER)):
            done = second.install(fresh, version)
            assert done.status != 0
            assert "sudo wesher uninstall\n" in done.err
            assert {} == differences(before, fresh.snapshot())
        fresh.run_ok("wesher", "uninstall")


def test_purging_a_removed_package_spares_the_installation_that_has_replaced_it(fresh: Machine) -> None:
    assert DEB.install(fresh).status == DEB.uninstall(fresh).status == RUN.install(fresh).status == 0
    start_pair(fresh)
    fresh.run_ok("dpkg", "--purge", "wesher")
    fresh.run_ok("ls", "/var/lib/wesher/wgoverlay.json", "/etc/default/wesher")


@pytest.mark.parametrize("package", [DEB, RPM], ids=lambda way: way.suffix)
def test_a_package_can_be_removed_after_its_files_were_deleted(fresh: Machine, package: Way) -> None:
    assert package.install(fresh).status == 0
    fresh.run_ok("rm", "-r", ROOT)
    assert package.uninstall(fresh).status == 0


def test_a_package_that_is_only_unpacked_starts_after_a_reboot(factory: MachineFactory, fresh: Machine) -> None:
    """apt configures it minutes later, and dpkg has already deleted the previous version."""
    assert DEB.install(fresh).status == 0
    start_pair(fresh)
    fresh.run_ok("dpkg", "--unpack", DEB.locate(LATER))
    with factory.machine(fresh.srv, fresh.layer()) as rebooted:
        connect(rebooted)
        until(lambda: status(rebooted)["version"] == f"{LATER}-1", 30, "the new version runs")
