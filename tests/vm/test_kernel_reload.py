"""Access rules change in place on the kernel's WireGuard, and on a kernel whose tables only last through systemd."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from functools import partial

import pytest

from tests.lab import Lab, Node, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.owned_daemons import OWNER, publish, start_approved
from tests.vm import services
from tests.vm.services import AGENT, HELPER, SOCKET, main_pid, run
from wesher.common.service.systemd import read_command, read_properties
from wesher.launcher.helper.reload import plan_reload

pytestmark = [pytest.mark.vm, pytest.mark.nightly]


@pytest.fixture
def web() -> Iterator[Node]:
    """Return another node, which may reach port 5432 on this machine."""
    services.install()
    with Lab(1) as lab:
        services.connect_to_lab(lab)
        (node,) = lab.nodes
        start_approved(node)
        services.configure(join=node.address, bind_addr=services.ADDRESS, owner=OWNER.option, allow=f"{node.name}:5432")
        try:
            run("systemctl", "start", SOCKET, AGENT)
            own = services.status()["node"]
            assert own["backend"] == "kernel"
            keys = (base64.b64decode(own[name]) for name in ("public_key", "gossip_key"))
            publish(node, OWNER.approve(own["name"], next(keys), next(keys), own["overlay_addr"]))
            until(lambda: node.ping(own["name"]), 60, "the tunnel works")
            yield node
        finally:
            run("systemctl", "stop", AGENT, HELPER, SOCKET)
            services.wesher("leave")
            run("sh", "-c", "rm -rf /var/lib/wesher/* /var/lib/wesher-priv/* /etc/default/wesher.last-good")


def make_rules(name: str, version: int) -> str:
    """Return rules that open port 5432 to `name`, through a new group each time, and port 22 only to others. Every
    other version opens port 80 to it too, and every tenth has 200 more rules."""
    rules = [f"{name}+friend{version}:5432", f"stranger{version}+admin*:22"]
    if version % 2:
        rules.append(f"{name}:80")
    if version % 10 == 0:
        rules += [f"{name}+team{version}-{number}:{10000 + number}" for number in range(200)]
    return ",".join(rules)


def test_a_hundred_changes_lose_no_permitted_packet_and_let_no_other_through(web: Node) -> None:
    """This calls the code behind `wesher set`, because an emulated machine needs many seconds to start a command."""
    processes = main_pid(HELPER), main_pid(AGENT)
    service = HELPER.removesuffix(".service")
    words, environment = read_command(read_properties(service))
    address = services.status()["node"]["overlay_addr"]
    with stream_datagrams(web.inside.pid, 0, address, (5432, 22, 80), interval_s=0.01) as tally:
        for version in range(100):
            rules = {"WESHER_ALLOW": make_rules(web.name, version)}
            reload = plan_reload(service, words, environment | rules)
            assert reload is not None, version
            reload.carry_out()
            assert tally.is_arriving(80) is bool(version % 2), version
    assert (tally.arrived[5432], tally.arrived[22]) == (tally.sent, 0)
    assert (main_pid(HELPER), main_pid(AGENT)) == processes


def has_new_helper(previous: int) -> bool:
    return main_pid(HELPER) not in (0, previous) and services.is_active(HELPER)


def test_a_flush_a_crash_or_a_restart_never_brings_the_old_rules_back(web: Node) -> None:
    helper = main_pid(HELPER)
    services.wesher("set", f"allow={web.name}+admin*:443")
    address = services.status()["node"]["overlay_addr"]

    with stream_datagrams(web.inside.pid, 0, address, (443, 5432), interval_s=0.02) as tally:
        run("nft", "flush", "ruleset")
        run("systemctl", "restart", AGENT)
        assert main_pid(HELPER) == helper, "the agent's start takes it for current"

        for command in (("kill", "--signal=KILL"), ("restart",)):
            previous = main_pid(HELPER)
            run("systemctl", *command, HELPER)
            run("nft", "flush", "ruleset")
            until(partial(has_new_helper, previous), 60, "the next helper is up")
    assert tally.arrived == {443: tally.sent}
