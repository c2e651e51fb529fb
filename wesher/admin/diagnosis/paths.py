"""Describe whether a tunnel is direct or relayed, and why, for `wesher status`, `why` and `ping`."""

from __future__ import annotations

from typing import Final

from wesher.admin.control.answers import ListedPeer, PathReason
from wesher.admin.control.public_answers import PublicPeer
from wesher.common.wording.text import format_duration

_REASONS: Final[dict[PathReason, tuple[str, str]]] = {
    "reachable":  ("", ""),
    "punched":    ("", " after NAT traversal"),
    "blocked":    ("direct path blocked", "no WireGuard packet got through directly at the last attempt"),
    "narrow":     ("direct MTU too low", "the direct path drops full-sized packets"),
    "idle":       ("idle", "both nodes are behind NAT, and only traffic makes them look for a direct path"),
    "trying":     ("trying direct", "NAT traversal is still in progress"),
    "failed":     ("NAT traversal failed", "NAT traversal has failed, probably due to a symmetric NAT or a firewall"),
    "lost":       ("direct path lost", "the direct path has stopped working"),
    "disabled":   ("no-direct here", "this node has no-direct set"),
    "declined":   ("no-direct there", "{name} has no-direct set"),
    "over_tcp":   ("over TCP", "UDP failed at the last attempt"),
    "peer_over_tcp": ("over TCP there", "{name} could only reach the relay over TCP at the last attempt"),
    "no_address": ("no public address", "the two nodes have no public addresses of their own in the same IP version"),
    "unanswered": ("no answer to NAT traversal", "{name} or the relay has not answered during NAT traversal"),
}  # fmt: skip
"""The short and the long text for each reason."""


def summarize_path(peer: ListedPeer | PublicPeer) -> str:
    """Return a cell for a table, such as `84.57.1.10` (`direct` in the public view) or `via web1 (idle)`."""
    direct = peer.endpoint if isinstance(peer, ListedPeer) else peer.path
    where = str(direct or "-") if peer.relay is None else f"via {peer.relay}"
    reason = _REASONS[peer.path_reason][0] if peer.path_reason else ""
    return f"{where} ({reason})" if reason else where


def describe_path(peer: ListedPeer) -> str:
    """Return a phrase such as `direct to 84.57.1.10 after NAT traversal`, or an empty one if there is no path."""
    if peer.path is None or peer.path_reason is None:
        return ""
    reason = _REASONS[peer.path_reason][1].format(name=peer.name)
    route = f"direct to {peer.endpoint}" if peer.relay is None else f"relayed by {peer.relay}"
    if peer.path_reason == "over_tcp":
        return f"{route} over TCP, because {reason}"
    retry = "" if peer.direct_retry_s is None else f"; next attempt in {format_duration(peer.direct_retry_s)}"
    return f"{route}{reason}" if peer.relay is None else f"{route}, because {reason}{retry}"
