"""`wesher check` and saved data: the state file, the cluster key, the directories, and names for the hosts file."""

from __future__ import annotations

import base64
import os

import pytest

from tests.lab.owned_daemons import OWNER
from tests.unit.cli.saved_state import KEY, KEY_ONLY, KEY_TEXT, OTHER_KEY, save
from wesher.admin.readiness import network
from wesher.common.state.cluster_keys import ClusterKeys, advance_time, fingerprint, install_key, use_key
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedLocalNode, SavedNode, SavedState, render_state
from wesher.launcher import plan

NODES = (SavedNode("node-b", "192.0.2.2", None), SavedNode("a.b", "192.0.2.3", None))
OWN_STATE = SavedState(KEY, NODES, SavedLocalNode("node-a", 1, 0, 1))


def test_a_saved_state_is_described_without_its_key(run, get_findings, directory):
    """The text has the name of the node and the members. It also says that there is a key."""
    path = save(directory, OWN_STATE)
    text = f"{path}: the state of node-a: the cluster key, 2 nodes (node-b, a.b)"
    assert get_findings("state file") == [("ok", text)]
    assert get_findings("cluster key") == [("ok", "from the state file")]
    assert get_findings("join") == [("ok", "no --join: this node tries 2 saved nodes")]
    assert KEY_TEXT not in run()[1]


def test_a_state_file_of_a_node_with_another_name_is_a_warning(get_findings, directory):
    """The overlay address follows from the name."""
    path = save(directory, SavedState(KEY, (), SavedLocalNode("node-z", 1, 0, 1)))
    assert get_findings("state file")[0][0] == "ok"
    ((level, text),) = get_findings("state file")[1:]
    assert (level, text.startswith(f"{path} is from node node-z, but this node is node-a")) == ("warning", True)


def test_a_damaged_state_is_an_error_without_a_key_and_a_warning_with_one(get_findings, directory):
    """A start treats it in the same way. If a newer version has written the file, the known parts are used."""
    path = save(directory, b"rubbish")
    ((level, text),) = get_findings("state file")
    assert level == "error"
    assert text.startswith(f"state file {path}: not JSON: ")
    assert text.endswith("; run `sudo wesher join`, or pass --cluster-key, or --init to start a new mesh")
    key_file = directory / "key"
    key_file.write_text(KEY_TEXT)
    key_file.chmod(0o600)
    ((level, text),) = get_findings("state file", "--cluster-key-file", str(key_file))
    assert (level, text.startswith(f"{path}: not JSON: "), text.endswith("keep a copy of the file")) == (
        "warning",
        True,
        True,
    )
    save(directory, render_state(OWN_STATE).replace(b'"Version": 1', b'"Version": 99'))
    assert [level for level, _ in get_findings("state file")] == ["warning", "ok"]
    save(directory, render_state(OWN_STATE)[:150])
    assert [level for level, _ in get_findings("state file")] == ["warning", "ok"]


def test_without_a_state_file_a_start_makes_a_new_cluster(get_findings, directory):
    """With --init, it does so even if there is a file."""
    assert get_findings("state file") == [("ok", f"{directory}/state/wgoverlay.json does not exist yet")]
    assert get_findings("cluster key") == [("ok", "no key is set or saved, so wesher will generate one")]
    path = save(directory, OWN_STATE)
    assert get_findings("state file", "--init") == [
        ("ok", f"a new mesh, because --init is set; wesher will keep a copy of {path}")
    ]
    assert get_findings("cluster key", "--init")[0][1].startswith("no key is set or saved")


def test_a_state_file_that_is_too_large_to_copy_must_be_moved(get_findings, directory):
    """A start with --init would fail. Any other start could not save its state."""
    path = save(directory, OWN_STATE)
    os.truncate(path, MAX_STATE_FILE_BYTES + 1)
    text = f"{path} is larger than 16 MiB, so wesher will not write a new one; move it away"
    assert get_findings("state file", "--init") == [("error", text)]
    assert get_findings("state file")[0] == ("warning", text)  # the key in it still counts


def test_joining_without_a_cluster_key_is_a_warning(get_findings):
    """The node would generate a new key, which no other node has."""
    ((level, text),) = get_findings("cluster key", "--join", "127.0.0.1:1")
    assert (level, "joining needs the mesh's key" in text) == ("warning", True)


def test_the_origin_of_the_cluster_key_is_named(get_findings, directory):
    """There is also a warning if every user can read its file, or if the state file has a different key."""
    key_file = directory / "cluster-key"
    key_file.write_text(KEY_TEXT)
    key_file.chmod(0o600)
    option = ("--cluster-key-file", str(key_file))
    assert get_findings("cluster key", *option) == [("ok", f"given in {key_file}")]
    credential = get_findings("cluster key", env={"CREDENTIALS_DIRECTORY": str(directory)})
    assert credential == [("ok", f"given as a credential, {key_file}")]
    key_file.chmod(0o604)
    save(directory, SavedState(OTHER_KEY, (), None))
    (readable, given, another) = get_findings("cluster key", *option)
    assert readable == ("warning", f"every user can read the cluster key in {key_file}; run: chmod 600 {key_file}")
    assert given == ("ok", f"given in {key_file}")
    assert another[1].startswith("the state file has a different")
    key_file.write_text("c2VjcmV0")
    key_file.chmod(0o600)
    reason = "unsupported cluster key length; expected 32, got 6"
    assert get_findings("cluster key", *option) == [("error", f"cluster key file {key_file}: {reason}")]


def test_a_given_key_that_a_rotation_has_replaced_is_no_warning(get_findings, directory):
    """A start uses the saved key, which is newer, and makes no backup. If a rotation has only installed the given key,
    the start uses it."""
    key_file = directory / "cluster-key"
    key_file.write_text(KEY_TEXT)
    key_file.chmod(0o600)
    given, former = ("ok", f"given in {key_file}"), ClusterKeys.from_key(KEY)
    installed = install_key(former, OTHER_KEY, 217_000_000, 86_400)
    used = use_key(installed, fingerprint(OTHER_KEY))
    expired = advance_time(used, 86_400)
    for keys, how in ((used, "is being replaced"), (expired, "was replaced")):
        save(directory, SavedState(OTHER_KEY, (), None, keys=keys))
        fix = "update your configuration (wesher key show)"
        text = f"the given key {how} by a rotation, so wesher uses the newer one; {fix}"
        assert get_findings("cluster key", "--cluster-key-file", str(key_file)) == [given, ("ok", text)]
    save(directory, SavedState(KEY, (), None, keys=installed))
    key_file.write_text(base64.b64encode(OTHER_KEY).decode())
    assert get_findings("cluster key", "--cluster-key-file", str(key_file)) == [given]


def test_a_directory_that_can_neither_be_used_nor_made_is_an_error(get_findings, directory):
    """A start would report it with the same text."""
    split = ("--helper-socket", "/nonexistent")  # any user may be an agent
    assert get_findings("state directory", *split) == [("ok", f"{directory}/state will be created")]
    assert get_findings("runtime directory", *split) == [("ok", f"{directory}/run will be created")]
    save(directory, KEY_ONLY)
    assert get_findings("state directory", *split) == [("ok", f"{directory}/state can be used")]
    ((level, text),) = get_findings("state directory", *split, "--state-dir", f"{directory}/hosts")
    assert (level, text.startswith(f"directory {directory}/hosts cannot be used: Not a directory")) == ("error", True)
    ((level, text),) = get_findings("runtime directory", *split, "--runtime-dir", f"{directory}/hosts/run")
    assert (level, "/hosts/run cannot be created: Not a directory" in text) == ("error", True)


def test_a_directory_with_the_name_of_a_needed_file_is_reported(get_findings, directory):
    """With the name of the control socket, it prevents a start. With that of the next state file, nothing can be
    saved."""
    split = ("--helper-socket", "/nonexistent")
    (directory / "run" / "wgoverlay.sock").mkdir(parents=True)
    text = f"cannot create the control socket in {directory}/run: Is a directory"
    assert get_findings("runtime directory", *split)[-1] == ("error", text)
    (directory / "state" / "wgoverlay.json.new").mkdir(parents=True)
    start = f"{directory}/state/wgoverlay.json.new is a directory, so "
    assert get_findings("state file")[-1] == (
        "error",
        f"{start}a new cluster key would be lost; remove it, or supply a key",
    )
    save(directory, OWN_STATE)
    assert get_findings("state file")[-1] == ("warning", f"{start}known nodes will not be saved; remove it")


# --- the hosts file


def test_saved_members_that_get_no_hosts_line_are_named(get_findings, directory):
    """The file already has their names, or they are in another domain."""
    save(directory, SavedState(KEY, (*NODES, SavedNode("printer", "192.0.2.4", None)), None))
    writable = ("ok", f"{directory}/hosts can be written")
    taken = "printer: name belongs to this host, is an alias, or is already in the hosts file"
    outside = "a.b: name is outside this node's domain"
    assert get_findings("hosts file") == [
        writable,
        ("warning", f"names of saved nodes that will not be written: {outside}, {taken}"),
    ]
    suffixed = get_findings("hosts file", "--hosts-suffix", "mesh.example")
    assert suffixed == [writable, ("warning", f"names of saved nodes that will not be written: {outside}")]
    assert get_findings("hosts file", "--no-etc-hosts") == [("ok", "not managed, because --no-etc-hosts is set")]


def test_a_node_name_that_gets_no_hosts_line_on_other_nodes_is_a_warning(get_findings, directory, monkeypatch):
    """The hosts file of this node does not show the problem."""
    for name, reason in (
        ("a.b", "name is outside this node's domain"),
        ("wpad", None),
        ("node!a", "not a valid host name"),
    ):
        monkeypatch.setattr(plan.socket, "gethostname", lambda name=name: name)
        warnings = [
            text for level, text in get_findings("hosts file", "--hosts-suffix", "mesh.example") if level == "warning"
        ]
        assert [reason in text for text in warnings] == ([] if reason is None else [True])


def test_a_hosts_file_that_cannot_be_used_is_a_warning(get_findings, directory):
    """The daemon would start without it."""
    ((level, text),) = get_findings("hosts file", "--hosts-file", f"{directory}/none")
    assert (level, text.startswith(f"{directory}/none cannot be opened (No such file or directory)")) == (
        "warning",
        True,
    )
    ((level, text),) = get_findings("hosts file", "--hosts-file", str(directory))
    assert (level, "node names will not be written" in text) == ("warning", True)


def test_a_contact_that_is_saved_under_its_address_is_no_bad_name(get_findings, directory):
    save(directory, SavedState(KEY, (SavedNode("192.0.2.2", "192.0.2.2", None),), None))
    assert [level for level, _ in get_findings("hosts file")] == ["ok"]


@pytest.mark.parametrize(
    ("nodes", "rule", "level"), [((), "anna:22", "ok"), (NODES, "node-a+ci-*:22", "ok"), (NODES, "anna:22", "warning")]
)
def test_a_rule_is_only_doubted_if_the_names_are_known(get_findings, directory, monkeypatch, nodes, rule, level):
    monkeypatch.setattr(network, "has_capability", lambda _: False)
    save(directory, SavedState(KEY, nodes, None))
    assert get_findings("access rules", "--owner", OWNER.option, "--allow", rule)[-1][0] == level
