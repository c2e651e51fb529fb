"""The connections that carry this command's logins. remote/ observes them, and the lock-out check protects them."""

from __future__ import annotations

from typing import NamedTuple

from privhelper.bounds import Address


class LoginPath(NamedTuple):
    """A TCP connection from `source` to `target` and `port`. If it `needs_dns`, ssh has looked up the target."""

    source: Address
    target: Address
    port: int
    needs_dns: bool = False


class Jump(NamedTuple):
    """A TCP connection that a jump host opens for a login, as ssh's configuration describes it.

    `source` is the name of a node on the jump host, or else ssh's name or address for that host. `target` may be a name
    that only the jump host can resolve.
    """

    source: str
    target: str
    port: int
