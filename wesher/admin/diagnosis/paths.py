"""Describe whether a tunnel is direct or relayed, and why, for `wesher status`, `why` and `ping`."""

from __future__ import annotations

from wesher.admin.control.answers import ListedPeer
from wesher.admin.control.public_answers import PublicPeer
from wesher.common.wording.paths import PATH_REASONS
from wesher.common.wording.text import format_duration


def summarize_path(peer: ListedPeer | PublicPeer) -> str:
    """Return a cell for a table, such as `84.57.1.10` (`direct` in the public view) or `via web1 (idle)`."""
    direct = peer.endpoint if isinstance(peer, ListedPeer) else peer.path
    where = str(direct or "-") if peer.relay is None else f"via {peer.relay}"
    reason = PATH_REASONS[peer.path_reason][0] if peer.path_reason else ""
    return f"{where} ({reason})" if reason else where


def describe_path(peer: ListedPeer) -> str:
    """Return a phrase such as `direct to 84.57.1.10 after NAT traversal`, or an empty one if there is no path."""
    if peer.path is None or peer.path_reason is None:
        return ""
    reason = PATH_REASONS[peer.path_reason][1].format(name=peer.name)
    route = f"direct to {peer.endpoint}" if peer.relay is None else f"relayed by {peer.relay}"
    if peer.path_reason == "over_tcp":
        return f"{route} over TCP, because {reason}"
    retry = "" if peer.direct_retry_s is None else f"; next attempt in {format_duration(peer.direct_retry_s)}"
    return f"{route}{reason}" if peer.relay is None else f"{route}, because {reason}{retry}"
