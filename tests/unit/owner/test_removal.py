"""`remove` stops the nodes that it can log in to, and says what it has left undone."""

from __future__ import annotations

import re

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome


def log_in_through_mesh(desk: Desk, host: FakeHost, source: str = "10.70.0.9") -> None:
    """Have the login end with the node's tunnels. Like the real one, `wesher leave` then finishes unheard."""

    def is_cut_off() -> bool:
        return not host.is_joined or any(desk.is_revoked(host.key, other) for other in desk.network.hosts.values())

    def leave() -> Outcome:
        host.is_joined = False
        return TIMED_OUT

    host.ssh_connection = f"{source} 40000 {host.address} 22"
    host.faults = {"": lambda: TIMED_OUT if is_cut_off() else None, "wesher leave": leave}


def test_a_node_whose_login_runs_through_the_mesh_is_stopped_and_revoked(desk: Desk) -> None:
    db1, web1, web2 = desk.own("db1", "web1", "web2")
    log_in_through_mesh(desk, web1)
    done = desk.succeed("remove web1 web2")
    assert [(host.is_joined, desk.is_revoked(host.key, db1)) for host in (web1, web2)] == [(False, True)] * 2
    assert "timed out" not in done.screen


def test_so_is_one_in_a_mesh_without_owners(desk: Desk) -> None:
    _, web1 = desk.add_host("db1"), desk.add_host("web1")
    desk.file.write_text('[db1]\nssh = "db1"\n[web1]\nssh = "web1"\n')
    desk.succeed("trust")
    log_in_through_mesh(desk, web1)
    done = desk.succeed("remove web1")
    assert (web1.is_joined, "still exists" in done.screen) == (False, False)


def test_so_is_the_hub_through_whose_own_guest_the_user_logs_in_there(desk: Desk) -> None:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    hub1, db1 = desk.own("hub1", "db1")
    desk.append('["*"]\nallow = ["anna-*:22"]')
    desk.succeed("apply")
    desk.succeed(f"guest add anna-mac --via hub1 --public-key {encode_key(make_key())}")

    log_in_through_mesh(desk, hub1, source=str(hub1.guests[0].address))
    hub1.faults = {"wesher leave": lambda: None if hub1.guests else TIMED_OUT, **hub1.faults}
    hub1.faults["RetireGuests"] = lambda: hub1.faults.update({"": lambda: TIMED_OUT}) or TIMED_OUT
    desk.succeed("remove hub1")
    assert (hub1.is_joined, desk.is_revoked(hub1.key, db1)) == (False, True)


@pytest.mark.parametrize("refusal", ["no", "wrong key"])
def test_nothing_is_stopped_before_the_revocation_is_signed(desk: Desk, refusal: str) -> None:
    _, web1 = desk.own("db1", "web1")
    log_in_through_mesh(desk, web1)
    if refusal == "no":
        desk.refused = "Sign"
    else:
        (desk.directory / desk.user).write_text("damaged")
    assert (desk.run("remove web1").status, web1.is_joined) == (1, True)


def test_the_revocation_comes_first_if_it_needs_the_nodes_tunnels(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    log_in_through_mesh(desk, web1)
    db1.ssh_connection = f"{web1.address} 40000 {db1.address} 22"
    db1.faults[""] = lambda: None if web1.is_joined else TIMED_OUT
    done = desk.run("remove web1")
    assert (done.status, desk.is_revoked(web1.key, db1)) == (1, True)
    assert "sudo wesher uninstall" in done.screen


@pytest.mark.parametrize("is_through_mesh", [True, False])
@pytest.mark.parametrize("outcome", [TIMED_OUT, Outcome(1, b"", "wesher: error: no answer from the agent\n")])
def test_a_node_that_answers_but_keeps_running_is_a_failure(
    desk: Desk, outcome: Outcome, is_through_mesh: bool
) -> None:
    db1, web1 = desk.own("db1", "web1")
    if is_through_mesh:
        log_in_through_mesh(desk, web1)
    web1.faults["wesher leave"] = lambda: outcome
    done = desk.run("remove web1")
    assert (done.status, desk.is_revoked(web1.key, db1), "[web1]" in desk.file.read_text()) == (1, True, False)
    assert "sudo wesher uninstall" in done.screen


@pytest.mark.parametrize("field", ["is_installed", "is_joined"])
def test_a_host_that_has_left_already_needs_no_advice(desk: Desk, field: str) -> None:
    _, web1 = desk.own("db1", "web1")
    setattr(web1, field, False)
    screen = desk.succeed("remove web1").screen
    assert ("uninstall" in screen, "wesher-owner add" in screen) == (False, False)


@pytest.mark.parametrize("verb", ["remove", "revoke"])
def test_the_question_names_the_subnets_that_lose_their_only_gateway(desk: Desk, verb: str) -> None:
    desk.own("db1", "gw1", "gw2")
    desk.append('["gw*"]\nroutes = ["192.168.7.0/24"]')
    desk.succeed("apply")
    assert "192.168.7.0/24" not in desk.succeed(f"{verb} gw1").screen
    assert "192.168.7.0/24" in desk.succeed(f"{verb} gw2").asked[0]


def test_the_question_says_when_the_last_public_node_goes(desk: Desk) -> None:
    _, _, *homes = desk.own("hub1", "hub2", "home1", "home2")
    hubs = tuple(Member(name=Name(name), state="alive", is_hidden=False) for name in ("hub1", "hub2"))
    for home in homes:
        home.is_hidden = True
        home.lie_about_itself(members=hubs)
    assert "last public node" not in desk.succeed("remove hub1").screen

    for home in homes:
        home.lie_about_itself(members=hubs[1:])
    assert "last public node" in desk.succeed("remove hub2").asked[0]


def test_the_fix_for_a_second_mesh_leaves_the_first_alone(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    desk.file.write_text(desk.file.read_text().replace('ssh = "web1"', 'ssh = "web1"\nunit = "wesher@lab"'))
    desk.succeed("trust")
    web1.fall_silent()
    (fix,) = re.findall("run there: (.*)", desk.succeed("remove web1").out)
    assert ("leave" in fix, "lab" in fix) == (True, True)


@pytest.mark.parametrize("command", ["status", "plan"])
def test_the_address_at_which_a_node_has_once_joined_is_no_member(desk: Desk, command: str) -> None:
    """A node that is alone lists the contacts from its token."""
    _, web1 = desk.own("hub1", "web1")
    desk.succeed("remove hub1")
    web1.others = [Member(name=Name("45.33.1.1"), state="failed")]
    assert "45.33.1.1" not in desk.succeed(command).screen
