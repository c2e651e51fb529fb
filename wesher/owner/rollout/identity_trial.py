"""Have a node try a new name or address (wesher/admin/rpc/identity.py has the node's side).

The node only keeps the change if its tunnels work and we log in to confirm it. If our login runs through the mesh, the
change breaks it, so we have to look for the node at both of its addresses.

While the trial lasts, the node answers `GetIdentity` with `Trying`. Once it is over, the answer is an `Identity`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import (
    ChangeIdentity,
    GetIdentity,
    Identity,
    Trying,
)
from wesher.owner import terminal
from wesher.owner.remote.bypass import redirect_to
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError, Unreachable
from wesher.owner.terminal import noting

IDENTITY_TIMEOUT_S: Final = 300.0
"""How long a node may take to try a new name or address, and to go back."""

_IMPATIENT_SSH_OPTIONS: Final = ("-oServerAliveCountMax=3", "-oServerAliveInterval=3", "-oConnectTimeout=8")


def await_identity(host: Host) -> Identity:
    """Return the node's identity, once it has kept or undone any change that it is trying. Raises HostError if that
    takes too long."""
    ask = partial(host.ask_for_any, GetIdentity(), (Identity, Trying))
    answer = ask()
    if isinstance(answer, Trying):
        answer = retry(IDENTITY_TIMEOUT_S, ask, is_good=lambda answer: isinstance(answer, Identity))
    if not isinstance(answer, Identity):
        raise HostError("it is busy with another change")
    return answer


def is_through_mesh(host: Host, identity: Identity) -> bool:
    """Return whether our login arrives at the node's overlay address."""
    return host.reported_path is not None and host.reported_path.target == identity.address


def try_identity(session: Session, host: Host, before: Identity, request: ChangeIdentity) -> Identity:
    """Have the node try the new name or address in `request`, and confirm the change by logging in again.

    Return the node's identity once it has kept the change, or has gone back to the one from `before`. Raises
    CommandError if the node stops answering.
    """
    # Close all connections but those to this node and its jump hosts, since they may not outlast the change.
    session.disconnect(keep=host.route)
    trial = session.one(
        "starting the change", lambda host: host.ask(request, Trying, TEST_TIMEOUT_S), host.name, consequence="stopped"
    )

    # This request tells the node that we can still log in. It answers `Trying` until the trial is over.
    confirm = partial(host.ask_for_any, GetIdentity(confirms=True), (Identity, Trying))
    address_if_kept = request.address or trial.address or before.address
    addresses = [address_if_kept, before.address]

    def confirm_through_mesh() -> object:
        """Log in at the first of the `addresses`, and confirm. If that one is unreachable, swap the two for the next
        call. We use addresses because the node's name may not resolve during the change."""
        host.connection.overrides = (*redirect_to(addresses[0], host.configuration), *_IMPATIENT_SSH_OPTIONS)
        host.reconnect()
        try:
            return confirm()
        except Unreachable:
            host.connection.close()
            addresses.reverse()
            raise

    # If our login runs through the mesh, the change breaks it, so each attempt has to log in afresh.
    poll: Callable[[], object] = confirm
    if is_through_mesh(host, before):
        host.connection.close()
        poll = confirm_through_mesh

    activity = "restarting; it goes back by itself unless its tunnels work and this computer can log in"
    with noting(f"Unless it has heard from this computer, {host.name} goes back. In two minutes, run this again."):
        try:
            with terminal.step(host.name, activity, may_ask=host.needs_terminal):
                answer = retry(IDENTITY_TIMEOUT_S, poll, is_good=lambda answer: isinstance(answer, Identity))
            if isinstance(answer, Identity):
                host.connection.rpc.finish()  # it was started under the former identity
                return answer
        except HostError as error:
            session.failures[host.name] = error
        raise CommandError(f"{host.name} does not answer")
