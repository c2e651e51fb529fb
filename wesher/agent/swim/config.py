"""Gossip timings, and the formulas that scale them with the number of members.

Timings are local, so nodes with different profiles can share a mesh. All times are in seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from wesher.common.config.timing import PROFILES

PUSH_PULL_SCALE_THRESHOLD: Final = 32
"""The largest mesh in which push/pulls keep their base interval (memberlist's pushPullScaleThreshold)."""


@dataclass(frozen=True, slots=True)
class SwimConfig:
    """The settings of one profile. Most names are memberlist's. Protocol 6 has the values of `lan` and `wan`."""

    probe_interval: float  # seconds between the starts of two probes
    probe_timeout: float  # seconds until a ping counts as unanswered, and intermediaries are asked
    suspicion_mult: int  # the factor of the shortest suspicion (protocol 5.6)
    suspicion_max_timeout_mult: int  # the longest suspicion, as a multiple of the shortest
    push_pull_interval: float  # seconds between two push/pulls of this node in a small mesh
    gossip_interval: float  # seconds between two rounds, in which queued messages are sent
    gossip_nodes: int  # the number of members that get them in each round
    gossip_to_the_dead: float  # seconds for which a dead or left member still gets messages, and stays in the table
    stream_timeout: float  # seconds for a whole exchange over a stream
    indirect_checks: int = 3
    """The number of intermediaries to ask. After a lost ping, all three fail in one case out of 160."""
    retransmit_mult: int = 4  # the factor of the number of packets in which a message is sent (protocol 5.10)
    awareness_max_multiplier: int = 8  # the highest health score, plus 1 (probing/awareness.py)
    probe_overlap: int = 1
    """Length of a probe in intervals, and number of probes at a time. With 1, as in memberlist, none overlap."""
    leave_timeout: float = 5.0  # seconds for which a leave is gossiped; about two gossip rounds are enough
    max_members: int = 2000
    """The capacity of the member table, including this node. The agent derives it from `--max-peers`."""

    @classmethod
    def profile(cls, name: str) -> SwimConfig:
        """Return the profile `name`, one of PROFILES. Raise ValueError if there is no such profile."""
        profiles = {"mesh": cls.mesh, "lan": cls.lan, "wan": cls.wan}
        if name not in profiles:
            raise ValueError(f"{name!r} is not a profile; choose one of {', '.join(PROFILES)}")
        return profiles[name]()

    @classmethod
    def mesh(cls) -> SwimConfig:
        """Return wesher's own profile. With 5 % packet loss, 100 members learn of most failures within 10 s.

        Unlike with `lan`, intermediaries have time to answer before a probe ends. Overlapping probes and shorter
        intervals speed up detection, while a longer suspicion lets slow members refute it. docs/internals/timing.md has
        the measurements."""
        return cls(
            # The interval is short, because the wait for the first probe is what varies most between failures.
            probe_interval=0.7,
            # A probe lasts two intervals, 1.4 s. Intermediaries are asked at 0.5 s, and ack by 1.1 s or nack by 1.3 s.
            probe_overlap=2,
            # This allows for a round trip of 300 ms, and 200 ms of jitter.
            probe_timeout=0.5,
            # A suspicion lasts 3.5 s with up to 10 members, and 7 s with 100. A member 2.5 s late can still refute it.
            suspicion_mult=5,
            # With a single accuser, it lasts 4 times as long, unless three others confirm it.
            suspicion_max_timeout_mult=4,
            # Members that gossip has missed are informed within 30 s. With 100 members, the interval grows to 45 s.
            push_pull_interval=15.0,
            # News reaches 100 members in four rounds of gossip.
            gossip_interval=0.2,
            gossip_nodes=4,
            # This must exceed the push/pull interval, because a push/pull could bring back a forgotten member.
            gossip_to_the_dead=60.0,
            stream_timeout=10.0,
        )

    @classmethod
    def lan(cls) -> SwimConfig:
        """Return memberlist's DefaultLANConfig."""
        return cls(
            probe_interval=1.0,
            probe_timeout=0.5,
            suspicion_mult=4,
            suspicion_max_timeout_mult=6,
            push_pull_interval=30.0,
            gossip_interval=0.2,
            gossip_nodes=3,
            gossip_to_the_dead=30.0,
            stream_timeout=10.0,
        )

    @classmethod
    def wan(cls) -> SwimConfig:
        """Return memberlist's DefaultWANConfig, which the Go wesher uses."""
        return cls(
            probe_interval=5.0,
            probe_timeout=3.0,
            suspicion_mult=6,
            suspicion_max_timeout_mult=6,
            push_pull_interval=60.0,
            gossip_interval=0.5,
            gossip_nodes=4,
            gossip_to_the_dead=60.0,
            stream_timeout=30.0,
        )


def retransmit_limit(mult: int, member_count: int) -> int:
    """Return how many times a queued message is sent before it is dropped."""
    return mult * math.ceil(math.log10(member_count + 1))


def suspicion_timeout(mult: int, member_count: int, probe_interval: float) -> float:
    """Return the minimum time that a suspect member gets to refute, in seconds. As in memberlist, the factor for the
    mesh's size is truncated to thousandths."""
    scale = max(1.0, math.log10(max(1.0, float(member_count))))
    return mult * math.floor(scale * 1000) / 1000 * probe_interval


def push_pull_interval(base: float, member_count: int) -> float:
    """Return the time between two push/pulls, in seconds. It grows with the mesh, to limit the total traffic."""
    if member_count <= PUSH_PULL_SCALE_THRESHOLD:
        return base
    return base * (math.ceil(math.log2(member_count) - math.log2(PUSH_PULL_SCALE_THRESHOLD)) + 1)
