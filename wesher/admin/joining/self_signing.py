"""Signing this node with the key in a token (admission/grants.py), which never leaves the memory of `wesher join`.

A certificate is valid for one overlay address, and a conflict may only show up later: when two nodes start at once, a
partition heals, or an owner approves another node for that address. So the node gets a certificate for each of the
sixteen addresses that follow from its name in the token's range, and can still move once the key is forgotten.

The name and keys to sign come from the running helper, because the agent could ask for any.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from privhelper.bounds import Network
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import StatementSet
from wesher.admin.control.statements import send_statements
from wesher.admin.joining.service import InstalledService
from wesher.admin.settings.service import START_TIMEOUT_S
from wesher.common.admission.encoding import parse_public_key
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation
from wesher.common.config.options import parse_owners
from wesher.common.host.clock import format_date, seconds_since_2020
from wesher.common.metadata.node import check_room_for_token
from wesher.common.output.messages import CommandError
from wesher.common.waiting import retry
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name
from wesher.warden.addressing import MAX_ATTEMPT, derive
from wesher.warden.owner import certificate_statement, is_signed

if TYPE_CHECKING:
    from wesher.common.service.running_helper import ConfiguredSettings

_CERTIFICATES_PER_REQUEST: Final = 8  # the agent reads 4 KiB


def settle_owners(invitation: Invitation, pinned: tuple[bytes, ...]) -> Invitation:
    """Return `invitation` with the owners that this host is to obey. `pinned` are the owners in --owner, if any.

    Raises CommandError if a plain token names other owners than the pinned ones, or if an autoscaling token isn't
    signed by an owner.
    """
    grant = invitation.grant
    net = ip_network(invitation.overlay_net)
    if grant is None:  # a plain token, which has no signature to check
        if pinned and set(pinned) != set(invitation.owners):
            raise CommandError("the token's owners do not match --owner; nothing was changed")
        return invitation

    owners = pinned or invitation.owners
    signers = tuple(owner for owner in owners if is_signed((owner,), net, grant.signed.statement, grant.signature))
    if not signers and pinned:
        raise CommandError(
            "the token is not signed by an owner in --owner; compare that option with the second word of the owner's "
            "public key file, and if it is right, don't trust the node that created the token"
        )
    if not signers:
        raise CommandError("the token is not signed by its owner; get a new one")

    if pinned:
        return replace(invitation, owners=pinned)

    # The node that printed the token could have added itself to the token's owners, so trust only the one who signed.
    return replace(invitation, owners=(signers[0],))


def check_expiry(grant: Grant) -> None:
    """Raise CommandError if the token has expired by this host's clock."""
    if 0 < grant.expires_at <= seconds_since_2020():
        raise CommandError(
            f"this token expired at {format_date(grant.expires_at)}, so nothing was changed; get a new one, or if that "
            "time has yet to come, set this host's clock"
        )


@dataclass(frozen=True, slots=True)
class SelfSigning:
    """The `grant` of a token for the mesh with these `owners` and this `net`, and the `service` that it is to admit."""

    service: InstalledService
    grant: Grant
    owners: tuple[bytes, ...]
    net: Network

    @classmethod
    def of(cls, service: InstalledService, invitation: Invitation) -> SelfSigning | None:
        """Return the signing for `invitation`, or None for a plain token, which can't sign."""
        if invitation.grant is None:
            return None
        return cls(service, invitation.grant, invitation.owners, ip_network(invitation.overlay_net))

    @classmethod
    def prepare(cls, service: InstalledService, invitation: Invitation, name: str) -> SelfSigning | None:
        """Like `of`, but raise CommandError or ValueError if the token can't admit this host as `name`."""
        signing = cls.of(service, invitation)
        if signing is not None:
            signing._check_host(name)
        return signing

    def _check_host(self, name: str) -> None:
        check_expiry(self.grant)
        if not name.startswith(self.grant.prefix):
            raise CommandError(
                f"the token only admits nodes named {self.grant.prefix}*, but this one is {Name(name)}; choose a "
                "matching NAME, run `sudo wesher set node-name=NAME`, and try again"
            )
        if self.service.get_option("WESHER_ADDRESS"):
            raise CommandError("a token cannot sign a static address; run `sudo wesher set address=`, and try again")
        if subnets := self.service.unit.options.list_subnets("routes"):
            check_room_for_token(subnets)

    def check_revocations(self, signatures: Iterable[bytes]) -> None:
        """Raise CommandError if an owner has revoked the token. `signatures` are said to be of that revocation, but
        anybody may have made them up."""
        if any(is_signed(self.owners, self.net, self.grant.revocation, signature) for signature in signatures):
            raise CommandError(
                "an owner has revoked this token, so nothing was changed; have them run: "
                f"wesher-owner invite --for '{self.grant.prefix}*'"
            )

    def is_other_range(self) -> bool:
        """Return whether the helper has to be restarted before it can take an address in the token's range."""
        return self.service.daemon.settings.find("address-range") != str(self.grant.addresses)

    def sign(self, status: NodeStatus | None) -> bool:
        """Sign this node's certificates with the token, send them to the agent, and return True.

        Return False without signing if the agent hasn't answered (`status` is None), or if the helper's mesh, node name
        or address range doesn't fit the token. Raises UserError if the token is revoked, or the agent doesn't accept
        the certificates.
        """
        daemon = self.service.daemon
        grant = self.grant
        helper_settings = daemon.settings
        name = helper_settings.find("node-name") or ""
        if not self._is_same_mesh(helper_settings) or status is None:
            return False
        if not name.startswith(grant.prefix) or self.is_other_range():
            return False

        # The agent may have learned that an owner has revoked the token.
        statements = daemon.get(StatementSet).statements
        revocation = grant.revocation
        revocation_signatures = [signed.signature for signed in statements if signed.statement == revocation]
        self.check_revocations(revocation_signatures)

        certificates = self._make_certificates(name, helper_settings, status)
        for start in range(0, len(certificates), _CERTIFICATES_PER_REQUEST):
            batch = certificates[start : start + _CERTIFICATES_PER_REQUEST]
            send_statements(daemon, [grant.signed, *batch])
        return True

    def _is_same_mesh(self, helper_settings: ConfiguredSettings) -> bool:
        """Return whether the helper runs with the token's overlay net, and with an owner who has signed the token."""
        owners = helper_settings.find("owner")
        if not owners or not self._is_granted_by(parse_owners(owners)):
            return False
        return helper_settings.find("overlay-net") == str(self.net)

    def _make_certificates(
        self, name: str, helper_settings: ConfiguredSettings, status: NodeStatus
    ) -> list[SignedStatement]:
        """Sign the helper's keys for each address that follows from `name`, starting with the node's current one."""
        public_key = parse_public_key(helper_settings.find("public-key") or "")
        gossip_key = parse_public_key(helper_settings.find("gossip-key") or "")
        addresses = [derive(self.grant.addresses, name.encode(), attempt) for attempt in range(MAX_ATTEMPT + 1)]
        addresses.sort(key=lambda address: address != status.node.overlay_addr)

        statements = [certificate_statement(name, public_key, gossip_key, address) for address in addresses]
        return [self.grant.sign(self.net, statement) for statement in statements]

    def sign_once_running(self) -> None:
        """Sign the node as soon as its daemon runs, because the first start creates the keys to sign. Raises UserError
        like `sign`, and if the daemon doesn't start in time."""
        if not retry(START_TIMEOUT_S, lambda: self.sign(self.service.read_status())):
            raise CommandError(
                "the service has not started, so the token has not signed this node; see `sudo journalctl -u "
                f"{self.service.name}`, and try again"
            )

    def _is_granted_by(self, owners: tuple[bytes, ...]) -> bool:
        return is_signed(owners, self.net, self.grant.signed.statement, self.grant.signature)
