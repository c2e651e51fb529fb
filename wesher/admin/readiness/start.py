"""The input and output of every check: the planned start, and findings.

The start is planned once, by the same functions as a real one. A check is free to raise, and `run_check` turns the
exception into a finding. That is an error, unless the cause may be the caller's lack of privileges or a wesher that is
already running.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from enum import Flag, StrEnum, auto
from functools import cached_property
from ipaddress import IPv4Address
from typing import Final, NamedTuple, TypeVar

from privhelper.options import Pinned
from privhelper.sandbox import NET_ADMIN
from wesher.admin.diagnosis.contacts import ContactResult, probe_contacts_as_agent
from wesher.admin.diagnosis.probes import ProbeSettings
from wesher.common.address.answers import AddressAnswer, choose_answer, is_private_path, is_proxied
from wesher.common.address.bind import BindAddress
from wesher.common.address.lookup import choose_advertised_address, find_fixed_address
from wesher.common.config.agent import AgentConfig
from wesher.common.config.start_options import StartOptions, check_option_conflicts
from wesher.common.host.addresses import InterfaceReader, is_of_this_host
from wesher.common.host.users import SETUID, BadUsers, Credentials, has_capability, resolve_helper_service_users
from wesher.common.service.systemd import Service
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.file import EMPTY_STATE, StartError, StateFile, read_state
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import AddressReport
from wesher.common.wording.text import Colour, Line, format_columns, replace_unprintable
from wesher.launcher.keys import BadKeyFile
from wesher.launcher.plan import (
    choose_bind_address,
    choose_users,
    choose_users_as_root,
    is_daemon_running,
    list_environment_warnings,
    make_agent_config,
    pin_options,
    read_given_key,
)
from wesher.launcher.spawn import LaunchError

StartFailure = LaunchError | BadKeyFile | StartError
START_FAILURES: Final = (LaunchError, BadKeyFile, StartError)
T = TypeVar("T")


class Level(StrEnum):
    """The severity of a finding. Only an ERROR would stop the start."""

    OK = "ok"
    WARNING = "warning"
    ERROR = "error"


class Finding(NamedTuple):
    """One line of output. `what` is the name of the check, and `text` has the result and any fix."""

    level: Level
    what: str
    text: str


CheckOutput = Iterator[tuple[Level, str]]
"""The findings of one check, without its name."""


def ok(text: str) -> tuple[Level, str]:
    return Level.OK, text


def warning(text: str) -> tuple[Level, str]:
    """Return a finding about a drawback, or about something that could not be checked."""
    return Level.WARNING, text


def error(text: str) -> tuple[Level, str]:
    """Return a finding that would stop the start."""
    return Level.ERROR, text


def format_findings(findings: Sequence[Finding], max_width: int | None = None) -> Iterator[Line]:
    """Yield the table that `wesher check` prints."""
    width, colours = max(map(len, Level)), {Level.WARNING: Colour.DOUBTFUL, Level.ERROR: Colour.WRONG}
    rows = [(level.ljust(width), what, replace_unprintable(text)) for level, what, text in findings]
    return format_columns(rows, (colours.get(one.level) for one in findings), max_width)


class Component(Flag):
    """The programs whose start is checked. LAUNCHER starts agent and helper together; AGENT and HELPER are separate
    services."""

    LAUNCHER = auto()
    AGENT = auto()
    HELPER = auto()
    ANY = LAUNCHER | AGENT | HELPER


@dataclass(frozen=True)
class PlannedStart:
    """The start under test. A field that could not be determined holds the error instead, which one check reports and
    the others skip.

    `is_root_assumed` means that this user may not start wesher, so a start by root is checked. `is_running` says
    whether a daemon serves the interface, and is None if this user can't tell.
    """

    components: Component
    options: StartOptions
    environment_warnings: Sequence[str]
    is_root_assumed: bool
    is_running: bool | None
    bind_address: BindAddress | StartFailure
    pinned: Pinned
    users: tuple[Credentials, Credentials] | StartFailure
    given_key: bytes | StartFailure | None
    key_warnings: Sequence[str]
    config: AgentConfig
    saved_state: SavedState | StartFailure
    service: Service | None = None

    @property
    def has_stored_sockets(self) -> bool:
        """Whether systemd holds the service's ports, as it does between two runs (launcher/sockets.py)."""
        return self.service is not None and bool(self.service.settings.get("NFileDescriptorStore"))

    @property
    def known_state(self) -> SavedState:
        """The saved state, which is empty if it cannot be read."""
        return EMPTY_STATE if isinstance(self.saved_state, START_FAILURES) else self.saved_state

    @property
    def known_names(self) -> list[str]:
        """The names of the saved nodes. A contact that hasn't told its name is saved under its address."""
        return [one.name for one in self.known_state.nodes if one.meta is not None or one.name != one.gossip_addr]

    @property
    def saved_keys(self) -> ClusterKeys | None:
        saved = self.known_state
        return None if saved.cluster_key is None else saved.keys or ClusterKeys.from_key(saved.cluster_key)

    @cached_property
    def contact_results(self) -> Sequence[ContactResult]:
        """The results for the nodes in --join. The first access probes them and waits for their replies."""
        agent_user = None if isinstance(self.users, START_FAILURES) else self.users[0]
        return probe_contacts_as_agent(agent_user, self.config.join, self.probe_settings)

    @cached_property
    def advertised_addr(self) -> tuple[Endpoint | None, str]:
        """The endpoint that this node would advertise, or None if nothing can be bound, and why. The first access may
        wait for `contact_results`."""
        if isinstance(self.bind_address, START_FAILURES):
            return None, ""
        contacts = [endpoint for result in self.contact_results for endpoint in result.endpoints]
        with closing(InterfaceReader(self.config.guest_interfaces, self.config.interface)) as interfaces:
            fixed = find_fixed_address(self.config, interfaces, self.known_state)
            advertised, why = fixed or choose_advertised_address(self.config, interfaces, self.known_state, contacts)
        return make_endpoint(advertised, self.config.cluster_port), why or self.bind_address.why

    @cached_property
    def address_report(self) -> AddressReport | None:
        """What the nodes in --join say about this node's address (wesher/agent/mesh/nat.py), or None if none has
        answered or the address is fixed. The first access may probe them."""
        own, _ = self.advertised_addr
        results = [best for result in self.contact_results if (best := result.best_result) is not None]
        reports = [
            AddressAnswer(found.endpoint.ip, AddressReport(found.own_ip, is_reached=found.is_own_ip_reached is True))
            for found in results
            if found.own_ip is not None
        ]
        valid = [one for one in reports if not is_private_path(*one)]
        if own is not None and all(one.tcp_errno for each in self.contact_results for one in each.cluster_port_results):
            other_port = {found.endpoint.ip for found in results if found.endpoint.port != own.port}
            valid += [one for one in reports if one.asked in other_port and is_proxied(*one, own.ip)]
        return choose_answer(valid, own.ip, is_of_this_host).report if own is not None and valid else None

    def is_ipv6_advertised(self) -> bool:
        """Return whether this node would advertise an IPv6 address. The first call may probe the nodes in --join."""
        advertised, _ = self.advertised_addr
        return advertised is not None and advertised.ip.version == 6

    @property
    def is_address_fixed(self) -> bool:
        """Whether the options determine the address that this node advertises."""
        return bool(self.config.advertised_addr) and self.config.is_address_fixed

    @property
    def probe_settings(self) -> ProbeSettings:
        """The settings for probing other nodes, with the keys that a start would have."""
        config, is_fixed = self.config, self.is_address_fixed
        return ProbeSettings(
            keys=self._list_cluster_keys(),
            bind_addr=IPv4Address(0) if isinstance(self.bind_address, START_FAILURES) else self.bind_address.bind,
            advertised_addr=make_endpoint(config.advertised_addr, 0).ip if is_fixed else None,
            gossip_port=config.cluster_port,
            wireguard_port=self.pinned.wireguard_port,
            overlay_mtu=self.pinned.mtu,
            node_name="" if is_fixed else self.pinned.node_name,
            interface=self.pinned.interface,
        )

    def _list_cluster_keys(self) -> tuple[bytes, ...]:
        given = None if isinstance(self.given_key, START_FAILURES) else self.given_key
        saved_keys = () if self.saved_keys is None else self.saved_keys.raw_keys
        return saved_keys if given is None else (given, *(key for key in saved_keys if key != given))


def plan_start(options: StartOptions) -> PlannedStart:
    """Plan the start as `make_plan` would, but keep its failures for the checks to report. Raises OptionConflict."""
    components = _find_components(options)
    check_option_conflicts(replace(options, command_line_names=()) if Component.HELPER in components else options)
    is_root_assumed = components != Component.AGENT and os.geteuid() != 0 and not has_capability(NET_ADMIN)
    bound = _return_value_or_failure(lambda: choose_bind_address(options))
    address = BindAddress(IPv4Address(0), b"") if isinstance(bound, START_FAILURES) else bound
    key_warnings: list[str] = []
    key = _return_value_or_failure(lambda: read_given_key(options, key_warnings.append))
    config = make_agent_config(options, address, None if isinstance(key, START_FAILURES) else key)
    return PlannedStart(
        components=components,
        options=options,
        environment_warnings=list_environment_warnings(options),
        is_root_assumed=is_root_assumed,
        is_running=is_daemon_running(options.control_socket),
        bind_address=bound,
        pinned=_pin_options(options, address, components),
        users=_return_value_or_failure(lambda: _choose_users(options, components, is_root_assumed=is_root_assumed)),
        given_key=key,
        key_warnings=key_warnings,
        config=config,
        saved_state=_return_value_or_failure(lambda: read_state(config, StateFile(config.state_file))),
    )


def _find_components(options: StartOptions) -> Component:
    agent = Component.AGENT if options.has_separate_helper else Component(0)
    helper = Component.HELPER if options.listen is not None else Component(0)
    return agent | helper or Component.LAUNCHER


def _pin_options(options: StartOptions, bound: BindAddress, components: Component) -> Pinned:
    """Like `pin_options`, but a separate helper takes its name from --node-name."""
    pinned = pin_options(options, bound)
    name = options.node_name
    return pinned if name is None or Component.HELPER not in components else replace(pinned, node_name=name)


def _return_value_or_failure(make: Callable[[], T]) -> T | StartFailure:
    try:
        return make()
    except START_FAILURES as error:
        return error


def _choose_users(
    options: StartOptions, components: Component, *, is_root_assumed: bool
) -> tuple[Credentials, Credentials]:
    """Return the users of agent and helper, as the checked process would resolve them. Raises LaunchError."""
    if Component.HELPER not in components:
        return choose_users_as_root(options) if is_root_assumed else choose_users(options)
    can_change_user = is_root_assumed or has_capability(SETUID)
    try:
        return resolve_helper_service_users(options.user, options.agent_uid, can_change_user=can_change_user)
    except BadUsers as error:
        raise LaunchError(str(error)) from None


def run_check(check: Callable[[PlannedStart], CheckOutput], start: PlannedStart) -> CheckOutput:
    """Yield the findings of one check. If it raises, the exception becomes the last finding."""
    try:
        yield from check(start)
    except (*START_FAILURES, OSError) as failure:
        text = f"{failure.filename}: {failure.strerror}" if isinstance(failure, OSError) else str(failure)
        yield rate_failure(text, failure, start)


def rate_failure(text: str, failure: BaseException, start: PlannedStart) -> tuple[Level, str]:
    """Turn a failure into a finding. It isn't always an ERROR: root may have a permission that this user lacks, and a
    running wesher may be what uses the port or the name."""
    numbers = _collect_error_numbers(failure)
    if start.is_root_assumed and not {errno.EACCES, errno.EPERM}.isdisjoint(numbers):
        return warning(f"{text} (checked as uid {os.geteuid()}; use sudo to be sure)")
    if start.is_running is False or {errno.EADDRINUSE, errno.EEXIST}.isdisjoint(numbers):
        return error(text)
    if start.is_running:
        return ok("in use, probably by the running wesher")
    return warning(f"{text} (a running wesher may be using it; use sudo to be sure)")


def rate_bind_failure(failure: LaunchError, start: PlannedStart) -> tuple[Level, str]:
    """Like `rate_failure`, for one of the agent's own ports."""
    if not start.is_running and start.has_stored_sockets and errno.EADDRINUSE in _collect_error_numbers(failure):
        return ok("in use, probably by systemd, which keeps it while wesher restarts")
    return rate_failure(str(failure), failure, start)


def _collect_error_numbers(failure: BaseException | None) -> set[int | None]:
    """Return the errnos behind `failure`, following the chain from our own exceptions to the OSError."""
    found = set()
    while failure is not None:
        if isinstance(failure, OSError):
            found.add(failure.errno)
        failure = failure.__cause__ or failure.__context__
    return found
