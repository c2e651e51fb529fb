"""The real lister's shell, with a script in place of wg."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from wesher.admin.guests.tunnels import GuestTunnel
from wesher.recorder import guests
from wesher.recorder.guests import LISTER_SCRIPT, Lister

DUMP: Final = r"printf 'private\tpublic\t51821\toff\nguest\tpreshared\t(none)\t172.27.80.2/32\t0\t%s\t9\toff\n'"


class Bench(NamedTuple):
    connection: socket.socket
    shell: subprocess.Popen[bytes]
    wg: Path

    def replace_wg(self, script: str) -> None:
        new = self.wg.with_name("new")
        new.write_text(f"#!/bin/sh\n{script}\n")
        new.chmod(0o755)
        new.rename(self.wg)


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr(guests, "GUESTS_INTERFACE", "lo")
    ours, theirs = socket.socketpair()
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    with subprocess.Popen(["sh", "-c", LISTER_SCRIPT], stdin=theirs, stdout=theirs, env=environment) as shell, ours:
        theirs.close()
        bench = Bench(ours, shell, tmp_path / "wg")
        bench.replace_wg(f"{DUMP} 7")
        yield bench


def test_no_key_reaches_the_recorder_whatever_it_asks(bench: Bench) -> None:
    bench.connection.sendall(b"wgoverlay; echo private\n")
    bench.connection.shutdown(socket.SHUT_WR)
    with bench.connection.makefile() as answers:
        assert answers.read() == "51821\toff\n(none)\t172.27.80.2/32\t0\t7\n\n"


def test_it_still_answers_when_the_unit_is_being_stopped(bench: Bench) -> None:
    lister = Lister(bench.connection)
    lister.read_tunnels()
    bench.shell.send_signal(signal.SIGTERM)
    assert list(lister.read_tunnels().values()) == [GuestTunnel(None, None, "172.27.80.2/32", received_bytes=7)]


@pytest.mark.parametrize("message", ["echo Unable to access interface >&2", ""])
def test_a_failure_of_wg_is_not_taken_for_a_hub_without_visitors(bench: Bench, message: str) -> None:
    bench.replace_wg(f"{message}\nexit 1")
    with pytest.raises(OSError, match="wg reports"):
        Lister(bench.connection).read_tunnels()


def test_a_late_answer_is_not_taken_for_the_next(bench: Bench) -> None:
    lister = Lister(bench.connection)
    started, gate = bench.wg.with_name("started"), bench.wg.with_name("gate")
    bench.replace_wg(
        f"[ -e {started} ] && exec {DUMP} 8\n: >{started}; until [ -e {gate} ]; do sleep 0.1; done; {DUMP} 7"
    )
    bench.connection.settimeout(0.1)
    with pytest.raises(TimeoutError):
        lister.read_tunnels()

    gate.touch()
    bench.connection.settimeout(30)
    assert [tunnel.received_bytes for tunnel in lister.read_tunnels().values()] == [8]


def test_a_shell_that_has_exited_is_noticed(bench: Bench) -> None:
    lister = Lister(bench.connection)
    bench.shell.kill()
    with pytest.raises(ConnectionError):
        lister.read_tunnels()
    assert lister.has_exited
