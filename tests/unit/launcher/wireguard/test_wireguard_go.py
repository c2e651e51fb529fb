"""The flags of the TUN link for each version of wireguard-go, and its UAPI socket before the program runs."""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path

import pytest

from wesher.common.host.users import Credentials
from wesher.launcher import launch
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import wireguard_go

PACKET_INFORMATION = 0x0001  # only IFF_TUN
BARE_PACKETS = 0x0001 | 0x1000 | 0x4000  # IFF_TUN, IFF_NO_PI and IFF_VNET_HDR
OLD_FUNCTION_NAMES = "golang.zx2c4.com/wireguard/tun.(*NativeTun).initNameCache"
NEW_FUNCTION_NAMES = f"{OLD_FUNCTION_NAMES} golang.zx2c4.com/wireguard/tun.(*NativeTun).initFromFlags"


@pytest.mark.parametrize(
    ("version", "function_names", "flags"),
    [
        pytest.param("wireguard-go v0.0.20220316", OLD_FUNCTION_NAMES, PACKET_INFORMATION, id="Debian 12"),
        pytest.param("wireguard-go v0.0.20230223", OLD_FUNCTION_NAMES, PACKET_INFORMATION, id="last old version"),
        pytest.param(
            "wireguard-go v0.0.20230223", NEW_FUNCTION_NAMES, BARE_PACKETS, id="Debian 13, really 0.0.20231211"
        ),
        pytest.param("wireguard-go v0.0.20250522", NEW_FUNCTION_NAMES, BARE_PACKETS, id="new version"),
        pytest.param("wireguard-go v0.0.20250522", "", BARE_PACKETS, id="new version with other function names"),
        pytest.param("wireguard-go (devel)", "", BARE_PACKETS, id="version without a release"),
    ],
)
def test_the_tun_link_has_the_flags_that_the_program_expects(
    version: str, function_names: str, flags: int, tmp_path: Path
) -> None:
    """With other flags, the program would read four bytes too many or too few before each packet. So no packet would
    pass."""
    program = tmp_path / "wireguard-go"
    program.write_text(f"#!/bin/sh\necho '{version}'\nexit\n{function_names}\n")
    program.chmod(0o755)
    assert flags == wireguard_go._choose_tun_flags(str(program))


def connect_as_wg_does(directory: Path) -> None:
    """Connect to each socket in the directory, and remove those that refuse. wg(8) does the same."""
    for path in directory.glob("*.sock"):
        with socket.socket(socket.AF_UNIX) as connection:
            try:
                connection.connect(str(path))
            except ConnectionRefusedError:
                path.unlink()


def test_wg_show_during_the_start_does_not_remove_the_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For a moment, the socket exists but does not listen. There may also be an old socket that no program serves."""
    monkeypatch.setattr(wireguard_go, "UAPI_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(wireguard_go, "locate_uapi_socket", lambda interface: str(tmp_path / f"{interface}.sock"))
    rename = os.rename

    def rename_during_wg_show(source: str, target: str) -> None:
        connect_as_wg_does(tmp_path)
        rename(source, target)
        connect_as_wg_does(tmp_path)

    def refuse_chown(*_: object, **__: object) -> None:
        raise PermissionError("the unit's filter forbids chown")

    monkeypatch.setattr(os, "rename", rename_during_wg_show)
    monkeypatch.setattr(os, "chown", refuse_chown)
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "wg7.sock"))
    listener, connection = wireguard_go._open_uapi("wg7", Credentials(os.getuid(), os.getgid()))
    assert [path.name for path in tmp_path.iterdir()] == ["wg7.sock"]
    assert stat.S_IMODE((tmp_path / "wg7.sock").stat().st_mode) == 0o600
    with socket.socket(fileno=listener) as listening, socket.socket(fileno=connection) as ours:
        ours.send(b"here")
        with listening.accept()[0] as accepted:
            assert accepted.recv(9) == b"here"


def test_a_strict_sandbox_without_seccomp_prevents_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise wireguard-go would run with CAP_NET_ADMIN and without a filter."""
    monkeypatch.setattr(launch, "_reset_process_state", lambda: None)
    monkeypatch.setattr(launch, "has_capability", lambda _: True)
    monkeypatch.setattr(wireguard_go.seccomp, "is_available", lambda: False)
    monkeypatch.setattr(launch.wireguard_go, "exec_wireguard_go", lambda *_: pytest.fail("it starts"))
    with pytest.raises(LaunchError, match="this kernel has no seccomp"):
        launch.launch_wireguard_go("wg0", "0:0", "strict")
