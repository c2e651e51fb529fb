"""Make a token on one node, and join with it on another."""

from __future__ import annotations

from wesher.admin.control.daemon import drop_root
from wesher.admin.joining.errors import JoinError
from wesher.admin.joining.invitation import BadAddress, make_invitation
from wesher.admin.joining.join import join_with_token, open_service
from wesher.admin.rpc.facts import read_own_settings
from wesher.admin.settings.planning import get_daemon
from wesher.common.admission.token import decode_token, encode_token
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError, NotPossibleInContainer, UserError
from wesher.common.rpc.protocol import Done, Invite, Join, Refusal, Token


def invite(unit: str, request: Invite) -> Token:
    """Return a token for this node's mesh. Raises UserError if the agent doesn't answer, or `at` is unusable."""
    daemon = get_daemon(read_own_settings(unit))
    drop_root(daemon)
    try:
        invited = make_invitation(daemon, request.at)
    except BadAddress as error:
        raise CommandError(f"--at: {error}") from None
    return Token(text=encode_token(invited.invitation))


def join(unit: str, request: Join) -> Done | Refusal:
    """Join the token's mesh. Raises ValueError if the token is invalid, and NotPossibleInContainer in a container."""
    if is_in_container():
        raise NotPossibleInContainer(
            "a container cannot change its own settings; recreate wesher's containers with a token "
            "(docs/guides/containers.md#add-a-node in wesher's source)"
        )

    invitation = decode_token(request.token)
    notes: list[str] = []
    try:
        joined = join_with_token(open_service(unit), invitation, invitation.owners, notes.append)
    except UserError as error:
        if isinstance(error, JoinError) and error.fault is not None:
            return Refusal(text=str(error), details=tuple(notes), fault=error.fault.name, cause=error.cause)
        return Refusal(text=str(error), details=tuple(notes))

    if joined.needs_start:
        return Done(warnings=tuple(joined.text.splitlines()), needs_restart=True)
    return Done()
