"""The mesh files of docs/guides/subnets.md. tests/deploy/test_subnets.py sends packets through such gateways."""

from __future__ import annotations

import json

import pytest

from tests.lab import pages
from tests.unit.owner.desk import Desk
from wesher.common.rpc.diagnosis import ReportedStep, Steps
from wesher.common.wording.text import Name

OFFICE, _, NAS, K3S = pages.SUBNETS.list_blocks("toml")


def test_the_guides_office_opens_to_the_staff_through_both_gateways(desk: Desk) -> None:
    hosts = desk.own("gw1", "gw2", "anna", "web1")
    desk.append('["*"]\nallow = []\n')
    desk.succeed("apply")
    desk.append(OFFICE)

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

    connected = Steps(steps=(ReportedStep(name="connection", state="ok", text="fine"),), gateway=Name("gw1"))
    for host in hosts:
        host.examine = lambda _: connected
    answer = desk.succeed(pages.SUBNETS.find("wesher-owner why anna").removeprefix("wesher-owner ").strip()).out
    assert "anna has connected to 192.168.7.20:445" in answer


@pytest.mark.parametrize(
    ("sections", "gateway", "subnets"),
    [(NAS, "home1", ["192.168.1.20/32"]), (K3S, "kube1", ["10.42.0.0/16", "10.43.0.0/16"])],
    ids=["nas", "k3s"],
)
def test_the_guides_other_subnets_open_to_anna_alone(
    desk: Desk, sections: str, gateway: str, subnets: list[str]
) -> None:
    desk.own(gateway, "anna", "web1")
    desk.append(sections)
    desk.succeed("apply")

    rules = json.loads(desk.succeed(f"access {gateway} --json").out)["rules"]
    assert [(rule["destination"], rule["admits"]) for rule in rules] == [(subnet, ["anna"]) for subnet in subnets]
