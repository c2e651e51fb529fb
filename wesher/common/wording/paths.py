"""Why a tunnel takes the path that it does."""

from typing import Final, Literal

PathReason = Literal[
    "over_tcp",  # for the tunnel itself, or the one to its relay
    "reachable", "punched",  # for a direct path; the others are those of mesh/traversal/attempts.py
    "blocked", "narrow", "idle", "trying", "failed", "lost", "disabled", "declined", "peer_over_tcp", "no_address",
    "unanswered",
]  # fmt: skip

PATH_REASONS: Final[dict[PathReason, tuple[str, str]]] = {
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
