"""Rules with protocols, nested groups and a loan until a date, through an upgrade, reboots and a revocation.

web1 and db1 start with the earlier release. web1 keeps it.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import EARLIER, RUN
from tests.deploy.test_team import PORTS, Team, open_mixed_team
from tests.lab import bound, until
from tests.lab.datagrams import open_socket
from tests.lab.guests import LINK

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

NODES: Final = ("hub1", "web1", "db1")
FIRST_RULES_OF_DB: Final = '["@people:445"]'
LATER_RULES_OF_DB: Final = '["@contractors:5432/tcp+445/udp", "@admins:*/tcp"]'
RULES: Final = f"""
["@admins"]
members = ["anna-*"]

["@contractors"]
members = ["carl-*"]

["@staff"]
members = ["@admins"]

["@people"]
members = ["@staff", "@contractors"]

["hub*"]
allow = ["@people:443/tcp", "@staff:5432/udp"]

["web*"]
allow = ["@people:443", "@staff:*"]

["db*"]
allow = {FIRST_RULES_OF_DB}
"""

Right = tuple[str, int, str]


def both(node: str, *ports: int) -> set[Right]:
    return set(product([node], ports, ("tcp", "udp")))


ANNA_ELSEWHERE: Final = {("hub1", 443, "tcp"), ("hub1", 5432, "udp")} | both("web1", *PORTS)
CARL_ELSEWHERE: Final = {("hub1", 443, "tcp")} | both("web1", 443)
OPEN_TO_ANNA: Final = ANNA_ELSEWHERE | {("db1", port, "tcp") for port in PORTS}
OPEN_TO_CARL: Final = CARL_ELSEWHERE | {("db1", 5432, "tcp"), ("db1", 445, "udp")}


def scan(team: Team, source: str) -> set[Right]:
    """Return where a connection or a datagram from this guest arrives."""
    with ExitStack() as stack:
        clients = {}
        for node, port in product(NODES, PORTS):
            listener = stack.enter_context(open_socket(team.pids[node], kind=socket.SOCK_STREAM))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(("", port))
            listener.listen()
            client = clients[node, port] = stack.enter_context(open_socket(team.pids[source], kind=socket.SOCK_STREAM))
            client.setblocking(False)
            client.connect_ex((team.addresses[node], port))

        rights = {(node, port, "udp") for node, port in team.scan(source, NODES)}  # which gives the handshakes time too
        for (node, port), client in clients.items():
            if client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\1":  # TCP_ESTABLISHED
                rights.add((node, port, "tcp"))
        return rights


def await_rights(team: Team, *, anna: set[Right], carl: set[Right]) -> None:
    """Anna comes first. Her packets take the same path as Carl's, so his don't fail for lack of a tunnel."""
    for name, rights in (("anna-mac", anna), ("carl-pc", carl)):
        until(lambda: scan(team, name) == rights, 60, f"{name} reaches exactly {rights}")  # noqa: B023


def reboot(team: Team, *names: str) -> None:
    for name in names:
        team.reboot(name)
    team.site.await_mesh(*NODES)
    for device in team.devices.values():  # as its app does when the hub has been silent for a while
        device.run("wg-quick", "down", "office")
        device.run("wg-quick", "up", "office")


@pytest.fixture
def team(factory: MachineFactory, upgrade_releases: Path) -> Iterator[Team]:
    with open_mixed_team(factory, upgrade_releases, RULES, current=["hub1"], earlier=["web1", "db1"]) as opened:
        yield opened


def test_the_life_of_a_loan_under_rules_with_protocols(team: Team) -> None:
    day = datetime.now(UTC).date() + timedelta(days=10)
    team.add("anna-mac", "--endpoint 192.168.77.11")
    team.add("carl-pc", f"--expires {day}")
    assert team.read_section("carl-pc")["expires"] == datetime(day.year, day.month, day.day, 23, 59, 59, tzinfo=UTC)
    await_rights(team, anna=ANNA_ELSEWHERE | both("db1", 445), carl=CARL_ELSEWHERE | both("db1", 445))

    name_protocols(team)
    reboot(team, "db1", "web1")
    await_rights(team, anna=OPEN_TO_ANNA, carl=OPEN_TO_CARL)
    expire_and_extend(team)
    leave_a_group_and_revoke(team)
    assert status(team.site.servers["web1"])["version"] == f"{EARLIER}-1"


def name_protocols(team: Team) -> None:
    team.check_out(team.read().replace(FIRST_RULES_OF_DB, LATER_RULES_OF_DB))
    team.run(f"wesher-owner upgrade db1 {RUN.locate()}; wesher-owner apply --yes")
    await_rights(team, anna=OPEN_TO_ANNA, carl=OPEN_TO_CARL)


def expire_and_extend(team: Team) -> None:
    end = datetime.now(UTC) + timedelta(seconds=bound(3))
    team.check_out(re.sub(r"expires = .*", f"expires = {end:%Y-%m-%dT%H:%M:%SZ}", team.read()))
    team.run("wesher-owner apply --yes")
    await_rights(team, anna=OPEN_TO_ANNA, carl=set())
    reboot(team, "hub1")
    await_rights(team, anna=OPEN_TO_ANNA, carl=set())

    screen = team.run("TZ=CET-1 wesher-owner guest extend carl-pc --expires 'tomorrow 17:00' --yes")
    assert f"until {team.read_section('carl-pc')['expires']:%A, %Y-%m-%d} 17:00:00 CET" in screen
    assert team.read_section("carl-pc")["expires"].astimezone(UTC).hour == 16
    await_rights(team, anna=OPEN_TO_ANNA, carl=OPEN_TO_CARL)
    reboot(team, "hub1")
    await_rights(team, anna=OPEN_TO_ANNA, carl=OPEN_TO_CARL)


def leave_a_group_and_revoke(team: Team) -> None:
    team.check_out(team.read().replace('members = ["@admins"]', "members = []"))
    team.run("wesher-owner apply --yes")
    only_as_admin = {right for right in OPEN_TO_ANNA if right[0] == "db1"}
    assert team.attempt("wesher-owner guest extend carl-pc --expires 1h --yes").status == 1, "that is sooner"
    await_rights(team, anna=only_as_admin, carl=OPEN_TO_CARL)

    old_checkout = team.read()
    key = team.read_section("carl-pc")["public-key"]
    team.run("wesher-owner revoke carl-pc --yes")
    assert scan(team, "carl-pc") == set()
    team.assert_settled()

    reboot(team, "hub1")
    team.check_out(old_checkout)
    done = team.attempt("wesher-owner guest extend carl-pc --expires 2w --yes")
    assert (done.status, "revoked for good" in done.out) == (1, True)
    await_rights(team, anna=only_as_admin, carl=set())
    assert key not in team.site.servers["hub1"].run_ok("wg", "show", LINK, "peers")
