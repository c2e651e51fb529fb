"""Run a command on a terminal of its own."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
ROOT = Path(__file__).parents[3]


class Terminal:
    """A command on its own terminal of 80 columns. `seen` has everything that it has drawn."""

    def __init__(self, directory: Path, *command: str, **variables: str) -> None:
        self._terminal, command_end = pty.openpty()
        termios.tcsetwinsize(command_end, (24, 80))
        os.set_blocking(self._terminal, False)
        self.seen = b""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("WESHER_", "NO_COLOR"))}
        self.process = subprocess.Popen(
            [sys.executable, "-m", "wesher", *command, "--runtime-dir", str(directory)],
            stdin=command_end,
            stdout=command_end,
            stderr=command_end,
            cwd=ROOT,
            env=inherited | {"TERM": "vt100"} | variables,
        )
        os.close(command_end)

    def has_drawn(self, *texts: bytes) -> bool:
        """Whether `texts` have been drawn, in this order, wherever their lines were wrapped."""
        with suppress(OSError):  # nothing to read yet, or the command has ended
            self.seen += os.read(self._terminal, 65536)
        rest = self.seen.replace(b"\r\n  ", b" ")
        for text in texts:
            _, found, rest = rest.partition(text)
            if not found:
                return False
        return True

    def type(self, text: str) -> None:
        """Type a line, and press Enter."""
        os.write(self._terminal, f"{text}\n".encode())

    def close(self) -> None:
        """Kill the command if it is still running."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self._terminal)
