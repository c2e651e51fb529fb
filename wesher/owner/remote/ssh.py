"""Run commands as root on one host, through the user's own OpenSSH client.

A library would understand only part of their configuration: jump hosts, certificates, agents and second factors.

Most hosts have one node. If the node runs in a container, its login has a `wrapper`: the words that run a command in
there. If it belongs to a second mesh on the host, its login has an `instance`, such as `lab` for the service
wesher@lab.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from ipaddress import ip_address
from typing import Final, TypeVar

from wesher.common.mesh_file.inventory import Login
from wesher.common.rpc import protocol
from wesher.common.wire.endpoint import is_private
from wesher.owner.login_path import LoginPath
from wesher.owner.process import Outcome, Unresponsive, exchange
from wesher.owner.remote.connection import LOGIN_TIMEOUT_S, SSH_FAILED, Connection
from wesher.owner.remote.paths import observe_path, parse_path

ANSWER_TIMEOUT_S: Final = 20.0
"""For a request that changes and tests nothing."""

TEST_TIMEOUT_S: Final = 90.0
CHANGE_TIMEOUT_S: Final = 600.0

_PROBE: Final = (
    "[ $(id -u) != 0 ] || exit 10; command -v sudo >/dev/null || exit 11; LC_ALL=C sudo -kn true && exit 12; exit 13"
)
"""A shell script whose exit status is a `Root`."""

_NOT_FOUND: Final = 12  # the exit status with which `lacks_wesher` has the host say yes
_USAGE_STATUS: Final = 2
_IN_CONTAINER_STATUS: Final = 5
_NO_COMMAND_STATUS: Final = 127

_COMMANDS_WITH_UNIT: Final = ("check", "join", "rpc", "set")  # those that have the option --unit

_T = TypeVar("_T")


class Root(IntEnum):
    """How to become root, as the exit status of the probe.

    No value is 0 or 1, which a ForceCommand or a nologin shell returns without running the probe.
    """

    ALREADY = 10
    NO_SUDO = 11
    SUDO = 12
    PASSWORD = 13


class HostError(Exception):
    """One host has failed. It may have chosen the `lines`, so show them only with `terminal.quote`."""

    def __init__(self, *lines: str) -> None:
        super().__init__(*lines)
        self.lines = lines

    def __str__(self) -> str:
        return " ".join(self.lines)

    def adapt_commands(self, login: Login) -> HostError:
        """Rewrite the commands that the error suggests, if the node is in a second mesh on its host, so that they act
        on that mesh and not on the first. Return the error itself."""
        self.lines = tuple(map(login.adapt_commands, self.lines))
        return self


class NotInstalled(HostError):
    """The host has confirmed that it has no command `wesher`."""


class TooOld(HostError):
    """The host's wesher doesn't know the request, and has changed nothing."""


class Refused(HostError):
    """The node has answered with this `refusal`."""

    def __init__(self, refusal: protocol.Refusal) -> None:
        super().__init__(*refusal.details, refusal.text)
        self.refusal = refusal


class InContainer(HostError):
    """The user has to recreate the node's containers."""


class Unreachable(HostError):
    """ssh has failed, or the host is silent."""


class LeftOut(Unreachable):
    """No login was tried, because it may lead to or through a host that the command is locking out."""


@dataclass(eq=False)
class Host:
    """A node's host, and how to run commands as root there. The methods raise HostError."""

    name: str
    login: Login
    connection: Connection  # for this computer, only its `rpc` is used
    root: Root = Root.ALREADY
    uses_ticket: bool = False  # sudo still remembers the user, which only holds on our terminal
    password: str = field(default="", repr=False)
    delay_s: float = 0  # what the probe took, since a slow shell or sudo holds up every command
    is_logged_in: bool = False  # as root, whatever has failed since
    reported_path: LoginPath | None = None  # of our login, by the host's own word
    keeps_rpc: bool = True  # whether one `wesher rpc` takes all requests, instead of one for each

    def ask(self, request: object, kind: type[_T], timeout_s: float = ANSWER_TIMEOUT_S) -> _T:
        """Send a request to `wesher rpc`, and return its answer, which must be of this `kind`."""
        answer: _T = self.ask_for_any(request, (kind,), timeout_s)  # type: ignore[assignment]
        return answer

    def ask_for_any(self, request: object, kinds: Sequence[type], timeout_s: float = ANSWER_TIMEOUT_S) -> object:
        """Send a request to `wesher rpc`, and return its answer, which may be of any of these `kinds`. Raises HostError
        for a refusal or an invalid answer."""
        done = self._send_request(protocol.encode(request), timeout_s)
        try:
            answer = protocol.decode(done.output, *kinds, protocol.Refusal)
        except ValueError:
            if _is_usage_error(done):
                raise TooOld("its wesher is too old for this command; run: wesher-owner upgrade FILE") from None
            raise self.explain(done, "its answer is invalid") from None

        if isinstance(answer, protocol.Refusal):
            if answer.is_container:
                raise InContainer(answer.text)
            raise Refused(answer)
        return answer

    def _send_request(self, request: bytes, timeout_s: float) -> Outcome:
        """Pass a request to the host's lasting `wesher rpc`, which is started if need be, and return the outcome."""
        if not self.keeps_rpc:
            return self.run(["wesher", "rpc"], request, timeout_s)

        ask_again = self.connection.rpc.ask if self.login.is_local else self.connection.ask_again
        try:
            done = ask_again(request, timeout_s + self.delay_s)
        except Unresponsive as error:
            raise Unreachable(str(error)) from None
        if done is not None:
            return done

        words, data = self._elevate(_make_wesher_command(self.login, "rpc", "--lasting"), request)
        return self.run_as_user(words, data, timeout_s, is_lasting=True)

    def run_ok(self, words: Sequence[str], data: bytes = b"", timeout_s: float = CHANGE_TIMEOUT_S) -> Outcome:
        """Run a command as root, and return its outcome. Raises HostError unless it exits with status 0."""
        done = self.run(words, data, timeout_s)
        if done.status:
            raise self.explain(done, f"{words[0]} has failed with status {done.status}")
        return done

    def explain(self, done: Outcome, fallback: str) -> HostError:
        """Return the kind of HostError that fits a failed command's exit status, with the command's error output as its
        text. If it has printed none, the text is `fallback`."""
        # A node in a container (`wrapper`) needs no wesher on the host, so its absence there would explain nothing.
        if done.status == _NO_COMMAND_STATUS and not self.login.wrapper and self.lacks_wesher():
            return NotInstalled(f"wesher is not installed; after a rebuild, run: wesher-owner add {self.name}")

        lines = done.error_lines or [fallback]
        if done.status == SSH_FAILED:
            return Unreachable(*lines)
        if done.status == _IN_CONTAINER_STATUS:
            return InContainer(*lines)
        return HostError(*lines)

    def lacks_wesher(self) -> bool:
        """Return whether the host confirms that it has no wesher.

        Any other failure of the check counts as no, because callers may install wesher if the answer is yes.
        """
        return self.run(["sh", "-c", f"command -v wesher || exit {_NOT_FOUND}"]).status == _NOT_FOUND

    def run(
        self,
        words: Sequence[str],
        data: bytes = b"",
        timeout_s: float = ANSWER_TIMEOUT_S,
        max_bytes: int = protocol.MAX_BYTES,
    ) -> Outcome:
        """Run a command as root, with `data` as its input, and return its outcome, whatever the exit status.

        A `wesher` command is directed at this node, which may be in a container or in the host's second mesh.

        A lasting `wesher rpc` exits first, since the command may be an upgrade, which replaces its code.
        """
        self.connection.rpc.finish()
        if words[0] == "wesher":
            words = _make_wesher_command(self.login, *words[1:])
        words, data = self._elevate(words, data)
        return self.run_as_user(words, data, timeout_s, max_bytes=max_bytes)

    def try_sudo(self) -> Outcome:
        """Run `true` as root, to test whether sudo lets us in.

        sudo exits with the same status for any cause, so callers have to read its errors, and LC_ALL=C keeps those in
        English.
        """
        words, data = self._elevate(["true"], b"")
        return self.run_as_user(["env", "LC_ALL=C", *words], data)

    def _elevate(self, words: Sequence[str], data: bytes) -> tuple[list[str], bytes]:
        """Return the command and the input that run `words` as root, with `data` as their input."""
        if self.root is Root.ALREADY:
            return ["env", *words], data
        if self.root is Root.PASSWORD:
            # The password is the first line of the input, so sudo must always read it, or the command would get it.
            # With -k, sudo ignores its cached authentication, and with `env`, any NOPASSWD rule for the command.
            return ["sudo", "-kS", "--prompt=", "env", *words], os.fsencode(f"{self.password}\n") + data
        return ["sudo", "-n", "env", *words], data

    def probe(self, *, may_ask: bool) -> Outcome:
        """Open the connection that all later commands share, and learn how to become root.

        If that works, the outcome's exit status is a value of `Root`, which says whether it takes sudo and a password.
        A failed login is returned as an outcome too. With `may_ask`, ssh gets the terminal, so that it can prompt the
        user, as for a passphrase.
        """
        script = _PROBE if self.login.needs_root else f"exit {Root.ALREADY}"
        try:
            # `run_as_user` logs in on demand, but can't prompt the user. To allow prompts, log in beforehand.
            if may_ask:
                failure = self.connection.open(may_ask=True)
                if failure is not None:
                    return failure
            began = time.monotonic()
            done = self.run_as_user(["sh", "-c", f"echo $SSH_CONNECTION; {script}"], b"", LOGIN_TIMEOUT_S)
        except (Unresponsive, Unreachable) as error:
            return Outcome(SSH_FAILED, b"", f"{self.connection.read_log()}\n{error}")

        self.delay_s = time.monotonic() - began
        if not self.login.is_local:
            ssh_connection = done.output.decode("latin-1")  # the addresses and ports that the host sees
            self.reported_path = parse_path(ssh_connection)
        return done

    def observe_path(self) -> LoginPath | None:
        """Return the addresses between which this computer connects to the host, or to its first jump host.

        Return None if they are unknown, as for a local login, or behind a ProxyCommand that we can't see through
        (`is_opaque`).
        """
        if not self.route or self.route[-1].is_opaque:
            return None
        configuration = self.route[-1].configuration
        return observe_path(configuration.get("hostname", ""), int(configuration.get("port", 22)))

    def list_paths(self) -> list[LoginPath]:
        """Return the login's path as this computer sees it, and as the host does. They differ behind a jump host or
        NAT, and either may be unknown."""
        return [path for path in (self.observe_path(), self.reported_path) if path]

    def run_as_user(
        self,
        words: Sequence[str],
        data: bytes = b"",
        timeout_s: float = ANSWER_TIMEOUT_S,
        *,
        max_bytes: int = protocol.MAX_BYTES,
        is_lasting: bool = False,
    ) -> Outcome:
        """Run a command without sudo. Raises Unreachable if it takes too long or prints too much.

        If it `is_lasting`, the command leads to `wesher rpc --lasting`, and the outcome is that of its first request.
        """
        timeout_s += self.delay_s  # allow for a slow shell or sudo, as measured by `probe`
        try:
            if self.login.is_local:
                # `exchange` normally detaches a command from our terminal, but sudo's ticket (its cached
                # authentication) is tied to that terminal. With `in_background`, the command stays attached.
                start = self.connection.rpc.start if is_lasting else exchange
                return start(words, data, timeout_s, in_background=self.uses_ticket, max_bytes=max_bytes)
            return self.connection.run(words, data, timeout_s, max_bytes, is_lasting=is_lasting)
        except Unresponsive as error:
            raise Unreachable(str(error)) from None

    def reconnect(self) -> None:
        """Log in again now if ssh will have to ask the user something, such as a passphrase. Otherwise do nothing,
        because the next command logs in by itself.

        Call this outside any step that `terminal` is showing, so that the question stays visible.
        """
        if self.needs_terminal:
            with suppress(Unresponsive):
                self.connection.open(may_ask=True)

    @property
    def needs_terminal(self) -> bool:
        """Whether ssh had to ask the user something in order to log in, and so will again."""
        return any(hop.has_asked for hop in self.route)

    @property
    def uses_ssh(self) -> bool:
        """Whether the host is another computer, for which ssh's configuration is usable."""
        return bool(self.route)

    @property
    def route(self) -> Sequence[Connection]:
        """The host's connection, followed by those of its jump hosts, of which the last is nearest to us.

        It is empty for this computer, and if ssh's configuration is unusable, which the probe reports.
        """
        if self.login.is_local:
            return ()
        try:
            return self.connection.route
        except Unresponsive:
            return ()

    @property
    def configuration(self) -> Mapping[str, str]:
        """What `ssh -G` says about the host, which is nothing for this computer."""
        return self.connection.configuration if self.route else {}

    @property
    def proxy(self) -> str:
        """The ProxyJump or ProxyCommand through which ssh reaches the host, or ""."""
        return self.connection.proxy if self.route else ""

    @property
    def public_address(self) -> str:
        """The public IP address at which ssh reaches the host, or "" if it uses a name, a private address or a proxy.

        A server in a cloud often can't report this itself, because its interface only has a private address.
        """
        with suppress(ValueError):  # ssh has a name for the host
            address = ip_address(self.configuration.get("hostname", ""))
            if not self.proxy and not is_private(address):
                return str(address)
        return ""


def _is_usage_error(done: Outcome) -> bool:
    return done.status == _USAGE_STATUS and "wesher: error: " in done.errors


def _make_wesher_command(login: Login, command: str, *arguments: str) -> list[str]:
    """Return the command line for `wesher COMMAND ARGUMENTS`, such that it acts on the node that `login` is for.

    For a node in a container, the line starts with the `wrapper` that enters it. For a node in a host's second mesh
    (`instance`), the commands that have the option --unit get the name of its service. The others find the mesh by its
    interface, which has the instance's name, so the line starts with a variable and has to be run through `env`.
    """
    if not login.instance:
        return [*login.wrapper, "wesher", command, *arguments]
    if command in _COMMANDS_WITH_UNIT:
        return ["wesher", command, "--unit", login.unit, *arguments]
    return [f"WESHER_INTERFACE={login.instance}", "wesher", command, *arguments]
