"""The state of a running probe (protocol 5.7), and of a ping sent on another member's behalf."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from wesher.agent.swim.io import Correspondent
from wesher.agent.swim.member import Member


class ProbePurpose(Enum):
    """The purpose of a probe."""

    ROUND_ROBIN = auto()
    """The regular probe of each member in turn. If it fails, the member is suspect, and the health score may rise."""
    OUT_OF_TURN = auto()  # the same for a contact, or for a hidden member that this node watches (schedule.py)
    NAME_TAKEOVER = auto()  # to check whether a member has really left or died; normally there is no answer
    NEWCOMER = auto()  # to check whether a new member exists, before it gets a place in a full table

    @property
    def is_regular(self) -> bool:
        return self in (ProbePurpose.ROUND_ROBIN, ProbePurpose.OUT_OF_TURN)


@dataclass(slots=True)
class Probe:
    """A running probe. Direct and indirect acks share a `seq_no`, so any of them ends the probe."""

    purpose: ProbePurpose
    name: str
    incarnation: int  # the member's incarnation when the probe began
    seq_no: int
    indirect_ping_at: float  # the time at which intermediaries are asked; infinite after that
    deadline: float
    sent_at: float
    key: bytes  # the cluster key that encrypts the ping
    expected_nacks: int = 0  # intermediaries that will send a nack if the member doesn't answer them
    nacks: int = 0  # the nacks received so far
    has_stream_ack: bool = False
    """True if the stream ping was answered, so the member is alive although UDP doesn't get through."""

    def get_awareness_delta(self) -> int:
        """Return how much a failure adds to the health score. Missing nacks suggest that this node is at fault."""
        if not self.expected_nacks:
            return 1
        return max(0, self.expected_nacks - self.nacks)


@dataclass(frozen=True, slots=True)
class ProbeSucceeded:
    """A probe is over, and the member is alive."""

    probe: Probe


@dataclass(frozen=True, slots=True)
class ProbeFailed:
    """A probe is over, and there was no answer."""

    probe: Probe


@dataclass(frozen=True, slots=True)
class StreamPing:
    """The member did not answer over UDP in time, so the probe needs a ping over a stream."""

    probe: Probe
    to: Member


ProbeStep = ProbeSucceeded | ProbeFailed | StreamPing


@dataclass(frozen=True, slots=True)
class ProxiedPing:
    """A ping that this node sends as an intermediary, on behalf of `requester`."""

    requester: Correspondent
    seq_no: int  # the requester's number for the ping
    nack: bool  # the requester wants a nack when there is no answer
    deadline: float
