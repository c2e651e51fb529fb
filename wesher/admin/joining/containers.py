"""Write a token's settings to files for the helper's and the agent's containers (docs/guides/containers.md)."""

from __future__ import annotations

import base64
from contextlib import ExitStack
from typing import Final

from wesher.admin.joining.settings import check_owner, list_mesh_settings, merge_settings
from wesher.common.admission.token import Invitation
from wesher.common.host.files import prepare_file, read_text
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import read_variables

AGENT_UID_IN_IMAGES: Final = 61001  # from dist/container/Containerfile


def write_container_files(directory: str, invitation: Invitation) -> None:
    """Write helper.env, agent.env and cluster-key. All three are prepared before any is replaced. Raises
    CommandError."""
    if invitation.grant is not None:
        raise CommandError(
            "--files cannot use an autoscaling token, whose key is never written to disk; use a plain "
            "token, and have the owner approve the node"
        )
    helper = list_mesh_settings(invitation)
    agent = {
        "WESHER_CLUSTER_KEY_FILE": "/run/secrets/cluster-key",
        "WESHER_CLUSTER_PORT": helper["WESHER_CLUSTER_PORT"],
        "WESHER_JOIN": ",".join(f"[{host}]:{port}" if port else f"[{host}]" for _, host, port in invitation.contacts),
        "WESHER_OWNER": helper["WESHER_OWNER"],
    }
    key, key_file = base64.b64encode(invitation.cluster_key).decode("ascii"), f"{directory}/cluster-key"
    try:
        if (read_text(key_file) or key).strip() != key:
            raise CommandError(f"{key_file} holds the key of another mesh; move it away")
        if invitation.needs_rules and "WESHER_ALLOW" not in read_variables(read_text(f"{directory}/helper.env")):
            raise CommandError(
                "this mesh uses access rules, so nothing was written; first put this node's into helper.env, as in "
                "WESHER_ALLOW=anna:22, or leave the value empty if it may accept every node"
            )
        with ExitStack() as files:
            changes = [files.enter_context(prepare_file(key_file, f"{key}\n", mode=0o400, owner=AGENT_UID_IN_IMAGES))]
            for path, values in ((f"{directory}/agent.env", agent), (f"{directory}/helper.env", helper)):
                former = read_text(path)
                check_owner(path, read_variables(former).get("WESHER_OWNER", ""), values["WESHER_OWNER"])
                text = merge_settings(path, former, values, {})
                changes.append(files.enter_context(prepare_file(path, text)))
            for change in changes:
                change()
    except OSError as error:
        raise CommandError(
            f"cannot write to {directory}: {error.strerror}; pass a different directory to --files"
        ) from None
