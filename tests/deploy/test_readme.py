"""The quick start of the README, word for word, on three new machines with a real sshd and sudo."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.lan import BRIDGE, Port
from tests.deploy.machine import Machine, MachineFactory, differences
from tests.deploy.quick_start import NETWORKS, SUDO, has_members, pings, read_quick_start, run
from tests.deploy.releases import LATER, RUN, on_each_debian
from tests.deploy.test_owner import Site
from tests.lab import Cloud, Lab, Router, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

NAMES = ("db1", "web1", "web2")
CLIENT = """
ssh-keygen -q -N '' -t ed25519 -f /root/.ssh/id_ed25519
printf 'Host web1\\nHostname 192.168.77.12\\nHost web2\\nHostname 192.168.77.13\\n' >/root/.ssh/config
printf 'Host db1\\nHostname 127.0.0.1\\n' >>/root/.ssh/config
printf 'Host *\\nUser admin\\nStrictHostKeyChecking accept-new\\nLogLevel ERROR\\n' >>/root/.ssh/config
cat /root/.ssh/id_ed25519.pub
"""
SERVER = """
useradd --create-home admin
install -D /dev/stdin /home/admin/.ssh/authorized_keys
echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers.d/admin
systemctl start ssh
"""


@pytest.fixture
def machines(factory: MachineFactory, releases: Path) -> Iterator[list[Machine]]:
    """Machines that also have Docker's bridge. Only the first has the release file. It also stands in for the user's
    computer, and can log in to all three."""
    empty = releases / "nothing"
    empty.mkdir(exist_ok=True)
    with Lab(1) as lan, ExitStack() as stack:
        made = [stack.enter_context(factory.machine(srv)) for srv in (releases, empty, empty)]
        for number, (name, machine) in enumerate(zip(NAMES, made, strict=True), start=11):
            lan.lan.ip(
                f"link add name {name} type veth peer name host0 netns {machine.pid}", f"link set {name} master lan up"
            )
            machine.run_ok("sh", "-ec", NETWORKS.format(name=name, number=number) + BRIDGE)
        key = made[0].run_ok("sh", "-ec", f"mkdir -p /root/.ssh{CLIENT}")
        for machine in made:
            machine.run_ok("sh", "-ec", SERVER, stdin=key)
        yield made


@on_each_debian
def test_the_quick_start_of_the_readme_makes_a_mesh(machines: list[Machine]) -> None:
    """The shell that reads the installer from the pipe is dash on web1, and bash on web2."""
    *start, add = read_quick_start()
    machines[2].run_ok("ln", "-sf", "bash", "/bin/sh")
    run(machines[0], "".join(start))
    for name in NAMES[1:]:
        assert f"{name} is in the mesh: 10." in run(machines[0], add.replace("web1", name))

    for own, machine in zip(NAMES, machines, strict=True):
        until(partial(has_members, machine, 2), 30, "all are members")
        for name in set(NAMES) - {own}:
            until(partial(pings, machine, name), 15, f"{name} answers")
        assert machine.run("wesher", "status", "--check").out == ""
        for peer in json.loads(machine.run_ok("wesher", "status", "--json"))["peers"]:
            assert peer["gossip_addr"].startswith("192.168.77.")
    assert {} == differences(*(snapshot_release(machine) for machine in machines[:2]))


def test_the_quick_start_works_if_the_first_server_is_in_a_cloud(factory: MachineFactory, releases: Path) -> None:
    """db1 doesn't know its public address, and has no login on web1, which is in the user's home."""
    with Lab(0) as lab, ExitStack() as stack:
        machines = {name: stack.enter_context(factory.machine(releases)) for name in ("laptop", "web1", "db1")}
        ports: dict[str, Any] = {
            name: Port(lab, machine, name, number) for number, (name, machine) in enumerate(machines.items(), 1)
        }
        Cloud(lab, [ports["db1"]]).router.nft("add rule ip cloud group tcp dport 22 accept")
        Router(lab, [ports["laptop"], ports["web1"]])
        site = Site(lab, machines["laptop"])
        site.open_laptop()
        site.add_server("web1", machines["web1"], "Hostname 192.168.1.11")
        site.add_server("db1", machines["db1"], f"Hostname {ports['db1'].address}")
        machines["db1"].write("/usr/local/bin/sudo", SUDO, "755")

        *start, add = read_quick_start(ports["db1"].address)
        run(machines["db1"], "".join(start))
        site.follow(add)
        site.await_mesh("db1", "web1")


def snapshot_release(machine: Machine) -> dict[str, list[object]]:
    return {path: what for path, what in machine.snapshot().items() if path.startswith("/opt/wesher/")}


def test_the_installer_leaves_the_token_on_no_command_line_and_in_no_file(machines: list[Machine]) -> None:
    """Every program that the script runs is wrapped, to record what `ps` and /proc/PID/environ would show."""
    first, second, _ = machines
    *start, add = read_quick_start()
    run(first, "".join(start))
    token = first.run_ok("wesher", "invite").strip()
    record = '#!/bin/sh\ncat /proc/[0-9]*/cmdline /proc/[0-9]*/environ >>/run/seen 2>/dev/null\nexec /usr/bin/%s "$@"\n'
    for program in ("tar", "id", "systemctl"):
        second.write(f"/usr/sbin/{program}", record % program, "755")
    assert "web1 is in the mesh" in run(first, add)
    second.run_ok("grep", "-qa", "wesher.join", "/run/seen")
    places = ("/run/seen", "/opt", "/tmp", "/var", "/etc", "/home", "/root")
    assert second.run("grep", "-rlF", "-f", "-", *places, stdin=token).out == ""
    assert token not in second.run_ok("sh", "-c", "find / -xdev; journalctl")


def test_an_invitation_keeps_the_version_that_a_host_already_has(machines: list[Machine]) -> None:
    """During a rolling upgrade, it would otherwise undo one."""
    first, second, _ = machines
    *start, add = read_quick_start()
    run(first, f"ssh web1 sudo sh <{RUN.locate(LATER)}")
    assert first.run("sh", "-c", f"{start[0].replace('wesher-*.run', RUN.locate())}{add}").status == 1  # not running
    run(first, "".join(start))
    output = run(first, add)
    assert f"Keeping the installed version of wesher, {LATER}-1" in output
    assert "web1 is in the mesh" in output
    assert second.run_ok("wesher", "--version") == f"v{LATER}-1\n"


def test_an_installer_that_nobody_reads_adds_no_error_of_its_own(machines: list[Machine]) -> None:
    first = machines[0]
    run(first, "".join(read_quick_start()[:-1]))
    done = first.run("sh", "-c", "wesher invite --installer --at db1.example.org | ssh web1 sh")
    assert done.err == "wesher: error: the installer must be run as root; use sudo\n"
    done = first.run("script", "--quiet", "--return", "--command", "wesher invite --installer", "/dev/null")
    assert (done.status, len(done.out.splitlines())) == (2, 1)
    assert "| ssh HOST sudo sh" in done.out


def test_root_needs_no_sudo_for_the_quick_start_or_for_the_printed_commands(machines: list[Machine]) -> None:
    first, second, _ = machines
    for machine in (first, second):
        machine.run_ok("rm", "/usr/bin/sudo")
        machine.run_ok("install", "-D", "/home/admin/.ssh/authorized_keys", "/root/.ssh/authorized_keys")
    install, _, add = (block.replace("sudo ", "") for block in read_quick_start())

    next_steps = run(first, install)
    first.run_ok("sh", "-ec", next_steps.partition("To start a new one:")[2])
    assert "web1 is in the mesh" in first.run_ok("sh", "-ec", add.replace("ssh ", "ssh -l root "))

    second.run_ok("sh", "-ec", second.run_ok("wesher", "leave").partition("to rejoin, run: ")[2])
    until(partial(pings, first, "web1"), 30, "web1 is back")
    second.run_ok("systemctl", "stop", "wesher")
    second.run_ok("sh", "-ec", second.run("wesher", "status").err.partition("start it with: ")[2])
    second.run_ok("wesher", "status")
