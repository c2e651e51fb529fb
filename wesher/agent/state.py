"""The state that a run starts with.

The state file is read first, and written only once nothing else can fail. A cluster key in the options replaces
the saved one, unless it has since been rotated out. If the file is unreadable and the options have no key, the agent
refuses to start: it founds a new mesh only if there never was one, or with `--init`.
"""

from __future__ import annotations

import base64
import logging
import secrets
from dataclasses import replace

from wesher.common.config.agent import AgentConfig
from wesher.common.state.cluster_keys import ClusterKeys, apply_configured_key
from wesher.common.state.file import (
    StartError,
    StateFile,
)
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.limits import CLUSTER_KEY_SIZE
from wesher.common.wording.advice import get_setup

log = logging.getLogger("agent")


def prepare_state(config: AgentConfig, file: StateFile, saved: SavedState) -> SavedState:
    """Settle on a cluster key (from the options, saved, or newly generated), save the state, and return it.

    Raise StartError if `--init` can't back up the old file, or if a new key can't be saved, since nobody else has it.
    Other write errors are only logged. A new key is printed if `config.show_key` is set.
    """
    if config.init:
        _back_up_for_init(file)

    is_new_key = not config.cluster_key and saved.cluster_key is None
    remarks = [saved.remark] if saved.remark is not None else []
    keys = _choose_keys(config, saved, remarks)
    key = keys.primary.key
    state = replace(saved, cluster_key=key, keys=keys, remark=None)

    try:
        backup_path = file.save(state)
        if backup_path is not None:
            remarks.append(f"the previous file was backed up to {backup_path}")
    except OSError as error:
        reason = f"cannot be written: {error.strerror}"
        if is_new_key:
            raise StartError(
                f"state file {file.path} {reason}, so the cluster key would be lost; make it writable, or pass a key"
            ) from None
        remarks.append(f"{reason}; will retry")

    if remarks:
        log.warning("state file %s: %s", file.path, "; ".join(remarks))
    if is_new_key and config.show_key:
        key_text = base64.b64encode(key).decode("ascii")
        print(f"new cluster key generated: {key_text}", flush=True)
    return state


def _choose_keys(config: AgentConfig, saved: SavedState, remarks: list[str]) -> ClusterKeys:
    """Return the configured or saved keys, or a new one. If the configured key replaces the saved one, add that to
    `remarks`, the warnings about the state file. If the configured key is obsolete, log a warning."""
    if saved.cluster_key is None:
        return ClusterKeys.from_key(config.cluster_key or secrets.token_bytes(CLUSTER_KEY_SIZE))
    keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
    if config.cluster_key is None:
        return keys

    new_keys, reason_to_ignore = apply_configured_key(keys, config.cluster_key)
    if reason_to_ignore is not None:  # a rotation has made the configured key obsolete
        log.warning(
            "the cluster key of --cluster-key, --cluster-key-file or WESHER_CLUSTER_KEY %s; set it to the newer "
            "key (wesher key show%s), or remove it",
            reason_to_ignore,
            get_setup().interface_option,
        )
    elif new_keys.primary.key != saved.cluster_key:
        remarks.append("the configured cluster key replaces the saved one")
    return new_keys


def _back_up_for_init(file: StateFile) -> None:
    """Back up the state file, if any, and log where to. Raise StartError on failure."""
    try:
        backup_path = file.back_up()
    except OSError as error:
        raise StartError(f"--init: state file {file.path} cannot be copied: {error.strerror}") from None
    if backup_path is not None:
        log.warning("--init: the previous state was backed up to %s", backup_path)
