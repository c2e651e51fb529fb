"""The contacts in a token: addresses at which a new machine reaches members."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from wesher.agent.api.handlers import MAX_CONTACTS, choose_contacts
from wesher.agent.swim.member import Identity, Member
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.wire.messages import NodeState

OVERLAY = ip_address("10.59.0.9")
PUBLIC, PRIVATE = "45.33.32.11", "10.0.1.5"


def make_identity(addr: str, local: str | None = None, *, is_hidden: bool = False) -> Identity:
    return Identity(
        "me", ip_address(addr).packed, 7946, local_ip=None if local is None else ip_address(local), is_hidden=is_hidden
    )


def make_member(name: str, addr: str) -> Member:
    """Return a live member. It is hidden if `addr` is its overlay address."""
    meta = encode(NodeMeta(OVERLAY, bytes(32), MetaFormat.V03, AddressClaim(0, 0)))
    return Member(name, ip_address(addr).packed, 7946, meta, 1, NodeState.ALIVE, 0.0)


HIDDEN = make_identity("10.59.0.7", PRIVATE, is_hidden=True)


@pytest.mark.parametrize(
    ("identity", "others", "expected"),
    [
        (make_identity(PUBLIC), {}, [("me", PUBLIC)]),
        (make_identity(PRIVATE), {"nas": "10.0.1.6"}, [("me", PRIVATE), ("nas", "10.0.1.6")]),
        # a cloud translates the address
        (make_identity(PUBLIC, PRIVATE), {"nas": "10.0.1.6"}, [("me", PUBLIC), ("me", PRIVATE), ("nas", "10.0.1.6")]),
        # a new machine has no tunnel to a hidden member
        (make_identity(PUBLIC), {"laptop": str(OVERLAY)}, [("me", PUBLIC)]),
        (HIDDEN, {"web": PUBLIC, "laptop": str(OVERLAY)}, [("web", PUBLIC)]),
        # a machine elsewhere needs a member on the Internet
        (HIDDEN, {"nas": "10.0.1.6", "web": PUBLIC}, [("web", PUBLIC), ("nas", "10.0.1.6")]),
        # only machines in the same network can join
        (HIDDEN, {"laptop": str(OVERLAY)}, [("me", PRIVATE)]),
    ],
)  # fmt: skip
def test_a_token_names_the_members_that_a_new_machine_reaches(
    identity: Identity, others: dict[str, str], expected: list[tuple[str, str]]
) -> None:
    """This node comes first if others can open a connection to it. No contact is an overlay address."""
    contacts = choose_contacts(identity, [make_member(*other) for other in others.items()])
    assert [(name, str(ip)) for name, ip in contacts] == expected


def test_a_token_has_a_few_contacts_of_a_large_mesh() -> None:
    """It must fit into one line. A member on the Internet has a place, because a machine elsewhere needs one."""
    members = [make_member(f"node{number}", f"10.0.2.{number}") for number in range(1, 100)]
    contacts = choose_contacts(make_identity(PRIVATE), [*members, make_member("web", PUBLIC)])
    assert len(contacts) == MAX_CONTACTS
    assert [name for name, _ in contacts[:2]] == ["me", "web"]
