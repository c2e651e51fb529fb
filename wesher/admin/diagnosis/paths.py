"""Describe whether a tunnel is direct or relayed, and why, for `wesher status`, `why` and `ping`."""

from __future__ import annotations

from wesher.admin.control.answers import ListedPeer
from wesher.admin.control.public_answers import PublicPeer
from wesher.common.wording.paths import PATH_REASONS
from wesher.common.wording.text import format_duration


def summarize_path(peer: ListedPeer | PublicPeer) -> str:
    """Return a cell for a table, such as `84.57.1.10` (`direct` in the public view) or `via web1 (idle)`."""
    if peer.relay is not None:
        cell = f"via {peer.relay}"
    elif isinstance(peer, ListedPeer):
        cell = str(peer.endpoint or "-")
    else:
        cell = peer.path or "-"

    if peer.path_reason:
        short_reason, _ = PATH_REASONS[peer.path_reason]
        if short_reason:
            cell += f" ({short_reason})"
    return cell


def describe_path(peer: ListedPeer) -> str:
    """Return a phrase such as `direct to 84.57.1.10 after NAT traversal`, or an empty one if there is no path."""
    if peer.path is None or peer.path_reason is None:
        return ""
    _, long_reason = PATH_REASONS[peer.path_reason]
    reason = long_reason.format(name=peer.name)
    route = f"direct to {peer.endpoint}" if peer.relay is None else f"relayed by {peer.relay}"

    if peer.path_reason == "over_tcp":
        return f"{route} over TCP, because {reason}"
    if peer.relay is None:
        return f"{route}{reason}"
    if peer.direct_retry_s is None:
        return f"{route}, because {reason}"
    return f"{route}, because {reason}; next attempt in {format_duration(peer.direct_retry_s)}"
