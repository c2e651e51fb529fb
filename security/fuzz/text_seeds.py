"""The first inputs of the targets that read people's files, and the messages of commands. seeds.py writes them."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

from security.fuzz.targets import dns_response, guests_file, invitation, json_messages
from tests.unit.common.mesh_file.company import HEAD, OWNER, make_key, write_guests
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.gateway.guests import add_guest

_GOLDEN: Final = Path(__file__).parents[2] / "tests" / "golden" / "1.0"

_KEY: Final = make_key("anna")
_RULES: Final = "web*:5432,anna+bob:22+8000-8099,ci:192.168.7.0/24:443//192.168.7.5,backup1"
_VALUES: Final = ("db1", "10.70.0.5", "10.70.0.0/16", _KEY, "192.0.2.1:7946", "WESHER_MTU", "anna=172.27.80.9", "1.0.0")


def list_dns_responses() -> Iterator[bytes]:
    question = dns_response.QUERY[12:]
    address = b"\xc0\x0c\0\1\0\1\0\0\0\5\0\4\xc0\0\2\1"
    alias = b"\xc0\x0c\0\5\0\1\0\0\0\5\0\4\1a\xc0\x0c"
    for flags in (b"\x81\x80", b"\x83\x80", b"\x81\x83"):  # an answer, a truncated one, and an unknown name
        yield dns_response.QUERY[:2] + flags + b"\0\1\0\2\0\0\0\0" + question + alias + address


def list_mesh_files() -> Iterator[bytes]:
    yield (_GOLDEN / "mesh.toml").read_bytes()
    yield (HEAD + write_guests(["anna"]) + "exit = true\nexpires = 2037-06-11T17:00:00Z\n").encode()
    yield b'["@a"]\r\nmembers = [\r\n  "db1", \'b*\',  # c\r\n]\r\n[db1]  # d\r\nssh = """db1"""\r\n'
    yield b'db1 = { ssh = false, mtu = 1380 }\ndb2.ssh = "ssh://a@b:22"\ndb2.kubectl = "a/b/c"\n'
    yield b'[a]\nssh = "a"\npublic-ports = [443, "80-89"]\npublic-addresses = ["45.33.2.2"]\naddress = "10.70.0.5"\n'
    yield f'[a]\nssh = "a"\nroutes = ["192.168.7.0/24"]\nallow = {json.dumps(_RULES.split(","))}\n'.encode()
    yield b'["*"]\nallow = "a:22,b:80"\nmust-allow = ["a:22"]\nmust-deny = ["c*"]\naccept-routes = ["10.9.0.0/24=a"]\n'
    yield (
        b'["*"]\naliases = ["wiki=a", "nas=10.9.0.2"]\nsplit-dns = ["corp=10.9.0.1"]\n'
        b'[a]\nssh = "a"\nroutes = ["10.9.0.0/24"]\nallow = []\n[b]\nssh = "b"\naccept-routes = ["10.9.0.0/24"]\n'
    )


def list_settings_files() -> Iterator[bytes]:
    for option in OPTIONS_BY_NAME.values():
        yield f"{option.env_var}={option.default or 1}\n".encode()
    yield f"# a comment\nWESHER_OWNER={OWNER.split()[1]}\nWESHER_ALLOW='{_RULES}'\r\n".encode()
    yield b'WESHER_JOIN="db1, [fd00::1]:7946,\\\n192.0.2.1"\nWESHER_ALLOW=a:22,\\\nb:[fd00::/64]:80\nTZ = UTC'
    yield b"WESHER_ROUTES=192.168.7.0/24=192.168.7.1:443\nWESHER_ACCEPT_ROUTES=172.27.80.0/22=hub1+hub2\n"
    yield b"WESHER_GUESTS=anna=172.27.80.9\nWESHER_METRICS=overlay:17946\nWESHER_ADDRESS_RANGE=10.7.0.0/20\n"


def list_tokens() -> Iterator[bytes]:
    for token in json.loads((_GOLDEN / "tokens.json").read_text()).values():
        yield bytes([invitation.IS_TEXT]) + f"> \x1b[1m{token}\r\n".encode()
        yield b"\0" + base64.urlsafe_b64decode(token.partition("_")[2] + "==")[:-4]


def list_json_messages() -> Iterator[bytes]:
    for number, kind in enumerate(json_messages.KINDS):
        yield bytes([number]) + json.dumps(_make_sample(kind)).encode()


def _make_sample(kind: Any) -> object:
    """Return JSON with every field of the type `kind`. A text that none of _VALUES suits is left to the fuzzer."""
    if is_dataclass(kind):
        hints = get_type_hints(kind, include_extras=True)
        return {field.name: _make_sample(hints[field.name]) for field in fields(kind)}

    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        for value in (2_000_000_000, 22) if arguments[0] is int else _VALUES:
            with suppress(ValueError, TypeError, KeyError, AttributeError):
                arguments[1](value)
                return value
    if origin in (Union, UnionType):
        return _make_sample(arguments[0])
    if origin is tuple:
        return [_make_sample(argument) for argument in arguments if argument is not ...]
    if origin is Literal:
        return arguments[0]
    return {bool: True, int: 1, float: 1.5}.get(kind)


def list_guests_files() -> Iterator[bytes]:
    text = "# Managed by the mesh file of wesher@lab, for port 51821\n"
    text += f"[Interface]\nPrivateKey = {_KEY}\nAddress = 172.31.87.1/24, fd00::1/64\nListenPort = 51821\n"
    guest = guests_file.GUEST._replace(name="phone", names="wgoverlay", has_exit=True, is_from_file=True)
    yield add_guest(text, guest._replace(expires_at=2_000_000_000, excepted=guest.reach)).encode()
    yield f"{text}[peer]\r\npublickey={_KEY} # a comment\r\nallowedips=172.31.87.9".encode()


def list_stored_records() -> Iterator[bytes]:
    for name in ("owner.trusted", "wesher.retired-guests"):
        for sample in sorted((_GOLDEN.parent / "stored").glob(f"*/{name}")):
            yield sample.read_bytes()


def list_connections() -> Iterator[bytes]:
    yield from (path.read_bytes() for path in _GOLDEN.parent.glob("stored/*/*.log"))
    yield from (b"[fd00::1]:53/udp", b"7d", b"2027-01-05 17:00+01:00")


def list_small_texts() -> Iterator[bytes]:
    yield f"{OWNER} anna".encode("utf-16")
    for text in (
        _KEY,
        _KEY * 2,
        f"-----BEGIN SSH SIGNATURE-----\n{_KEY}\n-----END SSH SIGNATURE-----\n",
        "0123-4567-89ab-cdef-0123-4567",
        f"net 10.70.0.0/16\nrevoked {_KEY}\n",
        "search example.org\nnameserver fe80::1%eth0\n",
        "10.70.0.5\tdb1\t# ! managed automatically by wesher interface wgoverlay\n",
        "wiki=web1,nas=192.168.7.20,v6=fd00::7",
        "*.office.example=192.168.7.1+fd00::1,lan.=fd00::1+192.168.7.1",
        "gate1,admin@[fd00::1]:2222",
        "ssh -q -p 2222 -W [%h]:%p admin@gate1",
        "table inet filter {\n\tchain input {\n\t\ttype filter hook input priority filter; policy drop;\n"
        '\t\tiifname != "lo" ip saddr { 10.0.0.0/8, 192.0.2.1 } tcp dport { 22, 80-89 } counter accept\n'
        "\t\tct state established,related meta l4proto udp jump other\n\t}\n}\n",
    ):
        yield text.encode()
