"""A node's name stays in the hosts file while it is away, so that programs never follow the DNS to it unencrypted."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.e2e.remedies import RemedyFollower
from tests.lab import Daemon, Lab, Node, make_public, until
from tests.lab.faults import expect
from tests.lab.internet import attach
from tests.lab.mesh import await_mesh, managed_names, peer_keys, start, states, status
from tests.lab.resolver import RESOLVER_ADDRESS, Resolver
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

DOMAIN = "cloud.example"


@dataclass
class Cloud:
    """Two instances in a mesh, in a cloud whose DNS knows them by their host names. `web` joins `db` by its name."""

    db: Node
    web: Node
    dns: Resolver
    db_daemon: Daemon
    web_daemon: Daemon
    db_overlay: str

    def stop_db(self) -> None:
        self.db_daemon.signal(signal.SIGTERM)
        assert self.db_daemon.wait(20) == 0
        until(lambda: not peer_keys(self.web), 20, "the tunnel is gone")


@pytest.fixture
def cloud() -> Iterator[Cloud]:
    with Lab(2) as lab:
        db, web = lab.nodes
        dns = Resolver(lab)
        for node in (db, web):
            make_public(node)
        web.write("/etc/resolv.conf", f"search {DOMAIN}\nnameserver {RESOLVER_ADDRESS}\n".encode(), 0o644)
        dns.records[f"{db.name}.{DOMAIN}"] = db.address
        with dns.serving():
            daemons = start(db), start(web, "--join", db.name)
            await_mesh([db, web])
            yield Cloud(db, web, dns, *daemons, managed_names(web)[db.name])


@pytest.mark.covers("C-110")
def test_a_stopped_nodes_name_leads_nowhere_until_root_releases_it(cloud: Cloud) -> None:
    db, web = cloud.db, cloud.web
    assert web.wesher("release-name", db.name, check=False).returncode == 1
    cloud.stop_db()
    assert (web.resolve(db.name), web.ping(db.name)) == (cloud.db_overlay, False)
    assert web.wesher("release-name").stdout.split() == [db.name, cloud.db_overlay]
    fix = web.wesher("why", db.name, check=False).stdout.split("wesher ")[-1].split()

    os.kill(cloud.web_daemon.agent_pid, signal.SIGSTOP)
    web.wesher(*fix)
    assert (web.resolve(db.name), web.ping(db.name)) == (db.address, True)
    os.kill(cloud.web_daemon.agent_pid, signal.SIGCONT)

    web.run("ip", "link", "set", "dev", "wgoverlay", "mtu", "1300")  # the repair makes the helper write its names
    until(lambda: "mtu 1420" in web.run("ip", "link", "show", "dev", "wgoverlay").stdout, 10, "the helper has checked")
    assert managed_names(web) == {}
    start(db, "--join", web.address)
    await_mesh([db, web])


@pytest.mark.cures("NAMES_KEEP_VANISHING")
def test_names_return_without_the_agent_and_their_repeated_removal_is_reported() -> None:
    with Lab(2) as lab:
        machine = RemedyFollower(lab.nodes[0])
        node, other = machine.node, RemedyFollower(lab.nodes[1], "--join", lab.nodes[0].address)
        await_mesh(lab.nodes)
        names = managed_names(node)

        def rewrite() -> None:
            os.kill(machine.daemon.agent_pid, signal.SIGSTOP)
            node.run("sh", "-c", "{ chmod 644 /etc/hosts; sleep 0.3; echo 127.0.0.1 localhost; } >/etc/hosts")
            until(lambda: managed_names(node) == names, 2, "the names are back")
            os.kill(machine.daemon.agent_pid, signal.SIGCONT)

        rewrite()
        assert node.wesher("status", "--check").stdout == ""
        rewrite()
        line = machine.find(expect(Fault.NAMES_KEEP_VANISHING))
        for one in (machine, other):
            one.follow(line.partition(", and use")[0])
        until(lambda: node.ping("node2.mesh"), 20, "the new name works")
        names = managed_names(node)
        rewrite()
        until(lambda: node.wesher("status", "--check", check=False).stdout == "", 20, "nothing is reported")


def test_the_name_of_a_failed_node_can_be_released_while_its_tunnel_is_retained(cloud: Cloud) -> None:
    """That is the state after a rebuild, when the name is needed for ssh."""
    db, web = cloud.db, cloud.web
    cloud.db_daemon.kill()
    until(lambda: states(web)[db.name] == "failed", 20, "it has failed")
    assert peer_keys(web)
    web.wesher("release-name", db.name)
    assert (web.resolve(db.name), peer_keys(web)) == (db.address, set())


def test_with_a_suffix_a_nodes_name_leads_to_the_same_address_on_every_node() -> None:
    with Lab(2) as lab:
        for node in lab.nodes:
            start(node, "--hosts-suffix", "mesh", "--join", lab.nodes[0].address)
        for node in lab.nodes:
            until(lambda n=node: status(n), 20, "up")
            name, address = f"{node.name}.mesh", status(node)["node"]["overlay_addr"]
            until(lambda n=name, a=address: [one.resolve(n) for one in lab.nodes] == [a, a], 20, f"{name} resolves")
            assert node.wesher("release-name").stdout.count(name) == 0


def test_a_contact_whose_name_is_held_is_found_at_its_new_address(cloud: Cloud) -> None:
    """It has forgotten the mesh, so only the DNS can bring the two together."""
    db, web = cloud.db, cloud.web
    cloud.stop_db()
    db.run("sh", "-c", "rm /var/lib/wesher/*.json*")
    cloud.web_daemon.signal(signal.SIGUSR2)
    assert cloud.web_daemon.wait(20) == 0
    db.inside.ip("address flush dev eth0 scope global")
    db.address = cloud.dns.records[f"{db.name}.{DOMAIN}"] = "45.33.99.10"
    db.inside.ip(*attach("eth0", db.address))

    start(web, "--join", db.name)
    until(lambda: managed_names(web) == {db.name: cloud.db_overlay}, 20, "the name is held again after the restart")
    start(db)
    await_mesh([db, web])


def test_without_an_owner_a_node_that_leaves_takes_its_name_with_it(cloud: Cloud) -> None:
    cloud.db.wesher("leave")
    until(lambda: managed_names(cloud.web) == {}, 20, "the name is released")


def test_without_an_owner_forgetting_a_stopped_node_releases_its_name(cloud: Cloud) -> None:
    cloud.stop_db()
    cloud.web.wesher("forget", cloud.db.name)
    until(lambda: managed_names(cloud.web) == {}, 20, "the name is released")


def test_the_names_go_before_a_new_overlay_net_opens_their_addresses(cloud: Cloud) -> None:
    cloud.stop_db()
    cloud.web_daemon.kill()
    assert cloud.db.name in managed_names(cloud.web)
    start(cloud.web, "--overlay-net", "172.28.0.0/16")
    until(lambda: cloud.db_overlay not in cloud.web.run("ip", "route").stdout, 20, "the address is open")
    assert managed_names(cloud.web) == {}
