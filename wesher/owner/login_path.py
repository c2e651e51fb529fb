"""The connection that carries one of this command's logins. remote/ observes it, and the lock-out check protects it."""

from __future__ import annotations

from typing import NamedTuple

from privhelper.bounds import Address


class LoginPath(NamedTuple):
    """A TCP connection from `source` to `target` and `port`. If it `needs_dns`, ssh has looked up the target."""

    source: Address
    target: Address
    port: int
    needs_dns: bool = False
