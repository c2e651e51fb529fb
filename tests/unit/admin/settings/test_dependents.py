"""The changes that `wesher set` refuses because other nodes depend on this one."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, status
from tests.unit.cli.test_set import path  # noqa: F401 - a fixture
from tests.unit.command_line import Run
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.proof import Proof
from wesher.admin.settings import editing, planning, verdict
from wesher.common.metadata.node import RELAY_FLAG, AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.output.messages import CommandError
from wesher.common.service.systemd import Service
from wesher.common.state.file import StateFile
from wesher.common.wording.text import Name

DESK = peer(name="desk", gossip_addr="10.1.0.1:7946", overlay_addr="10.1.0.1")
NAS = peer(name="nas", gossip_addr="10.1.0.2:7946", overlay_addr="10.1.0.2")
HOTEL = DESK | {"path_reason": "over_tcp"}
RELAY, FRUGAL, SILENT = peer(name="relay"), peer(name="frugal"), peer(name="silent")
REFUSED, ALLOWED = 1, 4


def make_saved_node(name: str, flags: int) -> SimpleNamespace:
    meta = NodeMeta(ip_address("10.1.2.3"), bytes(32), MetaFormat.V03, AddressClaim(0, 0, flags))
    return SimpleNamespace(name=name, meta=encode(meta))


@pytest.mark.parametrize(
    ("peers", "content", "code"),
    [
        ([RELAY], "wireguard-port = 51999", REFUSED),
        ([DESK], "wireguard-port = 51999", REFUSED),
        ([HOTEL, SILENT], "wireguard-port = 51999", ALLOWED),
        ([RELAY], "cluster-port = 7999", REFUSED),
        ([RELAY | {"gossip_addr": "192.0.2.2:7999"}], "cluster-port = 7999", ALLOWED),
        ([DESK, NAS, FRUGAL], "no-relay = true", REFUSED),
        ([DESK, NAS], 'bind-iface = "eth0"', REFUSED),
        ([DESK, NAS], 'bind-addr = "192.0.2.1"', REFUSED),
        ([DESK, NAS], 'bind-addr = "0.0.0.0"', ALLOWED),
        ([HOTEL], "no-relay = true", REFUSED),
        ([DESK], "no-relay = true", ALLOWED),
        ([DESK, NAS, RELAY], "no-relay = true", REFUSED),  # the file turns the other one off too
        ([DESK, NAS, RELAY], "no-relay = true\n[relay]\nno-relay = false", ALLOWED),
        ([DESK, NAS, RELAY | {"state": "failed"}], "no-relay = true\n[relay]\nno-relay = false", REFUSED),
    ],
)
def test_a_shared_port_and_the_last_relay_only_go_by_force(
    ask_daemon: Run,
    path: Path,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    peers: list[dict[str, Any]],
    content: str,
    code: int,
) -> None:
    def get(_: Daemon, kind: type) -> NodeStatus:
        if kind is not NodeStatus:
            raise CommandError("not scripted")
        return read(NodeStatus, status(*peers))

    def prove_tunnels(tested: Iterable[ListedPeer], _: Daemon) -> dict[Name, Proof]:
        return {other.name: Proof(None if other.name.raw == "silent" else 1.0) for other in tested}

    unit = {"Id": "wesher.service", "ActiveState": "active", "Environment": [], "EnvironmentFiles": [[path, True]]}
    saved = SimpleNamespace(
        cluster_key=bytes(32), nodes=[make_saved_node("relay", RELAY_FLAG), make_saved_node("frugal", 0)]
    )
    for module in (editing, planning):
        monkeypatch.setattr(module, "find_service", lambda _: Service([], {}, unit, None))
    monkeypatch.setattr(Daemon, "get", get)
    monkeypatch.setattr(StateFile, "load", lambda _: saved)
    monkeypatch.setattr(verdict, "prove_tunnels", prove_tunnels)

    mesh_file = path.parent.with_name("mesh.toml")
    mesh_file.write_text(f'["*"]\n{content}')
    words = "set", "--check", "--file", str(mesh_file)
    assert (ask_daemon(*words)[0], ask_daemon(*words, "--force")[0]) == (code, ALLOWED)
