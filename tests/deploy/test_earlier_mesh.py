"""A company's mesh of the earlier release is upgraded one node at a time, and keeps every path that it had.

hub1 serves a guest with an exit, db1 is the gateway of an office, and web1 has a container with a published port.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.deploy.machine import Machine, MachineFactory, Snapshot, differences
from tests.deploy.mesh import status
from tests.deploy.releases import EARLIER, NOW, ROOT, RUN
from tests.deploy.test_owner import open_sites
from tests.deploy.test_team import NAS, NODES, WEBSITE, Team
from tests.deploy.test_upgrade import DROP_IN, IN_4_S, STATE
from tests.lab import bound, until
from tests.lab.datagrams import open_socket
from tests.lab.guests import look_up

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

PUBLISHED_PORT: Final = 8080
RULES: Final = f"""
["hub*"]
accept-routes = ["192.168.7.0/24"]
allow = ["web*:22"]

["web*"]
accept-routes = ["192.168.7.0/24"]
allow = ["bob-*:443+{PUBLISHED_PORT}", "db*:{PUBLISHED_PORT}"]

["db*"]
routes = ["192.168.7.0/24"]
allow = ["web*:5432", "web*:192.168.7.0/24:5432", "web*+bob-*:{NAS}/32:445"]
"""

# What a container engine does, with a bridge whose name doesn't tell. The container's port is called `lan`.
ENGINE: Final = f"""
echo 1 >/proc/sys/net/ipv4/ip_forward
ip address flush dev lan
ip link add apps up type bridge
ip link set lan master apps
ip address add 172.18.0.1/24 dev apps
nft -f - <<END
table ip engine {{
    chain publish {{
        type nat hook prerouting priority dstnat
        fib daddr type local tcp dport {{ {PUBLISHED_PORT}, 8081 }} dnat to 172.18.0.2
    }}
    chain out {{
        type nat hook postrouting priority srcnat
        ip saddr 172.18.0.0/24 oifname != apps masquerade
    }}
}}
END
"""


class Connection(NamedTuple):
    """A connection to the address of `target`. If another host is to answer, that is the `server`."""

    source: str
    target: str
    port: int
    server: str = ""


OPEN: Final = (
    Connection("web1", "db1", 5432),
    Connection("web1", "nas", 445),
    Connection("db1", "web1", PUBLISHED_PORT, "container"),
    Connection("container", "db1", 5432),
    Connection("container", "nas", 445),
    Connection("bob-phone", "web1", 443),
    Connection("bob-phone", "web1", PUBLISHED_PORT, "container"),
    Connection("bob-phone", "nas", 445),
    Connection("bob-phone", "website", 443),
)
CLOSED: Final = (
    Connection("hub1", "web1", 443),
    Connection("hub1", "nas", 445),
    Connection("db1", "web1", 8081, "container"),
    Connection("web1", "nas", 22),
    Connection("bob-phone", "db1", 5432),
)


def connects(team: Team, connection: Connection, timeout_s: float) -> bool:
    with ExitStack() as stack:
        server, client = (
            stack.enter_context(open_socket(team.pids[name], kind=socket.SOCK_STREAM))
            for name in (connection.server or connection.target, connection.source)
        )
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", connection.port))
        server.listen()
        client.settimeout(timeout_s)
        return client.connect_ex((team.addresses[connection.target], connection.port)) == 0


def assert_works(team: Team, upgraded: tuple[str, ...]) -> None:
    """Assert that exactly these nodes have this release, and that the rules still decide who reaches what."""
    versions = {name: status(server)["version"] for name, server in team.site.servers.items()}
    assert versions == {name: f"{NOW if name in upgraded else EARLIER}-1" for name in NODES}

    for connection in OPEN:
        until(partial(connects, team, connection, bound(1)), 30, str(connection))
    assert [connection for connection in CLOSED if connects(team, connection, 1)] == []
    assert look_up(team.devices["bob-phone"], "web1.mesh") == team.addresses["web1"]
    team.site.await_no_complaint(*NODES)


@pytest.fixture
def team(factory: MachineFactory, upgrade_releases: Path) -> Iterator[Team]:
    """Return a mesh that the earlier release has made."""
    with factory.machine(upgrade_releases) as machine:
        assert RUN.install(machine, EARLIER).status == 0
        disk = machine.layer()

    with open_sites(factory, upgrade_releases, lambda _: disk) as make_site:
        site = make_site(NODES, [])
        site.start_mesh(*NODES)
        team = Team(site)
        for name, server in site.servers.items():
            team.pids[name] = server.pid
            team.addresses[name] = status(server)["node"]["overlay_addr"]
        team.add_host("nas", NAS, "db1")
        team.add_host("website", WEBSITE, "hub1")
        team.add_host("container", "172.18.0.2", "web1")
        site.lan.nodes[-1].inside.ip("link set eth0 down", "route replace default via 172.18.0.1")
        site.servers["web1"].run_ok("sh", "-ec", ENGINE)

        team.run(f"wesher-owner init --yes {' '.join(NODES)}")
        team.check_out(team.read() + RULES)
        team.run("wesher-owner apply --yes")
        team.add("bob-phone", "--names --exit --endpoint 192.168.77.11")
        yield team


def test_a_canary_goes_first_and_no_path_changes_at_any_step(team: Team) -> None:
    assert_works(team, upgraded=())
    team.run(f"sh {RUN.locate()}")
    team.assert_settled()

    with team.site.losing_no_packet(*NODES):
        for count, name in enumerate(("web1", "hub1"), start=1):
            team.run(f"wesher-owner upgrade {name} {RUN.locate()}")
            assert_works(team, upgraded=("web1", "hub1")[:count])
        team.run(f"wesher-owner upgrade {RUN.locate()}")
    assert_works(team, upgraded=NODES)

    team.run("wesher-owner apply --yes")
    assert_works(team, upgraded=NODES)
    team.run("wesher-owner plan; wesher-owner status")


def describe_host(machine: Machine) -> tuple[Snapshot, list[str]]:
    """Return the files apart from the node's state, and the routing rules, firewall tables and units in force."""
    tables = "nft list tables | sed -E 's/[0-9]{2,}//'"  # an owned table has its socket's number in its name
    units = "systemctl list-units --plain --no-legend --state=active,failed 'wesher*' | awk '{ print $1, $3 }'"
    lines = machine.run_ok("sh", "-ec", f"ip rule; {tables}; {units}").splitlines()
    installers_record = f"{ROOT}/installed"  # which keeps the names of the files that a rollback has deleted
    return machine.snapshot(*STATE, "/var/lib/wesher.connections", "/etc/hosts", installers_record), sorted(lines)


def test_a_failed_upgrade_goes_back_to_the_earlier_release_with_every_path(team: Team) -> None:
    """This release runs for some seconds on a node, a hub and a gateway, and then its agent crashes."""
    team.run(f"sh {RUN.locate()}")
    crash = f"! readlink {ROOT}/current | grep -qF {NOW} || {IN_4_S} kill -KILL $MAINPID"
    for name, server in team.site.servers.items():
        server.write(DROP_IN, f"[Service]\nExecStartPost=+sh -c '{crash}'\n")
        files, in_force = describe_host(server)

        done = team.attempt(f"wesher-owner upgrade {name} {RUN.locate()}")
        assert (done.status, "does not keep running" in done.out) == (1, True)
        assert f"{EARLIER}-1 was restored\n" in done.out

        files_now, in_force_now = describe_host(server)
        assert (differences(files, files_now), in_force_now) == ({}, in_force)

    assert_works(team, upgraded=())
    team.run("wesher-owner connections --since 10m --to web1 --from bob-phone | grep admitted")


def list_helpers_processes(server: Machine) -> dict[str, str]:
    """Return the pids in the helper's service, by the Python module that each runs."""
    listing = server.run_ok("ps", "-ww", "-u", "wesher-priv", "-o", "pid=,args=")
    return {module: pid for pid, module in re.findall(r"(?m)^ *(\d+) .* -m (privhelper|wesher.warden)", listing)}


def test_a_rollback_an_upgrade_and_a_kill_of_either_process_lose_no_packet(team: Team) -> None:
    """web1 has access rules and an accepted subnet. The rollback leaves no rule of this release behind."""
    web1 = team.site.servers["web1"]
    team.run(f"sh {RUN.locate()}")
    unique_names = "s/(wesher-guard.*[.])[0-9]+/\\1/; s/_[0-9a-f]{8}\\b//g"  # the guard's and the recorder's
    list_rules = f"ip rule; nft --stateless --terse list ruleset | sed -E '{unique_names}' | sort"
    rules = web1.run_ok("sh", "-ec", list_rules)

    with team.site.losing_no_packet(*NODES):
        crash = f"! readlink {ROOT}/current | grep -qF {NOW} || {IN_4_S} kill -KILL $MAINPID"
        web1.write(DROP_IN, f"[Service]\nExecStartPost=+sh -c '{crash}'\n")
        assert f"{EARLIER}-1 was restored\n" in team.attempt(f"wesher-owner upgrade web1 {RUN.locate()}").out
        assert web1.run_ok("sh", "-ec", list_rules) == rules
        assert "wesher.warden" not in list_helpers_processes(web1)

        web1.run_ok("sh", "-ec", f"rm {DROP_IN}; systemctl daemon-reload")
        team.run(f"wesher-owner upgrade web1 {RUN.locate()}")

        for victim in ("privhelper", "wesher.warden"):
            before = list_helpers_processes(web1)
            assert before.keys() == {"privhelper", "wesher.warden"}
            web1.run_ok("kill", "-KILL", before[victim])

            def are_both_new(before: dict[str, str] = before) -> bool:
                return len(list_helpers_processes(web1).items() - before.items()) == 2

            until(are_both_new, 20, "both processes have been replaced")
            team.site.await_no_complaint("web1")  # its agent restarts too
            assert_works(team, upgraded=("web1",))
