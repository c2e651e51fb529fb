"""The one question of `revoke` and `remove`, which lists everything that they are about to lock out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from wesher.owner import terminal
from wesher.owner.rollout.guest_revocation import GuestRevocation
from wesher.owner.rollout.signing import Signing

_REGROUPED_WARNING: Final = "these are not the devices that you have added, or reviewed with `wesher-owner trust`"


@dataclass(frozen=True, slots=True)
class Consent:
    """Asks the user for their consent. The methods raise CommandError unless the user agrees.

    `yes` is --yes. If the command names a group whose members have changed since the user last ran `trust`, `regrouped`
    has the rows of a table that shows how. `note` says what the command does besides revoking.
    """

    yes: bool
    regrouped: Sequence[tuple[str, str, str]] = ()
    note: str = ""

    def require(
        self, question: str, *parts: terminal.Shown, warnings: Sequence[str] = (), no: str = "nothing was changed"
    ) -> None:
        """Show the `parts`, and have the user agree to the `question`. If they decline, the error's text is `no`.

        --yes doesn't count if a group has changed since the user's review, because it now locks out other devices.
        """
        shown = list(parts)
        if self.note:
            shown.append(self.note)
        if self.regrouped:
            shown = terminal.join_paragraphs(shown, [terminal.Table(("WHAT", "REVIEWED", "NOW"), self.regrouped)])
            warnings = [*warnings, _REGROUPED_WARNING]  # with any warning, `confirm` asks despite --yes
        terminal.confirm(question, *shown, warnings=warnings, is_given=self.yes, no=no)

    def require_for_devices(self, guests: GuestRevocation, signing: Signing | None) -> None:
        """Show a table of the devices to revoke, and have the user agree to it.

        Revoking guests takes no signature. `signing` holds the statements about nodes and tokens that the owner is
        about to sign, and is None if this question is only about guests.
        """
        rows: list[Sequence[object]] = []
        for hub, guest in guests.guests:
            details = f"guest of {hub}" if hub else "guest"
            rows.append(("revoke", guest.name, guest.address or "", details))
        if signing is not None:
            rows += [decision.row for decision in signing.decisions]

        shown: list[terminal.Shown] = [terminal.Table(("ACTION", "DEVICE", "ADDRESS", "DETAILS"), rows)]
        shown += guests.list_login_warnings()

        if signing is None:
            self.require("Revoke these guests for good?", *shown)
        elif guests.guests:
            question = f"Sign this for {signing.ledger.net}, and revoke all these devices for good?"
            self.require(question, *shown, warnings=signing.warnings)
        else:
            question = f"Sign this for {signing.ledger.net}?"
            self.require(question, *shown, warnings=signing.warnings, no="nothing was signed")
