"""Work with many hosts at once. One that fails is set aside with its reason, and doesn't hold up the others."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory, Login
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import process, terminal
from wesher.owner.remote.connection import (
    PATIENT_CONNECT_TIMEOUT_S,
    RATE_LIMIT_S,
    REFUSED,
    SSH_FAILED,
    Connection,
    Target,
)
from wesher.owner.remote.login_errors import (
    NO_GREETING,
    PROMPTS_VARIABLE,
    has_opaque_proxy,
    judge_probe,
    may_be_limited,
    may_need_terminal,
)
from wesher.owner.remote.passwords import Passwords, WrongPassword
from wesher.owner.remote.paths import LoginPath
from wesher.owner.remote.ssh import Host, HostError, LeftOut, Root, Unreachable
from wesher.owner.remote.watchlist import Objection, Suspect, Watchlist

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

MAX_LOGINS: Final = 32
"""At a time. However many hosts are behind a jump host, it gets only one (connection.py)."""

MAX_OPAQUE_LOGINS: Final = 8
"""The same for hosts behind a ProxyCommand. That may log in to a jump host each time, and sshd starts to refuse logins
at ten."""

_MAX_COMMANDS: Final = 48  # at a time; each takes three file descriptors, and macOS allows 256
_RETRY_INTERVAL_S: Final = 1.0
_BUSY_PAUSE_S: Final = 2.0  # for sshd's MaxStartups, which only counts the logins in progress
_TICKET_RENEWAL_INTERVAL_S: Final = 30.0

_PASSING_WARNING: Final = (
    "WARNING: this command needs these nodes, but is locking that host out, and a thief there could interfere. "
    "ssh will only offer it keys, forward nothing, and accept no new host key."
)
_SUDO_WARNING: Final = "WARNING: type a sudo password for {} only if you are sure that the thief is not on that host."

_T = TypeVar("_T")


@dataclass(eq=False)
class Session:
    """Hosts go by their nodes' names."""

    directory: str
    passwords: Passwords
    trusted: Inventory  # only to explain a failed login
    hosts: dict[str, Host] = field(default_factory=dict)
    failures: dict[str, HostError] = field(default_factory=dict)
    jump_hosts: dict[Target, Connection] = field(default_factory=dict)
    has_ended: threading.Event = field(default_factory=threading.Event)
    _watchlist: Watchlist = field(default_factory=Watchlist)
    _objections: dict[str, Objection] = field(default_factory=dict)  # to the hosts that are left out

    @property
    def working(self) -> list[str]:
        return [name for name in self.hosts if name not in self.failures]

    def avoid(self, suspects: Sequence[Suspect]) -> None:
        """From now on, open no connection to or through the hosts of these devices, and share no password with them.

        `log_in` then skips the devices themselves, and sets aside as `LeftOut` any other node whose login is affected.
        """
        self._watchlist.add(suspects)
        for suspect in suspects:
            if suspect.login:
                self.passwords.stop_sharing(suspect.login.destination)

    def is_avoided(self, host: str) -> bool:
        """Return whether nothing may be sent to this name or address, because of `avoid`."""
        return self._watchlist.may_be_suspect(host)

    def log_in(self, logins: Mapping[str, Login], *, any_will_do: bool = False) -> None:
        """A wrong password raises CommandError, or a typo would leave the mesh half changed, unless `any_will_do`."""
        prompting = os.environ.get(PROMPTS_VARIABLE, "").split(",")
        names = [name for name in logins if name not in self.hosts and not self._watchlist.has_name(name)]
        for name in names:
            login = logins[name]
            is_listed = name in prompting or login.destination in prompting
            connection = Connection(
                Target(login.destination),
                self.directory,
                self.jump_hosts,
                allows_prompts=is_listed,
                is_suspect=self._watchlist.is_suspect,
            )
            self.hosts[name] = Host(name, login, connection)

        objections, _ = self.try_each(self._watchlist.find_objection, names)
        for name, objection in objections.items():
            if objection:
                self._leave_out(self.hosts[name], objection)
        self._enter([name for name in names if name not in self.failures], any_will_do=any_will_do)

    def ask_for_left_out(self, needed: Collection[str], *, any_will_do: bool = False) -> list[str]:
        """Ask whether to use the logins of the `needed` nodes that were left out, and if so, log in like `log_in`.

        Return the nodes that work now. No option answers this question, and a refusal is not an error.
        """
        objections = {
            name: objection
            for name, objection in self._objections.items()
            if name in needed and objection.can_be_overruled
        }
        if not objections or not self._ask_to_overrule(objections):
            return []

        for name in objections:
            del self._objections[name]
            del self.failures[name]
            for hop in self.hosts[name].route:
                hop.has_consent = True
        self._enter(list(objections), any_will_do=any_will_do)
        return [name for name in objections if name not in self.failures]

    def _ask_to_overrule(self, objections: Mapping[str, Objection]) -> bool:
        if not terminal.has_terminal():
            terminal.warn(f"to be asked whether to log in to {abbreviate_list([*objections])}, run this on a terminal")
            return False

        rows = [(name, objection.reason) for name, objection in objections.items()]
        warnings = [_PASSING_WARNING]
        if doubtful := [name for name in objections if self._watchlist.may_end_at_suspect(self.hosts[name])]:
            warnings.append(_SUDO_WARNING.format(abbreviate_list(doubtful)))
        return terminal.ask("Connect anyway?", terminal.Table(("NODE", "LEFT OUT BECAUSE"), rows), *warnings)

    def _leave_out(self, host: Host, objection: Objection) -> None:
        self._objections[host.name] = objection
        self.failures[host.name] = LeftOut(
            f"left out, because {objection.reason}",
            "other commands still use this login; if it does reach that host, first change it or revoke this node too",
        )
        if self._watchlist.may_end_at_suspect(host):
            self.passwords.stop_sharing(host.login.destination)

    def _enter(self, names: Sequence[str], *, any_will_do: bool) -> None:
        """Log in to these hosts, and become root."""
        for name, probe in self._probe_patiently(names, any_will_do=any_will_do).items():
            try:
                self._become_root(self.hosts[name], probe)
                self.hosts[name].is_logged_in = True
            except HostError as error:
                self.failures[name] = error
                if isinstance(error, WrongPassword) and not any_will_do:
                    self.require([name], "nothing was changed")

    def _probe_patiently(self, names: Sequence[str], *, any_will_do: bool) -> dict[str, process.Outcome]:
        """Go on for as long as waiting helps. All wait together, because they may share a limit that any attempt
        prolongs. A revocation doesn't wait once it has a node to go to."""
        probes, pause_s = self._probe(names), 0.0
        while pause_s < RATE_LIMIT_S:
            any_works = any(probe.status != SSH_FAILED for probe in probes.values())
            limited = [name for name in names if may_be_limited(self.hosts[name], probes[name], any_works=any_works)]
            if not limited or (any_will_do and any_works):
                break
            is_refused = any(REFUSED.search(probes[name].errors) for name in limited)
            pause_s = RATE_LIMIT_S if pause_s or is_refused else _BUSY_PAUSE_S
            with terminal.step(
                abbreviate_list(limited), f"turned away; waiting {pause_s:.0f} s in case of a rate limit"
            ):
                time.sleep(pause_s)
            for connection in self._connections:
                connection.failure = None
            probes |= self._probe(limited)
            if any(probes[name].status != SSH_FAILED for name in limited):
                pause_s = 0
        return probes

    def _probe(self, names: Sequence[str]) -> dict[str, process.Outcome]:
        """Several logins can't share the terminal, so those that need it take turns."""
        hosts, has_terminal = [self.hosts[name] for name in names], terminal.has_terminal()
        listed = (host for host in hosts if has_terminal and host.connection.allows_prompts and host.route)
        probes = {host.name: _probe_on_terminal(host) for host in listed}

        is_opaque, _ = self.try_each(has_opaque_proxy, (name for name in names if name not in probes))
        opaque = [name for name in is_opaque if is_opaque[name]]
        others = [name for name in is_opaque if not is_opaque[name]]
        quiet_probes = self.each("logging in", _probe_quietly, others, MAX_LOGINS)
        quiet_probes |= self.each("logging in", _probe_quietly, opaque, MAX_OPAQUE_LOGINS)

        for name, probe in quiet_probes.items():
            host = self.hosts[name]
            probes[name] = _probe_on_terminal(host) if has_terminal and may_need_terminal(host, probe) else probe
        return {name: probes[name] for name in names}

    def dismiss(self, names: Iterable[str]) -> None:
        """Have no more to do with these hosts."""
        for host in [self.hosts.pop(name) for name in names if name in self.working]:
            if not host.connection.is_borrowed:
                host.connection.close()

    def disconnect(self, keep: Collection[Connection] = ()) -> None:
        """Those that are borrowed aren't ours to close."""
        with ThreadPoolExecutor(_MAX_COMMANDS) as pool:
            list(
                pool.map(
                    Connection.close, [one for one in self._connections if one not in keep and not one.is_borrowed]
                )
            )

    @property
    def _connections(self) -> list[Connection]:
        return [*(host.connection for host in self.hosts.values()), *self.jump_hosts.values()]

    def _become_root(self, host: Host, probe: process.Outcome) -> None:
        host.root = judge_probe(host, probe, self.trusted)
        if host.root is Root.PASSWORD and not (host.login.is_local and self._use_ticket(host)):
            self.passwords.provide(host, may_share=not self._watchlist.may_end_at_suspect(host))

    def _use_ticket(self, host: Host) -> bool:
        """Return whether sudo still remembers the user. If so, keep it from forgetting them halfway through."""

        def renew() -> None:
            while not self.has_ended.wait(_TICKET_RENEWAL_INTERVAL_S):
                with suppress(HostError):
                    host.try_sudo()

        if replace(host, root=Root.SUDO, uses_ticket=True).try_sudo().status:
            return False
        host.root, host.uses_ticket = Root.SUDO, True
        with uninterrupted():  # the thread inherits this, or it would receive the signals that we defer
            threading.Thread(target=renew, daemon=True).start()
        return True

    def each(
        self, activity: str, work: Callable[[Host], _T], names: Iterable[str] | None = None, limit: int = _MAX_COMMANDS
    ) -> dict[str, _T]:
        """Return the results of the hosts that succeed, in their order. By default, these are all `working` ones."""
        chosen = [name for name in (self.hosts if names is None else names) if name not in self.failures]
        terminal.announce(chosen, activity)

        def track(host: Host) -> _T:
            with terminal.track(host.name, activity):
                return work(host)

        results, failures = self.try_each(track, chosen, limit)
        self.failures |= failures
        return results

    def one(self, activity: str, work: Callable[[Host], _T], name: str, consequence: str) -> _T:
        """Raises CommandError if the host fails."""
        results = self.each(activity, work, [name])
        self.require([name], consequence)
        return results[name]

    def try_each(
        self, work: Callable[[Host], _T], names: Iterable[str], limit: int = _MAX_COMMANDS
    ) -> tuple[dict[str, _T], dict[str, HostError]]:
        """Like `each`, but show nothing, and return the failures instead of setting those hosts aside."""
        results, failures = dict[str, _T](), dict[str, HostError]()
        pool = ThreadPoolExecutor(limit)
        try:
            for name, future in {name: pool.submit(work, self.hosts[name]) for name in names}.items():
                try:
                    results[name] = future.result()
                except HostError as error:
                    failures[name] = error
        except BaseException:
            process.cancelled.set()
            raise
        finally:
            pool.shutdown(cancel_futures=True)
        return results, failures

    def add_failure(self, name: str, error: HostError) -> None:
        """Set a host aside, and keep any reason that it had already."""
        if earlier := self.failures.get(name):
            error = type(earlier)(*dict.fromkeys((*earlier.lines, *error.lines)))
        self.failures[name] = error

    @contextmanager
    def forgiving(self) -> Iterator[None]:
        """Only quote the hosts that fail within the block, and keep using them, unless they have become unreachable."""
        earlier = set(self.failures)
        yield
        for name, error in list(self.failures.items()):
            if name not in earlier and not isinstance(error, Unreachable):
                terminal.quote(name, map(self.hosts[name].login.adapt_commands, error.lines))
                del self.failures[name]

    def require(self, names: Iterable[str], consequence: str) -> None:
        """Raise CommandError if any of these hosts has failed."""
        if failed := [name for name in names if name in self.failures]:
            raise CommandError(f"{consequence}, because of the error on {abbreviate_list(failed)}")

    def survey(self, names: Iterable[str] | None = None, *, with_statements: bool = False) -> dict[str, Facts]:
        return self.each("reading its state", lambda host: read_facts(host, with_statements=with_statements), names)

    def survey_failed(self, names: Iterable[str]) -> dict[str, Facts]:
        """Return what root can tell on those of the hosts that have failed since their login, as when an agent hangs.
        They stay set aside, and are only good for taking access away."""
        failed = [name for name in names if name in self.failures and self.hosts[name].is_logged_in]
        facts, _ = self.try_each(read_roots_facts, failed)
        return facts

    def observe_paths(self) -> dict[str, LoginPath]:
        """Return the paths of the logins, as far as this computer can see them."""
        paths, _ = self.try_each(Host.observe_path, [name for name, host in self.hosts.items() if host.is_logged_in])
        return {name: path for name, path in paths.items() if path}


def _probe_quietly(host: Host) -> process.Outcome:
    """The user's own ControlMaster comes second, since it may be stale, and proves nothing about new logins."""
    probe = host.probe(may_ask=False)
    if NO_GREETING in probe.errors and not host.proxy:  # behind one, a host that is off looks the same
        host.connection.connect_timeout_s = PATIENT_CONNECT_TIMEOUT_S
        probe = host.probe(may_ask=False)
    with suppress(process.Unresponsive):
        if probe.status == SSH_FAILED and host.route and host.connection.borrow():
            return host.probe(may_ask=False)
    return probe


def _probe_on_terminal(host: Host) -> process.Outcome:
    with terminal.step(host.name, "logging in; ssh may ask you something", may_ask=True):
        return host.probe(may_ask=True)


def read_facts(host: Host, *, with_statements: bool = False) -> Facts:
    """A login that leads to another node must not get this one's settings or approval."""
    request = GetFacts(with_statements=with_statements, sent_at=int(clock.wall()))
    return check_name(host, host.ask(request, Facts))


def read_roots_facts(host: Host) -> Facts:
    """Like `read_facts`, without asking the agent."""
    return check_name(host, host.ask(GetFacts(with_agent=False, sent_at=int(clock.wall())), Facts))


def check_name(host: Host, facts: Facts) -> Facts:
    """Return `facts`, or raise HostError if the node goes by another name."""
    if facts.name.raw != host.name:
        raise HostError(
            f"it calls itself {facts.name}; if a rename was interrupted, run that again, and if you mean that node, "
            f"write {facts.name}={host.login.destination} for its HOST"
        )
    return facts


def read_running(host: Host, *, with_statements: bool = False) -> Running:
    return require_running(read_facts(host, with_statements=with_statements))


def require_running(facts: Facts) -> Running:
    """Raises HostError if wesher is not running there."""
    if facts.running is None:
        raise HostError("wesher is not running; to see why, run there: sudo wesher status")
    return facts.running


def retry(timeout_s: float, attempt: Callable[[], _T], is_good: Callable[[_T], object] = bool) -> _T:
    """Return the first good result, or else the last outcome when time is up, even if that is a HostError."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if is_good(result := attempt()) or time.monotonic() > deadline:
                return result
        except HostError:
            if time.monotonic() > deadline or process.cancelled.is_set():
                raise
        process.cancelled.wait(_RETRY_INTERVAL_S)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defer Ctrl-C and its relatives."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def open_session(passwords_file: str, trusted: Inventory) -> Iterator[Session]:
    """At the end, close the connections, and quote the reasons of the hosts that have failed."""
    directory = tempfile.mkdtemp(prefix="wesher-owner.", dir="/tmp")  # macOS's TMPDIR is too long for ssh's sockets
    session = Session(directory, Passwords(passwords_file), trusted)
    try:
        yield session
    finally:
        with uninterrupted():
            session.has_ended.set()
            process.cancelled.clear()
            session.disconnect()
            shutil.rmtree(directory, ignore_errors=True)
            for name, error in session.failures.items():
                terminal.quote(name, map(session.hosts[name].login.adapt_commands, error.lines))
