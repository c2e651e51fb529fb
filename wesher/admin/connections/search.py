"""Answer questions from this node's record. Whatever period the record doesn't vouch for is a gap in the answer."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from privhelper.bounds import Address
from wesher.admin.connections import files
from wesher.admin.connections.identities import Identities, digest_rule, read_identities, read_own_guests
from wesher.admin.settings.clients import list_clients, list_tracked_clients
from wesher.common.config.options import DNS_PORT
from wesher.common.connections.entries import (
    MAX_CLOCK_ERROR_S,
    MAX_SENT_ENTRIES,
    MAX_TIME,
    RECENT_S,
    Connection,
    Entry,
    Excerpt,
    Gap,
    RuleUse,
    RuleUses,
    SearchRecord,
    Seen,
    Span,
    Surroundings,
    Visit,
    clip_rule,
    repeat,
)
from wesher.common.connections.wording import describe_refusal, format_time
from wesher.common.host import clock
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError, UserError
from wesher.common.parsing.formats import LaterFormat
from wesher.common.policy.grants import Grant
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import ConfiguredSettings, find_helper
from wesher.common.service.systemd import has_systemd, show_unit
from wesher.common.waiting import poll
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name
from wesher.gateway.roster import ROSTER_FILE

_SYNC_TIMEOUT_S: Final = 10.0


def search(unit: str, question: SearchRecord) -> Excerpt:
    """Return the entries that the `question` selects from the record of the service `unit`, up to this moment. Raises
    UserError if the record can't be read."""
    if is_in_container():
        return Excerpt(gaps=(Gap(first=question.since, last=int(clock.wall()), reason="unmanaged"),))

    instance = _find_instance(unit)
    is_current = _ask_for_sync(instance)
    now = int(clock.wall())
    directory = files.locate_record(instance)
    try:
        state = files.read_state(directory)
        entries = list(files.read_entries(directory, question.since)) if os.path.isdir(directory) else []
    except OSError as error:
        raise CommandError(f"cannot read {error.filename or directory}: {error.strerror}") from None
    except LaterFormat as error:
        raise CommandError(str(error)) from None

    surroundings = state.surroundings if state else None
    entries = _rewind_gaps(entries, now)
    entries += list(_list_exit_gaps(entries, question, surroundings, now))
    if question.port and _is_exempt(instance, question, entries):
        entries.append(Gap(first=question.since, last=now, reason="exempt"))

    if state is not None and question.since < state.since:
        entries.append(Gap(first=question.since, last=state.since, reason="start"))
    if state is None or not is_current:
        first = min(state.until, now) if state else question.since
        entries.append(Gap(first=first, last=now, reason=_explain_silence(instance)))
    elif state.until < now - MAX_CLOCK_ERROR_S:  # the recorder has just written that, by a clock that was slower
        entries.append(Gap(first=state.until, last=now, reason="clock"))

    if surroundings is not None:
        sightings = []
        for sighting in surroundings.sightings:
            is_in_period = sighting.last is None or sighting.last >= question.since
            if is_in_period and (question.with_nodes or sighting.kind != Seen.NODE):
                sightings.append(sighting)
        surroundings = replace(surroundings, sightings=tuple(sightings))
    routed_since = state.routed_since if state else None
    return replace(select(entries, question, now), routed_since=routed_since, surroundings=surroundings)


def _rewind_gaps(entries: Sequence[Entry], now: int) -> list[Entry]:
    """Return the entries, in which each gap that ends in the future ends instead when the clock was set back from
    there. Otherwise a clock that was once years ahead would make every answer incomplete until then."""
    horizon = now + MAX_CLOCK_ERROR_S
    changes = [entry for entry in entries if isinstance(entry, Gap) and entry.reason == "clock"]
    set_back_at = max((gap.first for gap in changes if gap.first <= horizon < gap.last), default=now)

    rewound: list[Entry] = []
    for entry in entries:
        if isinstance(entry, Gap) and entry.last > horizon and entry.reason != "damaged":  # that covers a whole day
            rewound.append(replace(entry, first=min(entry.first, set_back_at), last=set_back_at))
        else:
            rewound.append(entry)
    return rewound


def _list_exit_gaps(
    entries: Iterable[Entry], question: SearchRecord, surroundings: Surroundings | None, now: int
) -> Iterator[Gap]:
    """Yield a gap for each guest that may have reached a destination in question through the exit, unrecorded."""
    sightings = surroundings.select(Seen.PUBLIC, Seen.ADDRESS, Seen.SUBNET) if surroundings else []
    unrecorded_until = -1 if question.all_destinations else MAX_TIME
    for address in question.all_destinations:
        if not is_private(address):
            starts = [sighting.first for sighting in sightings if sighting.last is None and address in sighting.network]
            unrecorded_until = max(unrecorded_until, min(starts, default=MAX_TIME))

    spans: dict[Gap, list[Span]] = {}
    for entry in entries:
        may_use_exit = isinstance(entry, Visit) and not entry.is_confined
        hides_visits = isinstance(entry, Gap) and entry.reason == "guests"
        if (may_use_exit or hides_visits) and min(entry.first, now) <= unrecorded_until:
            spans.setdefault(Gap(source=entry.source, address=entry.address, reason="exit"), []).append(entry.span)

    for gap, visits in spans.items():
        last = min(max(visit.last for visit in visits), unrecorded_until)
        yield replace(gap, first=min(visit.first for visit in visits), last=last)


def _is_exempt(instance: Instance, question: SearchRecord, entries: Iterable[Entry]) -> bool:
    """Return whether the `question` is about a port whose traffic recorder/counters.py may leave out."""
    settings = instance.read_settings()
    if str(question.port) == settings.get_text("cluster-port"):
        return True
    if str(question.port) == settings.get_text("wireguard-port"):
        return question.protocol != socket.IPPROTO_TCP
    visits = [entry for entry in entries if isinstance(entry, Visit)]
    by_source = SearchRecord(since=question.since, sources=question.sources, addresses=question.addresses)
    return question.port == DNS_PORT and any(map(by_source.selects, visits))


def _explain_silence(instance: Instance) -> str:
    """Return the reason for the gap that a recorder leaves if it doesn't answer."""
    settings = instance.read_settings()
    helper = find_helper(settings.get_text("interface"))
    if not has_systemd() or (helper is not None and not helper.settings.get("service")):
        return "unmanaged"
    return "stopped" if helper is None or helper.settings.get("allow") else "unfiltered"


def select(entries: Iterable[Entry], question: SearchRecord, now: int) -> Excerpt:
    """Return those of the `entries` that the `question` selects. A gap is cut down to the period in question."""
    selected = sorted(filter(question.selects, entries), key=lambda entry: entry.span)

    spans: dict[Gap, list[Span]] = {}
    for gap in selected:
        if isinstance(gap, Gap) and gap.last >= question.since:
            last = min(gap.last, now)
            spans.setdefault(gap, []).append(Span(min(max(gap.first, question.since), last), last))
    gaps = [joined for gap, gap_spans in spans.items() for joined in repeat(gap, gap_spans)]

    return Excerpt(
        connections=tuple(entry for entry in selected if isinstance(entry, Connection)),
        visits=tuple(entry for entry in selected if isinstance(entry, Visit)),
        gaps=tuple(sorted(gaps, key=lambda gap: gap.span)),
    )


def search_for_owner(unit: str, question: SearchRecord) -> Excerpt:
    """Like `search`, but with no more entries than fit into a message. Refusals are the first to be left out."""
    excerpt = search(unit, question)
    if max(len(excerpt.connections), len(excerpt.visits), len(excerpt.gaps)) <= MAX_SENT_ENTRIES:
        return excerpt

    admitted_first = sorted(excerpt.connections, key=lambda entry: not entry.is_admitted)
    return replace(
        excerpt,
        connections=tuple(sorted(admitted_first[:MAX_SENT_ENTRIES], key=lambda entry: entry.span)),
        visits=excerpt.visits[:MAX_SENT_ENTRIES],
        gaps=(Gap(first=question.since, last=int(clock.wall()), reason="results"), *excerpt.gaps[:MAX_SENT_ENTRIES]),
    )


def list_rule_uses(unit: str, _request: object = None) -> RuleUses:
    """Return when each access rule in force was last used. Raises UserError if the record can't be read."""
    if is_in_container():
        raise CommandError("a node that runs in containers keeps no record")

    excerpt = search(unit, SearchRecord(since=0))
    instance = Instance.of_unit(unit)
    state = files.read_state(files.locate_record(instance))
    identities = _read_identities(instance)

    # A connection may be silent for weeks, and then only its socket shows that it is still open.
    open_connections = []
    for client in (*list_clients(), *list_tracked_clients()):
        if not is_of_this_host(client.address):
            kind, name = identities.identify(client.address)
            open_connections.append(
                Connection(
                    source=name,
                    kind=kind,
                    destination=client.local,
                    protocol=socket.IPPROTO_TCP,
                    port=client.port,
                    is_admitted=True,
                )
            )
    return judge_rules(identities, excerpt, open_connections, dict(state.rules if state else ()), int(clock.wall()))


def judge_rules(
    identities: Identities,
    excerpt: Excerpt,
    open_connections: Sequence[Connection],
    in_force_since: dict[str, int],
    now: int,
) -> RuleUses:
    """Return the use of each rule, given the whole record. A connection uses every rule that admits it, so a rule that
    counts as unused can be deleted without cutting anybody off."""
    if not identities.policy.is_filtering:
        return RuleUses(now=now)

    last_used: dict[Grant, int] = {}
    for entry in excerpt.connections:
        if entry.is_admitted:
            for grant in identities.list_grants(entry):
                last_used[grant] = max(entry.last, last_used.get(grant, 0))
    open_grants = {grant for entry in open_connections for grant in identities.list_grants(entry)}
    end_of_gaps = max((gap.last for gap in excerpt.gaps if gap.may_hide_use_of_rules), default=0)

    uses = []
    for grant in identities.policy.grants:
        idle_since = max(last_used.get(grant, 0), end_of_gaps, in_force_since.get(digest_rule(grant), now))
        text = clip_rule(str(grant))
        uses.append(
            RuleUse(rule=text, last_used=last_used.get(grant), is_open=grant in open_grants, idle_since=idle_since)
        )
    return RuleUses(now=now, uses=tuple(uses))


def describe_recent_refusal(interface: str, name: str) -> list[str]:
    """Return a sentence if this node has lately refused the node or guest `name`. Only root gets an answer."""
    _, at, instance = (ConfiguredSettings(interface).recall("service") or "").partition("@")
    with suppress(UserError):
        question = SearchRecord(since=int(clock.wall()) - RECENT_S, sources=(Name(name),))
        if refusal := search(f"wesher{at}{instance}", question).find_last_refusal():
            return [f"This node {describe_refusal(refusal)}."]
    return []


def describe_address(unit: str, address: Address) -> str:
    """Return a line such as `web1 (node)`. If nobody has the address now, name whoever had it last, by the record.
    Raises UserError if there is nobody."""
    instance = _find_instance(unit)
    identities = _read_identities(instance)
    kind, name = identities.identify(address)
    if name is not None:
        return f"{name} ({kind})"

    own_name = ConfiguredSettings(instance.read_settings().get_text("interface")).recall("node-name")
    is_in_mesh = kind == "node" or any(address in net for net in identities.policy.guest_nets)
    if own_name and is_in_mesh and is_of_this_host(address):
        return f"{Name(own_name)} (this node)"

    excerpt = search(unit, SearchRecord(since=0, sources=(), addresses=(address,)))
    named = [entry for entry in (*excerpt.connections, *excerpt.visits) if entry.source is not None]
    if not named:
        raise CommandError(f"this node knows no node or guest at {address}")
    latest = max(named, key=lambda entry: entry.last)
    former_kind = latest.kind if isinstance(latest, Connection) else "guest"
    return f"{latest.source} (former {former_kind}, last seen {format_time(latest.last)})"


def _find_instance(unit: str) -> Instance:
    if os.geteuid() != 0:
        raise CommandError("only root can read the record of connections; use sudo")
    return Instance.of_unit(unit)


def _read_identities(instance: Instance) -> Identities:
    settings = instance.read_settings()
    try:
        return read_identities(settings, read_own_guests(settings))
    except (OSError, ValueError) as error:
        raise CommandError(f"cannot read the names of the nodes and guests: {error}") from None


def _ask_for_sync(instance: Instance) -> bool:
    """Have the recorder write all that it knows, and return whether it has. If it is just being replaced, as after a
    node's first guest, wait for its successor."""
    for _ in poll(_SYNC_TIMEOUT_S):
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_SYNC_TIMEOUT_S)
                connection.connect(files.locate_socket(instance))
                return bool(connection.recv(1))
        except (ConnectionError, FileNotFoundError):
            if not _is_recorder_expected(instance):
                break
        except OSError:
            break
    return False


def _is_recorder_expected(instance: Instance) -> bool:
    """Return whether there is something to record, and systemd is running or starting a recorder that hasn't failed."""
    if not has_systemd():
        return False
    try:
        if not instance.read_settings().allow and not os.path.exists(ROSTER_FILE):
            return False
        unit = show_unit(instance.get_unit("connections"), "ActiveState", "Result")
    except UserError:
        return False
    return unit["ActiveState"] not in ("inactive", "failed") and unit["Result"] == "success"
