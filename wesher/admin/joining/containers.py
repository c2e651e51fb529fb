"""Write a token's settings to files for the helper's and the agent's containers (docs/guides/containers.md)."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final

from wesher.admin.joining.settings import check_owner, list_mesh_settings, merge_settings
from wesher.common.admission.token import Invitation, TokenContact
from wesher.common.host.files import prepare_file, read_text
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import read_variables

AGENT_UID_IN_IMAGES: Final = 61001  # from dist/container/Containerfile


def write_container_files(directory: str, invitation: Invitation) -> None:
    """Write helper.env, agent.env and cluster-key. Raises CommandError if the token doesn't suit containers or
    conflicts with the existing files, or if those can't be written."""
    if invitation.grant is not None:
        raise CommandError(
            "--files cannot use an autoscaling token, whose key is never written to disk; use a plain "
            "token, and have the owner approve the node"
        )

    helper_values = list_mesh_settings(invitation)
    agent_values = {
        "WESHER_CLUSTER_KEY_FILE": "/run/secrets/cluster-key",
        "WESHER_CLUSTER_PORT": helper_values["WESHER_CLUSTER_PORT"],
        "WESHER_JOIN": ",".join(_format_contact(contact) for contact in invitation.contacts),
        "WESHER_OWNER": helper_values["WESHER_OWNER"],
    }
    key = base64.b64encode(invitation.cluster_key).decode("ascii")

    try:
        _check_existing_files(directory, key, needs_rules=invitation.needs_rules)
        _replace_files(directory, key, {"agent.env": agent_values, "helper.env": helper_values})
    except OSError as error:
        raise CommandError(
            f"cannot write to {directory}: {error.strerror}; pass a different directory to --files"
        ) from None


def _format_contact(contact: TokenContact) -> str:
    return f"[{contact.address}]:{contact.port}" if contact.port else f"[{contact.address}]"


def _check_existing_files(directory: str, key: str, *, needs_rules: bool) -> None:
    """Raise CommandError if `directory` has another mesh's key, or lacks the access rules that this mesh needs."""
    key_file = f"{directory}/cluster-key"
    existing_key = read_text(key_file)
    if existing_key and existing_key.strip() != key:
        raise CommandError(f"{key_file} holds the key of another mesh; move it away")

    if needs_rules and "WESHER_ALLOW" not in read_variables(read_text(f"{directory}/helper.env")):
        raise CommandError(
            "this mesh uses access rules, so nothing was written; first put this node's into helper.env, as in "
            "WESHER_ALLOW=anna:22, or leave the value empty if it may accept every node"
        )


def _replace_files(directory: str, key: str, values_by_file: Mapping[str, Mapping[str, str]]) -> None:
    """Write the cluster key, and merge the values into their environment files. All files are prepared before any is
    replaced. Raises OSError, or CommandError if a file's settings conflict with the values."""
    with ExitStack() as stack:
        new_key_file = prepare_file(f"{directory}/cluster-key", f"{key}\n", mode=0o400, owner=AGENT_UID_IN_IMAGES)
        replacements = [stack.enter_context(new_key_file)]

        for name, values in values_by_file.items():
            path = f"{directory}/{name}"
            old_text = read_text(path)
            check_owner(path, read_variables(old_text).get("WESHER_OWNER", ""), values["WESHER_OWNER"])
            new_text = merge_settings(path, old_text, values, others={})
            replacements.append(stack.enter_context(prepare_file(path, new_text)))

        for replace in replacements:
            replace()
