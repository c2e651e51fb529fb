"""Logging for the agent and the launcher: one line per record, on standard error, as text or as JSON.

    text    2026-01-31 12:00:00,123 WARNING agent: message              (local time)
    json    {"time": "2026-01-31T12:00:00.123Z", "level": "warn", "logger": "agent", "message": "..."}

A traceback follows its record on separate lines, or goes into the JSON field "exception". Everything but printable
ASCII is escaped, because the log may go straight to a terminal. Lines for systemd's journal have no time, and begin
with their priority instead (sd-daemon(3)). The helper writes the same formats without this library (warden/log.py).
"""

import json
import logging
import os
import re
import time
import traceback
from contextlib import suppress
from typing import Final

from wesher.common.output.journal import Priority, is_journal, journal_prefix

_STANDARD_ERROR: Final = 2
_UNPRINTABLE: Final = re.compile(r"[^ -~]")

# Each level's priority, and its name in `--log-level`. Any other level counts as an error.
_LEVELS: Final = {
    logging.DEBUG: (Priority.DEBUG, "debug"),
    logging.INFO: (Priority.INFO, "info"),
    logging.WARNING: (Priority.WARNING, "warn"),
}
_ERROR: Final = (Priority.ERROR, "error")


def configure(level: str, form: str) -> None:
    """Set up logging with the values of --log-level and --log-format."""
    logging.basicConfig(level=level.upper(), handlers=[StandardError(form)], force=True)
    logging.raiseExceptions = False  # a record that can't be formatted is lost, and does no further harm


class StandardError(logging.Handler):
    """A log handler for standard error that drops a record if a non-blocking pipe is full.

    With logging's StreamHandler, the second half of a line could follow much later. A pipe takes up to 4096 bytes whole
    or not at all. If the rest of a longer line is lost, the next record starts with a line break.
    """

    def __init__(self, form: str = "text") -> None:
        super().__init__()
        self._is_json = form == "json"
        self._is_torn = False  # the last record was written only in part

    def emit(self, record: logging.LogRecord) -> None:
        try:
            priority, _ = _LEVELS.get(record.levelno, _ERROR)
            prefix = journal_prefix(priority)
            text = "".join(f"{prefix}{line}\n" for line in self.format(record).split("\n"))
            if self._is_torn:
                text = "\n" + text
            self._write(text.encode("ascii"))
        except Exception:  # such as arguments that don't fit the record's format
            self.handleError(record)

    def _write(self, data: bytes) -> None:
        """Write as much as fits and drop the rest, noting in `_is_torn` whether a line was left unfinished."""
        with suppress(OSError):  # the pipe is full, or nobody reads it any more
            while data:
                written = os.write(_STANDARD_ERROR, data)
                data = data[written:]
                self._is_torn = bool(data)

    def format(self, record: logging.LogRecord) -> str:
        return _format_json(record) if self._is_json else _format_text(record)


def _format_text(record: logging.LogRecord) -> str:
    """Return the record as a line of text, followed by its traceback if it has one."""
    line = f"{record.levelname} {record.name}: {record.getMessage()}"
    if not is_journal():
        seconds, milliseconds = _split_time(record)
        local_time = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
        line = f"{local_time},{milliseconds:03d} {line}"

    lines = [line]
    if record.exc_info:
        lines += _format_traceback(record).split("\n")
    return "\n".join(map(printable, lines))


def _format_json(record: logging.LogRecord) -> str:
    """Return the record as a JSON object on one line, without its empty fields."""
    entry = {}
    if not is_journal():
        seconds, milliseconds = _split_time(record)
        entry["time"] = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{milliseconds:03d}Z"

    _, level_name = _LEVELS.get(record.levelno, _ERROR)
    entry["level"] = level_name
    entry["logger"] = record.name
    entry["message"] = record.getMessage()
    entry["exception"] = _format_traceback(record)

    text = json.dumps({name: value for name, value in entry.items() if value})
    # json.dumps doesn't escape DEL, and the log process (`cat -v`) would turn it into ^?, which means something else.
    return text.replace("\x7f", "\\u007f")


def _split_time(record: logging.LogRecord) -> tuple[int, int]:
    """Return the record's time as seconds and milliseconds."""
    return divmod(int(record.created * 1000), 1000)


def _format_traceback(record: logging.LogRecord) -> str:
    if not record.exc_info:
        return ""
    return "".join(traceback.format_exception(*record.exc_info)).rstrip("\n")


def printable(text: str) -> str:
    """Escape everything in `text` that isn't printable ASCII, including line breaks."""
    return _UNPRINTABLE.sub(lambda match: match.group().encode("unicode_escape").decode("ascii"), text)
