"""Sets of ports, as ranges. Port 0, which no rule can name, stands for the protocols other than TCP and UDP."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wesher.common.config.options import join_ports

Ports = tuple[tuple[int, int], ...]
"""Ranges, each as its first and last port."""

ALL_TRAFFIC: Final = ((0, 65535),)
ALL_PORTS: Final = ((1, 65535),)


def merge_ports(ports: Iterable[tuple[int, int]]) -> Ports:
    """Return the same ports as ranges in ascending order, of which no two overlap or touch."""
    return _invert(_invert(ports))


def subtract_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    """Return the `ports` that aren't among the `others`. The result is sorted, and none of its ranges touch."""
    return _invert((*_invert(ports), *others))


def intersect_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    return subtract_ports(ports, _invert(others))


def _invert(ports: Iterable[tuple[int, int]]) -> Ports:
    """Return the ranges from 0 to 65535 that the `ports` leave out."""
    past_the_end = (65536, 65536)  # so that the loop finds the last gap too
    gaps = []
    start = 0
    for first, last in (*sorted(ports), past_the_end):
        if start < first:
            gaps.append((start, first - 1))
        start = max(start, last + 1)
    return tuple(gaps)


def describe_ports(ports: Ports) -> str:
    """Return words such as `ports 80, 443`. If the `ports` include the other protocols, name what is left out."""
    lowest_port = ports[0][0]
    if lowest_port > 0:
        text = join_ports(ports).replace("+", ", ")
        return f"port {text}" if text.isdigit() else f"ports {text}"

    missing_ports = subtract_ports(ALL_TRAFFIC, ports)
    if missing_ports == ALL_PORTS:
        return "the protocols other than TCP and UDP"
    if missing_ports:
        return f"every port except {join_ports(missing_ports)}".replace("+", ", ")
    return "every port"
