"""The log of the agent and the launcher, as text and as JSON. Quoted text can do no harm. If a line cannot be written
at once, it is lost, and the program goes on."""

from __future__ import annotations

import fcntl
import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.config.options import LOG_FORMATS, LOG_LEVELS, parse_log_level
from wesher.common.output.log import StandardError, printable

ROOT = Path(__file__).parents[4]
HANDLERS = {form: StandardError(form) for form in LOG_FORMATS}


def record(message: str = "member %s", *args: object, level: int = logging.INFO) -> logging.LogRecord:
    """Return a record of the logger `agent`."""
    return logging.LogRecord("agent", level, __file__, 1, message, args, None)


def logged(program: str, level: str = "info", form: str = "text") -> list[str]:
    """Return the lines that a new process writes to standard error. Its `program` can use `log`."""
    start = f"import logging; from wesher.common.output.log import configure; configure({level!r}, {form!r})\n"
    done = subprocess.run(
        [sys.executable, "-c", start + "log = logging.getLogger('agent')\n" + program],
        capture_output=True,
        timeout=60,
        check=True,
        cwd=ROOT,
    )
    assert done.stdout == b""
    return done.stderr.decode("ascii").splitlines()


# --- levels


@pytest.mark.parametrize(
    ("text", "level"),
    [
        ("debug", "debug"),
        ("info", "info"),
        ("warn", "warn"),
        ("error", "error"),
        ("WARN", "warn"),
        ("Warning", "warn"),
        ("trace", "debug"),
        ("fatal", "error"),
        ("PANIC", "error"),
    ],
)
def test_the_log_levels_of_the_go_wesher_are_accepted(text, level):
    """Old unit files continue to work. Upper and lower case do not matter."""
    assert parse_log_level(text) == level


@pytest.mark.parametrize("text", ["", "warn ", "verbose", "0", "warnings", "critical", "off"])
def test_an_unknown_log_level_is_an_error_that_names_the_levels(text):
    """The error has one line."""
    with pytest.raises(ValueError, match=rf"^'{text}' is not a valid log level; use one of debug, info, warn, error$"):
        parse_log_level(text)


@pytest.mark.parametrize("level", LOG_LEVELS)
def test_records_below_the_level_are_not_logged(level):
    """Records at the level are logged."""
    program = "for number in (10, 20, 30, 40): log.log(number, str(number))"
    numbers = {name: getattr(logging, name.upper()) for name in LOG_LEVELS}
    lines = [json.loads(line) for line in logged(program, level, "json")]
    found = [(line["level"], line["message"]) for line in lines]
    assert found == [(name, str(number)) for name, number in numbers.items() if number >= numbers[level]]


# --- formats


def test_a_text_line_has_time_level_logger_and_message():
    """The time is in the time zone of the host."""
    (line,) = logged("log.warning('member %s is %s', 'node-b', 'late')")
    date, time, rest = line.split(" ", 2)
    datetime.strptime(f"{date} {time}", "%Y-%m-%d %H:%M:%S,%f").astimezone()
    assert rest == "WARNING agent: member node-b is late"


def test_a_json_line_is_an_object_with_four_members():
    """The time is in UTC with milliseconds, whatever the time zone of the host is."""
    entry = record("member %s", "node-b", level=logging.WARNING)
    entry.created = datetime(2026, 1, 31, 12, 0, 0, 7000, tzinfo=UTC).timestamp()
    assert json.loads(HANDLERS["json"].format(entry)) == {
        "time": "2026-01-31T12:00:00.007Z",
        "level": "warn",
        "logger": "agent",
        "message": "member node-b",
    }


@given(st.floats(min_value=0, max_value=4e9))
def test_the_time_in_json_is_exact_to_a_millisecond(created):
    """Every program that knows RFC 3339 can read it."""
    entry = record("x")
    entry.created = created
    read = datetime.fromisoformat(json.loads(HANDLERS["json"].format(entry))["time"])
    assert abs(read.timestamp() - created) <= 0.0011


RAISING = """
try:
    1 / 0
except ZeroDivisionError as error:
    log.exception("cannot")
"""


def test_a_traceback_is_one_member_in_json():
    """So the record stays on one line."""
    (line,) = logged(RAISING, form="json")
    entry = json.loads(line)
    assert (entry["level"], entry["message"]) == ("error", "cannot")
    assert entry["exception"].startswith("Traceback (most recent call last):\n")
    assert entry["exception"].endswith("ZeroDivisionError: division by zero")


def test_a_traceback_follows_its_line_in_text():
    """Each line of the traceback is a line of the log."""
    first, *rest = logged(RAISING)
    assert first.endswith(" ERROR agent: cannot")
    assert (rest[0], rest[-1]) == (
        "Traceback (most recent call last):",
        "ZeroDivisionError: division by zero",
    )


@given(st.text() | st.binary().map(lambda raw: raw.decode("utf-8", "surrogateescape")), st.sampled_from(LOG_FORMATS))
def test_a_line_with_any_quoted_text_is_one_line_of_printable_ascii(text, form):
    """A line break could forge a line, and an escape sequence could control a terminal."""
    line = HANDLERS[form].format(record("member %s", text))
    assert line.isascii()
    assert line.isprintable()
    if form == "json":
        assert json.loads(line)["message"] == f"member {text}"


@pytest.mark.parametrize("form", LOG_FORMATS)
def test_the_text_of_an_exception_is_escaped_too(form):
    """An exception may quote text of an attacker."""
    lines = logged(
        "try:\n    raise OSError('a\\x1b[2J\\x7f\\udcff')\nexcept OSError:\n    log.exception('no')", form=form
    )
    assert all(line.isprintable() for line in lines)
    assert "x1b" in lines[-1] or "\\u001b" in lines[-1]


@given(st.text(alphabet=st.characters(min_codepoint=32, max_codepoint=126)))
def test_printable_text_stays_unchanged(text):
    """So this text can be found in the log."""
    assert printable(text) == text


# --- systemd's journal


def in_journal(program: str, form: str = "text", *, other: bool = False) -> list[str]:
    """Return what a process writes if systemd connects its standard error to the journal. With `other`, it was
    redirected after that."""
    reading, writing = os.pipe()
    info = os.fstat(reading if not other else 0)
    start = "import logging; from wesher.common.output import log as logs, messages as user_messages\n"
    start += f"logs.configure('debug', {form!r})\n"
    subprocess.run(
        [sys.executable, "-c", start + "log = logging.getLogger('agent')\n" + program],
        stderr=writing,
        env={"PATH": "/usr/bin", "JOURNAL_STREAM": f"{info.st_dev}:{info.st_ino}"},
        timeout=60,
        check=True,
        cwd=ROOT,
    )
    os.close(writing)
    with open(reading, encoding="ascii") as output:
        return output.read().splitlines()


EACH_LEVEL = """
for number in (10, 20, 30, 40, 50):
    log.log(number, "said")
user_messages.warn("odd")
user_messages.error("the end")
"""


def test_a_line_for_the_journal_begins_with_its_priority_and_has_no_time():
    """The journal adds the time itself. The priority is for `journalctl -p warning`."""
    assert in_journal(EACH_LEVEL) == [
        "<7>DEBUG agent: said",
        "<6>INFO agent: said",
        "<4>WARNING agent: said",
        "<3>ERROR agent: said",
        "<3>CRITICAL agent: said",
        "<4>wesher: warning: odd",
        "<3>wesher: error: the end",
    ]


def test_a_json_line_for_the_journal_has_no_time():
    """The priority before it is removed by the journal."""
    lines = in_journal(EACH_LEVEL, "json")[:5]
    assert [line[:3] for line in lines] == ["<7>", "<6>", "<4>", "<3>", "<3>"]
    assert json.loads(lines[2][3:]) == {"level": "warn", "logger": "agent", "message": "said"}


def test_each_line_of_a_traceback_for_the_journal_has_the_priority():
    """The journal makes an entry of each line."""
    lines = in_journal(RAISING)
    assert len(lines) > 3
    assert all(line.startswith("<3>") for line in lines)


def test_a_log_that_was_redirected_from_the_journal_has_times():
    """The environment variable is still there, but it names another file."""
    assert all(line[:2] == "20" for line in in_journal(EACH_LEVEL, other=True)[:5])


# --- lost lines


@pytest.fixture
def full_pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[int, int]]:
    """Yield both ends of a pipe for 4096 bytes that never blocks: (reading end, writing end). The log goes there."""
    reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, 4096)
    monkeypatch.setattr("wesher.common.output.log._STANDARD_ERROR", writing)
    yield reading, writing
    os.close(reading)
    os.close(writing)


def handler() -> StandardError:
    """Return the handler under test. It writes only the message."""
    made = StandardError()
    made.format = logging.LogRecord.getMessage  # type: ignore[method-assign]
    return made


def test_a_line_that_does_not_fit_into_the_pipe_is_lost_completely(full_pipe):
    """No part of it appears, now or later."""
    reading, _ = full_pipe
    log = handler()
    for letter in "abc":
        log.emit(record(letter * 1999))
    assert os.read(reading, 8192) == b"a" * 1999 + b"\n" + b"b" * 1999 + b"\n"
    log.emit(record("after"))
    assert os.read(reading, 8192) == b"after\n"


def test_after_a_cut_line_the_next_record_begins_on_a_new_line(full_pipe):
    """Only a line of more than 4096 bytes can be cut."""
    reading, _ = full_pipe
    log = handler()
    log.emit(record("x" * 9000))
    log.emit(record("lost"))
    assert os.read(reading, 8192) == b"x" * 4096
    log.emit(record("after"))
    log.emit(record("that"))
    assert os.read(reading, 8192) == b"\nafter\nthat\n"


def test_a_program_goes_on_if_no_process_reads_its_log():
    """The pipe is broken, or standard error is closed."""
    program = """
import os
reading, writing = os.pipe()
os.dup2(writing, 2)
os.close(writing)
os.close(reading)
log.warning("to nobody")
os.close(2)
log.warning("to nothing")
print(end="", flush=True)
"""
    assert logged(program) == []


def test_a_record_that_cannot_be_formatted_is_lost_alone():
    """The next record is logged."""
    lines = logged("log.warning('%d', 'x')\nlog.warning('good')", form="json")
    assert [json.loads(line)["message"] for line in lines] == ["good"]


def test_a_second_configuration_replaces_the_first_one():
    """Otherwise each line would appear twice."""
    assert len(logged("configure('debug', 'text')\nlog.debug('once')", "error", "json")) == 1
