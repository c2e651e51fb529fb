"""Whatever a release has stored keeps opening, and that release can open what this one writes.

Each directory in stored/ is named after the commit whose release has written its files. Most are from a real mesh: hub1
and web1, the revoked node web9, the guest bob-phone, and the revoked guest bob-lost. Never edit them. When you raise a
format's version, add a directory.
"""

from __future__ import annotations

import json
import shutil
from dataclasses import asdict, replace
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from wesher.admin.connections import files as record_files
from wesher.admin.guests.retired import add_retired, read_guest_record
from wesher.admin.installer import layout
from wesher.admin.installer.supervisor import Trial
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity_record import IdentityRecord
from wesher.common.admission.encoding import encode_key
from wesher.common.connections.wording import to_public_json
from wesher.common.host.users import Credentials
from wesher.common.mesh_file.guests import Tunnel
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile
from wesher.common.rpc.protocol import Retired
from wesher.common.service.instance import Instance, read_env_file, read_variables
from wesher.common.state.file import StateFile
from wesher.gateway import guests
from wesher.gateway.exit_filter import format_exit_filter, parse_exit_filter
from wesher.launcher.identity import keys
from wesher.launcher.identity.node_name import RecordedName, read_record
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies, derive_public_key
from wesher.owner.local.trust import TrustFile, list_untrusted
from wesher.owner.remote.passwords import Passwords
from wesher.warden.record import BLOCKED_LINE_BYTES, NAMES_LINE_BYTES, Record

STORED = Path(__file__).with_name("stored")
FIRST, SECOND = "452a00d8", "d077ac9e"
WITH_RECORD = "785d1b64"

NET = ip_network("10.70.0.0/16")
MESH_FILE = "/root/mesh.toml"
GUESTS_PRIVATE_KEY = b"g" * 32

RELEASES_BY_VERSION = dict.fromkeys(StoredFile, (FIRST,)) | {
    StoredFile.TRUST: (FIRST, SECOND),
    StoredFile.RETIRED_GUESTS: (FIRST, SECOND),
    StoredFile.GUEST_KEY_COPY: (SECOND,),
    StoredFile.EXIT_FILTER: ("16b879d5",),
    StoredFile.CONNECTIONS: (WITH_RECORD,),
    StoredFile.CONNECTIONS_STATE: (WITH_RECORD,),
}
"""For each kind of file, the release that has the sample of version 1, that of version 2, and so on."""


@pytest.fixture(params=[FIRST, SECOND])
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def files(release: str, tmp_path: Path) -> Path:
    """A private copy of the release's files."""
    return Path(shutil.copytree(STORED / release, tmp_path / release))


def make_instance(files: Path) -> Instance:
    return cast(Instance, SimpleNamespace(retired_guests_file=str(files / "wesher.retired-guests")))


def make_key_copies(files: Path) -> KeyCopies:
    """Write the owner key that opens the sample."""
    key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
    private_format = serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
    public_format = serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    (files / "owner").touch(0o600)
    (files / "owner").write_bytes(key.private_bytes(*private_format))
    (files / "owner.pub").write_bytes(key.public_key().public_bytes(*public_format))
    return KeyCopies(OwnerKey(str(files / "owner")), NET)


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def edit_json(path: Path, *members: str, **additions: object) -> Any:
    """Add to the object that the `members` lead to, and return the file's new content."""
    content = inner = json.loads(path.read_text())
    for member in members:
        inner = inner[member]
    inner.update(additions)
    path.write_text(json.dumps(content, indent=2))
    return content


@pytest.mark.parametrize("kind", StoredFile, ids=lambda kind: kind.name)
def test_each_version_of_each_file_has_a_sample(kind: StoredFile) -> None:
    pattern = kind.file_name.replace("KEY", "owner").replace("INTERFACE", "wgoverlay").replace(".ID", ".*")
    pattern = pattern.replace("DAY", "????-??-??")
    assert len(RELEASES_BY_VERSION[kind]) == kind.version
    for release in RELEASES_BY_VERSION[kind]:
        assert list((STORED / release).glob(pattern))


# --- on the owner's computer


def test_the_mesh_file_is_still_trusted(files: Path) -> None:
    inventory = parse_mesh_file((files / "mesh.toml").read_bytes()).inventory
    trusted = TrustFile(str(files / "owner.trusted"), MESH_FILE).read()
    assert (list(trusted.nodes), list(trusted.guests)) == (["hub1", "web1"], ["bob-phone"])
    assert list(list_untrusted(trusted, inventory)) == []


def test_a_saved_entry_has_the_form_that_the_second_format_had(files: Path) -> None:
    path = files / "owner.trusted"
    expected = json.loads(path.read_text())[MESH_FILE]
    expected.setdefault("guest-keys", {})
    expected["guests"]["bob-phone"][5:] = [None]  # it never expires

    trust_file = TrustFile(str(path), MESH_FILE)
    trust_file.save(trust_file.read())
    assert json.loads(path.read_text()) == {MESH_FILE: expected | {"format": 2, "second-tunnels": {}}}


def test_a_second_hub_leaves_the_guests_in_the_form_that_earlier_releases_read(files: Path) -> None:
    path = files / "owner.trusted"
    trust_file = TrustFile(str(path), MESH_FILE)
    trusted = trust_file.read()
    trust_file.save(trusted)
    before = json.loads(path.read_text())[MESH_FILE]

    guest = trusted.guests["bob-phone"]
    second = Tunnel("web1", bytes([3] * 32), IPv4Address("172.31.88.2"))
    guests = {"bob-phone": guest._replace(tunnels=(*guest.tunnels, second))}
    trust_file.save(replace(trusted, guests=guests))
    assert trust_file.read().guests == guests
    assert json.loads(path.read_text())[MESH_FILE] | {"second-tunnels": {}} == before


def test_the_owners_record_has_the_revoked_node(files: Path) -> None:
    record = OwnerKey(str(files / "owner")).read_record(NET)
    assert sorted(record.names.values()) == ["auto-*", "hub1", "web1", "web9"]
    assert [record.names[key] for key in record.revoked] == ["web9"]


def test_hosts_still_share_their_sudo_password(files: Path) -> None:
    assert Passwords(str(files / "owner.sudo"))._read_groups() == [["anna@hub1", "anna@web1"]]


@pytest.mark.parametrize("release", [SECOND])
def test_the_copy_of_a_guest_key_opens(files: Path) -> None:
    assert make_key_copies(files).open(derive_public_key(GUESTS_PRIVATE_KEY)) == GUESTS_PRIVATE_KEY


# --- on a node


def test_the_state_is_written_back_as_it_was(files: Path) -> None:
    path = files / "wgoverlay.json"
    before = json.loads(path.read_text())
    file = StateFile(str(path))
    state = file.load()
    assert state is not None
    assert (state.remark, file.save(state), json.loads(path.read_text())) == (None, None, before)
    assert {node.name: node.last_state.name for node in state.nodes} == {"web1": "ALIVE", "web9": "REVOKED"}


def test_a_revoked_guest_stays_revoked_and_the_record_gets_the_second_format(files: Path) -> None:
    path = files / "wesher.retired-guests"
    text = path.read_text()
    before = read_guest_record(make_instance(files))
    assert (before.problem, len(before.retired.keys), len(before.retired.addresses)) == ("", 1, 1)
    assert path.read_text() == text  # so the previous release can read it after a failed upgrade

    add_retired(make_instance(files), Retired(keys=(b"k" * 32,)))
    heading = (STORED / SECOND / path.name).read_text().splitlines()[0]
    assert path.read_text().splitlines() == [heading, *text.splitlines()[1:], encode_key(b"k" * 32)]
    assert read_guest_record(make_instance(files)).retired.keys == (*before.retired.keys, b"k" * 32)


def test_the_guests_are_written_back_as_they_were(files: Path) -> None:
    text = (files / "wesher-guests.conf").read_text()
    (guest,) = guests.read_guests(text)
    assert (guest.name, guest.reach, guest.is_from_file) == ("bob-phone", (NET,), True)
    assert (guests.read_claim(text), guests.read_link(text).port) == (("wesher", 51821), 51821)
    assert guests.add_guest(guests.remove_all_peers(text), guest).strip() == text.strip()


def test_the_exit_filter_is_written_back_as_it_was() -> None:
    text = (STORED / "16b879d5" / "wesher-guests.exit-filter").read_text()
    exit_filter = parse_exit_filter(text)
    address = IPv4Address("45.33.104.10")
    assert [port for port in (22, 80, 443) if exit_filter.is_open("bob-phone", address, port)] == [80, 443]
    assert format_exit_filter(exit_filter) == text


@pytest.mark.parametrize("release", [WITH_RECORD])
def test_the_record_of_connections_has_its_entries_and_is_written_back_as_it_was(files: Path) -> None:
    entries = [to_public_json(entry) for entry in record_files.read_entries(str(files), since=0)]
    assert [(entry["type"], entry["source"], entry.get("count"), entry.get("rule")) for entry in entries] == [
        ("connection", "web1", 3, "web*:5432"),
        ("visit", "bob-phone", None, None),
        ("connection", "bob-phone", 1, None),
        ("gap", None, None, None),
    ]

    before = json.loads((files / "coverage.json").read_text())
    later_members = {"routed_since": [], "timekeeping": None, "surroundings": None}
    state = record_files.read_state(str(files))
    assert state is not None
    record_files.write_state(str(files), state)
    assert json.loads((files / "coverage.json").read_text()) == before | later_members


def test_the_settings_have_no_mistake(files: Path) -> None:
    assert read_variables(read_env_file(str(files / "wesher")))["WESHER_ALLOW"] == "anna:22,web*:5432"


def test_an_unfinished_change_of_identity_is_written_back_as_it_was(files: Path) -> None:
    before = (files / "wesher.identity").read_text()
    settings = SettingsFile(str(files / "wesher"), lock_path="")
    record = IdentityRecord.load(settings)
    assert record is not None
    record.save(settings)
    assert (record.old.name, record.new.name, (files / "wesher.identity").read_text()) == ("hub1", "hub2", before)


@pytest.mark.parametrize("addition", ["", " later"], ids=["as it is", "with another field"])
def test_the_node_keeps_its_keys_its_name_and_its_revocations(files: Path, addition: str) -> None:
    record = OwnerKey(str(files / "owner")).read_record(NET)
    key_file = files / "wgoverlay.key"
    append(key_file, addition.strip())
    user = Credentials(key_file.stat().st_uid, key_file.stat().st_gid)
    private_key = keys.read_node_key(str(key_file), user)
    assert private_key is not None
    assert record.names[encode_key(derive_public_key(private_key))] == "hub1"
    assert read_record(str(files), "wgoverlay") == RecordedName("hub1", is_approved=True)

    revoked_file = files / "wgoverlay.revoked"
    revoked_file.write_text(revoked_file.read_text().replace("\n", f"{addition}\n"))
    owners = parse_mesh_file((files / "mesh.toml").read_bytes()).inventory.owner_keys
    revoked, fd = keys._open_revoked_keys(str(revoked_file), cast(Any, SimpleNamespace(owners=owners, overlay_net=NET)))
    open(fd).close()
    assert set(map(encode_key, revoked)) == record.revoked

    state = StateFile(str(files / "wgoverlay.json")).load()
    assert state is not None
    assert keys.read_key_file(str(files / "wesher.cluster-key"), warn=lambda _: None) == state.cluster_key


def test_the_helper_finds_the_blocked_addresses_and_their_names(files: Path) -> None:
    with open(files / "wgoverlay.blocked") as blocked, open(files / "wgoverlay.names") as names:
        addresses = set(map(ip_address, Record(blocked.fileno(), BLOCKED_LINE_BYTES).saved))
        (line,) = Record(names.fileno(), NAMES_LINE_BYTES).saved
    assert addresses == OwnerKey(str(files / "owner")).read_record(NET).keys.keys()
    assert line.split()[1:3] == ["web1", "approved"]


def test_the_installer_finds_its_trial_and_its_files(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fields = json.loads((files / "trial.json").read_text())
    assert asdict(Trial(**fields)) == fields

    removed: set[str] = set()
    monkeypatch.setattr(layout, "_RECORD", str(files / "installed"))
    monkeypatch.setattr(layout, "ROOT", str(files))
    monkeypatch.setattr(layout, "_remove", removed.update)
    layout.remove_files(kept=())
    assert {"/usr/bin/wesher", "/usr/lib/systemd/system/wesher.service"} <= removed


# --- after a rollback

LATER = "written by a later version of wesher"
after_a_rollback = pytest.mark.parametrize("release", [SECOND])


@after_a_rollback
def test_additions_to_the_state_and_the_trust_file_survive_a_rewrite(files: Path) -> None:
    content = edit_json(files / "wgoverlay.json", "Wesher", LaterMember={"CamelCase": [1]})
    file = StateFile(str(files / "wgoverlay.json"))
    state = file.load()
    assert state is not None
    assert (state.remark, file.save(state)) == (None, None)
    assert json.loads((files / "wgoverlay.json").read_text()) == content

    edit_json(files / "owner.trusted", MESH_FILE, later=[1])
    trust_file = TrustFile(str(files / "owner.trusted"), MESH_FILE)
    trust_file.save(trust_file.read())
    assert json.loads((files / "owner.trusted").read_text())[MESH_FILE]["later"] == [1]


@after_a_rollback
def test_a_later_state_file_is_called_that_and_backed_up(files: Path) -> None:
    content = edit_json(files / "wgoverlay.json", "Wesher", Version=2)
    file = StateFile(str(files / "wgoverlay.json"))
    state = file.load()
    assert state is not None
    assert LATER in str(state.remark)
    assert json.loads(Path(str(file.save(state))).read_text()) == content


@after_a_rollback
@pytest.mark.parametrize(
    ("members", "additions"),
    [
        ((), {"format": 3}),
        ((MESH_FILE,), {"format": 3, "logins": 7}),
        ((MESH_FILE, "logins"), {"db1": ["db1", [], True, "", "another field"]}),
    ],
)
def test_a_later_trust_file_is_called_that_and_left_alone(
    files: Path, members: tuple[str, ...], additions: dict[str, object]
) -> None:
    trust_file = TrustFile(str(files / "owner.trusted"), MESH_FILE)
    trusted = trust_file.read()
    content = edit_json(files / "owner.trusted", *members, **additions)
    with pytest.raises(CommandError, match=LATER):
        trust_file.read()
    with pytest.raises(CommandError, match=LATER):
        trust_file.save(trusted)
    assert json.loads((files / "owner.trusted").read_text()) == content


@pytest.mark.parametrize(
    "damage",
    [
        {"publisher": "ssh-ed25519"},
        {"groups": {"@bob": [5]}},
        {"logins": {"db1": [None, [], True, ""]}},
        {"logins": {"db1": ["db1", [5], True, ""]}},
        {"guest-nets": {"hub1": ["10.63.92.0/22", [5, 51821]]}},
        {"guests": {"phone": ["hub1", encode_key(bytes(range(32))), "10.63.92.2", False, False, 10**30]}},
    ],
    ids=["publisher", "member", "destination", "wrapper", "endpoint", "expiry"],
)
def test_a_trust_file_with_a_value_of_the_wrong_kind_is_called_damaged(files: Path, damage: dict[str, object]) -> None:
    edit_json(files / "owner.trusted", MESH_FILE, **damage)
    with pytest.raises(CommandError, match="is damaged"):
        TrustFile(str(files / "owner.trusted"), MESH_FILE).read()


@pytest.mark.parametrize("text", [json.dumps({MESH_FILE: None}), "[" * 100_000], ids=["no entry", "nested"])
def test_a_trust_file_of_another_shape_is_called_damaged(tmp_path: Path, text: str) -> None:
    (tmp_path / "owner.trusted").write_text(text)
    with pytest.raises(CommandError, match="is damaged"):
        TrustFile(str(tmp_path / "owner.trusted"), MESH_FILE).read()


@after_a_rollback
@pytest.mark.parametrize("line", ["# wesher format 3", "suspended bob-phone"])
def test_a_later_record_of_guests_is_called_that_and_still_takes_revocations(files: Path, line: str) -> None:
    append(files / "wesher.retired-guests", f"{line}\n")
    add_retired(make_instance(files), Retired(keys=(b"k" * 32,)))
    record = read_guest_record(make_instance(files))
    assert LATER in record.problem
    assert len(record.retired.keys) == 2
    assert line in (files / "wesher.retired-guests").read_text()


@pytest.mark.parametrize("release", [WITH_RECORD])
def test_a_later_record_of_connections_is_called_that(files: Path) -> None:
    edit_json(files / "coverage.json", format=2)
    (files / "2200-01-01.log").write_text("# wesher format 2\n")
    with pytest.raises(LaterFormat):
        record_files.read_state(str(files))
    with pytest.raises(LaterFormat):
        list(record_files.read_entries(str(files), since=0))


@after_a_rollback
def test_every_other_later_file_is_called_that(files: Path) -> None:
    (key_copy,) = files.glob("owner.guest-key.*")
    key_copy.write_bytes(b"# wesher format 2\n" + key_copy.read_bytes())
    (files / "wesher.identity").write_text('{"format": 2}')
    for name in ("owner.signed", "owner.sudo", "wesher-guests.conf"):
        append(files / name, "# wesher format 2\n")

    for read in (
        lambda: make_key_copies(files).open(derive_public_key(GUESTS_PRIVATE_KEY)),
        lambda: IdentityRecord.load(SettingsFile(str(files / "wesher"), lock_path="")),
        lambda: OwnerKey(str(files / "owner")).read_record(NET),
        lambda: Passwords(str(files / "owner.sudo"))._read_groups(),
        lambda: guests.read_guests((files / "wesher-guests.conf").read_text()),
        lambda: parse_exit_filter('{"format": 2, "entries": []}'),
    ):
        with pytest.raises((CommandError, LaterFormat), match=LATER):
            read()
