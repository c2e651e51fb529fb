"""The helper follows the host's resolvers through one file descriptor, and names only single servers when it can't."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest

from wesher.warden import resolvers
from wesher.warden.resolvers import read_resolvers

ROUTER, OTHER = ip_address("192.168.1.1"), ip_address("192.168.1.2")


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(resolvers, "RESOLV_CONF", str(tmp_path / "resolv.conf"))
    return tmp_path / "resolv.conf"


@pytest.fixture
def fd(path: Path) -> Iterator[int]:
    path.write_text(f"nameserver {ROUTER}\n")
    with path.open() as file:
        yield file.fileno()


def test_a_file_that_is_rewritten_in_place_is_followed(path: Path, fd: int) -> None:
    assert read_resolvers(fd, likely=[OTHER]) == [ROUTER]
    path.write_bytes(b"# caf\xe9\r\nnameserver 192.168.1.2\r\n")
    assert read_resolvers(fd, likely=[ROUTER]) == [OTHER]


def test_the_likely_resolvers_count_once_the_file_is_replaced(path: Path, fd: int) -> None:
    path.unlink()
    path.write_text("nameserver 192.168.1.3\n")
    assert read_resolvers(fd, likely=[OTHER]) == [OTHER]


@pytest.mark.parametrize("cache", ["127.0.0.1", "127.0.0.53"])
def test_a_local_cache_is_taken_to_ask_the_likely_resolvers(path: Path, fd: int, cache: str) -> None:
    path.write_text(f"nameserver {cache}\n")
    assert read_resolvers(fd, likely=[ROUTER]) == [ROUTER]
