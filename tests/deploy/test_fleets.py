"""The ways to add many machines to a mesh without an owner: ssh, cloud-init and the Ansible role."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import CHECKOUT, Machine, MachineFactory
from tests.deploy.quick_start import NETWORKS, has_members, pings
from tests.deploy.releases import LATER, NOW, RUN
from tests.lab import Lab, pages, until
from tests.lab.ci import skip_but_in_ci
from tests.lab.faults import expect
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

ANSIBLE: Final = Path("/var/cache/wesher/ansible/bin/ansible-playbook")
"""dist/test.sh installs it."""

NAMES: Final = ("db1", "web1", "web2")

SSH: Final = """#!/bin/bash
# A ssh that needs no network: ssh [-o OPTION] HOST COMMAND...
while [[ $1 == -* ]]; do [[ $1 != -o ]] || shift; shift; done
host=$1; shift
[[ ! -e ${0%/*}/$host.down ]] || exit 255
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
exec nsenter --target="$(cat "${0%/*}/$host")" --mount --uts --ipc --net --pid --root --wd=/ -- sh -c "$*"
"""

PYTHON: Final = """#!/bin/sh
# Ansible's modules need a Python, so the machine borrows the host's, along with its libraries.
libraries=/mnt/usr/lib/$(uname -m)-linux-gnu
exec "$libraries"/ld-linux-*.so.? --library-path "$libraries" /mnt/usr/bin/python3 "$@"
"""


@pytest.fixture
def fleet(factory: MachineFactory, releases: Path, tmp_path: Path) -> Iterator[Mapping[str, Machine]]:
    """Three new machines on one Ethernet. In `tmp_path`, the program `ssh` reaches them by name."""
    with Lab(1) as lan, ExitStack() as stack:
        options = ["--bind-ro=/usr:/mnt/usr"]
        machines = {name: stack.enter_context(factory.machine(releases, options=options)) for name in NAMES}
        for number, (name, machine) in enumerate(machines.items(), start=11):
            lan.lan.ip(
                f"link add name m{number} type veth peer name host0 netns {machine.pid}",
                f"link set m{number} master lan up",
            )
            machine.run_ok("sh", "-ec", NETWORKS.format(name=name, number=number) + "ip address flush dev office")
            machine.write("/usr/local/bin/sudo", '#!/bin/sh\nexec "$@"\n', "755")
            machine.write("/mnt/python", PYTHON, "755")
            (tmp_path / name).write_text(str(machine.pid))
        (tmp_path / "ssh").write_text(SSH)
        (tmp_path / "ssh").chmod(0o755)
        (tmp_path / "wesher").symlink_to(CHECKOUT)
        yield machines


@pytest.fixture
def playbook(tmp_path: Path) -> str:
    """The guide's playbook, which is also in `tmp_path` as site.yml, next to an inventory."""
    if not ANSIBLE.exists():
        skip_but_in_ci("Ansible is not there; run: sudo dist/test.sh tests/deploy/test_fleets.py")
    playbook = pages.FLEETS.find("- hosts:")
    (tmp_path / "site.yml").write_text(playbook)
    (tmp_path / "inventory").write_text("[servers]\n" + "\n".join(NAMES))
    return playbook


def run(directory: Path, *command: str | Path, succeeds: bool = True) -> str:
    """Run a command on the controller, and return its output."""
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "HOME": str(directory),
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_SSH_TRANSFER_METHOD": "piped",
        "ANSIBLE_SSH_ARGS": "",
        "ANSIBLE_PYTHON_INTERPRETER": "/mnt/python",
        "ANSIBLE_NOCOLOR": "1",
    }
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL
    )
    assert (done.returncode == 0) is succeeds, done.stdout[-8000:] + done.stderr[-2000:]
    return done.stdout + done.stderr


def assert_mesh(machines: Mapping[str, Machine]) -> None:
    """Wait until each machine has all others as members, and pings them by name."""
    for own, machine in machines.items():
        until(partial(has_members, machine, len(machines) - 1), 30, f"{own} has all members")
        for name in machines.keys() - {own}:
            until(partial(pings, machine, name), 15, f"{own} pings {name}")


def test_machines_join_by_ssh_and_at_their_first_boot(fleet: Mapping[str, Machine], tmp_path: Path) -> None:
    """cloud-init runs the commands of `runcmd` one after the other. curl gets the installer from a file here."""
    assert RUN.install(fleet["db1"]).status == 0
    fleet["db1"].run_ok("systemctl", "enable", "--now", "wesher")
    run(tmp_path, "bash", "-ec", pages.GET_STARTED.find("ssh db1").replace("db1.example.com", "192.168.77.11"))

    fleet["web2"].write("/usr/local/bin/curl", f"#!/bin/sh\ncat {RUN.locate()}\n", "755")
    user_data = pages.FLEETS.find("#cloud-config")
    token = fleet["db1"].run_ok("wesher", "invite").split()[-1]
    fleet["web2"].write("/run/mesh.toml", "# no rules\n")
    for command in re.findall(r"^  - ([^{].*)$", user_data.replace("TOKEN", token), re.MULTILINE):
        fleet["web2"].run_ok("sh", "-c", command)
    assert_mesh(fleet)


def test_the_role_makes_a_mesh_and_a_second_run_changes_nothing(
    playbook: str, fleet: Mapping[str, Machine], releases: Path, tmp_path: Path
) -> None:
    """All machines are new, also the first member. Later, the role changes a setting and installs a newer release."""
    offered = tmp_path / "releases"
    offered.mkdir()

    def play(version: str, *options: str) -> tuple[str, list[int]]:
        """Offer this version too, and run the playbook. Return its output, and each machine's number of changes."""
        shutil.copy(releases / Path(RUN.locate(version)).relative_to("/srv"), offered)
        variables = f"wesher_releases={offered} ansible_become=false"
        output = run(tmp_path, ANSIBLE, "-i", "inventory", "-e", variables, *options, "site.yml")
        return output, [*map(int, re.findall(r"changed=(\d+)", output.rpartition("PLAY RECAP")[2]))]

    assert play(NOW, "--check")[1] == [1, 1, 1]
    assert all(machine.run("test", "-e", "/etc/default/wesher").status != 0 for machine in fleet.values())
    output, _ = play(NOW, "-vvv")
    assert_mesh(fleet)
    token = fleet["db1"].run_ok("wesher", "invite").split()[-1]
    assert token not in output
    assert play(NOW)[1] == play(NOW, "--check")[1] == [0, 0, 0]
    fleet["web2"].run_ok("systemctl", "stop", "wesher")
    assert play(NOW)[1] == [0, 0, 1]
    (tmp_path / "site.yml").write_text(playbook.replace("overlay:17946", "overlay:17947"))
    assert play(NOW)[1] == [1, 1, 1]
    assert all(":17947" in machine.run_ok("ss", "--listening", "--tcp", "--numeric") for machine in fleet.values())
    fleet["web2"].run_ok("sh", "-c", "echo WESHER_MTU=1300 >>/etc/default/wesher")
    assert play(NOW)[1] == [0, 0, 1], "an edit comes into force along with the options"
    assert "mtu 1300" in fleet["web2"].run_ok("ip", "link", "show", "wgoverlay")
    assert play(LATER)[1] == [2, 2, 2]  # the copy and the installation
    assert {machine.run_ok("wesher", "--version").strip() for machine in fleet.values()} == {f"v{LATER}-1"}
    assert_mesh(fleet)


def test_a_rebuilt_first_machine_returns_to_its_mesh_and_takes_no_node_out_of_it(
    playbook: str, fleet: Mapping[str, Machine], releases: Path, tmp_path: Path
) -> None:
    (tmp_path / "db1.yml").write_text(playbook.replace("hosts: servers", "hosts: db1"))
    (tmp_path / "serial.yml").write_text(playbook.replace("  roles:", "  serial: 1\n  roles:"))
    variables = f"wesher_releases={releases / NOW} ansible_become=false"
    play = partial(run, tmp_path, ANSIBLE, "-i", "inventory", "-e", variables)

    def read_keys() -> set[str]:
        return {machine.run_ok("wesher", "key", "show") for machine in fleet.values()}

    def rebuild() -> None:
        """The others must remember the machine, so it has no chance to say that it leaves for good."""
        fleet["db1"].run_ok("sh", "-ec", "ip link set host0 down; wesher uninstall --purge; ip link set host0 up")

    refusal = play("site.yml", "--limit=db1,web1", succeeds=False)
    play("site.yml", "--limit=db1,web1", *re.findall(r"(-e) (\w+=true)", refusal)[-1])
    play("site.yml", "--limit=web2")
    assert_mesh(fleet)
    keys = read_keys()

    rebuild()
    play("site.yml", "--limit=db1", succeeds=False)
    play("db1.yml", succeeds=False)
    run(tmp_path, "touch", "web1.down", "web2.down")
    play("site.yml", succeeds=False)
    play("serial.yml", succeeds=False)
    assert fleet["db1"].run("test", "-e", "/var/lib/wesher").status != 0
    run(tmp_path, "rm", "web1.down", "web2.down")
    play("serial.yml")
    assert read_keys() == keys
    assert_mesh(fleet)

    rebuild()  # and this time, somebody starts the service by hand
    assert RUN.install(fleet["db1"]).status == 0
    fleet["db1"].run_ok("sh", "-ec", "wesher set overlay-net=10.70.0.0/16; systemctl enable --now wesher")
    refusal = run(tmp_path, "sh", "-c", "ssh db1 wesher invite --installer | ssh web1 sh", succeeds=False)
    assert expect(Fault.IN_OTHER_MESH).is_in(refusal), refusal
    play("site.yml", "--limit=db1", succeeds=False)
    play("db1.yml", "-e", "wesher_first=web1")
    assert read_keys() == keys
    assert_mesh(fleet)
