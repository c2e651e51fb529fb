"""Whoever loses an owner key or a laptop is told of the ssh key that went with it, before anything changes."""

from __future__ import annotations

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT


@pytest.fixture(autouse=True)
def mesh(desk: Desk) -> None:
    desk.own("db1", "db2", "db3", "web1", "web2", "web3", "web4")
    desk.add_owner("bob")
    desk.add_member("laptop")


@pytest.mark.parametrize("command", ["owners replace", "owners replace db1", "owners remove bob", "revoke laptop"])
def test_every_host_is_named_before_the_first_question(desk: Desk, command: str) -> None:
    """A node that `replace` locks out of the mesh can still be logged in to."""
    desk.refused = "."
    refused = desk.run(command)

    assert refused.status == 1
    (advice,) = (line for line in refused.asked[0].splitlines() if "authorized_keys" in line)
    assert advice.endswith(": db1, db2, db3, web1, web2, web3, web4")


def test_replace_says_so_even_if_it_cannot_log_in(desk: Desk) -> None:
    desk.network.hosts["db2"].faults = {"": lambda: TIMED_OUT}
    failed = desk.run("owners replace --yes")
    assert failed.status == 1
    assert "ssh key" in failed.screen.splitlines()[0]


def test_replace_says_so_on_a_new_computer_that_has_yet_to_trust_the_file(desk: Desk) -> None:
    desk.user = "new-computer"
    failed = desk.run("owners replace --yes")
    assert (failed.status, "wesher-owner trust" in failed.screen) == (1, True)
    assert "ssh key" in failed.screen.splitlines()[0]


def test_revoking_a_server_or_retiring_a_laptop_brings_up_no_ssh_key(desk: Desk) -> None:
    assert "ssh key" not in desk.succeed("revoke web4").screen
    assert "ssh key" not in desk.succeed("remove laptop").screen
