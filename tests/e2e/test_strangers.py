"""A bad member harms only itself. The others keep their tunnels, and `status` names the member with the reason."""

import base64
from collections.abc import Callable
from ipaddress import ip_address
from itertools import count

import pytest

from tests.e2e.fake_members import NET, let_in, meta
from tests.lab import Lab, Node, until
from tests.lab.faults import expect_cause
from tests.lab.mesh import (
    managed_names,
    overlay_addresses,
    peer_keys,
    pings_by_name,
    start_mesh,
    status,
)
from wesher.common.admission.token import decode_token
from wesher.common.metadata.node import AddressClaim
from wesher.common.wire.timestamps import MAX_VALID_TIME_S
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root

YOUNG = AddressClaim(0, MAX_VALID_TIME_S)


def with_unreadable_key(name: str) -> bytes:
    """Return metadata in which only the public key is invalid."""
    good = meta(name, b"\x42" * 32)
    return good.replace(base64.b64encode(b"\x42" * 32), b"!" * 44)


def name_with_address_of(name: str) -> str:
    """Return another name that has the same address in NET."""
    wanted = derive(NET, name.encode(), 0)
    return next(f"twin-{i}" for i in count() if derive(NET, f"twin-{i}".encode(), 0) == wanted)


def await_seven_refusals(node: Node) -> dict[str, str]:
    """Wait until the node refuses seven members. Return the last reason for each member that it refused meanwhile."""
    reasons: dict[str, str] = {}

    def are_all_named() -> bool:
        refused = status(node)["refused"]
        reasons.update({entry["name"]: entry["peer_reason"] or entry["hosts_reason"] for entry in refused})
        return len(refused) == 7

    until(are_all_named, 10, f"{node.name} names the seven others")
    return reasons


@pytest.mark.covers("T-36", "C-83", "C-93")
def test_bad_members_harm_only_themselves(make_lab: Callable[[int], Lab]) -> None:
    """They have invalid metadata, an invalid key, a newline in the name, a taken address, or an address outside the
    net."""
    first, second, third, stranger = make_lab(4).nodes
    mesh = [first, second, third]
    start_mesh(mesh, "--overlay-net", str(NET))
    keys = {node.name: peer_keys(node) for node in mesh}
    twin = name_with_address_of(second.name)
    members = {
        "garbage": b"\x99\x98\x97",
        "badkey": with_unreadable_key("badkey"),
        "new\n192.0.2.66\tline": meta("new\n192.0.2.66\tline", b"\x05" * 32),
        twin: meta(twin, b"\x06" * 32, claim=YOUNG),
        "outside": meta("outside", b"\x07" * 32, ip_address("192.0.2.1")),
        "thief": meta("thief", b"\x08" * 32, derive(NET, third.name.encode(), 0)),
        "localhost": meta("localhost", b"\x09" * 32),
        "honest": meta("honest", b"\x0a" * 32),
    }

    let_in(stranger, members, first.address)

    for node in mesh:
        until(lambda n=node: "honest" in managed_names(n), 15, f"{node.name} has the honest one among them")
        reasons = await_seven_refusals(node)

        if node is second:
            twin_reason = expect_cause(Fault.PEER_OWN_ADDRESS)
        else:
            twin_reason = expect_cause(Fault.ADDRESS_CONFLICT, name=second.name)
        expected = {
            "garbage": expect_cause(Fault.BAD_METADATA, word="malformed"),
            "badkey": expect_cause(Fault.BAD_METADATA, word="bad_key"),
            "new\n192.0.2.66\tline": expect_cause(Fault.BAD_NAME),
            twin: twin_reason,
            "outside": expect_cause(Fault.PEER_OUTSIDE_NET),
            "thief": expect_cause(Fault.PEER_OWN_ADDRESS if node is third else Fault.PEER_NOT_DERIVED),
            "localhost": expect_cause(Fault.HOSTS_RESERVED),
        }
        assert expected == reasons
        assert keys[node.name] <= peer_keys(node)
        assert {"honest"} | {other.name for other in mesh if other is not node} == set(managed_names(node))
        assert b"192.0.2.66" not in node.hosts()

    table = first.wesher("status").stdout
    assert ("no tunnel to 'new\\n192.0.2.66\\tline': " + expect_cause(Fault.BAD_NAME)).is_in(table)
    for node in mesh:
        for other in mesh:
            until(lambda n=node, o=other: n is o or n.ping(o.name), 5, f"{node.name} pings {other.name}")


@pytest.mark.covers("C-65")
def test_a_go_node_keeps_its_overlay_address_and_the_wesher_node_moves(make_lab: Callable[[int], Lab]) -> None:
    """A Go node knows only its first address. So the other node moves, whichever of them came first."""
    first, second, stranger = make_lab(3).nodes
    running = start_mesh([first, second], "--overlay-net", str(NET))
    old = managed_names(first)[second.name]
    twin = name_with_address_of(second.name)
    let_in(stranger, {twin: meta(twin, b"\x06" * 32)}, first.address)

    until(lambda: managed_names(first).get(twin) == old, 15, "the twin has the address")
    until(lambda: set(managed_names(first)) == {twin, second.name}, 15, "the other node has another address")
    until(lambda: managed_names(second).get(twin) == old, 15, "both nodes agree")
    assert overlay_addresses(second) == {managed_names(first)[second.name]} != {old}
    until(lambda: pings_by_name(first, second) and pings_by_name(second, first), 10, "they reach each other")
    until(
        lambda: f"overlay address {old} belongs to {twin}, which claimed it first" in running[1].stderr_text(),
        5,
        "the log has the reason",
    )
    assert (status(first)["refused"], status(second)["refused"]) == ([], [])


def test_a_member_with_an_invalid_name_does_not_spoil_the_token_of_an_invitation(
    make_lab: Callable[[int], Lab],
) -> None:
    """Otherwise one such member would keep all new machines out."""
    first, stranger = make_lab(2).nodes
    start_mesh([first], "--overlay-net", str(NET))
    names = ["\udcff", "a b", "honest"]
    let_in(stranger, {name: meta("honest", b"\x05" * 32) for name in names}, first.address)
    until(lambda: len(status(first)["refused"]) == 2 and "honest" in managed_names(first), 15, "all are members")
    contacts = decode_token(first.wesher("invite").stdout).contacts
    assert [contact.name for contact in contacts] == [first.name, "honest"]
