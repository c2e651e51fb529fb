"""The guides, followed as printed. To add one, write a function and give it a row in `GUIDES`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import tomlkit

from tests.lab import pages
from tests.lab.guests import FILE, connect, install_resolvconf
from tests.matrix.computer import Computer
from tests.matrix.logins import open_logins
from tests.matrix.sites import Cafe, CloudRegion, CloudWithDns, DataCenter, Home, HomeWithServer, Office
from tests.matrix.traffic import Flow
from tests.matrix.world import Layout, World


@dataclass(frozen=True)
class Guide:
    """`follow` sets up the machines of `layout`, and tells the world who must reach whom. The first machine is the one
    that starts the mesh. `own_events` names rows of `GUIDE_EVENTS`, each with the machines that it happens to.
    The two machines of `direct_pair` are the only nodes behind their routers, and must have a direct path."""

    follow: Callable[[World], None]
    layout: Layout
    own_events: Mapping[str, Sequence[str]] = field(default_factory=dict)
    direct_pair: tuple[str, str] | None = None

    @property
    def machines(self) -> list[str]:
        """The names of the machines with wesher."""
        return [name for names in self.layout for name in names]


def follow_quick_start(world: World) -> None:
    first, *others = world.computers.values()
    first.run(pages.GET_STARTED.find("sudo systemctl enable --now wesher"))
    token = _invite(world, first, "sudo wesher invite")
    for computer in others:
        computer.run(pages.GET_STARTED.find("sudo wesher join"), piped=token)
    world.expect_mesh()


def follow_firewall_page(world: World) -> None:
    """ufw takes the place of the image's firewall. Only a public node opens wesher's ports."""
    for computer in world.computers.values():
        computer.install("ufw", "netbase")
        computer.run("systemctl disable --now nftables; ufw --force enable")
        computer.firewall_reload = "ufw reload"
        if world.get_contact(computer.name):
            computer.run(pages.NETWORKING.find("sudo ufw allow 7946"))
        computer.run(pages.NETWORKING.find("sudo ufw allow in on wgoverlay"))
    follow_quick_start(world)


def follow_office_page(world: World) -> None:
    _add_subnet(world, "192.168.7.0/24", "192.168.7.20")


def follow_nas_page(world: World) -> None:
    _add_subnet(world, "192.168.1.20/32", "192.168.1.20")


def follow_phone_page(world: World) -> None:
    """wg-quick stands in for the app. The guest has an exit, and so names too."""
    follow_quick_start(world)
    server = next(iter(world.computers.values()))
    phone = world.add_device()
    server.run(pages.GUESTS.find("sudo wesher guest add laptop --exit"))
    install_resolvconf(phone)
    phone.write("/tmp/laptop.conf", server.machine.run_ok("cat", "laptop.conf").encode())
    phone.run("sh", "-ec", "cd /tmp\n" + pages.GUESTS.find("sudo install -m 600").replace("sudo ", ""))
    world.expect_guest("phone", phone, server)
    world.expect_exit("phone", server)


def follow_team_page(world: World) -> None:
    """The owner works on hub1. The web server's port is one that answers probes, and the nodes may probe each other."""
    hub = world.first
    follow_owner_page(world)
    open_logins(world, hub)

    file = tomlkit.parse(hub.run("cat ~/local/mesh.toml"))
    file.update({name: {"ssh": name} for name in world.computers if name != hub.name})
    rules = re.findall(r"(?s)```toml\n(.*?)```", pages.PHONES.read())[0].replace(":443", ":8042")
    rules = rules.replace('"anna:22"', '"hub1:7+22", "web1:7", "db1:7"')
    hub.run("cat >~/local/mesh.toml", piped=f"{file.as_string()}\n{rules}")
    run_as_owner(hub, "wesher-owner trust")

    apply, add_phone = pages.PHONES.find("wesher-owner apply").splitlines()
    add_phone = add_phone.replace("vpn.example.com", str(world.get_contact(hub.name)))
    run_as_owner(hub, apply)
    screen = hub.run_on_terminal(f"cd ~/local; {add_phone} --yes", typed="")
    (phone,) = re.findall(r"(?s)\[Interface\].*PersistentKeepalive = \d+\n", screen.replace("\r", ""))
    run_as_owner(hub, pages.PHONES.find("wesher-owner guest add bob-mac"))

    for name, settings in (("bob-phone", phone), ("bob-mac", hub.run("cat ~/bob-mac.conf"))):
        device = world.add_device()
        connect(device, settings)
        allowed = Flow(name, "web1", world.overlay_addresses["web1"], (hub.name,), 8042)
        world.expect_limited_guest(device, re.findall(r"Address = ([\d.]+)", settings)[0], allowed)
    world.traffic.forbidden.append(Flow(hub.name, "web1", world.overlay_addresses["web1"], port=8042))
    world.expect_exit("bob-mac", hub)


def redirect_guests(world: World) -> None:
    """Do what the guide says once the serving node has a new address. Each device keeps its keys."""
    hub = world.first
    file = tomlkit.parse(hub.run("cat ~/local/mesh.toml"))
    file[hub.name]["guest-endpoint"] = world.get_contact(hub.name)
    hub.run("cat >~/local/mesh.toml", piped=file.as_string())
    run_as_owner(hub, "wesher-owner trust")
    run_as_owner(hub, "wesher-owner apply")
    assert f"{world.get_contact(hub.name)}/32" in hub.run(f"sudo grep Except {FILE}")
    for name, device in world.guests.items():
        (line,) = re.findall(r"Endpoint = \S+", hub.run(f"cd ~/local; wesher-owner guest config {name}"))
        device.run("sed", "-i", f"s/Endpoint = .*/{line}/", "/etc/wireguard/office.conf")
        device.run("sh", "-ec", "wg-quick down office; wg-quick up office")


def follow_owner_page(world: World) -> None:
    _make_owned_mesh(world)
    world.expect_mesh()


def follow_access_rules_page(world: World) -> None:
    """The database is also the relay between the other two."""
    _make_owned_mesh(world)
    world.first.run(pages.ACCESS_RULES.find("sudo wesher set allow='"))
    world.expect_mesh({("web1", "db1"): 5432, ("admin1", "db1"): 8042})


def _make_owned_mesh(world: World) -> None:
    """The machines have no sshd, so the owner's key is on the first one, and has no passphrase."""
    first, *others = world.computers.values()
    _become_owner(first)
    token = _invite(world, first, "sudo wesher invite")
    for computer in others:
        approval = computer.run(pages.GET_STARTED.find("sudo wesher join"), piped=token).splitlines()[-1]
        run_as_owner(first, approval)


def follow_autoscaling_page(world: World) -> None:
    first, *world.instances = world.computers.values()
    _become_owner(first)
    issue_token(world)
    for computer in world.instances:
        computer.run("wesher join", piped=world.token)
    world.expect_mesh()


def issue_token(world: World) -> None:
    """Make a token for the instances, which becomes `world.token`."""
    output = run_as_owner(world.first, pages.FLEETS.find("wesher-owner invite"))
    world.token = f"{max(output.split(), key=len)}\n"


def run_as_owner(computer: Computer, command: str) -> str:
    """Run one command of wesher-owner on the node that has the owner's key, and return its output."""
    return computer.run(f"mkdir -p ~/local; cd ~/local; {command.strip()} --yes")  # events overwrite ~/mesh.toml


def _become_owner(computer: Computer) -> None:
    computer.run(pages.GET_STARTED.find("sudo wesher set overlay-net="))
    run_as_owner(computer, pages.KEYS.find("wesher-owner init local"))


def _invite(world: World, computer: Computer, commands: str) -> str:
    """Return the token that the commands print. If they ask for the public address, type it."""
    output = computer.run_on_terminal(commands, typed=f"{world.get_contact(computer.name)}\n")
    return f"{max(output.split(), key=len)}\n"


def _add_subnet(world: World, subnet: str, host: str) -> None:
    """Make a mesh of a server, some gateways and a laptop, and let the laptop reach `host` through the gateways."""
    follow_quick_start(world)
    _, *gateways, laptop = world.computers.values()
    world.add_host(host, gateways[0])
    for gateway in gateways:
        gateway.run(pages.FORWARDING.find(f"sudo wesher set routes={subnet}"))
    laptop.run(pages.FORWARDING.find(f"sudo wesher set accept-routes+={subnet}"))
    world.expect_subnet(laptop, subnet, host, *gateways)


GUIDES: Final = {
    "office": Guide(
        follow_office_page,
        {("server",): DataCenter, ("gw1", "gw2"): Office, ("laptop",): Cafe},
        {"late-opt": ["gw1", "laptop"]},
    ),
    "quick-start": Guide(
        follow_quick_start,
        {("server",): CloudRegion, ("desktop",): Home, ("laptop",): Home},
        {"blocked-udp": ["laptop"], "port-443": ["laptop"], "set-name": ["desktop"]},
        direct_pair=("desktop", "laptop"),
    ),
    "ufw": Guide(
        follow_firewall_page,
        {("server",): CloudRegion, ("desktop",): Home, ("laptop",): Cafe},
        {"closed-ufw": ["server", "laptop"]},
    ),
    "two-clouds": Guide(follow_quick_start, {("aws1", "aws2"): CloudRegion, ("gcp1",): CloudRegion}),
    "home-server": Guide(follow_quick_start, {("server", "desktop"): HomeWithServer, ("laptop",): Cafe}),
    "nas": Guide(follow_nas_page, {("server",): DataCenter, ("gateway",): Home, ("laptop",): Cafe}),
    "owner": Guide(
        follow_owner_page,
        {("db1",): CloudRegion, ("web1",): Home, ("web2",): Office},
        {
            "blocked-udp": ["web2"],
            "port-443": ["web2"],
            "revocation": ["web1", "web2"],
            "missed-revocation": ["web2"],
            "new-host-name": ["db1", "web1"],
            "upgrade-offline": ["web1"],
            "upgrade-interrupted": ["db1"],
            "upgrade-lockout": ["web1"],
            "rename": ["web1"],
            "rename-offline": ["db1"],
            "rename-interrupted": ["web1"],
            "fixed-address": ["web1"],
        },
        direct_pair=("web1", "web2"),
    ),
    "autoscaling": Guide(
        follow_autoscaling_page,
        {("db1", "web-a"): CloudWithDns, ("web-b",): Office},
        {"replacement": ["web-a", "web-b"], "token-revocation": ["db1"], "new-host-name": ["web-b"]},
    ),
    "access-rules": Guide(
        follow_access_rules_page,
        {("db1",): CloudRegion, ("web1",): Home, ("admin1",): Cafe},
        {
            "helper-crash": ["db1"],
            "saved-ruleset": ["db1"],
            "apply-offline": ["web1"],
            "apply-interrupted": ["web1"],
            "apply-lockout": ["db1", "web1"],
        },
    ),
    "team": Guide(
        follow_team_page,
        {("hub1", "db1"): CloudRegion, ("web1",): Office},
        {"moved-guests": ["db1"], "rebuilt-hub": ["db1"], "stolen-hub": ["db1"]},
    ),
    "phone": Guide(follow_phone_page, {("server",): CloudRegion, ("desktop",): Home}, {"late-opt": ["server"]}),
}
"""The guides that take longest come first."""
