"""`wesher join --files` writes the settings for containers. It keeps those of the administrator."""

from __future__ import annotations

import os
import select
import subprocess
import textwrap
from dataclasses import replace
from pathlib import Path

import pytest

from tests.lab import wesher_command
from tests.lab.owner import Owner
from wesher.common.admission.token import Invitation, TokenContact, encode_token

pytestmark = pytest.mark.root

TOKEN = Invitation(bytes(range(32)), (TokenContact("web1", "192.0.2.11"),), "10.88.0.0/16", 7946, 51820)
AGENT = {"WESHER_CLUSTER_KEY_FILE=/run/secrets/cluster-key", "WESHER_JOIN=[192.0.2.11]"}


def join(directory: Path, invitation: Invitation) -> subprocess.CompletedProcess[str]:
    """Run the command with the token of `invitation`."""
    command = [wesher_command(), "join", "--files", str(directory)]
    return subprocess.run(command, input=encode_token(invitation), capture_output=True, text=True, check=False)


def read(directory: Path) -> dict[str, str]:
    """Return the text of each file."""
    return {path.name: path.read_text() for path in directory.iterdir()}


def read_lines(path: Path) -> set[str]:
    """Return the lines that are no comments."""
    return {line for line in path.read_text().splitlines() if not line.startswith("#")}


def test_a_second_token_replaces_the_settings_of_the_first(tmp_path: Path) -> None:
    """The administrator's own lines stay. Only the agent can read the key."""
    assert join(tmp_path, TOKEN).returncode == 0
    assert read_lines(tmp_path / "agent.env") == AGENT
    assert read_lines(tmp_path / "helper.env") == {"WESHER_OVERLAY_NET=10.88.0.0/16"}
    key = (tmp_path / "cluster-key").stat()
    assert (key.st_mode & 0o777, key.st_uid) == (0o400, 61001)

    with (tmp_path / "helper.env").open("a") as file:
        file.write("WESHER_MTU=1400\n")
    (tmp_path / "helper.env").chmod(0o640)
    os.symlink("/etc/passwd", tmp_path / "helper.env.wesher-new")  # of another program; it is replaced, not followed
    assert join(tmp_path, replace(TOKEN, overlay_net="10.0.0.0/8", hosts_suffix="lab")).returncode == 0
    assert read_lines(tmp_path / "helper.env") == {"WESHER_HOSTS_SUFFIX=lab", "WESHER_MTU=1400"}
    assert (tmp_path / "helper.env").stat().st_mode & 0o777 == 0o640
    assert {*read(tmp_path)} == {"agent.env", "helper.env", "cluster-key"}


@pytest.mark.covers("T-77")
@pytest.mark.parametrize(
    ("file", "own", "invitation", "reason"),
    [
        ("helper.env", "WESHER_MTU=1400", replace(TOKEN, overlay_net="198.51.100.0/24"), "the public overlay net"),
        ("helper.env", "WESHER_HOSTS_SUFFIX=corp", replace(TOKEN, hosts_suffix="lab"), "has WESHER_HOSTS_SUFFIX=corp"),
        ("helper.env", "WESHER_OVERLAY_NET=10.99.0.0/16", TOKEN, "has WESHER_OVERLAY_NET=10.99.0.0/16"),
        ("agent.env", "WESHER_JOIN=db1", TOKEN, "has WESHER_JOIN=db1"),
    ],
)
def test_a_token_contradicts_no_setting_of_the_administrator(
    tmp_path: Path, file: str, own: str, invitation: Invitation, reason: str
) -> None:
    """Such a token changes nothing."""
    (tmp_path / file).write_text(f"{own}\n")
    refused = join(tmp_path, invitation)
    assert refused.returncode == 1
    assert reason in refused.stderr
    assert read(tmp_path) == {file: f"{own}\n"}


@pytest.mark.covers("T-77")
@pytest.mark.smoke
def test_a_mesh_with_default_settings_gives_all_files(tmp_path: Path) -> None:
    """The commands for the containers name them, also an empty one."""
    assert join(tmp_path, replace(TOKEN, overlay_net="10.0.0.0/8")).returncode == 0
    assert {*read(tmp_path)} == {"agent.env", "helper.env", "cluster-key"}


def test_a_token_without_a_suffix_keeps_that_of_the_administrator(tmp_path: Path) -> None:
    """Also the public overlay net is accepted, because the administrator has set exactly this one."""
    text = "WESHER_HOSTS_SUFFIX=corp\nWESHER_OVERLAY_NET=198.51.100.7/24\n"
    (tmp_path / "helper.env").write_text(text)
    done = join(tmp_path, replace(TOKEN, overlay_net="198.51.100.0/24"))
    assert done.returncode == 0, done.stderr
    assert read(tmp_path)["helper.env"] == text


def test_no_token_replaces_the_owner(tmp_path: Path) -> None:
    """Everyone who has the cluster key can make a token with another owner, or without one. Both containers need it."""
    owned = replace(TOKEN, owners=(Owner().public_key,))
    assert join(tmp_path, owned).returncode == 0
    for file in ("agent.env", "helper.env"):
        assert f"WESHER_OWNER={Owner().option}" in read_lines(tmp_path / file)
    before = read(tmp_path)
    for owners, reason in (((bytes(32),), "the token has a different owner, but"), ((), "the token has no owner, but")):
        refused = join(tmp_path, replace(TOKEN, owners=owners))
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
        assert reason in refused.stderr
    assert read(tmp_path) == before


def test_a_terminal_passes_on_a_long_paste_and_leaves_nothing_for_the_shell(tmp_path: Path) -> None:
    """A terminal that collects lines cuts them after 4095 characters. A shell would run the lines after the token."""
    pasted = f"{'long text ' * 500}\n{textwrap.fill(encode_token(TOKEN), 50)}\nAnyone who has this line can join.\n"
    keyboard, terminal = os.openpty()
    command = [wesher_command(), "join", "--files", str(tmp_path)]
    with subprocess.Popen(command, stdin=terminal, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert process.stderr.read(7) == "Token: "
        os.write(keyboard, pasted.encode())
        assert process.wait() == 0, process.stderr.read()
    assert read_lines(tmp_path / "agent.env") == AGENT
    assert select.select([terminal], [], [], 0)[0] == [], os.read(terminal, 9000)
    assert select.select([keyboard], [], [], 0)[0] == [], os.read(keyboard, 9000)
    os.close(keyboard)
    os.close(terminal)


def test_the_agent_gets_the_port_of_a_contact(tmp_path: Path) -> None:
    assert join(tmp_path, replace(TOKEN, contacts=(TokenContact("web1", "2001:db8::1", 443),))).returncode == 0
    assert "WESHER_JOIN=[2001:db8::1]:443" in read_lines(tmp_path / "agent.env")


@pytest.mark.parametrize("rules", ["", "anna:22"])
def test_a_token_for_a_mesh_with_access_rules_needs_them_to_be_set_or_left_empty(tmp_path: Path, rules: str) -> None:
    token = replace(TOKEN, owners=(Owner().public_key,), needs_rules=True)
    assert (join(tmp_path, token).returncode, read(tmp_path)) == (1, {})
    (tmp_path / "helper.env").write_text(f"WESHER_ALLOW={rules}\n")
    assert join(tmp_path, token).returncode == 0
