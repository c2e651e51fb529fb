"""The exact remedies if this node is not signed, or was evicted.

The agent reports only the fault. An attacker who controls it could otherwise have another key signed, or another file
removed. So name, key and file come from the helper's settings file (running_helper.py).

If the helper is not visible, for example because it runs in another container, the command has the agent's values. Then
the user must compare the key with that of the interface.
"""

from __future__ import annotations

import shlex
from dataclasses import replace

from privhelper.addressing import Address, Network, is_derived
from wesher.control.answers import NodeStatus
from wesher.control.daemon import Daemon
from wesher.faults import Diagnosis, Fault, qualify_commands, use_service
from wesher.host.running_helper import find_helper_service
from wesher.launcher.keys import locate_node_key
from wesher.options import parse_overlay_net
from wesher.text import Name


def complete_remedies(status: NodeStatus, daemon: Daemon) -> NodeStatus:
    """Return `status` with remedies that fit this host."""
    use_service(find_helper_service(daemon.interface))
    return replace(status, problems=tuple(_complete(problem, status, daemon) for problem in status.problems))


def _complete(problem: Diagnosis, status: NodeStatus, daemon: Daemon) -> Diagnosis:
    settings, interface = daemon.settings, daemon.interface
    if problem.fault is Fault.EVICTED_HERE:
        file = settings.find("key-file") or locate_node_key(settings.get_text("key-dir"), interface)
        return Fault.EVICTED_WITH_KEY(file=shlex.quote(file))
    if problem.fault is not Fault.NOT_SIGNED_HERE:
        return problem
    name, key = settings.find("node-name"), settings.find("public-key")
    if name is not None and key is not None:
        return Fault.NOT_SIGNED_YET(command=make_approve_command(Name(name), key, settings.find("address") or ""))
    node, net = status.node, parse_overlay_net(settings.get_text("overlay-net"))
    address = describe_given_address(net, node.name, node.overlay_addr)
    command = make_approve_command(node.name, node.public_key, address)
    return Fault.NOT_SIGNED_UNPROVEN(command=command, interface=interface)


def describe_given_address(net: Network, name: Name, address: Address) -> str:
    """Return the overlay address if it does not follow from the name, because the owner signs it too. Else return an
    empty text."""
    return "" if is_derived(net, name.raw.encode(), address) else str(address)


def make_approve_command(name: Name, public_key: str, address: str) -> str:
    """Return the command with which the owner signs a node. `address` is empty if it follows from the name."""
    return qualify_commands(" ".join(filter(None, ("sudo wesher approve", name.argument, public_key, address))))
