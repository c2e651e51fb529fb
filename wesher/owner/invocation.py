"""Make the commands in wesher-owner's messages act on the mesh that the user is working on.

Messages are written for the default files, as in "run: wesher-owner trust". After `wesher-owner -f staging.toml plan`,
that command would trust another file, so terminal.py passes everything that it prints through `adapt_commands`. Like
the locale, the options apply to the whole process. Colleagues have their own keys, so a command that is meant for one
of them comes from `word_for_colleague`.

A message still quotes its own arguments, with `shlex.quote` or `Name.argument`. A command for a node starts with
`sudo wesher`, and `Login.adapt_commands` adds the node's instance.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from typing import Final, NamedTuple

_COMMAND: Final = re.compile(r"(?<![\w./-])wesher-owner (?P<verb>[a-z]+)\b")

DEFAULT_MESH_FILE: Final = "mesh.toml"


class Invocation(NamedTuple):
    """wesher-owner's `verbs`, and the files that the user has named, by an option or by its variable."""

    verbs: Collection[str] = ()
    mesh_file: str | None = None
    key_file: str | None = None

    def adapt_commands(self, text: str) -> str:
        """Add --file and --key to each command in `text` that has neither."""
        if "wesher-owner" not in text:  # as in nearly every cell of a table; the search below is much slower
            return text

        def add_options(match: re.Match[str]) -> str:
            if match["verb"] not in self.verbs:  # as in "this wesher-owner cannot read"
                return match[0]

            words = ["wesher-owner"]
            if self.mesh_file:
                words += ["--file", self.mesh_file]
            if self.key_file:
                words += ["--key", self.key_file]
            return shlex.join([*words, match["verb"]])

        return _COMMAND.sub(add_options, text)

    def word_for_colleague(self, verb: str) -> str:
        """Return the command without the user's --key. If the user has passed any option, it has --file, which keeps
        `adapt_commands` from adding that key."""
        if not self.mesh_file and not self.key_file:
            return f"wesher-owner {verb}"
        return f"wesher-owner --file {shlex.quote(self.mesh_file or DEFAULT_MESH_FILE)} {verb}"


_invocation = Invocation()


def set_invocation(invocation: Invocation) -> None:
    global _invocation  # noqa: PLW0603 - see the module's docstring
    _invocation = invocation


def adapt_commands(text: str) -> str:
    return _invocation.adapt_commands(text)


def word_for_colleague(verb: str) -> str:
    return _invocation.word_for_colleague(verb)
