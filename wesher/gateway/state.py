"""What `wesher gateway` remembers in /run until the next boot.

plan.json   what the latest run was asked to forward, which the watcher maintains
ip, ip6     the interfaces that didn't forward before; the file exists as long as the table should
open-ip*    the interfaces that did, by a setting of their own
names       see gateway/names/service.py
roster      see gateway/roster.py
verdicts    see ipc/verdicts.py

The watcher's service isn't root, but writes here through root's group, so trust no name in the directory, and check
whatever goes from these files to nft, which can include any file that its user may read.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from wesher.common.config.expiry import check_expiry
from wesher.common.config.options import parse_interface
from wesher.common.config.ports import Ports
from wesher.common.host.files import open_regular_file, umask, write_file
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.output.messages import UserError
from wesher.common.parsing.fields import read_address, read_network, read_port
from wesher.common.policy.exit_filter import ExitFilter
from wesher.gateway.exit_filter import format_exit_filter, parse_exit_filter
from wesher.gateway.guests import Guest
from wesher.gateway.rules import Forwarding, Overlay
from wesher.warden.options import AccessRule

PLAN_FILE: Final = f"{GATEWAY_DIR}/plan.json"

_MAX_FILE_BYTES: Final = 1 << 24  # far more than a plan for thousands of guests


@contextmanager
def locked() -> Iterator[None]:
    """Keep other runs and the watcher out. Only root's group can open the lock file, so no user can stall them."""
    with _convert_write_errors(), umask(0o002):
        os.makedirs(GATEWAY_DIR, 0o755, exist_ok=True)
        lock = open_regular_file(f"{GATEWAY_DIR}/lock", os.O_WRONLY | os.O_CREAT, 0o660)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)


def read(path: str) -> str | None:
    """Return the file's text, or None if it is missing. Raises OSError if it is too large or can't be read."""
    try:
        with open(path, "rb", opener=open_regular_file) as file:
            size = os.fstat(file.fileno()).st_size
            if size > _MAX_FILE_BYTES:
                raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), path)
            return file.read(size).decode()
    except FileNotFoundError:
        return None


def write(path: str, text: str, mode: int = 0o644) -> None:
    """Replace the file atomically. The caller holds the lock."""
    with _convert_write_errors():
        write_file(path, text.encode(), mode=mode, temporary=f"{GATEWAY_DIR}/new", durable=False)


def remove(path: str) -> None:
    with _convert_write_errors(), suppress(FileNotFoundError):
        os.unlink(path)


def write_plan(plan: Forwarding) -> None:
    fields = [plan.overlays, plan.guests, plan.guests_port, plan.guests_address, plan.guests_net, plan.guests_mesh]
    if plan.exit_filter.entries:
        fields.append(format_exit_filter(plan.exit_filter))
    write(PLAN_FILE, json.dumps(fields, default=str), 0o640)


def read_plan_stamp() -> tuple[int, int] | None:
    """Return something that differs after each `write_plan`, or None if there is no plan."""
    try:
        status = os.stat(PLAN_FILE)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns


def read_plan() -> Forwarding | None:
    """Return the saved plan, or None if there is none. Raises OSError if it can't be read, and ValueError if it is
    damaged."""
    text = read(PLAN_FILE)
    if text is None:
        return None
    try:
        return _decode_plan(text)
    except (ValueError, TypeError):
        raise ValueError(f"{PLAN_FILE} is damaged; delete it, and run: sudo wesher gateway") from None


def _decode_plan(text: str) -> Forwarding:
    """Parse what `write_plan` has written, and check the values that go to nft. Raises ValueError or TypeError if the
    text is damaged."""
    raw_overlays, raw_guests, port, address, net, mesh, *filter_texts = json.loads(text)
    overlays = [_decode_overlay(*fields) for fields in raw_overlays]
    guests = [_decode_guest(Guest(*fields)) for fields in raw_guests]

    port = read_port(port)
    if address:
        address = read_address(address)
    if net:
        net = read_network(net)
    if mesh:
        mesh = parse_interface(mesh)
    exit_filter = parse_exit_filter(str(filter_texts[0])) if filter_texts else ExitFilter()
    return Forwarding(
        overlays,
        guests,
        guests_port=port,
        guests_address=address,
        guests_net=net,
        guests_mesh=mesh,
        exit_filter=exit_filter,
    )


def _decode_guest(raw: Guest) -> Guest:
    """Check and convert a guest whose fields still hold what JSON had."""
    reach = tuple(read_network(str(network)) for network in raw.reach)
    excepted = tuple(read_network(str(network)) for network in raw.excepted)
    if raw.expires_at is not None:
        check_expiry(raw.expires_at)
    return raw._replace(address=read_address(str(raw.address)), reach=reach, excepted=excepted)


def _decode_overlay(
    interface: str, net: str, subnets: list[str], access_rules: list[Any], forward_from: Sequence[str] = ()
) -> Overlay:
    rules = tuple(_decode_rule(*fields) for fields in access_rules)
    return Overlay(
        interface=parse_interface(interface),
        net=read_network(net),
        subnets=[read_network(subnet) for subnet in subnets],
        access_rules=rules,
        forward_from=tuple(read_network(network) for network in forward_from),
    )


def _decode_rule(pattern: str, ports: list[list[Any]], destination: str | None) -> AccessRule:
    ranges = Ports.parse(str(Ports.decode(ports))).encode() if ports else ()  # the parser checks them
    return AccessRule(pattern, ranges, read_network(destination) if destination else None)


@contextmanager
def _convert_write_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if os.geteuid() != 0:
            raise UserError("only root can set up forwarding; use sudo") from None
        raise UserError(f"{GATEWAY_DIR} cannot be written: {error.strerror}; fix that and try again") from None
