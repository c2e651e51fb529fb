"""A command that a node prints can be pasted: it is for the mesh in question, and opens no more than it has to."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import click
import pytest

from wesher.admin.diagnosis.targets import examine_subnet_host
from wesher.admin.joining import join
from wesher.admin.rpc import requests
from wesher.cli.main import cli
from wesher.cli.terminal import say, show
from wesher.common.config.options import parse_accepted_routes
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import GetHealth
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording import advice
from wesher.common.wording.text import Name


@pytest.fixture(autouse=True)
def _forget_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "_setup", advice.Setup())


def test_results_and_remarks_name_the_second_mesh(capsys: pytest.CaptureFixture[str]) -> None:
    advice.update_setup(interface="lab")
    show("see: sudo wesher members")
    say("see: sudo wesher status")
    assert capsys.readouterr() == (
        "see: sudo wesher members --interface lab\n",
        "see: sudo wesher status --interface lab\n",
    )


def list_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield the commands that a message may suggest, each with its full name."""
    for name, command in group.commands.items():
        if command.hidden:
            continue
        if isinstance(command, click.Group):
            yield from list_commands(command, f"{prefix}{name} ")
        else:
            yield f"{prefix}{name}", command


def test_every_command_that_can_select_a_mesh_gets_its_option() -> None:
    """`gateway` serves all meshes unless it is told otherwise, and `agent` is never suggested by that name."""
    setup = advice.Setup(interface="lab", service="wesher@lab")
    for name, command in list_commands(cli):
        options = {option for parameter in command.params for option in parameter.opts}
        expected = ""
        if "--unit" in options:
            expected = " --unit wesher@lab"
        elif "--interface" in options and name not in ("gateway", "agent"):
            expected = " --interface lab"
        assert setup.adapt_commands(f"sudo wesher {name}") == f"sudo wesher {name}{expected}"


def test_a_refusal_names_the_second_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "read_own_settings", Mock(side_effect=CommandError("see: sudo wesher status")))
    refusal: Any = requests.answer("wesher@lab", GetHealth())
    assert refusal.text == "see: sudo wesher status --interface lab"


def test_a_join_names_the_service_even_if_its_interface_has_another_name(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(join, "settle_trial", Mock())
    monkeypatch.setattr(join, "find_service", lambda _: Mock(interface="mesh0", settings_file=str(tmp_path / "none")))
    join.open_service("wesher@lab")
    assert advice.adapt_commands("sudo wesher set address=") == "sudo wesher set --unit wesher@lab address="


@pytest.mark.parametrize(("approved", "gateways"), [(True, ("gw1",)), (None, ())])
def test_with_an_owner_a_subnet_is_only_accepted_from_its_gateway(approved: bool | None, gateways: tuple[str]) -> None:
    advice.update_setup(service="wesher")
    gateway = Mock(approved=approved, subnets=[ip_network("192.168.7.0/24")])
    gateway.name = Name("gw1")
    steps = examine_subnet_host(
        Mock(), Mock(routes=(), subnets=()), [gateway], Endpoint(ip_address("192.168.7.20"), 445)
    )

    _, _, value = steps["subnet"].fix.removesuffix("`").partition("sudo wesher set accept-routes+=")
    assert [route.gateways for route in parse_accepted_routes(value)] == [gateways]
