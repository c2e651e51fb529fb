"""Recognize the program that manages a firewall's table, because a rule that is added behind its back won't last."""

from __future__ import annotations

from enum import Enum, auto

from wesher.common.firewalls.foreign_rules import BaseChain


class Manager(Enum):
    FIREWALLD = auto()
    DOCKER = auto()
    UFW = auto()
    IPTABLES = auto()
    NFT = auto()


def recognize(base: BaseChain) -> Manager:
    """Return the program with which the administrator should open this chain."""
    if base.table == "firewalld":
        return Manager.FIREWALLD
    if base.program and base.hook == "forward" and "DOCKER-USER" in base.chains:  # Docker's rules come before ufw's
        return Manager.DOCKER
    if any(name.startswith("ufw") for name in base.chains):
        return Manager.UFW
    return recognize_editor(base)


def recognize_editor(base: BaseChain) -> Manager:
    """Return the program that edits this chain directly, for when its manager can't open it."""
    if base.program and base.name == base.hook.upper():
        return Manager.IPTABLES
    return Manager.NFT
