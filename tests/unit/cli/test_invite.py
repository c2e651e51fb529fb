"""`wesher invite` with a prepared daemon: the question for the public address, and the option for scripts."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.until import until
from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.terminal import KEY, Terminal
from tests.unit.command_line import Run
from wesher.admin.joining.settings import list_mesh_settings
from wesher.common.admission.token import decode_token

PUBLIC, PRIVATE = "45.33.32.11", "172.31.5.2"
QUESTION = b"In a cloud, enter its public address (the one you use for ssh). Otherwise, press Enter: "
UNUSABLE = "is neither a usable IP address nor a fully qualified DNS name; use this host's public address"


@pytest.fixture
def invitation(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Return the answer of a daemon that is alone, and has a private address. A test may change it."""
    answer = {
        "cluster_key": KEY,
        "name": "db1",
        "hidden": False,
        "contacts": [{"name": "db1", "addr": PRIVATE}],
        "overlay_net": "10.0.0.0/8",
        "cluster_port": 7946,
        "wireguard_port": 51820,
        "hosts_suffix": "",
        "owner": "",
        "dns_names": [],
    }
    with serving(tmp_path, {"/invitation": answer}):
        yield answer


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """Return the command on a terminal."""
    command = Terminal(tmp_path, "invite")
    yield command
    command.close()


def read_contacts(token: str) -> list[tuple[str, str]]:
    return [(contact.name, contact.address) for contact in decode_token(token).contacts]


def test_on_a_terminal_the_operator_gives_the_public_address(invitation: dict[str, Any], terminal: Terminal) -> None:
    """It comes first in the token. After a wrong answer, the command says what is wrong, and asks again."""
    until(lambda: terminal.has_drawn(f"at {PRIVATE}, which is a private address.".encode(), QUESTION), 20, "a question")
    terminal.type("db1")
    until(lambda: terminal.has_drawn(b"'db1' is neither a usable IP address", QUESTION), 20, "a second question")
    terminal.type("10.59.73.60")
    until(lambda: terminal.has_drawn(b"10.59.73.60 is inside the overlay", QUESTION), 20, "a third question")
    terminal.type(f" {PUBLIC} ")
    until(lambda: terminal.has_drawn(b"Treat it like a password."), 20, "the token")
    assert terminal.process.wait(20) == 0
    assert read_contacts(terminal.seen.decode()) == [("db1", PUBLIC), ("db1", PRIVATE)]
    assert not terminal.has_drawn(b"works only in the network")


def test_an_agent_that_offers_no_contact_gets_one_error_and_no_token(
    invitation: dict[str, Any], ask_daemon: Run
) -> None:
    invitation["contacts"] = []
    code, out, err = ask_daemon("invite")
    assert (code, out) == (1, "")
    assert len(err.splitlines()) == 1


def test_enter_is_the_answer_of_a_machine_without_a_public_address(
    invitation: dict[str, Any], terminal: Terminal
) -> None:
    """All machines of an office can use such a token."""
    until(lambda: terminal.has_drawn(QUESTION), 20, "a question")
    terminal.type("")
    until(lambda: terminal.has_drawn(f"works only in the network of {PRIVATE}.".encode()), 20, "the hint")
    assert terminal.process.wait(20) == 0
    assert read_contacts(terminal.seen.decode()) == [("db1", PRIVATE)]


@pytest.mark.parametrize(
    "change",
    [
        {"contacts": [{"name": "db1", "addr": PUBLIC}, {"name": "db1", "addr": PRIVATE}]},
        {"contacts": [{"name": "db1", "addr": "2a01:4f8::1"}]},
        {"contacts": [{"name": "db1", "addr": PRIVATE}, {"name": "web1", "addr": PUBLIC}]},
        {"hidden": True},  # others cannot open a connection to it
    ],
)
def test_the_command_asks_nothing_if_the_answer_would_change_nothing(
    invitation: dict[str, Any], tmp_path: Path, request: pytest.FixtureRequest, change: dict[str, Any]
) -> None:
    """Either a machine elsewhere reaches one of the members, or no address helps."""
    invitation |= change
    terminal = Terminal(tmp_path, "invite")
    request.addfinalizer(terminal.close)
    until(lambda: terminal.has_drawn(b"Treat it like a password."), 20, "the token")
    assert terminal.process.wait(20) == 0
    assert not terminal.has_drawn(QUESTION)
    assert len(read_contacts(terminal.seen.decode())) == len(invitation["contacts"])


def test_a_script_gets_only_the_token_and_is_not_asked(ask_daemon: Run, invitation: dict[str, Any]) -> None:
    """The command names the option for the address. If a member must start first, it says that instead."""
    code, token, hints = ask_daemon("invite")
    assert (code, len(token.split())) == (0, 1)
    assert read_contacts(token) == [("db1", PRIVATE)]
    assert f"This token works only in the network of {PRIVATE}. For hosts elsewhere, run this again with --at" in hints
    invitation["hidden"] = True
    assert "--at" not in ask_daemon("invite")[2]


def test_a_script_gives_the_address_with_an_option(ask_daemon: Run, invitation: dict[str, Any]) -> None:
    """A hidden member that others reach by now is not in the answer. It still comes with its own name."""
    code, token, hints = ask_daemon("invite", "--at", PUBLIC)
    assert (code, read_contacts(token)) == (0, [("db1", PUBLIC), ("db1", PRIVATE)])
    assert "works only" not in hints
    invitation |= {"hidden": True, "contacts": [{"name": "web1", "addr": PRIVATE}]}
    assert read_contacts(ask_daemon("invite", "--at", PUBLIC)[1]) == [("db1", PUBLIC), ("web1", PRIVATE)]


def test_a_token_carries_dns_names(ask_daemon: Run, invitation: dict[str, Any]) -> None:
    """That of --at comes first. Those through which this node has joined are passed on."""
    code, token, hints = ask_daemon("invite", "--at", "home.example.org")
    assert (code, read_contacts(token)) == (0, [("db1", "home.example.org"), ("db1", PRIVATE)])
    assert "works only" not in hints
    invitation["dns_names"] = ["hub.example.org"]
    assert decode_token(ask_daemon("invite")[1]).lasting_contacts == [("hub.example.org", 0)]


@pytest.mark.parametrize(
    ("at", "setting"),
    [
        ("home.example.org:443", "home.example.org:443"),
        (f"{PUBLIC}:443", f"{PUBLIC}:443"),
        (f"{PRIVATE}:443", f"{PRIVATE}:443"),
        ("[2a01:4f8::1]:443", "[2a01:4f8::1]:443"),
        ("2a01:4f8::443", ""),
        (f"{PUBLIC}:7946", ""),
    ],
)
def test_a_port_ends_up_in_the_settings_of_the_new_node(
    ask_daemon: Run, invitation: dict[str, Any], at: str, setting: str
) -> None:
    token = decode_token(ask_daemon("invite", "--at", at)[1])
    assert list_mesh_settings(token)["WESHER_JOIN"] == setting
    assert [contact.address for contact in token.contacts].count(PRIVATE) == 1


def test_a_node_passes_on_the_ports_that_it_has_joined_with_and_no_others(
    ask_daemon: Run, invitation: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WESHER_JOIN", f"{PRIVATE}:443,hub.example.org:443")
    invitation["port_contacts"] = [f"{PRIVATE}:443", f"{PRIVATE}:6379", "hub.example.org:443", "evil.example.org:443"]
    assert decode_token(ask_daemon("invite")[1]).lasting_contacts == [(PRIVATE, 443), ("hub.example.org", 443)]


@pytest.mark.parametrize("contact", ["127.0.0.1:443", "[2a01:4f8::1%a\nb]:443", "$(id).example.org:443"])
def test_an_agent_cannot_put_just_any_contact_into_a_token(
    ask_daemon: Run, invitation: dict[str, Any], contact: str
) -> None:
    invitation["port_contacts"] = [contact]
    assert ask_daemon("invite")[:2] == (1, "")


def test_a_public_ipv6_address_does_not_replace_the_public_ipv4_one(
    ask_daemon: Run, invitation: dict[str, Any]
) -> None:
    invitation["contacts"].append({"name": "db1", "addr": "2a01:4f8::1"})
    assert f"works only in the network of {PRIVATE} and over IPv6." in ask_daemon("invite")[2]


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("203.0.113", f"'203.0.113' {UNUSABLE}"),
        ("127.0.0.1:443", f"'127.0.0.1' {UNUSABLE}"),
        ("127.0.0.1", f"'127.0.0.1' {UNUSABLE}"),
        (
            "10.59.73.60",
            "10.59.73.60 is inside the overlay, which only nodes of the mesh can reach; use the address you ssh to",
        ),
    ],
)
def test_an_address_that_cannot_work_is_refused(
    ask_daemon: Run, invitation: dict[str, Any], address: str, reason: str
) -> None:
    """Otherwise the new machine would try it in vain."""
    assert ask_daemon("invite", "--at", address) == (2, "", f"wesher: error: Invalid value for --at: {reason}\n")
