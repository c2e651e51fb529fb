"""The helper's real commands for the warden's real client, inside a test's own process and without a sandbox."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from io import BytesIO
from typing import Any, cast

from privhelper.__main__ import serve
from privhelper.access import AccessTable
from privhelper.bounds import Bounds
from privhelper.commands import Commands
from privhelper.hosts import HostsFile
from privhelper.keeper import Keeper
from privhelper.netlink import Netlink
from privhelper.protocol import PeerChange, receive_command
from privhelper.routing import Routing
from privhelper.wireguard_go import UserspaceDevice
from privhelper.wireguard_kernel import KernelDevice
from tests.lab.until import bound
from wesher.common.policy.policy import Policy
from wesher.launcher.firewall.access_names import name_set, name_table
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.helper_client import AccessSets, Device, Fields, Helper, encode_command
from wesher.warden.options import Pinned
from wesher.warden.rules import own_address


def make_bounds(pinned: Pinned) -> Bounds:
    """Return the bounds that the launcher fixes for these options, on a link that has no address yet."""
    return Bounds(
        overlay_net=pinned.overlay_net,
        own_addresses=frozenset(own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)),
        accepted_subnets=tuple(pinned.accepted_subnets),
        advertised_subnets=tuple(pinned.advertised),
        wireguard_port=pinned.wireguard_port,
        node_name=pinned.node_name,
        hosts_suffix=pinned.hosts_suffix,
        extra_suffix=pinned.extra_suffix,
    )


def make_commands(
    bounds: Bounds,
    *,
    device: KernelDevice | UserspaceDevice | None = None,
    routing: Routing | None = None,
    hosts: HostsFile | None = None,
    access: AccessTable | None = None,
) -> Commands:
    """Return the commands of a helper that only has the parts which a test needs."""
    return Commands(bounds, cast("Any", device), cast("Any", routing), hosts, access)


@contextmanager
def serve_in_thread(
    commands: Commands, keeper: Keeper | None = None, fds: dict[str, int] | None = None
) -> Iterator[Helper]:
    """Yield the connection to a helper that runs its real loop in a thread, in the caller's network namespace.

    An exception that would end the helper closes the connection, and is raised at the end of the block.
    """
    wardens_end, helpers_end = socket.socketpair()
    failures: list[BaseException] = []

    def run() -> None:
        with helpers_end:
            try:
                serve(helpers_end, commands, keeper, fds or {"wireguard": -1})
            except (EOFError, ConnectionError):
                pass
            except BaseException as failure:
                failures.append(failure)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield Helper(wardens_end)
    finally:
        wardens_end.close()
        thread.join(bound(30))
        assert not thread.is_alive(), "the helper has outlived the warden"
        if failures:
            raise failures[0]


class InlineHelper(Helper):
    """A helper that decodes and carries out each command in the caller's thread, so there is nothing to close."""

    def __init__(self, commands: Commands) -> None:
        self._commands = commands

    def call(self, action: IntEnum, records: Sequence[Fields] = ()) -> bytes:
        stream = BytesIO(encode_command(action, records))
        decoded = receive_command(stream.read)
        assert stream.read() == b"", "the helper would take the rest for the next command"
        return self._commands.run(*decoded)


class _AnyPeer(Bounds):
    """The tests of devices mix IP versions and kinds of endpoints as no mesh does."""

    def check_peer(self, peer: PeerChange) -> None:
        pass


@contextmanager
def serve_device(device: KernelDevice | UserspaceDevice, pinned: Pinned) -> Iterator[Device]:
    """Yield the warden's view of `device`, which takes any peer. Nothing watches for the exit of wireguard-go."""
    with ExitStack() as stack:
        helper = stack.enter_context(serve_in_thread(make_commands(_AnyPeer(*make_bounds(pinned)), device=device)))
        lifeline = None
        if isinstance(device, UserspaceDevice):
            lifeline, _ = map(stack.enter_context, socket.socketpair())
        yield Device(helper, pinned.wireguard_port, lifeline)


def make_access_sets(netfilter: Netlink, pinned: Pinned, rules_fd: int | None = None) -> AccessSets:
    """Return the warden's view of the table that `netfilter` owns. The rules in `pinned` must not name guests."""
    sets = {pattern: name_set(pinned, pattern) for pattern in Policy(pinned.allow).node_patterns}
    table = AccessTable(netfilter, name_table(pinned.interface), sets.values(), rules_fd)
    return AccessSets(InlineHelper(make_commands(make_bounds(pinned), access=table)), sets)
