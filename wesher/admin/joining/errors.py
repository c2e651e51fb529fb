"""Why a join has failed, in a form that wesher-owner can tell apart without reading the text."""

from __future__ import annotations

from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault


class JoinError(CommandError):
    """A join has failed because of `fault`, if that is known. `cause` is the message without its `fix`."""

    def __init__(self, cause: str, fix: str, fault: Fault | None) -> None:
        super().__init__(f"{cause}; {fix}")
        self.cause = cause
        self.fault = fault


class ForeignKey(CommandError):
    """The daemon has found that its key is another node's."""
