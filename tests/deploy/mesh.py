"""A mesh in one machine. The installed services are one node. The second node runs in a network namespace."""

from __future__ import annotations

import json
import re
from ipaddress import ip_address, ip_network
from typing import Any

from tests.deploy.machine import Machine
from tests.lab import until
from wesher.common.config.changes import NEW_MESH_MARK, append_marked
from wesher.common.rpc.protocol import Guest, ServeGuests, encode
from wesher.common.service.instance import read_variables
from wesher.common.wording.text import Name

HELPER, AGENT = "wesher-privhelper.service", "wesher.service"
PAIR = (HELPER, AGENT)

_PHONE = Guest(
    name=Name("phone"),
    reach=(ip_network("10.70.0.0/16"),),
    address=ip_address("172.31.87.2"),
    public_key=bytes(range(32)),
    has_exit=True,
)
_REQUEST = ServeGuests(net=ip_network("172.31.87.0/24"), host="192.168.77.1", port=51821, guests=(_PHONE,))
SERVE_PHONE = f"echo '{encode(_REQUEST).decode()}' | wesher rpc | grep ' Done '"
"""Gives a node a guest with an exit, as wesher-owner would."""

EVERY_FEATURE = f"""
wesher set "owner=$0" 'allow=web*:5432' overlay-net=10.70.0.0/16 metrics=overlay:9586 \
  routes=192.168.77.0/24 accept-routes=192.168.9.0/24
systemd-sysusers --inline 'u wesher-lab' 'u wesher-priv-lab'
wesher set --unit wesher@lab cluster-port=7947 wireguard-port=51822 overlay-net=10.71.0.0/16 hosts-suffix=lab
systemctl enable --now wesher wesher@lab wesher-443
{SERVE_PHONE}
"""
"""A script that takes the owner's key as $0."""

_NETWORK = """
ip netns add peer
ip link add veth0 type veth peer name veth1 netns peer
ip addr add 192.168.77.1/24 dev veth0
ip link set veth0 up
ip -n peer addr add 192.168.77.2/24 dev veth1
ip -n peer link set veth1 up
ip -n peer link set lo up
ip link add docker0 type bridge
ip addr add 172.17.0.1/16 dev docker0
ip link set docker0 up
"""
_PEER = """
mkdir -p /run/wireguard-of-peer /run/wireguard
mount --bind /run/wireguard-of-peer /run/wireguard
hostname peer
exec wesher --state-dir /var/tmp/peer-state --runtime-dir /run/peer --no-etc-hosts \
  --interface wgpeer --join 192.168.77.1 --cluster-key-file /run/peer-key
"""


def connect(machine: Machine) -> None:
    """Give the machine an address, docker's bridge, and a network for the second node."""
    machine.run_ok("sh", "-ec", _NETWORK)


def keep_default_net(machine: Machine) -> None:
    """Have a new mesh take 10.0.0.0/8, like the lab's nodes and owners, as if the service had chosen that."""
    path = "/etc/default/wesher"
    text = machine.run("cat", path).out
    if "WESHER_OVERLAY_NET" not in read_variables(text):
        new_text = append_marked(text, NEW_MESH_MARK, "WESHER_OVERLAY_NET=10.0.0.0/8")
        machine.run_ok("sh", "-c", f"cat >{path}", stdin=new_text)


def start_pair(machine: Machine) -> None:
    """Start the two services like an operator whose kernel may have no WireGuard."""
    connect(machine)
    keep_default_net(machine)
    machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go")
    machine.run_ok("systemctl", "enable", "--now", "wesher")


def start_peer(machine: Machine) -> None:
    """Start a second node, which joins the node of the services. Return when it is alive there."""
    machine.write("/run/peer-key", machine.run_ok("wesher", "key", "show"), "600")
    machine.run_ok("systemd-run", "--unit=peer", "ip", "netns", "exec", "peer",
                 "unshare", "--uts", "--mount", "sh", "-ec", _PEER)  # fmt: skip
    try:
        until(lambda: [peer["state"] for peer in status(machine)["peers"]] == ["alive"], 30, "the peer has joined")
    except BaseException:
        print(machine.journal())
        raise


def status(machine: Machine) -> dict[str, Any]:
    """Return the answer of `wesher status --json`. Raise ValueError if no daemon answers."""
    answer: dict[str, Any] = json.loads(machine.run("wesher", "status", "--json").out)
    return answer


def overlay_address_of_peer(machine: Machine) -> str:
    """Return the overlay address of the second node."""
    (peer,) = status(machine)["peers"]
    return str(peer["overlay_addr"])


def main_pid(machine: Machine, unit: str) -> int:
    """Return the pid of the service's main process, as the machine sees it."""
    return int(machine.run_ok("systemctl", "show", "--property", "MainPID", "--value", unit))


def helper_pid(machine: Machine, unit: str = HELPER) -> int:
    """Return the pid of the process with the capability. It is the only child of the service's main one, the warden."""
    return int(machine.run_ok("pgrep", f"--parent={main_pid(machine, unit)}"))


def public_key(machine: Machine) -> str:
    """Return the public key of the device."""
    return machine.run_ok("wg", "show", "wgoverlay", "public-key").strip()


def count_lost_packets(ping: str) -> int:
    """Return the number of lost packets in the output of ping(8). Packets after the last answer do not count, because
    they may still be on their way."""
    answered = {int(number) for number in re.findall(r"icmp_seq=(\d+) ttl=", ping)}
    assert answered, ping
    return max(answered) - len(answered)
