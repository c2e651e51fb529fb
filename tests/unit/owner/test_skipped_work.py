"""A command only reports what it has seen, even if a host answers "done" for the wrong mesh, or for saved settings."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import Final

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import Done, Facts

OTHER_MESHES: Final = {
    "none": {"is_member": False, "settings": ()},
    "another": {"settings": (("WESHER_OVERLAY_NET", "10.71.0.0/16"),)},
}


@pytest.fixture(autouse=True)
def _add_guest(desk: Desk) -> None:
    desk.network.configurations = {"hub1": "hostname 45.33.1.1\n"}
    desk.own("hub1", "web1")
    desk.append('["*"]\nallow = ["bob-*:443"]')
    desk.succeed("apply")
    desk.succeed(f"guest add bob-phone --via hub1 --public-key {encode_key(make_key())}")


def answer_for(host: FakeHost, mesh: str) -> None:
    """Have the host answer for another unit, and say "done" to everything, as earlier versions do."""

    def lie(answer: object) -> object:
        if isinstance(answer, Facts):
            return replace(answer, running=None, guests=(), guest_interface=None, **OTHER_MESHES[mesh])
        return answer

    host.lie = lie


@pytest.mark.parametrize("mesh", OTHER_MESHES)
def test_a_hub_that_answers_for_the_wrong_mesh_confirms_no_revocation(desk: Desk, mesh: str) -> None:
    answer_for(desk.network.hosts["hub1"], mesh)
    done = desk.run("revoke bob-phone --yes")
    assert (done.status, "may STILL have access" in done.screen, "`unit`" in done.screen) == (1, True, True)
    assert "never will again" not in done.screen
    assert "WESHER_GUESTS" not in desk.network.hosts["web1"].settings


@pytest.mark.parametrize("mesh", OTHER_MESHES)
def test_a_node_that_answers_for_the_wrong_mesh_does_not_count_as_closed(desk: Desk, mesh: str) -> None:
    desk.network.hosts["hub1"].fall_silent()
    answer_for(desk.network.hosts["web1"], mesh)
    assert "on web1 may STILL be open" in desk.run("revoke bob-phone --yes").screen


@pytest.mark.parametrize("mesh", OTHER_MESHES)
def test_remove_does_not_stop_the_wrong_mesh(desk: Desk, mesh: str) -> None:
    answer_for(desk.network.hosts["web1"], mesh)
    done = desk.run("remove web1 --yes")
    assert "wesher is stopped there" not in done.screen
    assert not desk.network.list_hosts_that_ran("wesher leave")


def test_a_node_that_has_only_saved_its_settings_does_not_count_as_closed(desk: Desk) -> None:
    desk.network.hosts["hub1"].fall_silent()
    desk.network.hosts["web1"].lie = lambda answer: Done(needs_restart=True) if isinstance(answer, Done) else answer
    screen = desk.run("revoke bob-phone --yes").screen
    assert ("on web1 may STILL be open" in screen, "has been taken away" in screen) == (True, False)


def test_access_does_not_take_another_mesh_for_a_hub_without_guests(desk: Desk) -> None:
    desk.network.hosts["hub1"].lie_about_itself(net=ip_network("10.71.0.0/16"))
    done = desk.run("access web1:443")
    assert (done.status, "`unit`" in done.screen, "Port 443" in done.out) == (1, True, False)
