"""Start meshes with an owner, and give signed statements to real daemons."""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.lab import Daemon, Node, until
from tests.lab.faults import Wording, as_wording, expect_cause
from tests.lab.mesh import ask, await_mesh, managed_names, peer_keys, public_key, send, start, status
from tests.lab.owner import Owner, as_argument
from wesher.admin.control.command_answers import AcceptedStatements, MemberList
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.faults import Fault

OWNER, OTHER_OWNER = Owner(), Owner(b"another owner has another key ..")
OWNED = "--owner", OWNER.option

Begin = Callable[..., Daemon]
"""`start` or `start_approved`."""


def publish(node: Node, *statements: SignedStatement) -> None:
    """Give signed statements to the daemon of `node`. Return when it has applied them. Raise CommandError if it refuses
    them."""
    send(node, AcceptedStatements, statements=[*map(as_argument, statements)])


def key_of(node: Node) -> bytes:
    """Return the public key of a node that runs."""
    until(lambda: status(node), 10, f"{node.name} is up")
    return base64.b64decode(public_key(node))


def gossip_key_of(node: Node) -> bytes:
    """Return the public gossip key of a node that runs."""
    until(lambda: status(node), 10, f"{node.name} is up")
    return base64.b64decode(status(node)["node"]["gossip_key"])


def certify(node: Node, owner: Owner = OWNER) -> SignedStatement:
    """Return a certificate for a running node, at its current overlay address."""
    return owner.approve(node.name, key_of(node), gossip_key_of(node), status(node)["node"]["overlay_addr"])


def approve(by: Node, *nodes: Node) -> None:
    """Sign the nodes, and give the certificates to the daemon of `by`."""
    publish(by, *map(certify, nodes))


def start_approved(node: Node, *arguments: str) -> Daemon:
    """Like `start`, with an owner who hands the node its certificate as soon as it is up."""
    daemon = start(node, *OWNED, *arguments)
    approve(node, node)
    return daemon


with_and_without_owner = pytest.mark.parametrize(
    "begin", [pytest.param(start, id="open"), pytest.param(start_approved, id="owned", marks=pytest.mark.full)]
)


def start_signed(nodes: Sequence[Node]) -> list[Daemon]:
    """Start a mesh of signed nodes."""
    first, *others = nodes
    running = [start(first, *OWNED), *(start(node, "--join", first.address, *OWNED) for node in others)]
    approve(first, *nodes)
    await_mesh(nodes)
    return running


def knows(node: Node, key: bytes, name: str) -> bool:
    """Return whether the node has a tunnel, a hosts line or a peer with this key or name."""
    has_tunnel = base64.b64encode(key).decode() in peer_keys(node)
    return has_tunnel or name in managed_names(node) or name in {peer["name"] for peer in status(node)["peers"]}


def list_members(node: Node, field: str = "state") -> dict[str, Any]:
    """Return one field of `wesher members --json`, by name."""
    return {member["name"]: member[field] for member in ask(node, MemberList)["members"]}


def problems(node: Node) -> str:
    """Return the texts of the node's problems."""
    return " ".join(map(str, status(node)["problems"]))


def is_turned_away(node: Node) -> bool:
    """Return whether the node has learned that its own key is revoked."""
    return expect_cause(Fault.KEY_REVOKED_HERE).is_in(problems(node))


def find(node: Node, words: str | Wording, *command: str) -> str:
    """Run a command until it prints a line with these words, and return this line."""
    found: list[str] = []

    def look() -> bool:
        lines = node.wesher(*(command or ("status", "--check")), check=False).stdout.splitlines()
        found[:] = [line for line in lines if as_wording(words).is_in(line)]
        return bool(found)

    until(look, 20, f"{node.name} prints: {words}")
    return found[0]
