"""The file that records what the user has reviewed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.owner.local.trust import TrustFile

MESH_FILE = "/home/anna/mesh.toml"


@pytest.mark.parametrize("key", ["overlay-net", "owners", "logins", "guest-nets", "guest-keys", "guests"])
def test_a_damaged_entry_is_reported_instead_of_trusted(tmp_path: Path, key: str) -> None:
    path = tmp_path / "trust.json"
    trust_file = TrustFile(str(path), MESH_FILE)
    trust_file.save(Inventory())
    assert not trust_file.read().nodes

    entries = json.loads(path.read_text())
    entries[MESH_FILE][key] = 0.5
    path.write_text(json.dumps(entries))

    with pytest.raises(CommandError):
        trust_file.read()
    with pytest.raises(CommandError):
        trust_file.list_all()
