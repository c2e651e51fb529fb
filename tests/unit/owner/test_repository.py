"""Files next to the mesh file, which any commit can replace."""

from __future__ import annotations

import os
import subprocess
from hashlib import sha256
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import make_key
from wesher.common.mesh_file.inventory import OwnerEntry

RELEASE = "wesher-1.0.1-1-amd64.run"
BOB = OwnerEntry(make_key(), "bob@laptop")
INSIDE = (".", "..", "../other", "to-downloads", "links", "../../to-repository", "../../links")


@pytest.fixture(autouse=True)
def repository(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user is in repository/mesh, with the mesh file. Each directory has a release and a key, or links to them."""
    root = desk.directory
    for name in ("repository/.git", "repository/mesh/links", "repository/other", "downloads", "links"):
        (root / name).mkdir(parents=True)
    monkeypatch.chdir(root / "repository/mesh")
    monkeypatch.setattr(Desk, "file", Path("mesh.toml"))
    for name in (RELEASE, "bob.pub"):
        for place in (".", "..", "../other", "../../downloads"):
            Path(place, name).write_text(BOB.line)
        Path("links", name).symlink_to(root / "downloads" / name)
        (root / "links" / name).symlink_to(f"../repository/mesh/links/{name}")
    Path("to-downloads").symlink_to("../../downloads")
    (root / "to-repository").symlink_to("repository")
    desk.own("db1")
    desk.add_new_host("web1", is_installed=False)


@pytest.mark.parametrize("layout", ["plain", "submodule", "linked file"])
def test_no_key_or_release_is_read_from_the_work_tree_or_through_it(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    if layout == "submodule":
        Path(".git").write_text("gitdir: ../.git/modules/mesh")
    elif layout == "linked file":
        (link := desk.directory / "link.toml").symlink_to(desk.file.absolute())
        monkeypatch.setattr(Desk, "file", link)
        desk.succeed("trust")
    installing = (f"{command} {{}}/{RELEASE}" for command in ("upgrade", "add web1 --release", "init web1 --release"))
    for command in (*installing, "owners add {}/bob.pub", "--key {}/bob.pub trust"):
        for place in INSIDE:
            done = desk.run(command.format(place))
            assert (done.status, len(done.screen.splitlines()), desk.network.log) == (1, 1, []), (command, place)
        desk.succeed(command.format("../../downloads"))


def test_a_commit_cannot_swap_the_mesh_file_for_a_link(desk: Desk) -> None:
    desk.file.symlink_to(desk.file.rename("unreviewed"))
    assert [desk.run(words).status for words in ("plan --against unreviewed", "trust --yes", "apply")] == [1, 1, 1]


def test_a_release_in_the_work_tree_counts_once_the_trusted_publisher_has_signed_it(desk: Desk) -> None:
    Path("SHA256SUMS").write_text(f"{sha256(Path(RELEASE).read_bytes()).hexdigest()}  {RELEASE}\n")
    subprocess.run(["ssh-keygen", "-qY", "sign", "-n", "wesher-release", "-f", desk.key.path, "SHA256SUMS"], check=True)
    desk.file.write_text(f'publisher = "{desk.key.read_public().line}"\n{desk.file.read_text()}')
    assert [desk.run(words).status for words in (f"upgrade {RELEASE}", "trust", f"upgrade {RELEASE}")] == [1, 0, 0]


def test_an_owner_is_added_by_text_and_removed_by_name_or_fingerprint(desk: Desk) -> None:
    db1 = desk.network.hosts["db1"]
    for word in ("bob", "bob@laptop", BOB.fingerprint):
        desk.succeed(f"owners add '{BOB.line}'")
        assert (desk.run("owners remove bob.pub").status, BOB.key in db1.owners) == (1, True)
        desk.succeed(f"owners remove {word}")
        assert BOB.key not in db1.owners


@pytest.mark.parametrize(("machine", "fits"), [("x86_64", True), ("aarch64", False)])
def test_a_new_host_gets_this_computers_release_if_that_fits(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, machine: str, fits: bool
) -> None:
    (release := desk.directory / "1.0.0-1").mkdir()
    (release / "header.sh").write_text("#!/bin/sh\n")
    monkeypatch.setattr("wesher.owner.rollout.releases.find_release", lambda: str(release))
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "laptop", "", "", machine)))
    done = desk.run("add web1")
    assert (done.status == 0, desk.network.hosts["web1"].is_installed, "--release" not in done.screen) == (fits,) * 3
