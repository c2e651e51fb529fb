"""`python fleet_model.py HOSTS GUESTS`: how long wesher-owner would wait for a fleet that is too large to run here.

The commands are real, but scripted nodes answer them in virtual time, and each request takes the time in COSTS_S. The
model therefore shows how a command's waiting grows with the fleet, and leaves out the owner's own CPU time. It prints a
JSON object with the seconds for each command.

A release's own Python runs this file, so it may import nothing from tests/.
"""

from __future__ import annotations

import heapq
import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import replace
from hashlib import sha256
from ipaddress import ip_network
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import list_changes
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc import diagnosis, protocol
from wesher.common.wording.text import Name
from wesher.owner.fleet.guests import select_hub
from wesher.owner.main import run_command
from wesher.owner.process import Outcome
from wesher.owner.remote import handshake, session
from wesher.owner.remote.connection import Connection
from wesher.owner.remote.ssh import Host, HostError, Root

COSTS_S: Final = {"login": 0.6, "Apply": 6.0, "ServeGuests": 1.0}
OTHER_COST_S: Final = 0.55
"""Assumptions, for a round trip of 50 ms. Apply includes the node's restart and trial. One that is made in place
costs as much as any other request."""

NET: Final = ip_network("10.70.0.0/16")
GUEST_NET: Final = ip_network("10.63.0.0/21")
HUB: Final = "node0"
OWNER: Final = OwnerEntry(bytes(32))


def make_key(name: str) -> bytes:
    return sha256(name.encode()).digest()


def make_mesh_file(names: Sequence[str], guest_count: int) -> str:
    """Return a file in which every node admits the guests whose names begin with `admin-`."""
    lines = [f'overlay-net = "{NET}"', f'owners = ["{OWNER.line}"]', '["*"]', f'allow = ["admin-*:22", "{HUB}:9100"]']
    for name in names:
        lines += [f"[{name}]", f'ssh = "{name}"']
        if name == HUB:
            lines += [f'guest-net = "{GUEST_NET}"', 'guest-endpoint = "45.33.1.1"']
            lines.append(f'guest-key = "{encode_key(make_key("guests"))}"')
    for number in range(guest_count):
        name = f"admin-{number}" if number % 10 == 0 else f"user-{number}"
        lines += [f"[{name}]", f'guest-of = "{HUB}"', f'address = "{GUEST_NET[number + 2]}"']
        lines.append(f'public-key = "{encode_key(make_key(name))}"')
    return "\n".join(lines) + "\n"


def make_plan(settings: Mapping[str, str], values: Mapping[str, str]) -> protocol.SettingsReview:
    """Return the plan of a node that has these `settings`, and is to take these `values`."""
    present = tuple((change.option.env_var, change.old) for change in list_changes(settings, values))
    return protocol.SettingsReview(present=present, digest="0" * 64)


class Fleet:
    """Public nodes that match the mesh file at first, and accept every change. `now_s` is the virtual time."""

    request_kinds = tuple(
        kind for module in (protocol, diagnosis) for kind in vars(module).values() if isinstance(kind, type)
    )

    def __init__(self, names: Sequence[str], mesh_file: str) -> None:
        file = parse_mesh_file(mesh_file.encode())
        self.now_s = 0.0
        self._settings = {name: file.select(name) for name in names}
        self._guests = select_hub(file, HUB).guests
        self._known_guests = tuple(
            protocol.KnownGuest(name=guest.name, public_key=guest.public_key, address=guest.address)
            for guest in self._guests
        )
        self._members = {
            name: protocol.Member(
                name=Name(name),
                state="alive",
                address=NET[number],
                public_key=make_key(name),
                signer=OWNER.key,
                path="direct",
            )
            for number, name in enumerate(names, start=1)
        }

    def take_over(self) -> None:
        """Stand in for ssh, and for the threads that wait for it."""
        Host.run_as_user = lambda host, words, data=b"", *_, **__: self._run(host.name, words, data)
        Connection.configuration = {}
        session.Session.try_each = lambda *arguments: self._run_in_parallel(*arguments)  # noqa: PLW0108 - a method
        handshake.shake_hands = lambda *_: True

    def _run_in_parallel(
        self,
        running: session.Session,
        work: Callable[[Host], Any],
        names: Iterable[str],
        limit: int = session.MAX_COMMANDS,
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Start each host's work at the time when one of `limit` threads would become free."""
        free_at = [self.now_s] * limit
        results = {}
        errors = {}
        for name in list(names):
            self.now_s = heapq.heappop(free_at)
            try:
                results[name] = work(running.hosts[name])
            except HostError as error:
                errors[name] = error
            heapq.heappush(free_at, self.now_s)
        self.now_s = max(free_at)
        return results, errors

    def _run(self, name: str, words: Sequence[str], data: bytes) -> Outcome:
        if words[0] == "sh":
            self.now_s += COSTS_S["login"]
            return Outcome(Root.ALREADY, b"", "")
        if words[-1] == "tunnels":
            self.now_s += OTHER_COST_S
            lines = [f"upgrade tunnel {peer}\n" for peer in self._members if peer != name]
            return Outcome(0, "".join(lines).encode(), "")

        try:
            request = protocol.decode(data, *self.request_kinds)
        except ValueError:  # the record of connections, which earlier releases lack, isn't part of the model
            return Outcome(2, b"", "wesher: error: unknown request\n")
        is_in_place = not getattr(request, "may_restart", True)
        self.now_s += OTHER_COST_S if is_in_place else COSTS_S.get(type(request).__name__, OTHER_COST_S)

        answer = self._answer(name, request)
        if hasattr(answer, "method"):  # a plan, in a release that knows them. Only rules and guests ever change here.
            answer = replace(answer, method="in-place")
        return Outcome(0, protocol.encode(answer), "")

    def _answer(self, name: str, request: object) -> object:
        if type(request).__module__ == diagnosis.__name__:
            return diagnosis.Steps(steps=())

        match request:
            case protocol.GetFacts():
                facts = self._describe(name)
                return protocol.abridge(facts) if request.is_brief else facts
            case protocol.GetHealth():
                return protocol.Health(problems=(), broken=())
            case protocol.Apply():
                self._settings[name] = dict(request.values)
            case protocol.ReviewSettings():
                settings = self._settings[name]
                return make_plan(settings, dict.fromkeys(settings, "") | dict(request.values))
            case protocol.ServeGuests():
                self._guests = request.guests
            case protocol.AdmitProbe():
                return protocol.ProbeAdmission(public_key=make_key("guests"), port=51821)
        return protocol.Done()

    def _describe(self, name: str) -> protocol.Facts:
        settings = self._settings[name]
        running = protocol.Running(
            net=NET,
            owners=(OWNER.key,),
            unsigned="",
            allow=settings["WESHER_ALLOW"],
            guests=settings.get("WESHER_GUESTS", ""),
            accept_routes=settings.get("WESHER_ACCEPT_ROUTES", ""),
            public_key=make_key(name),
            gossip_key=make_key(name),
            address=self._members[name].address,
            is_hidden=False,
            is_approved=True,
            members=tuple(member for other, member in self._members.items() if other != name),
        )
        interface = protocol.GuestInterface(
            net=GUEST_NET, port=51821, public_key=make_key("guests"), is_up=True, is_from_file=True
        )
        return protocol.Facts(
            version="1.0.0-1",
            name=Name(name),
            is_member=True,
            settings=tuple(settings.items()),
            from_file=tuple(settings),
            guests=self._guests if name == HUB else (),
            known_guests=self._known_guests,
            guest_interface=interface if name == HUB else None,
            running=running,
        )


def time_command(fleet: Fleet, words: str) -> float:
    """Return the virtual seconds that a command takes. It must succeed."""
    began_s = fleet.now_s
    with redirect_stdout(sys.stderr):
        status = run_command(["--file=repository/mesh.toml", "--key=owner", *words.split()])
    if status != 0:
        sys.exit(f"wesher-owner {words} has exited with {status}")
    return fleet.now_s - began_s


def main() -> None:
    host_count, guest_count = map(int, sys.argv[1:])
    names = [f"node{number}" for number in range(host_count)]
    text = make_mesh_file(names, guest_count)
    fleet = Fleet(names, text)
    fleet.take_over()

    with TemporaryDirectory() as directory:
        os.chdir(directory)
        file = Path("repository/mesh.toml")
        file.parent.mkdir()
        file.write_text(text)
        time_command(fleet, "trust --yes")

        seconds = {"plan": time_command(fleet, "plan")}
        file.write_text(text.replace(":9100", ":9100+9101"))
        seconds["apply"] = time_command(fleet, "apply --yes")
        seconds["guest add"] = time_command(fleet, "guest add admin-new --output new.conf --yes")
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
