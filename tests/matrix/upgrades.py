"""`wesher-owner upgrade`, run on the last machine of a guide. Its only path to the others' sshd is the mesh."""

from __future__ import annotations

import shlex
import time
from typing import Final

from tests.deploy.machine import Result
from tests.deploy.mesh import status
from tests.deploy.releases import LATER, NOW, RUN
from tests.lab import until
from tests.matrix.checks import Checks
from tests.matrix.computer import Computer
from tests.matrix.logins import OWNER, open_logins, write_mesh_file
from tests.matrix.traffic import ECHO_PORTS
from tests.matrix.world import World

_INTERRUPTING_SSH: Final = """#!/bin/sh
case $* in
  *"wesher upgrade {step}"*) {pipe} /usr/bin/ssh "$@"; kill -KILL $PPID ;;
  *) exec /usr/bin/ssh "$@" ;;
esac
"""
_INTERRUPTIONS: Final = (
    ("start", "head -c 9000000 |", False),
    ("start", "", False),
    ("keep", "", True),
)
"""The step after which wesher-owner is killed, what cuts that step short, and whether the node ends up upgraded."""

_CLOSE_SSH: Final = """
mkdir /tmp/faulty && cd /tmp/faulty && mkdir tree
sed '1,/^#archive$/d' {file} | tar -xz -C tree
sed -i '/^EnvironmentFile=/i Environment=WESHER_ALLOW={rules}' tree/system/usr/lib/systemd/system/wesher.service \\
  tree/system/usr/lib/systemd/system/wesher-privhelper.service
{{ cat tree/header.sh && tar -c -C tree . | gzip -1; }} >$(basename {file})
rm -r tree
"""
"""Makes a release with which the node looks healthy, and even keeps its open connections, but accepts no new login."""


def upgrade_without(world: World, computer: Computer, checks: Checks) -> float:
    """The machine is off during the first run, and catches up in the second."""
    laptop = open_logins(world)
    version = _choose_version(computer)
    other_computers = [other for other in world.computers.values() if other is not computer]

    computer.cut_power()
    checks.check_outage(computer.name)
    done = _upgrade(laptop, RUN.locate(version), *world.computers)
    assert (done.status, done.err.split()[-1]) == (1, computer.name)
    assert {_get_version(other) for other in other_computers} == {version}

    computer.boot()
    checks.check_recovery(computer.linked_at)
    assert _upgrade(laptop, RUN.locate(version), *world.computers).status == 0
    assert _get_version(computer) == version
    return time.monotonic()


def interrupt_upgrade(world: World, computer: Computer, checks: Checks) -> float:
    """wesher-owner is killed during the upload, during the trial and after its confirmation, and never comes back."""
    laptop = open_logins(world)
    previous = _get_version(computer)
    version = _choose_version(computer)
    for step, pipe, is_upgraded in _INTERRUPTIONS:
        laptop.machine.write("/usr/local/bin/ssh", _INTERRUPTING_SSH.format(step=step, pipe=pipe), "755")
        assert _upgrade(laptop, RUN.locate(version), computer.name).status != 0
        laptop.run("rm /usr/local/bin/ssh")
        until(lambda: computer.machine.run("test", "-e", "/opt/wesher/.upgrade").status != 0, 120, "the trial is over")
        assert _get_version(computer) == (version if is_upgraded else previous)
    return time.monotonic()


def upgrade_to_lockout(world: World, computer: Computer, checks: Checks) -> float:
    """The new release closes the port through which the owner logs in."""
    laptop = open_logins(world)
    previous = _get_version(computer)
    file = RUN.locate(_choose_version(computer))
    laptop.run(_CLOSE_SSH.format(file=file, rules=",".join(f"*:{port}" for port in ECHO_PORTS)))
    done = _upgrade(laptop, "/tmp/faulty/*.run", computer.name)
    assert (done.status, "did not log in again" in done.err, _get_version(computer)) == (1, True, previous)
    laptop.run(f"rm -r /tmp/faulty; ssh {computer.name} true")
    return time.monotonic()


def _upgrade(laptop: Computer, file: str, *names: str) -> Result:
    write_mesh_file(laptop, dict.fromkeys(names, ""))
    command = f"{shlex.join(OWNER)} upgrade {file}"
    done = laptop.machine.run("setsid", "--wait", "sh", "-c", command, seconds=900)
    print(f"{laptop.name}$ {command}\n{done.out}{done.err}")
    return done


def _get_version(computer: Computer) -> str:
    return str(status(computer.machine)["version"]).removesuffix("-1")


def _choose_version(computer: Computer) -> str:
    """Earlier rows may have installed either."""
    return LATER if _get_version(computer) == NOW else NOW
