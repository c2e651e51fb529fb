"""State files as bombs: reading costs a multiple of the file's size, which is limited."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.common.wire.cost import count_lines, measure_memory, report
from wesher.common.state.file import StateFile
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedState, StateError, parse_state

SIZE = 1 << 18
BOMBS = {
    "lists": b'{"Nodes":[' + b"[]," * (SIZE // 3) + b"[]]}",
    "objects": b'{"Nodes":[' + b"{}," * (SIZE // 3) + b"{}]}",
    "objects with a member": b'{"Nodes":[' + b'{"a":1},' * (SIZE // 8) + b"{}]}",
    "floats": b'{"Nodes":[' + b"0.1," * (SIZE // 4) + b"0]}",
    "nodes": b'{"Nodes":[' + b'{"Name":"x","Addr":"::1"},' * (SIZE // 26) + b"0]}",
    "a name with an astral character": b'{"Nodes":[{"Addr":"::1","Name":"' + b"x" * SIZE + b'\\ud83d\\ude00"}]}',
    "blanks": b" " * SIZE,
    "lists in lists": b"[" * SIZE,
    "objects in objects": b'{"a":' * (SIZE // 5),
    "a number without end": b'{"a":' + b"1" * SIZE + b"}",
    "keys": (b'"ClusterKey": "' + b"A" * 43 + b'="\n') * (SIZE // 60),
    "blanks at the place of a key": b"{\n" + b" " * SIZE + b'\n"ClusterKey":' + b" " * SIZE,
}


def parse(data: bytes) -> SavedState | str:
    """Return the state in the file, or the reason why there is none."""
    try:
        return parse_state(data)
    except StateError as error:
        return error.reason


@pytest.mark.parametrize("bomb", BOMBS)
def test_a_state_file_needs_at_most_fifty_times_its_size_in_memory(bomb):
    """Python's smallest JSON objects need so much. The work is at most eight lines of Python for each byte."""
    data = BOMBS[bomb]
    memory, work = measure_memory(lambda: parse(data)), count_lines(lambda: parse(data))
    report(bomb, len(data), lambda: parse(data), memory, work)
    assert memory <= 50 * len(data)
    assert work <= 8 * len(data) + 1000


def test_only_the_beginning_of_a_too_long_state_file_is_read(tmp_path: Path):
    """The file has 100 MiB, and is refused. But the cluster key at its beginning can be used."""
    path = tmp_path / "state.json"
    path.write_bytes(b'{\n  "ClusterKey": "' + b"A" * 43 + b'=",\n')
    with path.open("r+b") as file:
        file.truncate(100 << 20)
    states = []
    memory = measure_memory(lambda: states.append(StateFile(str(path)).load()))
    print(f"{memory / 2**20:.1f} MiB")
    assert memory <= 3 * MAX_STATE_FILE_BYTES
    assert states == [SavedState(bytes(32), (), None)]
    assert states[0].remark == "larger than 16 MiB; only its cluster key can be used"
