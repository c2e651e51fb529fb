"""`wesher join --pod`: the two init containers that admit a pod with a token (dist/container/kustomize/sidecar).

The first turns the token into settings, before the agent and the helper start. The second runs beside them, signs the
node, and holds the application back until the tunnels work. No other container mounts the token.

All of wesher's containers share the variables of one ConfigMap. Those are the administrator's settings, and the token
only fills in the rest.
"""

from __future__ import annotations

import base64
import os
import time
from collections.abc import Mapping
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.joining.self_signing import SelfSigning, check_expiry, settle_owners
from wesher.admin.joining.service import InstalledService
from wesher.admin.joining.settings import list_mesh_settings, merge_settings
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import SETTABLE, check_value
from wesher.common.config.options import Contact, list_shared_contacts
from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.host.files import write_file
from wesher.common.host.users import Credentials
from wesher.common.output.messages import CommandError, warn
from wesher.common.service.instance import Settings
from wesher.common.service.systemd import Service
from wesher.common.wording.text import Name

WAIT_S: Final = 60.0
"""For the containers to start and the first tunnel to work. The kubelet then starts us again."""

_POLL_INTERVAL_S: Final = 0.5

_CONFIG_MAP: Final = "wesher's ConfigMap"

_OWN_CHOICES: Final = ("WESHER_JOIN", "WESHER_HOSTS_SUFFIX")
"""The settings in which the ConfigMap may differ from the token."""


def write_pod_files(directory: str, invitation: Invitation, environment: Mapping[str, str], host_name: str) -> None:
    """Write `settings`, for a shell to read, and `cluster-key`. Raises CommandError or ValueError."""
    invitation = _settle_owners(invitation, environment)
    if invitation.owners and "WESHER_ALLOW" not in environment:
        raise CommandError(
            f"this pod has no access rules; set WESHER_ALLOW in {_CONFIG_MAP}, to nothing if it may accept every node"
        )
    check_value(SETTABLE["allow"], ",".join(rule.strip() for rule in environment.get("WESHER_ALLOW", "").split(",")))
    if (grant := invitation.grant) is not None:
        check_expiry(grant)
        name = environment.get("WESHER_NODE_NAME") or host_name
        if not name.startswith(grant.prefix):
            raise CommandError(
                f"the token only admits nodes named {grant.prefix}*, but this pod is {Name(name)}; rename its "
                "workload, or create a token for its name"
            )
    # The helper reads these too, and would let the agent connect to a contact's port on loopback.
    contacts = list_shared_contacts(Contact(one.address, one.port) for one in invitation.contacts)
    values = list_mesh_settings(invitation) | {"WESHER_JOIN": ",".join(map(str, contacts))}
    values |= {name: "" for name in _OWN_CHOICES if environment.get(name)}
    own = "".join(f"{name}={environment[name]}\n" for name in values if environment.get(name))
    settings = merge_settings(_CONFIG_MAP, own, values, {}).removesuffix(own)
    try:
        write_file(f"{directory}/cluster-key", base64.b64encode(invitation.cluster_key), mode=0o440)
        write_file(f"{directory}/settings", settings.encode(), mode=0o444)
    except OSError as error:
        raise CommandError(f"cannot write to {directory}: {error.strerror}; mount a volume there") from None


def admit_pod(invitation: Invitation, environment: Mapping[str, str]) -> NodeStatus:
    """Sign the node if the token can, and return its status once the other nodes' names resolve. Raises UserError or
    ValueError."""
    pod = InstalledService("wesher", Service((), environment, {}, None), "", Credentials(os.getuid(), os.getgid()))
    signing = SelfSigning.of(pod, _settle_owners(invitation, environment))
    deadline, has_tunnel = time.monotonic() + WAIT_S, False
    while time.monotonic() < deadline:
        status = pod.read_status()
        if signing is not None and signing.sign(status):
            signing = None
        elif signing is None and status is not None:
            proofs = prove_tunnels([peer for peer in status.peers if peer.state == "alive"], pod.daemon).values()
            if not has_tunnel and any(proof.works for proof in proofs):
                # One node that is down must not keep the pod from starting.
                deadline, has_tunnel = time.monotonic() + MAX_DEFERRAL_S, True
            if has_tunnel and all(proof.works for proof in proofs):
                break
        time.sleep(_POLL_INTERVAL_S)

    status = pod.read_status()  # which only comes once the names of the working tunnels are written
    if status is None:
        raise CommandError("the node has not started; see the logs of the containers wesher-helper and wesher-agent")
    if signing is not None:
        raise CommandError("the node runs with the settings of another token; delete the pod")
    if not has_tunnel:
        for line in TunnelExaminer(pod.daemon).explain_status():
            warn(line)
        raise CommandError("no node has responded through its tunnel yet, so the application has to wait")
    return status


def _settle_owners(invitation: Invitation, environment: Mapping[str, str]) -> Invitation:
    return settle_owners(invitation, Settings(environment).parse("owner") or ())
