"""When the helper ends, with which exit status, and whether it then opens the closed addresses (link.py).

`Lifetime.after` has all rules. There are two layouts: the launcher has started the only agent, or the helper listens,
and serves one agent after the other.

    what happens                the launcher's agent     a listening helper
    the agent disconnects       exit 1                   exit 0 after `linger`, unless another agent connects
    the same, after BYE         exit 0                   exit 0, at the earliest 2 s after the start
    STOP or RESTART             The agent must send BYE and disconnect within 10 s: exit 0. Otherwise exit 1
    the same, without an agent                           exit 0
    RESTART, if `has_next`                               exit 0 at once; everything stays for the next helper
    wireguard-go ends           exit 1, except after BYE, which has deleted its link
    a violation                 exit 1, because the agent is broken or hostile (__main__.py)
    the link or key is gone     exit 1, the same

**Only STOP opens addresses.** It is a signal, so it comes from an administrator. No request of an agent does this.
With `has_next`, not even STOP opens them: it may be part of a shutdown, while other services are still sending.
RESTART is a signal, too, or another file has replaced the hosts file. The next helper takes the closed addresses over,
and with `has_next` also the link with its key, peers and routes. So no packet is lost.
"""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final, Self

AGENT_WITHIN: Final = 10.0
"""Seconds that an agent has to send BYE and disconnect after a signal, or to disconnect after another BYE."""

SHORTEST_LIFE: Final = 2.0
"""The least seconds from a listening helper's start to its end, so that an agent cannot restart it all the time."""

NEVER: Final = float("inf")

Cause = Enum("Cause", "CONNECT BYE DISCONNECT STOP RESTART RELOAD WIREGUARD_GONE")
"""What can happen: an agent connects, says BYE or disconnects; a signal comes; wireguard-go ends."""


@dataclass(frozen=True, slots=True)
class Lifetime:
    """A helper at one moment. Times are seconds of any clock. `linger` is None if the launcher started the agent."""

    started: float
    linger: float | None
    has_next: bool = False  # a service manager holds the socket, and starts the next helper for the next agent
    has_agent: bool = False
    has_left: bool = False  # the agent has sent BYE, and there will be no other one
    is_stopping: bool = False
    opens: bool = False  # the closed addresses, at the end
    hands_over: bool = False  # everything stays as it is at the end
    end_at: float = NEVER  # if nothing else happens before
    status: int = 0  # the exit status then
    reason: str = ""  # for the log

    def after(self, cause: Cause, now: float) -> Self:
        """Return the state after `cause` has happened."""
        match cause:
            case Cause.CONNECT if not (self.has_left or self.is_stopping):
                return replace(self, has_agent=True, end_at=NEVER, reason="")
            case Cause.BYE:
                return replace(self, has_left=True, end_at=min(self.end_at, now + AGENT_WITHIN), status=0, reason="")
            case Cause.DISCONNECT if self.linger is not None and not (self.has_left or self.is_stopping):
                reason = f"no agent connected within {self.linger:.0f} s; the helper removes all tunnels and ends"
                return replace(self, has_agent=False, end_at=now + self.linger, reason=reason)
            case Cause.DISCONNECT if self.linger is not None and not self.is_stopping:
                return replace(self, has_agent=False, end_at=self.started + SHORTEST_LIFE)
            case Cause.DISCONNECT:
                return replace(self, has_agent=False, end_at=now, status=int(not self.has_left), reason="")
            case Cause.RESTART if self.has_next and not (self.has_left or self.is_stopping):
                return replace(self, end_at=now, hands_over=True, is_stopping=True, has_left=True, reason="")
            case Cause.STOP | Cause.RESTART:
                opens = self.opens or (cause is Cause.STOP and not self.has_next)
                stopping = replace(self, is_stopping=True, opens=opens)
                if self.has_agent and not self.has_left and not self.is_stopping:
                    reason = f"the agent did not stop within {AGENT_WITHIN:.0f} s; the helper disconnects it"
                    return replace(stopping, end_at=now + AGENT_WITHIN, status=1, reason=reason)
                return stopping if self.has_agent else replace(stopping, end_at=now, reason="")
            case Cause.WIREGUARD_GONE if not self.has_left:
                return replace(self, end_at=now, status=1, reason="wireguard-go has ended; the helper ends too")
        return self
