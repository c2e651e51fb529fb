"""Host profiles: the network settings of real machines. `Lab(3, host="docker")` makes three machines of one profile.

A profile is a shell script that runs in each new machine. `$1` is the machine's number, `$2` its `address`, `$3` its
`address6`. Before the script, the machine has only eth0, with a private IPv4 address and a private IPv6 address. This
interface leads to the other machines.

The profiles use real public addresses, because programs treat addresses for documentation as private.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from tests.lab.clouds import Cloud
from tests.lab.internet import make_public
from tests.lab.routers import Kind, Router

if TYPE_CHECKING:
    from tests.lab.lab import Lab, Node

PLAIN: Final = "plain"

FUNCTIONS: Final = """
settings=/proc/sys/net
containers() { # BRIDGE ADDRESS PORT: a bridge with one running container at its port
  ip link add "$1" type bridge
  ip address add "$2" brd + dev "$1"
  ip link set "$3" master "$1" up
  ip link set "$1" up
  echo 1 > $settings/ipv4/ip_forward
}
move_local_rule() { # PRIORITY: where the kernel's rule 0 goes
  for family in -4 -6; do
    ip $family rule add pref "$1" lookup local proto kernel
    ip $family rule del pref 0
  done
}
"""


class Machine(NamedTuple):
    """A container, a virtual machine or a router that a test may put at the far end of a cable. Its `addresses` have
    prefix lengths, and `router` is where its default route leads."""

    addresses: tuple[str, ...]
    router: str = ""


@dataclass(frozen=True, slots=True)
class Host:
    """One profile. The other machines reach machine `n` at `address`, and at `address6` if it has IPv6.

    `cables` are further interfaces. They have a carrier, but lead to no other machine of the lab. `behind` says what
    belongs at their far ends. `make_network` is called once for each lab, and returns a function that connects each
    new machine.
    """

    script: str = ""
    cables: tuple[str, ...] = ()
    behind: Mapping[str, Machine] = field(default_factory=dict)
    address: str = "192.168.77.{n}"
    address6: str = "fd77::{n:x}"
    make_network: Callable[[Lab], Callable[[Node], None]] = lambda _: lambda _: None


def make_clouds(lab: Lab) -> Callable[[Node], None]:
    """Return a function that makes machines the servers of two clouds in turn."""
    clouds = Cloud(lab), Cloud(lab)
    return lambda node: clouds[node.number % 2].add(node)


def make_homes(lab: Lab) -> Callable[[Node], None]:
    """Return a function that makes the first machine public. Others get behind a router of each kind in turn."""
    kinds = [Kind.RANDOM, Kind.KEEP, Kind.FIREWALL]
    routers = [Router(lab, (), kind) for kind in kinds]
    return lambda node: make_public(node) if node.number == 1 else routers[node.number % len(kinds)].add(node)


HOSTS: Final[Mapping[str, Host]] = {
    PLAIN: Host(),
    "docker": Host(
        """
        ip route add default via 192.168.77.254 proto static
        containers docker0 172.17.0.1/16 veth3f9c2a1
        containers br-5f3a1c9d2e7b 172.18.0.1/16 veth81d07be
        """,
        cables=("veth3f9c2a1", "veth81d07be"),
        behind={
            "veth3f9c2a1": Machine(("172.17.0.2/16",), "172.17.0.1"),
            "veth81d07be": Machine(("172.18.0.2/16",), "172.18.0.1"),
        },
    ),
    # An isolated LAN has no default route.
    "isolated": Host(
        "containers virbr0 192.168.122.1/24 vnet0",
        cables=("vnet0",),
        behind={"vnet0": Machine(("192.168.122.2/24",), "192.168.122.1")},
    ),
    # DHCP and router advertisements. On every third machine, the administrator has switched IPv6 off.
    "home": Host("""
        ip address change $2/24 dev eth0 valid_lft 86400 preferred_lft 86400
        ip route add default via 192.168.77.254 dev eth0 proto dhcp src $2 metric 100
        if [ $(($1 % 3)) = 0 ]; then
          echo 1 > $settings/ipv6/conf/all/disable_ipv6
        else
          ip address add 2a01:4f8:1:2::$1/64 dev eth0 nodad valid_lft 86400 preferred_lft 14400
          ip route add default via fe80::1 dev eth0 proto ra metric 100 expires 1800
        fi
    """),
    # Behind a load balancer (LVS with direct routing, or BGP), each machine has the address of the service.
    "service": Host("""
        ip route add default via 192.168.77.254
        ip address add 192.88.99.1/32 dev lo
        ip address add 2a01:4f8:1:3::53/128 dev lo
    """),
    # The members share a private network. The default route leads through another one, whose firewall blocks members.
    "cloud": Host(
        """
        ip link set eth1 up
        ip link set eth2 up
        ip address add 172.31.$(($1 % 16 * 16)).10/20 dev eth1 valid_lft 3600 preferred_lft 3600
        ip route add default via 172.31.$(($1 % 16 * 16)).1 dev eth1 proto dhcp metric 512
        ip address add 172.20.$1.10/24 dev eth2
        ip route add default via 192.168.77.254 dev eth0 table 10001
        ip route add 192.168.77.0/24 dev eth0 table 10001
        ip rule add from $2 table 10001
        """,
        cables=("eth1", "eth2"),
        behind={
            "eth1": Machine(("172.31.16.1/20",), "172.31.16.10"),
            "eth2": Machine(("172.20.1.20/24",), "172.20.1.10"),
        },
    ),
    # Each machine is a server in one of two clouds, which have the same private addresses.
    "clouds": Host(make_network=make_clouds, address="52.0.{n}.10"),
    # A VPN for all traffic, as wg-quick makes it. The default route in the main table stays, but is not used.
    # Cloudflare's VPN gives the same IPv4 address to every machine.
    "vpn": Host(
        """
        ip route add default via 192.168.77.254 dev eth0 proto dhcp metric 100
        ip link set wg0 up arp off mtu 1420
        ip address add 172.16.0.2/32 dev wg0
        ip address add 2606:4700:110:8a36::$1/128 dev wg0 nodad
        for family in -4 -6; do
          ip $family route add default dev wg0 table 51820
          ip $family rule add not fwmark 51820 table 51820
          ip $family rule add table main suppress_prefixlength 0
        done
        echo 1 > $settings/ipv4/conf/all/src_valid_mark
        """,
        cables=("wg0",),
        behind={"wg0": Machine(("162.159.192.1/32",), "172.16.0.2")},
    ),
    # The first machine is the router of the others.
    "router": Host(
        """
        if [ $1 != 1 ]; then ip route add default via 192.168.77.1; exit; fi
        ip link set wan up
        ip address add 192.88.99.2/30 dev wan
        ip route add default via 192.88.99.1
        for high in $(seq 0 19); do
          for low in $(seq 0 249); do echo "route add 5.$high.$low.0/24 via 192.88.99.1 proto bird"; done
        done | ip -batch -
        echo 1 > $settings/ipv4/ip_forward
        """,
        cables=("wan",),
        behind={"wan": Machine(("192.88.99.1/30",), "192.88.99.2")},
    ),
    "ipv6": Host(
        """
        ip address flush dev eth0 scope global
        ip address add $3/64 dev eth0 nodad
        ip route add default via fe80::1 dev eth0 proto static
        """,
        address="2a01:4f8:1:2::{n:x}",
        address6="2a01:4f8:1:2::{n:x}",
    ),
    # The provider has just changed the prefix. The kernel makes a temporary address for each `mngtmpaddr` address.
    "privacy": Host(
        """
        echo 2 > $settings/ipv6/conf/eth0/use_tempaddr
        for place in all eth0; do echo 0 > $settings/ipv6/conf/$place/accept_dad; done
        ip address add 2a01:4f8:1:1::$1/64 dev eth0 mngtmpaddr nodad valid_lft 7200 preferred_lft 3600
        ip address change 2a01:4f8:1:1::$1/64 dev eth0 mngtmpaddr nodad valid_lft 7200 preferred_lft 0
        ip address add $3/64 dev eth0 mngtmpaddr nodad valid_lft 7200 preferred_lft 3600
        ip route add default via fe80::1 dev eth0 proto ra metric 100 expires 1800
        ip route add default via 192.168.77.254 dev eth0 proto dhcp metric 100
        """,
        address="2a01:4f8:1:2::{n:x}",
        address6="2a01:4f8:1:2::{n:x}",
    ),
    # Others cannot open connections to any machine but the first.
    "hidden": Host(make_network=make_homes, address="45.33.{n}.10"),
    # Proxmox with its firewall on, which shows bridged packets to netfilter and gives a container a bridge of its own.
    # The uplink is a port of vmbr0, and the host has no address on vmbr1.
    "proxmox": Host(
        """
        for bridge in vmbr0 vmbr1 fwbr100i0; do ip link add $bridge up type bridge mcast_snooping 0; done
        ip link add fwpr100p0 type veth peer name fwln100i0
        for port in eth0 fwpr100p0 tap101i0; do ip link set $port master vmbr0 up; done
        for port in fwln100i0 veth100i0; do ip link set $port master fwbr100i0 up; done
        for port in tap102i0 tap103i0; do ip link set $port master vmbr1 up; done
        ip address flush dev eth0
        ip address add $2/24 dev vmbr0
        ip address add $3/64 dev vmbr0 nodad
        ip route add default via 192.168.77.254
        for program in iptables ip6tables; do echo 1 > $settings/bridge/bridge-nf-call-$program; done
        """,
        cables=("veth100i0", "tap101i0", "tap102i0", "tap103i0"),
        behind={
            "veth100i0": Machine(("192.168.77.100/24", "fd77::100/64"), "192.168.77.254"),
            "tap101i0": Machine(("192.168.77.101/24", "fd77::101/64"), "192.168.77.254"),
            "tap102i0": Machine(("192.168.50.2/24",)),
            "tap103i0": Machine(("192.168.50.3/24",)),
        },
    ),
    # A Kubernetes node with one pod. Cilium's rules for its proxy come before the local table.
    "cilium": Host(
        """
        ip route add default via 192.168.77.254
        ip link set lxc5e1f0a7b up
        ip address add 172.24.$1.1/32 dev lxc5e1f0a7b
        ip route add 172.24.$1.2 dev lxc5e1f0a7b
        ip route add local default dev lo table 2004
        ip rule add pref 9 fwmark 0x200/0xf00 lookup 2004
        move_local_rule 100
        echo 1 > $settings/ipv4/ip_forward
        """,
        cables=("lxc5e1f0a7b",),
        behind={"lxc5e1f0a7b": Machine(("172.24.1.2/32",), "172.24.1.1")},
    ),
    # The rules that ifupdown2 sets up along with the first VRF. The device itself is left out, as many kernels lack it.
    "vrf": Host("""
        ip route add default via 192.168.77.254
        for family in -4 -6; do ip $family rule add pref 1000 l3mdev; done
        move_local_rule 32765
    """),
}
