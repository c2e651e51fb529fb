"""Which values of the setting `guests` a node accepts, given its other settings."""

from __future__ import annotations

import pytest

from tests.lab.owner import Owner
from wesher.common.config.changes import check_settings, parse_changes
from wesher.common.config.start_options import StartOptions

NET = "172.27.80.0/22"


def check(*words: str) -> StartOptions:
    usual = [f"owner={Owner().option}", "guests=anna=172.27.80.2", f"accept-routes={NET}=hub1"]
    return check_settings(parse_changes(usual) | parse_changes(words))


def test_a_guest_is_behind_a_named_gateway_or_behind_this_node() -> None:
    assert check().guests == check("accept-routes=", f"routes={NET}").guests != ()


@pytest.mark.parametrize(
    "words",
    [
        "accept-routes=",
        f"accept-routes={NET}",
        f"accept-routes={NET}=hub1+hub*",
        f"routes={NET}",
        "unsigned=hub1",
        "overlay-net=172.16.0.0/12",
        f"owner= accept-routes= routes={NET}",
        "overlay-net=fd00::/64 accept-routes=",
    ],
)
def test_a_guest_whose_address_another_node_could_use_is_refused(words: str) -> None:
    with pytest.raises(ValueError, match=r"--guests|--unsigned"):
        check(*words.split())


def test_many_rules_can_name_many_guests_or_nodes() -> None:
    names = [f"{'x' * 29}{number}" for number in range(200)]
    allow = "allow=" + ",".join(f"{'+'.join(names)}+ci{port}:{port}" for port in range(1, 9))
    guests = "guests=" + ",".join(f"{name}=172.27.81.{number}" for number, name in enumerate(names))
    assert (len(check(allow, guests).allow), len(check(allow).allow)) == (8, 8)
