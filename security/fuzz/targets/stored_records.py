"""Read one input as the owner's trust file, and as a node's record of guests. Promises:

- The trust file's reader raises only CommandError, and what it accepts can be compared, and survives saving.
- The record's reader raises nothing, and adding to the record neither loses a revocation nor hides damage.
"""

from __future__ import annotations

from ipaddress import IPv4Address
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import patch

from wesher.admin.guests.retired import add_retired, read_guest_record
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Retired
from wesher.common.service.instance import Instance
from wesher.owner.local.trust import TrustFile, list_regrouped, list_untrusted

MESH_FILE: Final = "/root/mesh.toml"
"""The path under which the samples in tests/golden/stored have their entry."""

_ADDRESS: Final = IPv4Address("172.31.87.3")


def check(data: bytes) -> None:
    with TemporaryDirectory() as directory:
        path = Path(directory, "record")

        path.write_bytes(data)
        _check_trust_file(TrustFile(str(path), MESH_FILE))

        path.write_bytes(data)
        with patch.object(Instance, "retired_guests_file", str(path)):
            _check_guest_record(Instance())


def _check_trust_file(file: TrustFile) -> None:
    try:
        trusted = file.read()
    except CommandError:
        return
    list(list_untrusted(trusted, Inventory()))
    list(list_regrouped(trusted, trusted))
    file.save(trusted)
    assert not any(list_untrusted(trusted, file.read()))


def _check_guest_record(instance: Instance) -> None:
    before = read_guest_record(instance)
    add_retired(instance, Retired(addresses=(_ADDRESS,)))
    after = read_guest_record(instance)
    assert set(after.retired.addresses) == {*before.retired.addresses, _ADDRESS}
    assert (after.retired.keys, after.known, after.problem) == (before.retired.keys, before.known, before.problem)
