"""`wesher-owner apply`, from the last machine. It is a node itself, and its only path to the others' sshd is the mesh.

Each event ends with a file without settings, which restores the settings that the other rows count on.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.lab import until
from tests.lab.terminal import CTRL_C, Session, run_on_terminal
from tests.matrix.checks import Checks
from tests.matrix.computer import Computer
from tests.matrix.logins import OWNER, open_logins, write_mesh_file
from tests.matrix.world import World

_SETTING: Final = "max-peers=900"
_HARMLESS: Final = {"*": _SETTING}
_YES: Final = {r"\[y/N\] ": "y"}
_TRIAL_S: Final = 200.0

_FREEZE_TRIAL: Final = """
until [ -e /etc/default/wesher.before-set ] && grep -q MAX_PEERS /etc/default/wesher; do sleep 0.1; done
pkill --signal STOP --full 'wesher rp[c]'
"""


def apply_with_node_off(world: World, computer: Computer, checks: Checks) -> float:
    """The node catches up in the second run, and the third changes nothing."""
    laptop = open_logins(world)
    assert _apply(world, laptop, _HARMLESS, "plan").status == 4
    computer.cut_power()
    session = _apply(world, laptop, _HARMLESS)
    assert (session.status, f"{computer.name}, which will be left out" in session.screen) == (1, True)
    computer.boot()
    checks.check_recovery(computer.linked_at)
    assert _list_changed(world) == world.computers.keys() - {computer.name}
    assert [len(_apply(world, laptop, _HARMLESS).asked) for _ in range(2)] == [1, 0]
    assert _list_changed(world) == world.computers.keys()
    return _restore(world, laptop)


def interrupt_apply(world: World, computer: Computer, checks: Checks) -> float:
    """Ctrl-C comes as a turn begins. The next time, the node's power fails while it tries its new settings."""
    laptop = open_logins(world)
    assert _apply(world, laptop, _HARMLESS, answers={**_YES, "trying its new settings\n": CTRL_C}).status != 0
    with ThreadPoolExecutor() as pool:
        run = pool.submit(_apply, world, laptop, _HARMLESS)
        assert computer.machine.run("sh", "-c", _FREEZE_TRIAL, seconds=_TRIAL_S).status == 0
        computer.cut_power()
        computer.boot()
        assert run.result().status == 1
    checks.check_recovery(time.monotonic())
    assert _list_changed(world) == {world.first.name}
    assert _apply(world, laptop, _HARMLESS).status == 0
    assert _list_changed(world) == world.computers.keys()
    return _restore(world, laptop)


def apply_lockout(world: World, computer: Computer, checks: Checks) -> float:
    """A rule that forbids the owner's login is refused, and so is a new port. A limit that
    ends one of the node's tunnels is rolled back."""
    laptop = open_logins(world)
    for sections in (
        {**_HARMLESS, computer.name: 'allow = ["nobody:22"]'},
        {"*": f"{_SETTING}\nwireguard-port = 51999"},
    ):
        session = _apply(world, laptop, sections)
        assert (session.status, session.asked, _list_changed(world)) == (1, [], set())
    session = _apply(world, laptop, {computer.name: "max-peers = 1", laptop.name: _SETTING})
    assert (session.status, len(session.asked), _list_changed(world)) == (1, 1, set())
    until(lambda: "max-peers" not in computer.run("wesher set"), _TRIAL_S, "the previous settings are back")
    checks.check_recovery(time.monotonic())
    return _restore(world, laptop)


def _apply(
    world: World, laptop: Computer, sections: Mapping[str, str], verb: str = "apply", answers: Mapping[str, str] = _YES
) -> Session:
    write_mesh_file(laptop, {**dict.fromkeys(world.computers, ""), **sections})
    return run_on_terminal(laptop.machine.command(*OWNER, verb), answers, _TRIAL_S)


def _list_changed(world: World) -> set[str]:
    return {name for name, computer in world.computers.items() if _SETTING in computer.run("wesher set")}


def _restore(world: World, laptop: Computer) -> float:
    assert (_apply(world, laptop, {}).status, _list_changed(world)) == (0, set())
    return time.monotonic()
