"""`wesher-owner` changes rules, groups and guests without a restart.

hub1 serves the guests. tests/vm/test_kernel_reload.py counts the packets on the kernel's WireGuard.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import AGENT, HELPER, main_pid, status
from tests.deploy.releases import Layers, Way
from tests.deploy.test_owner import Site, open_sites
from tests.deploy.test_team import Team
from tests.lab.datagrams import stream_datagrams

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

RULES: Final = """
["@backend"]
members = ["hub1", "bob-*"]

["*"]
allow = ["@backend:5432+5433", "stranger:22+23"]
"""

OPEN_PORT: Final = "@backend:5432+5433", "@backend:5432+5433+80"
ADD_MEMBER: Final = '"bob-*"]', '"bob-*", "carl-*"]'
REPLACE_STRANGER: Final = '"stranger:', '"visitor:'


def make_team(site: Site) -> Team:
    """Give the servers an owner, the rules and a guest."""
    site.start_mesh(*site.servers)
    team = Team(site)
    for name, server in site.servers.items():
        team.pids[name] = server.pid
        team.addresses[name] = status(server)["node"]["overlay_addr"]

    team.run(f"wesher-owner init --yes {' '.join(site.servers)}")
    team.check_out(team.read() + RULES)
    team.run("wesher-owner apply --yes")
    team.add("bob-phone", "--endpoint 192.168.77.11")
    return team


def toggle(team: Team, edit: tuple[str, str]) -> str:
    """Make an edit to the mesh file, or take it back if it is there. Return what `apply` says."""
    text = team.read()
    before, after = edit
    team.site.laptop.write("/root/mesh.toml", text.replace(after, before) if after in text else text.replace(*edit))
    if edit is ADD_MEMBER:
        team.run("wesher-owner trust --yes")
    return team.run("wesher-owner apply --yes")


def list_processes(team: Team) -> dict[str, Sequence[int]]:
    return {name: [main_pid(server, unit) for unit in (HELPER, AGENT)] for name, server in team.site.servers.items()}


def test_a_hundred_changes_lose_no_permitted_packet_and_let_no_other_through(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    with open_sites(factory, releases, layers) as make_site, ExitStack() as streams:
        team = make_team(make_site(["hub1", "web1"], []))
        processes = list_processes(team)
        web = team.pids["web1"], team.addresses["web1"]
        from_node = streams.enter_context(stream_datagrams(team.pids["hub1"], *web, (5432, 22, 80)))
        from_guest = streams.enter_context(stream_datagrams(team.pids["bob-phone"], *web, (5433, 23)))

        for number in range(10):
            team.run(f"wesher-owner guest add bob-{number} --yes --output /run/bob-{number}.conf")
            for is_added in (True, False):
                for edit in (OPEN_PORT, ADD_MEMBER, REPLACE_STRANGER):
                    assert "Changed at once" in toggle(team, edit)
                assert from_node.is_arriving(80) is is_added
            for _ in range(2):
                assert "Changed at once" in toggle(team, ADD_MEMBER)
            team.run(f"wesher-owner remove bob-{number} --yes")

        streams.close()
        assert (from_node.arrived[5432], from_node.arrived[22]) == (from_node.sent, 0)
        assert from_guest.arrived == {5433: from_guest.sent}
        assert list_processes(team) == processes
        team.site.await_no_complaint("hub1", "web1")
