"""Changes of the cluster keys in a running agent: time, the disk, and changes at the same time. tests/sim changes the
keys of whole clusters."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable

import pytest

from tests.lab import bound
from tests.unit.agent.fake_local_node import Disk, Transport, make_local_node
from tests.unit.agent.owned_node import OwnedNode, approve_me, in_event_loop
from tests.unit.agent.swim.single_node import alive
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.events import EventHistory, LogRateLimit
from wesher.agent.keys import rotation as module
from wesher.agent.keys.rotation import KeyRotation
from wesher.agent.mesh.keys.key_holders import KeyHolders
from wesher.agent.swim.event import KeyRecordReceived
from wesher.common.state.cluster_keys import UNUSED_KEY_LIFETIME_S, ClusterKeys, fingerprint
from wesher.common.wire.codec import encode
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wire.packet import encrypt_packet
from wesher.common.wording.faults import CommandRefused

TODAY = 217_000_000
DAY = 86_400
FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in range(1, 4))


def run_with_rotation(
    monkeypatch: pytest.MonkeyPatch,
    run: Callable[[KeyRotation, Disk, list[float]], Awaitable[None]],
    go: tuple[str, ...] = (),
    lagging: tuple[str, ...] = (),
) -> None:
    """Run a coroutine function with a key rotation, its disk, and its clock. The node has the first key, the clock
    shows 1000 s. `go` has the names of the Go nodes, and `lagging` those of members that have only the first key."""
    now = [1000.0]
    monkeypatch.setattr(module, "monotonic", lambda: now[0])
    monkeypatch.setattr(module, "seconds_since_2020", lambda: TODAY)

    async def begin() -> None:
        disk = Disk()
        holders = KeyHolders(dict.fromkeys(lagging, (fingerprint(FIRST),)), go, ())
        monkeypatch.setattr(module, "find_key_holders", lambda *_: holders)
        node = make_node("me", endpoint(1))
        local_node = make_local_node(node, Transport(node), disk, ClusterKeys.from_key(FIRST))
        rotation = KeyRotation(node, local_node, local_node._known_nodes, LogRateLimit(), EventHistory(list))
        task = asyncio.create_task(rotation.run())
        try:
            await run(rotation, disk, now)
        finally:
            task.cancel()

    asyncio.run(begin())


async def wait_until_saved(rotation: KeyRotation, disk: Disk) -> None:
    """Wait until the disk has the keys of the node."""
    async with asyncio.timeout(bound(10)):
        while disk.saved is None or disk.saved.keys.raw_keys != rotation._local_node.keys.raw_keys:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("phase", "key", "seconds"),
    [(KeyPhase.INSTALLED, SECOND, UNUSED_KEY_LIFETIME_S), (KeyPhase.USED, FIRST, 3600)],
    ids=["installed", "replaced"],
)
def test_a_new_key_keeps_its_whole_time_on_a_node_that_has_run_for_long(monkeypatch, phase, key, seconds):
    """The time before the key arrived must not be subtracted."""

    async def run(rotation: KeyRotation, disk: Disk, now: list[float]) -> None:
        await asyncio.sleep(0)
        now[0] += 30 * DAY
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY, 3600, phase))
        await wait_until_saved(rotation, disk)
        assert key in rotation._local_node.keys.raw_keys
        assert [held.seconds_left for held in rotation._local_node.keys.held if held.key == key] == [seconds]

    run_with_rotation(monkeypatch, run)


@pytest.mark.parametrize("excused", ["b", 7, None, {"b": 1}])
def test_the_excused_members_must_be_a_list(monkeypatch, excused):
    """A program may use the control socket without `wesher key`. It then gets a clear error."""

    async def run(rotation: KeyRotation, _disk: Disk, _now: list[float]) -> None:
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY, 3600, KeyPhase.INSTALLED))
        with pytest.raises(CommandRefused, match="BAD_REQUEST"):
            await rotation.use_key({"fingerprint": fingerprint(SECOND).hex(), "without": excused})

    run_with_rotation(monkeypatch, run)


def test_a_key_that_arrives_while_a_command_writes_to_the_disk_is_kept(monkeypatch):
    """Another operator has installed it. Without the key, this node could not decrypt later messages."""

    async def run(rotation: KeyRotation, disk: Disk, _now: list[float]) -> None:
        disk.free.clear()
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY, 3600, KeyPhase.INSTALLED))
        await asyncio.sleep(0)
        command = asyncio.create_task(rotation.use_key({"fingerprint": fingerprint(SECOND).hex()}))
        await asyncio.sleep(0)
        rotation.on_key_record_received(KeyRecord(THIRD, TODAY, 3600, KeyPhase.INSTALLED))
        disk.free.set()
        await command
        await wait_until_saved(rotation, disk)
        assert set(rotation._local_node.keys.raw_keys) == {FIRST, SECOND, THIRD}
        assert rotation._local_node.keys.primary.key == SECOND

    run_with_rotation(monkeypatch, run)


def test_a_key_that_arrives_while_a_command_fails_is_kept(monkeypatch):
    """A full disk stops only the command."""

    async def run(rotation: KeyRotation, disk: Disk, _now: list[float]) -> None:
        disk.free.clear()
        disk.is_full = True
        command = asyncio.create_task(rotation.rotate_key({"grace": 3600}))
        await asyncio.sleep(0)
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY, 3600, KeyPhase.INSTALLED))
        disk.free.set()
        with pytest.raises(CommandRefused, match="KEY_NOT_SAVED"):
            await command
        assert set(rotation._local_node.keys.raw_keys) == {FIRST, SECOND}

    run_with_rotation(monkeypatch, run)


def test_two_rotations_at_once_install_one_key(monkeypatch):
    """The second one continues with the key of the first."""

    async def run(rotation: KeyRotation, disk: Disk, _now: list[float]) -> None:
        disk.free.clear()
        commands = asyncio.gather(*(rotation.rotate_key({"grace": 3600}) for _ in range(2)))
        await asyncio.sleep(0)
        disk.free.set()
        answers = await commands
        await wait_until_saved(rotation, disk)
        assert sorted(answer["new"] for answer in answers) == [False, True]
        assert {answer["fingerprint"] for answer in answers} == {rotation._local_node.keys.fingerprints[1].hex()}

    run_with_rotation(monkeypatch, run)


@pytest.mark.parametrize("text", ["", "é" * 44, "A" * 44, 5, None], ids=str)
def test_an_invalid_cluster_key_is_refused(monkeypatch, text):
    """Any program with access to the control socket can send it. It must not cause a traceback."""

    async def run(rotation: KeyRotation, _disk: Disk, _now: list[float]) -> None:
        with pytest.raises(CommandRefused, match="BAD_REQUEST"):
            await rotation.replace_keys({"cluster_key": text})

    run_with_rotation(monkeypatch, run)


@pytest.mark.full
def test_many_changes_of_the_keys_are_announced_slowly(monkeypatch):
    """Each announcement raises the incarnation. If it is too far ahead of the clock, the members ignore this
    node.

    An attacker with the cluster key can cause such changes: two keys replace each other, with higher and higher
    epochs."""

    async def run(rotation: KeyRotation, disk: Disk, _now: list[float]) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        announced = [rotation._local_node._advertised_fingerprints]
        for epoch in range(30):
            rotation.on_key_record_received(KeyRecord((SECOND, THIRD)[epoch % 2], TODAY + epoch, 3600, KeyPhase.USED))
            await asyncio.sleep(0.11)
            if rotation._local_node._advertised_fingerprints != announced[-1]:
                announced.append(rotation._local_node._advertised_fingerprints)
        assert 1 < len(announced) <= 3 + loop.time() - began

    run_with_rotation(monkeypatch, run)


def test_a_key_that_is_installed_and_not_used_becomes_a_problem(monkeypatch):
    """`wesher key rotate` was interrupted, or a member lacks the key. After a day, the key is dropped."""

    async def run(rotation, _disk, now):
        answer = await rotation.rotate_key({"grace": DAY})
        assert rotation.problem == ""
        now[0] += module.PENDING_KEY_WARNING_DELAY_S
        assert rotation.problem == f"KEY_UNUSED {answer['fingerprint']}"
        await rotation.use_key({"fingerprint": answer["fingerprint"]})
        assert rotation.problem == ""

    run_with_rotation(monkeypatch, run)


def test_a_node_that_joins_with_the_newest_key_logs_no_change_of_keys(monkeypatch, caplog):
    """The record of an older key arrives first. Once, the log then had two changes of the key."""

    async def run(rotation, _disk, _now):
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY - 2 * DAY, DAY, KeyPhase.USED))
        rotation.on_key_record_received(KeyRecord(FIRST, TODAY - DAY, DAY, KeyPhase.USED))
        await rotation._apply()
        assert rotation._local_node.keys.raw_keys == (FIRST, SECOND)

    run_with_rotation(monkeypatch, run)
    assert caplog.text == ""


def test_a_new_cluster_key_is_an_event_with_fingerprints_only(monkeypatch):
    """Programs may send events to other machines. So an event never has a key."""

    async def run(rotation, _disk, _now):
        await rotation.replace_keys({"cluster_key": base64.b64encode(SECOND).decode()})
        (event,) = rotation._history.refresh_and_read(new=False)
        expected = f"KEY_CHANGED {fingerprint(SECOND).hex()} {fingerprint(FIRST).hex()}"
        assert event | {"time": None} == {
            "time": None,
            "kind": "key",
            "member": None,
            "address": None,
            "detail": expected,
        }

    run_with_rotation(monkeypatch, run)


@pytest.mark.parametrize(("is_go", "is_waited_for_always"), [(False, False), (True, True)])
def test_a_node_encrypts_with_a_new_key_when_all_members_have_it(monkeypatch, is_go, is_waited_for_always):
    """A member may have sent the key to this node alone. A Go node never gets it. An invented member counts only for a
    while."""

    async def run(rotation: KeyRotation, disk: Disk, now: list[float]) -> None:
        ring = rotation._node.keyring
        rotation._node.receive_datagram(encrypt_packet([encode(alive("b", 2))], ring, bytes(12)), endpoint(2), START)
        rotation._known_nodes.observe(rotation._node.members(), TODAY, {"b": FIRST})
        rotation.on_key_record_received(KeyRecord(SECOND, TODAY, 3600, KeyPhase.USED))
        await wait_until_saved(rotation, disk)
        assert ring.keys() == (FIRST, SECOND)
        assert rotation._local_node._advertised_fingerprints == (fingerprint(FIRST), fingerprint(SECOND))
        now[0] += module.MAX_SWITCH_DELAY_S
        await rotation._apply()
        assert ring.keys()[0] == (FIRST if is_waited_for_always else SECOND)

    run_with_rotation(monkeypatch, run, go=("b",) if is_go else (), lagging=() if is_go else ("b",))


@in_event_loop
async def test_with_an_owner_neither_a_rotation_nor_a_members_record_changes_the_keys():
    """A stolen node could otherwise give a laptop a key that no honest member has."""
    node = OwnedNode(approve_me())
    before, rotation = node.local_node.keys, node.keys.rotation
    for phase in KeyPhase:
        node.keys.on_event(KeyRecordReceived(KeyRecord(SECOND, module.seconds_since_2020(), 3600, phase)))
    for command in (rotation.rotate_key, rotation.use_key):
        with pytest.raises(CommandRefused, match="OWNER_REVOKES"):
            await command({"grace": DAY, "fingerprint": before.primary.fingerprint.hex()})
    assert node.local_node.keys == before


@in_event_loop
async def test_with_an_owner_a_key_file_still_replaces_the_key_and_gossip_never_passes_it_on():
    node = OwnedNode(approve_me())
    await node.keys.rotation.replace_keys({"cluster_key": base64.b64encode(SECOND).decode()})
    assert (node.node.keyring.keys(), node.disk.saved.cluster_key) == ((SECOND,), SECOND)
    assert node.node._server.key_records == ()
