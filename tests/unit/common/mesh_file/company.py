"""Mesh files for the tests of spellings and limits."""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterable

OWNER = "ssh-ed25519 " + base64.b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + b"\x11" * 32).decode()
HEAD = f'overlay-net = "10.70.0.0/16"\nowners = ["{OWNER} anna"]\n'


def make_key(name: str) -> str:
    return base64.b64encode(hashlib.sha256(name.encode()).digest()).decode()


def write_section(title: str, **values: object) -> str:
    lines = [f"{key.replace('_', '-')} = {json.dumps(value)}\n" for key, value in values.items()]
    return f'["{title}"]\n{"".join(lines)}'


def name_staff(count: int) -> list[str]:
    return [f"maria-gonzalez{number:04}-iphone" for number in range(count)]


def write_guests(names: Iterable[str]) -> str:
    """Return the sections of the node `hub1`, and of these guests of its."""
    text = write_section("hub1", ssh="hub1", guest_net="10.100.0.0/21", guest_endpoint="vpn.example.com")
    for number, name in enumerate(names, start=2):
        address = f"10.100.{number // 256}.{number % 256}"
        text += write_section(name, guest_of="hub1", address=address, public_key=make_key(name))
    return text


def write_company(rules: Iterable[str], *, are_guests: bool = True) -> str:
    """Return a file with 1,000 devices in @staff and in 20 teams, in which the gateway gw1 has the `rules`."""
    names = name_staff(1000)
    text = HEAD + write_section("@staff", members=names)
    for team in range(20):
        text += write_section(f"@team{team}", members=names[team::20])
    text += write_section("*", allow=["@team0:22"])
    text += write_section("gw1", ssh="gw1", routes=["192.168.7.0/24"], allow=list(rules))
    return text + write_guests(names if are_guests else ())
