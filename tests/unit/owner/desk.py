"""The owner's computer, with a user who answers questions."""

from __future__ import annotations

import re
import shlex
import subprocess
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

import pytest

from tests.unit.owner.fake_hosts import NET, FakeHost, FakeNetwork
from tests.unit.owner.printed_commands import check_and_shorten_commands
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.admission.statements import Statements
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.wire.extensions import SignedStatement
from wesher.owner import terminal
from wesher.owner.local.key import OwnerKey
from wesher.owner.main import run_command


class Run(NamedTuple):
    """`asked` are the questions, each with all that was on the screen by then."""

    status: int
    out: str
    screen: str
    asked: list[str]

    def paste_fix(self, host: FakeHost) -> None:
        """Run the first `wesher set` that the command has printed."""
        host.run(shlex.split(re.findall(r"(?m)sudo (wesher set .*)$", self.screen)[0]), b"")


@dataclass(eq=False)
class Desk:
    """The user agrees to every question, unless it matches `refused`."""

    directory: Path
    capture: pytest.CaptureFixture[str]
    hosts_directory: Path
    network: FakeNetwork = field(default_factory=FakeNetwork)
    user: str = "anna"
    has_terminal: bool = True
    refused: str = r"\A\Z"
    passwords: list[str] = field(default_factory=list)
    pauses_s: list[float] = field(default_factory=list)
    on_question: Any = lambda: None
    _screen: str = ""
    _asked: list[str] = field(default_factory=list)

    @property
    def file(self) -> Path:
        return self.directory / "mesh.toml"

    @property
    def key(self) -> OwnerKey:
        """That of the present `user`."""
        path = self.directory / self.user
        if not path.exists():
            subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-C", self.user, "-f", path], check=True)
        return OwnerKey(str(path))

    def run(self, words: str, *, has_key: bool = True) -> Run:
        self._screen = ""
        self._asked = []
        self.network.log.clear()
        key = self.key.path if has_key else str(self.directory / self.user)
        status = run_command(["--file", str(self.file), "--key", key, *shlex.split(words)])
        out, err = self.capture.readouterr()
        shorten = partial(check_and_shorten_commands, mesh_file=str(self.file), key_file=key)
        return Run(status, shorten(out), shorten(self._screen + err + out), list(map(shorten, self._asked)))

    def succeed(self, words: str) -> Run:
        done = self.run(words)
        assert done.status == 0, done.screen
        return done

    def ask(self, question: str, *parts: terminal.Shown) -> bool:
        terminal.say(*parts, question)
        self._screen += "".join(self.capture.readouterr())
        self._asked.append(self._screen)
        self.on_question()
        return not re.search(self.refused, question)

    def read_password(self, prompt: str) -> str:
        self._asked.append(prompt)
        return self.passwords.pop(0)

    def add_host(self, name: str, **fields: Any) -> FakeHost:
        directory = Path(mkdtemp(dir=self.hosts_directory))
        self.network.hosts[name] = FakeHost(fields.pop("hostname", name), self.network, directory, **fields)
        return self.network.hosts[name]

    def add_new_host(self, name: str, **fields: Any) -> FakeHost:
        return self.add_host(name, is_joined=False, settings={}, **fields)

    def own(self, *names: str) -> list[FakeHost]:
        """Make a mesh of these nodes, with the user as its owner."""
        hosts = [self.network.hosts.get(name) or self.add_host(name) for name in names]
        self.succeed(f"init {' '.join(names)}")
        return hosts

    def add_owner(self, name: str) -> OwnerEntry:
        present_user = self.user
        self.user = name
        key = self.key
        self.user = present_user

        self.succeed(f"owners add {key.path}.pub")
        return key.read_public()

    def become(self, user: str) -> None:
        self.user = user
        self.succeed("trust")

    def add_member(self, name: str, allow: str = "", token: str = "") -> FakeHost:
        """Add a member without a login to the mesh of db1. The user approves it, unless a `token` has."""
        settings = self.network.hosts["db1"].settings | {"WESHER_ALLOW": allow}
        host = self.add_host(name, settings=settings, has_login=False, token=token)
        if not token:
            self.approve(host)
        return host

    def approve(self, host: FakeHost) -> None:
        self.succeed(f"approve {host.name} {make_fingerprint(host.name, host.key, host.gossip_key, host.address)}")

    def append(self, text: str) -> None:
        self.file.write_text(f"{self.file.read_text()}\n{text}\n")

    def sign(self, *statements: bytes) -> list[SignedStatement]:
        return self.key.sign(NET, statements)

    def read_record(self) -> str:
        path = Path(f"{self.key.path}.signed")
        return path.read_text() if path.exists() else ""

    def is_revoked(self, key: bytes, on: FakeHost) -> bool:
        statements: Statements = on.verify(on.owners)
        return key in statements.revoked
