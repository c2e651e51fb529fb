"""`wesher approve` and `wesher revoke`, with a daemon that may lie."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import pytest

from privhelper.addressing import derive
from privhelper.owner import certificate_statement, is_signed, token_statement
from tests.lab.owner import Owner, as_argument
from tests.unit.cli import status_answers
from tests.unit.cli.fake_daemon import serving
from tests.unit.command_line import Run
from tests.unit.ssh_keys import make_ssh_key
from wesher.host import running_helper
from wesher.mesh.statements import Certificate, Revocation, Token, read_statement
from wesher.options import describe_value
from wesher.owner.encoding import parse_node_keys
from wesher.owner.fingerprint import make_fingerprint
from wesher.owner.key import OwnerKey, find_owner_key
from wesher.owner.record import add_to_record, parse_record, read_record
from wesher.owner.token_ranges import choose_range
from wesher.wire.extensions import SignedStatement

NET = ip_network("10.0.0.0/8")
KEYS = [base64.b64encode(bytes([number]) * 32).decode() for number in range(1, 10)]
GOSSIP_KEY = bytes([99]) * 32
BOTH = [key + base64.b64encode(GOSSIP_KEY).decode() for key in KEYS]  # as `wesher approve` takes them
OTHER_OWNER = Owner()


class OwnersDaemon:
    """A daemon that reports these `members` and `statements`, and notes what it has `received`."""

    def __init__(self, key: OwnerKey) -> None:
        self.key = key
        self.members: list[dict[str, Any]] = []
        self.waiting: list[dict[str, Any]] = []
        self.statements: list[str] = []
        self.received: list[Certificate | Revocation | Token | None] = []

    def add(self, name: str, public_key: str, *, signed: bool = True, **changes: Any) -> dict[str, Any]:
        """Add a member, and return it. With `signed`, it has a valid certificate."""
        address, signature = ip_address(changes.get("overlay_addr", derive(NET, name.encode(), 0))), b""
        if signed:
            statement = certificate_statement(name, base64.b64decode(public_key), GOSSIP_KEY, address)
            (signature,) = self.key.sign(NET, [statement])
            self.statements.append(as_argument(SignedStatement(statement, signature)))
        member = status_answers.member() | {
            "name": name,
            "gossip_addr": None,
            "overlay_addr": str(address),
            "public_key": public_key,
            "certificate": base64.b64encode(GOSSIP_KEY + signature).decode(),
        }
        self.members.append(member | changes)
        return self.members[-1]

    def add_waiting(self, name: str, keys: str) -> str:
        """Add a request for approval, and return the fingerprint that its node prints."""
        request = {"name": name, "public_key": keys[:44], "gossip_key": keys[44:]}
        self.waiting.append(request | {"source": "192.0.2.9", "since_s": 1.0})
        return make_fingerprint(name, *parse_node_keys(keys), derive(NET, name.encode(), 0))

    def add_token(self, prefix: str, public_key: str) -> None:
        statement = token_statement(base64.b64decode(public_key), prefix, ip_network("10.7.0.0/18"))
        self.statements.append(as_argument(SignedStatement(statement, *self.key.sign(NET, [statement]))))

    def take(self, arguments: Mapping[str, Any]) -> str:
        """Note the statements of a request, and check their signatures."""
        for text in arguments["statements"]:
            signed = SignedStatement.from_bytes(base64.b64decode(text))
            assert is_signed((self.key.public_key,), NET, signed.statement, signed.signature)
            self.received.append(read_statement(signed))
            self.statements.append(text)
        return ""


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ask_daemon: Run) -> Iterator[OwnersDaemon]:
    """Run a daemon in a mesh with two owners. The first one's key is in tmp_path/owner."""
    path = make_ssh_key(tmp_path / "owner")
    made = OwnersDaemon(find_owner_key(path))
    owners = describe_value((made.key.public_key, OTHER_OWNER.public_key))
    monkeypatch.setenv("WESHER_OWNER", owners)
    invitation = {
        "cluster_key": KEYS[0],
        "contacts": [{"name": "node1", "addr": "198.51.100.7"}],
        "overlay_net": str(NET),
        "cluster_port": 7946,
    }
    invitation |= {"name": "node1", "hidden": False, "owner": owners, "dns_names": []}
    answers = {
        "/members": {"members": made.members},
        "/signed": {"statements": made.statements},
        "/status": status_answers.status(name="node1") | {"waiting": made.waiting},
        "/invitation": invitation | {"wireguard_port": 51820, "hosts_suffix": ""},
    }
    with serving(tmp_path, answers, {"/statements": made.take}):
        yield made


@pytest.fixture
def with_helper(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a helper publish other keys and another name than the daemon reports."""
    settings = {"node-name": "db1", "public-key": KEYS[1], "gossip-key": BOTH[1][44:], "key-file": "/keys/node.key"}
    monkeypatch.setattr(running_helper, "find_helper", lambda _: running_helper.RunningHelper(1, settings))


@pytest.fixture
def run(ask_daemon: Run, tmp_path: Path) -> Run:
    """Return a function that runs a command of the owner, without waiting."""
    options = "--owner-key", f"{tmp_path}/owner"
    return lambda *words: ask_daemon(*words, *options, *["--wait=0"] * (words[0] == "approve"))


def get_certificates(daemon: OwnersDaemon) -> list[tuple[str, str]]:
    """Return the names and public keys that the owner has signed."""
    found = [one for one in daemon.received if isinstance(one, Certificate)]
    return [(one.name, base64.b64encode(one.public_key).decode()) for one in found]


def get_revocations(daemon: OwnersDaemon) -> list[str]:
    """Return the public keys that the owner has revoked."""
    return [base64.b64encode(one.public_key).decode() for one in daemon.received if isinstance(one, Revocation)]


def test_the_owner_signs_exactly_what_the_user_has_typed(run: Run, daemon: OwnersDaemon) -> None:
    """The daemon reports another key for this name, without a certificate."""
    daemon.add("web3", KEYS[1], signed=False)
    code, out, err = run("approve", "web3", BOTH[2])
    assert (code, err) == (0, "")
    assert get_certificates(daemon) == [("web3", KEYS[2])]
    assert get_revocations(daemon) == []
    assert "[0/1] approved, waiting for web3\noffline: web3" in out


def test_a_fingerprint_picks_one_request_among_namesakes(run: Run, daemon: OwnersDaemon) -> None:
    """The impostors have asked first, each with one of the right keys."""
    fingerprint = make_fingerprint("web3", *parse_node_keys(BOTH[2]), derive(NET, b"web3", 0))
    for name, keys in (("web3", BOTH[1]), ("web3", KEYS[2] + KEYS[5]), ("web4", BOTH[2])):
        daemon.add_waiting(name, keys)
    for words in (("web3", fingerprint), ("web4", fingerprint), ("web5", fingerprint), ("web3", fingerprint[:19])):
        assert (run("approve", *words)[0], daemon.received) == (1, [])
    daemon.add_waiting("web3", BOTH[2])
    assert (run("approve", "web3", fingerprint, "10.1.1.1")[0], daemon.received) == (1, [])
    assert run("approve", "web3", fingerprint.upper().replace("-", ""))[0] == 0
    (signed,) = daemon.received
    assert isinstance(signed, Certificate)
    assert (signed.name, signed.public_key, signed.gossip_key) == ("web3", *parse_node_keys(BOTH[2]))
    daemon.waiting.clear()
    assert run("approve", "web3", fingerprint)[0] == 0


def test_the_fix_for_a_taken_address_keeps_the_fingerprint(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add("web1", KEYS[1], overlay_addr=str(derive(NET, b"web3", 0)))
    fingerprint = daemon.add_waiting("web3", BOTH[2])
    fix = run("approve", "web3", fingerprint)[2].partition("sudo wesher ")[2].split()
    assert fingerprint.startswith(fix[2])
    assert (run(*fix)[0], get_certificates(daemon)) == (0, [("web3", KEYS[2])])


def test_approving_all_leaves_out_the_nodes_that_wait(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add_waiting("web3", BOTH[2])
    code, out, _ = run("approve", "--all", "--yes")
    assert (code, "web3" in out, daemon.received) == (0, True, [])


def test_a_given_address_is_signed_too(run: Run, daemon: OwnersDaemon) -> None:
    """It does not follow from the name."""
    assert run("approve", "web3", BOTH[2], "10.1.1.1")[0] == 0
    (statement,) = daemon.received
    assert isinstance(statement, Certificate)
    assert statement.address == ip_address("10.1.1.1")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["web3", "AAAA"], "'AAAA' is not a node's KEY"),
        (["we b3", BOTH[2]], "'we b3' is not a valid node name"),
        ([KEYS[1], BOTH[2]], "for a key or a token; rename the node"),
        (["web-*", BOTH[2]], "for a key or a token; rename the node"),
        (["web3", BOTH[2], "11.1.1.1"], "11.1.1.1 is outside the overlay net 10.0.0.0/8"),
        (["web3", BOTH[2], "here"], "'here' does not appear to be an IPv4 or IPv6 address"),
        (["web3"], "pass the NAME and the fingerprint or KEY of a node, or --all"),
        ([], "cannot read this node's keys from the helper"),
        (["web3", BOTH[2], "--all"], "pass the NAME and the fingerprint or KEY of a node, or --all"),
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
    code, out, err = run("approve", "web3", BOTH[2])
    assert (code, daemon.received) == (1, [])
    assert out == f"web3 was approved with key {KEYS[1]}; that key will be revoked\n"
    assert "pass --yes" in err
    assert run("approve", "web3", BOTH[2], "--yes")[0] == 0
    assert (get_certificates(daemon), get_revocations(daemon)) == ([("web3", KEYS[2])], [KEYS[1]])


def test_all_members_are_signed_but_none_with_the_name_of_another(run: Run, daemon: OwnersDaemon) -> None:
    """An attacker with the cluster key would come in like that. Go nodes and missing members are left out too."""
    add_to_record(daemon.key.path, NET, [f"signed db1 {KEYS[1]}"])
    daemon.add("db1", KEYS[2], signed=False, overlay_addr="10.1.1.2")
    daemon.add("go1", KEYS[3], signed=False, certificate=None)
    daemon.add("old", KEYS[4], signed=False, state="failed")
    daemon.add("web1", KEYS[5])
    daemon.add("web2", KEYS[6], signed=False)
    daemon.add("web3", KEYS[7], signed=False, overlay_addr="10.1.1.1")
    daemon.add("we b4", KEYS[8], signed=False)
    code, out, _ = run("approve", "--all", "--yes")
    assert (code, get_certificates(daemon)) == (0, [("web2", KEYS[6]), ("web3", KEYS[7])])
    assert "skipped db1: it was approved with a different key" in out
    assert f"run: sudo wesher approve db1 {BOTH[2]} 10.1.1.2\n" in out
    assert f"web2  {BOTH[6]}\nweb3  {BOTH[7]}  10.1.1.1\n" in out


@pytest.mark.guards("F-124")
@pytest.mark.parametrize("is_hidden", [False, True])
def test_an_approved_key_gets_no_second_gossip_key(run: Run, daemon: OwnersDaemon, *, is_hidden: bool) -> None:
    """A compromised agent lists db1 as unapproved, with a gossip key of its own."""
    daemon.add("db1", KEYS[1], signed=False)
    if is_hidden:
        add_to_record(daemon.key.path, NET, [f"signed db1 {KEYS[1]}"])
    else:
        daemon.add("db1", KEYS[1])
        daemon.members.pop()
        daemon.members[-1]["certificate"] = base64.b64encode(b"e" * 32).decode()
    code, out, _ = run("approve", "--all", "--yes")
    assert (code, daemon.received, "skipped db1" in out) == (0, [], True)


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
    code, _, err = run("approve", "web3", BOTH[2])
    assert (code, get_certificates(daemon)) == (1, [])
    assert "the key of web3 was revoked permanently" in err


def test_a_key_is_not_signed_under_a_second_name(run: Run, daemon: OwnersDaemon) -> None:
    """Not even if its node is gone, because it could still return under the first."""
    daemon.add("web1", KEYS[1])
    daemon.members.clear()
    code, _, err = run("approve", "web3", BOTH[1])
    assert (code, daemon.received) == (1, [])
    assert "web1 already uses this key; if one host is a clone of the other, delete the clone's node key" in err


@pytest.mark.usefixtures("with_helper")
def test_a_renamed_node_is_told_its_key_file_and_to_revoke_its_old_name(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add("app2", KEYS[1])
    code, _, err = run("approve")
    assert (code, "`sudo rm /keys/node.key`" in err, err.endswith(" revoke app2\n")) == (1, True, True)


@pytest.mark.parametrize("source", ["daemon", "record"])
def test_an_address_is_not_signed_for_a_second_name(run: Run, daemon: OwnersDaemon, source: str) -> None:
    first, second = (derive(NET, b"web3", attempt) for attempt in (0, 1))
    if source == "daemon":
        daemon.add("web1", KEYS[1], overlay_addr=str(first))
    else:
        add_to_record(daemon.key.path, NET, [f"signed web1 {first} {KEYS[1]}"])
    code, _, err = run("approve", "web3", BOTH[2])
    assert (code, daemon.received) == (1, [])
    assert err.endswith(f"{first} was approved for web1; run: sudo wesher approve web3 {BOTH[2]} {second}\n")


def test_a_revocation_that_never_reached_the_mesh_is_signed_again(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add("web3", KEYS[1])
    add_to_record(daemon.key.path, NET, [f"revoked {KEYS[1]}"])
    assert run("approve", "web3", BOTH[2], "--yes")[0] == 0
    assert get_revocations(daemon) == [KEYS[1]]


@pytest.mark.usefixtures("with_helper")
def test_this_node_is_approved_once_and_with_the_keys_that_its_helper_has(run: Run, daemon: OwnersDaemon) -> None:
    assert run("approve")[0] == 0
    assert run("approve") == (0, "db1 is already approved\n", "")
    assert get_certificates(daemon) == [("db1", KEYS[1])]


@pytest.mark.usefixtures("with_helper")
def test_another_owner_cannot_keep_this_one_from_approving_a_member(run: Run, daemon: OwnersDaemon) -> None:
    """The thief of the other key has signed this node's key and address under another name."""
    key, address = base64.b64decode(KEYS[1]), derive(NET, b"db1", 0)
    daemon.statements.append(as_argument(OTHER_OWNER.approve("double", key, GOSSIP_KEY, str(address))))
    assert run("approve")[0] == 1
    proof = GOSSIP_KEY + OTHER_OWNER.approve("db1", key, GOSSIP_KEY).signature
    daemon.add("db1", KEYS[1], signed=False, certificate=base64.b64encode(proof).decode())
    assert run("approve")[0] == 0
    assert [one.address for one in daemon.received if isinstance(one, Certificate)] == [address]


@pytest.mark.usefixtures("with_helper")
@pytest.mark.parametrize(("state", "attempt"), [("alive", 1), ("failed", 0)])
def test_an_approved_node_moves_only_for_another_owners_node_that_is_alive(
    run: Run, daemon: OwnersDaemon, state: str, attempt: int
) -> None:
    for name, key in (("db1", KEYS[1]), ("twin", KEYS[3])):
        address = str(derive(NET, b"db1", 0))
        signed = OTHER_OWNER.approve(name, base64.b64decode(key), GOSSIP_KEY, address)
        daemon.statements.append(as_argument(signed))
        proof = base64.b64encode(GOSSIP_KEY + signed.signature).decode()
        twin = daemon.add(name, key, signed=False, certificate=proof, overlay_addr=address)
    twin["state"] = state
    assert run("approve")[0] == 0
    assert [one.address for one in daemon.received if isinstance(one, Certificate)] == [derive(NET, b"db1", attempt)]


@pytest.mark.guards("T-64")
def test_a_daemon_that_lies_cannot_have_another_node_evicted(run: Run, daemon: OwnersDaemon) -> None:
    """It reports that web3 has the key of db1, with the certificate of db1. The owner's record has the right key."""
    db1 = daemon.add("db1", KEYS[1])
    daemon.members[:] = [db1 | {"name": "web3"}]
    daemon.statements[:] = [
        base64.b64encode(base64.b64decode(daemon.statements[0]).replace(b"\3db1", b"\4web3")).decode()
    ]
    code, _, err = run("revoke", "web3")
    assert (code, daemon.received) == (1, [])
    assert "no approved key is known for web3" in err
    add_to_record(daemon.key.path, NET, [f"signed web3 {KEYS[3]}"])
    assert run("revoke", "web3")[0] == 0
    assert get_revocations(daemon) == [KEYS[3]]


def test_a_revocation_mentions_guests_only_if_this_node_has_any(
    run: Run, daemon: OwnersDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guests = tmp_path / "guests.conf"
    monkeypatch.setattr("wesher.owner.reminders.GUESTS_FILE", str(guests))
    assert "guest" not in run("revoke", KEYS[2])[1]
    guests.write_text("[Peer]\n# Name = annas-laptop\nPublicKey = x\nAllowedIPs = 172.31.87.2/32\n")
    assert "annas-laptop" in run("revoke", KEYS[3])[1]


def test_a_revocation_is_signed_again_only_for_a_node_that_lacks_it(run: Run, daemon: OwnersDaemon) -> None:
    """That of another owner doesn't count, because it ends with that owner."""
    assert run("approve", "web3", BOTH[3])[0] == 0
    assert run("revoke", "web3")[0] == 0
    assert run("revoke", "web3") == (0, f"this node already has your revocation of web3 (key {KEYS[3]})\n", "")
    daemon.statements[-1] = as_argument(OTHER_OWNER.revoke(base64.b64decode(KEYS[3])))
    assert run("revoke", "web3")[0] == 0
    assert get_revocations(daemon) == [KEYS[3]] * 2


def test_this_node_cannot_evict_itself(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add("node1", KEYS[1])
    assert run("revoke", "node1") == (1, "", "wesher: error: node1 is this node; revoke it from another node\n")


def test_the_key_of_another_owner_is_refused(run: Run, daemon: OwnersDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is signed with it."""
    monkeypatch.setenv("WESHER_OWNER", describe_value((b"\1" * 32,)))
    code, _, err = run("approve", "web3", BOTH[2])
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
    add_to_record(daemon.key.path, NET, [f"signed web3 {KEYS[3]}", f"revoked {KEYS[1]}"])
    record = read_record(daemon.key.path, NET)
    assert (record.names, record.revoked) == ({KEYS[1]: "web1", KEYS[3]: "web3"}, {KEYS[1]})
    assert parse_record("\n \nsigned\nrevoked a b c\nother x y\n", NET) == parse_record("", NET)


@pytest.mark.guards("F-118")
@pytest.mark.parametrize("word", ["db1", "web-*"])
def test_revoke_skips_no_key_because_the_record_lists_it_as_revoked(run: Run, daemon: OwnersDaemon, word: str) -> None:
    for node_key, token_key in (KEYS[1:3], KEYS[3:5]):
        daemon.add("db1", node_key)
        daemon.add_token("web-", token_key)
    add_to_record(daemon.key.path, NET, [f"revoked {key}" for key in KEYS[1:3]])
    assert run("revoke", word)[0] == 0
    assert set(get_revocations(daemon)) == set(KEYS[1:5:2] if word == "db1" else KEYS[2:5:2])


def test_a_token_covers_its_names_until_the_mesh_has_its_revocation(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add_token("web", KEYS[1])
    add_to_record(daemon.key.path, NET, [f"revoked {KEYS[1]}"])
    assert "could impersonate web3" in run("approve", "web3", BOTH[2])[2]
    assert run("revoke", "web*")[0] == run("approve", "web3", BOTH[2])[0] == 0


@pytest.mark.usefixtures("with_helper")
def test_a_daemon_that_hides_a_token_does_not_get_its_range_signed_again(run: Run, daemon: OwnersDaemon) -> None:
    daemon.add("db1", KEYS[1])
    assert run("invite", "--for", "web-*", "--range", "10.7.0.0/24")[0] == 0
    del daemon.statements[1:]
    daemon.members.append({"name": "unreadable"})
    code, _, err = run("invite", "--for", "ci-*", "--range", "10.7.0.128/25")
    assert (code, "web-*" in err) == (1, True)
    assert run("invite", "--for", "web-*")[0] == 0
    assert [one.addresses for one in daemon.received if isinstance(one, Token)] == [ip_network("10.7.0.0/24")] * 2


@pytest.mark.usefixtures("with_helper")
def test_a_range_stays_clear_of_the_network_that_a_node_is_in(run: Run, daemon: OwnersDaemon) -> None:
    first_choice = choose_range(NET, "web-", None, (), (), ())
    daemon.add("db1", KEYS[1], gossip_addr=f"{first_choice[5]}:7946")
    assert run("invite", "--for", "web-*")[0] == 0
    (token,) = daemon.received
    assert isinstance(token, Token)
    assert not token.addresses.overlaps(first_choice.supernet(new_prefix=16))


def test_another_owner_cannot_make_this_one_revoke_a_key(run: Run, daemon: OwnersDaemon) -> None:
    """The thief of the other key has signed the new node's name with the key of a victim."""
    daemon.statements.append(as_argument(OTHER_OWNER.approve("web3", base64.b64decode(KEYS[1]), GOSSIP_KEY)))
    code, _, err = run("approve", "web3", BOTH[2], "--yes")
    assert (code, get_revocations(daemon), f"another owner has approved the key {KEYS[1]}" in err) == (0, [], True)


@pytest.mark.parametrize(
    ("prefix", "is_covered"), [("db1.", True), ("DB1.me", True), ("db10.", False), ("db1-", False)]
)
def test_a_token_covers_a_name_with_any_hosts_suffix(
    run: Run, daemon: OwnersDaemon, prefix: str, is_covered: bool
) -> None:
    daemon.add_token(prefix, KEYS[1])
    assert ("could impersonate db1" in run("approve", "db1", BOTH[2])[2]) == is_covered


@pytest.mark.usefixtures("with_helper")
def test_a_revocation_does_not_depend_on_the_member_list(run: Run, daemon: OwnersDaemon) -> None:
    """The holder of a token can inflate it until the command refuses to read it."""
    daemon.add("web1", KEYS[2])
    daemon.add_token("web-", KEYS[3])
    daemon.add_token("db", KEYS[4])
    daemon.members.append({"name": "unreadable"})
    assert run("revoke", "web1", "web-*")[0] == 0
    assert "this token may have admitted this node" in run("revoke", "db*")[2]
    daemon.add("db1", KEYS[1])
    assert run("revoke", "db*")[0] == 0
    assert get_revocations(daemon) == KEYS[2:5]
