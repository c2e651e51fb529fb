"""Autoscaling, with real cloud-init: instances boot from the guide's one file of user data, and come and go.

Set WESHER_TEST_INSTANCES=20 for a larger group.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import pytest

from tests.deploy.cloud_init import Cloud
from tests.deploy.machine import Machine
from tests.deploy.quick_start import has_members, pings
from tests.deploy.releases import RUN
from tests.lab import pages, until
from tests.lab.terminal import SIGN, run_on_terminal

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]


INSTANCES: Final = int(os.environ.get("WESHER_TEST_INSTANCES", "3"))

BOOTS_AT_ONCE: Final = 4

OWNERS_COMPUTER: Final = """
mkdir -p ~/.ssh/wesher.d
for key in id_ed25519 wesher.d/owner; do ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/$key; done
cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
printf 'Host db1\\nHostname 127.0.0.1\\nStrictHostKeyChecking accept-new\\n' >~/.ssh/config
systemctl start ssh
"""
"""db1 doubles as the owner's computer, and logs in to itself."""


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    """A machine dies with the thread that has started it, so the threads must last as long as the test."""
    with ThreadPoolExecutor(BOOTS_AT_ONCE) as threads:
        yield threads


def start_owned_mesh(db1: Machine) -> None:
    assert RUN.install(db1).status == 0
    db1.run_ok("sh", "-ec", OWNERS_COMPUTER)
    as_owner(db1, "wesher-owner init db1")


def as_owner(db1: Machine, command: str) -> str:
    """Type a command and confirm it. Return what the terminal shows."""
    session = run_on_terminal(db1.command("sh", "-ec", f"cd; {command}"), {SIGN: "y"}, 60)
    assert session.status == 0, session.screen
    return session.screen


def create_token(db1: Machine) -> str:
    command = pages.FLEETS.find("wesher-owner invite --for").replace("db1.example.com", "192.168.77.10")
    (token,) = re.findall(r"wesher1_\S+", as_owner(db1, command))
    return str(token)


def read_log(instance: Machine) -> str:
    return instance.run_ok("cat", "/var/log/cloud-init-output.log")


def is_healthy(machine: Machine) -> bool:
    done = machine.run("wesher", "status", "--check")
    print(done.out, end="")
    return done.status == 0


def await_health(machines: dict[str, Machine]) -> None:
    """Wait until the machines are each other's only peers, db1 pings them by name, and none of them complains."""
    for name, machine in machines.items():
        until(partial(has_members, machine, len(machines) - 1), 60, f"{name} has exactly the other machines")
    for name, machine in machines.items():
        until(partial(is_healthy, machine), 60, f"{name} has no complaint")
    for name in machines.keys() - {"db1"}:
        until(partial(pings, machines["db1"], name), 15, f"db1 pings {name}")


@pytest.mark.cures("TOKEN_REVOKED_HERE", "TOKEN_NAME_TAKEN")
def test_instances_from_one_file_come_and_go_until_their_token_is_revoked(
    pool: ThreadPoolExecutor, cloud: Cloud
) -> None:
    db1 = cloud.boot("db1", 10)
    start_owned_mesh(db1)
    db1.run_ok("tee", "-a", "/root/mesh.toml", stdin='["web-*"]\nallow = ["db1:80"]\n')
    token, file = create_token(db1), db1.run_ok("base64", "-w0", "/root/mesh.toml")
    user_data = pages.FLEETS.find("#cloud-config").replace("FILE", file).replace(" TOKEN ", f" {token} ")

    names = [f"web-{number}" for number in range(1, INSTANCES + 1)]
    group = dict(zip(names, pool.map(cloud.boot, names, range(101, 250), [user_data] * INSTANCES), strict=True))
    for name, instance in group.items():
        assert f"{name} is in the mesh" in read_log(instance), read_log(instance) + instance.journal()
        assert read_log(instance).index("allow: (default) -> db1:80") < read_log(instance).index("is in the mesh")
    await_health({"db1": db1, **group})

    # web-1 is replaced at once under its name, web-2 loses power and boots again, and web-3 is gone for good.
    disk = group["web-2"].layer()
    for name in ("web-1", "web-3"):
        group.pop(name).kill()
    group["web-1"] = cloud.boot("web-1", 21, user_data)
    assert "web-1 is in the mesh" in read_log(group["web-1"]), read_log(group["web-1"])
    group["web-2"] = cloud.boot("web-2", 102, user_data, disk)
    await_health({"db1": db1, **group})

    twin = cloud.boot("web-1", 23, user_data)
    (taken,) = twin.run("wesher", "status", "--check").out.splitlines()
    assert "has the same name, web-1" in taken
    assert taken in read_log(twin)
    twin.run_ok("hostnamectl", "set-hostname", "web-twin")
    assert "web-twin is in the mesh" in twin.run_ok("wesher", "join", stdin=token)
    await_health({"db1": db1, **group, "web-twin": twin})
    group["web-twin"] = twin = cloud.boot("web-1", 23, user_data, twin.layer())  # the cloud still calls it web-1
    await_health({"db1": db1, **group})
    twin.run_ok("sh", "-c", pages.FLEETS.find("sudo wesher ping").replace("sudo ", ""))

    as_owner(db1, pages.FLEETS.find("wesher-owner revoke"))
    await_health({"db1": db1})
    assert not any(pings(db1, name) for name in group)
    late = cloud.boot("web-late", 22, user_data)
    assert "an owner has revoked this token" in read_log(late), read_log(late)
    assert late.run("systemctl", "is-enabled", "wesher").status != 0

    survivor = group["web-1"]
    until(lambda: "revoked the token" in survivor.run("wesher", "status", "--check").out, 60, "web-1 knows why")
    survivor.run_ok("wesher", "join", stdin=create_token(db1))
    late.run_ok("wesher", "join", stdin=create_token(db1))
    await_health({"db1": db1, "web-1": survivor, "web-late": late})
