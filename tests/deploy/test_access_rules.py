"""Access rules next to a real container engine and a recent nft. test_set.py has them through restarts."""

from __future__ import annotations

from typing import Final

import pytest

from tests.deploy import containers
from tests.deploy.containers import missing
from tests.deploy.machine import Machine
from tests.deploy.releases import NOW, RUN
from tests.lab import Lab, Node, until
from tests.lab.ci import skip_but_in_ci
from tests.lab.mesh import rename, start
from tests.lab.owned_daemons import OWNED, approve, start_approved
from tests.lab.owner import Owner
from tests.lab.requirements import needs_lasting_tables

pytestmark = [pytest.mark.root, needs_lasting_tables]

MAKE_ROOT: Final = "mkdir -p /run/root/usr; cd /run/root; ln -s usr/lib usr/lib64 usr/bin ."
NETWORK: Final = """
ip link add host0 type veth peer name cable
ip address add 45.33.9.11/24 dev host0
ip link set cable up
ip link set host0 up
"""
CONNECT: Final = "import socket, sys; socket.create_connection(('db1', int(sys.argv[1])), 2)"


def connects(node: Node, port: int) -> bool:
    return node.run("/usr/bin/python3", "-c", CONNECT, str(port), check=False).returncode == 0


def test_a_port_that_podman_publishes_is_only_open_to_the_nodes_that_a_rule_names() -> None:
    if missing():
        skip_but_in_ci(f"not installed: {', '.join(missing())}")
    with Lab(3) as lab:
        database, web, admin = lab.nodes
        for node, name in zip(lab.nodes, ("db1", "web1", "admin1"), strict=True):
            rename(node, name)
        database.run("sh", "-ec", MAKE_ROOT)
        options = "--publish=5432:8000", "--publish=22:8000", "--volume=/usr:/usr:ro", "--rootfs", "/run/root"
        containers.PodmanMachine(database).podman("run", "--detach", *options, "/usr/bin/python3", "-m", "http.server")
        start_approved(database, "--allow", "web*:5432,admin*:22")
        for node in (web, admin):
            start(node, *OWNED, "--join", database.address)
        approve(database, web, admin)

        until(lambda: connects(web, 5432) and connects(admin, 22), 30, "the allowed ports are open")
        assert [connects(web, 22), connects(admin, 5432)] == [False, False]


@pytest.mark.parametrize("factory", ["trixie"], indirect=True)
def test_a_lasting_copy_of_the_access_rules_from_a_saved_ruleset_is_deleted(fresh: Machine) -> None:
    """Only a recent nft saves the flag that makes it last."""
    assert RUN.install(fresh, NOW).status == 0
    fresh.run_ok("sh", "-ec", NETWORK)
    fresh.run_ok("wesher", "set", f"owner={Owner().option}", "allow=web*:5432")
    fresh.run_ok("systemctl", "start", "wesher")
    for _ in range(2):  # a ruleset that was saved with the copy in it wouldn't load
        fresh.run_ok("sh", "-ec", "(echo flush ruleset; nft list ruleset) >/run/saved; nft -f /run/saved")
        until(lambda: fresh.run_ok("nft", "list", "tables").count("wesher-wgoverlay") == 1, 5, "the copy is gone")
