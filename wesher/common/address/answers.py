"""Which member's answer shows how others reach this node. mesh/address/nat.py explains the rules, and acts on it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import IntEnum, auto
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.wire.endpoint import is_private, is_same_link
from wesher.common.wire.extensions import AddressReport


class Distance(IntEnum):
    """How far away a member is, nearest first."""

    PRIVATE_LINK = auto()  # a private address on this node's link
    ROUTED = auto()  # a private address on another link
    PUBLIC_LINK = auto()  # a public address on this node's link
    INTERNET = auto()


class AddressAnswer(NamedTuple):
    """A member's report, and the address at which that member was asked."""

    asked: Address
    report: AddressReport


def choose_answer(
    answers: Iterable[AddressAnswer], own_ip: Address, is_of_this_host: Callable[[Address], bool]
) -> AddressAnswer:
    """Return the answer that counts for the host at `own_ip`, which is that of the farthest member."""

    def rank(answer: AddressAnswer) -> tuple[Distance, bool, bool]:
        distance = measure_distance(answer.asked, own_ip)
        sees_translation = distance is Distance.ROUTED and not is_of_this_host(answer.report.source)
        return distance, sees_translation, answer.report.is_reached

    return max(answers, key=rank)


def measure_distance(ip: Address, own_ip: Address) -> Distance:
    if is_private(ip):
        return Distance.PRIVATE_LINK if is_same_link(ip, own_ip) else Distance.ROUTED
    return Distance.PUBLIC_LINK if is_same_link(ip, own_ip) else Distance.INTERNET


def is_private_path(asked: Address, report: AddressReport) -> bool:
    """Return whether a request to a public address arrived from a private one. The member is then a neighbour, and
    doesn't see the address that a cloud translates."""
    return is_private(report.source) and not is_private(asked)


def is_proxied(asked: Address, report: AddressReport, own_ip: Address) -> bool:
    """Return whether the member seems to have called back a proxy of its own, instead of the host at `own_ip`."""
    return is_private_path(asked, report) and report.source != own_ip and not report.is_reached
