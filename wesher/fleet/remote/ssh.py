"""Run commands as root on one host, through the user's own OpenSSH client.

A library would understand only part of their configuration: jump hosts, certificates, agents and second factors.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from typing import Final, TypeVar

from wesher.fleet import protocol
from wesher.fleet.process import Outcome, Unresponsive, exchange
from wesher.fleet.remote.shell import frame_command, strip_noise
from wesher.messages import CommandError
from wesher.settings.inventory import Login

SSH_FAILED: Final = 255

ANSWER_TIMEOUT_S: Final = 20.0
"""For a login, and for a request that changes and tests nothing."""

TEST_TIMEOUT_S: Final = 90.0
CHANGE_TIMEOUT_S: Final = 600.0

_PROMPT_TIMEOUT_S: Final = 300.0
_CONNECT_TIMEOUT_S: Final = 15  # unless the user's configuration has its own

_OPTIONS: Final = (
    *("-a", "-x", "-T", "-oClearAllForwardings=yes", "-oRemoteCommand=none", "-oLogLevel=ERROR"),
    *("-oControlMaster=auto", "-oControlPersist=600"),  # one login, which outlasts a trial that cuts it off
    *("-oServerAliveInterval=15", "-oServerAliveCountMax=12"),
)
_NO_QUESTIONS: Final = {"SSH_ASKPASS": "false", "SSH_ASKPASS_REQUIRE": "force"}  # BatchMode doesn't reach a jump host
_PROBE: Final = (
    "[ $(id -u) != 0 ] || exit 10; command -v sudo >/dev/null || exit 11; LC_ALL=C sudo -kn true && exit 12; exit 13"
)
_NOT_FOUND: Final = 12

_T = TypeVar("_T")


class Root(IntEnum):
    """How to become root. None is 0 or 1, which a ForceCommand or a nologin shell returns without running the probe."""

    ALREADY = 10
    NO_SUDO = 11
    SUDO = 12
    PASSWORD = 13


class HostError(Exception):
    """One host has failed. It may have chosen the `lines`, so show them only with `terminal.quote`."""

    def __init__(self, *lines: str) -> None:
        super().__init__(" ".join(lines))
        self.lines = lines


class NotInstalled(HostError):
    """wesher is certainly absent."""


class InContainer(HostError):
    """The user has to recreate the node's containers."""


class Unreachable(HostError):
    """ssh has failed, or the host is silent."""


@dataclass(eq=False)
class Host:
    """The methods raise HostError. `socket` is this host's own, because ssh's %C is the same for one address behind two
    jump hosts."""

    name: str
    login: Login
    socket: str
    allows_prompts: bool = False  # in a keyboard-interactive login, a server could fake the prompt for a passphrase
    has_asked: bool = False  # ssh needs the terminal to log in
    root: Root = Root.ALREADY
    uses_ticket: bool = False  # sudo ties that to our terminal
    password: str = field(default="", repr=False)
    overrides: Sequence[str] = ()  # options for ssh

    def ask(self, request: object, kind: type[_T], timeout_s: float = ANSWER_TIMEOUT_S) -> _T:
        answer: _T = self.ask_for_any(request, (kind,), timeout_s)  # type: ignore[assignment]
        return answer

    def ask_for_any(self, request: object, kinds: Sequence[type], timeout_s: float = ANSWER_TIMEOUT_S) -> object:
        done = self.run(["wesher", "rpc"], protocol.encode(request), timeout_s)
        try:
            answer = protocol.decode(done.output, *kinds, protocol.Refusal)
        except ValueError:
            if done.status == 2 and "wesher: error: " in done.errors:
                raise HostError("its wesher is too old for this command; run: wesher-owner upgrade FILE") from None
            raise self.explain(done, "its answer is invalid") from None
        if isinstance(answer, protocol.Refusal):
            raise (InContainer if answer.is_container else HostError)(answer.text)
        return answer

    def run_ok(self, words: Sequence[str], data: bytes = b"", timeout_s: float = CHANGE_TIMEOUT_S) -> Outcome:
        done = self.run(words, data, timeout_s)
        if done.status:
            raise self.explain(done, f"{words[0]} has failed with status {done.status}")
        return done

    def explain(self, done: Outcome, fallback: str) -> HostError:
        """Return the error for a command that has failed."""
        if done.status == 127 and not self.login.wrapper and self.lacks_wesher():
            return NotInstalled(f"wesher is not installed; after a rebuild, run: wesher-owner add {self.name}")
        kind = {SSH_FAILED: Unreachable, 5: InContainer}.get(done.status, HostError)
        return kind(*done.error_lines or [fallback])

    def lacks_wesher(self) -> bool:
        """An error must not count as a yes, which may lead to an installation (F-119)."""
        return self.run(["sh", "-c", f"command -v wesher || exit {_NOT_FOUND}"]).status == _NOT_FOUND

    def run(
        self,
        words: Sequence[str],
        data: bytes = b"",
        timeout_s: float = ANSWER_TIMEOUT_S,
        max_bytes: int = protocol.MAX_BYTES,
    ) -> Outcome:
        words = [*(self.login.wrapper if words[0] == "wesher" else ()), *words]
        return self.run_as_user(*self._elevate(words, data), timeout_s, max_bytes=max_bytes)

    def try_sudo(self) -> Outcome:
        """Its errors are in English, because its status is the same for every cause."""
        words, data = self._elevate(["true"], b"")
        return self.run_as_user(["env", "LC_ALL=C", *words], data)

    def _elevate(self, words: Sequence[str], data: bytes) -> tuple[list[str], bytes]:
        """-k and `env` make sudo read the password despite a ticket, or an exemption in sudoers. Otherwise the command
        would get it."""
        if self.root is Root.PASSWORD:
            return ["sudo", "-kS", "--prompt=", "env", *words], os.fsencode(f"{self.password}\n") + data
        return [*(() if self.root is Root.ALREADY else ("sudo", "-n")), "env", *words], data

    def probe(self, *, may_ask: bool) -> Outcome:
        """Open the connection that all later commands share. The status is a `Root` if that has worked."""
        script = _PROBE if self.login.needs_root else f"exit {Root.ALREADY}"
        timeout_s = _PROMPT_TIMEOUT_S if may_ask else ANSWER_TIMEOUT_S
        return self.run_as_user(["sh", "-c", script], b"", timeout_s, may_ask=may_ask)

    def run_as_user(
        self,
        words: Sequence[str],
        data: bytes = b"",
        timeout_s: float = ANSWER_TIMEOUT_S,
        *,
        may_ask: bool = False,
        max_bytes: int = protocol.MAX_BYTES,
    ) -> Outcome:
        if not self.login.is_local:
            options = [*self.overrides, *self._options]  # the first counts
            if not may_ask:
                options.append("-oBatchMode=yes")
            elif not self.allows_prompts:  # the overrides may select a jump host, which could fake a prompt (F-193)
                options.append("-oProxyCommand=none")
            words = ["ssh", *options, "--", self.login.destination, frame_command(words)]
        try:
            variables = {} if may_ask else _NO_QUESTIONS
            return strip_noise(
                exchange(
                    words,
                    data,
                    timeout_s,
                    variables=variables,
                    may_ask=may_ask,
                    in_background=self.uses_ticket,
                    max_bytes=max_bytes,
                )
            )
        except Unresponsive as error:
            raise Unreachable(str(error)) from None

    @property
    def is_open(self) -> bool:
        return os.path.exists(self.socket)

    def close(self) -> None:
        """The next command logs in again."""
        if self.is_open:
            with suppress(Unresponsive):
                exchange(["ssh", f"-oControlPath={self.socket}", "-Oexit", "--", self.login.destination], b"", 10)

    def reopen(self) -> None:
        """Log in afresh if that takes the terminal, so call this outside any step. Otherwise the next command will."""
        self.close()
        if self.has_asked:
            with suppress(HostError):
                self.probe(may_ask=True)

    @cached_property
    def configuration(self) -> Mapping[str, str]:
        """What `ssh -G` says about the destination. It is empty for this computer."""
        if self.login.is_local:
            return {}
        try:
            listed = exchange(["ssh", "-G", "-oRemoteCommand=none", "--", self.login.destination, "true"]).output
        except FileNotFoundError:
            raise CommandError("ssh is not installed on this computer; install the OpenSSH client") from None
        except Unresponsive as error:
            raise HostError(f"cannot read your ssh configuration: {error}") from None
        return dict(line.partition(" ")[::2] for line in listed.decode(errors="replace").splitlines())

    @property
    def proxy(self) -> str:
        return self.configuration.get("proxyjump") or self.configuration.get("proxycommand") or ""

    @property
    def _options(self) -> list[str]:
        """An old ssh rejects the options that it doesn't list, and a timeout would also limit a jump host's prompts.
        Before OpenSSH 8.7, either option enables keyboard-interactive logins."""
        prompts = "yes" if self.allows_prompts else "no"
        options = [*_OPTIONS, f"-oControlPath={self.socket}"]
        options += [f"-oKbdInteractiveAuthentication={prompts}", f"-oChallengeResponseAuthentication={prompts}"]
        if "sessiontype" in self.configuration:
            options += ["-oSessionType=default", "-oStdinNull=no", "-oForkAfterAuthentication=no"]
        if self.configuration.get("connecttimeout") == "none" and not self.proxy:
            options.append(f"-oConnectTimeout={_CONNECT_TIMEOUT_S}")
        return options
