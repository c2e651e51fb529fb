"""Work with many hosts at once.

A host that fails is *set aside*: its error goes into `Session.failures`, later steps skip it, and the error is shown
when the session ends. That way, it doesn't hold up the others.

A *distrusted* device is one that the command is locking out, such as a stolen laptop, where a thief may be waiting. If
a node's login may lead to or through its host, the session has an *objection* to that login. The node is then
*left out*, which means that it is set aside without an attempt to log in.

To *probe* a host is to try to log in, and to learn how to become root there.
"""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final, TypeVar

from wesher.common import waiting
from wesher.common.host import clock
from wesher.common.host.signals import INTERRUPTING_SIGNALS
from wesher.common.mesh_file.inventory import Inventory, Login
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import process, terminal
from wesher.owner.login_path import Jump, LoginPath
from wesher.owner.remote import lasting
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
from wesher.owner.remote.ssh import Host, HostError, LeftOut, Root, Unreachable
from wesher.owner.remote.watchlist import DistrustedDevice, Objection, Watchlist

MAX_LOGINS: Final = 32
"""Logins at a time. However many hosts are behind a jump host, it gets only one (connection.py)."""

MAX_OPAQUE_LOGINS: Final = 8
"""The same for hosts behind a ProxyCommand. That may log in to a jump host each time, and sshd starts to refuse logins
at ten."""

MAX_COMMANDS: Final = 48  # at a time; each takes three file descriptors, and macOS allows 256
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
    """The hosts that one command works with, by their nodes' names, and the `failures` of those that are set aside."""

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
        """The hosts that haven't been set aside."""
        return [name for name in self.hosts if name not in self.failures]

    def avoid(self, devices: Sequence[DistrustedDevice]) -> None:
        """From now on, open no connection to or through the hosts of these `devices`, and share no password with them.

        They are the devices that the command is locking out, where a thief may be waiting. `log_in` then skips the
        devices themselves, and sets aside as `LeftOut` any other node whose login is affected.
        """
        self._watchlist.add(devices)
        for device in devices:
            if device.login:
                self.passwords.stop_sharing(device.login.destination)

    def is_avoided(self, host: str) -> bool:
        """Return whether this name or address may belong to a device that is being locked out, and so must be sent
        nothing."""
        return self._watchlist.may_be_distrusted(host)

    def log_in(self, logins: Mapping[str, Login], *, any_will_do: bool = False) -> None:
        """Log in to those of the nodes that are new to the session, and become root. Set aside those that fail.

        A wrong password raises CommandError, because a typo would otherwise leave the mesh half changed. It doesn't if
        `any_will_do`, which means that the command only needs some of the nodes.
        """
        # A node that is distrusted itself doesn't even become part of the session.
        names = [name for name in logins if name not in self.hosts and not self._watchlist.has_name(name)]
        # The user can list the names or destinations whose ssh servers may prompt them, as for a password.
        prompting_hosts = os.environ.get(PROMPTS_VARIABLE, "").split(",")
        max_lasting = lasting.make_room()
        for name in names:
            login = logins[name]
            connection = Connection(
                Target(login.destination),
                self.directory,
                self.jump_hosts,
                allows_prompts=name in prompting_hosts or login.destination in prompting_hosts,
                is_distrusted=self._watchlist.is_distrusted,
            )
            self.hosts[name] = Host(name, login, connection, keeps_rpc=len(self.hosts) < max_lasting)

        objections, _ = self.try_each(self._watchlist.find_objection, names)
        for name, objection in objections.items():
            if objection:
                self._leave_out(self.hosts[name], objection)
        self._log_in_as_root([name for name in names if name not in self.failures], any_will_do=any_will_do)

    def ask_for_left_out(self, needed: Collection[str], *, any_will_do: bool = False) -> list[str]:
        """Offer to log in to those of the `needed` nodes that `log_in` has skipped, and return the ones that work now.

        `log_in` skips a node if its login may lead to or through a host that is being locked out. The user can overrule
        that, but only on the terminal: --yes doesn't count. If they decline, return an empty list. `any_will_do` is as
        for `log_in`.
        """
        objections = {}
        for name, objection in self._objections.items():
            if name in needed and objection.can_be_overruled:
                objections[name] = objection
        if not objections or not self._ask_to_overrule(objections):
            return []

        for name in objections:
            del self._objections[name]
            del self.failures[name]
            for hop in self.hosts[name].route:
                hop.has_consent = True  # a connection that may touch a distrusted host won't open without this
        self._log_in_as_root(list(objections), any_will_do=any_will_do)
        return [name for name in objections if name not in self.failures]

    def _ask_to_overrule(self, objections: Mapping[str, Objection]) -> bool:
        """Show why these logins were left out, and return whether the user wants to connect anyway."""
        if not terminal.has_terminal():
            names = abbreviate_list(list(objections))
            terminal.warn(f"to be asked whether to log in to {names}, run this on a terminal")
            return False

        rows = [(name, objection.reason) for name, objection in objections.items()]
        warnings = [_PASSING_WARNING]
        maybe_distrusted = [name for name in objections if self._watchlist.may_end_at_distrusted(self.hosts[name])]
        if maybe_distrusted:
            warnings.append(_SUDO_WARNING.format(abbreviate_list(maybe_distrusted)))
        return terminal.ask("Connect anyway?", terminal.Table(("NODE", "LEFT OUT BECAUSE"), rows), *warnings)

    def _leave_out(self, host: Host, objection: Objection) -> None:
        """Set a host aside without logging in, because its login may lead to or through a distrusted host.

        Hosts normally share the sudo passwords that the user has typed. If this login may end at the distrusted host
        itself, we exclude it from that, so that a thief gets no other host's password if the user connects anyway.
        """
        self._objections[host.name] = objection
        self.failures[host.name] = LeftOut(
            f"left out, because {objection.reason}",
            "other commands still use this login; if it does reach that host, first change it or revoke this node too",
        )
        if self._watchlist.may_end_at_distrusted(host):
            self.passwords.stop_sharing(host.login.destination)

    def _log_in_as_root(self, names: Sequence[str], *, any_will_do: bool) -> None:
        """Log in to these hosts, and set each up to run commands as root, with a sudo password if necessary.

        A host that fails is set aside. A wrong password also raises CommandError, because a typo would otherwise leave
        the mesh half changed, unless the command only needs some of the hosts (`any_will_do`).
        """
        for name, probe in self._probe_patiently(names, any_will_do=any_will_do).items():
            host = self.hosts[name]
            try:
                host.root = judge_probe(host, probe, self.trusted)
                needs_password = host.root is Root.PASSWORD
                if needs_password and host.login.is_local:  # sudo on this computer may still remember the user
                    needs_password = not self._use_ticket(host)
                if needs_password:  # a host that may be distrusted must not get the password of any other
                    self.passwords.provide(host, may_share=not self._watchlist.may_end_at_distrusted(host))
                host.is_logged_in = True
            except HostError as error:
                self.failures[name] = error
                if isinstance(error, WrongPassword) and not any_will_do:
                    self.require([name], "nothing was changed")  # raises, since the host has just failed

    def _probe_patiently(self, names: Sequence[str], *, any_will_do: bool) -> dict[str, process.Outcome]:
        """Try to log in to each host. Where a rate limit may have turned us away, pause and try again.

        We give up once a long pause has helped no host. With `any_will_do` (as for a revocation), we also stop as soon
        as one login works. All hosts pause together, because they may share a limit that any attempt prolongs.
        """
        probes = self._probe(names)
        has_short_pause_failed = False
        while True:
            any_works = _has_any_connected(probes.values())
            limited = [name for name in names if may_be_limited(self.hosts[name], probes[name], any_works=any_works)]
            if not limited or (any_will_do and any_works):
                return probes

            # A busy sshd only needs a short pause. If a connection was refused, or a short pause hasn't helped, the
            # likely cause is a firewall's rate limit, which needs a long one.
            is_any_refused = any(REFUSED.search(probes[name].errors) for name in limited)
            is_long_pause = is_any_refused or has_short_pause_failed
            pause_s = RATE_LIMIT_S if is_long_pause else _BUSY_PAUSE_S
            activity = f"turned away; waiting {pause_s:.0f} s in case of a rate limit"
            with terminal.step(abbreviate_list(limited), activity):
                waiting.pause(pause_s)
            for connection in self._connections:
                connection.failure = None  # a connection that remembers a recent failure wouldn't try again

            new_probes = self._probe(limited)
            probes |= new_probes
            has_pause_failed = not _has_any_connected(new_probes.values())
            if has_pause_failed and is_long_pause:
                return probes
            has_short_pause_failed = has_pause_failed

    def _probe(self, names: Sequence[str]) -> dict[str, process.Outcome]:
        """Try to log in to each host, and return the outcomes of `Host.probe`.

        Only one login at a time can have the terminal. Hosts whose prompts the user has allowed get it first. The other
        hosts are tried in parallel without it, and each one that fails is tried again with it if that may help.
        """
        has_terminal = terminal.has_terminal()
        probes = {}
        for name in names:
            host = self.hosts[name]
            if has_terminal and host.connection.allows_prompts and host.uses_ssh:
                probes[name] = _probe_on_terminal(host)

        remaining = [name for name in names if name not in probes]
        for name, probe in self._probe_in_parallel(remaining).items():
            host = self.hosts[name]
            if has_terminal and may_need_terminal(host, probe):
                probes[name] = _probe_on_terminal(host)
            else:
                probes[name] = probe
        return {name: probes[name] for name in names}

    def _probe_in_parallel(self, names: Sequence[str]) -> dict[str, process.Outcome]:
        """Try to log in to these hosts without the terminal, and return the outcomes of `Host.probe`.

        Hosts behind a ProxyCommand that we can't see through (an opaque proxy) go last and fewer at a time, because
        each of those logins may also log in to a jump host.
        """
        is_behind_opaque_proxy, _ = self.try_each(has_opaque_proxy, names)
        plain_names = [name for name, is_behind in is_behind_opaque_proxy.items() if not is_behind]
        opaque_names = [name for name, is_behind in is_behind_opaque_proxy.items() if is_behind]

        probes = self.each("logging in", _probe_quietly, plain_names, MAX_LOGINS)
        probes |= self.each("logging in", _probe_quietly, opaque_names, MAX_OPAQUE_LOGINS)
        return probes

    def dismiss(self, names: Iterable[str]) -> None:
        """Drop these hosts from the session, and close their connections.

        A host that has failed stays, so that its error is still shown at the end.
        """
        dismissed = []
        for name in names:
            if name in self.working:
                dismissed.append(self.hosts.pop(name))
        for host in dismissed:
            _release(host.connection)

    def disconnect(self, keep: Collection[Connection] = ()) -> None:
        """Close all connections, apart from those to `keep`, and those that are borrowed from the user's own ssh."""
        unwanted = [connection for connection in self._connections if connection not in keep]
        with ThreadPoolExecutor(MAX_COMMANDS) as pool:
            list(pool.map(_release, unwanted))

    @property
    def _connections(self) -> list[Connection]:
        return [host.connection for host in self.hosts.values()] + list(self.jump_hosts.values())

    def _use_ticket(self, host: Host) -> bool:
        """Switch the host to sudo's ticket (its cached authentication) if that is valid, and return whether it is.

        A thread then renews the ticket until the session ends, so that it doesn't expire halfway through.
        """

        def renew() -> None:
            while not self.has_ended.wait(_TICKET_RENEWAL_INTERVAL_S):
                with suppress(HostError):
                    host.try_sudo()

        # Try it on a copy, so that the host stays as it is if the ticket isn't valid.
        trial_host = replace(host, root=Root.SUDO, uses_ticket=True)
        if trial_host.try_sudo().status != 0:
            return False

        host.root = Root.SUDO
        host.uses_ticket = True
        # A thread inherits the signal mask, so this one has Ctrl-C and the like blocked for good. Otherwise it could
        # receive such a signal while the main thread is deferring it.
        with uninterrupted():
            threading.Thread(target=renew, daemon=True).start()
        return True

    def each(
        self, activity: str, work: Callable[[Host], _T], names: Iterable[str] | None = None, limit: int = MAX_COMMANDS
    ) -> dict[str, _T]:
        """Call `work` for these hosts, or by default for all, `limit` at a time, and show that as `activity`.

        Return the results of those that succeed, in their order. A host that raises HostError is set aside, and one
        that has failed before is skipped.
        """
        if names is None:
            names = self.hosts
        chosen = [name for name in names if name not in self.failures]
        terminal.announce(chosen, activity)

        def track(host: Host) -> _T:
            with terminal.track(host.name, activity):
                return work(host)

        results, failures = self.try_each(track, chosen, limit)
        self.failures |= failures
        return results

    def one(self, activity: str, work: Callable[[Host], _T], name: str, consequence: str) -> _T:
        """Call `work` for one host, show that as `activity`, and return its result.

        If the host fails, raise CommandError with the `consequence`, such as "nothing was changed".
        """
        results = self.each(activity, work, [name])
        self.require([name], consequence)
        return results[name]

    def try_each(
        self, work: Callable[[Host], _T], names: Iterable[str], limit: int = MAX_COMMANDS
    ) -> tuple[dict[str, _T], dict[str, HostError]]:
        """Call `work` for these hosts in parallel, and return the results and the failures. Unlike `each`, this shows
        nothing, and sets no host aside."""
        results: dict[str, _T] = {}
        failures: dict[str, HostError] = {}
        pool = ThreadPoolExecutor(limit)
        try:
            futures = {name: pool.submit(work, self.hosts[name]) for name in names}
            for name, future in futures.items():
                try:
                    results[name] = future.result()
                except HostError as error:
                    # If the host runs several meshes, the fixes that the error suggests must name the right one.
                    failures[name] = error.adapt_commands(self.hosts[name].login)
        except BaseException:  # such as Ctrl-C, which the other threads don't see
            process.cancelled.set()
            raise
        finally:
            pool.shutdown(cancel_futures=True)
        return results, failures

    def add_failure(self, name: str, error: HostError) -> None:
        """Set a host aside, and keep any reason that it had already."""
        if earlier := self.failures.get(name):
            earlier.lines = tuple(dict.fromkeys(earlier.lines + error.lines))  # without repetitions
        else:
            self.failures[name] = error

    @contextmanager
    def forgiving(self) -> Iterator[None]:
        """Forgive the hosts that fail within the block: show their errors, but keep using them afterwards.

        This is for a step whose failure mustn't stop the following ones. A host that has become unreachable stays set
        aside.
        """
        earlier = set(self.failures)
        yield
        for name, error in list(self.failures.items()):
            if name not in earlier and not isinstance(error, Unreachable):
                terminal.quote(name, map(self.hosts[name].login.adapt_commands, error.lines))
                del self.failures[name]

    def require(self, names: Iterable[str], consequence: str) -> None:
        """Raise CommandError if any of these hosts has failed. The message starts with the `consequence`, such as
        "nothing was changed"."""
        failed = [name for name in names if name in self.failures]
        if failed:
            raise CommandError(f"{consequence}, because of the error on {abbreviate_list(failed)}")

    def survey(self, names: Iterable[str] | None = None, *, with_statements: bool = False) -> dict[str, Facts]:
        """Return the facts of these hosts, or by default of all. Those that fail are set aside, as with `each`."""
        return self.each("reading its state", lambda host: read_facts(host, with_statements=with_statements), names)

    def survey_failed(self, names: Iterable[str]) -> dict[str, Facts]:
        """Return the facts that root can read without the agent, from those of the hosts that we have logged in to, but
        that have failed since.

        This lets us take access away on a node whose agent hangs. The hosts stay set aside for everything else.
        """
        failed = [name for name in names if name in self.failures and self.hosts[name].is_logged_in]
        facts, _ = self.try_each(read_roots_facts, failed)
        return facts

    def observe_paths(self) -> dict[str, LoginPath]:
        """Return the addresses between which each login runs, by the node's name, as far as this computer can tell."""
        logged_in = [name for name, host in self.hosts.items() if host.is_logged_in]
        paths, _ = self.try_each(Host.observe_path, logged_in)
        return {name: path for name, path in paths.items() if path}

    def list_jumps(self) -> list[Jump]:
        """Return the connections that jump hosts have opened for our logins."""
        nodes_by_server: dict[tuple[str, int], list[str]] = {}
        for name, host in self.hosts.items():
            if host.uses_ssh:
                nodes_by_server.setdefault(_locate_server(host.connection), []).append(name)

        jumps = []
        logged_in = [host for host in self.hosts.values() if host.is_logged_in]
        for host in logged_in:
            for hop, jump_host in pairwise(host.route):
                hostname, port = _locate_server(jump_host)
                for source in nodes_by_server.get((hostname, port), [hostname]):
                    jumps.append(Jump(source, *_locate_server(hop)))
        return jumps


def _locate_server(connection: Connection) -> tuple[str, int]:
    """Return the name or address to which ssh connects, and the port."""
    return connection.configuration.get("hostname", ""), int(connection.configuration.get("port", 22))


def _release(connection: Connection) -> None:
    """End what we run over a connection, and close it unless it is borrowed from the user's own ssh."""
    connection.rpc.stop()
    if not connection.is_shared_with_user:
        connection.close()


def _has_any_connected(probes: Iterable[process.Outcome]) -> bool:
    return any(probe.status != SSH_FAILED for probe in probes)


def _probe_quietly(host: Host) -> process.Outcome:
    """Try to log in without the terminal.

    If sshd is slow to greet us, try again with a longer timeout. As a last resort, use a connection that the user's own
    ssh has open (a ControlMaster).
    """
    probe = host.probe(may_ask=False)
    # Behind a proxy, a missing greeting may just as well mean that the host is off, so we don't wait longer there.
    if NO_GREETING in probe.errors and not host.proxy:
        host.connection.connect_timeout_s = PATIENT_CONNECT_TIMEOUT_S
        probe = host.probe(may_ask=False)

    # The user's own ControlMaster comes last, since it may be stale, and proves nothing about new logins.
    with suppress(process.Unresponsive):
        # `route` lists the ssh hops to the host. It is empty for this computer, or if ssh's configuration is unusable.
        if probe.status == SSH_FAILED and host.route:
            has_borrowed_master = host.connection.borrow()
            if has_borrowed_master:
                return host.probe(may_ask=False)
    return probe


def _probe_on_terminal(host: Host) -> process.Outcome:
    """Try to log in, and let ssh ask the user, as for a passphrase or about a new host key."""
    with terminal.step(host.name, "logging in; ssh may ask you something", may_ask=True):
        return host.probe(may_ask=True)


def read_facts(host: Host, *, with_statements: bool = False, is_brief: bool = False) -> Facts:
    """Ask a node for its facts. Raises HostError if that fails, or if it goes by another name.

    We check the name because a login that leads to another node must not get this one's settings or approval.
    `with_statements` also asks for the signed statements, and `is_brief` leaves out the lists that grow with the mesh.
    """
    request = GetFacts(with_statements=with_statements, is_brief=is_brief, sent_at=int(clock.wall()))
    return check_name(host, host.ask(request, Facts))


def read_roots_facts(host: Host) -> Facts:
    """Ask a node for the facts that root can read without the agent. Raises HostError like `read_facts`."""
    return check_name(host, host.ask(GetFacts(with_agent=False, sent_at=int(clock.wall())), Facts))


def check_name(host: Host, facts: Facts) -> Facts:
    """Return `facts`, or raise HostError if the node goes by another name."""
    if facts.name.raw != host.name:
        raise HostError(
            f"it calls itself {facts.name}; if a rename was interrupted, run that again, and if you mean that node, "
            f"write {facts.name}={host.login.destination} for its HOST"
        )
    return facts


def check_mesh(host: Host, facts: Facts, inventory: Inventory) -> None:
    """Raise HostError unless the `facts` are those of a node in the inventory's mesh.

    A host can run several meshes, each with its own systemd unit, and answers for any unit that we name, even one that
    it doesn't have. With the wrong `unit` in the file, a change would seem to succeed and leave the real node as it
    was.
    """
    if not facts.is_member:
        raise HostError(
            f"{host.login.unit}.service is not in the mesh there; correct `unit` in its section or, after a rebuild, "
            f"run: wesher-owner add {host.name}"
        )

    net = facts.running.net if facts.running else facts.saved_settings.overlay_net
    if inventory.net is not None and net is not None and net != inventory.net:
        raise HostError(
            f"{host.login.unit}.service is in another mesh there, with the overlay net {net} instead of "
            f"{inventory.net}; correct `unit` in its section"
        )


def read_running(host: Host, *, with_statements: bool = False) -> Running:
    """Ask a node for the state of its running wesher. Raises HostError if that fails, or wesher isn't running."""
    return require_running(read_facts(host, with_statements=with_statements))


def require_running(facts: Facts) -> Running:
    """Return what a node's running wesher has reported. Raises HostError if wesher is not running there."""
    if facts.running is None:
        raise HostError("wesher is not running; to see why, run there: sudo wesher status")
    return facts.running


def retry(timeout_s: float, attempt: Callable[[], _T], is_good: Callable[[_T], object] = bool) -> _T:
    """Ask a host again and again, even after a HostError, until the result `is_good`, and return that.

    When time is up, return the last result, or raise the last attempt's HostError.
    """
    return waiting.retry(
        timeout_s, attempt, is_good, interval_s=_RETRY_INTERVAL_S, tolerating=HostError, cancelled=process.cancelled
    )


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Hold back Ctrl-C, SIGTERM and SIGHUP until the block has ended, so that it can't be left half done."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTING_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def open_session(passwords_file: str, trusted: Inventory) -> Iterator[Session]:
    """Yield a new session. At the end, close its connections, and show the errors of the hosts that have failed.

    `passwords_file` records which hosts share a sudo password. The `trusted` inventory only helps to explain why a
    login has failed.
    """
    directory = tempfile.mkdtemp(prefix="wesher-owner.", dir="/tmp")  # macOS's TMPDIR is too long for ssh's sockets
    session = Session(directory, Passwords(passwords_file), trusted)
    try:
        yield session
    finally:
        with uninterrupted():
            session.has_ended.set()  # stops the threads that renew sudo's ticket
            process.cancelled.clear()  # after Ctrl-C, this flag would also stop the commands that close the connections
            session.disconnect()
            shutil.rmtree(directory, ignore_errors=True)
            for name, error in session.failures.items():
                terminal.quote(name, map(session.hosts[name].login.adapt_commands, error.lines))
