"""`invite` and `approve` for a machine that the file lists already, and what `add` says to a new node's own user."""

from __future__ import annotations

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT
from wesher.common.admission.fingerprint import make_fingerprint


@pytest.mark.parametrize("login", ["false", '"bob-laptop"'])
@pytest.mark.parametrize("options", ["", "--name bob-laptop", "--name Bob-Laptop", "--for 'ci-*'"])
def test_a_section_is_no_node_yet(desk: Desk, login: str, options: str) -> None:
    desk.own("db1")
    desk.append(f"[bob-laptop]\nssh = {login}")
    desk.succeed("trust")
    screen = desk.succeed(f"invite {options}").screen
    assert ("already" in screen, "timed out" in screen, "wesher1_" in screen) == (False, False, True)


def test_approving_it_ends_without_ssh_errors_too(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.append('[bob-laptop]\nssh = "bob-laptop"')
    desk.succeed("trust")
    laptop = desk.add_host("bob-laptop", settings=dict(db1.settings), faults={"": lambda: TIMED_OUT})
    fingerprint = make_fingerprint(laptop.name, laptop.key, laptop.gossip_key, laptop.address)
    assert "timed out" not in desk.succeed(f"approve bob-laptop {fingerprint}").screen


def test_a_node_of_the_mesh_that_does_not_answer_is_still_reported(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    web1.fall_silent()
    assert "timed out" in desk.succeed("invite").screen


@pytest.mark.parametrize("is_in_file", [True, False])
def test_a_name_that_is_approved_gets_a_warning_until_it_is_revoked(desk: Desk, is_in_file: bool) -> None:
    desk.own("db1")
    before = desk.file.read_text()
    desk.add_member("bob-laptop")
    if not is_in_file:
        desk.file.write_text(before)
        desk.succeed("trust")
    assert "lock it out" in desk.succeed("invite --name bob-laptop").screen
    desk.succeed("revoke bob-laptop")
    assert "lock it out" not in desk.succeed("invite --name bob-laptop").screen


def test_a_computer_that_joins_learns_which_of_its_logins_still_go_around_the_mesh(desk: Desk) -> None:
    desk.network.configurations = {"hub1": "hostname 45.33.1.1\nport 2222\n", "db1": "hostname db1\nproxyjump hub1\n"}
    hub1, db1, web1 = desk.own("hub1", "db1", "web1")
    desk.add_new_host("local", hostname="laptop")
    screen = desk.succeed("add laptop=local").screen
    assert f"ssh -oHostName={hub1.address} '-oHostKeyAlias=[45.33.1.1]:2222' hub1" in screen
    assert f"ssh -oHostName={db1.address} -oHostKeyAlias=db1 -oProxyCommand=none db1" in screen
    assert str(web1.address) not in screen
