"""A machine on which a test follows the fixes that wesher prints."""

from __future__ import annotations

import re
import signal
from pathlib import Path

from tests.lab import Node, until
from tests.lab.faults import Wording, as_wording
from tests.lab.lab import wesher_command
from tests.lab.mesh import start, status


class RemedyFollower:
    """A node, and the options of its wesher. It does what a remedy says."""

    def __init__(self, node: Node, *options: str) -> None:
        self.node = node
        self.options = dict(zip(options[::2], options[1::2], strict=True))
        self.start()

    def start(self) -> None:
        """Start wesher with the present options."""
        self.daemon = start(self.node, *(word for option in self.options.items() for word in option))
        until(lambda: status(self.node), 10, f"{self.node.name} is up")

    def stop(self, number: int = signal.SIGTERM) -> None:
        """End wesher with this signal."""
        self.daemon.signal(number)
        self.daemon.wait(20)

    def find(self, words: str | Wording) -> str:
        """Wait until `status --check` prints a line with these words, and return it."""
        found: list[str] = []

        def look() -> bool:
            lines = self.node.wesher("status", "--check", check=False).stdout.splitlines()
            found[:] = [line for line in lines if as_wording(words).is_in(line)]
            return bool(found)

        until(look, 40, f"{self.node.name} reports: {words}")
        return found[0]

    def follow(self, line: str, **values: str) -> None:
        """Do what the remedy says: run its command, or restart wesher. `values` replace words in capital letters."""
        for name, value in values.items():
            line = line.replace(name, value)
        if found := re.search(r"run: (.*)$", line):
            self.node.run("sh", "-ec", f"PATH={Path(wesher_command()).parent}:$PATH; {found[1].replace('sudo ', '')}")
            return
        found = re.search(r"restart wesher(?: with ((?:--[\w-]+ [\w.:/+=]+ ?)+))?", line)
        assert found is not None, line
        words = (found[1] or "").split()
        self.options |= dict(zip(words[::2], words[1::2], strict=True))
        self.stop()
        self.start()
