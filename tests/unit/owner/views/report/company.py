"""An invented company's mesh. To see its report: python -m tests.unit.owner.views.report.company NODES >mesh.html"""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from ipaddress import ip_network
from itertools import cycle
from typing import Final

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS, MeshFile, parse_mesh_file
from wesher.common.rpc.protocol import Facts, Guest, GuestInterface, Health, Member, Route, Running
from wesher.common.wording.text import Name
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.members import MemberState, Verdict
from wesher.owner.views.report.page import render

NET: Final = ip_network("10.70.0.0/16")
OFFICE: Final = ip_network("192.168.7.0/24")
OWNER: Final = OwnerEntry(bytes(32))

_FIRST: Final = "hub1 db1 web1 office1 anna hub2 db2 web2 web3 git1 mon1 office2 backup1".split()
_STEMS: Final = "web worker- laptop- worker- web ci worker- laptop- db".split()
_HIDDEN: Final = ("office", "anna", "backup", "ci", "laptop")
_FILE: Final = f"""
overlay-net = "{NET}"
owners = ["{OWNER.line}"]
"@admins".members = ["anna*"]
"@staff".members = ["laptop-*", "phone-*"]
"*".allow = ["@admins:22", "mon1:9100"]
"db*".allow = ["web*+worker-*:5432", "backup1:873"]
"web*".allow = ["@staff+@admins+hub*:443", "ci*:22"]
"git*".allow = ["*:22+443"]
"office*".allow = ["@staff:192.168.7.20:445+631", "@admins:{OFFICE}:22"]
"anna*".accept-routes = ["{OFFICE}"]
"laptop-*".accept-routes = ["{OFFICE}"]
"office*".routes = ["{OFFICE}"]
hub1.accept-routes = ["{OFFICE}"]
hub1.guest-net = "172.27.80.0/22"
hub1.guest-endpoint = "vpn.example.com"
"""


def list_names(size: int) -> list[str]:
    return [*_FIRST[:size], *(f"{stem}{n}" for n, stem in zip(range(len(_FIRST), size), cycle(_STEMS), strict=False))]


def write_file(names: list[str], without_login: tuple[str, ...] = ()) -> str:
    lines = [f'{name}.ssh = "{name}"' for name in names if not name.startswith(without_login)]
    for n, name in enumerate(("anna-mac", *(f"phone-{n + 1}" for n in range(len(names) // 5))), start=2):
        key = encode_key(bytes([n] * 32))
        lines.append(f'{name} = {{guest-of = "hub1", public-key = "{key}", address = "172.27.80.{n}"}}')
    return _FILE + "\n".join(lines)


def describe_node(file: MeshFile, name: str, names: list[str]) -> Facts:
    """Return the facts of a node on which the file is in force."""
    settings = file.select(name)
    running = Running(
        net=NET,
        owners=(OWNER.key,),
        unsigned="",
        allow=settings[ALLOW],
        guests=settings.get(GUESTS, ""),
        accept_routes=settings.get(ACCEPT_ROUTES, ""),
        public_key=OWNER.key,
        gossip_key=OWNER.key,
        address=NET[names.index(name) + 1],
        is_hidden=name.startswith(_HIDDEN),
        is_approved=True,
        members=tuple(_describe_member(name, other, n) for n, other in enumerate(names, start=1) if other != name),
        routes=tuple(Route(subnet=subnet, is_healthy=name != "office2") for subnet in settings.list_subnets("routes")),
    )
    guests = tuple(
        Guest(
            name=Name(guest_name),
            reach=(NET, OFFICE),
            address=guest.get_tunnel(name).address,
            public_key=guest.get_tunnel(name).public_key,
            is_from_file=True,
            last_handshake_s=n % 2 * 9000,
        )
        for n, (guest_name, guest) in enumerate(file.inventory.list_guests_of(name).items())
    )
    served = file.inventory.guest_nets.get(name)
    interface = served and GuestInterface(
        net=served.net, port=served.endpoint.port, public_key=OWNER.key, is_up=True, is_from_file=True
    )
    return Facts(
        version="1.0.0-1",
        name=Name(name),
        is_member=True,
        settings=(*settings.items(),),
        guests=guests,
        guest_interface=interface,
        separates_subnets=True,
        running=running,
    )


def _describe_member(viewer: str, name: str, number: int) -> Member:
    state = "failed" if name == "web3" else "alive"
    is_relayed = viewer.startswith(_HIDDEN) and name.startswith(_HIDDEN)
    if {viewer, name} == {"anna", "office1"}:
        path_reason = "failed"
    elif is_relayed:
        path_reason = "idle"
    else:
        path_reason = "reachable"

    return Member(
        name=Name(name),
        state=state,
        address=NET[number],
        version="1.0.0-1",
        signer=OWNER.key,
        token=Name("worker-*") if name.startswith("worker-") else None,
        is_hidden=name.startswith(_HIDDEN),
        path="relayed" if is_relayed else "direct",
        path_reason=path_reason,
        relay=Name("hub1") if is_relayed else None,
    )


def make_fleet(size: int) -> Fleet:
    """From 13 nodes on, one is down, and a tunnel and a subnet are broken."""
    names = list_names(size)
    file = parse_mesh_file(write_file(names, ("worker-",)).encode())
    facts = {name: describe_node(file, name, names) for name in file.inventory.nodes if name != "web3"}
    health = dict.fromkeys(facts, Health(problems=(), broken=()))
    if "backup1" in facts:
        other = (Name("backup1"),)
        health["db2"] = Health(problems=("no response through the tunnel",), subjects=(other,), broken=other)
        health["office2"] = replace(health["office2"], problems=(f"{OFFICE}: no response from {OFFICE[1]}",))

    members = [_describe_member("hub1", name, n) for n, name in enumerate(names, start=1) if "worker" in name]
    return Fleet(
        file=file,
        now=time.time(),
        chosen=list(file.inventory.nodes),
        facts=facts,
        failures={name: () for name in file.inventory.nodes if name not in facts},
        health=health,
        members=[MemberState(member, Verdict.MATCHING) for member in members],
    )


if __name__ == "__main__":
    sys.stdout.writelines(render(make_fleet(int(sys.argv[1]))))
