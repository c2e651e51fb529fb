"""The report of a live mesh, in a real browser."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.test_owner_commands import start_unsigned
from tests.lab import Lab, until
from tests.lab.browser import open_browser
from tests.lab.firewall_rules import UNREADABLE, dropping
from tests.lab.mesh import await_mesh, status
from tests.lab.owners_computer import approve_by_keys, prepare_owner

pytestmark = pytest.mark.root


def test_a_broken_tunnel_and_a_dead_node_are_one_finding_each(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    """Gossip still works between the tunnel's ends, so each lists the other as alive."""
    first, second, third = nodes = make_lab(3).nodes
    daemons = start_unsigned(*nodes, options=["--no-relay", "--allow", f"{first.name}:22"])
    approve_by_keys(first, *nodes)
    await_mesh(nodes)
    command = [*prepare_owner(tmp_path, *nodes), "report"]
    page = tmp_path / "mesh.html"

    endpoint = next(peer["endpoint"] for peer in status(second)["peers"] if peer["name"] == third.name)
    family = "ip6" if ":" in endpoint else "ip"
    dropping(second, f"{UNREADABLE} {family} saddr {endpoint} udp dport 51820")

    def have_others_noticed() -> bool:
        return all(status(node)["mesh"]["failed"] for node in (first, second))

    with page.open("wb") as file:
        page.chmod(0o644)
        subprocess.run(command, stdout=file, check=True)
    assert page.stat().st_mode & 0o777 == 0o600
    with open_browser() as browser:
        browser.open(page)
        assert (browser.read(".finding a"), browser.read("aside")) == ([second.name, third.name], [])
        assert browser.read("#paths .legend > span") == ["2 direct", "1 broken"]
        assert browser.read("#access td") == ["22"]
        browser.click(".finding a")
        assert browser.read("aside h2, aside .BROKEN + dd") == [second.name, third.name]
        browser.click("aside:target .BROKEN + dd a")
        assert browser.read("aside h2") == [third.name]
        browser.click("aside:target nav a")
        assert browser.read("aside") == []

        daemons[2].kill()
        until(have_others_noticed, 60, "the others have noticed")
        planted = b"<script>document.body.remove()</script><style>.finding { display: none }</style>"
        page.write_bytes(subprocess.check_output(command) + planted)
        browser.open(page)
        assert browser.read(".finding a") == [third.name]
        assert browser.read("#access tr:has(.unknown) th") == [third.name]
