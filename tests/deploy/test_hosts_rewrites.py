"""The nodes' names come back when another program rewrites the hosts file, whatever the agent does."""

from __future__ import annotations

import pytest

from tests.deploy.cloud_init import Cloud
from tests.deploy.machine import Machine
from tests.deploy.mesh import AGENT, HELPER, overlay_address_of_peer, start_pair, start_peer
from tests.deploy.quick_start import pings
from tests.deploy.releases import RUN, on_each_debian
from tests.lab import until
from tests.lab.faults import expect_cause
from tests.lab.mesh import start, status
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

USER_DATA = "#cloud-config\nmanage_etc_hosts: true\n"

ORDINARY_SERVICE = """
[Service]
Type=oneshot
ExecStart=cp /etc/hosts /run/hosts-at-start
[Install]
WantedBy=multi-user.target
"""

REWRITES = {
    "in place": "echo 127.0.0.1 localhost >/etc/hosts",
    "replaced": "echo 127.0.0.1 localhost >/etc/hosts.new; mv /etc/hosts.new /etc/hosts",
    "replaced twice": "for _ in 1 2; do sed -i /wesher/d /etc/hosts; until grep -q peer /etc/hosts; do :; done; done",
    "deleted": "rm /etc/hosts; sleep 1; echo 127.0.0.1 localhost >/etc/hosts",
}


def test_after_cloud_init_the_names_are_back_before_ordinary_services_start(cloud: Cloud) -> None:
    (member,) = cloud.lan.nodes
    start(member)
    until(lambda: status(member), 20, "up")
    address = status(member)["node"]["overlay_addr"]
    web = cloud.boot("web1", 10, USER_DATA)
    assert RUN.install(web).status == 0
    web.run_ok("wesher", "join", stdin=member.wesher("invite").stdout)
    until(lambda: pings(web, member.name), 20, "the name works")
    web.write("/etc/systemd/system/app.service", ORDINARY_SERVICE)
    web.run_ok("sh", "-ec", "systemctl enable app; systemctl disable wesher; echo '# temporary' >>/etc/hosts")
    web.shut_down()

    web = cloud.boot("web1", 10, USER_DATA, (web.written_files, *web.layers))
    seen = web.run_ok("cat", "/run/hosts-at-start")
    assert "# temporary" not in seen
    assert f"{address}\t{member.name}\t" in seen
    assert "ordering cycle" not in web.run_ok("journalctl", "--boot")
    web.run_ok("systemctl", "start", AGENT)
    until(lambda: web.run("wesher", "status", "--check").status == 0, 30, "a rewrite at boot is nothing to report")


@on_each_debian
def test_later_rewrites_are_undone_with_or_without_the_daemon_until_the_node_leaves(machine: Machine) -> None:
    start_pair(machine)
    start_peer(machine)
    line = f"{overlay_address_of_peer(machine)}\tpeer\t"

    def count_lines() -> int:
        return machine.run("cat", "/etc/hosts").out.count(line)

    def rewrite_in_every_way() -> None:
        for way, script in REWRITES.items():
            until(count_lines, 20, f"the name is there before the file is {way}")
            machine.run_ok("sh", "-ec", script)
        until(lambda: count_lines() == 1, 20, "the name is back")

    rewrite_in_every_way()
    until(lambda: pings(machine, "peer"), 20, "the tunnel works")
    assert expect_cause(Fault.NAMES_KEEP_VANISHING).is_in(machine.run("wesher", "status", "--check").out)
    machine.run_ok("systemctl", "stop", AGENT, HELPER)
    rewrite_in_every_way()

    machine.run_ok("wesher", "leave")
    assert machine.run_ok("systemctl", "list-units", "--failed", "--no-legend", "wesher*") == ""
    assert machine.run("systemctl", "is-active", "wesher-hosts.path").status != 0
    machine.run_ok("sh", "-ec", REWRITES["replaced"])
    machine.run_ok("systemctl", "start", "wesher-hosts")
    assert count_lines() == 0
