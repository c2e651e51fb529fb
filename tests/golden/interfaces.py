"""Record what docs/reference/stability.md promises, in tests/golden/MAJOR.MINOR: `python -m tests.golden.interfaces`.

Commands, JSON fields, metrics and faults are listed one to a line, so a later version is compatible if it has every
line.
"""

from __future__ import annotations

import inspect
import io
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, redirect_stdout, suppress
from dataclasses import fields, is_dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints
from unittest.mock import MagicMock, patch

import click
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from tests.golden.formats import STATE, TOKENS, WIRE
from wesher.admin.control import answers, command_answers
from wesher.admin.diagnosis.checkup import Checkup
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.agent.api.metrics import format_metrics
from wesher.agent.mesh.peers.peer_selection import make_refusal
from wesher.cli.main import cli
from wesher.cli.options import make_click_option
from wesher.cli.setup import guest
from wesher.cli.troubleshooting import check, connections, status
from wesher.cli.troubleshooting.why.command import why
from wesher.common.config.options import HELPER_OPTIONS, LOG_OPTIONS
from wesher.common.connections.entries import Connection, Excerpt, Gap, Visit
from wesher.common.findings import CHECK_LEVELS, STEP_STATES, Finding, problem, warning
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.gateway.guests import Guest
from wesher.owner.main import cli as owner_cli
from wesher.version import VERSION
from wesher.warden.rules import PeerVerdict

CURRENT: Final = Path(__file__).parent / ".".join(VERSION.split(".")[:2])

_TEXT: Final = "NO_REPORT"  # a node's name as well as a fault's code, so it fits every text that the metrics look at

_JSON_TYPES: Final = {bool: "boolean", int: "number", float: "number", str: "string"}

_PRINTED_ANSWERS: Final = {
    "status": answers.NodeStatus,
    "members": command_answers.MemberList,
    "graph": command_answers.GraphReport,
    "events": command_answers.Event,
    "key show": command_answers.Key,
    "key list": command_answers.Keys,
}
"""The commands whose --json prints the daemon's answer."""

_SENT_FAULTS: Final = (
    Fault.ADDRESS_CONFLICT,
    Fault.BAD_METADATA,
    Fault.BAD_NAME,
    Fault.CLOCK,
    Fault.IN_ACCEPTED_NETWORK,
    Fault.KEY_CONFLICT,
    Fault.METADATA_UNREAD,
    Fault.NAME_CONFLICT,
    Fault.NO_METADATA,
    Fault.NO_TUNNEL_YET,
    Fault.NOT_A_MEMBER,
    Fault.PEER_LEFT,
    Fault.PEER_FORGOTTEN,
    Fault.PEER_TOKEN_REVOKED,
    Fault.PEER_TOKEN_EXPIRED,
)
"""What `TunnelReport.refusal` can carry to another node, apart from the helper's verdicts."""


def list_commands(command: click.Command = cli, name: str = "wesher") -> Iterator[str]:
    """Yield each command that --help shows, with its options and their environment variables."""
    yield name
    for option in command.params:
        if isinstance(option, click.Option):
            yield from (f"{name} {flag}{'' if option.is_flag else ' VALUE'}" for flag in option.opts)
            yield from [f"{name} ${option.envvar}"] if option.envvar else []
    for word, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from list_commands(child, f"{name} {word}")


def _list_all_programs() -> Iterator[str]:
    helper = click.Command(None, params=[*map(make_click_option, (*HELPER_OPTIONS, *LOG_OPTIONS))])
    yield from list_commands()
    yield from list_commands(owner_cli, "wesher-owner")
    yield from list_commands(helper, "wesher-privhelper")


class _Choice(str):
    """The first of the values that a field can have."""

    values: tuple[str, ...]


def _make_answer(kind: Any) -> Any:
    """Return JSON for a type of wesher/admin/control/answers.py, without a null or an empty list."""
    if is_dataclass(kind):
        hints = get_type_hints(kind, include_extras=True)
        return {field.name.rstrip("_"): _make_answer(hints[field.name]) for field in fields(kind)}

    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        return 1 if arguments[0] is int else _TEXT
    if origin in (Union, UnionType):
        return _make_answer(arguments[0])
    if origin is tuple:
        return [_make_answer(arguments[0])]
    if origin is Literal:
        choice = _Choice(arguments[0])
        choice.values = arguments
        return choice
    return kind(1)


def _run(command: click.Command, replaced: dict[str, Any], **arguments: Any) -> Any:
    """Return what a command prints with --json, if the functions in `replaced` return these values."""
    assert command.callback is not None
    with ExitStack() as stack:
        for name, result in replaced.items():
            stack.enter_context(patch(f"wesher.{name}", return_value=result))
        stack.enter_context(click.Context(command))
        output = stack.enter_context(redirect_stdout(io.StringIO()))
        with suppress(SystemExit):
            inspect.unwrap(command.callback)(as_json=True, **arguments)
    return json.loads(output.getvalue())


def _list_outputs() -> Iterator[tuple[str, Any]]:
    """Yield each command that has --json, with an output in which every field has a value."""
    yield from ((name, _make_answer(kind)) for name, kind in _PRINTED_ANSWERS.items())

    findings = [Finding(severity, _TEXT, check=_TEXT) for severity in CHECK_LEVELS]
    yield (
        "check",
        _run(
            check.check,
            {"cli.troubleshooting.check.collect_options": None, "cli.troubleshooting.check.run_checks": findings},
        ),
    )

    steps = {state: Finding(severity, _TEXT, fault=MagicMock(remedy=_TEXT)) for severity, state in STEP_STATES.items()}
    examined = {
        "admin.diagnosis.question.try_direct_path": MagicMock(),
        "admin.diagnosis.question._describe_held_name": [],
        "admin.diagnosis.question.examine_target": (_TEXT, steps),
    }
    yield "why", _run(why, examined, node=_TEXT, other=None, daemon=MagicMock())

    host = {"admin.diagnosis.checkup.check_health": Checkup([problem(_TEXT)], [warning(_TEXT)])}
    yield "status --check", _run(status.status, host, check=True, watch=False, daemon=MagicMock())

    address = ip_address("10.0.0.1")
    source: dict[str, Any] = {"source": Name(_TEXT), "address": address}
    excerpt = Excerpt(
        connections=(
            Connection(**source, kind="node", destination=address, protocol=6, port=22, is_admitted=True, rule="*"),
        ),
        visits=(Visit(**source, endpoint=address),),
        gaps=(Gap(**source, reason="overflow"),),
    )
    record = {"cli.troubleshooting.connections.search": excerpt}
    yield "connections", _run(connections.connections, record, source="", target="", since="1h", unit="wesher")

    guests = [Guest("phone", "key", ip_address("172.31.87.2"), (ip_network("10.0.0.0/8"),), expires_at=1 << 31)]
    link = {
        "gateway.guests.read_guests": guests,
        "admin.guests.link.lock_file": MagicMock(),
        "admin.guests.link.read_tunnels": {"key": GuestTunnel(_TEXT, 1)},
        "admin.guests.listing.read_guests_file": _TEXT,
        "cli.troubleshooting.status.read_status": None,
        "cli.troubleshooting.status.to_json": {},  # the daemon's part is listed above
    }
    yield "guest list", _run(guest.guest_list, link)
    yield "status", _run(status.status, link, check=False, watch=False, daemon=None)


def _list_fields(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each field, as jq writes it, with its type or with each of its possible values."""
    match value:
        case dict():
            for name, field in value.items():
                yield from _list_fields(field, f"{path}.{name}")
        case [_, *_]:
            for item in value:
                yield from _list_fields(item, f"{path}[]")
        case _Choice():
            for choice in value.values:
                yield f'{path} "{choice}"'
        case _:
            yield f"{path} {_JSON_TYPES[type(value)]}"


def list_json_fields() -> Iterator[str]:
    return (f"wesher {name} --json {line}" for name, output in _list_outputs() for line in _list_fields(output))


def sample_metrics() -> Iterable[Metric]:
    """Return every metric that a node can serve, with a sample."""
    special: dict[str, Any] = defaultdict(
        lambda: 1, active_names={_TEXT}, gossip_errors={_TEXT: 1}, punch_results={_TEXT: 1}
    )
    _, *names = inspect.signature(format_metrics).parameters
    page = format_metrics(_make_answer(answers.NodeStatus), **{name: special[name] for name in names})
    return text_string_to_metric_families(page.decode())


def list_metrics() -> Iterator[str]:
    """Yield each metric with its labels and its type."""
    for family in sample_metrics():
        assert family.samples, f"{family.name} has no sample, so its labels are unknown"
        for sample in family.samples:
            labels = ",".join(sorted(sample.labels))
            yield f"{sample.name}{{{labels}}} {family.type}"


def list_sent_faults() -> Iterator[str]:
    """Yield the code of each fault that travels between nodes, followed by the form of each of its values."""
    verdicts = (Fault[make_refusal("node", verdict).peer_reason] for verdict in PeerVerdict if verdict)
    for fault in (*_SENT_FAULTS, *verdicts):
        yield fault.encode(*(field.rpartition("_")[2] for field in fault.fields))


LISTS: Final[dict[str, Callable[[], Iterator[str]]]] = {
    "commands.txt": _list_all_programs,
    "faults.txt": list_sent_faults,
    "json.txt": list_json_fields,
    "metrics.txt": list_metrics,
}


def main() -> None:
    tokens = {name: example.write(example.value).decode() for name, example in TOKENS.items()}
    wire = {name: example.write(example.value).hex() for name, example in WIRE.items()}
    files = {name: "\n".join(sorted({*list_lines()})) for name, list_lines in LISTS.items()} | {
        "tokens.json": json.dumps(tokens, indent=2),
        "state.json": STATE.write(STATE.value).decode(),
        "wire.json": json.dumps(wire, indent=2),
    }
    CURRENT.mkdir(exist_ok=True)
    for name, text in files.items():
        (CURRENT / name).write_text(text + "\n")


if __name__ == "__main__":
    main()
