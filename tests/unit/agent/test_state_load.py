"""The state file at the start of the agent. A file that cannot be copied is not lost, and a node with a key starts
anyway."""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.unit.agent.configs import config as agent_config
from wesher.agent.state import prepare_state
from wesher.common.state.cluster_keys import ClusterKeys, HeldKey
from wesher.common.state.file import EMPTY_STATE, StartError, StateFile, read_state
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedState, render_state

KEY = b"\x01" * 32


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Make a state file with a size of one TiB, which uses one block of the disk."""
    path = tmp_path / "wgoverlay.json"
    path.write_bytes(b"x")
    try:
        os.truncate(path, 1 << 40)
    except OSError:
        os.truncate(path, MAX_STATE_FILE_BYTES + 1)
    return path


def is_untouched(path: Path) -> bool:
    """Return whether the file is unchanged, and the only one in its directory."""
    return os.listdir(path.parent) == [path.name] and path.stat().st_size > MAX_STATE_FILE_BYTES


def test_a_node_with_a_key_starts_although_its_state_file_is_too_large(path, caplog):
    """A warning says what the user can do."""
    caplog.set_level(logging.WARNING)
    config = agent_config(cluster_key=KEY, init=False, state_file=str(path))
    file = StateFile(str(path))
    assert prepare_state(config, file, read_state(config, file)) == replace(
        EMPTY_STATE, cluster_key=KEY, keys=ClusterKeys.from_key(KEY)
    )
    assert caplog.messages == [
        f"state file {path}: larger than 16 MiB; cannot be written: the existing file is larger than 16 MiB, so move "
        "it away; will retry"
    ]
    assert is_untouched(path)


def test_the_key_in_a_file_that_is_too_large_is_used(path):
    """The same is true for any damaged file."""
    with path.open("r+b") as file:
        file.write(render_state(SavedState(KEY, (), None)))
    config = agent_config(cluster_key=None, init=False, state_file=str(path))
    file = StateFile(str(path))
    assert prepare_state(config, file, read_state(config, file)).cluster_key == KEY
    assert is_untouched(path)


def test_without_a_key_a_file_that_is_too_large_ends_the_start(path):
    """The key of the cluster may be in this file."""
    config = agent_config(cluster_key=None, init=False, state_file=str(path))
    with pytest.raises(StartError, match=r"larger than 16 MiB; run `sudo wesher join`, or pass --cluster-key"):
        read_state(config, StateFile(str(path)))
    assert is_untouched(path)


def test_init_is_refused_if_the_old_file_is_too_large_to_copy(path):
    """`--init` never destroys an old state."""
    config = agent_config(cluster_key=KEY, init=True, state_file=str(path))
    file = StateFile(str(path))
    reason = f"^--init: state file {path} cannot be copied: the existing file is larger than 16 MiB, so move it away$"
    with pytest.raises(StartError, match=reason):
        prepare_state(config, file, read_state(config, file))
    assert is_untouched(path)


SECOND = b"\x02" * 32


def save_rotated_keys(tmp_path: Path) -> StateFile:
    """Return the state file of a node whose cluster has replaced KEY by SECOND."""
    file = StateFile(str(tmp_path / "wgoverlay.json"))
    keys = ClusterKeys((HeldKey(SECOND, 216_000_000), HeldKey(KEY, seconds_left=60)))
    file.save(replace(EMPTY_STATE, cluster_key=SECOND, keys=keys))
    return file


def test_a_given_key_that_was_replaced_by_a_rotation_is_not_used(tmp_path, caplog):
    """The options are older than the state. A warning names the option."""
    file = save_rotated_keys(tmp_path)
    config = agent_config(cluster_key=KEY, init=False, state_file=file.path)
    state = prepare_state(config, file, read_state(config, file))
    assert state.cluster_key == SECOND
    assert state.keys is not None
    assert state.keys.raw_keys == (SECOND, KEY)
    (line,) = caplog.messages
    assert "--cluster-key-file" in line
    assert "wesher key show" in line
    assert not list(tmp_path.glob("*.*.*"))  # there is no backup


def test_a_given_key_of_another_cluster_replaces_the_saved_keys(tmp_path, caplog):
    """The original does the same."""
    file = save_rotated_keys(tmp_path)
    other = b"\x09" * 32
    config = agent_config(cluster_key=other, init=False, state_file=file.path)
    state = prepare_state(config, file, read_state(config, file))
    assert (state.cluster_key, state.keys) == (other, ClusterKeys.from_key(other))
    assert any("the configured cluster key replaces the saved one" in line for line in caplog.messages)
