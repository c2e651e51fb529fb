"""The data of this node: what it announces, what it saves, and in which order."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from tests.unit.agent.fake_local_node import Disk, Transport, make_local_node, make_session
from tests.unit.agent.mesh.members import metadata
from tests.unit.agent.owned_node import running
from tests.unit.agent.swim.single_node import make_node_with
from tests.unit.agent.swim.virtual_network import endpoint, make_node
from tests.unit.virtual_time import in_virtual_time
from wesher.agent.local_node import GO_START_DELAYS_S, LocalNode
from wesher.agent.swim.event import PushPullFinished, ViewQueryFinished
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import AddressClaim, MetaFormat, decode, encode
from wesher.common.state.cluster_keys import ClusterKeys, fingerprint, install_key
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import Endpoint

FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in range(1, 4))

GO_NODE = SavedNode("b", str(endpoint(2).ip), metadata("b"), last_state=LastState.FAILED)
OUR_NODE = replace(GO_NODE, meta=encode(replace(decode(metadata("b")), claim=AddressClaim(0, 0))))


@dataclass
class Scripted:
    """A transport that gives the next of `answers` to each question, and notes the questions."""

    answers: list[Any]
    asked: list[tuple[Any, ...]] = field(default_factory=list)
    relay: None = None

    async def push_pull(self, to: Endpoint, key: bytes | None = None) -> Any:
        """Return the next answer."""
        self.asked.append(("join", to, key))
        return self.answers.pop(0)

    async def query_view(self, to: Endpoint, request: Any) -> Any:
        """Return the next answer."""
        self.asked.append(("view", to, request))
        return self.answers.pop(0)

    def process_output(self) -> None:
        """Send nothing."""


def answer(failure: str = "", *, is_unreadable: bool = False) -> PushPullFinished:
    """Return the result of an exchange with the node at endpoint 2."""
    return PushPullFinished(endpoint(2), join=True, failure=failure, is_unreadable=is_unreadable)


def join(
    *answers: Any, setting: MetaFormat | None = MetaFormat.V03, remembered: SavedNode = OUR_NODE
) -> tuple[PushPullFinished, list[Any], MetaFormat]:
    """Return the result of a join, the questions that it needed, and the format that the node then announces."""

    async def run() -> tuple[PushPullFinished, list[Any], MetaFormat]:
        node = make_node("me", endpoint(1))
        transport = Scripted(list(answers))
        local_node = make_local_node(node, transport, Disk(), ClusterKeys.from_key(FIRST), setting, None, (remembered,))
        node.set_keys([FIRST, SECOND, THIRD], [])
        result = await local_node.join(endpoint(2))
        await local_node.change(session=make_session("10.0.0.8"))
        return result, transport.asked, decode(node.me.meta).meta_format

    with patch("asyncio.sleep"):
        return asyncio.run(run())


def test_a_member_that_cannot_read_the_question_is_asked_with_every_key():
    """It may have been away while the keys changed. The last result counts."""
    unreadable = answer("no", is_unreadable=True)
    result, asked, _ = join(unreadable, unreadable, unreadable)
    assert (result, [key for *_, key in asked]) == (unreadable, [None, SECOND, THIRD])
    result, asked, _ = join(unreadable, answer())
    assert (result, [key for *_, key in asked]) == (answer(), [None, SECOND])


def test_a_member_that_is_not_there_is_asked_once():
    """Each further try would take as long as the first."""
    assert join(answer("refused"))[:2] == (answer("refused"), [("join", endpoint(2), None)])


def test_a_node_looks_at_the_members_before_it_announces_itself():
    """Then it knows which format the Go members can read."""
    go_member = make_node("b", endpoint(2), meta=metadata("b", form=MetaFormat.V02)).me.as_push_pull_entry()
    view = ViewQueryFinished(endpoint(2), nodes=(go_member,))
    result, asked, meta_format = join(view, answer(), setting=None)
    assert (result, asked) == (answer(), [("view", endpoint(2), None), ("join", endpoint(2), None)])
    assert meta_format is MetaFormat.V02


def view_with(*metas: bytes) -> ViewQueryFinished:
    entries = (make_node("b", endpoint(2), meta=meta).me.as_push_pull_entry() for meta in metas)
    return ViewQueryFinished(endpoint(2), nodes=tuple(entries))


@pytest.mark.parametrize(
    "remembered",
    [GO_NODE, replace(OUR_NODE, last_state=LastState.LEFT), replace(OUR_NODE, gossip_addr="198.51.100.9")],
    ids=["restarted", "restored by an uninstall", "unknown"],
)
def test_a_go_node_hears_of_no_member_until_it_has_published_its_metadata(remembered):
    views = view_with(), view_with(b""), view_with(metadata("b"))
    result, asked, _ = join(*views, answer(), remembered=remembered)
    assert (result, [kind for kind, *_ in asked]) == (answer(), ["view", "view", "view", "join"])


def test_a_member_that_never_publishes_metadata_is_joined_in_the_end():
    views = [view_with(b"")] * (1 + len(GO_START_DELAYS_S))
    assert join(*views, answer(), remembered=GO_NODE)[0] == answer()


def test_a_contact_that_is_not_there_is_dialled_once():
    """The view query took as long as the exchange would. A member with another key gets the exchange, too."""
    gone = ViewQueryFinished(endpoint(2), "refused")
    assert join(gone, setting=None)[:2] == (answer("refused"), [("view", endpoint(2), None)])
    unreadable = ViewQueryFinished(endpoint(2), "unreadable", is_unreadable=True)
    assert join(unreadable, answer(), setting=None)[0] == answer()


def test_go_members_that_cannot_read_the_metadata_and_a_full_disk_are_problems(monkeypatch):
    """The Go members have no tunnel to this node, and only their own logs show it."""

    async def run() -> None:
        disk = Disk()
        local_node = make_local_node(make_node("me", endpoint(1)), Scripted([]), disk, ClusterKeys.from_key(FIRST))
        assert local_node.problems == []
        disk.is_full = True
        await local_node.save()
        monkeypatch.setattr(LocalNode, "members_unable_to_read", ["a", "b", "c", "d"])
        assert local_node.problems == ["UNREAD_BY a,b,c+1", f"STATE_NOT_WRITTEN /state.json {errno.ENOSPC}"]

    asyncio.run(run())


def run_with_local_node(run: Callable[[LocalNode, Disk, Any], Awaitable[None]]) -> None:
    """Run a coroutine function with a local node, its disk, and a function that returns the announced metadata."""

    async def begin() -> None:
        node, disk = make_node("me", endpoint(1)), Disk()
        local_node = make_local_node(node, Transport(node), disk, ClusterKeys.from_key(FIRST))
        await run(local_node, disk, lambda: decode(node.me.meta))

    asyncio.run(begin())


def test_a_new_key_is_announced_only_when_the_disk_has_it():
    """After the announcement, the members encrypt with the key. A node that lost it in a crash could not decrypt their
    messages."""
    keys = install_key(ClusterKeys.from_key(FIRST), SECOND, 217_000_000, 3600)

    async def run(local_node: LocalNode, disk: Disk, announced: Any) -> None:
        disk.is_full = True
        assert not await local_node.change(keys=keys)
        assert local_node._node.keyring.keys() == (FIRST, SECOND)  # it can still decrypt the messages of the others
        assert fingerprint(SECOND) not in announced().key_fingerprints
        disk.is_full = False
        disk.free.clear()
        change = asyncio.create_task(local_node.change(keys=keys))
        await asyncio.sleep(0.01)
        assert fingerprint(SECOND) not in announced().key_fingerprints
        disk.free.set()
        assert await change
        assert fingerprint(SECOND) in announced().key_fingerprints

    run_with_local_node(run)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_new_address_is_announced_even_if_the_disk_is_full(is_full):
    """The helper uses it already, so the members must know it."""
    session = make_session("10.0.0.9")

    async def run(local_node: LocalNode, disk: Disk, announced: Any) -> None:
        disk.is_full = is_full
        assert await local_node.change(session=session) is not is_full
        assert announced().overlay_addr == session.address

    run_with_local_node(run)


def test_a_failed_write_is_repeated_soon_without_a_change_of_the_members(monkeypatch):
    """The file may lack a new key, and the node may restart at any time."""
    monkeypatch.setattr("wesher.agent.local_node.RETRY_INTERVAL_S", 0.01)

    async def run(local_node: LocalNode, disk: Disk, _announced: Any) -> None:
        disk.is_full = True
        assert not await local_node.save()
        disk.is_full = False
        saving = asyncio.create_task(local_node.keep_saving())
        async with asyncio.timeout(30):
            while disk.saved is None:
                await asyncio.sleep(0.01)
        saving.cancel()

    run_with_local_node(run)


def test_unchanged_metadata_are_not_announced_again():
    """Each announcement raises the incarnation, and all members send it on."""

    async def run(local_node: LocalNode, _disk: Disk, _announced: Any) -> None:
        await local_node.change(session=make_session())
        before = local_node._node.me.incarnation
        await local_node.change(session=SimpleNamespace(**vars(make_session())))
        assert local_node._node.me.incarnation == before

    run_with_local_node(run)


@pytest.mark.covers("C-96")
def test_the_address_at_which_members_reached_the_node_is_remembered_after_a_leave():
    """Go 0.2.6 members refuse another one for a minute."""

    async def run(local_node: LocalNode, disk: Disk, _announced: Any) -> None:
        local_node._node.identity.is_reached = True
        local_node._node.leave(0.0)
        await local_node.save()
        assert disk.saved is not None
        assert disk.saved.local_node is not None
        assert disk.saved.local_node.gossip_addr == str(endpoint(1).ip)

    run_with_local_node(run)


@pytest.mark.parametrize(("is_urgent", "saved_after_s"), [(False, 50.0), (True, 2.0)])
@in_virtual_time
async def test_only_routine_news_waits_longer_for_a_save_in_a_large_mesh(is_urgent: bool, saved_after_s: float) -> None:
    node, saved_at = make_node_with(*(f"n{number}" for number in range(200))), []
    local_node = make_local_node(node, Transport(node), Disk(), ClusterKeys.from_key(FIRST))
    local_node._known_nodes._max_nodes = 1000
    local_node._write = lambda _: asyncio.sleep(0, saved_at.append(monotonic()))
    await local_node.save()
    async with running(local_node.keep_saving()):
        await asyncio.sleep(2)
        for _ in range(3):
            local_node.save_eventually()
        if is_urgent:
            local_node.save_soon()
        await asyncio.sleep(60)
    assert [at - saved_at[0] for at in saved_at] == pytest.approx([0, saved_after_s], abs=0.5)
