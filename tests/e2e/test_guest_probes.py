"""The handshake with which wesher-owner tests a guest-endpoint, against real WireGuard. tests/vm repeats it on the
kernel's."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

import pytest

from tests.e2e.test_served_guests import ANNA, SERVE, ask, tell
from tests.lab import Lab, Node, until
from tests.lab.guests import FILE, LINK
from tests.lab.namespaces import inside
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import (
    PROBE_LIFETIME_S,
    AdmitProbe,
    DismissProbe,
    GetFacts,
    ProbeAdmission,
    Refusal,
    ServeGuests,
)
from wesher.owner.remote.handshake import Probe, shake_hands

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

DEADLINES: Final = "/run/wesher.guests.probes"
SLEEP_UNTIL_TOLD: Final = b'#!/bin/sh\necho "$1" >/run/delay\nuntil [ -e /run/time-is-up ]; do /bin/sleep 0.1; done\n'


def hold_timers(hub: Node) -> None:
    hub.run("mount", "-t", "tmpfs", "tmpfs", "/usr/local/sbin")
    hub.write("/usr/local/sbin/sleep", SLEEP_UNTIL_TOLD, 0o755)


def admit(hub: Node, probe: Probe, unit: str = "wesher") -> ProbeAdmission:
    admission = ask(hub, AdmitProbe(public_key=probe.public_key, preshared_key=probe.preshared_key), unit)
    assert isinstance(admission, ProbeAdmission), admission
    return admission


def is_answered(desk: Node, probe: Probe, key: bytes | None, target: Node, port: int = SERVE.port) -> bool:
    assert key is not None
    with inside(desk.inside):
        return shake_hands(probe, key, ip_address(target.address), port)


def read_allowed_ips(hub: Node) -> dict[str, str]:
    return dict(line.split("\t") for line in hub.run("wg", "show", LINK, "allowed-ips").stdout.splitlines())


def has_peer(hub: Node, probe: Probe) -> bool:
    return encode_key(probe.public_key) in read_allowed_ips(hub)


@pytest.mark.covers("T-98")
def test_only_the_interface_that_has_admitted_a_probe_answers_it(make_lab: Callable[[int], Lab]) -> None:
    hub, thief, desk = make_lab(3).nodes
    tell(hub, SERVE)
    probe = Probe()
    key = admit(hub, probe).public_key
    assert is_answered(desk, probe, key, hub)
    assert not is_answered(desk, probe, key, hub, SERVE.port + 1)
    assert not is_answered(desk, probe, bytes(32), hub)

    # The thief has the hub's key, with which anyone can read the probe's from its first message.
    thief.run("mkdir", "-p", FILE.rpartition("/")[0])
    thief.write(FILE, hub.read(FILE))
    tell(thief, SERVE)
    guessed = replace(probe, preshared_key=bytes(32))
    assert admit(thief, guessed).public_key == key
    assert is_answered(desk, guessed, key, thief)
    assert not is_answered(desk, probe, key, thief)

    tell(hub, DismissProbe(public_key=probe.public_key))
    assert not is_answered(desk, probe, key, hub)


@pytest.mark.covers("T-98")
def test_a_probe_disturbs_neither_the_guests_nor_another_probe(make_lab: Callable[[int], Lab]) -> None:
    (hub,) = make_lab(1).nodes
    tell(hub, SERVE)
    guests = read_allowed_ips(hub)
    file = hub.read(FILE)
    hold_timers(hub)  # in an emulator, these requests outlast a probe

    first, second = Probe(), Probe()
    admit(hub, first)
    admit(hub, second)
    assert ask(hub, GetFacts()).guest_interface.is_up
    tell(hub, SERVE)
    tell(hub, DismissProbe(public_key=second.public_key))

    assert isinstance(ask(hub, AdmitProbe(public_key=ANNA.public_key, preshared_key=first.preshared_key)), Refusal)
    tell(hub, DismissProbe(public_key=ANNA.public_key))
    assert read_allowed_ips(hub) == guests | {encode_key(first.public_key): "(none)"}
    assert hub.read(FILE) == file


def test_a_probe_that_nobody_dismisses_is_removed_by_its_timer_or_the_next_probe(
    make_lab: Callable[[int], Lab],
) -> None:
    (hub,) = make_lab(1).nodes
    tell(hub, SERVE)
    hold_timers(hub)

    stale, fresh = Probe(), Probe()
    admit(hub, stale)
    hub.run("sed", "-i", "s/ .*/ 0/", DEADLINES)
    admit(hub, fresh)
    assert not has_peer(hub, stale)
    assert has_peer(hub, fresh)

    hub.write("/run/time-is-up", b"")
    until(lambda: not has_peer(hub, fresh), 5, "the timer has removed the probe")
    assert int(hub.read("/run/delay")) == PROBE_LIFETIME_S


def test_a_node_admits_no_probe_unless_it_serves_that_meshs_guests(make_lab: Callable[[int], Lab]) -> None:
    (hub,) = make_lab(1).nodes
    assert admit(hub, Probe()).public_key is None
    tell(hub, SERVE)
    assert admit(hub, Probe(), "wesher@lab").public_key is None
    assert len(read_allowed_ips(hub)) == len(SERVE.guests)
    tell(hub, ServeGuests(net=None))
    assert admit(hub, Probe()).public_key is None
