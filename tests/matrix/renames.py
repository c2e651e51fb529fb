"""A new name or overlay address, asked for on the first machine. Its only path to the others' sshd is the mesh.

Each event ends with the node's usual name and address, which the probes and the other rows count on.
"""

from __future__ import annotations

import base64
import json
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address
from typing import Final

from tests.deploy.machine import Result
from tests.deploy.mesh import status
from tests.deploy.quick_start import pings
from tests.lab import until
from tests.lab.terminal import CTRL_C, SIGN, run_on_terminal
from tests.matrix.checks import HEAL_S, Checks
from tests.matrix.computer import Computer
from tests.matrix.logins import OWNER, write_mesh_file
from tests.matrix.world import World

NEW_NAME: Final = "renamed"

_RECORD: Final = "/etc/default/wesher.identity"
_TRIAL_S: Final = 200.0  # for a trial that runs into all its timeouts

_FREEZE_TRIAL: Final = f"""
until grep -qs {NEW_NAME} /run/wesher-priv/settings/*; do sleep 0.05; done
pkill --signal STOP --full 'wesher set node-nam[e]'
"""


def rename(world: World, computer: Computer, checks: Checks) -> float:
    """The second rename finds the node by what the first has written into the mesh file."""
    _open_login(world, computer)
    assert "wesher-owner rename" in computer.machine.run("wesher", "set", f"node-name={NEW_NAME}").err
    assert _run_owner(world, f"rename {computer.name} {world.first.name}").status == 1
    _rename(world, computer, computer.name, NEW_NAME)
    _rename(world, computer, NEW_NAME, computer.name)
    return time.monotonic()


def rename_unseen(world: World, computer: Computer, checks: Checks) -> float:
    """The last machine is off meanwhile, and knows no public node but this one."""
    absent = [*world.computers.values()][-1]
    former_key = _get_key(computer)
    absent.cut_power()
    _write_file(world, computer)
    _rename(world, computer, computer.name, NEW_NAME)
    absent.boot()
    _await_identity(world, computer, NEW_NAME, former_key)
    _rename(world, computer, NEW_NAME, computer.name)
    return time.monotonic()


def readdress(world: World, computer: Computer, checks: Checks) -> float:
    """The first attempt fails, because the firewall only allows ssh to the node's present address."""
    _open_login(world, computer)
    usual = world.overlay_addresses[computer.name]
    fixed = _choose_address(world, computer)
    computer.run(f"nft insert rule inet filter input tcp dport 22 ip daddr != {usual} drop")
    done = _run_owner(world, f"address {computer.name} {fixed}")
    assert (done.status, "did not log in again" in done.out) == (1, True)
    assert status(computer.machine)["node"]["overlay_addr"] == usual
    computer.run("nft -f /etc/nftables.conf")

    for address in (fixed, usual):
        former_key = _get_key(computer)
        assert _run_owner(world, f"address {computer.name} {address}").status == 0
        _await_identity(world, computer, computer.name, former_key)
        assert world.first.run(f"getent hosts {computer.name}").split()[0] == address
    return time.monotonic()


def interrupt_rename(world: World, computer: Computer, checks: Checks) -> float:
    """Each interruption comes while the new identity is in the mesh, but the owner hasn't confirmed it. The last one
    comes just after that, and leaves the node renamed."""
    _open_login(world, computer)
    key = _get_key(computer)
    settings = computer.run("wesher set")
    for interrupt in (_cut_power, _kill_command, lambda _: None):
        _abandon_rename(world, computer)
        trial_key = _get_key(computer)
        interrupt(computer)
        _await_identity(world, computer, computer.name, trial_key)
        assert (_get_key(computer), computer.run("wesher set")) == (key, settings)

    _abandon_rename(world, computer)
    computer.run("systemctl kill --signal=STOP wesher; rm /run/wesher.lock.question")
    until(lambda: not _has_file(computer, "/etc/default/wesher.before-set"), 10, "the new identity is kept")
    _cut_power(computer)
    _await_identity(world, computer, NEW_NAME, key)

    assert _run_owner(world, f"rename {computer.name}={NEW_NAME} {NEW_NAME}").status == 0  # which updates the file
    _rename(world, computer, NEW_NAME, computer.name)
    return time.monotonic()


def set_name(world: World, computer: Computer, checks: Checks) -> float:
    """Without an owner. The power fails during a first attempt, and the second cuts off its own login. wesher-owner
    changes the name back. A fixed address then fails, because the other nodes don't accept one."""
    _open_login(world, computer)
    command = f"ssh -o ServerAliveInterval=3 {computer.name} wesher set node-name={NEW_NAME}"
    with ThreadPoolExecutor() as pool:
        pool.submit(world.first.machine.run, "sh", "-c", command)
        computer.run(_FREEZE_TRIAL)
        until(lambda: _list_states(world.first).get(NEW_NAME) == "alive", _TRIAL_S, "the new name is on trial")
        _cut_power(computer)
    _await_name(world, computer, computer.name, NEW_NAME)

    world.first.machine.run("sh", "-c", command)
    _await_name(world, computer, NEW_NAME, computer.name)

    write_mesh_file(world.first, {NEW_NAME: ""})
    assert _run_owner(world, f"rename {NEW_NAME} {computer.name}").status == 0
    _await_name(world, computer, computer.name, NEW_NAME)

    done = computer.machine.run("wesher", "set", "static-addresses=1", f"address={_choose_address(world, computer)}")
    assert (done.status, "are back, and work" in done.err) == (1, True), done
    return time.monotonic()


def _choose_address(world: World, computer: Computer) -> str:
    return str(ip_address(world.overlay_addresses[computer.name]) + 1)


def _open_login(world: World, computer: Computer) -> None:
    """ssh knows the host's key by its names, and refuses to learn it for an address."""
    world.first.run("mkdir -p ~/.ssh; [ -e ~/.ssh/id_ed25519 ] || ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
    key = world.first.run("cat ~/.ssh/id_ed25519.pub")
    computer.run("mkdir -p ~/.ssh; cat >>~/.ssh/authorized_keys; ssh-keygen -A; systemctl enable --now ssh", piped=key)
    host_key = computer.run("cat /etc/ssh/ssh_host_ed25519_key.pub")
    world.first.run("cat >>~/.ssh/known_hosts", piped=f"{computer.name},{NEW_NAME} {host_key}")
    world.first.run("cat >>~/.ssh/config", piped=f"Host {computer.name} {NEW_NAME}\nStrictHostKeyChecking yes\n")
    _write_file(world, computer)


def _write_file(world: World, computer: Computer) -> None:
    settings = dict(line.split("=", 1) for line in world.first.run("wesher set").splitlines())
    head = (
        f'overlay-net = "{settings["overlay-net"]}"\nowners = ["{settings["owner"]}"]\n' if "owner" in settings else ""
    )
    write_mesh_file(world.first, {world.first.name: "", computer.name: ""}, head)


def _run_owner(world: World, words: str) -> Result:
    """Run wesher-owner on a terminal, and agree to sign as soon as it asks."""
    command = world.first.machine.command(*OWNER, *words.split())
    print(f"{world.first.name}$ wesher-owner {words}")
    session = run_on_terminal(command, {SIGN: "y"}, _TRIAL_S)
    return Result(session.status, " ".join(session.screen.split()), "")  # long messages are folded


def _rename(world: World, computer: Computer, node: str, name: str) -> None:
    former_key = _get_key(computer)
    assert _run_owner(world, f"rename {node} {name}").status == 0
    _await_identity(world, computer, name, former_key)


def _abandon_rename(world: World, computer: Computer) -> None:
    """Press Ctrl-C once the node has begun, and return when it waits for the owner."""
    command = world.first.machine.command(*OWNER, "rename", computer.name, NEW_NAME)
    assert run_on_terminal(command, {SIGN: "y", "can log in\n": CTRL_C}, _TRIAL_S).status != 0
    until(partial(_has_file, computer, "/run/wesher.lock.question"), _TRIAL_S, "the node waits for the owner")


def _cut_power(computer: Computer) -> None:
    computer.cut_power()
    computer.boot()


def _kill_command(computer: Computer) -> None:
    computer.run("pkill --signal KILL --full 'wesher rp[c]'; rm /run/wesher.lock.question")


def _await_identity(world: World, computer: Computer, name: str, lost_key: str) -> None:
    """Wait until every running machine reaches the node as `name`, and its helper refuses the key that has lost."""
    until(lambda: not _has_file(computer, _RECORD), _TRIAL_S, "the change is over")
    revoked = base64.b64decode(lost_key).hex()
    for other in _list_others(world, computer):
        until(partial(pings, other.machine, name), HEAL_S, f"{other.name} reaches {name}")
        until(partial(_has_revocation, other, revoked), HEAL_S, f"{other.name} has the revocation")


def _await_name(world: World, computer: Computer, name: str, lost_name: str) -> None:
    until(lambda: not _has_file(computer, _RECORD), _TRIAL_S, "the change is over")
    for other in _list_others(world, computer):
        until(partial(pings, other.machine, name), HEAL_S, f"{other.name} reaches {name}")
        until(partial(_has_forgotten, other, lost_name), HEAL_S, f"{other.name} forgets {lost_name}")


def _has_revocation(computer: Computer, hex_key: str) -> bool:
    return computer.machine.run("grep", hex_key, "/var/lib/wesher-priv/wgoverlay.revoked").status == 0


def _has_forgotten(computer: Computer, name: str) -> bool:
    return name not in _list_states(computer)


def _list_others(world: World, computer: Computer) -> list[Computer]:
    return [other for other in world.computers.values() if other.is_on and other is not computer]


def _list_states(computer: Computer) -> dict[str, str]:
    members = json.loads(computer.machine.run_ok("wesher", "members", "--json"))["members"]
    return {member["name"]: member["state"] for member in members}


def _has_file(computer: Computer, path: str) -> bool:
    return computer.machine.run("test", "-e", path).status == 0


def _get_key(computer: Computer) -> str:
    return str(status(computer.machine)["node"]["public_key"])
