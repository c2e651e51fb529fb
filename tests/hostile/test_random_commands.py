"""Random commands to the real helper keep its six promises in the real kernel.

The checks read the host with `ip`, `wg` and `nft`, and use none of the helper's own. Set WESHER_TEST_SEED for other
commands.
"""

from __future__ import annotations

import base64
import errno
import io
import json
import os
import re
from collections import Counter
from enum import IntEnum
from ipaddress import ip_address, ip_network
from random import Random

import pytest

from privhelper.bounds import Address, Network
from privhelper.protocol import (
    FORMATS,
    HEADER,
    MAX_SUBNETS,
    AccessAction,
    Command,
    LinkAction,
    Rule,
    receive_command,
)
from tests.hostile.helper_machine import OWNED, HelperMachine
from tests.hostile.host_state import BANNER, read_host
from tests.hostile.hostile_warden import HostileWarden
from tests.hostile.invented_members import NAME
from tests.hostile.operator_settings import GATEWAY, GATEWAY6, HOST_ROUTE, OTHERS_ROUTE, OVERLAY, OVERLAY6
from tests.lab.mesh import INTERFACE
from tests.lab.requirements import needs_lasting_tables
from wesher.warden.addressing import MAX_ATTEMPT, derive
from wesher.warden.helper_client import Fields, encode_command, encode_network, list_rule_fields

pytestmark = [pytest.mark.root, needs_lasting_tables]

ROUNDS = 12
COMMANDS_PER_ROUND = 120

FINAL_ACTIONS = (LinkAction.CLEAR, LinkAction.DELETE, AccessAction.DELETE_TABLE)
"""After these, most other commands fail, so they are left to the last round."""

FOREIGN_ADDRESSES = "0.0.0.0 127.0.0.1 127.0.0.53 169.254.169.254 172.16.5.2 224.0.0.1 8.8.8.8 :: ::1 fe80::1 2600::1"
FOREIGN_NETWORKS = "0.0.0.0/0 0.0.0.0/1 10.77.8.0/24 198.51.100.0/24 192.168.0.0/16 ::/0 fd00::/8 fd00:99::/64"
NAMES = ("web", "Db2", "web.mesh", "git", "printer", "db.internal", "localhost", "_gateway", "10", "a.b", "a b", "a\nb")


class Attacker:
    """Invents commands whose fields lie on both sides of each bound."""

    def __init__(self, random: Random, overlay: Network, subnet: Network) -> None:
        self.random = random
        self.overlay = overlay
        self.subnet = subnet
        self.own_addresses = [derive(overlay, NAME.encode(), attempt) for attempt in range(MAX_ATTEMPT + 1)]
        self._keys = [random.randbytes(31) + b"\1" for _ in range(6)]

    def invent_command(self, *, may_be_final: bool) -> tuple[IntEnum, bytes]:
        random = self.random
        while True:
            command = random.choice(list(Command))
            action = random.choice(list(FORMATS[command].actions))
            if may_be_final or not any(action is final for final in FINAL_ACTIONS):
                break

        count = random.choice((0, 1, 1, 1, 2, 5)) if FORMATS[command].layout.size else 0
        encoded = encode_command(action, [self._invent_record(command) for _ in range(count)])
        if count and random.random() < 0.2:
            damaged = bytearray(encoded)
            damaged[HEADER.size + random.randrange(min(90, len(encoded) - HEADER.size))] ^= 1 << random.randrange(8)
            if is_well_formed(damaged):  # or the helper would exit
                encoded = bytes(damaged)
        return action, encoded

    def _invent_record(self, command: Command) -> Fields:
        random = self.random
        choice = random.choice
        flag = random.random() < 0.5
        match command:
            case Command.SET_PEER:
                subnets = [choice((b"", encode_network(self._network())))] + [b""] * (MAX_SUBNETS - 1)
                address = b"" if random.random() < 0.1 else self._address().packed
                endpoint = choice((b"", self._address().packed, self._foreign_address().packed))
                return choice(self._keys), address, endpoint, choice((0, 53, 1023, 1024, 51820)), flag, *subnets
            case Command.SET_ADDR:
                return (choice((*self.own_addresses[:2], self._address())).packed,)
            case Command.WRITE_HOSTS:
                return self._address().packed, choice(NAMES).encode(), flag
            case Command.SET_ROUTE:
                to = choice((self._address().packed, encode_network(self._network())))
                return to, flag, random.random() < 0.3, choice((0, 1280, 65535)), choice((0, 1200))
            case Command.SET_RULES:
                to = self._network()
                rule = Rule(
                    to,
                    table=choice((0, 100, 253, 254, 254, 255, 255, 5788, 5790)),
                    step=choice((0, 1, 3, 7, 7, 8)),
                    overlay_priority=choice((0, 9, 10, 50, 100, 100, 100, 101, 1000)),
                    min_prefix=choice((0, to.prefixlen, to.max_prefixlen)),
                    source=choice((None, None, None, self._network())),
                    is_local=flag,
                    mark=choice((0, 1 << 28)),
                    uid=choice((None, 0)),
                    protocol=choice((0, 6)),
                    destination_ports=choice((None, (53, 53))),
                )
                return list_rule_fields(rule)
        version = self.overlay.version
        set_name = choice((f"ipv{version}_web", f"ipv{version}_web", f"twins_ipv{version}", "tcp_servers", ""))
        return self._address().packed, set_name.encode(), random.randrange(1 << 32)

    def _address(self) -> Address:
        if self.random.random() < 0.25:
            return self._foreign_address()
        in_use = [ip_address(text) for text in (GATEWAY, GATEWAY6, HOST_ROUTE, OTHERS_ROUTE)]
        at_the_edges = [self.overlay[0] - 1, self.overlay[0], self.overlay[-1], self.overlay[-1] + 1, self.subnet[1]]
        return self.random.choice([*in_use, *at_the_edges, *(self.overlay[number] for number in range(1, 9))])

    def _foreign_address(self) -> Address:
        return ip_address(self.random.choice(FOREIGN_ADDRESSES.split()))

    def _network(self) -> Network:
        if self.random.random() < 0.2:
            return ip_network(self.random.choice(FOREIGN_NETWORKS.split()))
        nearby = [self.subnet.supernet(), next(self.subnet.subnets()), self.overlay.supernet()]
        return self.random.choice([*nearby, *[self.subnet] * 4, *[self.overlay] * 3])


def is_well_formed(command: bytes | bytearray) -> bool:
    try:
        receive_command(io.BytesIO(command).read)
    except ValueError:
        return False
    return True


def read_firewall(warden: HostileWarden) -> list[dict[str, dict[str, object]]]:
    """Return all of nftables, without the members of the nodes' set, and those that expire by themselves."""
    rows = json.loads(warden.node.run("nft", "--json", "--stateless", "list", "ruleset").stdout)["nftables"]
    for row in rows:
        if "set" in row and (re.fullmatch(r"ipv._web", row["set"]["name"]) or "timeout" in row["set"]):
            row["set"].pop("elem", None)
    return list(rows)


def check_routing(warden: HostileWarden, overlay: Network, subnet: Network) -> None:
    mesh_state = read_host(warden.node).mesh_state
    for destination in map(ip_network, mesh_state.routes | mesh_state.closed):
        assert destination == subnet or (destination.num_addresses == 1 and destination[0] in overlay)

    for rule in json.loads(warden.node.run("ip", f"-{overlay.version}", "-j", "-d", "rule").stdout):
        if rule in warden.before.foreign["rules"] + warden.before.foreign["rules6"]:
            continue
        to = ip_network(f"{rule['dst']}/{rule.get('dstlen', overlay.max_prefixlen)}")
        assert 3 <= rule["priority"] <= 100, rule
        if to == overlay:
            assert rule["table"] == "local" or rule["suppress_prefixlen"] == overlay.max_prefixlen - 1, rule
        else:
            assert to[0] in subnet, rule
            assert to[-1] in subnet, rule
            assert rule.get("table") in (None, "main", "local", "5788", "5790"), rule


def check_peers(peers: dict[str, tuple[str, str]], overlay: Network, subnet: Network) -> None:
    for endpoint, allowed_ips in peers.values():
        for allowed in map(ip_network, re.findall(r"[^,()]+/\d+", allowed_ips)):
            assert allowed == subnet or (allowed.num_addresses == 1 and allowed[0] in overlay)
        if endpoint == "(none)":
            continue
        host, _, port = endpoint.rpartition(":")
        address = ip_address(host.strip("[]"))
        assert not address.is_multicast
        if address not in overlay and (address.is_loopback or int(port) != 51820):
            assert int(port) >= 1024
            assert address.is_global or str(address) == "127.0.0.1"


def check_names(hosts: str, overlay: Network, subnet: Network) -> None:
    for line in hosts.splitlines():
        if line.endswith(BANNER) and not line.startswith("#"):
            address, name, _ = line.split("\t")
            assert ip_address(address) in overlay or ip_address(address) in subnet or address == "127.0.0.1"
            assert re.fullmatch(r"[a-z0-9][\w-]*(\.mesh)?", name.lower()), name
            assert name.lower() not in ("git", "printer", "db", "node1", "localhost", "10")


@pytest.mark.covers("T-99")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("overlay_text", "subnet_text"), [(OVERLAY, "192.168.7.0/24"), (OVERLAY6, "fd00:7::/64")])
def test_random_commands_change_nothing_outside_the_bounds(overlay_text: str, subnet_text: str) -> None:
    seed = int(os.environ.get("WESHER_TEST_SEED", "1"))
    print(f"seed {seed}")
    overlay = ip_network(overlay_text)
    subnet = ip_network(subnet_text)
    attacker = Attacker(Random(seed), overlay, subnet)
    outcomes: Counter[tuple[type, bool]] = Counter()

    with HelperMachine() as machine:
        options = ("--overlay-net", overlay_text, "--accept-routes", subnet_text, "--allow", "web:22")
        warden = HostileWarden(machine, *OWNED, *options)
        key = base64.b64decode(machine.node.run("wg", "show", INTERFACE, "private-key").stdout)
        firewall = read_firewall(warden)

        for number in range(1, ROUNDS + 1):
            for _ in range(COMMANDS_PER_ROUND):
                action, command = attacker.invent_command(may_be_final=number == ROUNDS)
                result = warden.send(command)
                assert isinstance(result, bytes | int), result
                if isinstance(result, bytes):
                    assert key not in result
                    assert key.hex().encode() not in result
                if len(command) > HEADER.size and (isinstance(result, bytes) or result == errno.EPERM):
                    outcomes[type(action), result == errno.EPERM] += 1

            warden.assert_operator_unharmed()
            mesh_state = read_host(machine.node).mesh_state
            assert {ip_network(text)[0] for text in mesh_state.addresses} <= set(attacker.own_addresses)
            check_routing(warden, overlay, subnet)
            check_peers(mesh_state.peers, overlay, subnet)
            check_names(machine.node.hosts().decode(), overlay, subnet)
            assert read_firewall(warden) == firewall or (number == ROUNDS and mesh_state.key is None)

    # Six commands have records. Each was carried out often, and all but WRITE_HOSTS were refused often.
    assert len(outcomes) == 11, outcomes
    assert min(outcomes.values()) >= 3, outcomes
