"""What `wesher status` shows: the daemon's answer, and what the helper and this host add to it.

Most nodes are healthy and use few features, so the rest is only imported where it is needed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple, TypeVar

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.control.public_answers import PublicStatus
from wesher.admin.diagnosis.host.settings_file import find_bad_settings_file
from wesher.common.findings import Finding, Severity, warning
from wesher.common.host.reader import delegate
from wesher.common.host.root_calls import RootCall
from wesher.common.wording.advice import update_setup
from wesher.common.wording.text import (
    abbreviate_list,
)

_Status = TypeVar("_Status", NodeStatus, PublicStatus)


class Details(NamedTuple):
    """What the agent doesn't know, or isn't trusted with. The public view has the first and the last.

    access_rules    the value of --allow
    admitted        the names of the mesh file's guests to which those rules open a port, as an abbreviated list
    approval        the arguments of wesher-owner with which a second owner can approve this node
    subnets         notes and warnings about accepted subnets that overlap this host's own networks
    problems        those of `read_settings_problems`
    """

    access_rules: str = ""
    admitted: str = ""
    approval: str = ""
    subnets: Sequence[Finding] = ()
    problems: Sequence[str] = ()


def read_status(daemon: Daemon) -> NodeStatus | PublicStatus:
    """Return as much of the daemon's status as this user may see, with fixes that suit this host."""
    answer = daemon.get_or_public_view(NodeStatus)
    if isinstance(answer, NodeStatus):
        if answer.problems or answer.refused:
            from wesher.admin.diagnosis.remedies import complete_remedies  # noqa: PLC0415

            answer = complete_remedies(answer, daemon)
        return _drop_stale_paths(answer)
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415

    update_setup(service=find_helper_service(daemon.interface))
    return _drop_stale_paths(answer.status)


def read_settings_problems(daemon: Daemon) -> list[str]:
    """Return why the node doesn't run with what root has written. Call it once before root is dropped."""
    return delegate(RootCall.INSPECT_SETTINGS, _describe_settings_faults, daemon.interface)()


def _describe_settings_faults(interface: str) -> list[str]:
    return [str(fault) for fault in find_bad_settings_file(interface)]


def _drop_stale_paths(status: _Status) -> _Status:
    """Return `status` without the paths to nodes that have failed or left. WireGuard still has their last endpoints,
    which `wesher why` tests, but nothing says that packets get there."""
    peers = []
    for peer in status.peers:
        if peer.state in ("alive", "suspect"):
            peers.append(peer)
        else:
            peers.append(replace(peer, path=None, path_reason=None, relay=None))
    return replace(status, peers=tuple(peers))


def read_details(status: NodeStatus | PublicStatus, daemon: Daemon) -> Details:
    """Return what to show next to `status`. The access rules come from the helper, which enforces them."""
    has_owner = status.node.approved is not None  # only then can there be rules
    access_rules = (daemon.settings.find("allow") or "") if has_owner else ""
    if not isinstance(status, NodeStatus):
        return Details(access_rules)

    admitted = ""
    if daemon.settings.find("guests"):
        from wesher.common.policy.policy import Policy  # noqa: PLC0415

        policy = Policy.of(daemon.settings.recall_all())
        admitted = abbreviate_list(sorted({guest.name for guest in policy.select_admitted(policy.guests)}))
    return Details(access_rules, admitted, _describe_approval(status, daemon), list(_review_subnets(status)))


def _describe_approval(status: NodeStatus, daemon: Daemon) -> str:
    """Return the arguments of wesher-owner with which a second owner can approve this node, or "" if none applies.

    With a second approval, the node stays in the mesh even if the owner who first approved it is removed.
    """
    if not status.node.approved:
        return ""
    owners = daemon.settings.find("owner") or ""
    has_several_owners = "," in owners
    if not has_several_owners:
        return ""
    is_signed_by_token = bool(daemon.settings.find("address-range"))  # the setting holds the token's range
    if is_signed_by_token:
        return ""

    from wesher.admin.diagnosis.remedies import explain_approval  # noqa: PLC0415

    return str(explain_approval(status, daemon).values.get("approval", ""))


def _review_subnets(status: NodeStatus) -> Iterator[Finding]:
    """Yield a note for each accepted subnet that this host is inside, and a warning for each other one that overlaps a
    local network. That is no problem, because the subnet works as it would anywhere else."""
    if not status.subnets:
        return
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415
    from wesher.launcher.routing.local_use import list_parts_in_use  # noqa: PLC0415
    from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps  # noqa: PLC0415

    update_setup(service=find_helper_service(str(status.node.interface)))  # for the fix
    subnets = SubnetSettings.of_helper(str(status.node.interface))
    for part in subnets.inside_parts:
        text = f"this host is inside {part}, and reaches it directly and unencrypted whenever it is attached to it"
        yield Finding(Severity.NOTE, text)
    for part in list_parts_in_use():
        yield Finding(Severity.NOTE, f"{part} goes to the local network, unencrypted, because of `wesher use-local`")
    for overlap in find_overlaps(subnets):
        yield warning(str(overlap))
