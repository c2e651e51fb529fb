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
from enum import Flag, auto
from functools import cached_property
from ipaddress import IPv4Address
from typing import Final, TypeVar

from privhelper.bounds import Address
from privhelper.sandbox import NET_ADMIN
from wesher.admin.diagnosis.contacts import ContactResult, probe_contacts_as_agent
from wesher.admin.diagnosis.probes import ProbeSettings
from wesher.common.address.answers import AddressAnswer, choose_answer, is_private_path, is_proxied
from wesher.common.address.bind import BindAddress
from wesher.common.address.lookup import choose_advertised_address, find_fixed_address
from wesher.common.config.agent import AgentConfig
from wesher.common.config.start_options import StartOptions, check_option_conflicts
from wesher.common.findings import CHECK_LEVELS, COLOURS, Finding, ok, problem, warning
from wesher.common.host.addresses import InterfaceReader, is_of_this_host
from wesher.common.host.users import SETUID, BadUsers, Credentials, has_capability, resolve_helper_service_users
from wesher.common.service.systemd import Service
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.file import EMPTY_STATE, StartError, StateFile, read_state
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import AddressReport
from wesher.common.wording.text import Line, format_columns, replace_unprintable
from wesher.launcher.identity.keys import BadKeyFile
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
from wesher.warden.options import Pinned

StartFailure = LaunchError | BadKeyFile | StartError
START_FAILURES: Final = (LaunchError, BadKeyFile, StartError)
T = TypeVar("T")


CheckOutput = Iterator[Finding]
"""The findings of one check, without its name. A problem would stop the start, and a warning is about a drawback, or
about something that could not be checked."""


def format_findings(findings: Sequence[Finding], max_width: int | None = None) -> Iterator[Line]:
    """Yield the table that `wesher check` prints."""
    width = max(map(len, CHECK_LEVELS.values()))
    rows = [
        (CHECK_LEVELS[finding.severity].ljust(width), finding.check, replace_unprintable(finding.text))
        for finding in findings
    ]
    return format_columns(rows, (COLOURS.get(finding.severity) for finding in findings), max_width)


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
        return [node.name for node in self.known_state.nodes if node.meta is not None or node.name != node.gossip_addr]

    @property
    def saved_keys(self) -> ClusterKeys | None:
        """The cluster keys in the state file, or None if it has none."""
        saved = self.known_state
        if saved.cluster_key is None:
            return None
        return saved.keys or ClusterKeys.from_key(saved.cluster_key)

    @cached_property
    def contact_results(self) -> Sequence[ContactResult]:
        """The results for the nodes in --join. The first access probes them and waits for their replies."""
        agent_user = None
        if not isinstance(self.users, START_FAILURES):
            agent_user, _ = self.users
        return probe_contacts_as_agent(agent_user, self.config.join, self.probe_settings)

    @cached_property
    def advertised_addr(self) -> tuple[Endpoint | None, str]:
        """The endpoint that this node would advertise, or None if nothing can be bound, and why. The first access may
        wait for `contact_results`."""
        if isinstance(self.bind_address, START_FAILURES):
            return None, ""
        contacts: list[Endpoint] = []
        for result in self.contact_results:
            contacts += result.endpoints

        with closing(InterfaceReader(self.config.guest_interfaces, self.config.interface)) as interfaces:
            fixed = find_fixed_address(self.config, interfaces, self.known_state)
            advertised, why = fixed or choose_advertised_address(self.config, interfaces, self.known_state, contacts)
        return make_endpoint(advertised, self.config.cluster_port), why or self.bind_address.why

    @cached_property
    def address_report(self) -> AddressReport | None:
        """What the nodes in --join say about this node's address (wesher/agent/mesh/address/nat.py), or None if none
        has answered or the address is fixed. The first access may probe them."""
        advertised, _ = self.advertised_addr
        contact_results = self.contact_results
        if advertised is None:
            return None

        answers = _list_usable_answers(contact_results, advertised)
        if not answers:
            return None
        return choose_answer(answers, advertised.ip, is_of_this_host).report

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
        any_address = IPv4Address(0)
        bind_addr = any_address if isinstance(self.bind_address, START_FAILURES) else self.bind_address.bind

        # A probe that has a node name also asks the contact at which address it sees this node. With a fixed address,
        # there is no need to ask.
        if self.is_address_fixed:
            advertised_addr = make_endpoint(self.config.advertised_addr, port=0).ip  # only converts the packed address
            node_name = ""
        else:
            advertised_addr = None
            node_name = self.pinned.node_name

        return ProbeSettings(
            keys=self._list_cluster_keys(),
            bind_addr=bind_addr,
            advertised_addr=advertised_addr,
            gossip_port=self.config.cluster_port,
            wireguard_port=self.pinned.wireguard_port,
            overlay_mtu=self.pinned.mtu,
            node_name=node_name,
            interface=self.pinned.interface,
        )

    def _list_cluster_keys(self) -> tuple[bytes, ...]:
        """Return the key from the options, if there is one, followed by the other keys in the state file."""
        saved_keys = () if self.saved_keys is None else self.saved_keys.raw_keys
        if self.given_key is None or isinstance(self.given_key, START_FAILURES):
            return saved_keys
        other_keys = [key for key in saved_keys if key != self.given_key]
        return (self.given_key, *other_keys)


def _list_usable_answers(contact_results: Sequence[ContactResult], advertised: Endpoint) -> list[AddressAnswer]:
    """Return those of the contacts' answers about this node's address that show how other nodes would reach it."""
    answers = _list_answers(contact_results)
    usable = [answer for answer in answers if not is_private_path(answer.asked, answer.report)]
    if _is_any_cluster_port_open(contact_results):
        return usable

    # A contact with another port in --join may be behind a proxy, and then reports the proxy's private address as ours.
    # The filter above has dropped such answers. Add them back, because with the cluster port closed, the proxy is the
    # only way to that contact.
    ips_with_other_port = _collect_ips_with_other_port(contact_results, advertised.port)
    for answer in answers:
        if answer.asked in ips_with_other_port and is_proxied(answer.asked, answer.report, advertised.ip):
            usable.append(answer)
    return usable


def _list_answers(contact_results: Sequence[ContactResult]) -> list[AddressAnswer]:
    """Return the answer of each contact that has told this node its address."""
    answers = []
    for contact_result in contact_results:
        best = contact_result.best_result
        if best is not None and best.own_ip is not None:
            report = AddressReport(best.own_ip, is_reached=best.is_own_ip_reached is True)
            answers.append(AddressAnswer(best.endpoint.ip, report))
    return answers


def _collect_ips_with_other_port(contact_results: Sequence[ContactResult], cluster_port: int) -> set[Address]:
    """Return the addresses of the contacts whose best result is from another port than `cluster_port`."""
    ips = set()
    for contact_result in contact_results:
        best = contact_result.best_result
        if best is not None and best.endpoint.port != cluster_port:
            ips.add(best.endpoint.ip)
    return ips


def _is_any_cluster_port_open(contact_results: Sequence[ContactResult]) -> bool:
    """Return whether any contact that has another port in --join accepted a connection at the cluster port."""
    for contact_result in contact_results:
        if any(result.tcp_errno == 0 for result in contact_result.cluster_port_results):
            return True
    return False


def plan_start(options: StartOptions) -> PlannedStart:
    """Plan the start as `make_plan` would, but keep its failures for the checks to report. Raises OptionConflict if the
    options contradict each other."""
    components = _find_components(options)
    if Component.HELPER in components:
        # `check_option_conflicts` refuses the helper's options on the command line of an agent. Here they are valid,
        # because the helper's start is checked too. So pretend that no option came from the command line.
        check_option_conflicts(replace(options, command_line_names=()))
    else:
        check_option_conflicts(options)

    # If this user lacks the privileges that the start needs, plan a start by root instead.
    needs_privileges = components != Component.AGENT  # an agent on its own needs none
    is_root_assumed = needs_privileges and os.geteuid() != 0 and not has_capability(NET_ADMIN)

    address_or_failure = _return_value_or_failure(lambda: choose_bind_address(options))
    key_warnings: list[str] = []
    key_or_failure = _return_value_or_failure(lambda: read_given_key(options, key_warnings.append))

    # After a failure, the rest of the plan makes do with a placeholder.
    no_address = BindAddress(IPv4Address(0), b"")
    address = no_address if isinstance(address_or_failure, START_FAILURES) else address_or_failure
    key = None if isinstance(key_or_failure, START_FAILURES) else key_or_failure
    config = make_agent_config(options, address, key)

    return PlannedStart(
        components=components,
        options=options,
        environment_warnings=list_environment_warnings(options),
        is_root_assumed=is_root_assumed,
        is_running=is_daemon_running(options.control_socket),
        bind_address=address_or_failure,
        pinned=_pin_options(options, address, components),
        users=_return_value_or_failure(lambda: _choose_users(options, components, is_root_assumed=is_root_assumed)),
        given_key=key_or_failure,
        key_warnings=key_warnings,
        config=config,
        saved_state=_return_value_or_failure(lambda: read_state(config, StateFile(config.state_file))),
    )


def _find_components(options: StartOptions) -> Component:
    """Return the separate services that the options ask for, or the launcher if they ask for none."""
    services = Component(0)
    if options.has_separate_helper:
        services |= Component.AGENT
    if options.listen is not None:
        services |= Component.HELPER
    return services or Component.LAUNCHER


def _pin_options(options: StartOptions, bound: BindAddress, components: Component) -> Pinned:
    """Like `pin_options`, but a separate helper takes its name from --node-name."""
    pinned = pin_options(options, bound)
    if Component.HELPER in components and options.node_name is not None:
        return replace(pinned, node_name=options.node_name)
    return pinned


def _return_value_or_failure(make: Callable[[], T]) -> T | StartFailure:
    try:
        return make()
    except START_FAILURES as error:
        return error


def _choose_users(
    options: StartOptions, components: Component, *, is_root_assumed: bool
) -> tuple[Credentials, Credentials]:
    """Return the users of agent and helper, as the checked process would resolve them. Raises LaunchError if they are
    unknown or unsuitable."""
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


def rate_failure(text: str, failure: BaseException, start: PlannedStart) -> Finding:
    """Turn a failure into a finding. It isn't always a problem: root may have a permission that this user lacks, and a
    running wesher may be what uses the port or the name."""
    numbers = _collect_error_numbers(failure)
    is_denied = errno.EACCES in numbers or errno.EPERM in numbers
    is_in_use = errno.EADDRINUSE in numbers or errno.EEXIST in numbers

    if is_denied and start.is_root_assumed:
        return warning(f"{text} (checked as uid {os.geteuid()}; use sudo to be sure)")
    if not is_in_use or start.is_running is False:
        return problem(text)
    if start.is_running:
        return ok("in use, probably by the running wesher")
    return warning(f"{text} (a running wesher may be using it; use sudo to be sure)")


def rate_bind_failure(failure: LaunchError, start: PlannedStart) -> Finding:
    """Like `rate_failure`, for one of the agent's own ports."""
    if not start.is_running and start.has_stored_sockets and errno.EADDRINUSE in _collect_error_numbers(failure):
        return ok("in use, probably by systemd, which keeps it while wesher restarts")
    return rate_failure(str(failure), failure, start)


def _collect_error_numbers(failure: BaseException | None) -> set[int | None]:
    """Return the errnos behind `failure`, following the chain from our own exceptions to the OSError."""
    numbers = set()
    while failure is not None:
        if isinstance(failure, OSError):
            numbers.add(failure.errno)
        failure = failure.__cause__ or failure.__context__
    return numbers
