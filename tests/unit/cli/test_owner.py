"""`wesher approve`, `wesher revoke` and `wesher key rotate` in a mesh with an owner. The daemon behind them can lie."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import pytest

from privhelper.addressing import derive
from privhelper.signatures import is_signed
from tests.unit.cli import status_answers
from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.key_answers import answer, entry
from tests.unit.command_line import Run
from wesher.faults import Fault
from wesher.host.clock import seconds_since_2020
from wesher.mesh.statements import Certificate, KeyOrder, read_statement
from wesher.options import describe_value
from wesher.owner.key import OwnerKey, find_owner_key
from wesher.owner.mesh import make_certificate
from wesher.owner.record import add_to_record, parse_record, read_record
from wesher.wire.extensions import SignedStatement

NET = ip_network("10.0.0.0/8")
KEYS = [base64.b64encode(bytes([number]) * 32).decode() for number in range(1, 10)]
DIGEST = "a1b2c3d4" * 8


class OwnersDaemon:
    """A daemon with these `members`, and the statements that it got. `new_key` is its answer to POST /key/order,
    and `refusals` has the reasons for its next refusals."""

    def __init__(self, key: OwnerKey) -> None:
        self.key = key
        self.members: list[dict[str, Any]] = []
        self.refusals: list[str] = []
        self.new_key: dict[str, Any] = {"epoch": seconds_since_2020(), "digest": DIGEST, "revocations": 3}
        self.received: list[Certificate | KeyOrder | bytes | None] = []

    def add(self, name: str, public_key: str, *, signed: bool = True, **changes: Any) -> dict[str, Any]:
        """Add a member, and return it. With `signed`, it has a valid certificate."""
        address = derive(NET, name.encode(), 0)
        certificate = b""
        if signed:
            (certificate,) = self.key.sign(NET, [make_certificate(NET, name, public_key, address)])
        member = status_answers.member() | {
            "name": name,
            "gossip_addr": None,
            "overlay_addr": str(address),
            "public_key": public_key,
            "certificate": base64.b64encode(certificate).decode(),
        }
        self.members.append(member | changes)
        return self.members[-1]

    def order(self, arguments: Mapping[str, Any]) -> str:
        """Refuse, or count three earlier revocations, those that it got since, and those that are about to come."""
        if self.refusals:
            return self.refusals.pop()
        self.new_key["revocations"] = 3 + len({*get_revocations(self), *arguments["revoking"]})
        return ""

    def take(self, arguments: Mapping[str, Any]) -> str:
        """Note the statements of a request, and check their signatures."""
        for text in arguments["statements"]:
            data = base64.b64decode(text)
            assert is_signed((self.key.public_key,), NET, data[64:], data[:64])
            self.received.append(read_statement(SignedStatement(data[64:], data[:64])))
        return ""


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ask_daemon: Run) -> Iterator[OwnersDaemon]:
    """Run a daemon in a mesh with an owner, whose key is in tmp_path/owner."""
    path = f"{tmp_path}/owner"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True, timeout=60)
    made = OwnersDaemon(find_owner_key(path))
    monkeypatch.setenv("SSH_AUTH_SOCK", "/nonexistent")
    monkeypatch.setenv("WESHER_OWNER", describe_value((made.key.public_key,)))
    with serve(tmp_path, made):
        yield made


@contextmanager
def serve(directory: Path, made: OwnersDaemon) -> Iterator[None]:
    """Run the daemon behind a real control socket."""
    invitation = {"cluster_key": KEYS[0], "contacts": [], "overlay_net": str(NET), "cluster_port": 7946}
    invitation |= {"name": "node1", "hidden": False, "owner": "", "dns_names": []}
    answers = {
        "/members": {"members": made.members},
        "/status": status_answers.status(name="node1"),
        "/invitation": invitation | {"wireguard_port": 51820, "hosts_suffix": ""},
        "/keys": answer(entry(DIGEST[:8], "seals")),
    }
    commands = {"/statements": made.take, "/key/order": made.order}
    with serving(directory, answers, commands, {"/key/order": made.new_key}):
        yield


@pytest.fixture
def run(ask_daemon: Run, tmp_path: Path) -> Run:
    """Return a function that runs a command of the owner."""
    return lambda *words: ask_daemon(*words, "--owner-key", f"{tmp_path}/owner", "--wait", "0")


def get_certificates(daemon: OwnersDaemon) -> list[tuple[str, str]]:
    """Return the names and public keys that the owner has signed."""
    found = [one for one in daemon.received if isinstance(one, Certificate)]
    return [(one.name, base64.b64encode(one.public_key).decode()) for one in found]


def get_revocations(daemon: OwnersDaemon) -> list[str]:
    """Return the public keys that the owner has revoked."""
    return [base64.b64encode(one).decode() for one in daemon.received if isinstance(one, bytes)]


def test_the_owner_signs_exactly_what_the_user_has_typed(run: Run, daemon: OwnersDaemon) -> None:
    """The daemon reports another key for this name, without a certificate."""
    daemon.add("web3", KEYS[1], signed=False)
    code, out, err = run("approve", "web3", KEYS[2])
    assert (code, err) == (0, "")
    assert get_certificates(daemon) == [("web3", KEYS[2])]
    assert get_revocations(daemon) == []
    assert "[0/1] approved, waiting for web3\noffline: web3" in out


def test_a_given_address_is_signed_too(run: Run, daemon: OwnersDaemon) -> None:
    """It does not follow from the name."""
    assert run("approve", "web3", KEYS[2], "10.1.1.1")[0] == 0
    (statement,) = daemon.received
    assert isinstance(statement, Certificate)
    assert statement.signed.statement.endswith(ip_address("10.1.1.1").packed)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["web3", "AAAA"], "'AAAA' is not a valid WireGuard key"),
        (["we b3", KEYS[2]], "'we b3' is not a valid node name"),
        (["web3", KEYS[2], "11.1.1.1"], "11.1.1.1 is outside the overlay net 10.0.0.0/8"),
        (["web3", KEYS[2], "here"], "'here' does not appear to be an IPv4 or IPv6 address"),
        (["web3"], "pass the NAME and KEY of a node, or --all"),
        ([], "pass the NAME and KEY of a node, or --all"),
        (["web3", KEYS[2], "--all"], "pass the NAME and KEY of a node, or --all"),
    ],
)
def test_a_wrong_argument_is_refused(run: Run, daemon: OwnersDaemon, words: list[str], text: str) -> None:
    """Nothing is signed."""
    code, out, err = run("approve", *words)
    assert (code in (1, 2), out, daemon.received) == (True, "", [])
    assert text in err


def test_a_second_key_for_a_name_needs_a_yes(run: Run, daemon: OwnersDaemon) -> None:
    """It replaces the first one, which is revoked."""
    daemon.add("web3", KEYS[1])
    code, out, err = run("approve", "web3", KEYS[2])
    assert (code, daemon.received) == (1, [])
    assert out == f"web3 was approved with key {KEYS[1]}; that key will be revoked\n"
    assert "pass --yes" in err
    assert run("approve", "web3", KEYS[2], "--yes")[0] == 0
    assert (get_certificates(daemon), get_revocations(daemon)) == ([("web3", KEYS[2])], [KEYS[1]])


def test_all_members_are_signed_but_none_with_the_name_of_another(run: Run, daemon: OwnersDaemon) -> None:
    """An attacker with the cluster key would come in like that. Go nodes and missing members are left out too."""
    add_to_record(daemon.key, [f"signed db1 {KEYS[1]}"])
    daemon.add("db1", KEYS[2], signed=False, overlay_addr="10.1.1.2")
    daemon.add("go1", KEYS[3], signed=False, certificate=None)
    daemon.add("old", KEYS[4], signed=False, state="failed")
    daemon.add("web1", KEYS[5])
    daemon.add("web2", KEYS[6], signed=False)
    daemon.add("web3", KEYS[7], signed=False, overlay_addr="10.1.1.1")
    daemon.add("we b4", KEYS[8], signed=False)
    code, out, _ = run("approve", "--all", "--yes")
    assert (code, get_certificates(daemon)) == (0, [("web2", KEYS[6]), ("web3", KEYS[7])])
    assert "skipped db1, which was approved with a different key" in out
    assert f"run: sudo wesher approve db1 {KEYS[2]} 10.1.1.2\n" in out
    assert f"web2  {KEYS[6]}\nweb3  {KEYS[7]}  10.1.1.1\n" in out


def test_many_statements_take_several_requests(run: Run, daemon: OwnersDaemon) -> None:
    """The agent reads only 4 KiB of each one."""
    for number in range(25):
        daemon.add(f"{number:x<64}", base64.b64encode(bytes([number]) * 32).decode(), signed=False)
        daemon.members[-1]["overlay_addr"] = f"10.1.1.{number + 1}"
    assert run("approve", "--all", "--yes")[0] == 0
    assert len(daemon.received) == 25


def test_a_revoked_key_is_never_signed_again(run: Run, daemon: OwnersDaemon) -> None:
    """The members would ignore the signature."""
    assert run("revoke", KEYS[2])[0] == 0
    code, _, err = run("approve", "web3", KEYS[2])
    assert (code, get_certificates(daemon)) == (1, [])
    assert "the key of web3 was revoked, which is final" in err


def test_a_copy_of_a_machine_is_not_signed_with_its_key(run: Run, daemon: OwnersDaemon) -> None:
    """The message says how it gets a key of its own. A machine that was renamed keeps its key."""
    daemon.add("web1", KEYS[1])
    code, _, err = run("approve", "web3", KEYS[1])
    assert (code, daemon.received) == (1, [])
    assert "web1 has this key too; if one host is a clone of the other, delete the clone's node key" in err
    daemon.members[-1]["state"] = "failed"
    assert run("approve", "web3", KEYS[1], "--wait", "0")[0] == 0


def test_a_revocation_comes_before_the_order_for_a_new_cluster_key(run: Run, daemon: OwnersDaemon) -> None:
    """The order counts the revocation. So the members know that the evicted node cannot have the key."""
    daemon.add("web1", KEYS[1])
    daemon.add("web3", KEYS[3])
    code, out, err = run("revoke", "web3")
    assert (code, err) == (0, "")
    revoked, order = daemon.received
    assert revoked == base64.b64decode(KEYS[3])
    assert isinstance(order, KeyOrder)
    assert (order.digest.hex(), order.revocation_count) == (DIGEST, 4)
    assert out == f"revoked web3 (key {KEYS[3]})\nnew cluster key {DIGEST[:8]}\n[3/3] use it\n"


@pytest.mark.guards("T-64")
def test_a_daemon_that_lies_cannot_have_another_node_evicted(run: Run, daemon: OwnersDaemon) -> None:
    """It reports that web3 has the key of db1, with the certificate of db1. The owner's record has the right key."""
    db1 = daemon.add("db1", KEYS[1])
    daemon.members[:] = [db1 | {"name": "web3"}]
    code, _, err = run("revoke", "web3")
    assert (code, daemon.received) == (1, [])
    assert "no approved key is known for web3" in err
    add_to_record(daemon.key, [f"signed web3 {KEYS[3]}"])
    assert run("revoke", "web3")[0] == 0
    assert get_revocations(daemon) == [KEYS[3]]


@pytest.mark.parametrize("reason", ["refused", "future"])
def test_a_node_is_evicted_even_if_the_cluster_key_has_to_stay(run: Run, daemon: OwnersDaemon, reason: str) -> None:
    """The command says why, and what the evicted node can still do."""
    daemon.add("web3", KEYS[3])
    if reason == "refused":
        daemon.refusals = [Fault.KEY_NOT_SAVED.encode()] * 2
    else:
        daemon.new_key["epoch"] += 10 * 86_400
    code, out, err = run("revoke", "web3")
    assert (code, get_revocations(daemon), len(daemon.received)) == (0, [KEYS[3]], 1)
    assert out.endswith("\nthe revoked node has no tunnels, but can still read and disrupt gossip\n")
    assert {"refused": "the state file cannot be written", "future": "is dated in the future"}[reason] in err


def test_an_unsigned_node_gets_no_new_cluster_key_after_its_eviction(run: Run, daemon: OwnersDaemon) -> None:
    """The daemon refuses to make a key as long as this node is a member."""
    daemon.refusals = [Fault.KEY_NOT_SAVED.encode()]
    assert run("revoke", KEYS[3])[0] == 0
    revoked, order = daemon.received
    assert revoked == base64.b64decode(KEYS[3])
    assert isinstance(order, KeyOrder)
    assert order.revocation_count == 4


def test_an_eviction_can_be_repeated(run: Run, daemon: OwnersDaemon) -> None:
    """The user may have interrupted the first one. The daemon knows the revocation, so it counts only once."""
    daemon.add("web3", KEYS[3])
    assert run("revoke", "web3")[0] == run("revoke", "web3")[0] == 0
    assert get_revocations(daemon) == [KEYS[3]] * 2
    assert [one.revocation_count for one in daemon.received if isinstance(one, KeyOrder)] == [4, 4]


def test_this_node_cannot_evict_itself(run: Run, daemon: OwnersDaemon) -> None:
    """It would not hear the new cluster key."""
    daemon.add("node1", KEYS[1])
    assert run("revoke", "node1") == (1, "", "wesher: error: node1 is this node; revoke it from another one\n")


def test_a_key_rotation_needs_only_the_owners_signature(run: Run, daemon: OwnersDaemon) -> None:
    """A dry run makes no key."""
    daemon.add("web1", KEYS[1])
    assert run("key", "rotate", "--dry-run") == (0, "would generate a new key and ask for your signature\n", "")
    assert daemon.received == []
    assert run("key", "rotate") == (0, f"new cluster key {DIGEST[:8]}\n[3/3] use it\n", "")
    (order,) = daemon.received
    assert isinstance(order, KeyOrder)
    assert order.revocation_count == 3


@pytest.mark.guards("F-112")
def test_the_owner_signs_no_order_that_would_outrank_later_ones(run: Run, daemon: OwnersDaemon) -> None:
    """A compromised agent would withhold it, and hand it in after its own revocation."""
    daemon.new_key["epoch"] += 3600
    code, _, err = run("key", "rotate")
    assert (code, daemon.received) == (1, [])
    assert "is dated in the future" in err


def test_the_key_of_another_owner_is_refused(run: Run, daemon: OwnersDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is signed with it."""
    monkeypatch.setenv("WESHER_OWNER", describe_value((b"\1" * 32,)))
    code, _, err = run("approve", "web3", KEYS[2])
    assert (code, daemon.received) == (1, [])
    assert "is not in this node's --owner" in err


def test_a_command_that_does_not_see_the_helper_needs_the_owner_in_a_variable(
    run: Run, daemon: OwnersDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The helper may run in another container."""
    monkeypatch.delenv("WESHER_OWNER")
    code, _, err = run("revoke", "web3")
    assert (code, daemon.received) == (1, [])
    assert "cannot read the mesh's owner from the helper; use sudo, or set WESHER_OWNER" in err


def test_a_damaged_line_of_the_record_costs_no_other(daemon: OwnersDaemon, tmp_path: Path) -> None:
    """If the disk was full, the last line has no end. It does not count, so `wesher revoke web` never evicts web2."""
    (tmp_path / "owner.signed").write_text(f"signed web1 {KEYS[1]}\nsigned web2 {KEYS[2]}"[:-1])
    add_to_record(daemon.key, [f"signed web3 {KEYS[3]}", f"revoked {KEYS[1]}"])
    record = read_record(daemon.key)
    assert (record.names, record.revoked) == ({KEYS[1]: "web1", KEYS[3]: "web3"}, {KEYS[1]})
    assert parse_record("\n \nsigned\nrevoked a b c\nother x y\n") == parse_record("")
