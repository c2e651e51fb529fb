"""One ssh connection for each host, and one for each jump host, however many nodes are behind it.

Left to itself, ssh would log in to a jump host once for every node, which trips rate limits and repeats every question.
It also wouldn't pass our options on, so the jump host could fake a prompt. We therefore log in there ourselves.
Any other ProxyCommand is opaque: it runs as it is, and only gets the terminal if the user allows that.

No connection goes to or through a host that the command is locking out, unless the user has agreed. Even then,
that host gets nothing but a login with a key, and since it could pose as any host behind it, their host keys must
be known already. We call such a host *distrusted*.

There are two kinds of question. With `may_ask`, ssh itself may use the terminal, as for a passphrase or a new host key.
A *prompt* is text that the server chooses, as for a second factor, and needs the user's permission (`allows_prompts`).
"""

from __future__ import annotations

import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from wesher.common.output.messages import CommandError
from wesher.owner.process import Outcome, Unresponsive, exchange
from wesher.owner.remote.lasting import LastingRpc
from wesher.owner.remote.shell import frame_command, strip_noise

SSH_FAILED: Final = 255

LOGIN_TIMEOUT_S: Final = 120.0
"""As long as sshd waits by default. Even without the terminal, somebody may have to touch a key."""

PATIENT_CONNECT_TIMEOUT_S: Final = 45
"""For a jump host, on which many nodes depend, and for an sshd that accepts connections but is slow to greet."""

RATE_LIMIT_S: Final = 32.0
"""`ufw limit` refuses the sixth connection within 30 s, and counts the refused ones too."""

REFUSED: Final = re.compile("(?i)connection refused")

_NOTICE: Final = re.compile(r"^(?:\*\* |Warning: Permanently added ).*\n?", re.MULTILINE)
"""What ssh also logs in a login that succeeds: a new host key and, from OpenSSH 10.1 on, three lines about a key
exchange that isn't post-quantum. The option that turns those off is an error in older versions."""

_JUMP_HOST_PAUSE_S: Final = 7.0  # between failed logins to a jump host, which keeps us below the limit of ufw
_PROMPT_TIMEOUT_S: Final = 300.0
_MAX_LOG_BYTES: Final = 1 << 14

_OPTIONS: Final = (
    *("-T", "-oClearAllForwardings=yes", "-oRemoteCommand=none", "-oControlMaster=auto"),
    *("-oServerAliveInterval=15", "-oServerAliveCountMax=12"),
)
_PRIVATE_OPTIONS: Final = ("-a", "-x", "-oControlPersist=600")  # outlasts a trial that cuts the connection off
_KEYS_ONLY: Final = ("-oPreferredAuthentications=publickey", "-k")  # an ssh without GSSAPI knows only this spelling
_KNOWN_HOSTS_ONLY: Final = (
    "-oStrictHostKeyChecking=yes",
    "-oNoHostAuthenticationForLocalhost=no",
    "-oUpdateHostKeys=no",
)
_NO_QUESTIONS: Final = {"SSH_ASKPASS": "false", "SSH_ASKPASS_REQUIRE": "force"}  # BatchMode doesn't reach a proxy

_HOP: Final = re.compile(r"(?:ssh://)?(?:([^%]+)@)?(?:\[([\w.:]+)\]|([\w.-]+))(?::([0-9]+))?")
_HOP_OPTIONS: Final = r"((?: -[AaqTx]+| -[46C]| -[ilop] ?[\w~/.@=,+-]+)*)"
_HOP_COMMAND: Final = re.compile(rf"(?:/usr/bin/)?ssh{_HOP_OPTIONS} (\w[\w.@-]*){_HOP_OPTIONS}")
_IGNORED_FLAGS: Final = re.compile(r" -[AaqTx]+(?!\S)")  # they don't affect where or how ssh logs in
_FORWARDING: Final = re.compile(r""" -W ?(['"]?)(?:%h|\[%h\]):%p\1""")


class Target(NamedTuple):
    """A destination for ssh, with the command-line options that belong to it, such as a jump host's port."""

    destination: str
    options: tuple[str, ...] = ()


def find_jump_host(configuration: Mapping[str, str]) -> Target | None:
    """Return the last hop of a ProxyJump, or of a ProxyCommand that only spells one out, from what `ssh -G` says."""
    proxy_jump = configuration.get("proxyjump", "").replace("%r", configuration.get("user", ""))
    return _parse_proxy_jump(proxy_jump) or _parse_proxy_command(configuration.get("proxycommand", ""))


def _parse_proxy_jump(proxy_jump: str) -> Target | None:
    """Return the last hop of a ProxyJump list such as `gate1,admin@gate2:2222`, with the earlier hops as its ProxyJump.

    Return None if the last hop doesn't parse, or if the list has a token such as %h, which only ssh can expand.
    """
    earlier_hops, _, last_hop = proxy_jump.rpartition(",")
    hop = _HOP.fullmatch(last_hop)
    if hop is None or "%" in earlier_hops:
        return None
    user, bracketed_host, plain_host, port = hop.groups()

    options = []
    if user:
        options.append(f"-l{user}")
    if port:
        options.append(f"-p{port}")
    if earlier_hops:
        options.append(f"-oProxyJump={earlier_hops}")
    return Target(bracketed_host or plain_host, tuple(options))


def _parse_proxy_command(proxy_command: str) -> Target | None:
    """Return the jump host of a command such as `ssh -W %h:%p HOST`, or None if it does anything else."""
    # Take out `-W %h:%p`, which must be there. What remains must be ssh with one host, and only options that we know.
    command, forwarding_count = _FORWARDING.subn("", proxy_command)
    hop = _HOP_COMMAND.fullmatch(command)
    if hop is None or forwarding_count == 0:
        return None
    leading_options, destination, trailing_options = hop.groups()
    options = _IGNORED_FLAGS.sub("", leading_options + trailing_options)  # drop -q and the like
    return Target(destination, tuple(options.split()))


class _Failure(NamedTuple):
    """A failed login. Its `outcome` is returned `until` this monotonic time instead of trying again, so that we don't
    trip or prolong a rate limit."""

    outcome: Outcome
    until: float
    was_asking_allowed: bool

    def blocks_login(self, *, may_ask: bool) -> bool:
        """Return whether it is too soon for a new login, so that the caller should return this `outcome` again.

        It is never too soon if ssh `may_ask` the user in the new login, and couldn't in the one that failed.
        """
        if time.monotonic() >= self.until:
            return False
        is_asking_newly_allowed = may_ask and not self.was_asking_allowed  # the user's answer might help
        return not is_asking_newly_allowed


def _distrust_nobody(_hop: Connection) -> bool:
    return False


@dataclass(eq=False)
class Connection:
    """The master connection to one `target`, which all commands there share. The methods raise Unresponsive.

    The connections of a session share the `directory` for their sockets and logs, the table of connections to
    `jump_hosts`, and the test `is_distrusted`. A *hop* is any connection on the `route`: this one, or a jump host's.
    """

    target: Target
    directory: str
    jump_hosts: dict[Target, Connection]
    allows_prompts: bool = False  # in a keyboard-interactive login, a server could fake the prompt for a passphrase
    is_distrusted: Callable[[Connection], bool] = _distrust_nobody
    has_consent: bool = False  # the user has agreed to use it even if a hop is distrusted
    has_asked: bool = False  # ssh needs the terminal to log in
    overrides: Sequence[str] = ()  # options for ssh that send it to another address, and take precedence
    connect_timeout_s: int = 15  # unless the user's configuration has its own
    is_shared_with_user: bool = False  # the master is at the user's own ControlPath, and stays open
    failure: _Failure | None = None  # repeated for a while, instead of trying again
    rpc: LastingRpc = field(default_factory=LastingRpc)  # must not outlive the login that has started it
    _name: str = field(default_factory=lambda: secrets.token_hex(6))  # %C ignores which jump host an address is behind
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @cached_property
    def configuration(self) -> Mapping[str, str]:
        """What `ssh -G` says about the target. Raises Unresponsive, or CommandError if ssh is not installed."""
        try:
            listed = exchange([*self._make_command("-G", "-oRemoteCommand=none"), "true"]).output
        except FileNotFoundError:
            raise CommandError("ssh is not installed on this computer; install the OpenSSH client") from None
        except Unresponsive as error:
            raise Unresponsive(f"cannot read your ssh configuration: {error}") from None

        configuration = {}
        for line in os.fsdecode(listed).splitlines():
            option, _, value = line.partition(" ")
            configuration[option] = value
        return configuration

    @cached_property
    def route(self) -> Sequence[Connection]:
        """This connection, followed by those to its jump hosts, from the one next to the target back to the first.

        A jump host that the session doesn't know yet is added to `jump_hosts`, so that all hosts behind it share one
        connection. Raises Unresponsive if the jump hosts form a loop.
        """
        route = [self]
        while target := find_jump_host(route[-1].configuration):
            new_hop = Connection(target, self.directory, self.jump_hosts, is_distrusted=self.is_distrusted)
            hop = self.jump_hosts.setdefault(target, new_hop)
            hop.connect_timeout_s = PATIENT_CONNECT_TIMEOUT_S  # many nodes may depend on it
            if hop in route:
                raise Unresponsive(f"in your ssh configuration, {target.destination} is its own jump host")
            if self.allows_prompts:  # the user's permission for a host also covers its jump hosts
                hop.allows_prompts = True
            route.append(hop)
        return route

    @property
    def proxy(self) -> str:
        return self.configuration.get("proxyjump") or self.configuration.get("proxycommand") or ""

    @property
    def is_opaque(self) -> bool:
        """Whether ssh reaches the target through a proxy that isn't a plain jump host.

        We can't tell where such a proxy connects, or replace it with a login of our own.
        """
        return bool(self.proxy) and self._jump_host is None

    @property
    def may_have_terminal(self) -> bool:
        """Whether ssh may ask the user something. An opaque proxy could fake a prompt, unless the user trusts it."""
        return self._server_may_prompt or not self.is_opaque

    @property
    def has_distrusted_hop(self) -> bool:
        """Whether the host, or a jump host on the way, may be one that is being locked out."""
        return any(self.is_distrusted(hop) for hop in self.route)

    @property
    def is_open(self) -> bool:
        return os.path.exists(self._socket)

    def run(
        self, words: Sequence[str], data: bytes, timeout_s: float, max_bytes: int, *, is_lasting: bool = False
    ) -> Outcome:
        """Run a command on the host, with `data` as its input. Log in if necessary, but without the terminal.

        If it `is_lasting`, the command is `wesher rpc --lasting`, which stays for `ask_again`.
        """
        self._require_consent()
        was_open = self.is_open
        if not was_open:
            failed_login = self._prepare_login(may_ask=False)
            if failed_login is not None:  # our own recent one, or the jump host's
                return failed_login

        options = [*self._list_options(may_ask=False), "-oLogLevel=ERROR"]
        knows_session_options = "sessiontype" in self.configuration  # an older ssh would reject them
        if knows_session_options:
            # The user's configuration could otherwise make ssh skip the command, drop its input, or not wait for it.
            options += ["-oSessionType=default", "-oStdinNull=no", "-oForkAfterAuthentication=no"]
        command = [*self._make_command(*options), frame_command(words)]

        start = self.rpc.start if is_lasting else exchange
        done = strip_noise(start(command, data, timeout_s, variables=_NO_QUESTIONS, max_bytes=max_bytes))
        if done.status == SSH_FAILED and not was_open:  # without a master, this ssh had to log in, and has failed
            return self._record_failure(done.errors, was_asking_allowed=False)
        return done

    def ask_again(self, request: bytes, timeout_s: float) -> Outcome | None:
        """Send a request to the `wesher rpc --lasting` that `run` has started. Return None if that isn't running."""
        self._require_consent()
        done = self.rpc.ask(request, timeout_s)
        return None if done is None else strip_noise(done)

    def open(self, *, may_ask: bool) -> Outcome | None:
        """Log in, unless the connection is open already. Return None on success, or else the failed login's outcome.

        No command is run, because a jump host may forbid that. For a jump host, we `borrow` the user's own master
        connection if we can, which saves the login.
        """
        self._require_consent()
        with self._lock:
            if self.is_open:
                return None
            if self._is_jump_host and self.borrow():
                return None
            failed_login = self._prepare_login(may_ask=may_ask)
            if failed_login is not None:  # our own recent one, or the jump host's
                return failed_login
            return self._log_in(may_ask=may_ask)

    def _log_in(self, *, may_ask: bool) -> Outcome | None:
        """Log in by starting a new master connection. Return None on success, or else the failed login's outcome."""
        # If the user's own ssh would leave this jump host open, along with every hop before it, we do the same, and put
        # the master at their ControlPath instead of a private one.
        user_keeps_route_open = all(hop._is_jump_host and hop._is_kept_by_user for hop in self.route)
        self.is_shared_with_user = user_keeps_route_open and not self.has_distrusted_hop

        # An opaque proxy could fake a prompt, so a login through one only gets the terminal if the user allows that.
        has_terminal = may_ask and self.may_have_terminal
        if has_terminal:
            self.has_asked = True  # tells later steps that logging in again may need the terminal too

        try:
            # This ssh logs in, and then stays in the background. It writes its errors to the log.
            options = [*self._list_options(may_ask=has_terminal), "-fN", "-oLogLevel=INFO", f"-E{self._log}"]
            done = exchange(
                self._make_command(*options),
                b"",
                _PROMPT_TIMEOUT_S if has_terminal else LOGIN_TIMEOUT_S,
                variables={} if has_terminal else _NO_QUESTIONS,
                may_ask=has_terminal,
                # The server's banner goes to stderr, and may have a URL that the user must visit to log in.
                shows_errors=has_terminal and self._server_may_prompt,
            )
        except Unresponsive as error:
            return self._record_failure(str(error), was_asking_allowed=may_ask)

        self.failure = None  # forget any earlier login's failure
        if done.status != 0:
            return self._record_failure(was_asking_allowed=may_ask)
        return None

    def borrow(self) -> bool:
        """Switch to the user's own ControlMaster if one is running, and return whether it was.

        That master has none of our precautions, so it is never used if any hop is distrusted.
        """
        if self.has_distrusted_hop or not self._users_socket:
            return False
        done = exchange(self._make_control_command(self._users_socket, "check"))
        if done.status:
            return False
        self.is_shared_with_user = True
        return True

    def close(self) -> None:
        """Stop our own master connection if it is running. One that is shared with the user's own ssh stays open, and
        we only stop using it. The next command logs in again."""
        self.rpc.stop()
        self.is_shared_with_user = False
        if self.is_open:
            with suppress(Unresponsive):
                exchange(self._make_control_command(self._socket, "exit"), b"", 10)

    def _require_consent(self) -> None:
        """Refuse to connect to or through a host that is being locked out, unless the user has agreed."""
        if self.has_distrusted_hop and not self.has_consent:
            raise Unresponsive("its login may lead to or through a host that is being locked out")

    def _prepare_login(self, *, may_ask: bool) -> Outcome | None:
        """Clear the log, and connect to the jump host, if any. Return None if a new login may go ahead.

        Otherwise return the outcome of the failed login that prevents it: our own recent one, or the jump host's.
        """
        last_failure = self.failure
        if last_failure is not None and last_failure.blocks_login(may_ask=may_ask):
            return last_failure.outcome

        with suppress(FileNotFoundError):
            os.unlink(self._log)
        if self._jump_host is None:
            return None
        return self._jump_host.open(may_ask=may_ask)

    def _record_failure(self, unlogged_errors: str = "", *, was_asking_allowed: bool) -> Outcome:
        """Remember a failed login, and return its outcome, with the errors in ssh's log and any `unlogged_errors`.

        If a rate limit may apply, `_prepare_login` repeats this outcome for a while instead of trying again.
        """
        errors = f"{self.read_log()}\n{unlogged_errors}"
        if self._jump_host and "Session open refused" in errors:  # the reason is only in the jump host's log
            reasons = re.findall(r"open failed: (.*)", self._jump_host.read_log())
            if reasons:
                errors = f"its jump host {self._jump_host.target.destination} says: {reasons[-1]}"
        outcome = Outcome(SSH_FAILED, b"", errors)

        if REFUSED.search(errors):  # this is how a firewall's rate limit looks, and trying again would prolong it
            retry_after_s = RATE_LIMIT_S
        elif self._is_jump_host:  # without a pause, each node behind it would try again at once
            retry_after_s = _JUMP_HOST_PAUSE_S
        else:
            retry_after_s = 0  # the next login may be tried at once
        self.failure = _Failure(outcome, until=time.monotonic() + retry_after_s, was_asking_allowed=was_asking_allowed)
        self.is_shared_with_user = False  # we have no working master to share with the user's own ssh
        return outcome

    def read_log(self) -> str:
        """Return the end of what ssh and its proxy have logged, without mere notices, or "" if there is no log."""
        with suppress(FileNotFoundError), open(self._log, "rb") as file:
            file.seek(max(0, os.path.getsize(self._log) - _MAX_LOG_BYTES))
            return _NOTICE.sub("", file.read(_MAX_LOG_BYTES).decode(errors="replace"))
        return ""

    def _make_command(self, *options: str) -> list[str]:
        """Return an ssh command for the target. The `options` override the target's, since the first value counts."""
        return ["ssh", *options, *self.target.options, "--", self.target.destination]

    def _make_control_command(self, socket: str, request: str) -> list[str]:
        """Return the ssh command that sends a `request`, such as check or exit, to the master at `socket`.

        If the master exits before it answers, as it does when its jump host is closed, ssh logs in afresh instead. That
        could prompt the user or trip a rate limit, so the ProxyCommand `false` prevents it.
        """
        options = f"-oControlPath={socket}", "-F/dev/null", "-oProxyCommand=false", f"-O{request}"
        return ["ssh", *options, "--", self.target.destination]

    def _list_options(self, *, may_ask: bool) -> list[str]:
        """Return ssh's options for using this connection's master, or for logging in and becoming it."""
        options = [*self.overrides, *_OPTIONS, f"-oControlPath={self._socket}"]
        if self.is_distrusted(self):  # this host may be the one that is being locked out, so it must get no password
            options += _KEYS_ONLY
        if self.has_distrusted_hop:  # a host that is being locked out may be on the route, and could pose as this one
            options += _KNOWN_HOSTS_ONLY

        # Set both options, because before OpenSSH 8.7, either one enables keyboard-interactive logins.
        prompts = "yes" if self._server_may_prompt else "no"
        options += [f"-oKbdInteractiveAuthentication={prompts}", f"-oChallengeResponseAuthentication={prompts}"]

        # A jump host's master that the user's own ssh shares must keep their settings for forwarding and
        # ControlPersist. Every other master gets ours.
        keeps_users_settings = self.is_shared_with_user and self._is_jump_host
        if not keeps_users_settings:
            options += _PRIVATE_OPTIONS
        if not may_ask:
            options.append("-oBatchMode=yes")

        lacks_timeout = self.configuration.get("connecttimeout") == "none"
        # An opaque proxy (the user's own proxy command) gets no timeout, because it may be waiting for a person.
        if lacks_timeout and not self.is_opaque:
            options.append(f"-oConnectTimeout={self.connect_timeout_s}")
        return options + self._list_proxy_options(may_ask=may_ask)

    def _list_proxy_options(self, *, may_ask: bool) -> list[str]:
        """Return the options that send ssh through our master on the jump host, or else through the user's own
        ProxyCommand. With neither, ssh connects directly."""
        if self._jump_host:
            # This inner ssh forwards through the master's socket, so the name `jump-host` is only a placeholder. If the
            # master is gone, the ProxyCommand `false` keeps it from logging in by itself.
            forward = f"ssh -F /dev/null -S {self._jump_host._socket} -oProxyCommand=false -W '[%h]:%p' jump-host"
            return ["-oProxyUseFdpass=no", _make_proxy_option(forward, self._log)]
        if command := self.configuration.get("proxycommand"):
            errors_file = "/dev/tty" if may_ask else self._log
            return [_make_proxy_option(command, errors_file)]
        if may_ask and not self._server_may_prompt:
            # With our `overrides`, the user's configuration may select a jump host that `configuration` doesn't show.
            # That host could fake a prompt, so insist on a direct connection.
            return ["-oProxyCommand=none"]
        return []

    @property
    def _server_may_prompt(self) -> bool:
        """Whether the server may show prompts of its own, as for a second factor."""
        return self.allows_prompts and not self.is_distrusted(self)

    @property
    def _jump_host(self) -> Connection | None:
        return self.route[1] if len(self.route) > 1 else None

    @property
    def _is_jump_host(self) -> bool:
        return self.jump_hosts.get(self.target) is self

    @property
    def _is_kept_by_user(self) -> bool:
        """Whether the user's own ssh would leave the connection open for the next command."""
        master = self.configuration.get("controlmaster")
        persistence = self.configuration.get("controlpersist")
        return bool(self._users_socket) and master == "auto" and persistence != "no"

    @property
    def _users_socket(self) -> str:
        """The user's own ControlPath, or "" unless it can be passed on as it is. An old `ssh -G` doesn't expand it."""
        path = self.configuration.get("controlpath", "")
        return path if re.fullmatch(r"/[\w/.@:=,+-]+", path) else ""

    @property
    def _socket(self) -> str:
        return self._users_socket if self.is_shared_with_user else f"{self.directory}/{self._name}"

    @property
    def _log(self) -> str:
        return f"{self.directory}/{self._name}.log"


def _make_proxy_option(command: str, errors_file: str) -> str:
    """Return the option that makes `command` the ProxyCommand, with its errors appended to `errors_file`.

    With ControlPersist, ssh would discard them, and with them the cause of a failure or a login URL.
    """
    return f"""-oProxyCommand=sh -c 'exec "$@" 2>>{errors_file}' sh {command}"""
