"""Which firewalls keep an upgrade from beginning. tests/deploy/test_only_the_tunnel.py has the real releases."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.test_served_guests import SERVE, tell
from tests.lab import Lab, Node, wesher_command
from tests.lab.mesh import start

pytestmark = pytest.mark.root

OBSTACLES: Final = Path(__file__).parents[2] / "dist/release/obstacles.sh"

INSTALL: Final = """mount -t tmpfs tmpfs /opt; mkdir -p /opt/wesher/current/bin /etc/default; touch /etc/default/wesher
ln -s "$0" /opt/wesher/current/bin/wesher"""


def is_refused(node: Node) -> bool:
    done = node.run("sh", "-ec", OBSTACLES.read_text(), check=False)
    assert (done.returncode != 0) == ("WESHER_FORWARD_FROM=" in done.stderr), done
    return done.returncode != 0


@pytest.mark.parametrize(
    ("rule", "is_obstacle"),
    [
        ('oifname "wgoverlay" masquerade', True),
        ('oifname { "eth0", "wgoverlay" } snat to 10.0.0.1', True),
        ('oifname != "wgoverlay" masquerade', False),
        ('oifname "wgoverlay" ct status snat counter', False),
    ],
)
def test_a_hub_is_upgraded_unless_root_masquerades_into_the_mesh(
    make_lab: Callable[[int], Lab], rule: str, is_obstacle: bool
) -> None:
    (node,) = make_lab(1).nodes
    start(node)
    tell(node, SERVE)
    node.run("sh", "-ec", INSTALL, "/bin/false")  # like the earlier release, it refuses --forward-from
    assert not is_refused(node)

    node.inside.nft(f"table ip own {{ chain out {{ type nat hook postrouting priority srcnat; {rule}; }}; }}")
    assert is_refused(node) == is_obstacle

    node.run("sh", "-ec", INSTALL, wesher_command())
    assert not is_refused(node)
