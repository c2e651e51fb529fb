"""Nebula as a yardstick, with everything that its example configuration offers for NAT: punch, respond and a relay.

A tunnel starts on the path that answers first, which is the relay. Nebula then tries the direct one every 1,000
packets, and asks the lighthouse again every 5,000 (its hostmap.go), so a fair test has to send that many. Without a
relay it punches at once, which is why it is measured that way too.
"""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Final

from tests.lab import Node, until
from tests.tools.bench.table import NEBULA

PORT: Final = 4242
CONFIG_FILE: Final = "/etc/nebula.yml"

_EVERYTHING: Final = [{"port": "any", "proto": "any", "host": "any"}]


@dataclass(frozen=True, slots=True)
class Nebula:
    """The program `nebula`, which has `nebula-cert` next to it."""

    path: str
    has_relay: bool

    tunnel_program: ClassVar[str] = "nebula"

    @property
    def title(self) -> str:
        version = subprocess.check_output([self.path, "-version"], text=True).split()[-1]
        return f"{NEBULA} {version}{'' if self.has_relay else ', no relay'}"

    def start_mesh(self, server: Node, laptops: Sequence[Node]) -> None:
        """Start a mesh whose lighthouse is `server`, and wait until every laptop pings that."""
        self.start_server(server, laptops)
        for node in laptops:
            self.start_laptop(node, server)
        for node in laptops:
            until(partial(node.ping, server.name), 60, f"{node.name} pings the lighthouse")

    def start_server(self, server: Node, laptops: Sequence[Node]) -> None:
        """Give each node its certificate, its configuration and the names of the others, and start the lighthouse."""
        with TemporaryDirectory() as directory:
            run = partial(subprocess.run, cwd=directory, check=True)
            run([f"{self.path}-cert", "ca", "-name", "bench"])
            for node in (server, *laptops):
                run([f"{self.path}-cert", "sign", "-name", node.name, "-ip", f"{_get_address(node)}/24"])
                files = {"ca": "ca.crt", "cert": f"{node.name}.crt", "key": f"{node.name}.key"}
                pki = {field: Path(directory, name).read_text() for field, name in files.items()}
                node.write(CONFIG_FILE, json.dumps({"pki": pki, **self._configure(node, server)}).encode())
                hosts = "".join(f"{_get_address(member)} {member.name}\n" for member in (server, *laptops))
                node.write_hosts(hosts.encode())
        self.start_laptop(server, server)
        until(lambda: server.run("ss", "-Hlun").stdout, 20, "the lighthouse listens")

    def start_laptop(self, node: Node, _server: Node) -> None:
        node.start_program(self.path, "-config", CONFIG_FILE)

    def _configure(self, node: Node, server: Node) -> dict[str, Any]:
        lighthouses = [] if node is server else [_get_address(server)]
        port = PORT if node is server else 0  # as it recommends for laptops
        relay = {"am_relay": node is server, "relays": lighthouses} if self.has_relay else {}
        return {
            "static_host_map": {address: [f"{server.address}:{PORT}"] for address in lighthouses},
            "lighthouse": {"am_lighthouse": node is server, "hosts": lighthouses},
            "listen": {"host": "::", "port": port},
            "punchy": {"punch": True, "respond": True},
            "relay": relay,
            "tun": {"dev": "nebula1"},
            "firewall": {"inbound": _EVERYTHING, "outbound": _EVERYTHING},
        }


def _get_address(node: Node) -> str:
    return f"10.99.0.{node.number}"
