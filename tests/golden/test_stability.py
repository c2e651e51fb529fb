"""This version keeps the promises of docs/reference/stability.md to every version that has been recorded."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import get_args

import pytest

from tests.golden.formats import OWNER, STATE, TOKENS, WIRE
from tests.golden.interfaces import CURRENT, LISTS, list_commands, list_json_fields
from wesher.agent.mesh.traversal.datagrams import TraversalMessage
from wesher.common.admission.statements import Certificate, Revocation, Token, read_statement
from wesher.common.mesh_file.guests import GUEST_KEYS, SERVING_KEYS
from wesher.common.mesh_file.inventory import HEAD_KEYS, LOGIN_KEYS
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.wire.extensions import ExtensionMessage, UnknownExtension
from wesher.common.wire.messages import Message
from wesher.warden.owner import is_signed

RECORDINGS = sorted(Path(__file__).parent.glob("[0-9]*.[0-9]*"))

for_each_version = pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)

for_each_example = pytest.mark.parametrize(
    ("name", "data"),
    [
        pytest.param(name, to_bytes(text), id=f"{recording.name} {name}")
        for recording in RECORDINGS
        for file, to_bytes in (("tokens.json", str.encode), ("wire.json", bytes.fromhex))
        for name, text in json.loads((recording / file).read_text()).items()
    ],
)


def test_this_minor_version_is_recorded() -> None:
    assert CURRENT in RECORDINGS, "run: python -m tests.golden.interfaces"


@for_each_version
@pytest.mark.parametrize("file", LISTS)
def test_nothing_has_disappeared(recording: Path, file: str) -> None:
    assert set((recording / file).read_text().splitlines()) - set(LISTS[file]()) == set()


@for_each_example
def test_what_that_version_wrote_means_the_same(name: str, data: bytes) -> None:
    example = (TOKENS | WIRE)[name]
    assert example.read(data) == example.value


@for_each_example
def test_that_version_can_read_what_this_one_writes(name: str, data: bytes) -> None:
    example = (TOKENS | WIRE)[name]
    assert example.write(example.value) == data


@for_each_version
def test_the_state_file_survives_an_upgrade_and_a_downgrade(recording: Path) -> None:
    data = (recording / "state.json").read_bytes()
    state = STATE.read(data)
    assert (state, state.remark) == (STATE.value, None)
    assert json.loads(STATE.write(state)) == json.loads(data)


@for_each_version
def test_what_an_owner_has_signed_stays_valid(recording: Path) -> None:
    statements = STATE.read((recording / "state.json").read_bytes()).statements
    assert [type(read_statement(signed)) for signed in statements] == [Certificate, Token, Revocation]
    assert all(is_signed((OWNER.public_key,), OWNER.net, signed.statement, signed.signature) for signed in statements)


@for_each_version
def test_a_mesh_file_stays_valid_and_its_assertions_hold(recording: Path) -> None:
    content = (recording / "mesh.toml").read_bytes()
    parse_mesh_file(content)
    with pytest.raises(ValueError, match="web1"):
        parse_mesh_file(content.replace(b"web*:5432", b"web*:5433"))


def test_every_key_of_the_mesh_file_has_an_example() -> None:
    """Settings need none, because they are recorded as options."""
    files = [tomllib.loads(path.read_text()) for path in Path(__file__).parent.glob("*/mesh.toml")]
    used = set()
    for file in files:
        for table in (file, *file.values()):
            if isinstance(table, dict):
                used.update(table.keys())
    assert {*HEAD_KEYS, *LOGIN_KEYS, *SERVING_KEYS, *GUEST_KEYS} - used == set()


def test_every_kind_of_message_has_an_example() -> None:
    values = [one.value[0] if isinstance(one.value, tuple) else one.value for one in WIRE.values()]
    kinds = {*get_args(Message), *get_args(ExtensionMessage), *get_args(TraversalMessage)}
    assert kinds - set(map(type, values)) == {UnknownExtension}


def test_the_fields_of_every_json_output_are_listed() -> None:
    commands = {line for line in list_commands() if line.endswith(" --json")}
    assert commands - {line.partition(" .")[0] for line in list_json_fields()} == set()
