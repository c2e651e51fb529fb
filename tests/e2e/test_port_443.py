"""A machine joins from a network that lets out nothing but TCP port 443. tests/matrix has the same with reboots."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.diagnosis import why
from tests.e2e.test_tokens import SETTINGS, assert_refused, join
from tests.lab import Daemon, Lab, Node, Router, make_public, pages, until
from tests.lab.faults import expect, expect_cause
from tests.lab.mesh import USERS, start, status
from tests.lab.owned_daemons import start_approved
from wesher.common.admission.token import decode_token
from wesher.common.config.options import Contact
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

# dist/test.sh unpacks these.
NGINX: Final = Path("/var/cache/wesher/nginx/usr/sbin/nginx")
STREAM_MODULE: Final = Path("/var/cache/wesher/libnginx-mod-stream/usr/lib/nginx/modules/ngx_stream_module.so")


def redirect_port(server: Node) -> None:
    """Load the rule of wesher-443.service."""
    server.run("env", f"WESHER_USER={USERS}", "sh", "-c", (pages.ROOT / "dist/systemd/redirect-443").read_text())


def set_up(lab: Lab) -> tuple[Node, Node, Router]:
    """Return a running public server, a laptop, and the laptop's router."""
    server, laptop = lab.nodes
    make_public(server)
    router = Router(lab, [laptop])
    start(server)
    until(lambda: status(server), 10, "the server is up")
    return server, laptop, router


def invite(node: Node, *options: str) -> str:
    return node.wesher("invite", *options).stdout.strip()


@pytest.mark.cures("NO_PORT_ANSWERS")
def test_a_machine_joins_through_port_443_alone_and_passes_the_port_on(make_lab: Callable[[int], Lab]) -> None:
    server, laptop, hotel = set_up(make_lab(2))
    contact = Contact(server.address, 443)
    hotel.allow_only_tcp(443)
    token = invite(server, "--at", str(contact))
    assert_refused(join(laptop, token), expect(Fault.NO_PORT_ANSWERS, other_port=443, port=7946))

    redirect_port(server)
    prepared = join(laptop, token)
    assert prepared.returncode == 0, prepared
    assert prepared.stderr.splitlines() == [f"warning: join: {server.address}: " + expect(Fault.ONLY_TCP, port=7946)]
    assert f"\nWESHER_JOIN={contact}\n" in laptop.read(SETTINGS).decode()

    laptop.start_program(*shlex.split(prepared.stdout.splitlines()[-1])[1:])
    until(lambda: status(laptop), 10, "the laptop is up")
    assert " is in the mesh" in join(laptop, token).stdout
    until(lambda: server.ping(laptop.name), 10, "the server reaches the laptop")
    assert status(laptop)["problems"] == []
    assert decode_token(invite(laptop)).lasting_contacts == [contact]


@pytest.mark.cures("OTHER_PORT_SILENT")
def test_a_missing_redirect_gets_a_warning_at_home_and_keeps_nobody_out(make_lab: Callable[[int], Lab]) -> None:
    server, laptop, _ = set_up(make_lab(2))
    contact = f"{server.address}:443"
    fault = expect_cause(Fault.OTHER_PORT_SILENT, name=server.address, other_port=443, port=7946)
    prepared = join(laptop, invite(server, "--at", contact))
    assert (prepared.returncode, fault.is_in(prepared.stderr)) == (0, True), prepared

    laptop.start_program(*shlex.split(prepared.stdout.splitlines()[-1])[1:])
    until(lambda: laptop.ping(server.name), 20, "the laptop reaches the server")
    assert status(laptop)["problems"] == []
    assert fault.is_in(laptop.wesher("why", contact, check=False).stdout)
    redirect_port(server)
    assert laptop.wesher("why", contact, check=False).returncode == 0


@pytest.mark.needs(STREAM_MODULE.exists(), "nginx; run: sudo dist/test.sh tests/e2e/test_port_443.py")
@pytest.mark.parametrize("begin", [start, start_approved], ids=["open", "owned"])
def test_a_first_join_gets_its_tunnel_through_an_nginx_that_shares_the_port(
    make_lab: Callable[[int], Lab], begin: Callable[..., Daemon]
) -> None:
    server, laptop = (lab := make_lab(2)).nodes
    make_public(server)
    Router(lab, [laptop]).allow_only_tcp(443)
    (stream,) = pages.NEIGHBOURS.list_blocks("nginx")
    server.write("/run/nginx.conf", f"load_module {STREAM_MODULE}; daemon off; events {{}} {stream}".encode())
    server.start_program(str(NGINX), "-e", "stderr", "-c", "/run/nginx.conf")
    begin(server)
    until(lambda: status(server) and server.run("ss", "-Hltn", "sport = 443").stdout, 10, "both are up")

    begin(laptop, "--join", f"{server.address}:443")
    until(lambda: laptop.ping(server.name) and server.ping(laptop.name), 30, "the tunnel works")
    assert status(laptop)["node"]["hidden"]
    assert status(server)["node"]["gossip_addr"] == f"{server.address}:7946"


def test_a_laptop_that_does_not_know_port_443_yet_is_sent_to_the_guide(make_lab: Callable[[int], Lab]) -> None:
    """The server's ports are open, so being told to open them wouldn't help."""
    server, laptop, hotel = set_up(make_lab(2))
    start(laptop, "--join", server.address)
    until(lambda: laptop.ping(server.name), 20, "the laptop reaches the server")
    hotel.allow_only_tcp(443)
    assert pages.BLOCKED_UDP.path in why(laptop, server.name).remedy
