"""How long a name stays in the hosts file. Without its line, programs would ask the DNS, and connect unencrypted."""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import count
from typing import Any
from unittest import mock

import pytest

from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import (
    DAY_S,
    NET,
    OWNED,
    OWNER,
    PINNED,
    TOKEN,
    A,
    B,
    C,
    Helper,
    by_token,
    lines_of,
    moved,
    peer,
    signed,
)
from wesher.warden.addressing import derive
from wesher.warden.names import Names
from wesher.warden.options import Pinned
from wesher.warden.protocol import LEARNED, NAME, Op, Peer, Topic, Violation
from wesher.warden.record import NAMES_LINE_BYTES, Record
from wesher.warden.rules import HostsVerdict, PeerVerdict, Surroundings

SMALL_NET = ip_network("10.9.9.0/24")
STATIC = replace(PINNED, static_addresses=True)
OWNED_STATIC = replace(OWNED, static_addresses=True)

MESHES = {
    "no owner": (PINNED, A, 3 * DAY_S),
    "approved": (OWNED, signed(A), 3 * DAY_S),
    "unsigned": (replace(OWNED, unsigned=(A.name,)), by_token(A), 3 * DAY_S),  # its certificate isn't even looked at
    "token": (OWNED, by_token(A), 600.0),
}
"""The options, node-a as it is admitted there, and how long its name is held."""

in_each_mesh = pytest.mark.parametrize(("pinned", "node", "held_s"), MESHES.values(), ids=MESHES)


def holding(pinned: Pinned, *peers: Peer) -> Helper:
    """Return a helper whose `peers` have just lost their tunnels."""
    helper = Helper(pinned).configured(*peers)
    helper.drop(*peers)
    assert helper.lines == lines_of(*peers)
    return helper


# --- which names get a line ------------------------------------------------------------------------------------------


@pytest.mark.covers("C-93")
def test_a_node_with_a_refused_name_keeps_its_tunnel_and_the_agent_learns_why() -> None:
    wanted = A, peer("wpad", 7), peer("git.corp.example", 8), B
    helper = Helper()
    helper.hosts.taken = frozenset([B.name])
    helper.configured(*wanted)
    assert helper.has(*wanted)
    assert helper.lines == lines_of(A)
    assert helper.read_names() == {
        "wpad": HostsVerdict.RESERVED,
        "git.corp.example": HostsVerdict.OTHER_DOMAIN,
        B.name: HostsVerdict.TAKEN,
    }
    helper.drop(*wanted)
    assert helper.read_names() == {A.name: HostsVerdict.HELD, B.name: HostsVerdict.TAKEN}


def test_with_a_suffix_the_whole_name_is_written_held_and_compared() -> None:
    helper = Helper(replace(PINNED, hosts_suffix="mesh.example"))
    helper.hosts.taken = frozenset([A.name, "node-b.mesh.example"])
    helper.configured(A, B).drop(A)
    assert helper.lines == {(A.overlay_addr, "node-a.mesh.example")}
    helper.set(A)
    assert helper.lines == {(A.overlay_addr, "node-a.mesh.example")}
    whole = peer("Node-A.mesh.example", 7)
    assert helper.configured(whole).lines == lines_of(whole)


def test_with_a_suffix_the_nodes_own_name_follows_its_address() -> None:
    helper = Helper(replace(PINNED, hosts_suffix="mesh")).configured(A)
    assert helper.own_lines == {(derive(NET, b"self", 0), "self.mesh")}
    helper.send(Op.SET_ADDR, 1)
    helper.send(Op.WRITE_HOSTS)
    assert helper.own_lines == {(derive(NET, b"self", 1), "self.mesh")}


@pytest.mark.parametrize(("suffix", "taken"), [("", []), ("mesh", ["self.mesh"])])
def test_the_own_name_is_left_to_the_operator_without_a_suffix_or_if_they_have_a_line(
    suffix: str, taken: list[str]
) -> None:
    helper = Helper(replace(PINNED, hosts_suffix=suffix))
    helper.hosts.taken = frozenset(taken)
    assert helper.configured(A).own_lines == set()


@pytest.mark.parametrize(
    ("name", "is_listed"), [("Self.MESH", True), ("Taken", False), ("self.example", False), ("_gateway", False)]
)
def test_the_own_name_is_judged_like_a_peers(name: str, is_listed: bool) -> None:
    helper = Helper(replace(PINNED, node_name=name, hosts_suffix="mesh"))
    helper.hosts.taken = frozenset(["taken.mesh"])
    assert [line for _, line in helper.configured().hosts.lines] == ([name] if is_listed else [])


def test_the_own_name_has_no_line_until_the_node_has_an_address() -> None:
    helper = Helper(replace(PINNED, hosts_suffix="mesh")).configured(A)
    assert {*helper.rebooted().hosts.lines} == {(A.overlay_addr, f"{A.name}.mesh")}


def test_no_peer_gets_the_hosts_name_in_any_case() -> None:
    helper = Helper()
    helper.hosts.host_names = frozenset(["box"])
    assert helper.configured(A, peer("Box", 7)).lines == lines_of(A)


def test_no_peer_gets_the_line_of_the_nodes_own_name() -> None:
    helper = Helper(replace(PINNED, hosts_suffix="mesh")).addressed()
    helper.set(peer("Self.mesh", 7))
    helper.send(Op.WRITE_HOSTS)
    assert {*helper.hosts.lines} == {(derive(NET, b"self", 0), "self.mesh")}


def test_a_new_helper_restores_the_names_without_an_agent() -> None:
    helper = Helper().configured(A, B)
    helper.drop(B)
    helper.hosts.write({})
    assert helper.restarted().lines == lines_of(A, B)


@pytest.mark.parametrize("works", range(3))
def test_a_peer_that_the_kernel_has_refused_gets_no_name(works: int) -> None:
    helper = Helper().configured(A)
    helper.kernel.fail_in(works)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.set(B)
    helper.kernel.recover()
    assert helper.configured().lines == lines_of(A)


def test_a_new_name_can_be_deferred() -> None:
    helper = Helper().configured(replace(A, is_name_deferred=True))
    assert helper.has(A)
    assert helper.lines == set()
    assert helper.configured(A).lines == lines_of(A)


@pytest.mark.parametrize(
    ("change", "sets"), [({}, 0), ({"keeps_endpoint": False}, 1), ({"is_reset": True}, 1), ({"nat_port": 4000}, 1)]
)
def test_the_end_of_a_deferral_reaches_wireguard_only_along_with_another_change(change: Any, sets: int) -> None:
    node = replace(A, endpoint=ip_address("45.33.9.9"))
    helper = Helper().configured(replace(node, is_name_deferred=True))
    helper.set(replace(node, **{"keeps_endpoint": True} | change))
    helper.send(Op.WRITE_HOSTS)
    assert (helper.lines, [verb for verb, _ in helper.kernel.done].count("set")) == (lines_of(A), sets)


def test_after_the_end_of_its_deferral_a_peer_is_like_any_other() -> None:
    """It takes a held name, and its former endpoint no longer makes it anybody's rival."""
    node = replace(peer("NODE-A", 7), endpoint=C.overlay_addr)
    helper = holding(PINNED, A).configured(replace(node, is_name_deferred=True))
    assert helper.configured(replace(node, keeps_endpoint=True)).lines == lines_of(node)
    assert helper.read_names() == {}
    node = replace(node, endpoint=A.endpoint)
    assert helper.configured(node, C).has(node, C)


def test_a_peer_whose_name_is_still_deferred_can_be_restored_after_another_program_has_removed_it() -> None:
    node = replace(A, is_name_deferred=True)
    helper = Helper().configured(node)
    helper.device.remove_peer(node.public_key)
    helper.set(replace(node, keeps_endpoint=True))
    assert node.public_key in helper.device.peers


def test_without_a_hosts_file_no_name_is_written_or_recorded() -> None:
    helper = Helper(replace(PINNED, etc_hosts=False))
    helper.hosts.unreadable = True
    helper.hosts.lines = ((A.overlay_addr, "another-instance"),)
    helper.configured(A).drop(A)
    assert (helper.read_names(), helper.machine.names_record) == ({}, set())
    assert not helper.mesh.write_names()
    helper.stop(is_service=False)
    assert helper.lines == {(A.overlay_addr, "another-instance")}


def test_the_check_restores_lines_that_another_program_has_removed() -> None:
    """A container engine rewrites the hosts file of a pod for each container that it starts."""
    helper = Helper().configured(A, B)
    helper.drop(A)
    helper.hosts.lines = ()
    helper.check()
    assert helper.lines == lines_of(A, B)


@pytest.mark.parametrize(("state", "number"), [("unreadable", errno.EIO), ("replaced", errno.ESTALE)])
def test_a_broken_hosts_file_is_reported_and_stops_no_tunnel(state: str, number: int) -> None:
    helper = Helper().configured(A)
    setattr(helper.hosts, state, True)
    helper.set(B)
    with pytest.raises(OSError, match=rf"Errno {number}\]"):
        helper.send(Op.WRITE_HOSTS)
    assert helper.check() == []
    assert helper.has(A, B)
    assert helper.lines == lines_of(A)


def test_an_address_stays_blocked_while_its_expired_name_cannot_be_removed() -> None:
    helper = Helper().configured(A)
    helper.drop(A)
    helper.hosts.replaced = True
    helper.wait(4 * DAY_S)
    assert (helper.lines, A.overlay_addr in helper.link.blocked) == (lines_of(A), True)
    helper.hosts.replaced = False
    helper.check()
    assert (helper.lines, A.overlay_addr in helper.link.blocked) == (lines_of(), False)


def test_a_line_that_cannot_be_disabled_stops_no_tunnel() -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EFBIG, "too large")

    helper = Helper()
    helper.hosts.disable = refuse
    assert helper.configured(A).has(A)


def test_old_lines_are_removed_when_a_replaced_file_comes_back() -> None:
    helper = Helper().configured(A, B)
    helper.hosts.replaced = True
    helper.send(Op.DROP_PEER, A.public_key, True)
    helper.check()
    helper.hosts.replaced = False
    helper.check()
    assert helper.lines == lines_of(B)


# --- a name stays ----------------------------------------------------------------------------------------------------


def _drop(helper: Helper, node: Peer) -> None:
    helper.drop(node)


def _get_it_refused(helper: Helper, node: Peer) -> None:
    assert helper.set(replace(node, endpoint=node.overlay_addr)) is PeerVerdict.ENDPOINT_OVERLAY


def _lose_the_address_to_dhcp(helper: Helper, node: Peer) -> None:
    """A stranger's router can advertise any network, gateway and resolver."""
    helper.link.around = Surroundings(needed=frozenset([node.overlay_addr]), lans=(ip_network(node.overlay_addr),))


def _leave_it_out_after_a_handover(helper: Helper, _: Peer) -> None:
    helper.restarted().configured()


def _say_bye(helper: Helper, _: Peer) -> None:
    helper.send(Op.BYE)
    helper.restarted()


def _violate_the_protocol(helper: Helper, node: Peer) -> None:
    with pytest.raises(Violation):
        helper.set(replace(node, subnets=1))
    helper.mesh.take_down()
    helper.restarted()


def _stop_the_service_and_reboot(helper: Helper, _: Peer) -> None:
    helper.stop(is_service=True)
    assert helper.lines == lines_of(A)
    helper.rebooted()


def _cut_the_power(helper: Helper, _: Peer) -> None:
    helper.rebooted()


LOSSES = [
    _drop,
    _get_it_refused,
    _lose_the_address_to_dhcp,
    _leave_it_out_after_a_handover,
    _say_bye,
    _violate_the_protocol,
    _stop_the_service_and_reboot,
    _cut_the_power,
]


@in_each_mesh
@pytest.mark.parametrize("lose_tunnel", LOSSES)
def test_a_name_is_held_for_its_time_however_the_tunnel_was_lost(
    pinned: Pinned, node: Peer, held_s: float, lose_tunnel: Callable[[Helper, Peer], None]
) -> None:
    """The time counts from the loss, and no agent is needed to end it."""
    helper = Helper(pinned).configured(node)
    helper.wait(10 * DAY_S)
    lose_tunnel(helper, node)
    for seconds in (0.0, held_s):
        helper.wait(seconds)
        assert helper.has()
        assert helper.lines == lines_of(A)
        assert helper.read_names() == {A.name: HostsVerdict.HELD}
    helper.mesh.has_news = False
    helper.wait(1.0)
    assert (helper.lines, helper.read_names(), helper.machine.names_record) == (set(), {}, set())
    assert helper.mesh.has_news


def test_the_agent_learns_the_key_of_a_held_name() -> None:
    report = holding(OWNED, by_token(A)).send(Op.READ, Topic.NAMES, 0)
    assert NAME.unpack(report) == (A.public_key, b"node-a", HostsVerdict.HELD)


@in_each_mesh
def test_a_node_that_returns_starts_its_time_again(pinned: Pinned, node: Peer, held_s: float) -> None:
    helper = holding(pinned, node)
    helper.wait(held_s)
    helper.set(node)
    assert helper.lines == lines_of(A)
    assert helper.configured().read_names() == {}
    helper.drop(node)
    helper.wait(held_s)
    assert helper.lines == lines_of(A)


def test_unrecorded_lines_stay_until_the_agent_has_set_its_peers() -> None:
    """A full disk may have kept the previous helper from recording the names."""
    helper = Helper().configured(A, B)
    helper.machine.names_record.clear()
    helper.start(PINNED)
    helper.check()
    helper.addressed().check()
    helper.set(A)
    helper.check()
    assert helper.lines == lines_of(A, B)
    assert helper.configured().lines == lines_of(A)


ATTACKS: dict[str, Callable[[Helper, Peer], object]] = {
    "forgetting it": lambda helper, node: helper.send(Op.DROP_PEER, node.public_key, True),
    "forgetting its token": lambda helper, _: helper.send(Op.DROP_PEER, TOKEN.public_key, True),
    "deferring its name": lambda helper, node: helper.set(replace(node, is_name_deferred=True)),
    "resetting it": lambda helper, node: helper.set(replace(node, is_reset=True, endpoint=LEARNED)),
    "leaving out its certificate": lambda helper, node: helper.set(replace(node, certificate=b"")),
    "renaming it": lambda helper, node: helper.set(replace(node, name="other")),
    "moving it": lambda helper, node: helper.set(moved(node)),
    "giving it another key": lambda helper, node: helper.set(replace(node, public_key=B.public_key)),
    "giving it a missing relay": lambda helper, node: helper.set(replace(node, endpoint=C.overlay_addr, relay_port=1)),
    "capturing its endpoint": lambda helper, node: [
        helper.set(replace(node, endpoint=B.overlay_addr)),
        helper.set(signed(B)),
    ],
    "forging a revocation": lambda helper, node: helper.send(Op.REVOKE, node.public_key, bytes(64)),
    "replaying another revocation": lambda helper, _: helper.revoke(C.public_key),
    "taking each own address": lambda helper, _: [helper.send(Op.SET_ADDR, attempt) for attempt in range(16)],
    "saying BYE": _say_bye,
}


@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("node", [signed(A), by_token(A)], ids=["approved", "token"])
@pytest.mark.parametrize("is_held", [False, True])
def test_with_an_owner_the_agent_cannot_release_a_name(attack: str, node: Peer, is_held: bool) -> None:
    helper = holding(OWNED, node) if is_held else Helper(OWNED).configured(node)
    with suppress(OSError):
        ATTACKS[attack](helper, node)
    helper.drop(node, is_forgotten=True)
    helper.wait(599.0)
    assert helper.lines >= lines_of(A)
    assert helper.rebooted().lines >= lines_of(A)


def find_node_at_own_address(attempt: int) -> Peer:
    """Return a node whose name yields the same address in SMALL_NET as this node's `attempt`."""
    address = derive(SMALL_NET, b"self", attempt)
    names = (f"node-{number}" for number in count())
    name = next(name for name in names if derive(SMALL_NET, name.encode(), 0) == address)
    return replace(A, name=name, overlay_addr=address)


@pytest.mark.parametrize("token", [None, Owner(b"t" * 32, SMALL_NET)], ids=["approved", "token"])
@pytest.mark.parametrize("state", ["live", "held", "held since the last boot"])
def test_the_agent_cannot_release_a_name_by_giving_its_address_away(token: Owner | None, state: str) -> None:
    """Neither this node nor an `unsigned` one needs a signature, so they get the address only once it is free."""
    owner = Owner(net=SMALL_NET)
    pinned = replace(PINNED, overlay_net=SMALL_NET, owners=(owner.public_key,), unsigned=(B.name,))
    node = owner.certify(find_node_at_own_address(1), token, "node-")
    invented = replace(B, overlay_addr=node.overlay_addr)
    helper = Helper(replace(pinned, static_addresses=True)).configured(node)
    if state != "live":
        helper.drop(node)
    if state == "held since the last boot":
        helper.rebooted().addressed()
    with pytest.raises(OSError, match=rf"Errno {errno.EADDRNOTAVAIL}\]"):
        helper.send(Op.SET_ADDR, 1)
    assert helper.set(invented) is PeerVerdict.ADDRESS_RESERVED
    assert helper.configured().lines == lines_of(node)
    helper.send(Op.REVOKE, node.public_key, owner.revoke(node.public_key).signature)
    assert helper.configured(invented).lines == lines_of(invented)


@pytest.mark.parametrize("token", [None, Owner(b"w" * 32)], ids=["approved", "another prefix"])
@pytest.mark.parametrize("state", ["live", "held", "held since the last boot", "held without a hosts file"])
def test_a_tokens_node_gets_no_address_from_a_name_that_its_token_does_not_cover(
    token: Owner | None, state: str
) -> None:
    """The address is inside the token's range."""
    intruder = by_token(peer("ci-1", 7), "ci-")
    addresses = ip_network(intruder.overlay_addr)
    node = OWNER.certify(replace(A, overlay_addr=intruder.overlay_addr), token, "node-", addresses)
    helper = Helper(replace(OWNED, etc_hosts="hosts file" not in state)).configured(node)
    if state != "live":
        helper.drop(node)
    if state == "held since the last boot":
        helper.rebooted().addressed()
    assert helper.set(intruder) is PeerVerdict.ADDRESS_RESERVED
    assert helper.has(node) == (state == "live")
    helper.revoke(node.public_key)
    assert helper.set(intruder) is PeerVerdict.ACCEPTED


@pytest.mark.parametrize("token", [None, Owner(b"u" * 32)], ids=["approved", "another token for the prefix"])
def test_a_tokens_node_loses_its_address_to_an_approved_node_or_one_of_its_kind(token: Owner | None) -> None:
    former = by_token(peer("web-1", 7), "web-")
    successor = replace(peer("web-2" if token else "db1", 8), overlay_addr=former.overlay_addr)
    successor = OWNER.certify(successor, token, "web-", ip_network(former.overlay_addr))
    assert Helper(OWNED).configured(former).configured(successor).lines == lines_of(successor)


@pytest.mark.parametrize("was_approved", [False, True])
def test_an_unsigned_node_keeps_its_address_when_the_list_of_them_changes(was_approved: bool) -> None:
    """It has been renamed, or has lost its certificate."""
    helper = holding(OWNED_STATIC, signed(A)) if was_approved else holding(replace(OWNED, unsigned=(A.name,)), A)
    node = A if was_approved else replace(A, name="renamed")
    assert helper.restarted(replace(OWNED_STATIC, unsigned=(node.name,))).configured(node).lines == lines_of(node)


@pytest.mark.parametrize("former", [by_token(A), by_token(moved(A)), by_token(replace(A, public_key=B.public_key))])
def test_replaying_a_token_certificate_does_not_shorten_the_hold_of_an_approved_name(former: Peer) -> None:
    helper = holding(OWNED, signed(A))
    helper.configured(former).drop(former)
    helper.wait(3 * DAY_S)
    assert helper.rebooted().lines == lines_of(A)


def test_a_token_does_not_get_an_approved_name_by_spelling_it_in_another_case() -> None:
    assert holding(OWNED, signed(A)).configured(by_token(peer("NODE-A", 7), "NODE-")).lines == lines_of(A)


def test_a_token_covers_the_names_with_its_prefix_in_any_case() -> None:
    former = by_token(peer("Web-1", 7), "Web-")
    successor = replace(peer("wEB-2", 8), overlay_addr=former.overlay_addr)
    successor = OWNER.certify(successor, TOKEN, "wEB-", ip_network(former.overlay_addr))
    assert holding(OWNED, former).set(successor) is PeerVerdict.ACCEPTED


@pytest.mark.parametrize("node", [signed(A), by_token(A)], ids=["approved", "token"])
def test_a_token_gets_no_name_outside_its_prefix_by_way_of_the_suffix(node: Peer) -> None:
    helper = Helper(replace(OWNED, hosts_suffix="lab")).configured(node, by_token(peer("node-a.lab", 7), "node-a."))
    assert helper.lines == {(A.overlay_addr, "node-a.lab")}


def test_a_token_that_covers_an_approved_name_does_not_get_its_address_for_another() -> None:
    instance = by_token(B)
    helper = holding(OWNED, signed(replace(A, overlay_addr=B.overlay_addr)))
    assert helper.set(instance) is PeerVerdict.ADDRESS_RESERVED


@pytest.mark.parametrize("attempt", [0, 1])
def test_a_tokens_node_gets_its_name_once_the_approved_one_is_revoked(attempt: int) -> None:
    successor = by_token(moved(replace(A, public_key=B.public_key), attempt))
    helper = holding(OWNED, signed(A)).configured(successor)
    helper.revoke(A.public_key)
    helper.drop(successor)
    assert helper.lines == lines_of(successor)


def test_revoking_its_former_token_does_not_release_the_name_of_an_approved_node() -> None:
    helper = holding(OWNED, signed(A)).configured(by_token(A))
    helper.revoke(TOKEN.public_key)
    assert helper.has()
    assert helper.lines == lines_of(A)


def test_a_deferred_name_does_not_displace_a_held_one_in_another_case() -> None:
    helper = holding(PINNED, A)
    helper.configured(replace(peer("NODE-A", 7), is_name_deferred=True))
    assert helper.lines == lines_of(A)


def test_the_check_does_not_hand_a_name_to_a_peer_that_spells_it_differently() -> None:
    helper = Helper(replace(PINNED, hosts_suffix="mesh.example")).configured(peer("NODE-A.mesh.example", 7), A)
    helper.check()
    assert helper.lines == {(A.overlay_addr, "node-a.mesh.example")}


def test_a_known_name_follows_its_node_even_if_it_is_deferred() -> None:
    helper = holding(PINNED, A)
    assert helper.configured(replace(moved(A), is_name_deferred=True)).lines == lines_of(moved(A))


# --- a name goes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
def test_without_an_owner_a_forgotten_node_takes_its_name_with_it(restarts: bool) -> None:
    helper = Helper().configured(A, B, C)
    helper.drop(B, C)
    if restarts:
        helper.rebooted()
    helper.drop(A, B, is_forgotten=True)
    assert helper.lines == helper.rebooted().lines == lines_of(C)
    assert helper.link.blocked >= {A.overlay_addr, B.overlay_addr}


@pytest.mark.parametrize(
    ("node", "key"), [(signed(A), A.public_key), (by_token(A), A.public_key), (by_token(A), TOKEN.public_key)]
)
@pytest.mark.parametrize("state", ["live", "held", "held since the last boot"])
def test_a_revocation_releases_the_name_at_once(node: Peer, key: bytes, state: str) -> None:
    helper = Helper(OWNED).configured(node, signed(B))
    if state != "live":
        helper.drop(node, B)
    if state == "held since the last boot":
        helper.rebooted()
    helper.revoke(key)
    assert helper.lines == helper.rebooted().lines == lines_of(B)


def test_a_name_with_capitals_expires_like_any_other() -> None:
    helper = holding(PINNED, peer("Node-A"))
    helper.wait(4 * DAY_S)
    assert helper.lines == set()


@pytest.mark.parametrize("admit", [signed, by_token])
def test_revoking_a_former_key_leaves_the_name_to_the_new_one(admit: Callable[[Peer], Peer]) -> None:
    helper = holding(OWNED, admit(A))
    renewed = admit(replace(A, public_key=C.public_key))
    helper.configured(renewed).drop(renewed)
    helper.revoke(A.public_key)
    assert helper.lines == lines_of(A)


@pytest.mark.parametrize("notice", [Helper.check, Helper.restarted, lambda helper: helper.stop(is_service=True)])
def test_root_releases_a_name_by_erasing_its_line_in_the_record(notice: Callable[[Helper], object]) -> None:
    helper = holding(OWNED, signed(A), signed(B))
    helper.machine.names_record -= {line for line in helper.machine.names_record if A.name in line}
    notice(helper)
    assert helper.lines == helper.rebooted().lines == lines_of(B)
    assert A.overlay_addr in helper.link.blocked


@pytest.mark.parametrize("cause", ["time", "network"])
def test_a_name_is_removed_before_its_address_is_unblocked(cause: str) -> None:
    helper = holding(PINNED, A)
    helper.kernel.forget()
    if cause == "network":
        helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    helper.wait(4 * DAY_S * (cause == "time"))
    steps = helper.pop_steps()
    assert steps.index(("hosts", ())) < steps.index(("unblock", A.overlay_addr))


def test_a_name_goes_when_another_instance_takes_its_address() -> None:
    helper = holding(PINNED, A, B)
    helper.link.around = Surroundings(used_by_other_instances=frozenset([A.overlay_addr]))
    helper.check()
    assert helper.lines == lines_of(B)


def test_a_name_goes_when_the_overlay_net_no_longer_has_its_address() -> None:
    helper = holding(PINNED, A)
    assert helper.restarted(replace(PINNED, overlay_net=ip_network("172.16.0.0/12"))).lines == set()


@pytest.mark.parametrize("name", ["node-a", "NODE-A"])
def test_another_node_takes_a_held_name(name: str) -> None:
    successor = moved(peer(name, 7))
    assert holding(PINNED, A).configured(successor).lines == lines_of(successor)


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_name_stops_resolving_before_another_node_gets_its_address(is_deferred: bool, is_recorded: bool) -> None:
    """The agent may never send WRITE_HOSTS."""
    helper = Helper(STATIC).configured(A, C)
    if not is_recorded:
        helper.machine.names_record.clear()
    helper.start(STATIC)
    helper.addressed().kernel.fail_in(0)
    successor = replace(B, overlay_addr=A.overlay_addr, is_name_deferred=is_deferred)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.set(successor)
    assert helper.lines == lines_of(C)
    helper.kernel.recover()
    assert helper.configured(successor, C).lines == (lines_of(C) if is_deferred else lines_of(successor, C))


def test_a_new_helper_does_not_restore_a_name_whose_address_has_gone_to_another_node() -> None:
    helper = Helper(STATIC).configured(A, C)
    helper.set(replace(B, overlay_addr=A.overlay_addr))
    assert helper.rebooted().lines == lines_of(C)


@pytest.mark.parametrize("wanted", [A, moved(A), B], ids=["unchanged", "moved", "new"])
def test_a_peer_that_takes_nobodys_address_costs_no_write_to_the_disk(wanted: Peer) -> None:
    helper = Helper().configured(A)
    with mock.patch.object(type(helper.mesh), "save") as save:
        assert helper.set(wanted) is PeerVerdict.ACCEPTED
    save.assert_not_called()


@pytest.mark.parametrize("suffix", ["", "lab"])
def test_nobody_else_gets_the_address_of_a_name_in_a_replaced_hosts_file(suffix: str) -> None:
    """The new file is probably a copy, in which the name would point to the wrong node."""
    node = replace(A, overlay_addr=derive(NET, b"self", 1))
    helper = Helper(replace(STATIC, hosts_suffix=suffix)).configured(node)
    helper.drop(node)
    helper.hosts.replaced = True
    assert helper.set(replace(B, overlay_addr=node.overlay_addr)) is PeerVerdict.ADDRESS_RESERVED
    with pytest.raises(OSError, match=rf"Errno {errno.EADDRNOTAVAIL}\]"):
        helper.send(Op.SET_ADDR, 1)
    assert helper.set(node) is PeerVerdict.ACCEPTED


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_name_never_points_to_this_node(is_pinned: bool, is_killed: bool) -> None:
    """With --address, it is the administrator who takes the address, so an approved node's name goes too."""
    node = replace(A, overlay_addr=derive(NET, b"self", 1))
    helper = holding(OWNED_STATIC, signed(node)) if is_pinned else holding(STATIC, node)
    if is_pinned:
        helper.restarted(replace(OWNED_STATIC, address=node.overlay_addr))
    helper.send(Op.SET_ADDR, 1)
    assert helper.lines == set()
    if is_killed:
        helper.start(helper.pinned)
    helper.check()
    assert (helper.link.address, helper.lines) == (node.overlay_addr, set())


@pytest.mark.parametrize("is_held", [False, True])
def test_the_operators_line_wins_for_as_long_as_it_is_there(is_held: bool) -> None:
    node = peer("Node-A")
    helper = holding(PINNED, node) if is_held else Helper().configured(node)
    helper.hosts.taken = frozenset(["node-a"])
    helper.check()
    assert (helper.lines, helper.read_names()) == (set(), {node.name: HostsVerdict.TAKEN})
    helper.hosts.taken = frozenset()
    helper.check()
    assert helper.lines == lines_of(node)


def test_a_stop_by_hand_leaves_no_name_to_the_dns() -> None:
    helper = Helper().configured(A)
    helper.stop(is_service=False)
    assert helper.lines == lines_of(A)


def test_a_stop_by_hand_removes_names_with_a_suffix_and_the_next_start_restores_them() -> None:
    """Nothing would block the addresses after a reboot of its host."""
    helper = Helper(replace(PINNED, hosts_suffix="mesh")).configured(A)
    before = helper.lines
    helper.stop(is_service=False)
    assert helper.lines == set()
    assert helper.rebooted().lines == before != set()


def test_a_name_does_not_outlast_the_service_if_its_address_could_not_be_recorded() -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "the disk is full")

    helper = Helper().configured(A)
    helper.mesh.record._write = refuse
    helper.configured(B).stop(is_service=True)
    assert helper.lines == lines_of(A)


@pytest.mark.parametrize("is_service", [False, True])
def test_the_hosts_file_is_told_which_write_is_the_last(is_service: bool) -> None:
    helper = Helper().configured(A)
    with mock.patch.object(helper.hosts, "write") as write:
        helper.stop(is_service=is_service)
    write.assert_called_once_with(mock.ANY, {}, at_exit=True)


def test_the_service_stops_without_an_error_if_the_hosts_file_was_replaced() -> None:
    helper = Helper().configured(A)
    helper.hosts.replaced = True
    helper.stop(is_service=True)
    assert helper.is_down()


@pytest.mark.parametrize(
    "damage", ["x", "10.0.0.9 x approved", "10.0.0.9 x king 11", "x y token 11", "10.0.0.9 \ufffd token 11"]
)
def test_a_damaged_line_in_the_record_costs_no_other_name(damage: str) -> None:
    helper = holding(PINNED, A)
    helper.machine.names_record.add(damage)
    helper.machine.blocked_record.add("10.0.0.9")
    assert helper.rebooted().lines == lines_of(A)
    assert damage not in helper.machine.names_record


# --- the limit -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
def test_approved_names_are_held_first_and_then_the_most_recent(restarts: bool) -> None:
    unsigned = peer("go", 9)
    helper = Helper(replace(OWNED, max_peers=4, unsigned=("go",))).configured(signed(A), unsigned)
    helper.drop(A, unsigned)
    if restarts:
        helper.rebooted()
    instances = [by_token(peer(f"node-{number}", 10 + number)) for number in range(6)]
    for instance in instances:
        helper.wait(1.0)
        helper.configured(instance).drop(instance)
    assert helper.configured(signed(B)).lines == lines_of(A, unsigned, *instances[-2:], B)
    helper.drop(B)
    helper.configured(signed(C), signed(peer("node-d", 4))).drop(C, peer("node-d", 4))
    assert helper.lines == lines_of(A, B, C, peer("node-d", 4))


def invent_nodes(helper: Helper, count: int) -> None:
    for number in range(count):
        assert helper.set(replace(peer(f"made-up-{number}"), public_key=A.public_key)) is PeerVerdict.ACCEPTED


def test_invented_names_do_not_pile_up_while_the_file_cannot_be_written() -> None:
    helper = Helper(replace(PINNED, max_peers=2)).addressed()
    helper.hosts.replaced = True
    invent_nodes(helper, 20)
    helper.check()
    assert len(helper.mesh.names.entries) == len(helper.machine.names_record) == 2 + 1


def test_invented_names_do_not_flood_the_file_when_the_service_stops() -> None:
    """The agent has ten seconds after the signal, which is enough to make the file too large to be read again."""
    helper = Helper(replace(PINNED, max_peers=2)).configured(B)
    helper.wait(10 * DAY_S)
    invent_nodes(helper, 20)
    helper.stop(is_service=True)
    assert len(helper.lines) == 2 + 2
    assert helper.lines >= lines_of(B)


def test_a_name_that_has_lost_its_address_does_not_release_its_successor_when_it_returns() -> None:
    names = Names(STATIC, hosts=None, record=Record(None, NAMES_LINE_BYTES))
    names.claim(A)
    names.claim(replace(B, overlay_addr=A.overlay_addr))
    names.claim(replace(A, overlay_addr=C.overlay_addr))

    name_by_address = {address: entry.name for address, entry in names.entries.items()}
    assert name_by_address == {A.overlay_addr: B.name, C.overlay_addr: A.name}
