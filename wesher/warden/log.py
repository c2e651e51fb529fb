"""The warden's log, on standard error and in the formats of output/log.py. No line contains text from the agent.

A line that doesn't fit into a full pipe is dropped, so that a slow reader can't stall the warden. Each line is
labelled `helper`, which is the name of the service.
"""

import json
import os
import time
from contextlib import suppress
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Log:
    level: str = "warn"  # the value of --log-level
    is_json: bool = False
    is_journal: bool = False  # the journal adds the time itself, and takes the priority from a prefix (sd-daemon(3))
    is_shared: bool = False  # processes that may be hostile write to the same pipe

    def warning(self, message: str) -> None:
        if self.level != "error":
            prefix = "<4>" if self.is_journal else ""
            self._write(prefix, "WARNING", "warn", message)

    def error(self, message: str) -> None:
        prefix = "<3>" if self.is_journal else ""
        if self.is_shared:  # a hostile process may have left half a line
            prefix = "\n" + prefix
        self._write(prefix, "ERROR", "error", message)

    def _write(self, prefix: str, text_level: str, json_level: str, message: str) -> None:
        line = self._format_json(json_level, message) if self.is_json else self._format_text(text_level, message)
        with suppress(OSError):
            os.write(2, f"{prefix}{line}\n".encode("ascii"))

    def _format_json(self, level: str, message: str) -> str:
        entry = {"level": level, "logger": "helper", "message": message}
        if self.is_journal:
            return json.dumps(entry)
        seconds, milliseconds = _read_clock()
        timestamp = time.strftime("%FT%T", time.gmtime(seconds)) + f".{milliseconds:03d}Z"
        return json.dumps({"time": timestamp} | entry)

    def _format_text(self, level: str, message: str) -> str:
        escaped = "".join(map(_escape, message))
        text = f"{level} helper: {escaped}"
        if self.is_journal:
            return text
        seconds, milliseconds = _read_clock()
        timestamp = time.strftime("%F %T", time.localtime(seconds)) + f",{milliseconds:03d}"
        return f"{timestamp} {text}"


def _read_clock() -> tuple[int, int]:
    """Return the seconds since the epoch, and the milliseconds since the last of them."""
    return divmod(int(time.time() * 1000), 1000)


def _escape(character: str) -> str:
    """Return `character` if it is printable ASCII, or else its escape sequence. The codec unicode_escape could do this,
    but the sandbox wouldn't let us load it."""
    if " " <= character <= "~":
        return character
    return ascii(character)[1:-1]  # without the quotes
