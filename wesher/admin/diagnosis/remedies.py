"""Fill in the parts of a fix that depend on this host: its service, and its name, key and key file.

For a node that is unapproved or revoked, the agent reports only the fault's code. A compromised agent could otherwise
get another key approved, or another file deleted, so the values come from the helper (service/running_helper.py).

If the helper isn't visible, for example because it runs in another container, we fall back on the agent's values, and
the fix tells the user to compare the key with the interface's.
"""

from __future__ import annotations

import shlex
from base64 import b64decode
from dataclasses import replace
from ipaddress import ip_address

from privhelper.bounds import Address, Network
from wesher.admin.control.answers import NodeStatus, OwnNode
from wesher.admin.control.daemon import Daemon
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.config.options import parse_address_range
from wesher.common.host.release import is_in_container
from wesher.common.service.running_helper import ConfiguredSettings, find_helper_service
from wesher.common.wording.advice import update_setup
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name
from wesher.warden.addressing import derive, is_derived


def complete_remedies(status: NodeStatus, daemon: Daemon) -> NodeStatus:
    """Return `status` with its fixes filled in for this host. From now on, all fixes name this host's service."""
    update_setup(service=find_helper_service(daemon.interface))
    return replace(status, problems=tuple(_complete_remedy(problem, status, daemon) for problem in status.problems))


def _complete_remedy(problem: Diagnosis, status: NodeStatus, daemon: Daemon) -> Diagnosis:
    """Fill in the key file for a revoked node, or the approve command for an unapproved one. Others are unchanged."""
    settings = daemon.settings
    if problem.fault is Fault.KEY_REVOKED_HERE:
        from wesher.launcher.identity.keys import locate_node_key  # noqa: PLC0415 - loads much of the launcher

        file = settings.find("key-file") or locate_node_key(settings.get_text("key-dir"), daemon.interface)
        return Fault.KEY_REVOKED_IN_FILE(file=shlex.quote(file))
    if problem.fault is Fault.NOT_SIGNED_HERE:
        return explain_approval(status, daemon)
    return problem


def explain_approval(status: NodeStatus, daemon: Daemon) -> Diagnosis:
    """Return the fault of an unapproved node, with the command that the owner must run to approve it.

    If the helper reports the node's name and keys, the fault offers two forms of that command: a short one with a
    fingerprint, and a long one that spells out the keys.
    """
    settings = daemon.settings
    node = status.node
    net = settings.recall_all().parse("overlay-net")
    name = settings.find("node-name")
    key = settings.find("public-key")
    gossip_key = settings.find("gossip-key")
    if name is None or key is None or gossip_key is None:
        return _explain_unconfirmed_approval(node, net, daemon.interface)

    address_argument = _choose_address_argument(settings, net, name, node.overlay_addr)
    signed_address = _compute_signed_address(net, name, address_argument)
    fingerprint = make_fingerprint(name, b64decode(key), b64decode(gossip_key), signed_address)

    short_command = _make_approve_command(Name(name), fingerprint, address_argument)
    long_command = _make_approve_command(Name(name), _join_keys(key, gossip_key), address_argument)
    short_arguments = short_command.removeprefix("wesher-owner ")  # the fault's text already names the program
    return Fault.NOT_SIGNED_YET(approval=short_arguments, command=long_command)


def _compute_signed_address(net: Network, name: str, address_argument: str) -> Address:
    """Return the address that an approve command signs: its argument, or else the first one derived from `name`."""
    if address_argument:
        return ip_address(address_argument)
    return derive(net, name.encode(), attempt=0)


def _choose_address_argument(settings: ConfiguredSettings, net: Network, name: str, reported: Address) -> str:
    """Return the address for the approve command, or "" to approve the first address that is derived from `name`.

    The configured address comes first. The agent may lie, so the address that it has `reported` is only used if it can
    be derived from the name.
    """
    configured = settings.find("address")
    is_reported_plausible = is_derived(_read_own_range(settings, net), name.encode(), reported)
    if configured:
        return configured
    if is_reported_plausible:
        return _describe_given_address(net, Name(name), reported)
    return ""


def _explain_unconfirmed_approval(node: OwnNode, net: Network, interface: str) -> Diagnosis:
    """Like `explain_approval`, if the helper isn't visible and only the agent's values are available."""
    if is_in_container():  # the images have no `wg` to check the agent's answer with
        return Fault.NOT_SIGNED_UNSEEN()
    address = _describe_given_address(net, node.name, node.overlay_addr)
    keys = _join_keys(node.public_key, node.gossip_key or "")
    return Fault.NOT_SIGNED_UNPROVEN(command=_make_approve_command(node.name, keys, address), interface=interface)


def _read_own_range(settings: ConfiguredSettings, net: Network) -> Network:
    """Return the network in which this node derives its addresses, given the overlay net."""
    text = settings.find("address-range")
    return parse_address_range(text) if text else net


def _join_keys(public_key: str, gossip_key: str) -> str:
    """Return the KEY of `wesher-owner approve`: a node's two public keys, each in base64, as one word."""
    return f"{public_key}{gossip_key}"


def _describe_given_address(net: Network, name: Name, address: Address) -> str:
    """Return the address as an argument for `wesher-owner approve`, or "" if it is the name's first choice."""
    return "" if address == derive(net, name.raw.encode(), attempt=0) else str(address)


def _make_approve_command(name: Name, keys: str, address: str) -> str:
    """Return the command with which the owner approves a node. `keys` may be a fingerprint, and `address` empty."""
    words = ("wesher-owner approve", name.argument, keys, address)
    return " ".join(word for word in words if word)
