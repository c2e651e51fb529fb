"""NAT traversal with real WireGuard and Linux routers. The wire shows whether a path is direct.

tests/sim/test_hole_punching.py holds the promised times to the second. Here they are printed, and may take longer on a
busy machine.
"""

from __future__ import annotations

import hashlib
import random
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address, ip_network

import pytest

from tests.lab import Kind, Lab, until
from tests.lab.homes import DIRECT, FALLBACK_S, SWITCH_S, Homes, assert_pauses_below, build_homes, keep_pinging
from tests.lab.mesh import count_relayed, latest_handshake, public_key, start, states
from tests.lab.owned_daemons import Begin, start_approved
from tests.lab.pinging import Exchange, find_longest_pause
from tests.lab.split_layout import start_agent, start_split
from wesher.agent.mesh.traversal.attempts import RETRY_DELAY_S

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

nightly = pytest.mark.nightly

ROUTERS = {
    "home-home": (Kind.KEEP, Kind.KEEP),
    "cone-double": (Kind.MOVED, Kind.DOUBLE),
    "open-home": (Kind.OPEN, Kind.KEEP),
}


@pytest.fixture
def homes(lab: Lab) -> Iterator[Homes]:
    with build_homes(lab) as made:
        yield made


@pytest.mark.parametrize(
    ("routers", "begin"),
    [
        pytest.param("home-home", start, marks=pytest.mark.smoke),
        pytest.param("cone-double", start, marks=nightly),
        pytest.param("open-home", start, marks=nightly),
        pytest.param("cone-double", start_approved, marks=nightly),
    ],
)
def test_a_ping_per_second_makes_a_tunnel_direct(lab: Lab, routers: str, begin: Begin) -> None:
    with build_homes(lab, *ROUTERS[routers]) as homes:
        homes.start(begin)
        pinging = homes.ping(every=1)
        homes.await_direct(lambda: pinging.exchanges)
        homes.assert_relay_is_unused(pinging)
        assert homes.list_paths() == DIRECT
        assert homes.read_endpoint() == homes.routers[1].address


@nightly
@pytest.mark.parametrize("routers", ROUTERS)
def test_typing_into_a_tcp_session_makes_a_tunnel_direct(lab: Lab, routers: str) -> None:
    keystroke, exchanges = bytes(36), list[Exchange]()  # the size that ssh gives it

    def press_key() -> list[Exchange]:
        time.sleep(0.3)
        sent_at = time.time()
        for sender, receiver in ((client, server), (server, client)):
            sender.sendall(keystroke)
            assert receiver.recv(len(keystroke), socket.MSG_WAITALL) == keystroke
        exchanges.append(Exchange(sent_at, time.time()))
        return exchanges

    with build_homes(lab, *ROUTERS[routers]) as homes:
        homes.start()
        with homes.connect() as (client, server):
            homes.await_direct(press_key)


@nightly
@pytest.mark.parametrize("routers", ROUTERS)
def test_the_switch_loses_less_than_half_a_second(lab: Lab, routers: str) -> None:
    with build_homes(lab, *ROUTERS[routers]) as homes:
        homes.start()
        pinging = homes.ping()
        homes.await_direct(lambda: pinging.exchanges)
        homes.assert_relay_is_unused(pinging)
        assert_pauses_below(SWITCH_S, pinging)


@nightly
def test_a_bulk_transfer_carries_on_through_the_switch(homes: Homes) -> None:
    """The relay's queue is full, so its late packets could pull WireGuard back."""
    sent, received, arrivals = hashlib.sha256(), hashlib.sha256(), list[Exchange]()

    def send() -> None:
        while not waiting.done():
            sent.update(chunk := random.randbytes(1 << 16))
            client.sendall(chunk)
        client.shutdown(socket.SHUT_WR)

    homes.start()
    with homes.connect() as (client, server), ThreadPoolExecutor() as threads:
        pinging = homes.ping(0.1)
        # The transfer fills the wire in any case, so the relay's counter has to confirm the verdict.
        waiting = threads.submit(
            lambda: (homes.await_direct(lambda: pinging.exchanges), homes.assert_relay_is_unused(pinging))
        )
        sending = threads.submit(send)
        while chunk := server.recv(1 << 16):
            received.update(chunk)
            arrivals.append(Exchange(0, time.time()))
    waiting.result()
    sending.result()
    print(f"longest stall of the transfer: {find_longest_pause(arrivals, 0):.2f} s")
    assert received.digest() == sent.digest()
    assert homes.count_attempts() == [1, 1]


@nightly
def test_a_quiet_session_stays_direct_and_falls_back_with_keys_that_the_relay_has_not_seen(homes: Homes) -> None:
    """The routers forget a flow after 30 s, as many do."""
    for router in homes.routers:
        router.forget_flows_after(30)
    homes.start()
    homes.punch()
    relayed = count_relayed(homes.relay)
    handshake = latest_handshake(homes.laptop, key := public_key(homes.desk))
    until(lambda: latest_handshake(homes.laptop, key) > handshake, 180, "WireGuard has new keys", 2)
    pinging = homes.ping()
    assert (count_relayed(homes.relay), homes.list_paths()) == (relayed, DIRECT)

    homes.cut()
    keep_pinging(pinging, 0.5)
    assert_pauses_below(FALLBACK_S, pinging)


@nightly
def test_symmetric_nats_are_bypassed_over_ipv6(lab: Lab) -> None:
    with build_homes(lab, Kind.RANDOM, Kind.RANDOM, has_ipv6=True) as homes:
        homes.start()
        homes.punch()
        temporary = homes.read_endpoint()
        assert temporary != homes.desk.address6
        assert ip_address(temporary) in ip_network(f"{homes.desk.address6}/64", strict=False)
        homes.laptop.run("ping", "-c1", "-M", "do", "-s", "1392", homes.desk.name)


@nightly
@pytest.mark.timeout(900)
def test_a_symmetric_nat_stays_relayed_after_three_brief_attempts(lab: Lab) -> None:
    with build_homes(lab, Kind.KEEP, Kind.RANDOM) as homes:
        homes.start()
        pinging = homes.ping(0.1)
        until(lambda: min(homes.count_attempts()) == 3, 2 * RETRY_DELAY_S + 20, "three attempts", 2)
        keep_pinging(pinging, 2)
        assert not homes.is_direct(pinging.exchanges)
        assert homes.list_paths() == [("relayed", "failed")] * 2
        assert_pauses_below(1, pinging)


@nightly
def test_no_direct_keeps_every_packet_on_the_relay(homes: Homes) -> None:
    homes.start(start, "--no-direct")
    pinging = homes.ping()
    until(lambda: homes.list_paths() == [("relayed", "disabled"), ("relayed", "declined")], 10, "the desk has asked")
    keep_pinging(pinging, 2)
    assert homes.count_attempts() == [0, 0]
    assert not any(homes.backbone.list_crossings(*way) for way in (homes.routers, homes.routers[::-1]))


DEATHS: dict[str, Callable[[Homes], None]] = {
    "cut": Homes.cut,
    "requests-cut": lambda homes: homes.backbone.cut(*homes.routers),
    "answers-cut": lambda homes: homes.backbone.cut(*reversed(homes.routers)),
    "new-address": lambda homes: homes.routers[0].move(),
    "peers-new-address": lambda homes: homes.routers[1].move(),
}


@pytest.mark.parametrize(
    ("death", "loss", "begin"),
    [
        ("cut", 0, start),
        *(pytest.param(death, 0, start, marks=nightly) for death in DEATHS if death != "cut"),
        pytest.param("cut", 0.02, start, marks=nightly),
        pytest.param("cut", 0, start_approved, marks=nightly),
    ],
)
def test_a_dead_direct_path_falls_back_to_the_relay(homes: Homes, death: str, loss: float, begin: Begin) -> None:
    homes.start(begin)
    homes.punch()
    homes.backbone.loss = loss
    pinging, relayed = homes.ping(), count_relayed(homes.relay)

    DEATHS[death](homes)

    keep_pinging(pinging, 0.5)
    assert_pauses_below(FALLBACK_S, pinging)
    assert count_relayed(homes.relay) > relayed
    if death.endswith("new-address"):
        until(lambda: min(homes.count_attempts()) == 2, 15, "an attempt at the new address", 0.5)
        homes.await_direct(lambda: pinging.exchanges)


@nightly
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_direct_path_outlives_a_killed_agent_and_still_falls_back(homes: Homes, is_restarted: bool) -> None:
    """The helper and WireGuard keep running, as they do under systemd."""
    homes.start(start_split)
    homes.punch()
    pinging, relayed = homes.ping(), count_relayed(homes.relay)
    (agent,) = (daemon for daemon in homes.desk.daemons if "--helper-socket" in daemon.argv)

    agent.signal(signal.SIGKILL)
    agent.wait(5)
    if is_restarted:
        start_agent(homes.desk, "--join", homes.relay.address)
        until(lambda: homes.list_paths() == DIRECT, 10, "the new agent has adopted the path")
    keep_pinging(pinging, 2)
    assert (pinging.losses(), count_relayed(homes.relay)) == (set(), relayed)

    pinging = homes.ping()
    homes.cut()
    keep_pinging(pinging, 0.5)
    assert_pauses_below(FALLBACK_S, pinging)


@nightly
def test_the_death_of_the_relay_costs_a_direct_pair_nothing(homes: Homes) -> None:
    homes.start()
    homes.punch()
    pinging = homes.ping()
    homes.relay.link_down()
    for node in (homes.laptop, homes.desk):
        until(lambda n=node: states(n)[homes.relay.name] == "failed", 30, f"{node.name} has given the relay up")
    keep_pinging(pinging, 10)
    assert pinging.losses() == set()
