"""Joining the cluster. The contacts are tried until one of them answers, and no invalid name can stop the agent."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, ip_network
from random import Random
from types import SimpleNamespace

import pytest

from tests.lab import bound
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.discovery.discovery import MemberDiscovery
from wesher.agent.discovery.join import MAX_CONCURRENT_CONTACTS, ClusterJoin, _find_contact_fault
from wesher.agent.discovery.member_addresses import MemberAddresses
from wesher.agent.mesh.discovery.backoff import Backoff
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.event import PushPullFinished
from wesher.common.config.options import Contact, parse_join
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.metadata.node import encode as encode_meta
from wesher.common.state.saved_state import SavedNode
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Alive
from wesher.common.wire.packet import encrypt_packet
from wesher.common.wording.faults import Fault


class Dialler:
    """Replaces the local node, and notes the endpoints that it should join. All exchanges fail, except those with
    `answers`."""

    def __init__(self, answers: Collection[Endpoint] = (), *, is_approved: bool = True) -> None:
        self.ownership = SimpleNamespace(needs_approval=not is_approved, is_refused=not is_approved, is_revoked=False)
        self.session = SimpleNamespace(pinned=SimpleNamespace(node_name="me", overlay_net=ip_network("10.0.0.0/8")))
        self.answers = answers
        self.dialled: list[Endpoint] = []

    async def join(self, to: Endpoint) -> PushPullFinished:
        """Return the result at once."""
        self.dialled.append(to)
        return PushPullFinished(to, join=True, failure="" if to in self.answers else "no")


class LimitedBackoff(Backoff):
    """Lets no time pass between attempts, and ends the test after a number of them."""

    def __init__(self, attempts: int) -> None:
        super().__init__(Random(0))
        self.left = attempts

    def take_next_delay(self) -> float:
        """Return 0. After the last attempt, raise StopAsyncIteration."""
        self.left -= 1
        if not self.left:
            raise StopAsyncIteration
        return 0.0


def is_own(at: Endpoint) -> bool:
    return at == endpoint(1)


def list_dialled(*contacts: Contact, attempts: int = 1) -> list[Endpoint]:
    """Return the endpoints that a lone node dials in this number of attempts."""

    async def run() -> list[Endpoint]:
        node = make_node("me", endpoint(1))
        dialler = Dialler()
        joining = ClusterJoin(node, dialler, lambda: contacts, is_own, Random(0), LimitedBackoff(attempts))
        with pytest.raises(StopAsyncIteration):
            await joining.join()
        return dialler.dialled

    return asyncio.run(run())


def test_a_contact_is_dialled_on_the_cluster_port_and_on_any_port_that_it_names():
    """Port 0 means that the user gave no port."""
    without_port, with_port = Contact("192.0.2.1", 0), Contact("192.0.2.2", 7000)
    assert list_dialled(without_port, with_port) == [
        Endpoint(IPv4Address("192.0.2.1"), 7946),
        Endpoint(IPv4Address("192.0.2.2"), 7000),
        Endpoint(IPv4Address("192.0.2.2"), 7946),
    ]


def test_a_node_does_not_dial_its_own_second_port():
    """All nodes may share one list of contacts."""
    assert list_dialled(Contact(str(endpoint(1).ip), 443), Contact(str(endpoint(2).ip), 0)) == [endpoint(2)]


@pytest.mark.covers("C-73")
def test_a_contact_that_does_not_answer_is_tried_again():
    """The node never gives up."""
    assert list_dialled(Contact("192.0.2.1", 0), attempts=3) == [Endpoint(IPv4Address("192.0.2.1"), 7946)] * 3


@pytest.mark.parametrize("name", ["a..b", "x" * 64 + ".example", "\udc80", ""])
def test_an_invalid_host_name_does_not_stop_the_other_contacts(name, caplog):
    """Python refuses some names before it asks a resolver."""
    assert list_dialled(Contact(name, 0), Contact("192.0.2.1", 0), attempts=2) == 2 * [
        Endpoint(IPv4Address("192.0.2.1"), 7946)
    ]
    assert "could not join cluster" in caplog.text


def ends_after_one_attempt(member: Endpoint, *contacts: Endpoint, answers: Collection[Endpoint] = ()) -> bool:
    """Return whether a node ends its join after one attempt. The node at `member` has already joined it, and only
    `answers` of its contacts answer."""

    async def run() -> bool:
        node = make_node("me", endpoint(1))
        alive = Alive(1, "other", member.ip.packed, member.port, b"")
        node.receive_datagram(encrypt_packet([encode(alive)], node.keyring, bytes(12)), member, START)
        dialler = Dialler(answers)
        named = [Contact(str(at.ip), at.port) for at in contacts]
        joining = ClusterJoin(node, dialler, lambda: named, is_own, Random(0), LimitedBackoff(1))
        try:
            await joining.join()
        except StopAsyncIteration:
            assert joining.unanswered_contacts == []  # the node has found a cluster, but perhaps the wrong one
            return False
        return True

    return asyncio.run(run())


def test_a_node_that_another_one_has_joined_still_looks_for_its_contacts(caplog):
    """Otherwise it would never find a contact that starts later. This is no error, so the log has no line."""
    assert not ends_after_one_attempt(endpoint(3), endpoint(2))
    assert caplog.text == ""


@pytest.mark.parametrize("is_approved", [True, False])
def test_a_node_that_waits_for_its_owner_does_not_log_each_attempt(is_approved, caplog):
    """It has answers, but the members ignore it. agent/keys/statements.py has logged the reason."""

    async def run() -> None:
        dialler = Dialler([endpoint(2)], is_approved=is_approved)
        contacts = [Contact(str(endpoint(2).ip), endpoint(2).port)]
        node = make_node("me", endpoint(1))
        with pytest.raises(StopAsyncIteration):
            await ClusterJoin(node, dialler, lambda: contacts, is_own, Random(0), LimitedBackoff(3)).join()

    asyncio.run(run())
    assert caplog.text.count("could not join cluster") == 2 * is_approved


def test_one_contact_that_answers_is_enough():
    """The others may be former members that do not exist any more."""
    assert ends_after_one_attempt(endpoint(3), endpoint(2), endpoint(4), answers=[endpoint(2)])


def test_a_contact_that_is_a_member_needs_no_answer():
    """It has joined this node first."""
    assert ends_after_one_attempt(endpoint(2), endpoint(2), endpoint(4))


def test_a_node_does_not_dial_its_own_address():
    """If the list has no other contact, the join ends at once."""

    async def run() -> None:
        node = make_node("me", endpoint(1))
        dialler = Dialler()
        await ClusterJoin(node, dialler, lambda: [Contact("10.0.0.1", 0)], is_own, Random(0), LimitedBackoff(1)).join()
        assert dialler.dialled == []

    asyncio.run(run())


def join_once(*contacts: str, members: Collection[Endpoint] = ()) -> ClusterJoin:
    """Return the join after one attempt, for a node that already knows members at `members`."""

    async def run() -> ClusterJoin:
        node = make_node("me", endpoint(1))
        for number, at in enumerate(members):
            alive = Alive(1, f"other-{number}", at.ip.packed, at.port, b"")
            node.receive_datagram(encrypt_packet([encode(alive)], node.keyring, bytes(12)), at, START)
        named = parse_join(",".join(contacts))
        joining = ClusterJoin(node, Dialler(), lambda: named, is_own, Random(0), LimitedBackoff(1))
        with suppress(StopAsyncIteration):
            await joining.join()
        return joining

    return asyncio.run(run())


def test_a_node_misses_no_answer_before_it_has_asked_its_contacts():
    """It first asks how others reach it. That takes two seconds behind a router."""
    joining = ClusterJoin(
        make_node("me", endpoint(1)), Dialler(), lambda: [Contact("10.0.0.2", 0)], is_own, Random(0), LimitedBackoff(1)
    )
    assert joining.unanswered_contacts == []


def test_a_node_knows_that_all_its_contacts_lead_to_itself():
    """It then looks for no other node, so nothing else shows the mistake."""
    joining = join_once("10.0.0.1")
    assert (joining.self_contacts, joining.unanswered_contacts) == (["10.0.0.1"], [])
    joining = join_once("10.0.0.1", "10.0.0.2")
    assert (joining.self_contacts, joining.unanswered_contacts) == ([], ["10.0.0.2"])


def test_a_list_for_all_nodes_may_have_several_addresses_of_this_node():
    """The node is the first one of the mesh, so all is well."""
    assert join_once("10.0.0.1", "::ffff:10.0.0.1").self_contacts == []


def test_a_node_that_knows_other_members_may_be_its_own_contact():
    """Operators often use one list of contacts for all nodes."""
    joining = join_once("10.0.0.1", members=[endpoint(3)])
    assert (joining.self_contacts, joining.unanswered_contacts, joining.missing_contacts) == ([], [], {})


def test_a_contact_is_missing_only_if_the_node_has_found_other_members():
    """Before that, the whole cluster is missing. A contact that is a member is not missing, even if it was not
    dialled."""
    assert join_once("10.0.0.2", "a..b").missing_contacts == {}
    found = join_once("10.0.0.2", "a..b", "10.0.0.3", members=[endpoint(3)]).missing_contacts
    assert found == {"10.0.0.2": [endpoint(2)], "a..b": ()}


def list_problems(
    joining: ClusterJoin,
    *remembered: str,
    meta: bytes | None = None,
    is_refusal_explained: bool = False,
    has_join: bool = True,
) -> list[str]:
    """Return the faults after the attempts of `joining`. The node remembers members at the addresses `remembered`."""
    nodes = tuple(SavedNode(address, address, meta) for address in remembered)
    known = KnownNodes(nodes, own_name="me", forget_after=60, max_nodes=10, now=0)
    contacts = [Contact("node-b", 0)] if has_join else []
    config = SimpleNamespace(bind_addr="0.0.0.0", interface="wg", join=contacts, split_domains=())
    node = make_node("me", endpoint(1))
    discovery = MemberDiscovery(config, node, Dialler(), known, Random(0), MemberAddresses(node.identity))
    discovery._cluster_join = joining
    return discovery.list_problems(is_refusal_explained=is_refusal_explained)


def test_a_contact_that_is_this_node_itself_is_named():
    """Several hosts can have the same address, for example that of a container bridge. On each of them, it leads to the
    host itself. Without --join, the contacts are remembered members, and the user cannot correct them."""
    assert list_problems(join_once("10.0.0.1")) == ["JOINS_ITSELF 10.0.0.1"]
    assert list_problems(join_once("10.0.0.1"), has_join=False) == []


def test_each_missing_contact_is_named_unless_a_remembered_member_had_its_address():
    """The node has found its cluster, so nothing else shows the contact. Such a member is shown as failed or left."""
    joining = join_once("10.0.0.2", "10.0.0.4", members=[endpoint(3)])
    assert list_problems(joining) == ["CONTACT_MISSING 10.0.0.2", "CONTACT_MISSING 10.0.0.4"]
    assert list_problems(joining, "10.0.0.2") == ["CONTACT_MISSING 10.0.0.4"]


def test_a_contact_whose_name_does_not_resolve_is_not_said_to_be_silent():
    assert list_problems(join_once("a..b", members=[endpoint(3)])) == ["CONTACT_UNRESOLVED a..b"]


def test_the_private_address_of_a_member_in_a_cloud_is_no_missing_contact():
    """A token for containers has it next to the public one, and it may lead nowhere from here."""
    claim, private = AddressClaim(0, 0), IPv4Address("10.0.0.2")
    meta = encode_meta(NodeMeta(IPv4Address("10.9.9.9"), bytes(32), MetaFormat.V03, claim, local_addr=private))
    joining = join_once("10.0.0.2", members=[endpoint(3)])
    assert list_problems(joining, "10.0.0.3", meta=meta) == []


def test_only_a_few_of_many_silent_contacts_are_named():
    """There may be a thousand saved members."""
    assert list_problems(join_once("10.0.0.2")) == ["NO_ANSWER 10.0.0.2"]
    many = join_once(*(f"10.0.1.{number}" for number in range(50)))
    assert list_problems(many) == ["NO_ANSWER 10.0.1.0,10.0.1.1,10.0.1.2+47"]


def test_a_contact_at_another_port_is_reported_with_that_port():
    """`status --check` examines it, and the same host may run another mesh at the usual port."""
    assert list_problems(join_once("10.0.0.2:7000")) == ["NO_ANSWER 10.0.0.2:7000"]


def test_the_fault_of_a_lone_node_depends_on_the_best_reply_of_its_contacts():
    """If another fault is the reason why the members do not accept this node, only that one is reported."""
    silent, answer = (PushPullFinished(endpoint(2), join=True, failure=why) for why in ("no", ""))
    unreadable = PushPullFinished(endpoint(2), join=True, failure="no", is_unreadable=True)
    other_key = PushPullFinished(endpoint(2), join=True, failure="no", is_unreadable=True, has_other_key=True)
    joining = join_once("10.0.0.2")
    for answers, code in (
        ([silent], "NO_ANSWER"),
        ([silent, unreadable], "NO_ANSWER"),
        ([silent, unreadable, other_key], "OTHER_KEY"),
        ([silent, other_key, answer], "NOT_ACCEPTED"),
    ):
        joining.contact_fault = _find_contact_fault(answers)
        assert list_problems(joining) == [f"{code} 10.0.0.2"]
        explained = list_problems(joining, is_refusal_explained=True)
        assert explained == ([] if code == "NOT_ACCEPTED" else [f"{code} 10.0.0.2"])


def test_each_attempt_tries_a_random_sample_of_very_many_contacts(caplog):
    """So each contact gets its turn. The first ones in the list are not more likely to be alive than the last ones."""
    contacts = [Contact(f"192.0.2.{number}", 0) for number in range(1, MAX_CONCURRENT_CONTACTS + 3)]
    dialled = list_dialled(*contacts, attempts=9)
    assert len(dialled) == 9 * MAX_CONCURRENT_CONTACTS
    assert len(set(dialled)) == len(contacts)
    assert "and 59 more" in caplog.text


@pytest.mark.parametrize("port", [0, 443])
def test_a_contact_that_is_no_member_is_still_tried_after_the_join(port):
    """It may be on the other side of a network partition. Contacts that are members are not tried."""

    async def run() -> list[Endpoint]:
        node = make_node("me", endpoint(1))
        alive = Alive(1, "other", endpoint(2).ip.packed, endpoint(2).port, b"")
        node.receive_datagram(encrypt_packet([encode(alive)], node.keyring, bytes(12)), endpoint(2), START)
        dialler = Dialler()
        named = [Contact(str(endpoint(2).ip), port), Contact(str(endpoint(3).ip), 0)]
        with pytest.raises(StopAsyncIteration):
            await ClusterJoin(node, dialler, lambda: named, is_own, Random(0), LimitedBackoff(4)).keep_retrying()
        return dialler.dialled

    assert asyncio.run(run()) == [endpoint(3)] * 3


class EndlessBackoff(Backoff):
    """Returns delays that never end in a test, and counts how often it is reset."""

    def __init__(self) -> None:
        super().__init__(Random(0))
        self.resets = 0

    def take_next_delay(self) -> float:
        """Return a time that is too long for any test."""
        return 1e6

    def reset(self) -> None:
        """Count the call."""
        self.resets += 1


@pytest.mark.parametrize("has_joined", [False, True], ids=["before the join", "after the join"])
def test_retry_now_tries_the_contacts_at_once(has_joined):
    """This works before and after the join. If an attempt is running, the next one follows directly."""

    async def run() -> None:
        node = make_node("me", endpoint(1))
        dialler, backoff = Dialler(), EndlessBackoff()
        joining = ClusterJoin(node, dialler, lambda: [Contact("192.0.2.1", 0)], is_own, Random(0), backoff)
        running = asyncio.create_task(joining.keep_retrying() if has_joined else joining.join())
        async with asyncio.timeout(bound(30)):
            for number in range(1, 4):
                while len(dialler.dialled) < number - has_joined:
                    await asyncio.sleep(0)
                joining.retry_now()
            while len(dialler.dialled) < 3:
                await asyncio.sleep(0)
        assert backoff.resets == 3
        running.cancel()

    asyncio.run(run())


def test_a_silent_contact_delays_neither_the_request_for_approval_nor_the_join_after_it():
    class HalfSilent(Dialler):
        async def join(self, to: Endpoint) -> PushPullFinished:
            return await (super().join(to) if to in self.answers else asyncio.Future())

    async def run() -> None:
        dialler = HalfSilent([endpoint(2)], is_approved=False)
        contacts = [Contact(str(endpoint(number).ip), 0) for number in (2, 3)]
        node = make_node("me", endpoint(1))
        joining = ClusterJoin(node, dialler, lambda: contacts, is_own, Random(0), LimitedBackoff(1))
        task = asyncio.create_task(joining.join())
        while joining.contact_fault is not Fault.NOT_ACCEPTED:
            await asyncio.sleep(0.01)
        joining.retry_now()
        with pytest.raises(StopAsyncIteration):
            await task
        assert not joining._missing

    asyncio.run(asyncio.wait_for(run(), bound(2)))
