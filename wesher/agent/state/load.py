"""The saved state at the start of the daemon. It is read first, and changed only when nothing else can fail.

A cluster key in the options replaces the saved one, unless key rotation has replaced the key in the options since. If
the file cannot be read and no key is given, the start fails. A new cluster is made only if there never was one, or with
`--init`."""

from __future__ import annotations

import base64
import logging
import secrets
from dataclasses import replace

from wesher.agent.state.file import StateFile
from wesher.agent_config import AgentConfig
from wesher.faults import get_interface_option
from wesher.mesh.cluster_keys import ClusterKeys, apply_configured_key
from wesher.mesh.saved_state import SavedState, StateError
from wesher.wire.limits import CLUSTER_KEY_SIZE

log = logging.getLogger("agent")

EMPTY_STATE = SavedState(cluster_key=None, nodes=(), local_node=None)


class StartError(Exception):
    """The agent cannot run. The text is the reason, in one line."""


def read_state(config: AgentConfig, file: StateFile) -> SavedState:
    """Return the saved state. It is empty with --init, or without a usable file. Raise StartError if there is a file
    without a usable cluster key, and the options have no key either."""
    if config.init:
        return EMPTY_STATE
    try:
        saved = file.load()
    except StateError as error:
        if config.cluster_key is None:
            raise _build_no_key_error(file, str(error)) from None
        return replace(EMPTY_STATE, remark=str(error))
    if saved is not None and saved.cluster_key is None and config.cluster_key is None:
        raise _build_no_key_error(file, "it has no cluster key")
    return saved or EMPTY_STATE


def _build_no_key_error(file: StateFile, reason: str) -> StartError:
    fix = "run `sudo wesher join`, or give --cluster-key, or --init for a new cluster"
    return StartError(f"state file {file.path}: {reason}; {fix}")


def prepare_state(config: AgentConfig, file: StateFile, saved: SavedState) -> SavedState:
    """Return the state to continue with, and write it. Its key is the given, the saved, or a new one. Raise StartError
    if a new key cannot be written, because only this node has it, or if `--init` cannot copy the old file.
    Other write errors are only logged. A new key is printed if `config.show_key` is set."""
    if config.init:
        _back_up_file(file)
    known = config.cluster_key or saved.cluster_key
    remarks = [saved.remark] if saved.remark is not None else []
    keys = _choose_keys(config, saved, remarks)
    key = keys.primary.key
    state = replace(saved, cluster_key=key, keys=keys, remark=None)
    try:
        if (backup_path := file.save(state)) is not None:
            remarks.append(f"the former file is kept as {backup_path}")
    except OSError as error:
        reason = f"cannot be written: {error.strerror}"
        if known is None:
            raise StartError(
                f"state file {file.path} {reason}, so the cluster key would be lost; make it writable, or give a key"
            ) from None
        remarks.append(f"{reason}; wesher will try again")
    if remarks:
        log.warning("state file %s: %s", file.path, "; ".join(remarks))
    if known is None and config.show_key:
        print(f"new cluster key generated: {base64.b64encode(key).decode('ascii')}", flush=True)
    return state


def _choose_keys(config: AgentConfig, saved: SavedState, remarks: list[str]) -> ClusterKeys:
    """Return the keys to continue with. Add remarks about the state file to `remarks`, and log others."""
    if saved.cluster_key is None:
        return ClusterKeys.from_key(config.cluster_key or secrets.token_bytes(CLUSTER_KEY_SIZE))
    keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
    if config.cluster_key is None:
        return keys
    new, remark = apply_configured_key(keys, config.cluster_key)
    if remark is not None:
        log.warning(
            "the cluster key of --cluster-key, --cluster-key-file or WESHER_CLUSTER_KEY %s; give the newer one "
            "(wesher key show%s), or no key",
            remark,
            get_interface_option(),
        )
    elif new.primary.key != saved.cluster_key:
        remarks.append("the given cluster key replaces the saved one")
    return new


def _back_up_file(file: StateFile) -> None:
    try:
        backup_path = file.back_up()
    except OSError as error:
        raise StartError(f"--init: state file {file.path} cannot be copied: {error.strerror}") from None
    if backup_path is not None:
        log.warning("--init: the former state is kept as %s", backup_path)
