"""The events in which a machine visits a network that blocks UDP (docs/guides/blocked-udp.md)."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.lab import pages, until
from tests.matrix.checks import HEAL_S, Checks
from tests.matrix.computer import Computer
from tests.matrix.sites import CloudRegion, Home
from tests.matrix.world import World

LOOPBACK: Final = "127.0.0.1"
"""WireGuard's endpoint for a tunnel over TCP."""


def visit_network_without_udp(world: World, computer: Computer, checks: Checks) -> float:
    with _allow_only_tcp(world, computer, 7946):
        _check_tunnel_over_tcp(world, computer, checks, "without UDP")
    return _await_udp(world, computer)


def visit_network_with_only_443(world: World, computer: Computer, checks: Checks) -> float:
    """The machine learns the port from a token at home, and stays in through reboots at both ends. It then loses the
    setting, and gets back in with `wesher set` while it is cut off."""
    relay = world.first
    cloud = world.sites[world.first.name]
    assert isinstance(cloud, CloudRegion)

    def localize(commands: str) -> str:
        return commands.replace("db1.example.com", str(world.get_contact(relay.name)))

    relay.run(pages.BLOCKED_UDP.find("sudo systemctl enable"))
    cloud.open_tcp_port(443)
    token = relay.run(localize(pages.BLOCKED_UDP.find("sudo wesher invite")))
    computer.run(pages.BLOCKED_UDP.find("sudo wesher join"), piped=token)
    for change in ("reload", "restart"):
        relay.run(f"systemctl {change} nftables")
        computer.run(localize(pages.BLOCKED_UDP.find("sudo wesher why")))
    with _allow_only_tcp(world, computer, 443):
        _check_tunnel_over_tcp(world, computer, checks, "with only port 443")
        for end in (relay, computer):
            end.shut_down()
            end.boot()
            _check_tunnel_over_tcp(world, computer, checks, f"after a reboot of {end.name}")
    _await_udp(world, computer)

    computer.run("wesher set join=")
    with _allow_only_tcp(world, computer, 443):
        computer.run(localize(pages.BLOCKED_UDP.find("sudo wesher set join+=")))
        _check_tunnel_over_tcp(world, computer, checks, "after the port was set by hand")
    relay.run(pages.BLOCKED_UDP.find("sudo systemctl disable"))
    relay.run("! nft list ruleset | grep 'dport 443'")
    return _await_udp(world, computer)


@contextmanager
def _allow_only_tcp(world: World, computer: Computer, port: int) -> Iterator[None]:
    """Move the machine to new addresses behind a router that allows only `port`. After the block, the router allows
    everything, and the machine gets no sign of that."""
    site = world.sites[computer.name]
    assert isinstance(site, Home)
    site.router.allow_only_tcp(port)
    try:
        site.move(computer)
        yield
    finally:
        site.router.allow_all()


def _check_tunnel_over_tcp(world: World, computer: Computer, checks: Checks, when: str) -> None:
    until(lambda: _read_endpoint(computer, world.first) == LOOPBACK, HEAL_S, f"the tunnel is over TCP {when}", 1)
    checks.check_traffic(when)
    assert _read_endpoint(computer, world.first) == _read_endpoint(world.first, computer) == LOOPBACK
    assert "over TCP" in computer.run("wesher status")


def _await_udp(world: World, computer: Computer) -> float:
    """Wait until both ends of the tunnel to the relay have left TCP, and return when the wait began."""
    since = time.monotonic()
    relay = world.first
    until(lambda: _read_endpoint(computer, relay) == world.get_contact(relay.name), HEAL_S, "the tunnel is direct", 1)
    until(lambda: _read_endpoint(relay, computer) != LOOPBACK, HEAL_S, "the relay answers over UDP", 1)
    print(f"the tunnel is back on UDP after {time.monotonic() - since:.1f} s")
    return since


def _read_endpoint(computer: Computer, peer: Computer) -> str:
    """Return the address to which WireGuard on `computer` sends its packets for `peer`."""
    key = json.loads(peer.machine.run_ok("wesher", "status", "--json"))["node"]["public_key"]
    endpoints = dict(map(str.split, computer.machine.run_ok("wg", "show", "wgoverlay", "endpoints").splitlines()))
    return endpoints.get(key, "").rpartition(":")[0]
