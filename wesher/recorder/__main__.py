"""The recorder's process, which launch.py execs: it enters its sandbox, and takes readings until it is stopped."""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
from contextlib import suppress
from typing import Final

from wesher.admin.connections import files
from wesher.admin.connections.files import State
from wesher.common.config.settings import Settings
from wesher.common.host.confinement import read_confinement
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.gateway.roster import ROSTER_FILE
from wesher.recorder.access import find_sources, has_guests
from wesher.recorder.counters import Counters
from wesher.recorder.guests import Lister
from wesher.recorder.ledger import Ledger
from wesher.recorder.service import READING_INTERVAL_S, Recorder, log, read_clocks
from wesher.warden.service_manager import ServiceManager

_RESTART_STATUS: Final = 75  # the unit's RestartForceExitStatus=


def main() -> int:
    """Keep the record until SIGTERM, or until the sandbox no longer fits (access.py), and return the exit status."""
    confinement = read_confinement()
    instance = Instance.of_unit(confinement.options["unit"])
    settings = Settings(os.environ)
    directory = files.locate_record(instance)
    counters = Counters(socket.socket(fileno=confinement.fds["counters"]), instance.get_unit())
    lister = Lister(socket.socket(fileno=confinement.fds["lister"])) if "lister" in confinement.fds else None

    manager = ServiceManager(os.environ)
    stop_signals, wakeup = socket.socketpair()
    wakeup.settimeout(0)
    signal.set_wakeup_fd(wakeup.fileno())
    signal.signal(signal.SIGTERM, lambda *_: None)

    try:
        is_idle = not settings.allow and not os.path.exists(ROSTER_FILE)
        listener = None if is_idle else _listen_for_searches(instance)
        confinement.enter()

        if not settings.allow:
            with suppress(OSError):  # a kernel without nftables
                counters.remove()
        if listener is None:
            manager.ready("nothing to record")
            return _let_record_expire(directory, settings, stop_signals)
        recorder = Recorder(instance, settings, counters, directory, lister)
    except (OSError, UserError, ValueError) as error:
        messages.error(f"cannot start recording connections: {error}")
        return 1
    manager.ready("recording")

    while True:
        readable, _, _ = select.select([stop_signals, listener], [], [], READING_INTERVAL_S)
        is_stopping = stop_signals in readable

        has_new_source = not find_sources(settings).items() <= confinement.options["sources"].items()
        lacks_lister = has_guests(settings) if lister is None else lister.has_exited
        if has_new_source or lacks_lister:
            recorder.stop(takes_reading=False)
            return 0 if is_stopping else _RESTART_STATUS
        if is_stopping:
            recorder.stop()
            return 0

        recorder.collect()
        if listener in readable:  # a search is waiting
            with suppress(OSError), listener.accept()[0] as client:
                if recorder.save():
                    client.send(b"\n")


def _listen_for_searches(instance: Instance) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    with suppress(FileNotFoundError):
        os.unlink(files.locate_socket(instance))
    listener.bind(files.locate_socket(instance))
    listener.listen()
    return listener


def _let_record_expire(directory: str, settings: Settings, stop_signals: socket.socket) -> int:
    """Delete the days of an earlier record as they expire, on a node without rules or guests. Return the exit status
    once none is left, the unit is stopped, or there is a guest."""
    ledger = Ledger(directory, files.read_state(directory) or State(since=0, until=0), log)
    while not os.path.exists(ROSTER_FILE):
        ledger.note_time(read_clocks())
        if not ledger.expire(settings.parse("keep-connections")):
            return 0
        if select.select([stop_signals], [], [], READING_INTERVAL_S)[0]:
            ledger.save(ledger.state)  # with the days' ages
            return 0
    return _RESTART_STATUS


if __name__ == "__main__":
    sys.exit(main())
