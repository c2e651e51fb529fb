"""What the processes of an upgrade tell each other (upgrade.py). They come from two releases, so keep it compatible.

It is all in /run, which has room when the disk is full, and whose loss shows that the host has rebooted.
"""

from __future__ import annotations

import os
from contextlib import suppress
from enum import StrEnum, auto
from typing import Final, NamedTuple

from wesher.common.host.files import read_text, write_file

_DIRECTORY: Final = "/run/wesher.upgrade"
_PROGRESS: Final = f"{_DIRECTORY}/progress"
_ANSWER: Final = f"{_DIRECTORY}/answer"


class Stage(StrEnum):
    UNKNOWN = ""
    RECEIVED = auto()
    BUSY = auto()
    READY = auto()  # the node works with the new release, and waits for the owner's answer
    DONE = auto()
    FAILED = auto()


class Answer(StrEnum):
    """What the owner has decided about the release on trial."""

    NONE = ""
    KEEP = auto()
    UNDO = auto()


class Progress(NamedTuple):
    stage: Stage
    remark: str = ""


def begin() -> None:
    """Record that a release has been received, and delete the answer to any earlier upgrade."""
    os.makedirs(_DIRECTORY, mode=0o700, exist_ok=True)
    with suppress(FileNotFoundError):
        os.unlink(_ANSWER)
    report(Stage.RECEIVED)


def report(stage: Stage, remark: str = "") -> None:
    os.makedirs(_DIRECTORY, mode=0o700, exist_ok=True)
    write_file(_PROGRESS, f"{stage} {remark}".encode(errors="replace"), durable=False)


def read() -> Progress:
    stage, _, remark = read_text(_PROGRESS).partition(" ")
    return Progress(Stage(stage), remark)


def give_answer(answer: Answer) -> None:
    os.makedirs(_DIRECTORY, mode=0o700, exist_ok=True)
    write_file(_ANSWER, answer.encode(), durable=False)


def read_answer() -> Answer:
    return Answer(read_text(_ANSWER))
