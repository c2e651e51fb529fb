"""The owner's record of what they have signed."""

from __future__ import annotations

from pathlib import Path

from tests.lab.owner import NET
from wesher.common.admission.encoding import encode_key
from wesher.owner.signing.record import add_to_record, parse_record, read_record

KEYS = [encode_key(bytes([number]) * 32) for number in range(4)]


def test_a_damaged_line_of_the_record_costs_no_other(tmp_path: Path) -> None:
    """If the disk was full, the last line has no end. It does not count, so `revoke web` never evicts web2."""
    (tmp_path / "owner.signed").write_text(f"net {NET}\nsigned web1 {KEYS[1]}\nsigned web2 {KEYS[2]}"[:-1])
    add_to_record(f"{tmp_path}/owner", NET, [f"signed web3 {KEYS[3]}", f"revoked {KEYS[1]}"])
    record = read_record(f"{tmp_path}/owner", NET)
    assert (record.names, record.revoked) == ({KEYS[1]: "web1", KEYS[3]: "web3"}, {KEYS[1]})
    assert parse_record(f"net {NET}\n\n \nsigned\nrevoked a b c\nother x y\n", NET) == parse_record("", NET)
