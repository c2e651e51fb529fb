"""The helper's log, on standard error and in the formats of output/log.py. No line contains text from the agent.

A line that doesn't fit into a full pipe is dropped, so that a slow reader can't stall the helper.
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
    is_journal: bool = False  # it adds the time itself, and takes the priority from a prefix (sd-daemon(3))
    is_shared: bool = False  # processes that may be hostile write to the same pipe

    def warning(self, message: str) -> None:
        if self.level != "error":
            self._write("<4>" * self.is_journal, "WARNING", "warn", message)

    def error(self, message: str) -> None:
        line_break = "\n" * self.is_shared  # a hostile process may have left half a line
        self._write(line_break + "<3>" * self.is_journal, "ERROR", "error", message)

    def _write(self, prefix: str, text_level: str, json_level: str, message: str) -> None:
        entry = {"level": json_level, "logger": "helper", "message": message}
        escaped = "".join(character if " " <= character <= "~" else ascii(character)[1:-1] for character in message)
        text = f"{text_level} helper: {escaped}"  # not the codec unicode_escape, which the sandbox wouldn't let us load
        if not self.is_journal:
            seconds, milliseconds = divmod(int(time.time() * 1000), 1000)
            entry = {"time": time.strftime("%FT%T", time.gmtime(seconds)) + f".{milliseconds:03d}Z"} | entry
            text = time.strftime("%F %T", time.localtime(seconds)) + f",{milliseconds:03d} {text}"
        with suppress(OSError):
            os.write(2, f"{prefix}{json.dumps(entry) if self.is_json else text}\n".encode("ascii"))
