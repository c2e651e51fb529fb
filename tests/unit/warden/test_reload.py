"""New access rules reach the helper through root's file. test_against_a_model.py shows what they then do."""

from __future__ import annotations

import errno
import json
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryFile
from unittest import mock

import pytest

from privhelper.netlink import Change
from tests.contract.served_helper import make_access_sets
from tests.unit.warden.helper_with_fakes import OWNED, OWNER, A, Helper, signed
from tests.unit.warden.server_in_thread import Start
from wesher.agent.helper.client import PinnedPolicy
from wesher.common.config.options import parse_access_rules
from wesher.launcher.helper import reload
from wesher.launcher.helper.arguments import read_arguments
from wesher.warden.log import Log
from wesher.warden.protocol import Event, Op, Topic
from wesher.warden.reload import Reloader

OLD = parse_access_rules("db*:22")
NEW = "anna+node-a:5432/tcp"
GUESTS = "anna=172.27.0.2"
TRANSACTIONS = [[Change(1, b"\0set", 2)], [Change(3, b"\xffswitch")]]


@dataclass
class Files:
    rules: Path
    receipt: Path
    reloader: Reloader


@pytest.fixture
def files(tmp_path: Path) -> Iterator[Files]:
    rules, receipt = tmp_path / "rules", tmp_path / "receipt"
    rules.touch()
    with rules.open("rb") as reader, receipt.open("wb") as writer:
        yield Files(rules, receipt, Reloader(reader.fileno(), writer.fileno(), Log()))


@pytest.fixture
def helper() -> Helper:
    """Return a helper with a peer, whose table accepts any transaction."""
    helper = Helper(replace(OWNED, allow=OLD)).configured(signed(A))
    helper.mesh.access = mock.Mock()
    return helper


def encode(allow: str = NEW) -> bytes:
    settings = {"OWNER": OWNER.option, "ALLOW": allow, "GUESTS": GUESTS, "ACCEPT_ROUTES": "172.27.0.0/24=hub"}
    settings["ALIASES"] = "wiki=node-a,nas=192.168.7.20"
    wanted = read_arguments(["--node-name=self"], {f"WESHER_{name}": value for name, value in settings.items()})
    with mock.patch.object(reload, "list_transactions", return_value=TRANSACTIONS):
        return reload.encode_rules(wanted)


def read_greeting(helper: Helper) -> PinnedPolicy:
    return PinnedPolicy.from_json(helper.send(Op.READ, Topic.GREETING, 0))


def test_the_helper_commits_what_root_has_compiled(files: Files, helper: Helper) -> None:
    before = read_greeting(helper)
    files.rules.write_bytes(encode())
    netfilter = mock.Mock()
    with files.rules.open("rb") as helpers_file:
        helper.mesh.access = make_access_sets(netfilter, helper.pinned, helpers_file.fileno())
        assert files.reloader.reload(helper.mesh)

    assert helper.hosts.further == {"wiki": A.overlay_addr}
    preparation, (grant,), switch = (call.args[0][1:-1] for call in netfilter.change_together.call_args_list)
    assert [preparation, switch] == TRANSACTIONS
    assert b"ipv4_node_2da\0" in grant.body  # a node gains nothing by calling itself anna
    assert A.overlay_addr.packed in grant.body
    after = read_greeting(helper)
    assert (after.allow, [*map(str, after.guests)]) == (parse_access_rules(NEW), [GUESTS])
    assert replace(after, allow=OLD, guests=()) == before
    assert files.receipt.read_bytes() == b"\0"


def test_the_helper_refuses_other_rules_than_the_warden_has_read(files: Files, helper: Helper) -> None:
    """Root has written the file again between the two reads."""
    files.rules.write_bytes(encode())
    netfilter = mock.Mock()
    with TemporaryFile(buffering=0) as helpers_file:
        helpers_file.write(encode("node-a:22"))
        helper.mesh.access = make_access_sets(netfilter, helper.pinned, helpers_file.fileno())
        assert files.reloader.reload(helper.mesh)

    assert files.receipt.read_bytes() == bytes([errno.EPERM])
    assert (helper.mesh.pinned.allow, netfilter.mock_calls) == (OLD, [])


def test_rules_are_loaded_only_once_they_are_complete_and_then_never_again(files: Files, helper: Helper) -> None:
    """Anybody's `systemctl reload` may send a signal at any time."""
    for content in (b"", encode()[:-1]):
        files.rules.write_bytes(content)
        assert not files.reloader.reload(helper.mesh)
    files.rules.write_bytes(encode())
    assert [files.reloader.reload(helper.mesh) for _ in range(2)] == [True, False]
    assert helper.mesh.access.switch.call_count == 1


@pytest.mark.parametrize(
    ("trouble", "number"),
    [("kernel", errno.EMSGSIZE), ("no rules", errno.EINVAL), ("no tunnels", errno.ENODEV), ("nonsense", errno.EBADMSG)],
)
def test_a_refusal_changes_nothing_and_is_in_the_receipt(
    files: Files, helper: Helper, trouble: str, number: int
) -> None:
    greeting = helper.mesh.greeting
    files.rules.write_bytes(encode("" if trouble == "no rules" else NEW))
    if trouble == "kernel":
        helper.mesh.access.switch.side_effect = OSError(number, os.strerror(number))
    elif trouble == "no tunnels":
        helper.send(Op.BYE)
    elif trouble == "nonsense":
        files.rules.write_text(json.dumps({"allow": 7}) + "\n")

    assert files.reloader.reload(helper.mesh)
    assert files.receipt.read_bytes() == bytes([number])
    assert (helper.mesh.pinned.allow, helper.mesh.greeting) == (OLD, greeting)


def test_a_helper_without_rules_only_learns_the_guests(files: Files) -> None:
    helper = Helper(OWNED)
    files.rules.write_bytes(encode(""))
    assert files.reloader.reload(helper.mesh)
    assert [*map(str, read_greeting(helper).guests)] == [GUESTS]


def test_a_signal_loads_the_rules_with_or_without_an_agent(start: Start, files: Files, helper: Helper) -> None:
    serving = start(300.0, helper=helper)
    serving.server.reloader = files.reloader
    files.rules.write_bytes(encode())
    serving.send_signal(signal.SIGHUP)
    serving.wait_until(files.receipt.read_bytes, "the helper has answered")

    agent = serving.connect()
    agent.count_peers()
    files.receipt.write_bytes(b"")
    for event in (Event.CHANGED, Event.RELOAD):  # the second signal finds no rules waiting
        serving.send_signal(signal.SIGHUP)
        assert agent.read() is event
