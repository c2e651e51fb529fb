"""The hosts file. The operator's lines stay, readers always see whole lines, and an interrupted write loses nothing of
the operator's.

`Disk` records every step of a write, so that a test can stop after each of them.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from privhelper import hosts
from privhelper.bounds import Address
from privhelper.hosts import MAX_FILE, make_banner, parse_names
from tests.contract.served_helper import InlineHelper, make_bounds, make_commands
from tests.unit.warden.helper_with_fakes import PINNED
from wesher.launcher.directories import HostsFileUnavailable, open_hosts_file
from wesher.launcher.helper.warden_start import _remove_go_wesher_names
from wesher.launcher.names import hosts_cleanup
from wesher.launcher.names.hosts_cleanup import RetiredLines
from wesher.warden.helper_client import RemoteHostsFile
from wesher.warden.hosts import ManagedHosts, identify

Line = tuple[Address, str]

WG = "wgoverlay"
BANNER = b"# ! managed automatically by wesher interface wgoverlay"
OLD_BANNER = b"# ! MANAGED AUTOMATICALLY !"


def entry(name: str, address: str = "10.0.0.9") -> Line:
    """Return the address and the name of a line."""
    return ip_address(address), name


def line(name: str, address: str = "10.0.0.9", interface: str = WG) -> bytes:
    """Return a managed line in the form of the Go wesher."""
    return f"{address}\t{name}\t# ! managed automatically by wesher interface {interface}\n".encode()


A, B, C = entry("node-a", "10.0.0.1"), entry("node-b", "10.0.0.2"), entry("node-c", "fd00::3")
LINES = [line("node-a", "10.0.0.1"), line("node-b", "10.0.0.2"), line("node-c", "fd00::3")]


def open_as(fd: int, interface: str = WG) -> RetiredLines:
    """Return the helper's class, extended by root's way to remove its lines."""
    return RetiredLines(fd, make_banner(interface))


def manage(file: RetiredLines, path: Path, host_name: str = "") -> ManagedHosts:
    """Return the warden's view of `file`, through the helper's commands."""
    helper = InlineHelper(make_commands(make_bounds(PINNED), hosts=file))
    return ManagedHosts(RemoteHostsFile(helper), str(path), identify(os.fstat(file._fd)), BANNER, host_name)


def clear(file: RetiredLines) -> None:
    file.remove()


def ended(content: bytes) -> bytes:
    """Return `content` with a final newline, which a file gains when lines are appended to it."""
    return content if content.endswith(b"\n") or not content else content + b"\n"


@contextmanager
def hosts_file(content: bytes, *, interface: str = WG) -> Iterator[tuple[Path, RetiredLines]]:
    """Yield a real file with `content`, and the object under test for it."""
    with TemporaryDirectory() as directory:
        path = Path(directory) / "hosts"
        path.write_bytes(content)
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        try:
            yield path, open_as(fd, interface)
        finally:
            os.close(fd)


# --- files of any kind -------------------------------------------------------------------------------------------

words = st.sampled_from([b"192.168.1.1", b"git", b"::1", b"localhost", b"#", b"# x", b"\0", b"\xff\xfe", b"\t", b"\r"])
operator_lines = st.lists(words, max_size=5).map(b" ".join) | st.binary(max_size=12).map(
    lambda raw: raw.replace(b"\n", b"")
)
interfaces = st.sampled_from(["wg0", "wgoverlay0", "wg"])
foreign_lines = st.builds(
    lambda name, interface: line(name, "10.9.9.9", interface)[:-1], st.sampled_from(["x", "y"]), interfaces
)
own_lines = st.sampled_from([text[:-1] for text in LINES] + [BANNER, b"x " + BANNER + b"  ", b"1 2 " + BANNER * 2])
old_lines = st.sampled_from([b"10.0.0.4\told\t" + OLD_BANNER, OLD_BANNER])
ends = st.sampled_from([b"\n", b"\n", b"\n", b"\r\n"])


@st.composite
def files(draw: st.DrawFn) -> bytes:
    """Draw a file with lines of the operator, of this instance, of others, and with the old banner. The last line may
    lack its end."""
    kinds = st.one_of(operator_lines, operator_lines, own_lines, foreign_lines, old_lines)
    content = b"".join(draw(kinds) + draw(ends) for _ in range(draw(st.integers(0, 8))))
    return content[:-1] if content.endswith(b"\n") and draw(st.booleans()) else content


names = st.sampled_from(["node-a", "node-b", "node-c", "d"])
line_sets = st.lists(
    st.builds(entry, names, st.sampled_from(["10.0.0.1", "10.0.0.2", "fd00::3"])),
    unique_by=(lambda pair: pair[0], lambda pair: pair[1]),
    max_size=4,
)


def is_managed(text: bytes) -> bool:
    """Return whether any instance manages the line. This does not use the module under test."""
    fields = text.strip().rpartition(b"# ! managed automatically by wesher interface ")
    return text.strip().endswith(OLD_BANNER) or (bool(fields[1] and fields[2]) and not fields[2].split()[1:])


def lines_of(content: bytes) -> list[bytes]:
    """Return the lines without their ends."""
    return [text for text in content.split(b"\n") if text]


def split(content: bytes) -> list[bytes]:
    """Return the lines with their ends."""
    pieces = content.split(b"\n")
    return [piece + b"\n" for piece in pieces[:-1]] + [piece for piece in pieces[-1:] if piece]


def operators(content: bytes) -> bytes:
    """Return the operator's bytes of a file, in order."""
    return b"".join(piece for piece in split(content) if not is_managed(piece))


def without_ours(content: bytes) -> bytes:
    """Return the file without the lines of this instance."""
    return b"".join(piece for piece in split(content) if not piece.strip().endswith(BANNER))


def ours_in(content: bytes) -> list[bytes]:
    """Return the lines of this instance that are on, in order."""
    return [piece for piece in split(content) if piece.strip().endswith(BANNER) and not piece.startswith(b"#")]


def text_of(lines: Sequence[Line]) -> set[bytes]:
    """Return the managed lines of a set."""
    return {line(name, str(address)) for address, name in lines}


def meaning(content: bytes) -> set[tuple[bytes, ...]]:
    """Return what a resolver reads from a file: the fields of each line that has an address and a name."""
    found = (text.split(b"\0")[0].split(b"#")[0].split() for text in content.split(b"\n"))
    return {tuple(fields) for fields in found if len(fields) > 1}


CRLF = b"127.0.0.1 localhost\r\n192.168.1.1 git\r\n"
MEGABYTE = b"".join(b"192.168.%d.%d host-%d # a comment\n" % (i >> 8 & 255, i & 255, i) for i in range(27000))
INTERLEAVED = b"127.0.0.1 localhost\n" + LINES[0] + b"192.168.1.1 git\n" + LINES[1] + b"192.168.1.2 wiki"


@pytest.mark.full
@given(files(), st.lists(line_sets, max_size=4))
@example(CRLF, [[A]])
@example(b"127.0.0.1 localhost", [[A]])
@example(b"", [[A]])
@example(b"\n\n\n", [[A]])
@example(b"a\0b\nc\n", [[A]])
@example(INTERLEAVED, [[A], [B]])
@example(b"1.2.3.4 x " + BANNER + b"\rmore\n", [[A]])
@example(b"a\n" + LINES[0][:-1], [[B]])
def test_the_end_of_wesher_leaves_every_byte_of_the_others(content: bytes, sets: list[list[Line]]) -> None:
    """Each line of the operator and of other instances is in its place. The file may gain a final newline."""
    with hosts_file(content) as (path, file):
        for lines in sets:
            file.write(dict(lines))
            assert text_of(lines) == set(ours_in(path.read_bytes()))
            assert len(lines) == len(ours_in(path.read_bytes()))
        clear(file)
        assert path.read_bytes() in (without_ours(content), ended(without_ours(content)))


edits = st.one_of(
    st.tuples(st.just("set"), line_sets),
    st.tuples(st.just("restart"), st.none()),
    st.tuples(st.just("append"), st.sampled_from([b"192.168.1.7 new\n", b"192.168.1.8 no-end", b"\n", b"# x\n"])),
)


@given(files(), st.lists(edits, max_size=12))
@example(b"a", [("set", [A]), ("append", b"b"), ("set", [B]), ("restart", None), ("append", b"c"), ("set", [])])
@example(LINES[0][:-1], [("append", b"192.168.1.7 new\n")])
def test_lines_that_the_operator_appends_meanwhile_stay_to_the_byte(
    content: bytes, actions: list[tuple[str, object]]
) -> None:
    """`echo 192.168.1.7 new >>/etc/hosts` writes behind wesher's lines. wesher may be killed and started again."""
    expected = without_ours(content)
    with hosts_file(content) as (path, first):
        current = first
        current.write({})
        for verb, what in actions:
            if verb == "set":
                current.write(dict(what))
            elif verb == "restart":
                current = open_as(first._fd)
            else:
                if path.read_bytes().endswith(b"\n") and expected and not expected.endswith(b"\n"):
                    expected += b"\n"  # this text begins a line, because wesher has ended the one before
                with path.open("ab") as edited:
                    edited.write(what)
                expected += what
        clear(current)
        assert path.read_bytes() in (expected, ended(expected))


def test_a_line_that_is_appended_while_the_helper_gives_back_its_room_stays() -> None:
    """The operator's program takes no lock."""
    printer, pattern = b"192.0.2.9 printer\n", hosts._MARK_LINE
    with hosts_file(b"") as (path, file):
        file.write(dict([A]))

        def match(content: bytes, offset: int) -> object:
            with path.open("ab") as edited:
                edited.write(printer)
            return pattern.match(content, offset)

        with mock.patch.object(hosts, "_MARK_LINE", mock.Mock(match=match, finditer=pattern.finditer)):
            file.write({}, at_exit=True)
        assert operators(path.read_bytes()) == printer


def test_no_line_moves_while_another_program_has_the_file_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be a resolver between two reads. The names are disabled all the same."""
    monkeypatch.setattr(hosts_cleanup, "LEASE_TIMEOUT_S", 0.02)
    with hosts_file(INTERLEAVED) as (path, file):
        with path.open("rb"):
            clear(file)
        assert (path.stat().st_size, ours_in(path.read_bytes())) == (len(INTERLEAVED), [])
        clear(file)
        assert path.read_bytes() == operators(INTERLEAVED)


def test_no_program_can_open_the_file_while_lines_move() -> None:
    with hosts_file(INTERLEAVED) as (path, file):
        refused_writes = []

        def try_to_open(fd: int, data: bytes, offset: int, write: Callable[..., int] = os.pwrite) -> int:
            if data.startswith(b"##"):  # the old place of the lines is overwritten
                with pytest.raises(BlockingIOError):
                    os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                refused_writes.append(offset)
            return write(fd, data, offset)

        with mock.patch.object(os, "pwrite", try_to_open):
            clear(file)
        assert refused_writes
        assert path.read_bytes() == operators(INTERLEAVED)


@pytest.mark.covers("C-92")
@given(files(), st.lists(line_sets, max_size=4))
def test_only_managed_lines_are_written_before_the_end(content: bytes, sets: list[list[Line]]) -> None:
    """Each byte of the operator's keeps its offset, and is not even written again."""
    with hosts_file(content) as (path, file):
        for lines in sets:
            before = path.read_bytes()
            with Disk() as disk:
                file.write(dict(lines))
            offset = 0
            for piece in split(before):
                if not is_managed(piece):
                    end = offset + len(piece)
                    assert piece == path.read_bytes()[offset:end]
                    assert {True} >= {at + len(data) <= offset or at >= end for verb, at, data in disk.steps}
                offset += len(piece)


@given(files(), line_sets)
def test_writing_the_same_lines_again_changes_nothing(content: bytes, lines: list[Line]) -> None:
    """This holds even if the operator's last line had no end."""
    with hosts_file(content) as (path, file):
        file.write(dict(lines))
        once = path.read_bytes()
        file.write(dict(lines))
        assert once == path.read_bytes()


@given(files(), line_sets)
def test_the_lines_of_other_instances_stay_in_their_order(content: bytes, lines: list[Line]) -> None:
    """Lines with the old banner stay, too, because they may belong to the other instance."""
    others = [piece for piece in lines_of(content) if is_managed(piece) and not piece.strip().endswith(BANNER)]
    with hosts_file(content) as (path, file):
        file.write(dict(lines))
        now = lines_of(path.read_bytes())
    assert others == [piece for piece in now if is_managed(piece) and not piece.strip().endswith(BANNER)]


@pytest.mark.covers("C-91")
def test_lines_with_the_old_banner_are_removed_only_by_the_launcher() -> None:
    """The Go wesher 0.2 left them. The launcher knows whether they may belong to another instance."""
    content = b"127.0.0.1 localhost\n10.0.0.4\told\t" + OLD_BANNER + b"\n"
    with hosts_file(content) as (path, file):
        file.write(dict([A]))
        assert without_ours(path.read_bytes()) == content
        _remove_go_wesher_names(file._fd)
        assert (without_ours(path.read_bytes()), ours_in(path.read_bytes())) == (b"127.0.0.1 localhost\n", LINES[:1])


def test_a_banner_belongs_to_exactly_one_interface() -> None:
    """The interface `wg` is not `wgoverlay`, although the names begin in the same way."""
    theirs = line("x", interface="wgoverlay0") + line("y", interface="wg")
    quoted = b"10.0.0.1 z " + BANNER + b" and more\n# about " + OLD_BANNER + b" lines\n"
    with hosts_file(theirs + quoted + LINES[0]) as (path, file):
        assert {"z"} == parse_names(file.read())
        clear(file)
        assert theirs + quoted == path.read_bytes()


@pytest.mark.parametrize("interface", ["wg!", "!", "wg.+", "w(g"])
def test_an_interface_name_may_have_special_characters(interface: str) -> None:
    """Another instance may use such a name. Its lines are still managed lines."""
    theirs = line("x", interface=interface)
    assert frozenset() == parse_names(theirs)
    with hosts_file(theirs + LINES[0], interface=interface) as (path, file):
        clear(file)
        assert LINES[0] == path.read_bytes()


@pytest.mark.parametrize("length", range(len(BANNER) + 2))
def test_an_operators_line_of_any_length_stays(length: int) -> None:
    """The line stays even if it is as long as a banner, and ends with the name of the interface."""
    content = b"x" * length + WG.encode() + b"\n"
    with hosts_file(content) as (path, file):
        file.write({})
        assert content == path.read_bytes()


def test_the_operators_last_line_gets_an_end_only_if_there_are_names() -> None:
    """Otherwise the file would change without a reason."""
    with hosts_file(b"127.0.0.1 localhost") as (path, file):
        file.write({})
        assert b"127.0.0.1 localhost" == path.read_bytes()


@pytest.mark.covers("C-90")
def test_a_managed_line_is_the_same_as_in_the_go_wesher() -> None:
    """So each program recognises the lines of the other. The lines are sorted, so equal sets give equal files."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file):
        file.write(dict([C, A, B]))
        assert LINES == ours_in(path.read_bytes())


def test_scattered_managed_lines_are_used_where_they_are() -> None:
    """The Go wesher leaves them between the operator's lines. Those that no peer needs are comments until the end."""
    with hosts_file(INTERLEAVED + b"\n") as (path, file):
        file.write(dict([B, C]))
        off = b"#" + b"*" * len(b"0.0.0.1\tnode-a\t") + BANNER + b"\n"
        assert path.read_bytes().startswith(INTERLEAVED.replace(LINES[0], off) + b"\n")
        assert ours_in(path.read_bytes()) == LINES[1:]
        clear(file)
        assert operators(INTERLEAVED) + b"\n" == path.read_bytes()


@pytest.mark.parametrize("operators_line", [b"", b"192.168.1.9 late\n"])
def test_lines_do_not_pile_up_while_members_change_their_names(operators_line: bytes) -> None:
    """A mesh runs for months, and one member never changes. A line of the operator in between makes no difference."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file):
        file.write(dict([A, B]))
        with path.open("ab") as edited:
            edited.write(operators_line)
        for number in range(300):
            file.write(dict([B, entry(f"a{'b' * (number % 50)}-{number}"), entry(f"c-{number}", "10.0.0.8")]))
            assert path.stat().st_size <= 2 * hosts.READ_BYTES + 100
        clear(file)
        assert b"127.0.0.1 localhost\n" + operators_line == path.read_bytes()


def test_a_name_that_has_gone_is_not_even_in_a_comment() -> None:
    with hosts_file(b"") as (path, file):
        file.write(dict([A, B]))
        file.write(dict([B]))
        assert b"node-a" not in path.read_bytes()


@pytest.mark.parametrize(
    "content", [MEGABYTE, LINES[0] + MEGABYTE, MEGABYTE[:-1]], ids=["plain", "managed line first", "no line end"]
)
def test_a_file_of_a_megabyte_works_like_a_short_one(content: bytes) -> None:
    """Block lists are that long."""
    with hosts_file(content) as (path, file):
        file.write(dict([A]))
        assert [LINES[0]] == ours_in(path.read_bytes())
        clear(file)
        assert ended(operators(content)) == ended(path.read_bytes())


def test_a_file_that_is_too_large_is_an_error_and_stays_unchanged() -> None:
    """No real hosts file is that long."""
    with hosts_file(b"#" * (MAX_FILE + 1)) as (path, file):
        for call in (manage(file, path).read_taken_names, lambda: file.write(dict([A]))):
            with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
                call()
        assert MAX_FILE + 1 == path.stat().st_size
        os.truncate(path, MAX_FILE)
        assert frozenset() == parse_names(file.read())


def test_an_unchanged_set_writes_nothing() -> None:
    """There is no write and no sync, also after a start."""
    with hosts_file(b"127.0.0.1 localhost\n") as (_, file), Disk() as disk:
        file.write(dict([A, B]))
        disk.steps.clear()
        file.write(dict([B, A]))
        assert [] == disk.steps


@pytest.mark.parametrize(
    "content",
    [
        b"".join(reversed(LINES)),
        b"127.0.0.1 localhost\n",
        LINES[0] * 2 + LINES[1],
        LINES[0] + b"#" + LINES[1][1:],
        LINES[0] + LINES[1].rstrip(b"\n"),
        LINES[0] + line("node-b", "10.0.0.2", "wg-other"),
    ],
)
def test_a_line_that_another_program_has_altered_is_written_again(content: bytes) -> None:
    with hosts_file(b"") as (path, file):
        file.write(dict([A, B]))
        path.write_bytes(content)  # in place, as container engines write it
        file.write(dict([A, B]))
        assert sorted(ours_in(path.read_bytes())) == LINES[:2]


@pytest.mark.parametrize(("except_for", "staying"), [([], []), (["other"], []), (["node-a", "wiki"], LINES[:1])])
def test_the_lines_for_one_address_are_disabled_without_a_lock_or_disk_space(
    except_for: list[str], staying: list[bytes]
) -> None:
    similar = [line("longer", "110.0.0.1"), line("later", "10.0.0.11")]
    theirs = b"10.0.0.1\toperator\n" + line("x", "10.0.0.1", "wg9")
    content = b"".join([LINES[0], line("twin", "10.0.0.1"), theirs, *similar])
    with hosts_file(content) as (path, file), path.open("r+b") as other:
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
        file.disable(A[0], except_for=except_for)
        assert ours_in(path.read_bytes()) == staying + similar
        assert (without_ours(path.read_bytes()), path.stat().st_size) == (theirs, len(content))


def test_only_lines_from_the_first_changed_one_are_written() -> None:
    """The operator's bytes and the lines before it are not touched."""
    with hosts_file(b"127.0.0.1 localhost\n") as (_, file), Disk() as disk:
        file.write(dict([A, B]))
        disk.steps.clear()
        file.write(dict([A, C]))
        kept = len(b"127.0.0.1 localhost\n" + LINES[0])
        assert {True} == {offset >= kept for verb, offset, _ in disk.steps if verb != "sync"}


@pytest.mark.parametrize("appended", [b"", b"192.0.2.1 printer\n"])
def test_no_line_moves_at_an_exit_that_keeps_the_names(appended: bytes) -> None:
    """The service's stop. A lookup that missed a name would ask the DNS."""
    with hosts_file(b"#" * hosts.READ_BYTES + b"\n") as (path, file):
        file.write(dict([A, B, C]))
        file.write(dict([B, C]))
        before = path.read_bytes() + appended
        path.write_bytes(before)
        file.write(dict([B, C]), at_exit=True)
        assert path.read_bytes() == before


def test_an_empty_line_that_the_operator_adds_is_kept() -> None:
    """Before that, the file had no line of the operator."""
    with hosts_file(b"") as (path, file):
        file.write(dict([A]))
        path.write_bytes(b"\n" + path.read_bytes())
        clear(file)
        assert b"\n" == path.read_bytes()


# --- names -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", set()),
        (b"127.0.0.1 localhost\n", {"localhost"}),
        (b"127.0.0.1\tA  b\tC.d", {"a", "b", "c.d"}),
        (b"192.168.1.1 git # wiki\n", {"git"}),
        (b"192.168.1.1 git#wiki\n", {"git"}),
        (b"# 192.168.1.1 git\n", set()),
        (b"192.168.1.1\n", set()),
        (b"  192.168.1.1 git\r\n192.168.1.2 wiki\r\n", {"git", "wiki"}),
        (b"192.168.1.1 git\rwiki\n", {"git", "wiki"}),
        (b"192.168.1.1\vgit\fwiki\n", {"git", "wiki"}),
        (b"192.168.1.1 git\0\n", {"git"}),
        (b"192.168.1.1 g\xc3\xaft ok\n", {"g\ufffd\ufffdt", "ok"}),
    ],
)
def test_the_names_in_the_operators_lines_are_taken(content: bytes, expected: set[str]) -> None:
    """Lines are split as by a resolver: at white space. A `#` begins a comment, and a NUL ends a text."""
    assert expected == parse_names(content)


@given(files())
def test_every_name_that_a_resolver_finds_is_taken(content: bytes) -> None:
    """This concerns only the operator's lines."""
    seen = {name.decode("ascii", "replace").lower() for fields in meaning(operators(content)) for name in fields[1:]}
    assert seen <= parse_names(content) == parse_names(operators(content))


def test_names_in_managed_lines_are_not_taken() -> None:
    """This holds for the lines of every instance."""
    content = b"192.168.1.1 git\n" + line("node-a") + line("node-x", interface="wg9") + b"1.2.3.4 o " + OLD_BANNER
    with hosts_file(content) as (_, file):
        assert {"git"} == parse_names(file.read())


# --- the file itself ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["renamed over", "unlinked", "moved away", "kept as a copy"])
def test_a_replaced_file_is_noticed_and_nothing_is_written(how: str) -> None:
    """An editor has put another file there. The open file has another name now, or none."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file), Disk() as disk:
        managed = manage(file, path)
        other = path.with_name("other")
        if how == "renamed over":
            other.write_bytes(b"127.0.0.1 new\n")
            other.rename(path)
        elif how == "unlinked":
            path.unlink()
        else:
            path.rename(other)
            if how == "kept as a copy":
                path.write_bytes(b"127.0.0.1 new\n")
        with pytest.raises(OSError, match="replaced"):
            managed.write(dict([A]))
        assert managed.has_replacement() is (how in ("renamed over", "kept as a copy"))
        assert [] == disk.steps
        assert how == "unlinked" or b"node-a" not in (path if path.exists() else other).read_bytes()


def test_a_mounted_file_that_was_deleted_on_the_host_counts_as_replaced() -> None:
    """A container still finds the old file at the path after the host has put another one in its place."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, _), path.open("r+b") as opened, Disk() as disk:
        path.unlink()
        mounted = manage(open_as(opened.fileno()), Path(f"/proc/self/fd/{opened.fileno()}"))
        with pytest.raises(OSError, match="replaced"):
            mounted.write(dict([A]))
        assert [] == disk.steps


def test_the_hosts_file_is_open_only_in_this_process(tmp_path: Path) -> None:
    """This process can read and write it. Programs that it starts later do not inherit it."""
    path = tmp_path / "hosts"
    path.write_bytes(b"127.0.0.1 localhost\n")
    fd = open_hosts_file(str(path))
    try:
        assert not os.get_inheritable(fd)
        open_as(fd).write(dict([A]))
    finally:
        os.close(fd)
    assert LINES[:1] == ours_in(path.read_bytes())


def _make_symlink(path: Path) -> None:
    path.with_name("real").write_bytes(b"127.0.0.1 localhost\n")
    path.symlink_to("real")


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: None, "cannot be opened"),
        (_make_symlink, r"cannot be opened \(it is a symbolic link\)"),
        (Path.mkdir, "cannot be opened"),
        (os.mkfifo, "is not a regular file"),
    ],
    ids=["nothing", "symlink", "directory", "FIFO"],
)
def test_only_a_regular_file_is_accepted_as_the_hosts_file(
    tmp_path: Path, make: Callable[[Path], None], why: str
) -> None:
    """The error has one line, and no descriptor stays open."""
    path = tmp_path / "hosts"
    make(path)
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(HostsFileUnavailable, match=f"^{path} {why}"):
        open_hosts_file(str(path))
    assert before == len(os.listdir("/proc/self/fd"))


@pytest.mark.root
def test_a_hosts_file_of_another_user_is_refused(tmp_path: Path) -> None:
    """The owner of the file could write any names into it, and change the managed lines."""
    path = tmp_path / "hosts"
    path.write_bytes(b"127.0.0.1 localhost\n")
    os.chown(path, 61003, 61003)
    with pytest.raises(HostsFileUnavailable, match="belongs to root"):
        open_hosts_file(str(path))


FLOCK = struct.pack("@hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
UNLOCK = struct.pack("@hhqqi4x", fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0)


@pytest.mark.parametrize(
    "where", [(0, 0), (0, 1), (1 << 40, 1)], ids=["whole file", "first byte", "far behind the end"]
)
def test_a_lock_of_another_process_is_an_error_after_a_limited_time(
    monkeypatch: pytest.MonkeyPatch, where: tuple[int, int]
) -> None:
    """Every local user can lock the file. Nothing is written then, and the next write works."""
    monkeypatch.setattr(hosts, "LOCK_TIMEOUT_S", 0.05)
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file), path.open("r+b") as other:
        lock = struct.pack("@hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, *where, 0)
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, lock)
        with pytest.raises(BlockingIOError):
            file.write(dict([A]))
        assert b"127.0.0.1 localhost\n" == path.read_bytes()
        other.close()
        file.write(dict([A]))


@pytest.mark.parametrize(
    "last_line", [b"192.0.2.1 printer", b"#0.0.0.2\tnod"], ids=["the operator's", "torn by kill -9"]
)
def test_an_open_last_line_is_ended_even_if_no_name_is_missing(last_line: bytes) -> None:
    """Otherwise it would swallow what the operator appends, and every later write would need the lock."""
    with hosts_file(LINES[0] + last_line) as (path, file), path.open("r+b") as other:
        file.write(dict([A]))
        assert path.read_bytes() == LINES[0] + last_line + b"\n"

        fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
        assert not file.write(dict([A]))


def test_the_helper_waits_for_a_lock_that_is_released_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another instance locks the file only for a short time."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file), path.open("r+b") as other:
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
        monkeypatch.setattr(hosts.time, "sleep", lambda _: fcntl.fcntl(other, fcntl.F_OFD_SETLK, UNLOCK))
        file.write(dict([A]))


def test_all_managed_lines_can_be_removed_from_a_locked_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """A name must not outlive its blocked address. If the file was replaced, the caller gets an error, because the new
    file may have the lines."""
    monkeypatch.setattr(hosts, "LOCK_TIMEOUT_S", 0.05)
    with hosts_file(b"127.0.0.1 localhost") as (path, file), path.open("r+b") as other:
        for held in (True, False):
            file.write(dict([A, B]))
            if held:
                fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
            clear(file)
            assert b"127.0.0.1 localhost\n" == path.read_bytes()
            fcntl.fcntl(other, fcntl.F_OFD_SETLK, UNLOCK)
        file.write(dict([A]))
        managed = manage(file, path)
        moved = path.rename(path.with_name("moved"))
        with pytest.raises(OSError, match="replaced"):
            managed.write({}, at_exit=True)
        assert b"node-a" in moved.read_bytes()


def test_removed_names_have_no_effect_even_if_the_file_is_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tunnels of these names are removed in any case. The next write that works removes the lines."""
    monkeypatch.setattr(hosts, "LOCK_TIMEOUT_S", 0.05)
    with hosts_file(INTERLEAVED) as (path, file), path.open("r+b") as other:
        file.write(dict([A, B, C]))
        everything = meaning(path.read_bytes())
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
        with pytest.raises(BlockingIOError):
            file.write(dict([B, entry("node-d")]))
        assert everything - meaning(path.read_bytes()) == meaning(LINES[0] + LINES[2])
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, UNLOCK)
        file.write(dict([B]))
        assert meaning(path.read_bytes()) == meaning(operators(INTERLEAVED) + b"\n" + LINES[1])
        other.close()
        clear(file)
        assert ended(path.read_bytes()) == ended(operators(INTERLEAVED))


@pytest.mark.parametrize("how", ["another set", "clear"])
def test_removed_names_have_no_effect_even_on_a_full_disk(how: str) -> None:
    """An agent may fill the disk. A new line needs space. At the end, the operator's lines behind ours need it, too."""
    with hosts_file(INTERLEAVED) as (path, file):

        def in_place(fd: int, data: bytes, offset: int, write: Callable[..., int] = os.pwrite) -> int:
            if offset + len(data) > os.fstat(fd).st_size:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return write(fd, data, offset)

        with mock.patch.object(os, "pwrite", in_place), pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            clear(file) if how == "clear" else file.write(dict([B, C]))
        kept = meaning(LINES[1]) if how == "another set" else set()
        assert meaning(path.read_bytes()) == meaning(operators(INTERLEAVED)) | kept
        clear(file)
        assert ended(path.read_bytes()) == ended(operators(INTERLEAVED))


def test_the_file_is_locked_during_a_write_and_released_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock is also released if the write fails."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file), path.open("r+b") as other:

        def look(*_: object) -> int:
            with pytest.raises(BlockingIOError):
                fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)
            raise OSError(errno.ENOSPC, "full")

        with mock.patch.object(os, "pwrite", look), pytest.raises(OSError, match="full"):
            file.write(dict([A]))
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, FLOCK)


# --- interrupted writes ------------------------------------------------------------------------------------------

Step = tuple[str, int, bytes]


class Disk:
    """A disk that records writes and truncations. After `full_in(n)`, n steps work, and the next write is cut short."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self._left: int | None = None
        self._patches = [
            mock.patch.object(os, "pwrite", self._pwrite),
            mock.patch.object(os, "ftruncate", self._ftruncate),
            mock.patch.object(os, "fsync", self._fsync),
        ]
        self._real: tuple[Callable[..., int], Callable[..., None]] = os.pwrite, os.ftruncate

    def __enter__(self) -> Disk:
        for patch in self._patches:
            patch.start()
        return self

    def __exit__(self, *_: object) -> None:
        for patch in self._patches:
            patch.stop()

    def full_in(self, steps: int) -> None:
        """Let the next `steps` work, and all writes after them fail. A file can still be cut short."""
        self._left = steps

    def _is_full(self) -> bool:
        if self._left is None:
            return False
        self._left -= 1
        return self._left < 0

    def _pwrite(self, fd: int, data: bytes, offset: int) -> int:
        if self._is_full():
            if self._left == -1 and len(data) > 1:
                data = data[: len(data) // 2]  # like the kernel, write a part first
                self._left = 0
            else:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.steps.append(("write", offset, bytes(data)))
        return self._real[0](fd, data, offset)

    def _ftruncate(self, fd: int, length: int) -> None:
        self.steps.append(("cut", length, b""))
        self._real[1](fd, length)

    def _fsync(self, fd: int) -> None:
        if self._is_full():
            self._left = 0
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.steps.append(("sync", 0, b""))


def contents_after(content: bytes, steps: Sequence[Step]) -> bytes:
    """Return what the file has after these steps."""
    return list(states(content, steps))[-1]


def states(content: bytes, steps: Sequence[Step]) -> Iterator[bytes]:
    """Yield every content that the file has had: after each step, and after each byte of each write."""
    now = bytearray(content)
    yield bytes(now)
    for verb, offset, data in steps:
        if verb == "cut":
            del now[offset:]
            assert len(now) == offset, "a file is never made longer by truncation"
        for i, byte in enumerate(data):
            now[offset + i : offset + i + 1] = bytes((byte,))
            yield bytes(now)
        yield bytes(now)


def check_states(content: bytes, new: bytes, steps: Sequence[Step]) -> None:
    """Check all contents that the file has had. The operator's lines are always there. Every other line with a meaning
    is an old or a new one. A name that stays is never missing, except if another program has altered its line."""
    operator = set(lines_of(operators(content)))
    altered = (piece for piece in split(content) if piece.rstrip().endswith(BANNER) and piece not in LINES)
    allowed, staying = meaning(content) | meaning(new), meaning(content) & meaning(new) - meaning(b"".join(altered))
    for state in states(content, steps):
        assert operator <= set(lines_of(state))
        assert meaning(state) <= allowed
        assert meaning(operators(content)) | staying <= meaning(state)


def check_every_end(content: bytes, first: Sequence[Line], second: Sequence[Line]) -> None:
    """Write two sets, and remove them. Check each content on the way, and what a new helper makes of it after a kill.

    A kill between two system calls leaves no trace. One in the middle of a call can leave a comment. If the last step
    is moving the operator's lines, some can be there twice.
    """
    with hosts_file(content) as (path, file):
        for lines in (first, second, None):
            before = path.read_bytes()
            with Disk() as disk:
                clear(file) if lines is None else file.write(dict(lines))
            check_states(before, path.read_bytes(), disk.steps)
            whole = {contents_after(before, disk.steps[:count]) for count in range(len(disk.steps) + 1)}
            for killed in whole | set(states(before, disk.steps)):
                with hosts_file(killed) as (again, fresh), mock.patch.object(os, "fsync"):  # it runs thousands of times
                    fresh.write(dict(second))
                    assert text_of(second) == set(ours_in(again.read_bytes()))
                    assert len(second) == len(ours_in(again.read_bytes()))
                    clear(fresh)
                    left = again.read_bytes()
                assert meaning(operators(content)) == meaning(left)
                assert not ours_in(left)
                if killed in whole and lines is not None:
                    assert ended(without_ours(content)) == ended(left)
        assert ended(without_ours(content)) == ended(path.read_bytes())


KILLED = [
    (b"127.0.0.1 localhost\n", [A, B], [B, C]),
    (b"127.0.0.1 localhost", [A, B], [C]),
    (INTERLEAVED, [A, B], []),
    (INTERLEAVED + b"\n", [C], [A]),
    (LINES[0] + b"10.0.0.1 very-similar\n", [A], [B]),
    (b"127.0.0.1 localhost\n", [B], [A, B, C]),
    (b"127.0.0.1 localhost\n", [A, B, C], [B, C]),
    (LINES[0] + b"\n\n \n#\n1.1.1.1 one\0two\r\n" + LINES[1] + b"2.2.2.2 two", [A], [B]),
    (b"", [A, B, C], []),
]


@pytest.mark.full
@pytest.mark.covers("T-15", "T-49")
@pytest.mark.parametrize(("content", "first", "second"), KILLED)
def test_a_write_can_be_killed_after_any_byte(content: bytes, first: list[Line], second: list[Line]) -> None:
    """The operator's lines stay, no half line has a meaning, and the next helper repairs the file."""
    check_every_end(content, first, second)


@settings(max_examples=25)
@given(files(), line_sets, st.booleans())
def test_a_reader_finds_valid_lines_after_any_byte_of_a_write(content: bytes, lines: list[Line], is_long: bool) -> None:
    """Readers do not lock the file."""
    content = b"#" * hosts.READ_BYTES * is_long + b"\n" + content
    with hosts_file(content) as (path, file), Disk() as disk:
        file.write(dict(lines))
        check_states(content, path.read_bytes(), disk.steps)


@pytest.mark.covers("T-15")
@settings(max_examples=50)
@given(files(), line_sets, line_sets)
def test_the_operators_bytes_are_restored_after_a_kill(content: bytes, first: list[Line], second: list[Line]) -> None:
    """The helper was killed between any two system calls. The next one stops properly."""
    with hosts_file(content) as (path, file):
        file.write(dict(first))
        before = path.read_bytes()
        with Disk() as disk:
            file.write(dict(second))
    for count in range(len(disk.steps) + 1):
        with hosts_file(contents_after(before, disk.steps[:count])) as (path, fresh), mock.patch.object(os, "fsync"):
            clear(fresh)
            assert ended(operators(content)) == ended(operators(path.read_bytes()))


@pytest.mark.parametrize("space", [*range(0, 420, 15), *range(800, 1100, 50)])
@pytest.mark.parametrize("content", [b"127.0.0.1 localhost", INTERLEAVED, INTERLEAVED + b"\n"])
def test_a_file_is_restored_after_the_disk_was_full(space: int, content: bytes) -> None:
    """Bytes that are there can be changed on a full disk, and the file can become shorter."""
    most, write = len(content) + space, os.pwrite

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        if offset >= most:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(fd, data[: most - offset], offset)

    with hosts_file(content) as (path, file):
        with mock.patch.object(os, "pwrite", pwrite):
            for lines in ([A, B, C], [B], [entry("node-d"), B]):
                with suppress(OSError):
                    file.write(dict(lines))
                assert meaning(operators(content)) <= meaning(path.read_bytes())
                assert meaning(path.read_bytes()) <= meaning(b"\n".join([operators(content), *text_of(lines)]))
            with suppress(OSError):
                clear(file)
            assert meaning(operators(content)) == meaning(path.read_bytes())
        clear(file)
        assert ended(operators(content)) == ended(path.read_bytes())


@pytest.mark.parametrize("works", range(14))
@pytest.mark.parametrize(("content", "first", "second"), KILLED)
def test_a_full_disk_loses_no_line(works: int, content: bytes, first: list[Line], second: list[Line]) -> None:
    """The error is reported, and readers always see whole lines. When there is space again, the names come back."""
    with hosts_file(content) as (path, file):
        with Disk() as disk:
            disk.full_in(works)
            try:
                file.write(dict(first))
                reported = False
            except OSError:
                reported = True
            check_states(content, b"\n".join([operators(content), *text_of(first)]), disk.steps)
        if not reported:
            assert meaning(operators(content)) | meaning(
                b"".join(line(name, str(address)) for address, name in first)
            ) == (meaning(path.read_bytes()))
        file.write(dict(second))
        assert meaning(operators(content)) == meaning(operators(path.read_bytes()))
        assert len(second) == len(ours_in(path.read_bytes()))


def test_moved_lines_are_on_disk_before_their_old_place_is_overwritten() -> None:
    """The power can fail, too. So there is a sync after the copy is written, and another one before the copy is cut
    off."""
    with hosts_file(INTERLEAVED) as (_, file), Disk() as disk:
        clear(file)
    moving = [step for step in disk.steps if len(step[2]) != 1]  # one byte turns a line on or off
    verbs = ["over" if verb == "write" and at < len(INTERLEAVED) else verb for verb, at, _ in moving]
    assert ["over", "sync", "write", "sync", "over", "sync", "cut", "sync"] == [verb for verb, _ in groupby(verbs)]


def test_a_full_disk_leaves_the_operators_file_unchanged() -> None:
    """Half a managed line is cut off again."""
    with hosts_file(b"127.0.0.1 localhost") as (path, file), Disk() as disk:
        disk.full_in(0)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            file.write(dict([A, B]))
        assert b"127.0.0.1 localhost" == path.read_bytes()


def test_the_name_of_this_host_is_taken_even_if_the_node_has_another_name(tmp_path):
    """Otherwise a member could get this name, because the operator's lines need not have it."""
    path = tmp_path / "hosts"
    path.write_bytes(b"192.0.2.1 printer\n")
    with path.open("r+b") as file:
        hosts = manage(open_as(file.fileno()), path, host_name="Web.Example.org")
        assert hosts.read_taken_names() | hosts.host_names == {"printer", "web.example.org", "web"}


def test_reading_a_small_file_takes_a_small_buffer() -> None:
    """Buffers for the largest possible file made the helper's heap grow with every change of the mesh."""
    with hosts_file(b"192.168.1.1 git\n") as (_, file):
        tracemalloc.start()
        try:
            assert parse_names(file.read()) == {"git"}
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < MAX_FILE / 10


def test_a_file_that_grows_just_before_it_is_read_is_read_in_full() -> None:
    with hosts_file(b"192.168.1.1 git\n") as (path, file):
        before = path.stat()
        path.write_bytes(b"192.168.1.1 git\n192.168.1.2 mail\n")
        with mock.patch.object(os, "fstat", return_value=before):
            assert parse_names(file.read()) == {"git", "mail"}


# --- further names ---------------------------------------------------------------------------------------------------


@given(
    st.lists(st.dictionaries(st.sampled_from([A, B, C]), st.sets(st.sampled_from(["a", "wiki", "x" * 40]))), max_size=8)
)
def test_further_names_follow_the_first_of_their_address_and_never_move_it(history: list[dict[Line, set[str]]]) -> None:
    """A reverse lookup takes the first line. The file is too large for lines to move."""
    with hosts_file(b"#" * 2000 + b"\n") as (path, file):
        for nodes in history:
            further = {f"{name}.{node}": address for (address, node), names in nodes.items() for name in names}
            before = path.read_bytes()
            file.write(dict(nodes.keys()), further)

            content = path.read_bytes()
            assert len(ours_in(content)) == len(nodes) + len(further)
            for address, node in nodes:
                own_line = line(node, str(address))
                assert content.index(f"\n{address}\t".encode()) + 1 == content.index(own_line)
                assert before.find(b"\n" + own_line) in (-1, content.index(b"\n" + own_line))


def test_a_program_that_knows_no_further_names_removes_their_lines() -> None:
    """That is an earlier release after a rollback, and the Go wesher. Both go by the banner."""
    with hosts_file(b"127.0.0.1 localhost\n") as (path, file):
        file.write(dict([A]), {"node-a.mesh": A[0], "nas": ip_address("192.168.7.20")})
        assert ours_in(path.read_bytes()) == [LINES[0], line("node-a.mesh", "10.0.0.1"), line("nas", "192.168.7.20")]
        file.write(dict([A]))
        assert ours_in(path.read_bytes()) == LINES[:1]


def test_only_a_missing_first_line_counts_as_a_removal(tmp_path: Path) -> None:
    """wesher itself leaves out further names, such as this node's own while it has no address."""
    path = tmp_path / "hosts"
    path.write_bytes(LINES[0])
    with path.open("r+b") as opened:
        file = open_as(opened.fileno())
        assert not file.write(dict([A]), {"self.mesh": B[0]})
        path.write_bytes(b"")
        assert file.write(dict([A]), {"self.mesh": B[0]})


def test_root_removes_names_that_more_than_half_of_the_largest_file_follows() -> None:
    blocklist = b"0.0.0.0 ads.example.com\n" * (MAX_FILE // 40)
    with hosts_file(LINES[0] + blocklist) as (path, file):
        file.remove()

        assert b"node-a" not in path.read_bytes()
        assert path.read_bytes().endswith(blocklist)


def test_root_does_not_claim_to_have_removed_names_from_a_file_that_was_replaced() -> None:
    """A container's bind mount still shows the old file."""
    with hosts_file(LINES[0]) as (path, file):
        path.unlink()
        with pytest.raises(OSError, match="the hosts file was replaced"):
            file.remove()
