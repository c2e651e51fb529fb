"""The part of docs/guides/subnets.md that uses the mesh file. tests/deploy/test_subnets.py runs the rest."""

from __future__ import annotations

import json

from tests.lab import pages
from tests.unit.owner.desk import Desk


def test_the_guides_office_opens_to_the_staff_through_both_gateways(desk: Desk) -> None:
    desk.own("gw1", "gw2", "anna", "web1")
    desk.append('["*"]\nallow = []\n')
    desk.succeed("apply")
    office, _names = pages.SUBNETS.list_blocks("toml")
    desk.append(office)

    planned = json.loads(desk.run("plan --json").out)["nodes"]
    assert {node["name"]: {change["setting"] for change in node["changes"]} for node in planned} == {
        "gw1": {"routes", "allow"},
        "gw2": {"routes", "allow"},
        "anna": {"accept-routes"},
    }

    desk.succeed(pages.SUBNETS.find("wesher-owner apply").removeprefix("wesher-owner ").strip())
    desk.succeed("plan")
    rules = json.loads(desk.succeed("access gw1 --json").out)["rules"]
    assert [(rule["destination"], rule["admits"]) for rule in rules] == [("192.168.7.0/24", ["anna"])]
