"""Guests with an exit: what `access` says about them, and an owner whose own computer is one."""

from __future__ import annotations

import tomllib
from ipaddress import IPv4Address
from typing import Final

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import make_key
from wesher.common.admission.encoding import encode_key
from wesher.owner.process import Outcome
from wesher.owner.remote import paths
from wesher.owner.remote.connection import Connection

HUB, WEB = "45.33.1.1", "45.33.2.2"
AT_HOME: Final = IPv4Address("192.168.1.20")


@pytest.fixture(autouse=True)
def _add_guests(desk: Desk) -> None:
    desk.network.configurations = {"hub1": f"hostname {HUB}\n", "web1": f"hostname {WEB}\n"}
    desk.own("hub1", "web1")
    desk.succeed(f"guest add anna-mac --via hub1 --exit --public-key {encode_key(make_key())}")
    desk.succeed(f"guest add bob-phone --via hub1 --public-key {encode_key(make_key())}")


def switch_tunnel_on(desk: Desk, monkeypatch: pytest.MonkeyPatch, *, bypassed: str = "") -> None:
    """Have this computer send everything as anna-mac, except to a `bypassed` host."""
    address = IPv4Address(tomllib.loads(desk.file.read_text())["anna-mac"]["address"])
    monkeypatch.setattr(paths, "find_source_address", lambda target: AT_HOME if str(target) == bypassed else address)


def silence(desk: Desk, node: str, address: str) -> None:
    errors = f"ssh: connect to host {address} port 22: Connection timed out"
    desk.network.hosts[node].faults["probe"] = lambda: Outcome(255, b"", errors)


def find_tunnel_hints(screen: str) -> list[str]:
    return [line for line in screen.splitlines() if "your own tunnel" in line and "anna-mac" in line]


@pytest.mark.parametrize(
    ("question", "has_exit"), [("", True), ("web1:22 --from anna-mac", True), ("--from bob-phone", False)]
)
def test_access_says_that_an_exit_leads_to_the_nodes_public_addresses(
    desk: Desk, question: str, has_exit: bool
) -> None:
    lines = desk.succeed(f"access {question}").out.splitlines()
    notes = [line for line in lines if "public address" in line and "hub1" in line]
    assert bool(notes) == has_exit


def test_access_says_so_of_a_guest_that_was_added_by_hand(desk: Desk) -> None:
    desk.network.hosts["web1"].add_guest_by_hand("tablet", reach=(), has_exit=True)
    lines = desk.succeed("access --from tablet").out.splitlines()
    assert [line for line in lines if "public address" in line and "web1" in line]


@pytest.mark.parametrize("command", ["status", "apply", "revoke bob-phone"])
def test_an_owner_whose_exit_keeps_her_from_its_node_is_told(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    switch_tunnel_on(desk, monkeypatch)
    silence(desk, "hub1", HUB)
    (hint,) = find_tunnel_hints(desk.run(command).screen)
    assert "80 and 443" in hint


def test_a_revocation_tells_her_even_if_the_mesh_file_is_broken(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_tunnel_on(desk, monkeypatch)
    silence(desk, "hub1", HUB)
    desk.append("<<<<<<< HEAD")
    assert find_tunnel_hints(desk.run("revoke bob-phone").screen)


def test_she_is_told_if_that_node_is_the_jump_host(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_tunnel_on(desk, monkeypatch)
    desk.network.configurations |= {"web1": "hostname 10.0.0.5\nproxyjump gate\n", "gate": f"hostname {HUB}\n"}
    monkeypatch.setattr(Connection, "read_log", lambda _: f"ssh: connect to host {HUB} port 22: Connection timed out")
    (hint,) = find_tunnel_hints(desk.run("run web1 version").screen)
    assert "80 and 443" in hint


@pytest.mark.parametrize(
    "error", ["connect to host web1 port 22: Connection timed out", "Could not resolve hostname web1"]
)
def test_for_another_host_her_tunnel_is_only_a_possible_cause(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, error: str
) -> None:
    switch_tunnel_on(desk, monkeypatch)
    desk.network.hosts["web1"].faults["probe"] = lambda: Outcome(255, b"", f"ssh: {error}")
    (hint,) = find_tunnel_hints(desk.run("status").screen)
    assert "80 and 443" not in hint


@pytest.mark.parametrize("situation", ["tunnel off", "route around it", "through the mesh", "wrong key"])
def test_her_tunnel_is_not_blamed_for_what_its_exit_has_no_part_in(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, situation: str
) -> None:
    hub1 = desk.network.hosts["hub1"]
    switch_tunnel_on(desk, monkeypatch)
    silence(desk, "hub1", HUB)
    match situation:
        case "tunnel off":
            monkeypatch.setattr(paths, "find_source_address", lambda _: AT_HOME)
        case "route around it":
            switch_tunnel_on(desk, monkeypatch, bypassed=HUB)
        case "through the mesh":
            desk.network.configurations["hub1"] = f"hostname {hub1.address}\n"
        case "wrong key":
            hub1.faults["probe"] = lambda: Outcome(255, b"", "root@hub1: Permission denied (publickey).")
    done = desk.run("run hub1 version")
    assert done.status == 1
    assert not find_tunnel_hints(done.screen)


def test_the_source_address_is_the_one_that_the_system_chooses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert paths.find_source_address(IPv4Address("127.0.0.1")) == IPv4Address("127.0.0.1")
