"""The link of the guests on this host: its file, and the service that keeps it, which is Debian's wg-quick@.service.

Without systemd, the command starts and stops the link itself, but nothing starts it after a boot.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from wesher.check.stopped_service import has_systemd
from wesher.cli.control_client import CommandError
from wesher.cli.gateway_command import update_firewall
from wesher.cli.join_settings import prepare_file, read_text
from wesher.guests import GUESTS_FILE, GUESTS_INTERFACE
from wesher.launcher.processes.spawn import run_program
from wesher.user_messages import UserError

SERVICE: Final = f"wg-quick@{GUESTS_INTERFACE}"


class GuestTunnel(NamedTuple):
    """The tunnel to a guest, as WireGuard sees it. Both fields are None before the first handshake."""

    endpoint: str | None
    last_handshake_s: int | None


@contextmanager
def open_file() -> Iterator[str]:
    """Yield the text of the guests' file, which is empty if there is no guest. Other commands wait until the block
    ends. Raises CommandError."""
    if os.geteuid() != 0:
        raise CommandError("only root knows the guests; use sudo")
    try:
        lock = os.open(os.path.dirname(GUESTS_FILE), os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        raise _make_missing_error("wg-quick") from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield read_text(GUESTS_FILE)
    finally:
        os.close(lock)


def replace_file(before: str, after: str) -> None:
    """Write the new text of the file, and change the link, the service and the firewall accordingly. If that fails, all
    of them stay as they were. Raises UserError."""
    _write_file(after)
    try:
        update_firewall()
        _update_link()
    except UserError:
        _write_file(before)
        with suppress(UserError):
            update_firewall()
        raise


def remove_file() -> None:
    """End the link, and remove its file and its service. Raises CommandError."""
    if has_systemd():
        run("systemctl", "disable", "--quiet", "--now", SERVICE)
    if is_link_up():  # somebody has started it without the service
        run("wg-quick", "down", GUESTS_INTERFACE)
    _write_file("")
    update_firewall()


def _write_file(text: str) -> None:
    try:
        if text:
            with prepare_file(GUESTS_FILE, text, mode=0o600) as replace:
                replace()
        else:
            with suppress(FileNotFoundError):
                os.unlink(GUESTS_FILE)
    except OSError as error:
        raise CommandError(f"{GUESTS_FILE} cannot be written: {error.strerror}; correct that, and try again") from None


def _update_link() -> None:
    """Start the link. If it runs, give it the peers in the file, which interrupts no other guest."""
    if is_link_up():
        run("wg", "syncconf", GUESTS_INTERFACE, "/dev/stdin", given=run("wg-quick", "strip", GUESTS_INTERFACE))
    elif has_systemd():
        run("systemctl", "enable", "--quiet", SERVICE)
        try:
            run("systemctl", "restart", SERVICE)  # it may count as active if somebody has removed the link
        except CommandError:
            run("systemctl", "disable", "--quiet", SERVICE)
            raise CommandError(
                f"the service {SERVICE} does not start, so nothing was changed; see: sudo journalctl -u {SERVICE}"
            ) from None
    else:
        run("wg-quick", "up", GUESTS_INTERFACE)


def is_link_up() -> bool:
    """Return whether the guests' link exists."""
    return os.path.exists(f"/sys/class/net/{GUESTS_INTERFACE}")


def read_tunnels() -> dict[str, GuestTunnel]:
    """Return the tunnel of each guest by its public key. Raises CommandError."""
    if not is_link_up():
        return {}
    rows = [line.split("\t") for line in run("wg", "show", GUESTS_INTERFACE, "dump").splitlines()[1:]]
    now = int(time.time())
    return {
        key: GuestTunnel(None if endpoint == "(none)" else endpoint, max(0, now - int(seen)) if int(seen) else None)
        for key, _, endpoint, _, seen, *_ in rows
    }


def _make_missing_error(program: str) -> CommandError:
    return CommandError(f"the program {program} is missing, which guests need; install the package wireguard-tools")


def run(*command: str, given: str = "") -> str:
    """Run a program of the system, and return its output. Raises CommandError."""
    try:
        done = run_program(*command, given=given)
    except FileNotFoundError:
        raise _make_missing_error(command[0]) from None
    if done.returncode != 0:
        reasons = [line for line in done.stderr.splitlines() if line and not line.startswith("[")]  # wg-quick's steps
        reason = reasons[0] if reasons else f"exit status {done.returncode}"
        raise CommandError(f"the guests' link cannot be changed; {command[0]} {command[1]} reports: {reason}")
    return done.stdout.strip()
