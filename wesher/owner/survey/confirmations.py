"""Remember which hubs have yet to confirm a guest's revocation, so that `status` can name one even while it is down.

This is kept in the user's own record (signing/record.py). It only serves the messages, since a hub that answers shows
for itself whom it serves, so a record that can't be written is no error.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name
from wesher.owner.fleet.guest_history import UnconfirmedRevocation
from wesher.owner.local.key import OwnerKey
from wesher.owner.signing.record import OwnerRecord


@dataclass(frozen=True, slots=True)
class Confirmations:
    """The hubs' confirmations in the record next to the user's `key`, for the mesh of this `inventory`."""

    key: OwnerKey
    inventory: Inventory

    def expect(self, revocations: Iterable[UnconfirmedRevocation]) -> list[UnconfirmedRevocation]:
        """Note that these hubs are about to be asked, and return the revocations that they have confirmed before."""
        record = self._read()
        lines = []
        confirmed = []
        for revocation in revocations:
            key = encode_key(revocation.public_key)
            if (revocation.hub, key) in record.confirmed:
                confirmed.append(revocation)
            else:
                lines.append(f"unconfirmed {revocation.hub} {revocation.guest} {key}")
        self._append(lines)
        return confirmed

    def confirm(self, revocations: Iterable[UnconfirmedRevocation]) -> None:
        self._append([f"confirmed {hub} {encode_key(public_key)}" for hub, _guest, public_key in revocations])

    def settle(self, facts: Mapping[str, Facts]) -> list[UnconfirmedRevocation]:
        """Note the revocations that the hubs' `facts` confirm, whoever has finished them, and return the rest."""
        revocations = []
        for (hub, key), guest in self._read().unconfirmed.items():
            revocations.append(UnconfirmedRevocation(hub, Name(guest), base64.b64decode(key)))
        self.confirm(revocation for revocation in revocations if revocation.is_confirmed_by(facts))
        return [revocation for revocation in revocations if not revocation.is_confirmed_by(facts)]

    def _read(self) -> OwnerRecord:
        with suppress(CommandError, OSError):  # nothing may hold up a revocation
            if self.inventory.net:
                return self.key.read_record(self.inventory.net)
        return OwnerRecord()

    def _append(self, lines: Sequence[str]) -> None:
        with suppress(CommandError):
            if self.inventory.net and lines:
                self.key.add_to_record(self.inventory.net, lines)
