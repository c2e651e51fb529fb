"""An application that keeps calling db1, and a server there that notes whether each call came through the mesh.

The application calls db1 by whichever name the shipped file gives it. The DNS knows `db1` too, so without a suffix, a
moment without the hosts line would show as a bypass.
"""

from __future__ import annotations

import re
from typing import Final

from tests.deploy.machine import CHECKOUT
from tests.kubernetes.machine import ContainerdMachine
from tests.lab import Node, until

_SERVER: Final = """
import socket, socketserver, sys
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        with socket.socket(type=socket.SOCK_DGRAM) as reply:  # an overlay address can be reached in cleartext too
            reply.connect(self.client_address)
            address = reply.getsockname()[0]
        sys.stdout.write(f"{address} {self.rfile.readline().decode().strip()}\\n")
        self.wfile.write(b"noted\\n")
socketserver.ThreadingTCPServer(("", 8080), Handler).serve_forever()
"""


def find_mesh_name(file: str) -> str:
    """Return the name that db1 has with this file from dist/container."""
    text = (CHECKOUT / "dist/container" / file).read_text()
    suffix = re.search(r"WESHER_HOSTS_SUFFIX(?:=|: |:-)(\w+)", text)
    return f"db1.{suffix[1]}" if suffix else "db1"


def make_call(name: str, word: str) -> str:
    """Return a command that tells the server at `name` the caller's host name and `word`, once."""
    return f"timeout 5 bash -ec 'exec 3<>/dev/tcp/{name}/8080; echo `uname -n` {word} >&3; read <&3'"


def make_application(name: str) -> list[str]:
    """Return a command that calls as its `first` instruction, `again` and again, and `last` in a slow shutdown."""
    script = f"""
        finish() {{ sleep 3; {make_call(name, "last")}; exit; }}
        trap finish TERM
        cat /etc/hosts
        {make_call(name, "first")}
        while sleep 0.3; do {make_call(name, "again")}; done"""
    return ["bash", "-c", script]


def await_blocking(machine: ContainerdMachine) -> None:
    """After a power cut, a host's names point to open addresses until the helper is back (security/fail-closed.md)."""
    until(lambda: machine.run("ip route show table all type unreachable"), 60, "the addresses are blocked again", 0.5)


class Witness:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._server = node.start_program("/usr/bin/python3", "-uc", _SERVER)

    def _list_calls(self, *, are_tunnelled: bool) -> list[str]:
        lines = (line.partition(" ") for line in self._server.stdout_text().splitlines())
        return [call for address, _, call in lines if (address != self._node.address) == are_tunnelled]

    def list_bypasses(self) -> list[str]:
        return self._list_calls(are_tunnelled=False)

    def count(self, caller: str, word: str) -> int:
        """Return how many such calls have come through the mesh."""
        return self._list_calls(are_tunnelled=True).count(f"{caller} {word}")

    def await_calls(self, caller: str) -> None:
        wanted = self.count(caller, "again") + 3
        until(lambda: self.count(caller, "again") >= wanted, 60, f"{caller} calls through the mesh")
