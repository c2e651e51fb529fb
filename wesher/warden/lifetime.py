"""When the warden exits, with what status, and whether it leaves the tunnels to the next helper.

`Lifetime` is a pure state machine that holds all the rules. They depend on the layout: either the launcher has started
the only agent, or the warden listens on a socket and serves one agent after another.

    what happens                  the launcher's agent     a listening warden
    the agent disconnects         exit 1                   exit 0 after `linger`, unless another agent connects
    the same, after BYE           exit 0                   exit 0, no sooner than 2 s after the start
    STOP or RESTART               exit 0 if the agent sends BYE and disconnects within 10 s, otherwise exit 1
    the same, without an agent                             exit 0
    RESTART, with a successor                              exit 0 at once, leaving everything for the next helper
                                                           (or RESTART_STATUS of __main__.py)
    wireguard-go exits            exit 1, except after BYE, which has deleted its link
    a violation                   exit 1, because the agent is broken or hostile (__main__.py)
    the link or key is gone       exit 1 (__main__.py)
    the privileged process dies   exit 1, leaving everything as it is (__main__.py)

**No exit unblocks an address** (routes.py), because other programs go on sending. Only a signal can remove the names
from the hosts file (`Mesh.close_hosts_file`). A signal comes from an administrator, never from an agent.

RESTART comes from a signal too, or from the hosts file being replaced. The next helper always inherits the blocked
addresses. A *successor*, which the service manager starts right away, also inherits the link with its key, peers and
routes, so no packet is lost.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Self

AGENT_TIMEOUT_S: Final = 10.0
"""How long an agent has to send BYE and disconnect after a signal, or to disconnect after a BYE of its own."""

SHORTEST_LIFE_S: Final = 2.0
"""A listening warden runs at least this long, so that an agent can't keep restarting it."""

NEVER: Final = float("inf")


class TunnelsLost(Exception):
    """The tunnels can't be kept up, so the warden must exit. The message gives the reason in one line."""


class Cause(Enum):
    """The events that bear on the warden's lifetime."""

    CONNECT = auto()  # an agent connects
    BYE = auto()  # the agent sends BYE
    DISCONNECT = auto()  # the agent disconnects
    STOP = auto()  # SIGTERM or SIGINT
    RESTART = auto()  # SIGUSR2, or the hosts file or resolv.conf has been replaced
    RELOAD = auto()  # SIGHUP, which has no bearing on the lifetime
    WIREGUARD_GONE = auto()  # wireguard-go exits


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The warden's state at one moment. Times are in seconds, on any one clock."""

    started: float
    linger: float | None  # how long the tunnels stay up without an agent; None if the launcher started the agent
    has_successor: bool = False  # a service manager holds the socket, and starts the next helper for the next agent
    has_agent: bool = False
    has_received_bye: bool = False  # BYE has removed the tunnels, so no other agent will be served
    is_stopping: bool = False  # there has been a STOP or a RESTART

    # The exit, unless something else happens first.
    end_at: float = NEVER
    status: int = 0
    reason: str = ""  # for the log
    hands_over: bool = False  # everything stays as it is, for the successor

    def after(self, cause: Cause, now: float) -> Self:
        """Return the state after `cause` has happened. The table at the top of this module has the rules."""
        match cause:
            case Cause.CONNECT:
                return self._after_connect()
            case Cause.BYE:
                return self._after_bye(now)
            case Cause.DISCONNECT:
                return self._after_disconnect(now)
            case Cause.STOP:
                return self._schedule_exit(now)
            case Cause.RESTART:
                return self._after_restart(now)
            case Cause.RELOAD:
                return self
            case Cause.WIREGUARD_GONE:
                return self._after_wireguard_gone(now)

    @property
    def _is_in_service(self) -> bool:
        """Whether nobody has asked the warden to exit yet, with BYE, STOP or RESTART."""
        return not self.has_received_bye and not self.is_stopping

    @property
    def _is_done_with_tunnels(self) -> bool:
        """Whether BYE has removed the tunnels, or they are being left to the successor. From then on, it is no error if
        the agent or wireguard-go exits."""
        return self.has_received_bye or self.hands_over

    def _after_connect(self) -> Self:
        """Return the state after an agent has connected. That ends the wait for one, but cancels no requested exit."""
        if self._is_in_service:
            return replace(self, has_agent=True, end_at=NEVER, reason="")
        return self

    def _after_bye(self, now: float) -> Self:
        """Return the state after BYE. The agent now has a limited time to disconnect."""
        end_at = min(self.end_at, now + AGENT_TIMEOUT_S)
        return replace(self, has_received_bye=True, end_at=end_at, status=0, reason="")

    def _after_disconnect(self, now: float) -> Self:
        """Return the state after the agent has disconnected. Only a listening warden that isn't stopping, and hasn't
        received BYE, waits for another agent."""
        if self.linger is None or self.is_stopping:
            status = 0 if self._is_done_with_tunnels else 1
            return replace(self, has_agent=False, end_at=now, status=status, reason="")
        if self.has_received_bye:
            return replace(self, has_agent=False, end_at=self.started + SHORTEST_LIFE_S)
        reason = f"no agent connected within {self.linger:.0f} s; removing all tunnels and exiting"
        return replace(self, has_agent=False, end_at=now + self.linger, reason=reason)

    def _after_restart(self, now: float) -> Self:
        """Return the state after RESTART. If possible, the warden exits at once and leaves the tunnels to its
        successor. Otherwise it exits as after STOP."""
        if self.has_successor and self._is_in_service:
            return replace(self, end_at=now, hands_over=True, is_stopping=True, reason="")
        return self._schedule_exit(now)

    def _after_wireguard_gone(self, now: float) -> Self:
        """Return the state after wireguard-go has exited. That is expected after BYE, which deletes its link."""
        if self._is_done_with_tunnels:
            return self
        return replace(self, end_at=now, status=1, reason="wireguard-go has exited; stopping the helper")

    def _schedule_exit(self, now: float) -> Self:
        """Return a state in which the warden is stopping. It exits at once, unless an agent needs time to leave."""
        if not self.has_agent:
            return replace(self, is_stopping=True, end_at=now, reason="")
        if not self._is_in_service:  # an earlier BYE, STOP or RESTART has set the deadline already
            return replace(self, is_stopping=True)
        reason = f"the agent did not stop within {AGENT_TIMEOUT_S:.0f} s; disconnecting it"
        return replace(self, is_stopping=True, end_at=now + AGENT_TIMEOUT_S, status=1, reason=reason)
