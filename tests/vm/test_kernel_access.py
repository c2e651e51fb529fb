"""Access rules with the kernel's WireGuard, on a kernel that drops a table along with the socket that owns it."""

from __future__ import annotations

import base64
from functools import partial

import pytest

from tests.contract import test_access_table
from tests.e2e import test_access_rules
from tests.lab import Lab, fixtures, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.owned_daemons import OWNER, publish, start_approved
from tests.vm import services
from tests.vm.services import AGENT, HELPER, SOCKET, main_pid, run

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab = fixtures.make_lab
bench = test_access_table.bench

test_a_group_of_250_names_is_one_set = test_access_table.test_a_group_of_250_names_is_one_set
test_a_rule_with_a_destination_opens_nothing_else = test_access_table.test_a_rule_with_a_destination_opens_nothing_else
test_a_start_by_hand_is_refused_unless_the_rules_would_survive_a_crash = (
    test_access_rules.test_a_start_by_hand_is_refused_unless_the_rules_would_survive_a_crash
)


def has_new_helper(previous: int) -> bool:
    return main_pid(HELPER) not in (0, previous) and services.is_active(HELPER)


def test_systemd_keeps_the_rules_through_restarts_crashes_and_flushes() -> None:
    services.install()
    with Lab(1) as lab:
        services.connect_to_lab(lab)
        (web,) = lab.nodes
        start_approved(web)
        rule = f"admin*+{web.name}:5432"
        services.configure(join=web.address, bind_addr=services.ADDRESS, owner=OWNER.option, allow=rule)
        try:
            run("systemctl", "start", SOCKET, AGENT)
            own = services.status()["node"]
            assert own["backend"] == "kernel"
            keys = (base64.b64decode(own[name]) for name in ("public_key", "gossip_key"))
            publish(web, OWNER.approve(own["name"], next(keys), next(keys), own["overlay_addr"]))
            until(lambda: web.ping(own["name"]), 60, "the tunnel works")

            with stream_datagrams(web.inside.pid, 0, own["overlay_addr"], (5432, 22), interval_s=0.1) as tally:
                for command in (("restart",), ("kill", "--signal=KILL"), ("kill", "--signal=USR2")):
                    previous = main_pid(HELPER)
                    run("systemctl", *command, HELPER)
                    run("nft", "flush", "ruleset")
                    until(partial(has_new_helper, previous), 60, "the next helper is up")
            assert tally.arrived == {5432: tally.sent}
        finally:
            run("systemctl", "stop", AGENT, HELPER, SOCKET)
            services.wesher("leave")
            run("sh", "-c", "rm -rf /var/lib/wesher/* /var/lib/wesher-priv/*")
    assert "wesher" not in run("nft", "list", "tables")


def test_rules_are_refused_if_systemd_drops_their_socket() -> None:
    """SELinux makes it do that on Fedora and RHEL. Here, its store has no room."""
    services.install()
    drop_in = services.UNITS / f"{HELPER}.d/no-store.conf"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nFileDescriptorStoreMax=0\nRestart=no\n")
    services.configure(owner=OWNER.option, allow="web1")
    try:
        run("systemctl", "daemon-reload")
        run("systemctl", "start", SOCKET, HELPER, check=False)
        assert not services.is_active(HELPER)
        assert "which SELinux may forbid" in services.journal(HELPER)
        assert "wgoverlay" not in run("ip", "link")
    finally:
        drop_in.unlink()
        run("systemctl", "daemon-reload")
        run("systemctl", "stop", AGENT, HELPER, SOCKET)
        services.wesher("leave", check=False)
        run("sh", "-c", "rm -rf /var/lib/wesher/* /var/lib/wesher-priv/*")
