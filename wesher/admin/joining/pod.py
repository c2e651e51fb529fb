"""`wesher join --pod`: the two init containers that admit a pod with a token (dist/container/kustomize/sidecar).

The first turns the token into settings, before the agent and the helper start. The second runs beside them, signs the
node, and holds the application back until the tunnels work. No other container mounts the token.

All of wesher's containers share the variables of one ConfigMap. Those are the administrator's settings, and the token
only fills in the rest.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Mapping
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.joining.self_signing import SelfSigning, check_expiry, settle_owners
from wesher.admin.joining.service import InstalledService
from wesher.admin.joining.settings import list_mesh_settings, merge_settings
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import SETTABLE, check_value
from wesher.common.config.options import Contact, list_shared_contacts
from wesher.common.config.settings import Settings
from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.host.files import write_file
from wesher.common.host.users import Credentials
from wesher.common.output.messages import CommandError, warn
from wesher.common.service.systemd import Service
from wesher.common.waiting import poll, retry
from wesher.common.wording.text import Name

WAIT_S: Final = 60.0
"""For the containers to start and the first tunnel to work. The kubelet then starts us again."""

_POLL_INTERVAL_S: Final = 0.5

_CONFIG_MAP: Final = "wesher's ConfigMap"

_OWN_CHOICES: Final = ("WESHER_JOIN", "WESHER_HOSTS_SUFFIX")
"""The settings in which the ConfigMap may differ from the token."""


def write_pod_files(directory: str, invitation: Invitation, environment: Mapping[str, str], host_name: str) -> None:
    """Write `settings`, for a shell to read, and `cluster-key`. Raises CommandError if the token doesn't fit the pod or
    a file can't be written, and ValueError for an invalid setting."""
    invitation = _settle_owners(invitation, environment)
    _check_rules(invitation, environment)
    if invitation.grant is not None:
        _check_grant(invitation.grant, environment.get("WESHER_NODE_NAME") or host_name)
    settings = _format_settings(invitation, environment)

    try:
        write_file(f"{directory}/cluster-key", base64.b64encode(invitation.cluster_key), mode=0o440)
        write_file(f"{directory}/settings", settings.encode(), mode=0o444)
    except OSError as error:
        raise CommandError(f"cannot write to {directory}: {error.strerror}; mount a volume there") from None


def _check_rules(invitation: Invitation, environment: Mapping[str, str]) -> None:
    """Raise CommandError if the mesh has owners but WESHER_ALLOW is missing, and ValueError if it is invalid."""
    if invitation.owners and "WESHER_ALLOW" not in environment:
        raise CommandError(
            f"this pod has no access rules; set WESHER_ALLOW in {_CONFIG_MAP}, to nothing if it may accept every node"
        )
    rules = [rule.strip() for rule in environment.get("WESHER_ALLOW", "").split(",")]
    check_value(SETTABLE["allow"], ",".join(rules))


def _check_grant(grant: Grant, name: str) -> None:
    """Raise CommandError if the token has expired, or doesn't admit a node called `name`."""
    check_expiry(grant)
    if not name.startswith(grant.prefix):
        raise CommandError(
            f"the token only admits nodes named {grant.prefix}*, but this pod is {Name(name)}; rename its "
            "workload, or create a token for its name"
        )


def _format_settings(invitation: Invitation, environment: Mapping[str, str]) -> str:
    """Return the lines for those of the token's settings that the ConfigMap leaves open. Raises CommandError like
    `merge_settings`."""
    # The helper reads these too, and would let the agent connect to a contact's port on loopback.
    contacts = list_shared_contacts(Contact(contact.address, contact.port) for contact in invitation.contacts)
    values = list_mesh_settings(invitation)
    values["WESHER_JOIN"] = ",".join(map(str, contacts))
    for name in _OWN_CHOICES:
        if environment.get(name):
            values[name] = ""

    # Merging with the ConfigMap's lines finds conflicts. It puts the new lines first, and only those are needed.
    config_map_lines = "".join(f"{name}={environment[name]}\n" for name in values if environment.get(name))
    return merge_settings(_CONFIG_MAP, config_map_lines, values, {}).removesuffix(config_map_lines)


def admit_pod(invitation: Invitation, environment: Mapping[str, str]) -> NodeStatus:
    """Sign the node's certificates if the token can sign, wait for its tunnels, and return its status.

    Raises UserError unless the node has started, is signed and has a tunnel within WAIT_S. Raises ValueError for an
    invalid setting.
    """
    # A pod has only an environment, and no systemd unit or settings file.
    unit = Service(words=(), variables=environment, settings={}, helper=None)
    pod = InstalledService(name="wesher", unit=unit, settings_file="", user=Credentials(os.getuid(), os.getgid()))
    signing = SelfSigning.of(pod, _settle_owners(invitation, environment))  # only an autoscaling token can sign

    is_signed = signing is None
    tunnels_work: list[bool] = []
    for _ in poll(WAIT_S, _POLL_INTERVAL_S):
        if signing is not None and not is_signed:
            is_signed = signing.sign(pod.read_status())
        if is_signed:
            tunnels_work = _test_tunnels(pod)
        if any(tunnels_work):
            break

    # The other tunnels only get a moment, because one node that is down must not keep the pod from starting.
    if any(tunnels_work) and not all(tunnels_work):
        retry(
            MAX_DEFERRAL_S, lambda: _test_tunnels(pod), lambda works: works and all(works), interval_s=_POLL_INTERVAL_S
        )

    # The agent only answers once the names of the peers with working tunnels are written. So after this call, the
    # application can resolve those names.
    status = pod.read_status()
    if status is None:
        raise CommandError("the node has not started; see the logs of the containers wesher-helper and wesher-agent")
    if not is_signed:  # the node is running, so the cause is that the helper's settings don't fit this token
        raise CommandError("the node runs with the settings of another token; delete the pod")
    if not any(tunnels_work):
        for finding in TunnelExaminer(pod.daemon).check_tunnels():
            warn(finding.text)
        raise CommandError("no node has responded through its tunnel yet, so the application has to wait")
    return status


def _test_tunnels(pod: InstalledService) -> list[bool]:
    """Return, for each live peer, whether its tunnel works. There are none while the agent doesn't answer."""
    status = pod.read_status()
    if status is None:
        return []
    live_peers = [peer for peer in status.peers if peer.state == "alive"]
    return [proof.works for proof in prove_tunnels(live_peers, pod.daemon).values()]


def _settle_owners(invitation: Invitation, environment: Mapping[str, str]) -> Invitation:
    return settle_owners(invitation, Settings(environment).parse("owner") or ())
