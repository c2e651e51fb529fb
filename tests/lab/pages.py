"""The documents whose commands the tests run.

tests/architecture/test_documents.py checks that every block of commands in the README and the guides is picked by some
`pages.NAME.find("…")`. A block that shows output is fenced as `text`, and doesn't count.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


@dataclass(frozen=True)
class Page:
    """A Markdown file, at `path` from the root of the checkout."""

    path: str

    def read(self) -> str:
        return (ROOT / self.path).read_text()

    def list_blocks(self, language: str = "") -> list[str]:
        fenced = re.findall(r"^```(\w*)\n(.*?)^```$", self.read(), re.MULTILINE | re.DOTALL)
        return [block for its_language, block in fenced if its_language == language]

    def find(self, start: str) -> str:
        """Return the first block of commands that begins with `start`, or else the first such inline code."""
        for commands in (*self.list_blocks(), *re.findall(r"`([^`\n]+)`", self.read())):
            if commands.startswith(start):
                return commands
        raise LookupError(f"{self.path} has no commands that start with {start!r}")


README: Final = Page("README.md")

GET_STARTED: Final = Page("docs/guides/get-started.md")
TEAM: Final = Page("docs/guides/team.md")
OWNER: Final = Page("docs/guides/owner.md")
PHONES: Final = Page("docs/guides/phones.md")
SUBNETS: Final = Page("docs/guides/subnets.md")
ACCESS_RULES: Final = Page("docs/guides/access-rules.md")
MANAGE: Final = Page("docs/guides/manage.md")
CONNECTIONS: Final = Page("docs/guides/connections.md")
BLOCKED_UDP: Final = Page("docs/guides/blocked-udp.md")
FLEETS: Final = Page("docs/guides/fleets.md")
CONTAINERS: Final = Page("docs/guides/containers.md")
KUBERNETES: Final = Page("docs/guides/kubernetes.md")
FROM_GO: Final = Page("docs/guides/from-go-wesher.md")

CONTAINER_SETUPS: Final = Page("docs/reference/containers.md")
FORWARDING: Final = Page("docs/reference/forwarding.md")
GUESTS: Final = Page("docs/reference/guests.md")
INSTALLATION: Final = Page("docs/reference/installation.md")
KEYS: Final = Page("docs/reference/keys.md")
MESH_FILE: Final = Page("docs/reference/mesh-file.md")
NEIGHBOURS: Final = Page("docs/reference/neighbours.md")
NETWORKING: Final = Page("docs/reference/networking.md")
SERVICES: Final = Page("docs/reference/services.md")
