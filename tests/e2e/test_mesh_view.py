"""The view of a mesh before a machine joins it: the addresses that lead to members, and a member with its name."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.lab import Cloud, Lab, Node, Router, make_public, until
from tests.lab.installation import find_python
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY, start, states, status

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

SCRIPT = """
import json, sys
from wesher.common.parsing.bounded_json import to_json
from wesher.admin.joining.mesh_view import view_mesh
from wesher.common.host.users import Credentials
from wesher.common.config.options import Contact
uid, hosts, key, name, own_key = json.loads(sys.argv[1])
contacts = [Contact(host, 7946) for host in hosts]
view = view_mesh(Credentials(uid, uid), contacts, bytes.fromhex(key), name, bytes.fromhex(own_key))
print(json.dumps(to_json(view)))
"""


def view(node: Node, hosts: Sequence[str], name: str, own_key: bytes = b"") -> dict[str, Any]:
    """Return the mesh as a machine called `name` sees it."""
    arguments = json.dumps([AGENT_UID, hosts, CLUSTER_KEY.hex(), name, own_key.hex()])
    found: dict[str, Any] = json.loads(node.run(find_python(), "-I", "-c", SCRIPT, arguments).stdout)
    return found


def list_contacts(found: dict[str, Any]) -> list[tuple[str, str]]:
    return [(contact["name"], contact["addr"]) for contact in found["contacts"]]


def test_a_machine_joins_at_the_first_address_that_accepts_a_connection(make_lab: Callable[[int], Lab]) -> None:
    """A token can have two addresses of one member. At home, the public one leads there. In this cloud, only the
    private one does. The member does not know its public address yet, and announces the other one."""
    lab = make_lab(3)
    first, neighbour, home = lab.nodes
    cloud = Cloud(lab, [first, neighbour], hairpin=False)
    Router(lab, [home])
    start(first)
    until(lambda: status(first), 10, "up")
    public, private = addresses = first.address, cloud.local_address(first)
    for machine, reached in ((home, public), (neighbour, private)):
        assert list_contacts(view(machine, addresses, machine.name)) == [(first.name, reached)]
    own_key = b64decode(status(first)["node"]["public_key"])
    assert list_contacts(view(first, addresses, first.name, own_key)) == []  # it is the only member itself


def test_a_hidden_member_keeps_its_name_and_is_no_contact(make_lab: Callable[[int], Lab]) -> None:
    """A new machine has no tunnel to it. So a public member finds out whether it is still there."""
    lab = make_lab(3)
    public, hidden, new = lab.nodes
    make_public(public)
    Router(lab, [hidden])
    Router(lab, [new])
    start(public)
    until(lambda: status(public), 10, "up")
    daemon = start(hidden, "--join", public.address)
    until(lambda: states(public) == {hidden.name: "alive"} and public.ping(hidden.name), 20, "both are members")
    found = view(new, [public.address], hidden.name.upper())
    assert list_contacts(found) == [(public.name, public.address)]
    assert found["namesake"] == {"name": hidden.name, "addr": status(hidden)["node"]["overlay_addr"]}
    assert view(new, [public.address], new.name)["namesake"] is None
    daemon.kill()
    assert view(new, [public.address], hidden.name)["namesake"] is None  # others still know it for some seconds


def test_a_machine_that_reaches_only_the_second_network_of_one_member_is_elsewhere(
    make_lab: Callable[[int], Lab],
) -> None:
    """The other members would not reach it. A single member may only have announced the wrong one of its addresses."""
    lab = make_lab(3)
    first, second, new = lab.nodes
    first.inside.ip("address add 172.20.7.1/24 dev eth0")
    new.inside.ip("address flush dev eth0 scope global", "address add 172.20.7.3/24 dev eth0")
    start(first, "--advertise-addr", first.address)  # or it may move to the address at which `new` reached it
    until(lambda: status(first), 10, "up")
    assert view(new, ["172.20.7.1"], new.name)["unreached"] is None
    start(second, "--join", first.address)
    until(lambda: view(new, ["172.20.7.1"], new.name)["unreached"] is not None, 30, "the members use the other network")
    new.inside.ip(f"address add {new.address}/24 dev eth0")
    assert view(new, ["172.20.7.1"], new.name)["unreached"] is None
