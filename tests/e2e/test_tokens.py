"""Machines admit themselves with a token from `wesher-owner invite --for`. tests/deploy has the same with systemd."""

from __future__ import annotations

import base64
import shlex
from collections.abc import Callable
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from itertools import count
from subprocess import CompletedProcess

import pytest

from tests.lab import Daemon, Lab, Node, until, wesher_command
from tests.lab.faults import Wording, as_wording, expect, expect_cause
from tests.lab.mesh import USERS, ask, await_mesh, held_names, managed_names, peer_keys, rename, start, status
from tests.lab.owned_daemons import gossip_key_of, key_of, publish
from tests.lab.owner import Owner
from tests.lab.owners_computer import approve_by_keys, run_owner_on, settle_owner_on
from wesher.admin.control.command_answers import MemberList
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import TokenContact, decode_token, encode_token
from wesher.common.host.clock import format_date, seconds_since_2020
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive
from wesher.warden.owner import certificate_statement

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]

KEY, SETTINGS, STATE = "/run/owner", "/etc/default/wesher", "/var/lib/wesher/wgoverlay.json"
NET = ip_network("10.88.0.0/24")  # small enough to find names that collide


@dataclass
class Mesh:
    """A mesh that `db1` has founded with these `options`. It has the owner's key."""

    db1: Node
    options: tuple[str, ...]

    @classmethod
    def found(cls, db1: Node, *options: str, net: str = str(NET), second_owner: Owner | None = None) -> Mesh:
        rename(db1, "db1")
        db1.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", KEY)
        owner = db1.read(f"{KEY}.pub").decode().split()[1]
        owners = owner if second_owner is None else f"{owner},{second_owner.option}"
        mesh = cls(db1, ("--owner", owners, "--overlay-net", net, *options))
        mesh.start(db1)
        settle_owner_on(db1, net, owners)
        approve_by_keys(db1, db1)
        return mesh

    def start(self, node: Node, *options: str) -> Daemon:
        daemon = start(node, *self.options, *options)
        until(lambda: status(node), 10, f"{node.name} is up")
        return daemon

    def sign(self, *words: str) -> CompletedProcess[str]:
        return run_owner_on(self.db1, *words, "--yes")

    def assert_refuses(self, words: str, reason: str) -> None:
        done = self.sign(*words.split())
        assert (done.returncode, done.stdout, reason in done.stderr) == (1, "", True), done

    def invite(self, *options: str, pattern: str = "web-*") -> str:
        done = self.sign("invite", "--for", pattern, *options)
        assert done.returncode == 0, done
        return done.stdout.strip()

    def admit(self, node: Node, name: str, token: str) -> Daemon:
        """Start a node, and sign it with the token."""
        rename(node, name)
        daemon = self.start(node, "--join", self.db1.address, *list_range_options(token))
        done = join(node, token)
        assert f"{name} is in the mesh" in done.stdout, done
        return daemon


def join(node: Node, token: str, *words: str) -> CompletedProcess[str]:
    node.run("sh", "-c", f"[ -e {SETTINGS} ] || echo WESHER_USER={USERS} >{SETTINGS}")
    script = 'token=$1; shift; echo "$token" | setsid -w "$@"'
    done = node.run("sh", "-c", script, "sh", token, wesher_command(), "join", *words, check=False, timeout=60)
    done.stderr = "".join(line for line in done.stderr.splitlines(keepends=True) if not line.endswith(" ...\n"))
    return done


def join_by_hand(node: Node, name: str, token: str) -> Daemon:
    """Let `wesher join` write the files, run the command that it prints, and repeat the join."""
    rename(node, name)
    daemon = node.start_program(*shlex.split(join(node, token).stdout.splitlines()[-1])[1:])
    until(lambda: status(node), 10, f"{name} is up")
    assert f"{name} is in the mesh" in join(node, token).stdout
    return daemon


def read_grant(token: str) -> Grant:
    grant = decode_token(token).grant
    assert grant is not None
    return grant


def list_range_options(token: str) -> tuple[str, str]:
    """Return what `wesher join` would have put into the settings."""
    return "--address-range", str(read_grant(token).addresses)


def assert_refused(done: CompletedProcess[str], reason: str | Wording) -> None:
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1), done
    assert as_wording(reason).is_in(done.stderr), done


def check(node: Node) -> str:
    return node.wesher("status", "--check", check=False).stdout


def list_states(node: Node) -> dict[str, str]:
    return {member["name"]: member["state"] for member in ask(node, MemberList)["members"]}


@pytest.mark.cures("PEER_TOKEN_REVOKED")
def test_a_token_admits_a_machine_until_it_is_revoked(make_lab: Callable[[int], Lab]) -> None:
    db1, web = nodes = make_lab(2).nodes
    mesh = Mesh.found(db1)
    token = mesh.invite()
    join_by_hand(web, "web-a", token)
    await_mesh(nodes)

    seed = read_grant(token).seed
    paths = web.run("find", "/var/lib", "/run", "/tmp", "/etc/default", "-type", "f").stdout.split()
    secrets = seed, seed.hex().encode(), base64.b64encode(seed)[:40], token.encode()
    assert STATE in paths
    assert [path for path in paths if any(secret in web.read(path) for secret in secrets)] == []

    assert mesh.sign("revoke", "web-*").returncode == 0
    until(lambda: not peer_keys(db1) and not managed_names(db1), 10, "db1 has dropped web-a")
    assert (check(db1), list_states(db1)["web-a"]) == ("", "revoked")
    assert expect_cause(Fault.PEER_TOKEN_REVOKED).is_in(db1.wesher("why", "web-a", check=False).stdout)
    until(lambda: expect(Fault.TOKEN_REVOKED_HERE).is_in(check(web)), 30, "web-a knows why")
    assert_refused(join(web, token), "an owner has revoked this token")
    assert "web-a is in the mesh" in join(web, mesh.invite()).stdout


@pytest.mark.cures("TOKEN_EXPIRES", "TOKEN_EXPIRED", "TOKEN_EXPIRED_HERE", "PEER_TOKEN_EXPIRED")
def test_a_token_admits_a_machine_until_it_expires(make_lab: Callable[[int], Lab]) -> None:
    db1, web = nodes = make_lab(2).nodes
    mesh = Mesh.found(db1)
    join_by_hand(web, "web-a", mesh.invite("--expires", "13d"))
    await_mesh(nodes)
    assert expect(Fault.TOKEN_EXPIRES).is_in(check(db1))
    assert "web-a is in the mesh" in join(web, mesh.invite("--expires", "90d")).stdout
    until(lambda: check(db1) == check(web) == "", 10, "the new token lasts long enough")

    token = mesh.invite("--expires", "20s")
    assert format_date(read_grant(token).expires_at) in mesh.sign("invite", "--list").stdout
    join(web, token)
    until(lambda: not peer_keys(db1), 40, "db1 has dropped web-a")
    assert seconds_since_2020() >= read_grant(token).expires_at
    assert expect(Fault.TOKEN_EXPIRED_HERE).is_in(check(web))
    until(lambda: expect(Fault.TOKEN_EXPIRED).is_in(check(db1)), 30, "db1 says whom it ignores")
    assert expect_cause(Fault.PEER_TOKEN_EXPIRED).is_in(db1.wesher("why", "web-a", check=False).stdout)
    assert_refused(join(web, token), "this token expired")
    assert "web-a is in the mesh" in join(web, mesh.invite()).stdout
    until(lambda: check(db1) == check(web) == "", 20, "all is well")


def test_a_name_belongs_to_the_owner_or_to_a_token(make_lab: Callable[[int], Lab]) -> None:
    db1, web, other = make_lab(3).nodes
    mesh, keys = Mesh.found(db1), base64.b64encode(b"\1" * 32).decode() * 2
    mesh.assert_refuses("invite --for DB*", "could impersonate db1")
    token = mesh.invite()
    mesh.assert_refuses(f"approve Web-b {keys}", "join with that token")

    rename(other, "db3")
    assert_refused(join(other, token), "the token only admits nodes named web-*")
    assert_refused(join(other, token, "--files", "/tmp"), "--files cannot use")
    assert other.run("ls", "/var/lib", "/tmp").stdout.split() == ["/tmp:", "/var/lib:"]

    mesh.sign("approve", "db2", keys)
    assert mesh.sign("revoke", "db2").returncode == 0  # which leaves the token valid
    mesh.admit(web, "web-a", token)
    mesh.assert_refuses("revoke web-a", " revoke 'web-*'")
    assert {contact.name for contact in decode_token(mesh.invite()).contacts} == {"db1"}


def test_a_contact_that_was_revoked_but_still_runs_is_no_fault(make_lab: Callable[[int], Lab]) -> None:
    db1, stolen, web = make_lab(3).nodes
    mesh = Mesh.found(db1)
    rename(stolen, "db2")
    mesh.start(stolen, "--join", db1.address)
    approval = status(stolen)["node"]
    assert mesh.sign("approve", "db2", approval["public_key"] + approval["gossip_key"]).returncode == 0
    await_mesh([db1, stolen])
    until(lambda: len(decode_token(db1.wesher("invite").stdout.strip()).contacts) == 2, 20, "db2 is a contact")
    token = mesh.invite()
    assert mesh.sign("revoke", "db2").returncode == 0
    until(lambda: "revoked" in check(stolen), 30, "db2 knows that it is revoked")

    join_by_hand(web, "web-a", token)
    assert stolen.address.encode() in web.read(STATE)
    until(lambda: check(web) == "", 20, "web-a has no complaint")
    assert list_states(web) == {"db1": "alive", "web-a": "alive"}


@pytest.mark.cures("NO_TOKEN_CONTACT_ANSWERS")
def test_a_token_without_a_contact_that_answers_is_replaced_by_the_owner(make_lab: Callable[[int], Lab]) -> None:
    db1, web = make_lab(2).nodes
    mesh = Mesh.found(db1)
    stale = replace(decode_token(mesh.invite()), contacts=(TokenContact("db1", web.address),))
    rename(web, "web-a")
    assert_refused(join(web, encode_token(stale)), expect(Fault.NO_TOKEN_CONTACT_ANSWERS, prefix="web-"))
    join_by_hand(web, "web-a", mesh.invite("--at", db1.address))


@pytest.mark.cures("NEEDS_TOKEN")
def test_a_renamed_node_keeps_its_name_and_with_a_new_key_asks_for_its_token(make_lab: Callable[[int], Lab]) -> None:
    db1, web = make_lab(2).nodes
    mesh = Mesh.found(db1)
    token = mesh.invite()
    mesh.admit(web, "web-a", token).kill()
    rename(web, "web-b")
    daemon = mesh.start(web, *list_range_options(token))
    assert "web-a is in the mesh" in join(web, token).stdout

    daemon.kill()
    web.run("rm", "/var/lib/wesher-priv/wgoverlay.key")
    mesh.start(web, *list_range_options(token))
    assert check(web).splitlines()[-1] == expect(Fault.NEEDS_TOKEN)
    assert "web-b is in the mesh" in join(web, token).stdout


def test_one_of_two_tokens_is_revoked_by_its_key(make_lab: Callable[[int], Lab]) -> None:
    db1, renewed, stale, late = make_lab(4).nodes
    mesh = Mesh.found(db1)
    old, new = mesh.invite(), mesh.invite()
    old_key, new_key = (base64.b64encode(read_grant(token).public_key).decode() for token in (old, new))
    mesh.admit(renewed, "web-a", old)
    mesh.admit(stale, "web-b", old)

    def list_tokens() -> set[tuple[str, ...]]:
        lines = mesh.sign("invite", "--list").stdout.splitlines()[1:]
        return {(words[0], *words[2:4]) for words in map(str.split, lines)}

    assert join(renewed, new).returncode == 0
    until(lambda: list_tokens() == {("web-*", old_key, "1"), ("web-*", new_key, "1")}, 10, "web-a has the new token")
    assert mesh.sign("revoke", old_key).returncode == 0
    assert list_tokens() == {("web-*", new_key, "1")}
    await_mesh([db1, renewed])

    rename(late, "web-c")
    assert_refused(join(late, old), "an owner has revoked this token")
    assert late.run("ls", "/var/lib").stdout == ""


def test_a_node_whose_address_is_taken_moves_even_after_the_key_is_forgotten(make_lab: Callable[[int], Lab]) -> None:
    db1, first, second = nodes = make_lab(3).nodes
    mesh = Mesh.found(db1)
    token = mesh.invite()
    addresses = read_grant(token).addresses
    wanted = derive(addresses, b"web-a", 0)
    mesh.admit(first, "web-a", token)
    twin = next(name for n in count() if derive(addresses, (name := f"web-b{n}").encode(), 0) == wanted)
    mesh.admit(second, twin, token)
    await_mesh(nodes)
    assert managed_names(db1)["web-a"] == str(wanted) != managed_names(db1)[second.name]

    mesh.sign("approve", "db2", base64.b64encode(b"\1" * 32).decode() * 2, str(wanted))
    until(lambda: managed_names(db1).get("web-a") not in (None, str(wanted)), 40, "web-a has made way for db2")
    await_mesh(nodes)
    until(lambda: not any(map(check, nodes)), 20, "nobody complains")


def test_a_token_cannot_sign_the_address_of_another_prefix(make_lab: Callable[[int], Lab]) -> None:
    db1, web, ci = nodes = make_lab(3).nodes
    mesh = Mesh.found(db1)
    web_token, ci_token = mesh.invite(), mesh.invite(pattern="ci-*")
    mesh.admit(web, "web-1", web_token)
    wanted, grant = ip_address(status(web)["node"]["overlay_addr"]), read_grant(ci_token)
    name = next(name for n in count() if derive(NET, (name := f"ci-{n}").encode(), 0) == wanted)
    join_by_hand(ci, name, ci_token)
    await_mesh(nodes)
    names = managed_names(db1)
    assert (names["web-1"], ip_address(names[name]) in grant.addresses) == (str(wanted), True)
    with pytest.raises(CommandError):
        publish(ci, grant.sign(NET, certificate_statement(name, key_of(ci), gossip_key_of(ci), wanted)))


@pytest.mark.cures("TOKENS_OVERLAP")
def test_overlapping_ranges_are_reported_until_one_token_is_replaced(make_lab: Callable[[int], Lab]) -> None:
    (db1,) = make_lab(1).nodes
    second_owner = Owner(net=NET)
    mesh = Mesh.found(db1, second_owner=second_owner)
    publish(db1, second_owner.grant(Owner(b"c" * 32, NET), "ci-", read_grant(mesh.invite()).addresses))
    assert expect_cause(Fault.TOKENS_OVERLAP).is_in(check(db1))
    assert mesh.sign("revoke", "ci-*").returncode == 0
    mesh.invite(pattern="ci-*")
    assert not expect_cause(Fault.TOKENS_OVERLAP).is_in(check(db1))


def test_a_node_gives_up_its_range_when_it_joins_another_mesh(make_lab: Callable[[int], Lab]) -> None:
    db1, web = make_lab(2).nodes
    mesh = Mesh.found(db1)
    rename(web, "web-a")
    join(web, mesh.invite())
    assert b"WESHER_ADDRESS_RANGE" in web.read(SETTINGS)
    plain = db1.wesher("invite").stdout.strip()
    assert join(web, plain).returncode == 0
    assert b"WESHER_ADDRESS_RANGE" in web.read(SETTINGS)
    web.run("rm", STATE)
    assert join(web, plain).returncode == 0
    assert b"WESHER_ADDRESS_RANGE" not in web.read(SETTINGS)


def check_partition_and_return(lab: Lab, db1: Node, web_a: Node) -> None:
    """Cut web-a off and reconnect it. Meanwhile, web-a must complain about db1, but db1 not about web-a."""
    lab.partition([web_a])
    until(lambda: list_states(db1)["web-a"] == list_states(web_a)["db1"] == "failed", 30, "each has lost the other")
    assert (check(db1), "db1 failed" in check(web_a)) == ("", True)

    lab.heal()
    until(lambda: set(list_states(db1).values()) == {"alive"}, 30, "web-a is back")


@pytest.mark.nightly  # gossip takes a minute to drop a failed member
def test_machines_that_come_and_go_leave_nothing_behind(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(3)
    db1, first, second = lab.nodes
    mesh = Mesh.found(db1, "--retain-failed", "0", "--forget-after", "1")
    token = mesh.invite()
    mesh.admit(first, "web-a", token).kill()
    replacement = mesh.admit(second, "web-a", token)
    await_mesh([db1, second])
    until(lambda: check(db1) == check(second) == "", 20, "nobody complains about the replaced machine")

    check_partition_and_return(lab, db1, second)

    replacement.kill()
    until(lambda: list_states(db1)["web-a"] == "failed", 30, "web-a has failed")
    assert (check(db1), status(db1)["peers"]) == ("", [])
    assert expect_cause(Fault.INSTANCE_GONE, name="web-a").is_in(db1.wesher("why", "web-a", check=False).stdout)
    until(lambda: list_states(db1) == {"db1": "alive"}, 120, "db1 has forgotten web-a")
    until(lambda: b"web-a" not in db1.read(STATE), 20, "so has its state file")
    assert (peer_keys(db1), held_names(db1)) == (set(), {"web-a"})  # for ten minutes

    mesh.start(second, *list_range_options(token))  # without the token, and without --join
    await_mesh([db1, second])


@pytest.mark.cures("TOO_MANY_ROUTES")
def test_routes_that_do_not_fit_next_to_a_token_are_refused(make_lab: Callable[[int], Lab]) -> None:
    """By `wesher join`, by `wesher set`, and at the start."""
    db1, web = make_lab(2).nodes
    mesh = Mesh.found(db1, net="fd88::/64")
    token, routes = mesh.invite(), ",".join(f"fd00:{number}::/64" for number in range(1, 9))
    rename(web, "web-a")
    daemon = mesh.start(web, "--join", db1.address, "--routes", routes, *list_range_options(token))
    assert_refused(join(web, token), expect_cause(Fault.TOO_MANY_ROUTES))
    daemon.kill()
    mesh.admit(web, "web-a", token).kill()

    settings = f"owner={mesh.options[1]}", "overlay-net=fd88::/64", f"routes={routes}"
    assert_refused(web.wesher("set", *settings, check=False), "keep only the first 4 subnets")
    daemon = start(web, *mesh.options, "--routes", routes, *list_range_options(token))
    assert daemon.wait(10) == 1
    assert "wesher: error: --routes does not fit" in daemon.stderr_text()
