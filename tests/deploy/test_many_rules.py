"""The rules of a company with 1,000 devices pass through ssh, the settings file and systemd, and are in force."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Final

import pytest
from nacl.public import PrivateKey

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import HELPER, status
from tests.deploy.releases import Layers, Way
from tests.deploy.test_owner import open_sites
from tests.deploy.test_team import Team
from tests.lab import bound, until
from tests.lab.datagrams import open_socket
from wesher.common.admission.encoding import encode_key

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

GUEST_NET: Final = ip_network("172.27.80.0/21")
PORTS: Final = range(8000, 8400, 2)
PHONE: Final = "bob-phone"


def describe_company(taken_address: str) -> str:
    """Return the sections of 999 more guests, and of 200 rules that each admit them all.

    Each rule has one more name of its own, or wesher would merge them into a single rule.
    """
    names = [f"maria-gonzalez{number:04}-iphone" for number in range(999)]
    addresses = [address for address in list(GUEST_NET.hosts())[1:] if str(address) != taken_address]
    sections = [
        f'["@staff"]\nmembers = {[*names, PHONE]}',
        f'["web*"]\nallow = {[f"@staff+ci{port}:{port}" for port in PORTS]}',
    ]
    for name, address in zip(names, addresses, strict=False):
        key = encode_key(bytes(PrivateKey.generate().public_key))
        sections.append(f'[{name}]\nguest-of = "hub1"\naddress = "{address}"\npublic-key = "{key}"')
    return "\n".join(sections)


def connects(team: Team, source: str, port: int, timeout_s: float) -> bool:
    with (
        open_socket(team.pids["web1"], kind=socket.SOCK_STREAM) as server,
        open_socket(team.pids[source], kind=socket.SOCK_STREAM) as client,
    ):
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", port))
        server.listen()
        client.settimeout(timeout_s)
        return client.connect_ex((team.addresses["web1"], port)) == 0


def test_200_rules_for_1000_devices_are_applied_and_outlast_a_crash(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    with open_sites(factory, releases, layers) as make_site:
        site = make_site(["hub1", "web1"], [])
        site.start_mesh("hub1", "web1")
        team = Team(site, {name: server.pid for name, server in site.servers.items()})
        team.addresses["web1"] = status(site.servers["web1"])["node"]["overlay_addr"]
        team.run("wesher-owner init --yes hub1 web1")
        team.check_out(f'{team.read()}\n["*"]\nallow = ["{PHONE}:22"]\n')
        team.run("wesher-owner apply --yes")
        team.add(PHONE, f"--net {GUEST_NET} --endpoint 192.168.77.11")

        team.check_out(f"{team.read()}\n{describe_company(team.addresses[PHONE])}\n")
        team.run("wesher-owner apply --yes")

        for event in ("true", f"systemctl kill --signal=KILL {HELPER}"):
            site.servers["web1"].run_ok("sh", "-ec", event)
            site.await_no_complaint("hub1", "web1")
            for port in (PORTS[0], PORTS[-1]):
                until(partial(connects, team, PHONE, port, bound(1)), 30, f"the phone reaches port {port}")
            assert not connects(team, PHONE, PORTS[0] + 1, 1)
            assert not connects(team, "hub1", PORTS[0], 1)
            team.run("wesher-owner plan")
