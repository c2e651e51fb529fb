"""Tailscale as a yardstick, with its default settings, except that it neither uploads logs nor manages DNS.

The public server runs Headscale as the coordination server, which embeds Tailscale's own relay (DERP, over TLS) and
answers STUN. Tailscale also has a faster relay over UDP that you have to set up, so it is measured with that too.
"""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final

from tests.lab import Node, until
from tests.tools.bench.table import TAILSCALE

PORT: Final = 41641  # as in its systemd unit
PEER_RELAY_PORT: Final = 40000

_CERTIFICATE: Final = "/etc/headscale.crt"
_TLS_KEY: Final = "/etc/headscale.key"
_SERVER_CONFIG: Final = "/etc/headscale.yaml"
_POLICY: Final = "/etc/headscale-policy.json"
_LOGIN: Final = "/etc/tailscale-login.json"
_STATE: Final = "var/lib/tailscale/tailscaled.state"


@dataclass(frozen=True, slots=True)
class Tailscale:
    """The program `tailscaled`, which has `tailscale` and `headscale` next to it."""

    path: str
    has_peer_relay: bool

    tcp_port: ClassVar[int] = 443
    tunnel_program: ClassVar[str] = "tailscaled"

    @property
    def title(self) -> str:
        version = subprocess.check_output([self.path, "--version"], text=True).split()[0]
        variant = ", peer relay" if self.has_peer_relay else ""
        return f"{TAILSCALE} {version}{variant}"

    def start_mesh(self, server: Node, laptops: Sequence[Node]) -> None:
        """Start a mesh that `server` coordinates, and wait until every laptop pings that."""
        self.start_server(server, laptops)
        for node in laptops:
            self.start_laptop(node, server)
            self._await_address(node)
        for node in laptops:
            until(partial(node.ping, server.name), 60, f"{node.name} pings the server")

    def start_server(self, server: Node, laptops: Sequence[Node]) -> None:
        """Start Headscale and the server's own node, and give each laptop a login and the names of the others."""
        key = self._start_headscale(server)
        login = {"version": "alpha0", "serverURL": f"https://{server.address}", "authKey": key}
        for node in (server, *laptops):
            node.write(_CERTIFICATE, server.read(_CERTIFICATE))
            node.write(_LOGIN, json.dumps({**login, "acceptDNS": False, "locked": False}).encode())
            hosts = "".join(f"{_get_address(member)} {member.name}\n" for member in (server, *laptops))
            node.write_hosts(hosts.encode())
        self.start_laptop(server, server)
        self._await_address(server)
        if self.has_peer_relay:
            server.run(self._find("tailscale"), "set", f"--relay-server-port={PEER_RELAY_PORT}")

    def start_laptop(self, node: Node, _server: Node) -> None:
        """Start the daemon, which only has to log in the first time."""
        login = () if (node.inside.root / _STATE).exists() else (f"--config={_LOGIN}",)
        options = f"--state=/{_STATE}", f"--port={PORT}", "--no-logs-no-support", *login
        node.start_program(self.path, *options, env={"SSL_CERT_FILE": _CERTIFICATE})

    def await_path(self, node: Node, other: Node, *, is_direct: bool) -> None:
        """Every tunnel starts on DERP, so a transfer that began at once wouldn't show the speed of a better path."""
        if is_direct:
            path = "direct"
            mark = f":{PORT} in"
        else:
            path = "peer-relay" if self.has_peer_relay else "DERP"
            mark = f"via {path}"

        ping = partial(node.run, self._find("tailscale"), "ping", "--c=1", _get_address(other), check=False)
        until(lambda: mark in ping().stdout, 60, f"the path is {path}", 0.2)

    def _start_headscale(self, server: Node) -> str:
        """Return a key with which any number of nodes can log in."""
        server.run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
            *("-subj", "/CN=bench", "-addext", f"subjectAltName=IP:{server.address}"),
            *("-keyout", _TLS_KEY, "-out", _CERTIFICATE),
        )
        grants: list[dict[str, Any]] = [{"src": ["*"], "dst": ["*"], "ip": ["*"]}]
        if self.has_peer_relay:
            grants.append({"src": ["*"], "dst": [_get_address(server)], "app": {"tailscale.com/cap/relay": [{}]}})
        server.write(_POLICY, json.dumps({"grants": grants}).encode())
        server.write(_SERVER_CONFIG, json.dumps(_configure_headscale(server)).encode())
        headscale = self._find("headscale"), "--config", _SERVER_CONFIG
        server.start_program(*headscale, "serve")
        until(lambda: server.run("ss", "-Hltn", f"sport = :{self.tcp_port}").stdout, 30, "Headscale listens")
        server.run(*headscale, "users", "create", "bench")
        return server.run(*headscale, "preauthkeys", "create", "--user", "1", "--reusable").stdout.split()[-1]

    def _await_address(self, node: Node) -> None:
        show = partial(node.run, "ip", "address", "show", "to", _get_address(node))
        until(lambda: show().stdout, 60, f"{node.name} has logged in")

    def _find(self, program: str) -> str:
        return str(Path(self.path).with_name(program))


def _configure_headscale(server: Node) -> dict[str, Any]:
    relay = {
        "enabled": True,
        "region_id": 900,
        "region_code": "lab",
        "ipv4": server.address,
        "stun_listen_addr": "0.0.0.0:3478",
        "private_key_path": "/var/lib/derp.key",
    }
    return {
        "server_url": f"https://{server.address}",
        "listen_addr": f"0.0.0.0:{Tailscale.tcp_port}",
        "tls_cert_path": _CERTIFICATE,
        "tls_key_path": _TLS_KEY,
        "noise": {"private_key_path": "/var/lib/noise.key"},
        "prefixes": {"v4": "100.99.0.0/24", "v6": "fd7a:115c:a1e0::/48", "allocation": "sequential"},
        "derp": {"server": relay, "urls": []},
        "database": {"type": "sqlite", "sqlite": {"path": "/var/lib/headscale.sqlite"}},
        "policy": {"path": _POLICY},
        "dns": {"magic_dns": False, "override_local_dns": False},
        "disable_check_updates": True,
    }


def _get_address(node: Node) -> str:
    """Headscale hands out addresses in sequence, so the nodes have to log in in the order of their numbers."""
    return f"100.99.0.{node.number}"
