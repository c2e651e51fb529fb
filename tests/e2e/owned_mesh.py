"""Start meshes with an owner, and give signed statements to real daemons."""

from __future__ import annotations

import base64
from collections.abc import Sequence

from tests.e2e.mesh import await_mesh, public_key, send, start, status
from tests.lab import Daemon, Node, until
from tests.lab.owner import Owner, as_argument
from wesher.control.answers import AcceptedStatements
from wesher.wire.extensions import SignedStatement

OWNER, OTHER_OWNER = Owner(), Owner(b"another owner has another key ..")
OWNED = "--owner", OWNER.option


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


def approve(by: Node, *nodes: Node) -> None:
    """Sign the nodes, and give the certificates to the daemon of `by`."""
    publish(by, *(OWNER.approve(node.name, key_of(node), gossip_key_of(node)) for node in nodes))


def start_signed(nodes: Sequence[Node]) -> list[Daemon]:
    """Start a mesh of signed nodes."""
    first, *others = nodes
    running = [start(first, *OWNED), *(start(node, "--join", first.address, *OWNED) for node in others)]
    approve(first, *nodes)
    await_mesh(nodes)
    return running


def problems(node: Node) -> str:
    """Return the texts of the node's problems."""
    return " ".join(map(str, status(node)["problems"]))


def find(node: Node, words: str, *command: str) -> str:
    """Run a command until it prints a line with these words, and return this line."""
    found: list[str] = []

    def look() -> bool:
        lines = node.wesher(*(command or ("status", "--check")), check=False).stdout.splitlines()
        found[:] = [line for line in lines if words in line]
        return bool(found)

    until(look, 20, f"{node.name} prints: {words}")
    return found[0]
