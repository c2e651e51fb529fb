"""One table of all faults: a code, its cause and its remedy. All commands explain a fault with this table.

The agent sends a code and its values, and never a sentence. An attacker who controls the agent could otherwise send a
command, which the user would run. `read_fault` accepts only values of the right form. They never contain a space.

A part of a remedy in brackets depends on how wesher runs: [--mtu 1340] is a restart with this option, [restart] one
without an option, and [start] a start. [unit] is an option of `wesher check`. If wesher is a service of systemd,
the part becomes the command for this service. In a second mesh, each `sudo wesher COMMAND` gets the option that selects
that mesh, because the bare command would act on the first one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from posix import strerror  # a pure module may not import os
from typing import Final, NamedTuple

from wesher.text import SHOWN_NAME, escape_name

_SAME_NET: Final = "choose one network NET for all nodes, and on each [--overlay-net NET]"
_NEW_KEY: Final = (
    "if one machine is a copy of the other, delete the copy's node key for this mesh (`sudo wesher check[unit]` there "
    "shows the file, if it has one), and [restart]"
)
_RENAME: Final = "rename that host, and there [restart]"
_RENAME_ONE: Final = "rename one of the two hosts, and there [restart]"
_ANNOUNCE: Final = "find out the ADDRESS at which others reach that node, and there [--advertise-addr ADDRESS]"
_TAKE_KEY: Final = (
    "if both machines belong in the same mesh, save the output of `sudo wesher key show` on the member as FILE on the "
    "other machine, and run there: sudo wesher key rotate --key-file FILE"
)
_RUN_GATEWAY: Final = "run `sudo wesher gateway`, with the same --routes if wesher was started by hand"
_FORGET: Final = "run: sudo wesher forget {name.argument}"
_START: Final = "on {name}, [start]"
_JOIN_AGAIN: Final = "run `sudo wesher invite --at ADDRESS` there, and `sudo wesher join` here"
_COMMAND: Final = "`sudo wesher check[unit]` there has the command"

_WITHOUT: Final = (
    "without --advertise-addr, --bind-addr and --bind-iface; it then finds its way through the router alone"
)

_NOT_SIGNED: Final = "the members ignore this node, because no owner has signed it"
_EVICTED: Final = "this node was evicted: an owner has revoked its key"


class Fault(Enum):
    """The code of a fault, with its cause and its remedy. The words in braces are its values."""

    # The formatter would write each text on its own line.
    # fmt: off
    ACCEPTED = "", ""  # no fault
    UNKNOWN = "the agent gives a reason that this command does not know", "see its log"

    # problems of this node
    UNREAD_BY = ("no tunnel from {names}: the Go wesher there cannot read the metadata of this node",
        "run one version of the Go wesher on all nodes, or this wesher")
    KERNEL_REFUSED = "the kernel refused the request {word}: {error}", "wesher tries again every few seconds"
    HOSTS_NOT_WRITTEN = "the hosts file cannot be written: {error}", "free space on its disk, or make it writable"
    HOSTS_REPLACED = "the hosts file has been replaced by another", "to write names into the new one, [restart]"
    HOSTS_NOT_OPENED = ("no names of members are written, because the hosts file could not be opened at the start",
        "correct what `sudo wesher check` reports about it, and [restart]")
    STATE_NOT_WRITTEN = "state file {path} cannot be written: {error}", "free space on its disk, or make it writable"
    NETWORK_OVERLAPS = (
        "network {address}, probably from DHCP or a router, covers overlay addresses, which the tunnels keep",
        "if it is your network, give its route the protocol static, or give another --overlay-net")
    NOT_ACCEPTED = ("not joined: this node and {names} do not accept each other",
        "`sudo wesher status --check` on both has the reason")
    OTHER_KEY = "not joined: a host in --join has another cluster key ({names})", _TAKE_KEY
    NO_ANSWER = "not joined: no answer yet from {names}", "to find out why, run `sudo wesher why` with this name"
    JOINS_ITSELF = ("not joined: --join leads to this node itself, because this host has the address of {names}",
        "give an address that only another member has, or start the other nodes")
    CONTACT_MISSING = "{name} in --join does not answer", "`sudo wesher why {name}` finds the reason"
    NAME_TAKEN = ("not joined: the member at {address} has the same name, {name}",
        "rename this host, and [restart]; if that was this node's former address, wait a minute")
    NAME_SHARED = "another machine in the mesh keeps claiming this node's name, {name}", _RENAME_ONE
    GIVEN_ADDRESS_TAKEN = (
        "overlay address {address} belongs to {name}, which claimed it first, and --address gives it to this node",
        "choose another ADDRESS for one of the two, and there [--address ADDRESS]")
    ADDRESS_TAKEN = (
        "overlay address {address} belongs to {name}, which claimed it first, and this node has no other free one",
        "use a larger --overlay-net, or rename one of the two")
    ADDRESS_LOST = ("this host has lost address {address}, and has no other that this node may use",
        "connect it to a network, or correct --bind-addr or --advertise-addr")
    NOT_REACHED = ("other members do not reach this node at {address}",
        "open the gossip port here for TCP and UDP, or remove --advertise-addr, --bind-addr and --bind-iface, and "
        "[restart]")
    TUNNELS_SILENT = ("other members do not reach this node through its tunnels",
        "`sudo wesher status --check` has the reason")
    NO_PUBLIC_MEMBER = ("no public member answers, so hidden members in different networks do not reach each other",
        f"start one, or check the network of this host; if the public member has a new ADDRESS, {_JOIN_AGAIN}")
    NO_PUBLIC_PEER = ("this node is hidden, and --peers names no public member, so gossip does not reach it",
        "add the names of the public members to --peers, and [restart]")
    NO_RELAY = ("{names} and {other_name} are hidden, and no public member relays",
        "on a public member with this version, remove --no-relay and --bind-addr, and [restart]")
    CLOCK_AHEAD = "this node ignores {names}, whose clock is more than a day ahead", "set the wrong clock"
    CLOCK_BEHIND = ("the clock is {number} minutes behind the last run, so members may refuse this node's tunnels",
        "set it")
    NOT_SIGNED_HERE = _NOT_SIGNED, "`sudo wesher status` has the command for the owner"
    NOT_SIGNED_YET = _NOT_SIGNED, "the owner runs on a member: {command}"
    NOT_SIGNED_UNPROVEN = (_NOT_SIGNED,
        "if this key is also the output of `sudo wg show {interface} public-key` on this machine, the owner runs "
        "on a member: {command}")
    EVICTED_HERE = _EVICTED, "`sudo wesher status` says how it gets a new one"
    EVICTED_WITH_KEY = (_EVICTED,
        "to let this node in again, run `sudo rm {file}`, then [restart], and let the owner approve the new key")
    UNSIGNED_IGNORED = ("this node ignores {names}, because no owner of this node has signed them",
        "if they are yours, `sudo wesher status` there has the command for the owner; WESHER_OWNER and "
        "WESHER_OVERLAY_NET must be the same on both")
    OWNER_MISSING = ("the other members have an owner, and this node has none",
        "find WESHER_OWNER in the settings of a member, and here [--owner KEY]")
    WRONG_SIGNATURE = ("no owner of this node has made this signature",
        "add the public key to WESHER_OWNER on each node, or give the right --owner-key")
    KEY_BEFORE_EVICTION = ("a node was evicted after the cluster key was made, and may have it",
        "run: sudo wesher key rotate")
    KEY_UNUSED = "the new cluster key {key} is not used yet", "to continue, run: sudo wesher key rotate"

    # networks behind members
    NETWORK_SILENT = ("{address}: no answer from {asked_address}, so members use another gateway if there is one",
        "start that machine, or connect this one to the network again; when it has answered for 30 s, this line ends")
    NETWORK_SILENT_THERE = ("{address}: its gateway {name} reports it as unhealthy",
        "`sudo wesher status --check` on {name} has the reason")
    GATEWAY_NOT_SET_UP = ("{address} is not forwarded, because `wesher gateway` has failed or has not run for it",
        _RUN_GATEWAY)
    GATEWAY_UNWATCHED = ("{address} may not be forwarded, because `wesher gateway --watch` has stopped checking",
        _RUN_GATEWAY)
    GATEWAY_UNREADABLE = ("{address} may not be forwarded: the agent cannot read /run/wesher.gateway/verdicts",
        "if that directory was created after the agent started, [restart]")
    GATEWAY_BLOCKED = ("{address} is not forwarded, because another firewall on this host drops the packets",
        f"for the commands that let them pass, {_RUN_GATEWAY}")
    GATEWAY_NO_ROUTE = ("{address} is not forwarded, because this host has no route there other than a default route",
        "bring its interface up, or if it is behind a router, add a route to it through that router")
    GATEWAY_NO_CARRIER = "{address} is not forwarded, because its interface has no carrier", "check the cable"
    GATEWAY_SYSCTL_OFF = ("{address} is not forwarded, because forwarding is off on its interface or the tunnel's",
        "find the interface with `grep . /proc/sys/net/ipv4/conf/*/forwarding`, and set it to 1")
    NETWORK_MISSING = ("{address}: no member announces this network",
        "give a member there exactly this network NET: on it, [--routes NET]")
    NETWORK_DIFFERS = "{address}: {name} announces {other_address} instead", "give both exactly the same network"
    NETWORK_NOT_TRUSTED = ("{address}: {names} may not lead there, because --accept-routes names other gateways",
        "if that is wrong, add the name there, and [restart]")
    NETWORK_WITHOUT_TUNNEL = ("{address}: {name} leads there, but this node has no tunnel to it",
        "`sudo wesher why {name}` finds the reason")
    NETWORK_NOT_ACCEPTED = ("{name} leads to {address}, but this node does not accept this network",
        "if you trust {name}, [--accept-routes {address}]; separate several networks with commas")
    NETWORK_HOST_SILENT = ("{address} does not answer through {name}",
        "check that this machine runs; if it does, run on {name}: sudo wesher check[unit]")

    # refused commands
    IS_THIS_NODE = "{name} is this node itself", "to take it out of the mesh, run: sudo wesher leave"
    IS_ALIVE = ("{name} is alive",
        "first run on that node: sudo wesher leave; if it was stolen, run here: sudo wesher revoke {name}")
    NOT_KNOWN = "this node does not know {name}", "see: sudo wesher members"
    CLOCK_NOT_SET = "the clock of this node is not set, so the members would ignore this", "set it"
    WRONG_GRACE = "give a grace from {least_number} seconds to {most_number} days", ""
    NO_SUCH_KEY = "this node has no such key", "see: sudo wesher key list"
    KEY_REPLACED = "a newer key is used already", "see: sudo wesher key list"
    KEY_LACKING = "not all members have the new key: {names}", ""
    BAD_REQUEST = "the daemon does not understand this request", "restart it"
    GO_MEMBERS = ("Go nodes cannot change their key, and these members are or may be Go nodes: {names}",
        "replace them, or if they are gone, run: sudo wesher forget NAME")
    OWNER_ORDERS_KEYS = ("this mesh has an owner, who signs each new cluster key",
        "the owner runs on a member: sudo wesher key rotate")
    UNSIGNED_MEMBERS = ("the cluster key stays, because these members have no certificate, and would not get a new "
        "one: {names}", "approve them, or if they are gone, run: sudo wesher forget NAME")
    NO_OWNER_HERE = "this node has no owner", "find WESHER_OWNER in the settings of a member, and here [--owner KEY]"
    KEY_NOT_SAVED = "the state file cannot be written, see the log", "nothing has changed"
    LEAVE_INTERRUPTED = "the daemon ended before it had left the mesh", "see its log"
    LEAVE_INCOMPLETE = "the helper could not remove everything: {error}", ""
    DETACHED = "the daemon was stopped and did not leave the mesh", "the helper keeps its tunnels"
    STARTING = "wesher is starting, and waits for its helper", "ask again"
    TOO_MANY_READERS = "too many programs read events", "end one of them"

    # events
    KEY_CHANGED = "{new_key} replaces {old_key}", ""
    NETWORK_SWITCHED = "{address}: {old_name} -> {new_name}", ""
    NETWORK_REACHED = "{address}: {name} leads there", ""
    NETWORK_LOST = "{address}: {name} does not lead there any more", ""
    EVENTS_MISSED = "{number} events, because they were not read in time", ""

    # a member has not reported what it sees
    NO_REPORT = "no answer", ""
    BAD_REPORT = "no answer that this node can read", ""

    # the start
    NEEDS_NET_ADMIN = ("wesher-privhelper needs CAP_NET_ADMIN to make a network interface",
        "start it as root, or with setpriv --inh-caps +net_admin --ambient-caps +net_admin")
    NO_KERNEL_WIREGUARD = ("this kernel has no WireGuard",
        "load it (sudo modprobe wireguard), or give --wireguard userspace")
    NO_WIREGUARD_INSTALLED = ("no WireGuard found: the kernel has none, and wireguard-go is not installed",
        "run: sudo modprobe wireguard, or: sudo apt install wireguard-go")
    NO_WIREGUARD = ("no WireGuard found: this kernel has none, and no wireguard-go runs for interface {interface}",
        "run `sudo modprobe wireguard`, or if there is no such module, [wireguard-go]")
    NO_WIREGUARD_GO = "no wireguard-go runs for interface {interface}", "[wireguard-go]"
    MODULES_REMOVED = "the modules of the running kernel are gone, probably since an upgrade", "reboot"
    INTERFACE_EXISTS = "interface {name} exists already", "if no program needs it, run: sudo ip link del dev {name}"
    INTERFACE_REFUSED = ("interface {name} cannot be made: Operation not permitted",
        "give this container a network of its own, or start it as root of the machine")
    WIREGUARD_PORT_TAKEN = ("WireGuard's UDP port {port} cannot be used: {error}",
        "end the program that `sudo ss -lunp sport = :{port}` shows, or on every node [--wireguard-port PORT]")
    CLUSTER_PORT_TAKEN = ("cannot bind {address} port {port}: {error}",
        "end the program that `sudo ss -lntup sport = :{port}` shows, or on every node [--cluster-port PORT]")
    CLUSTER_PORT_DENIED = ("cannot bind {address} port {port}: {error}",
        "choose a PORT from 1024 up, and on every node [--cluster-port PORT]")
    NOT_OUR_ADDRESS = "cannot bind {address} port {port}: {error}", "give another --bind-addr"

    # a member has no tunnel; those with PEER_ are the verdicts of the helper's policy
    PEER_OUTSIDE_NET = "overlay address outside the overlay net", _SAME_NET
    PEER_OWN_ADDRESS = "overlay address is this node's own", f"if this lasts, {_RENAME}"
    PEER_NOT_DERIVED = ("overlay address is not derived from the name",
        f"{_SAME_NET}; if one of them has --address, all need --static-addresses")
    PEER_LOCAL_NETWORK = ("overlay address belongs to a local network of this host",
        "choose a network NET that no local network uses, and on every node [--overlay-net NET]")
    PEER_ENDPOINT_CLASS = "endpoint is no unicast address of another host", _ANNOUNCE
    PEER_ENDPOINT_LOCAL = "endpoint is an address of this host, or a broadcast address of its networks", _ANNOUNCE
    PEER_ENDPOINT_OVERLAY = ("endpoint lies inside the overlay",
        "run this version of wesher on both nodes, because older ones have no tunnels to hidden members")
    PEER_OWN_KEY = "public key is this node's own", _NEW_KEY
    PEER_WEAK_KEY = "public key is weak", "wesher never generates such a key, so check what runs on that node"
    PEER_TOO_MANY = "more members than --max-peers", "choose a higher NUMBER, and [--max-peers NUMBER]"
    PEER_NOT_SIGNED = "no owner has signed it", "on that node, `sudo wesher status` has the command for the owner"
    PEER_REVOKED = ("it was evicted: an owner has revoked its key",
        "if it may come back, `sudo wesher status` on that node says how it gets a new one")
    PEER_NOT_IN_PEERS = ("name is not in --peers",
        "if the two may talk, add the name to --peers of the node that has no tunnel, and there [restart]")
    IN_ACCEPTED_NETWORK = ("overlay address lies in a network of --accept-routes",
        "give that node the same --accept-routes, so that it takes another address")
    PEER_ENDPOINT_TUNNELLED = "endpoint is routed through the overlay's own link", "remove that route"
    COPIED_KEY = "{name} has this key too", f"{_NEW_KEY}; if {{name}} was renamed, try again in a minute"
    BAD_NAME = "name is not 1 to 64 printable ASCII characters", _RENAME
    NO_METADATA = "no metadata", "wait a minute; if this lasts, no wesher runs there"
    BAD_METADATA = "metadata cannot be used ({word})", "check that wesher runs there, and which version"
    ADDRESS_CONFLICT = "overlay address belongs to {name}", f"if this lasts, {_RENAME_ONE}"
    KEY_CONFLICT = "public key belongs to {name}", _NEW_KEY
    NAME_CONFLICT = "name (ignoring case) belongs to {name}", _RENAME_ONE
    NOT_A_MEMBER = "it is not a member for this node", "look at the status of both nodes in a moment"
    CLOCK = "its clock is more than a day ahead", "compare `date` on both machines, and set the wrong clock"
    METADATA_UNREAD = ("it cannot read the metadata of this node",
        "start this node without --meta-format; if the Go nodes have different versions, give them one version")
    NO_TUNNEL_YET = "there is no tunnel yet", "see the log of that node, if this lasts"

    # a member has no line in the hosts file: the verdicts of the helper's policy
    HOSTS_NO_PEER = "peer refused", ""
    HOSTS_NOT_A_HOST_NAME = "name is not a host name", _RENAME
    HOSTS_ADDRESS_LITERAL = "name is an address", _RENAME
    HOSTS_RESERVED = "name is reserved", _RENAME
    HOSTS_OWN_NAME = "name is this host's own", _RENAME_ONE
    HOSTS_TAKEN = "name stands in the hosts file already", f"remove that line, or {_RENAME}"
    HOSTS_DISABLED = "hosts file is not managed", ""
    HOSTS_UNREADABLE = "hosts file cannot be read", "see the log, and check the file of --hosts-file"
    HOSTS_OTHER_DOMAIN = ("name lies outside this node's domain",
        f"if that name has the right domain, [--hosts-suffix DOMAIN] on this node; otherwise {_RENAME}")
    HOSTS_DOUBLE = "another member's name and --hosts-suffix make the same name", _RENAME_ONE

    # the path to a member outside the tunnel
    UNRESOLVED = "the name cannot be resolved", "correct the name, or give an address"
    NO_NAME_SERVER = "the name cannot be resolved, because no name server answers", "give an address"
    UNTESTED = "not tested, because the process of the test has failed", "run the command again"
    NO_SUCH_MACHINE = ("this node knows no member {name}, and no machine of this name",
        "`sudo wesher members` has the names; if the machine is new, run `sudo wesher join` there")
    NO_NODE_AT_PORT = ("{name} is not a member, and no wesher answers on its port {port}",
        "to test the machine itself, leave out the port: sudo wesher why {name.argument}")
    NO_MEMBER_HERE = "this machine answers, but is no member here", "look at `sudo wesher status --check` there"
    FOREIGN_KEY = "{endpoint} answers with a different cluster key", _TAKE_KEY
    NOT_WESHER = ("{endpoint} accepts connections, but no wesher answers there",
        "the cause is unknown: a captive portal or proxy may intercept this host's connections, another program may "
        "have the port, or wesher may be stuck")
    NOT_RUNNING = "no program listens on {endpoint}, or a firewall rejects the connection", _START
    NO_WAY = "this host has no way to {endpoint} ({error})", "connect it to a network that leads there"
    HOST_SILENT = ("{endpoint} does not answer at all ({error})",
        "check that the machine {name} runs, that it still has this address, and that no firewall drops the packets")
    PORTS_CLOSED = ("the machine answers to ping, but {endpoint} does not answer by TCP and UDP",
        f"on {{name}}, open TCP and UDP port {{port}}, and UDP port {{wireguard_port}}; {_COMMAND}")
    TCP_CLOSED = "{endpoint} answers by UDP, but not by TCP", f"on {{name}}, open TCP port {{port}}; {_COMMAND}"
    UDP_CLOSED = ("{endpoint} answers by TCP, but not by UDP",
        f"either end may drop it: check that this host's network allows outbound UDP, and if it does, on {{name}}, "
        f"open UDP port {{port}}; {_COMMAND}")
    UDP_BLOCKED = ("UDP does not get through between this host and {name}, although it does for {other}",
        "allow outbound UDP to ports {port} and {wireguard_port} in this host's network, or use another network; if it "
        "is allowed, check whether the firewall of {name} filters by source address")
    ONLY_ANSWERS_ARRIVE = ("{endpoint} answers by TCP and UDP, but its own requests do not arrive here",
        "open the ports on this host: {open_ports}")
    WIREGUARD_CLOSED = "UDP port {wireguard_port} of {name} is closed", f"on {{name}}, open this port; {_COMMAND}"

    # the tunnel between two members
    STRANGER = "{far} is not a member for {near}", "on {far}, run `sudo wesher status`; if it is in no mesh, join it"
    LEFT = ("{name} has left the mesh{since}",  # which it also does at each shutdown
        f"{_START}; if it runs again, but has a new public ADDRESS, {_JOIN_AGAIN}")
    HIDDEN = ("{name} announces {ip}, where it does not answer, but its packets come from {source}",
        f"run this version of wesher on both nodes, and on {{name}} {_WITHOUT}")
    HIDDEN_SILENT = ("{name} is hidden behind a router or firewall, and does not open its tunnel to {other}",
        f"{_START}; if it runs already, run there: sudo wesher why {{other.argument}}")
    HIDDEN_BLOCKED = ("no packet of {hidden} arrives through the tunnel at {name}",
        "open UDP port {port} of {name}; if it is open, let the router or firewall of {hidden} send packets to this "
        "port, because there is no other way")
    CLOSED_THERE = "{asking} does not reach {ports} port {port} of {name}", f"on {{name}}, open this port; {_COMMAND}"
    CLOSED_HERE = "{asking} does not reach {ports} port {port} of {name}", "open the ports on this host: {open_ports}"
    OTHER_ROUTE = ("{address} does not lead to {interface}, but {way}",
        "remove the other route or rule: `ip route get {address}` shows it")
    RULE_IN_FRONT = (
        "packets for members do not go into {interface}, because another program's routing rule comes before that of "
        "wesher",
        "give it a number above 100, or remove it: ip -{version} rule del pref {number}")
    TUNNEL_LOOPS = "the tunnel to {name} loops into itself, because its endpoint is its overlay address", "[restart]"
    TUNNELLED_DROPPED = ("the tunnel works, but {name} drops the packets that come through it",
        "on {name}, accept packets from {interface} in the firewall; for nftables, the rule is: iifname {interface} "
        "accept")
    NOTHING_ARRIVES_THERE = ("no packet arrives through the tunnel at {names}",
        f"open UDP port {{port}} there; {_COMMAND}; if it is open, check that this host's network allows outbound UDP")
    NOTHING_ARRIVES_HERE = ("no packet arrives through the tunnel from {names}",
        "unless the other end's network blocks UDP, open UDP port {port} on this host: {open_ports}")
    HIDDEN_ALL_SILENT = ("no packet arrives through the tunnel from {names}",
        "the cause may be at either end: run `sudo wesher why {name.argument}` there, and check that UDP port {port} "
        "is open on this host: {open_ports}")
    HIDDEN_SOME_SILENT = (
        "no packet arrives through the tunnel from {names}, although other nodes behind NAT get through",
        "run there: sudo wesher why {name.argument}")
    TUNNEL_DOWN = "the tunnel to {name} is down", "to find out why, run: sudo wesher why {name.argument}"
    NO_TUNNEL_ANSWER = ("no answer comes through the tunnel from {names}",
        "open UDP port {port} on both hosts; on this one: {open_ports}")
    RELAYED_SILENT = "no answer comes from {name} through a relay", "run `sudo wesher why` with this name"
    SERVICE_REFUSES = ("{name} refuses connections to TCP port {port}",
        "on {name}, make the service listen on {address}, and allow the port in the firewall")
    SERVICE_SILENT = "{name} does not answer on TCP port {port} ({error})", "on {name}, allow the port in the firewall"
    LARGE_PACKETS_LOST = "small packets come through the tunnel, but large ones do not", "on both nodes, [--mtu {mtu}]"
    PATH_TOO_NARROW = ("the path to {name} does not take the largest packets of tunnels with --mtu {old_mtu}",
        "on both nodes, [--mtu {mtu}]")

    # `wesher status --check`
    FEW_ANSWERS = ("this node gets too few answers (health score {number})",
        "check whether it has enough CPU time, and whether its network loses packets")
    SHARED_ADDRESS = ("{names} announce one address, {endpoint}, so others reach only one of them",
        f"if they are different machines, run this version of wesher on each, {_WITHOUT}")
    NO_HANDSHAKE = "no recent handshake with {names}", "to find out why, run: sudo wesher status --check"
    RENAMED = "{name} failed{since}, and {other} has its address now", f"if the host was renamed, {_FORGET}"
    FAILED = "{name} failed{since}", f"{{cure}}; if it will not come back, {_FORGET}"
    FAILED_TOGETHER = ("{names} failed at the same time{since}",
        "{cure}; if these machines have other addresses now, find out the ADDRESS of one, and [--join ADDRESS]")
    HIDDEN_FAILED_TOGETHER = ("{names} failed at the same time{since}",
        "{cure}; they are behind NAT, so also check that this host's ports are open, and that it still has its address")
    SUSPECT = "{name} does not answer", "check that it runs, and its gossip port"
    GOSSIP_SILENT = ("{name} is alive, but does not answer this node by {protocol} ({number} failures in a row)",
        "open its gossip port ({protocol} {port}) between the two nodes")
    # fmt: on

    # `wesher join`
    OLD_TOKEN = "{host} has another cluster key now", "run `sudo wesher invite` there, and use the new token"
    NO_CONTACT_ANSWERS = (
        "no member answers ({failures})",
        "start one, and open its TCP port {port}, or run `sudo wesher invite` on another member, and use the new token",
    )
    NO_ROUTE_TO_CONTACTS = (
        "this machine has no {version} route to any member in the token ({failures})",
        "connect it to the network; if it only has the other IP version, create the token on a member that has both",
    )
    NO_PRIVATE_CONTACT_ANSWERS = (
        "no member answers ({failures})",
        "if these are addresses of another network, run there `sudo wesher invite --at ADDRESS` with the public "
        "ADDRESS of the member, and use the new token; otherwise start it, and open its TCP port {port}",
    )
    NAMESAKE = (
        "the member at {ip} has the same name, {name}",
        "choose another NAME for this machine, run `sudo hostnamectl set-hostname NAME`, and try again",
    )
    NAMESAKE_BY_OPTION = (
        "the member at {ip} has the same name, {name}",
        "choose another WESHER_NODE_NAME in {path}, and try again",
    )
    IN_OTHER_MESH = (
        "this machine is in another mesh",
        "to leave that for good, run this, and try again: sudo wesher leave --interface {interface}; sudo mv {path} "
        "{path}.left",
    )
    IN_OTHER_NETWORK = (
        "this machine has no way to the address of {name}, {ip}, at which the other members reach it",
        "connect this machine to the network of {ip}; or do not join it, and let a member that has both networks lead "
        "to it (docs/office-network.md)",
    )
    ONLY_MEMBER = "this machine has made the token, and is the only member", "use the token on another machine"

    def __init__(self, cause: str, remedy: str) -> None:
        self.cause = cause
        self.remedy = remedy
        self.fields = tuple(dict.fromkeys(re.findall(r"\{(\w+)", cause + remedy)))

    def __call__(self, **values: object) -> Diagnosis:
        """Return the fault with its values."""
        return Diagnosis(self, values)

    def encode(self, *values: object) -> str:
        """Return the code and the values, in the order of the text, as the agent sends them."""
        return " ".join((self.name, *map(str, values)))


class Diagnosis(NamedTuple):
    """A fault with its values. As text, it has the cause and the remedy. It is false if there is no fault."""

    fault: Fault
    values: Mapping[str, object]

    @property
    def cause(self) -> str:
        """The cause as text."""
        return self.fault.cause.format_map(self.values)

    @property
    def remedy(self) -> str:
        """The remedy as text. It fits the service that `use_service` has named."""
        text = self.fault.remedy.format_map(self.values)
        text = re.sub(r"\[(start|restart|wireguard-go|unit|--[^\]]+)\]", lambda found: _write_step(found[1]), text)
        return qualify_commands(text)

    def __str__(self) -> str:
        return "; ".join(filter(None, (self.cause, self.remedy)))

    def __bool__(self) -> bool:
        return self.fault is not Fault.ACCEPTED


class Explanation(Diagnosis):
    """A fault that explains something else. As text, it has only the cause."""

    def __str__(self) -> str:
        return self.cause


_DEFAULT_INTERFACE: Final = "wgoverlay"

_HOST: Final = {"service": "", "interface": _DEFAULT_INTERFACE}

_UNQUALIFIED_COMMAND: Final = re.compile(
    r"sudo wesher (approve|check|events|forget|graph|invite|join|key [a-z]+|leave|members|ping|revoke|status|why"
    r"|wireguard-go)\b(?! --interface| --unit)"
)


def use_interface(name: str) -> None:
    """Make the commands that this process suggests act on the mesh with this interface."""
    _HOST["interface"] = name


def get_interface_option() -> str:
    """Return ` --interface NAME` in a second mesh, and nothing in the first."""
    return "" if _HOST["interface"] == _DEFAULT_INTERFACE else f" --interface {_HOST['interface']}"


def qualify_commands(text: str) -> str:
    """Return `text` with the option that selects this mesh added to each `sudo wesher COMMAND` that lacks it."""
    option, unit = get_interface_option(), _write_step("unit")
    special = {"check": unit or option, "join": unit or f" --unit wesher@{_HOST['interface']}"}
    return _UNQUALIFIED_COMMAND.sub(lambda found: found[0] + special.get(found[1], option), text) if option else text


def use_service(name: str) -> None:
    """Let the remedies name the service of systemd that runs the helper on this host, such as wesher-privhelper@lab. By
    default, and with an empty name, no service runs it."""
    _HOST["service"] = name


def _write_step(step: str) -> str:
    """Return the text for a part of a remedy in brackets."""
    action, options = ("restart", step) if step.startswith("--") else (step, "")
    base, at, instance = _HOST["service"].partition("@")
    if action == "unit":  # without it, `wesher check` does not read the ports in the settings of the service
        return f" --unit {base.removesuffix('-privhelper')}{at}{instance}" if base else ""
    if not base:
        by_hand = "run `sudo wesher wireguard-go`" if action == "wireguard-go" else f"{action} wesher"
        return f"{by_hand} with {options}" if options else by_hand
    if action == "wireguard-go":
        return f"run `sudo systemctl enable --now wesher-wireguard-go{at}{instance}`"
    command = f"run `sudo systemctl {action} {base.removesuffix('-privhelper')}{at}{instance}`"
    found = re.findall(r"--(\S+)(?: (?!--)(\S+))?", options)
    settings = " and ".join(f"WESHER_{option.upper().replace('-', '_')}={value or 1}" for option, value in found)
    return f"write {settings} into /etc/default/wesher{at and '-'}{instance} and {command}" if options else command


_FORMS: Final = {
    "name": SHOWN_NAME,
    "address": r"[0-9a-f.:/[\]]{2,50}",
    "number": r"[0-9]{1,20}",
    "key": r"[0-9a-f]{8}",
    "path": r"/[0-9A-Za-z._/@+-]*",
    "word": r"[a-z_]{1,20}",
    "error": r"[0-9]{1,3}",
}
"""The form of each value that the agent sends. The last word of a value's name is its kind. Other kinds, such as whole
commands, come only from the command that prints them."""


def read_reason(text: str) -> Explanation:
    """Return the fault that the agent reports as a reason."""
    return Explanation(*read_fault(text))


def read_fault(text: str) -> Diagnosis:
    """Return the fault that the agent reports. If the code or a value has another form, it is UNKNOWN."""
    code, *words = text.split(" ") if text else ["ACCEPTED"]
    fault = Fault.__members__.get(code, Fault.UNKNOWN)
    try:
        return fault(**{field: _read_value(field, word) for field, word in zip(fault.fields, words, strict=True)})
    except (KeyError, ValueError):
        return Fault.UNKNOWN()


def _read_value(field: str, word: str) -> object:
    kind = field.rpartition("_")[2]
    if kind == "names":
        names, _, more = word.partition("+")
        return NameList(tuple(str(_read_value("name", name)) for name in names.split(",")), int(more or 0))
    if re.fullmatch(_FORMS[kind], word) is None:
        raise ValueError(field)
    return strerror(int(word)) if kind == "error" else word


class NameList(NamedTuple):
    """The first names of a list, and the number of the others."""

    names: tuple[str, ...]
    more: int

    def __format__(self, _: str) -> str:
        return ", ".join(self.names) + (f" and {self.more} more" if self.more else "")


def list_names(names: Iterable[str], limit: int = 3) -> str:
    """Return the names of members, or of hosts in --join, as the value of `names`."""
    shown = [*map(escape_name, names)]
    return ",".join(shown[:limit]) + (f"+{len(shown) - limit}" if len(shown) > limit else "")


class CommandRefused(Exception):
    """A command was not carried out. The text is one of wesher/faults.py, because the commands show no other."""
