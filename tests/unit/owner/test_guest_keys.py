"""The key by which guests know their node outlives that node. model/ has its histories, and the matrix its packets."""

from __future__ import annotations

import json
import os
import pty
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.lab import until
from tests.unit.owner.fake_hosts import NET, TIMED_OUT, make_key
from tests.unit.owner.test_guests import Team, team  # noqa: F401
from tests.unit.ssh_keys import make_ssh_key
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import GuestKey, Member, encode
from wesher.common.wording.text import Name
from wesher.owner.local import key as owner_key
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies, derive_public_key
from wesher.owner.process import Outcome

# ruff: noqa: F811

PRIVATE_KEY = bytes(range(32))
PUBLIC_KEY = derive_public_key(PRIVATE_KEY)


def list_copies(team: Team) -> list[Path]:
    return list(team.desk.directory.glob(f"{team.desk.user}.guest-key.*"))


def rebuild_hub(team: Team) -> None:
    team.hub1 = team.desk.add_new_host("hub1")
    team.desk.succeed("add hub1")


def move_guests(team: Team, node: str) -> None:
    text = team.desk.file.read_text()
    lines = re.findall(r"(?m)^guest-(?:net|endpoint|key) = .*\n", text)
    for line in lines:
        text = text.replace(line, "")
    text = text.replace(f'ssh = "{node}"\n', f'ssh = "{node}"\n{"".join(lines)}')
    team.desk.file.write_text(text.replace('guest-of = "hub1"', f'guest-of = "{node}"'))


# --- The copy


def test_only_the_owners_key_opens_a_copy_and_only_for_its_mesh(tmp_path: Path) -> None:
    key = OwnerKey(make_ssh_key(tmp_path / "owner"))
    copies = KeyCopies(key, NET)
    copies.save(PRIVATE_KEY)
    (path,) = tmp_path.glob("owner.guest-key.*")
    assert copies.open(PUBLIC_KEY) == PRIVATE_KEY
    assert PRIVATE_KEY not in path.read_bytes()
    assert path.stat().st_mode & 0o077 == 0

    for other in (KeyCopies(key, ip_network("10.71.0.0/16")), KeyCopies(OwnerKey(make_ssh_key(tmp_path / "bob")), NET)):
        assert not other.has(PUBLIC_KEY)
        other.save(PRIVATE_KEY)
        (own_path,) = set(tmp_path.glob("*.guest-key.*")) - {path}
        shutil.copy(path, own_path)
        with pytest.raises(CommandError):
            other.open(PUBLIC_KEY)
        own_path.unlink()


def test_saving_a_copy_asks_for_the_passphrase_once(tmp_path: Path) -> None:
    copies = KeyCopies(OwnerKey(make_ssh_key(tmp_path / "owner", "open sesame")), NET)
    pid, terminal = pty.fork()
    if pid == 0:
        status = 1
        try:
            os.environ["DISPLAY"] = ":0"  # which must not turn the prompt into a graphical one
            copies.save(PRIVATE_KEY)
            status = 0
        finally:
            os._exit(status)
    shown = b""
    while b"passphrase" not in shown:
        shown += os.read(terminal, 1024)
    os.write(terminal, b"open sesame\n")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)
    assert copies.has(PUBLIC_KEY)


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    socket = tmp_path / "agent"
    with subprocess.Popen(["ssh-agent", "-D", "-a", socket], stdout=subprocess.DEVNULL) as process:
        until(socket.exists, 5, "the agent listens")
        monkeypatch.setenv("SSH_AUTH_SOCK", str(socket))
        yield
        process.terminate()


@pytest.mark.usefixtures("agent")
def test_a_copy_opens_with_a_key_that_has_moved_into_an_ssh_agent(tmp_path: Path) -> None:
    path = make_ssh_key(tmp_path / "owner")
    copies = KeyCopies(OwnerKey(path), NET)
    copies.save(PRIVATE_KEY)
    subprocess.run(["ssh-add", "-q", path], check=True)
    os.unlink(path)
    assert copies.open(PUBLIC_KEY) == PRIVATE_KEY


def test_no_copy_is_saved_that_could_never_be_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some agents randomize their signatures."""
    monkeypatch.setattr(owner_key, "parse_signature", lambda _: secrets.token_bytes(64))
    copies = KeyCopies(OwnerKey(make_ssh_key(tmp_path / "owner")), NET)
    with pytest.raises(CommandError):
        copies.save(PRIVATE_KEY)
    assert not copies.has(PUBLIC_KEY)


def test_a_copy_that_cannot_be_saved_costs_no_configuration_and_status_says_so(team: Team) -> None:
    os.chmod(team.desk.key.path, 0o644)
    team.add("bob-mac")
    assert team.read("hub1")["guest-key"] in (team.outside / "bob-mac.conf").read_text()
    assert "no copy" in team.desk.run("status").screen

    os.chmod(team.desk.key.path, 0o600)
    team.desk.succeed("apply")
    assert "no copy" not in team.desk.run("status").screen


def test_a_node_cannot_put_a_key_into_the_file_that_it_does_not_have(team: Team) -> None:
    team.hub1.faults["GetGuestKey"] = lambda: Outcome(0, encode(GuestKey(private_key=make_key())), "")
    team.add("bob-mac")
    assert "guest-key" not in team.read("hub1")
    assert not list_copies(team)


def test_status_gives_the_line_that_makes_a_node_replaceable(team: Team) -> None:
    team.add("bob-mac")
    line = f'guest-key = "{team.read("hub1")["guest-key"]}"'
    team.change(line, "")
    assert line in team.desk.run("status").screen


def test_a_new_owner_key_gets_a_copy_of_its_own(team: Team) -> None:
    team.add("bob-mac")
    private_key = team.hub1.guest_key
    assert "guest new-key hub1" in team.desk.succeed("owners replace").out
    rebuild_hub(team)
    team.desk.succeed("apply")
    assert team.hub1.guest_key == private_key


def test_removing_an_owner_recommends_a_new_key(team: Team) -> None:
    team.add("bob-mac")
    team.desk.add_owner("bob")
    private_key = team.hub1.guest_key
    assert "guest new-key hub1" in team.desk.succeed("owners remove bob").out
    assert team.hub1.guest_key == private_key


# --- Where the key goes


def test_the_private_key_is_never_shown_or_sent_unencrypted(team: Team) -> None:
    screens = [team.add("bob-mac").screen]
    secret = encode_key(team.hub1.guest_key)
    rebuild_hub(team)
    screens += [team.desk.run(words).screen for words in ("plan --json", "plan", "apply --json", "status --json")]
    assert not any(secret in text for text in (*screens, team.desk.file.read_text()))
    hosts = team.desk.network.hosts.values()
    assert not any(secret.encode() in data for host in hosts for data in host.received)
    assert encode_key(team.hub1.guest_key) == secret


@pytest.mark.parametrize("problem", ["no owner key", "no copy", "damaged copy"])
def test_without_a_copy_the_rest_is_applied_and_no_key_is_invented(team: Team, problem: str) -> None:
    team.add("bob-mac")
    rebuild_hub(team)
    team.change('"hub1:5432"', '"web1:5432"')
    (copy,) = list_copies(team)
    if problem == "no owner key":
        os.unlink(f"{team.desk.key.path}.pub")
    elif problem == "no copy":
        copy.unlink()
    else:
        copy.write_bytes(copy.read_bytes()[::-1])

    assert team.desk.run("apply").status == 1
    assert team.hub1.guest_interface is None
    assert "web1:5432" in team.db1.settings["WESHER_ALLOW"]


def test_no_guest_is_added_to_a_node_that_cannot_get_its_key(team: Team) -> None:
    team.add("bob-mac")
    rebuild_hub(team)
    list_copies(team)[0].unlink()
    team.assert_refused(f"guest add bob-phone --output {team.outside}/phone.conf")


def test_a_move_asks_for_no_device_to_be_edited_and_erases_the_old_key(team: Team) -> None:
    team.add("bob-mac")
    private_key = team.hub1.guest_key
    move_guests(team, "web1")
    assert re.search("PRIVATE KEY.* on hub1.* on web1", team.desk.succeed("trust").asked[0])
    assert "guest config" not in team.desk.succeed("apply").screen
    assert team.web1.guest_key == private_key != team.hub1.guest_key


def test_a_review_shows_that_another_login_would_get_the_key(team: Team) -> None:
    team.add("bob-mac")
    old = shutil.copy(team.desk.file, team.outside)
    team.desk.file.write_text(team.desk.file.read_text().replace('ssh = "hub1"', 'ssh = "mallory.example.com"'))
    assert re.search("PRIVATE KEY.*mallory", team.desk.run(f"plan --against {old}").out)


@pytest.mark.parametrize("holder", ["another node", "a guest"])
def test_a_guest_key_that_is_somebody_elses_is_refused_with_its_line(team: Team, holder: str) -> None:
    team.add("bob-mac")
    key = team.read("hub1")["guest-key"]
    if holder == "a guest":
        team.desk.file.write_text(team.desk.file.read_text().replace(team.read("bob-mac")["public-key"], key))
    else:
        team.desk.append(f'[hub2]\nguest-net = "10.9.0.0/24"\nguest-endpoint = "45.33.1.2"\nguest-key = "{key}"')
    lines = team.desk.file.read_text().split("\n")
    last = max(number for number, line in enumerate(lines, start=1) if key in line)
    assert f"line {last}:" in team.assert_refused("trust").screen


# --- A new key


def test_an_old_checkout_cannot_restore_a_key_that_was_replaced(team: Team) -> None:
    team.desk.add_owner("bob")
    team.add("bob-mac")
    old_file = team.desk.file.read_text()
    team.desk.become("bob")
    team.desk.succeed("apply")

    team.desk.become("anna")
    assert "bob-mac" in team.desk.succeed("guest new-key hub1").asked[0]
    assert team.read("hub1")["guest-key"] in team.desk.succeed("guest config bob-mac").out

    team.desk.user = "bob"
    team.commit(old_file)
    rebuild_hub(team)
    assert team.desk.run("apply").status == 1
    assert team.hub1.guest_interface is None


def test_a_stolen_node_never_gets_the_new_key_but_its_rebuilt_successor_does(team: Team) -> None:
    team.add("bob-mac")
    stolen = team.hub1
    assert "guest new-key hub1" in team.desk.succeed("revoke hub1").out
    stolen.log.clear()
    team.desk.succeed("guest new-key hub1")
    assert not stolen.log

    revoked_file = team.desk.file.read_text()
    team.change("[hub1]", '[hub1]\nssh = "hub1"')
    team.desk.run("apply")
    assert "ServeGuests" not in stolen.log

    team.commit(revoked_file)
    rebuild_hub(team)
    team.desk.succeed("apply")
    assert encode_key(team.hub1.guest_interface.public_key) == team.read("hub1")["guest-key"]


def test_apply_finishes_a_new_key_for_a_node_that_was_down(team: Team) -> None:
    team.add("bob-mac")
    team.hub1.faults[""] = lambda: TIMED_OUT
    assert team.desk.run("guest new-key hub1").status == 1
    team.hub1.faults.clear()
    assert team.desk.run("guest config bob-mac").status == 1

    team.desk.succeed("apply")
    assert encode_key(team.hub1.guest_interface.public_key) == team.read("hub1")["guest-key"]


def test_a_new_key_that_is_declined_or_cannot_be_saved_changes_nothing(team: Team) -> None:
    team.add("bob-mac")
    team.assert_refused("guest new-key web1")
    team.desk.refused = "."
    team.assert_refused("guest new-key hub1")
    team.desk.refused = r"\A\Z"
    os.chmod(team.desk.key.path, 0o644)
    team.assert_refused("guest new-key hub1")
    assert "revoked-guest" not in team.desk.read_record()


def test_a_key_that_the_file_has_lost_is_retired_all_the_same(team: Team) -> None:
    team.add("bob-mac")
    old_file = team.desk.file.read_text()
    team.change(f'guest-key = "{team.read("hub1")["guest-key"]}"', "")
    team.desk.succeed("guest new-key hub1")
    new_key = team.hub1.guest_key

    team.commit(old_file)
    assert team.desk.run("apply").status == 1
    assert team.hub1.guest_key == new_key


def test_a_node_cannot_have_a_guest_revoked_by_claiming_its_key(team: Team) -> None:
    team.add("bob-mac")
    guests_key = team.read("bob-mac")["public-key"]
    team.hub1.false_facts["guest_interface"] = replace(
        team.hub1.guest_interface, public_key=parse_public_key(guests_key)
    )
    team.hub1.faults["ServeGuests"] = team.hub1.false_facts.clear  # it owns up to the new key
    team.desk.succeed("guest new-key hub1")
    assert guests_key not in team.desk.read_record()


@pytest.mark.parametrize("is_in_file", [True, False])
def test_a_retired_key_that_is_still_in_use_is_a_failure_and_goes_to_no_new_device(
    team: Team, is_in_file: bool
) -> None:
    team.add("bob-mac")
    old_file = team.desk.file.read_text()
    team.hub1.faults[""] = lambda: TIMED_OUT
    team.desk.run("guest new-key hub1")
    team.hub1.faults.clear()

    team.commit(old_file if is_in_file else re.sub("guest-key = .*", "", old_file))
    assert team.desk.run("status").status == 4
    assert team.desk.run("apply").status == 1
    team.assert_refused(f"guest add bob-phone --output {team.outside}/phone.conf")

    team.desk.succeed("guest new-key hub1")
    team.desk.succeed("status")


def test_a_false_record_of_a_guest_does_not_get_the_guest_key_retired(team: Team) -> None:
    team.add("bob-mac")
    (known,) = team.web1.known_guests
    team.web1.false_facts["known_guests"] = (
        known,
        replace(known, public_key=team.hub1.guest_interface.public_key),
    )
    team.desk.succeed("revoke bob-mac")
    team.desk.succeed("apply")
    team.add("bob-phone")


@pytest.mark.parametrize("situation", ["it has a successor", "it poses as its successor", "no other node answers"])
def test_a_login_that_leads_to_the_stolen_machine_gives_it_no_key(team: Team, situation: str) -> None:
    team.add("bob-mac")
    stolen, statements = team.hub1, set(team.hub1.statements)
    team.desk.succeed("revoke hub1")
    team.desk.succeed("guest new-key hub1")
    if situation == "no other node answers":
        team.change("[hub1]", '[hub1]\nssh = "hub1"')
        for host in (team.web1, team.db1):
            host.faults[""] = lambda: TIMED_OUT
    else:
        rebuild_hub(team)
    if situation == "it poses as its successor":
        stolen.key, statements = team.hub1.key, set(team.hub1.statements)
    stolen.statements = statements
    team.desk.network.hosts["hub1"] = stolen

    assert team.desk.run("apply").status == 1
    assert encode_key(derive_public_key(stolen.guest_key)) != team.read("hub1")["guest-key"]


def test_a_commit_and_a_node_cannot_choose_a_new_key_between_them(team: Team) -> None:
    team.add("bob-mac")
    private_key = team.hub1.guest_key
    team.web1.faults["GetGuestKey"] = lambda: Outcome(0, encode(GuestKey(private_key=PRIVATE_KEY)), "")
    team.web1.false_facts["guest_interface"] = replace(
        team.hub1.guest_interface, public_key=PUBLIC_KEY, is_up=False, is_dormant=True
    )
    team.change(team.read("hub1")["guest-key"], encode_key(PUBLIC_KEY))
    for _ in range(2):
        assert team.desk.run("apply").status == 1
    assert team.hub1.guest_key == private_key
    assert len(list_copies(team)) == 1


def test_a_new_owner_key_remembers_what_the_old_one_has_retired(team: Team) -> None:
    team.add("bob-mac")
    old_key = team.read("hub1")["guest-key"]
    team.desk.succeed("guest new-key hub1")
    team.desk.succeed("owners replace")
    assert old_key in team.desk.key.read_record(NET).revoked_guests


def test_a_move_does_not_hide_that_a_guest_gets_more_time(team: Team) -> None:
    assert team.try_add("bob-mac", "--expires 7d").status == 0
    move_guests(team, "web1")
    team.commit(re.sub("expires = .*", "", team.desk.file.read_text()))
    assert re.search("bob-mac .*EXTENDED", team.desk.run("plan").out)


# --- A former hub that was down during the move


@pytest.fixture
def moved(team: Team) -> Team:
    """web1 serves Bob's two devices, and hub1, which is still down, would too."""
    team.add("bob-mac", "bob-phone")
    team.hub1.faults[""] = lambda: TIMED_OUT
    move_guests(team, "web1")
    team.desk.succeed("trust")
    team.desk.run("apply")
    assert len(team.web1.guests) == len(team.hub1.guests) == 2
    return team


def test_a_revocation_names_the_former_hub_and_status_fails_once_that_is_back(moved: Team) -> None:
    moved.hub1.is_joined = False
    moved.web1.others = [
        Member(name=Name("hub1"), state="failed", address=moved.hub1.address, subnets=(moved.hub1.guest_interface.net,))
    ]
    assert re.search("warning.* hub1 .*bob-phone", moved.desk.succeed("revoke bob-phone").screen)

    moved.hub1.is_joined = True
    moved.hub1.faults.clear()
    guests = json.loads(moved.desk.run("status --json").out)["guests"]
    assert [(guest["via"], guest["file"]) for guest in guests if guest["name"] == "bob-phone"] == [("hub1", "revoked")]


def test_access_lists_nothing_through_a_hub_whose_packets_the_node_refuses(moved: Team) -> None:
    moved.hub1.faults.clear()
    (row,) = re.findall("(?m)^web1 .*", moved.desk.run("access --from bob-phone").out)
    assert "bob-phone" in row
    assert "hub1" not in row
