"""No lookup gets a wrong address, or misses a name that stays, however a resolver's reads and our writes interleave.

A `History` keeps what the file has held after every system call. `read_in_every_way` then lets a resolver take each of
its reads from any of those contents, as long as it doesn't go back in time.
"""

from __future__ import annotations

import heapq
import os
import socket
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from random import Random
from types import ModuleType
from typing import BinaryIO, NamedTuple

import pytest

from privhelper.bounds import Address
from privhelper.hosts import HostsFile, make_banner
from tests.lab.ci import needs

LOCALHOST = b"127.0.0.1 localhost\n"
RELEASE_1_0 = "73a6336b"


class Position(NamedTuple):
    """Where a resolver is between two reads."""

    offset: int = 0
    partial_line: bytes = b""
    has_seen_end: bool = False


Reader = Callable[[Position, bytes], tuple[list[bytes], Position | None]]
"""Reads once from the content, and returns the lines that this completes, and the next position unless it is done."""


def make_stdio_reader(buffer_bytes: int) -> Reader:
    def read(position: Position, content: bytes) -> tuple[list[bytes], Position | None]:
        data = content[position.offset : position.offset + buffer_bytes]
        if not data:
            return [position.partial_line], None
        *lines, partial_line = (position.partial_line + data).split(b"\n")
        return lines, Position(position.offset + len(data), partial_line)

    return read


def read_like_go(position: Position, content: bytes) -> tuple[list[bytes], Position | None]:
    """As `readLine` in net/parse.go, which fills its buffer, and tries again even after it has seen the end."""
    free_bytes = 65536 - len(position.partial_line)
    data = content[position.offset : position.offset + free_bytes]
    if not data:
        return [position.partial_line], None
    lines = (position.partial_line + data).split(b"\n")
    if position.has_seen_end or len(data) < free_bytes:
        return lines, Position(position.offset + len(data), b"", has_seen_end=True)
    return lines[:-1], Position(position.offset + len(data), lines[-1])


READERS = {"glibc": make_stdio_reader(4096), "musl": make_stdio_reader(1024), "Go": read_like_go}


@dataclass
class History:
    """A hosts file, with every content that it has had. Each name only ever has one address."""

    path: Path
    opened: BinaryIO
    random: Random = field(default_factory=lambda: Random(1))
    contents: list[bytes] = field(default_factory=list)
    addresses: dict[str, Address] = field(default_factory=dict)

    def open(self, interface: str = "wgoverlay") -> HostsFile:
        return HostsFile(self.opened.fileno(), make_banner(interface))

    def record(self) -> None:
        self.contents.append(self.path.read_bytes())

    def invent_names(self, count: int) -> list[str]:
        """Return new names of various lengths. Many are the start of another, and a few have IPv6 addresses."""
        names = []
        for _ in range(count):
            names.append(f"{'w' * self.random.choice((1, 1, 1, 4, 9, 30))}{len(self.addresses)}")
            network = self.random.choice(("110.70.0.0", "110.70.0.0", "110.70.0.0", "fd12:3456:789a:1::"))
            self.addresses[names[-1]] = ip_address(network) + len(self.addresses) * 11 + 1
        return names

    def write(self, file: HostsFile, names: Sequence[str]) -> None:
        further = {f"{name}.mesh": self.addresses[name] for name in names}
        file.write({self.addresses[name]: name for name in names}, further)

    def churn(self, file: HostsFile, staying: Sequence[str], visitors: list[str], changes: int) -> None:
        """Let nodes leave, join, or both at once."""
        for _ in range(changes):
            for _ in range(min(self.random.randrange(3), len(visitors))):
                visitors.pop(self.random.randrange(len(visitors)))
            visitors += self.invent_names(self.random.randrange(3))
            self.write(file, [*staying, *visitors])


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[History]:
    path = tmp_path / "hosts"
    path.write_bytes(LOCALHOST)

    def record_after(call: Callable[..., object]) -> Callable[..., object]:
        def recorded(*arguments: object) -> object:
            result = call(*arguments)
            if history.contents:
                history.record()
            return result

        return recorded

    with path.open("r+b") as opened:
        history = History(path, opened)
        monkeypatch.setattr(os, "pwrite", record_after(os.pwrite))
        monkeypatch.setattr(os, "ftruncate", record_after(os.ftruncate))
        yield history


def read_in_every_way(contents: Sequence[bytes], read: Reader, staying: Sequence[str] = ()) -> set[bytes]:
    """Return every line that the resolver can see. Assert that it never passes over a `staying` name."""
    staying_lines = {}  # by their end
    for name in staying:
        name_at = contents[-1].index(f"\t{name}\t".encode())
        end = contents[-1].index(b"\n", name_at)
        staying_lines[end] = contents[-1][contents[-1].rfind(b"\n", 0, name_at) + 1 : end]

    seen: set[bytes] = set()
    visited = set()
    queue = [(0, Position())]  # whatever can follow a position can follow it at its earliest time
    while queue:
        earliest, position = heapq.heappop(queue)
        if position in visited:
            continue
        visited.add(position)

        previous_data = None
        for time, content in enumerate(contents[earliest:], earliest):
            data = content[position.offset : position.offset + 65536]
            if data == previous_data:
                continue
            previous_data = data
            lines, following = read(position, content)
            seen.update(lines)
            reached = following.offset if following else len(contents[-1])
            missed = {line for end, line in staying_lines.items() if position.offset <= end < reached} - set(lines)
            assert not missed
            if following and following not in visited:
                heapq.heappush(queue, (time, following))
    return seen


def list_wrong(lines: set[bytes], addresses: Mapping[str, Address]) -> list[bytes]:
    """Return the lines that give a known name another address. musl also takes short forms, such as 70.0.5."""
    wrong = []
    for line in lines:
        address, *names = line.partition(b"#")[0].decode().split() or [""]
        is_address = False
        with suppress(OSError):
            is_address = bool(
                socket.inet_pton(socket.AF_INET6, address) if ":" in address else socket.inet_aton(address)
            )
        true_addresses = {str(addresses.get(name.removesuffix(".mesh"), address)) for name in names}
        if is_address and true_addresses - {address}:
            wrong.append(line)
    return wrong


def assert_safe(history: History, staying: Sequence[str] = ()) -> None:
    for reader, read in READERS.items():
        lines = read_in_every_way(history.contents, read, staying)
        assert list_wrong(lines, history.addresses) == [], reader
        assert any(b".mesh\t" in line for line in lines)


def pad(size: int) -> bytes:
    """Return that many bytes of the operator's lines."""
    lines = b"0.0.0.0 blocked.example\n" * (size // 24)
    return lines + b"\n" * (size - len(lines))


@pytest.mark.covers("T-49")
@pytest.mark.parametrize("operators_bytes", [0, 200, 960, 1010, 1024, 1040, 1100, 3500])
def test_a_lookup_is_right_from_the_first_name_to_a_stop_and_after_it(history: History, operators_bytes: int) -> None:
    history.path.write_bytes(pad(operators_bytes))
    history.record()
    file = history.open()
    for nodes in (2, 12):
        history.churn(file, [], history.invent_names(nodes), 12)
        file.write({}, at_exit=True)
        assert history.path.read_bytes() == pad(operators_bytes)
    assert_safe(history)


@pytest.mark.covers("T-49")
@pytest.mark.parametrize(("staying", "visitors"), [(1, 2), (15, 15)])
def test_a_name_that_stays_is_always_found(history: History, staying: int, visitors: int) -> None:
    file = history.open()
    leaving, names = history.invent_names(visitors), history.invent_names(staying)
    history.write(file, leaving)
    history.write(file, leaving + names)
    history.record()
    history.churn(file, names, leaving, 30)
    assert_safe(history, names)


@pytest.mark.full
@pytest.mark.parametrize("operators_bytes", [500, 65000, 65200, 70001])
def test_go_gets_no_wrong_address_from_a_file_that_fills_its_buffer_twice(
    history: History, operators_bytes: int
) -> None:
    """Its later reads end wherever the line at the end of its first one makes them."""
    history.path.write_bytes(pad(operators_bytes) + b"0.0.0.0" + b" blocked.example" * 30 + b"\n")
    file = history.open()
    contents = [history.path.read_bytes()]
    for _ in range(5):
        history.write(file, history.invent_names(700))
        contents.append(history.path.read_bytes())
    history.contents = contents
    assert_safe(history)


def test_two_meshes_and_the_operator_do_not_disturb_each_others_lookups(history: History) -> None:
    first, second = history.open(), history.open("wglab")
    history.churn(first, [], history.invent_names(5), 2)
    with history.path.open("ab") as appended:
        appended.write(b"192.0.2.9 printer\n192.0.2.10 scanner\n")
    history.addresses |= {"printer": ip_address("192.0.2.9"), "scanner": ip_address("192.0.2.10")}

    history.record()
    for nodes in (3, 10):
        history.churn(second, [], history.invent_names(nodes), 4)
        history.churn(first, [], history.invent_names(nodes), 4)
    first.write({}, at_exit=True)
    history.churn(second, [], history.invent_names(10), 4)
    second.write({}, at_exit=True)
    assert_safe(history)


@pytest.mark.full
def test_one_change_is_safe_for_a_reader_that_pauses_at_any_byte(history: History) -> None:
    """A read isn't atomic: the kernel can be interrupted while it copies."""
    file = history.open()
    visitors = history.invent_names(6)
    for _ in range(40):
        history.contents = [history.path.read_bytes()]
        history.churn(file, [], visitors, 1)

        lines = set()
        for number, later in enumerate(history.contents):
            for earlier in {history.contents[0], history.contents[max(number - 1, 0)]} - {later}:
                for pause in range(len(earlier) + 1):
                    start = earlier.rfind(b"\n", 0, pause) + 1
                    lines.add(earlier[start:pause] + later[pause : pause + 256].partition(b"\n")[0])
        assert list_wrong(lines, history.addresses) == []


@pytest.mark.parametrize("nodes", [3, 40])
def test_the_file_stops_growing_although_every_name_is_new(history: History, nodes: int) -> None:
    file = history.open()
    names = history.invent_names(nodes)
    for _ in range(300):
        names[history.random.randrange(nodes)] = history.invent_names(1)[0]
        history.write(file, names)

    lines = history.path.read_bytes().splitlines(keepends=True)
    needed_bytes = sum(len(line) for line in lines if not line.startswith(b"#"))
    assert sum(map(len, lines)) < 2 * needed_bytes + 2048
    assert max(map(len, lines)) < 400  # glibc fails a lookup if a line is longer than the caller's buffer


@pytest.fixture
def released(history: History) -> HostsFile:
    """Return the object with which release 1.0.0 writes the file."""
    shown = subprocess.run(
        ["git", "-c", "safe.directory=*", "show", f"{RELEASE_1_0}:privhelper/hosts.py"],
        cwd=Path(__file__).parent,
        capture_output=True,
        check=False,
    )
    needs(shown.returncode == 0, f"git history back to {RELEASE_1_0}")
    module = ModuleType("released_hosts")
    exec(shown.stdout.replace(b"privhelper.addressing", b"privhelper.bounds"), module.__dict__)
    return module.HostsFile(history.opened.fileno(), str(history.path), make_banner("wgoverlay"))


@pytest.mark.parametrize("nodes", [2, 30])
def test_the_file_of_release_1_0_is_taken_over_where_it_is(history: History, released: HostsFile, nodes: int) -> None:
    """Its names lie across the ends of reads, and its end is anywhere."""
    visitors, staying = history.invent_names(nodes), history.invent_names(2)
    history.churn(released, staying, visitors, 5)
    history.record()

    file = history.open()
    history.write(file, [*staying, *visitors])
    assert len(history.contents) == 1
    history.churn(file, staying, visitors, 10)
    history.churn(file, staying, history.invent_names(nodes), 10)
    assert_safe(history, staying)

    file.write({}, at_exit=True)
    history.churn(file, [], history.invent_names(nodes), 3)
    assert_safe(history)


@pytest.mark.parametrize("nodes", [2, 30])
def test_release_1_0_takes_the_file_back(history: History, released: HostsFile, nodes: int) -> None:
    visitors = history.invent_names(nodes)
    history.churn(history.open(), [], visitors, 10)
    history.record()

    history.write(released, visitors)
    assert (len(history.contents), released.read_taken_names()) == (1, {"localhost"})

    history.churn(released, [], visitors, 10)
    enabled = [line.split()[1] for line in history.path.read_text().splitlines()[1:] if not line.startswith("#")]
    assert sorted(enabled) == sorted(f"{name}{suffix}" for name in visitors for suffix in ("", ".mesh"))
    released.write({}, at_exit=True)
    assert history.path.read_bytes() == LOCALHOST
