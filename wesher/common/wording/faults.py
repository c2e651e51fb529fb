"""The table of faults: a code, a cause and a fix for everything that can go wrong. Every command prints from it.

The agent sends a code and its values, never a sentence, because a compromised agent could otherwise show the operator
a command to run. `read_fault` accepts only values of the expected form, and none of those contains a space.

You can reword any text, but some codes are part of the wire protocol. A node that has no tunnel to another tells it why
(`TunnelReport.refusal`), and the two may run different versions. These faults must keep their names and their values,
and so must the members of the helper's `PeerVerdict`, from which the PEER_ codes are built. They are recorded in
tests/golden/1.0/faults.txt; if you send another one, add it to `_SENT_FAULTS` in tests/golden/interfaces.py.

Square brackets in a fix mark a step that depends on how wesher runs, such as [restart]; advice.py has the list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from posix import strerror  # a pure module may not import os
from typing import Final, NamedTuple

from wesher.common.wording.advice import get_setup
from wesher.common.wording.text import SHOWN_NAME, escape_name

_SAME_NET: Final = "choose one network NET for all nodes, then [--overlay-net NET] on every node"
_NEW_KEY: Final = (
    "if one host is a clone of the other, delete the clone's node key for this mesh (`sudo wesher check` on the "
    "clone shows the key file, if there is one) and [restart]"
)
_RENAME: Final = "rename that host, then [restart] on it"
_RENAME_ONE: Final = "rename one of the two hosts, then [restart] on it"
_ADVERTISE: Final = (
    "on that node, [--advertise-addr ADDRESS], where ADDRESS is an address that the other nodes can reach"
)
_TAKE_KEY: Final = (
    "if both hosts belong in the same mesh, run `sudo wesher key show` on the host that is already a member, save the "
    "output as FILE on the other host, and run this on that host: sudo wesher key rotate --key-file FILE"
)
_RUN_GATEWAY: Final = "run `sudo wesher gateway`, with --watch and the same --routes if wesher was started by hand"
_FORGET: Final = "run: sudo wesher forget {name.argument}"
_START: Final = "on {name}, [start]"
_JOIN_AGAIN: Final = "run `sudo wesher invite --at ADDRESS` on that node, then `sudo wesher join` on this one"
_SHOWS_COMMAND: Final = "that includes its security group, if any, and `sudo wesher check` there shows how"
_SAME_PORT: Final = "check that `sudo wesher status` shows the same port on both nodes"
"""Gossip doesn't carry WireGuard's port, so a node that has another one looks just like one whose port is closed."""
_RETRIES_UDP: Final = "tries UDP again within 15 minutes"  # MAX_RETRY_DELAY_S in paths/tunnel_rules.py
_OPEN_UDP_THERE: Final = (
    f"{_SAME_PORT}; if so, open UDP ports {{port}} and {{wireguard_port}} on the remote node; {_SHOWS_COMMAND}; "
    f"this node {_RETRIES_UDP}, or at once if you [restart]"
)
_CHECK_CONTACTS: Final = "check that one of these nodes is running and that neither end blocks TCP port {port}"
_IF_ONLY_443: Final = (
    " (or ADDRESS:443, if this network allows no other port; see /usr/share/doc/wesher/docs/guides/blocked-udp.md)"
)
_REDIRECTS: Final = (
    "accepts TCP port {other_port} and redirects it to {port} (/usr/share/doc/wesher/docs/guides/blocked-udp.md)"
)
_MAKE_WRITABLE: Final = "free up disk space or make the file writable"
_NOT_SPLIT: Final = "split-dns does not apply to this host's own queries for {domains}: "
_KEEP_DOMAINS: Final = "run: sudo systemctl restart {unit}"
_NO_FIXED_ADDRESS: Final = "[without --advertise-addr --bind-addr --bind-iface]"
_ENABLE_NAT_TRAVERSAL: Final = (
    f"{_NO_FIXED_ADDRESS}, because these options turn off NAT traversal; Go nodes do not support it and must be "
    "replaced"
)
_ENLARGE_CONNTRACK: Final = (
    "/usr/share/doc/wesher/docs/guides/access-rules.md shows how to raise the limit for good; until the next boot, "
    "run: sudo sysctl -w net.netfilter.nf_conntrack_max={entries} net.netfilter.nf_conntrack_buckets={entries}"
)

_MAY_HAVE_LEAKED: Final = "so packets for other nodes may have been sent unencrypted until wesher started"
_NOT_APPROVED: Final = "the other nodes are ignoring this node because no owner has approved it"
_ASK_OWNER: Final = "have the owner run `wesher-owner add NAME` for this host"
_CONNECT_GUEST: Final = (
    "turn on the tunnel in its WireGuard app; if it is on, check that the endpoint there leads to this host, and that "
    "its UDP port is open from outside, which `wesher-owner status` tests{hairpin}"
)
_ADD_RULE: Final = 'add "{rule}" to `allow` in the section of {name}, and run: wesher-owner apply'
_REVOKED: Final = "an owner has revoked this node's key"


class Fault(Enum):
    """A fault's code, cause and fix. The agent sends the values in braces by position, in the order of the text."""

    # The formatter would give each text a line of its own.
    # fmt: off
    ACCEPTED = "", ""  # no fault
    UNKNOWN = "the agent reported a problem that this command does not recognize", "see its log"
    WITHHELD = "only root can see the details", "run: sudo wesher status"

    # problems of this node
    UNREAD_BY = ("no tunnel from {names}: the Go wesher at the other end cannot read this node's metadata",
        "run the same version of the Go wesher on all nodes, or replace it with this wesher")
    KERNEL_REFUSED = "the kernel refused the request {word}: {error}", "wesher retries every few seconds"
    HOSTS_NOT_WRITTEN = "the hosts file cannot be written: {error}", _MAKE_WRITABLE
    HOSTS_REPLACED = ("the hosts file has been replaced",
        "to write names to the new file, [restart], and then restart any container that still mounts the old one")
    HOSTS_NOT_OPENED = ("node names are not being written because the hosts file could not be opened at startup",
        "fix the problem that `sudo wesher check` reports, then [restart]")
    PORT_NOT_PERMITTED = ("the helper's firewall rules keep the agent from connecting to port {number}",
        "give the helper's environment the agent's cluster port, contacts and routes, then [restart]")
    STATE_NOT_WRITTEN = "state file {path} cannot be written: {error}", _MAKE_WRITABLE
    NETWORK_OVERLAPS = (
        "network {address}, probably from DHCP or a router, covers overlay addresses, which are still routed through "
        "the tunnels",
        "if this network is legitimate, set its route's protocol to static or choose another --overlay-net")
    NO_WIDE_PATH = ("no path to {names} carries full-sized packets, so large transfers hang",
        "the largest MTU that fits is {number}: on this node and on {names}, [--mtu {number}]")
    NO_PATH_FOR_IPV6 = (
        "no path to {names} carries packets of more than {number} bytes, and an IPv6 overlay needs an MTU of 1280",
        "raise the MTU of the network between the nodes")
    NOT_ACCEPTED = ("not joined: this node and {names} do not accept each other",
        "run `sudo wesher status --check` on both to see why")
    OTHER_KEY = "not joined: another host has a different cluster key ({names})", _TAKE_KEY
    OTHER_NET = ("this node has another overlay net than {name}, through which it joins, so they get no tunnel",
        "to take over its net, [--overlay-net {address}]")
    NO_ANSWER = "not joined: no response yet from {names}", "to see why, run `sudo wesher why` with that name"
    JOINS_ITSELF = ("not joined: --join points to this node itself because this host has the address of {names}",
        "use an address that belongs only to another node, or start the other nodes")
    CONTACT_MISSING = "{name} in --join is not responding", "run `sudo wesher why {name}` to see why"
    CONTACT_UNRESOLVED = ("{name} in --join cannot be resolved",
        "check its DNS record and this host's resolver, or correct the LIST in that option, then [--join LIST]")
    NAME_TAKEN = ("not joined: the node at {address} has the same name, {name}",
        "rename this host and [restart]; if that was this node's previous address, wait a minute")
    TOKEN_NAME_TAKEN = ("not joined: the node at {address} has the same name, {name}",
        "if this host is replacing that node, stop the old node; otherwise rename this host (or change its node-name, "
        "if set) and join with the token again")
    NAME_SHARED = "another host in the mesh keeps claiming this node's name, {name}", _RENAME_ONE
    KEY_SHARED = ("another host keeps claiming to be this node, {name}, so one of the two is probably a copy",
        "on the copy, set another host name if it has the same one, and run `sudo wesher join` with a token")
    SEEKING_ORIGINAL = (
        "not joined yet: the host name has changed, so this node is checking that {name} isn't running elsewhere",
        "wait a minute; if this persists, check that this host can reach a public node")
    IS_COPY = ("not joined: this host is a copy of {name}, which is running elsewhere with the same key",
        "to make it a node of its own, run `sudo wesher join` with a token; to replace {name}, stop that node and "
        "[restart] here")
    APPROVED_AS_OTHER = ("not joined: this node's key was approved for another name, {name}",
        "to become a new node, run `sudo wesher join` with a token; to remain {name}, [--node-name {name}]")
    GIVEN_ADDRESS_TAKEN = (
        "overlay address {address} belongs to {name}, which claimed it first, but --address assigns it to this node",
        "choose another ADDRESS for one of the two nodes, then [--address ADDRESS] on that node")
    SIGNED_ADDRESS_TAKEN = ("overlay address {address} was approved both for this node and for {name}",
        f"{_ASK_OWNER}, which picks a free address")
    ADDRESS_TAKEN = (
        "overlay address {address} belongs to {name}, which claimed it first, and this node has no other address it "
        "can use",
        "use a larger --overlay-net, or rename one of the two hosts")
    ADDRESS_LOST = ("this host no longer has the address {address}, and wesher has no other address it can use",
        f"connect the host to a network, or {_NO_FIXED_ADDRESS}")
    NOT_REACHED = ("other nodes cannot reach this node at {address}",
        f"open the gossip port for TCP and UDP on this host, or {_NO_FIXED_ADDRESS}")
    TUNNELS_SILENT = ("other nodes cannot reach this node through its tunnels",
        "run `sudo wesher status --check` to see why")
    NO_PUBLIC_MEMBER = (
        "no public node is responding, so nodes behind NAT in different networks cannot reach each other",
        f"start a public node or check this host's network; if the public node has a new ADDRESS, {_JOIN_AGAIN}")
    NO_RELAY = ("{names} and {other_name} are behind NAT, and no public node is acting as a relay",
        "on a public node that is not a Go node, [without --no-relay --bind-addr]")
    CLOCK_AHEAD = ("this node is ignoring {names}, whose clock is decades ahead",
        "correct whichever clock is wrong")
    CLOCK_BEHIND = (
        "the clock is {number} minutes behind the time of wesher's last run, which may be why some nodes ignore this "
        "node's handshakes",
        "set the clock if it is wrong; nodes that run this version recover from that by themselves within a minute")
    NOT_SIGNED_HERE = _NOT_APPROVED, "`sudo wesher status` shows the command that the owner needs to run"
    NOT_SIGNED_YET = (_NOT_APPROVED,
        "have the owner run `wesher-owner {approval}` or, if no node lists this one as waiting: {command}")
    NOT_SIGNED_UNPROVEN = (_NOT_APPROVED,
        "if the key in this command starts with the output of `sudo wg show {interface} public-key` on this host, have "
        "the owner run it: {command}")
    NOT_SIGNED_UNSEEN = (_NOT_APPROVED,
        "to see the command for the owner, run this in a container that mounts the helper's volume read-only")
    NEEDS_TOKEN = (
        "the other nodes are ignoring this node because its name is reserved for a token that has not signed it",
        "run `sudo wesher join` with that token")
    TOKENS_OVERLAP = (
        "the tokens for {names} have overlapping address ranges, so their nodes can take each other's traffic",
        "have the owner revoke one of them and create it again; `wesher-owner invite --list` shows the ranges")
    KEY_REVOKED_HERE = _REVOKED, "`sudo wesher status` shows how to get a new key"
    KEY_REVOKED_IN_FILE = (_REVOKED,
        "to readmit this node, run `sudo rm {file}`, then [restart], and have the owner approve the new key")
    TOKEN_REVOKED_HERE = ("an owner has revoked the token that admitted this node",
        "to readmit it, get a new token from the owner and run: sudo wesher join")
    TOKEN_EXPIRES = ("the token that admitted {names} expires at {date}, and its nodes will then be refused",
        "have the owner create a new token, and replace those nodes or run `sudo wesher join` on them with it")
    TOKEN_EXPIRED = ("this node is ignoring {names}, whose token expired at {date}",
        "if that time has yet to come, set this host's clock; otherwise run `sudo wesher join` there with a new token, "
        "or have the owner revoke the old one")
    TOKEN_EXPIRED_HERE = ("the token that admitted this node expired at {date}",
        "if that time has yet to come, set this host's clock; otherwise get a new token and run: sudo wesher join")
    UNSIGNED_IGNORED = ("this node is ignoring {names} because none of its owners has approved them",
        "--owner, --unsigned and --overlay-net must be the same on both sides; if they match and you trust those "
        "nodes, have the owner run: wesher-owner add NAME")
    OWNER_MISSING = ("the other nodes have an owner, but this node has none",
        "copy the owner's KEY from another node's settings (`sudo wesher set` lists them), [--owner KEY], then have "
        "the owner approve this node")
    WRONG_SIGNATURE = ("the signature is not from one of this node's owners",
        "sign with the right key, or add its public key to the LIST in --owner and [--owner LIST] on every node")
    KEY_UNUSED = "the new cluster key {key} is not in use yet", "to continue, run: sudo wesher key rotate"

    # subnet routes
    NETWORK_SILENT = ("{address}: no response from {asked_address}, so nodes use another gateway if there is one",
        "start that host or reconnect this host to the subnet; this clears once the health check has passed for 30 s")
    NETWORK_SILENT_THERE = ("{address}: its gateway {name} reports it as unhealthy",
        "run `sudo wesher status --check` on {name} to see why")
    GATEWAY_NOT_SET_UP = (
        "{address} is not being forwarded because `wesher gateway` has failed or has not been run for this subnet",
        _RUN_GATEWAY)
    GATEWAY_UNWATCHED = ("{address} might not be forwarded because nothing is watching the forwarding rules",
        "with systemd, run `sudo wesher gateway`; without it, keep `sudo wesher gateway --watch` running")
    GATEWAY_UNREADABLE = ("{address} might not be forwarded: the agent cannot read /run/wesher.gateway/verdicts",
        "if that directory was created after the agent started, [restart]")
    GATEWAY_BLOCKED = ("{address} is not being forwarded because another firewall on this host is dropping the packets",
        f"to see the commands that allow this traffic, {_RUN_GATEWAY}")
    GATEWAY_NO_ROUTE = (
        "{address} is not being forwarded because this host has no specific route to it (a default route does not "
        "count)",
        "bring up the subnet's interface or, if the subnet is behind a router, add a route through that router; "
        "for the guest-net of a mesh file, run `wesher-owner apply`")
    GATEWAY_NO_CARRIER = "{address} is not being forwarded because its interface has no carrier", "check the cable"
    GATEWAY_SYSCTL_OFF = (
        "{address} is not being forwarded because forwarding is disabled on its interface or on the tunnel interface",
        "find the interface with `grep . /proc/sys/net/ipv4/conf/*/forwarding` and set its value to 1")
    NETWORK_MISSING = ("{address}: no node advertises this subnet",
        "on a node attached to it, [--routes NET], where NET is exactly this subnet; if it is gone for good, remove it "
        "from this node's accept-routes")
    NETWORK_GATEWAY_DOWN = ("{address}: its gateway {name} is down",
        "if {name} is not just restarting, start it, or advertise the subnet from another node")
    NETWORK_IS_LOCAL = (
        "{address} overlaps this host's own network {other_address}, but connections to it go through the tunnel",
        "if you mean a host on the local network, such as a login page, run `sudo wesher use-local {local_address}`, "
        "which sends all traffic for that address there, unencrypted; "
        "if this host is inside that subnet and never leaves it, [--inside +{address}]")
    NETWORK_DIFFERS = ("{address}: {name} advertises {other_address} instead",
        "use exactly the same subnet on both nodes")
    NETWORK_NOT_TRUSTED = (
        "{address}: the route through {names} is not used because --accept-routes lists other gateways",
        "if that is a mistake, add the name to the LIST in that option, then [--accept-routes LIST]")
    NETWORK_WITHOUT_TUNNEL = ("{address}: {name} is its gateway, but this node has no tunnel to it",
        "run `sudo wesher why {name}` to see why")
    NETWORK_NOT_ACCEPTED = ("{name} advertises {address}, but this node does not accept the route",
        "if you trust {name}, [--accept-routes +{address}]")
    GATEWAY_NOT_ACCEPTED = ("{name} advertises {address}, but this node does not accept the route",
        "if you trust {name}, [--accept-routes +{address}={name}]")
    NETWORK_HOST_SILENT = ("{address} is not responding through {name}",
        "check that the host is up; if it is, run this on {name}: sudo wesher check")

    # refused commands
    IS_THIS_NODE = "{name} is this node itself", "to take it out of the mesh, run: sudo wesher leave"
    IS_ALIVE = ("{name} is alive",
        "run this on that node first: sudo wesher leave; if it was stolen, have the owner run: wesher-owner "
        "revoke {name}")
    NOT_KNOWN = "this node does not know {name}", "see: sudo wesher members"
    CLOCK_NOT_SET = "this node's clock is not set, so the other nodes would ignore this request", "set the clock"
    WRONG_GRACE = "the grace period must be between {least_number} seconds and {most_number} days", ""
    NO_SUCH_KEY = "this node has no such key", "see: sudo wesher key list"
    KEY_REPLACED = "a newer key is already in use", "see: sudo wesher key list"
    KEY_LACKING = "some nodes do not have the new key: {names}", "check that they are up and try again"
    BAD_REQUEST = "the daemon does not understand this request", "restart it"
    GO_MEMBERS = ("Go nodes cannot change their key, and these nodes are or may be Go nodes: {names}",
        "replace them or, if they no longer exist, run: sudo wesher forget NAME")
    OWNER_REVOKES = ("this mesh has an owner, so its cluster key does not grant access and is never rotated",
        "to remove a node, have the owner run: wesher-owner revoke NAME")
    TOO_MANY_ROUTES = ("--routes does not fit in this node's metadata alongside a token's certificate",
        "choose a shorter LIST, then [--routes LIST] and try again")
    KEY_NOT_SAVED = "the state file cannot be written (see the log)", "nothing has changed"
    LEAVE_INTERRUPTED = "the daemon exited before it finished leaving the mesh", "see its log"
    LEAVE_INCOMPLETE = "the helper could not remove everything: {error}", ""
    DETACHED = "the daemon was stopped and did not leave the mesh", "the helper is keeping the tunnels up"
    STARTING = "wesher is still starting and is waiting for its helper", "try again in a moment"
    TOO_MANY_READERS = "too many programs are reading events", "stop one of them"

    # events
    KEY_CHANGED = "{new_key} replaces {old_key}", ""
    NETWORK_SWITCHED = "{address}: {old_name} -> {new_name}", ""
    NETWORK_REACHED = "{address}: routed through {name}", ""
    NETWORK_LOST = "{address}: no longer routed through {name}", ""
    EVENTS_MISSED = "{number} events were dropped because the reader fell behind", ""

    # another node has not reported its end of a tunnel
    NO_REPORT = "no answer", ""
    BAD_REPORT = "unreadable answer", ""

    # startup
    NEEDS_NET_ADMIN = ("wesher-privhelper needs CAP_NET_ADMIN to create a network interface",
        "start it as root, or with setpriv --inh-caps +net_admin --ambient-caps +net_admin")
    NO_KERNEL_WIREGUARD = ("this kernel has no WireGuard",
        "load the module (sudo modprobe wireguard) or pass --wireguard userspace")
    NO_WIREGUARD_INSTALLED = ("no WireGuard found: the kernel has none, and wireguard-go is not installed",
        "run `sudo modprobe wireguard`, or install wireguard-go")
    NO_WIREGUARD = (
        "no WireGuard found: this kernel has none, and wireguard-go is not running for interface {interface}",
        "run `sudo modprobe wireguard` or, if there is no such module, [wireguard-go]")
    NO_WIREGUARD_GO = "wireguard-go is not running for interface {interface}", "[wireguard-go]"
    FAULTY_WIREGUARD_GO = (
        "this build of wireguard-go can send IPv6 packets to the wrong peer, and without the sandbox it also stalls on "
        "links with a small MTU",
        "install a wesher release, which bundles a fixed one, and then restart wireguard-go or reboot")
    MODULES_REMOVED = "the modules for the running kernel are missing, probably because of an upgrade", "reboot"
    INTERFACE_EXISTS = "interface {name} already exists", "if no program needs it, run: sudo ip link del dev {name}"
    INTERFACE_OF_SERVICE = ("interface {name} is reserved for the installed service, {unit}.service",
        "use `sudo wesher join` to join a mesh, or `sudo systemctl enable --now {unit}` to start one; to run wesher by "
        "hand instead, first run: sudo systemctl stop {provider}")
    INTERFACE_REFUSED = ("interface {name} cannot be created: Operation not permitted",
        "give this container its own network namespace, or start it as the host's root user")
    WIREGUARD_PORT_TAKEN = ("WireGuard's UDP port {port} cannot be used: {error}",
        "stop the program shown by `sudo ss -lunp sport = :{port}`, or [--wireguard-port PORT] on every node")
    CLUSTER_PORT_TAKEN = ("cannot bind {address} port {port}: {error}",
        "stop the program shown by `sudo ss -lntup sport = :{port}`, or [--cluster-port PORT] on every node")
    CLUSTER_PORT_DENIED = ("cannot bind {address} port {port}: {error}",
        "choose a PORT of 1024 or higher, then [--cluster-port PORT] on every node")
    NOT_OUR_ADDRESS = "cannot bind {address} port {port}: {error}", "set --bind-addr to an address of this host"

    # why a node has no tunnel; the PEER_ codes are verdicts of the helper's policy
    PEER_OUTSIDE_NET = "overlay address outside the overlay net", _SAME_NET
    PEER_OWN_ADDRESS = "overlay address is this node's own", f"if this persists, {_RENAME}"
    PEER_NOT_DERIVED = ("overlay address is not derived from the name",
        f"{_SAME_NET}; if any node uses --address, all of them need --static-addresses")
    PEER_LOCAL_NETWORK = ("overlay address is within one of this host's local networks",
        "choose a range NET that does not overlap any local network, then [--overlay-net NET] on every node")
    PEER_ENDPOINT_CLASS = "endpoint is not a unicast address of another host", _ADVERTISE
    PEER_ENDPOINT_LOCAL = ("endpoint is one of this host's addresses or a broadcast address on one of its networks",
        _ADVERTISE)
    PEER_ENDPOINT_OVERLAY = ("endpoint is inside the overlay",
        f"if that node is behind NAT, check the tunnel to its relay; otherwise, {_ADVERTISE}")
    PEER_OWN_KEY = "public key is this node's own", _NEW_KEY
    PEER_WEAK_KEY = "public key is weak", "wesher never generates such a key, so check what is running on that node"
    PEER_TOO_MANY = "more nodes than --max-peers allows", "choose a higher NUMBER, then [--max-peers NUMBER]"
    PEER_NOT_SIGNED = ("no owner has approved it",
        "if you trust that node, have the owner run: wesher-owner add NAME")
    PEER_REVOKED = ("an owner has revoked its key",
        "to readmit that node, run `sudo wesher status` on it to see how to get a new key")
    PEER_ADDRESS_RESERVED = ("its overlay address belongs to another node, which has a certificate",
        "if that other node is gone for good, run `sudo wesher release-name` here to see how to release its name")
    PEER_TOKEN_REVOKED = ("an owner has revoked the token that admitted it",
        "to readmit that node, get a new token from the owner and run this on the node: sudo wesher join")
    PEER_TOKEN_EXPIRED = ("the token that admitted it has expired",
        "if `date` is right on both hosts, get a new token from the owner and run this on the node: sudo wesher join")
    IN_ACCEPTED_NETWORK = ("overlay address is within a subnet listed in --accept-routes",
        "on that node, [--accept-routes LIST], using the same LIST as on this node, so that it picks another address")
    PEER_ENDPOINT_TUNNELLED = "endpoint is routed through the overlay interface itself", "remove that route"
    BAD_NAME = "name is not 1 to 64 printable ASCII characters", _RENAME
    NO_METADATA = "no metadata", "wait a minute; if this persists, wesher is not running on that node"
    BAD_METADATA = "metadata cannot be used ({word})", "make sure wesher is running on that node, and check its version"
    ADDRESS_CONFLICT = "overlay address belongs to {name}", f"if this persists, {_RENAME_ONE}"
    KEY_CONFLICT = "public key belongs to {name}", _NEW_KEY
    NAME_CONFLICT = "name (ignoring case) belongs to {name}", _RENAME_ONE
    NOT_A_MEMBER = "it is not in this node's member list", "check the status of both nodes again in a moment"
    PEER_LEFT = "it has left the mesh (incarnation {number})", ""
    PEER_FORGOTTEN = "it has been forgotten (incarnation {number})", "check the status of both nodes again in a moment"
    CLOCK = "its clock is decades ahead", "compare `date` on both hosts, and correct whichever clock is wrong"
    METADATA_UNREAD = ("it cannot read this node's metadata",
        "[without --meta-format]; if the Go nodes run different versions, install the same version on all of them")
    NO_TUNNEL_YET = "there is no tunnel yet", "if this persists, see that node's log"

    # why a node has no entry in the hosts file: verdicts of the helper's policy
    HOSTS_NOT_A_HOST_NAME = "name is not a valid host name", _RENAME
    HOSTS_ADDRESS_LITERAL = "name is an address", _RENAME
    HOSTS_RESERVED = "name is reserved", _RENAME
    HOSTS_OWN_NAME = "name is this host's own", _RENAME_ONE
    HOSTS_TAKEN = ("name belongs to this host, is an alias, or is already in the hosts file",
        f"if it is an alias, or the hosts file has a line of yours for it, remove that; otherwise {_RENAME_ONE}")
    HOSTS_OTHER_DOMAIN = ("name is outside this node's domain",
        f"if that name has the right domain, [--hosts-suffix DOMAIN] on this node; otherwise {_RENAME}")
    DOMAIN_NOT_SPLIT = "systemd-resolved does not send the queries for {name} through the mesh", _KEEP_DOMAINS
    DOMAIN_ON_OTHER_LINK = ("{interface} has the DNS domain {name}, so its servers get the queries of split-dns",
        _KEEP_DOMAINS)
    DOMAIN_LINK_ALTERED = ("systemd-resolved uses DNSSEC or DNS over TLS on {interface}, or sends it all queries",
        _KEEP_DOMAINS)
    DOMAINS_UNWATCHED = "{unit} is not running, so another network could take the queries for {domains}", _KEEP_DOMAINS
    NO_RESOLVED = (_NOT_SPLIT + "systemd-resolved is not running",
        "remove split-dns from this node, or install systemd-resolved, check that it gets a DNS server, and run: "
        "sudo systemctl enable --now systemd-resolved")
    RESOLVED_BYPASSED = (_NOT_SPLIT + "/etc/resolv.conf bypasses systemd-resolved, and sends them to {server}",
        "check that systemd-resolved gets a DNS server from the network or from DNS= in resolved.conf, and run: "
        "sudo ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    RESOLVED_UNREACHABLE = ("split-dns may not apply to {domains}: {reason}",
        "see: sudo journalctl -u systemd-resolved -u dbus")
    DOMAINS_NEED_SERVICE = (_NOT_SPLIT + "only wesher's systemd service can configure systemd-resolved",
        "run wesher as that service, or remove split-dns from this node")
    DOMAIN_IN_RESOLVED_CONF = ("Domains= in resolved.conf has {name}, so its servers get the queries of split-dns",
        "remove it from /etc/systemd/resolved.conf or its drop-ins, and run: sudo systemctl restart systemd-resolved")
    DOMAIN_IN_OTHER_MESH = ("the mesh on {interface} has {name} in split-dns too, so both meshes get its queries",
        "remove it from split-dns in one of them")
    RESOLVER_WITHOUT_ROUTE = (_NOT_SPLIT + "the resolver {address} is in no subnet that this node accepts",
        "add that subnet to accept-routes")
    RESOLVER_SILENT = ("{address}, the resolver of split-dns, does not answer DNS queries",
        "check that a DNS server runs there, and that its firewall and the gateway's rules admit UDP port 53")
    RESOLVER_FAILS = "{server} refuses or fails to look up {name}", "see that DNS server's log"
    RESOLVER_LACKS_NAME = "{server} has no address for {name}", "correct the name, or add it to that DNS server"
    LOOKUP_DIFFERS = ("programs on this host get {answer} for {name}, unlike this command",
        "a cache or an earlier source in /etc/nsswitch.conf, such as mdns, may answer; see: resolvectl query {name}")
    HOSTS_DOUBLE = "name collides with another node's once --hosts-suffix is added", _RENAME_ONE

    # the path to a node, outside the tunnel
    UNRESOLVED = "the name cannot be resolved", "correct the name, or use an address"
    NO_NAME_SERVER = "the name cannot be resolved because no name server is responding", "use an address"
    UNTESTED = "not tested because the probe process failed", "run the command again"
    NO_SUCH_MACHINE = ("{name} is neither a known node nor a resolvable host name",
        "`sudo wesher members` lists the nodes; a phone, Mac or Windows PC is a guest instead, which "
        "`sudo wesher status` shows on the node that serves it")
    NO_SUBNET = ("{name} is not a node, and no node advertises a subnet that contains it",
        "to reach it through the mesh, make a node on its network a gateway "
        "(/usr/share/doc/wesher/docs/guides/subnets.md)")
    NO_NODE_THERE = ("{name} is not a member, and nothing is listening on {endpoint}",
        "if it is a Linux host that belongs in the mesh, run `sudo wesher check` there, or install wesher and join it")
    NO_NODE_AT_PORT = ("{name} is not a member, and wesher is not responding on its port {port}",
        "to test the host itself, leave out the port: sudo wesher why {name.argument}")
    NO_MEMBER_HERE = ("the host responds but is not a member of this mesh",
        "run `sudo wesher status --check` on that host")
    FOREIGN_KEY = "{endpoint} is using a different cluster key", _TAKE_KEY
    NOT_WESHER = ("{endpoint} accepts connections but does not respond like a wesher node",
        "the cause is unknown: a captive portal or proxy may be intercepting this host's connections, another program "
        "may be using the port, or wesher may be stuck")
    NOT_RUNNING = "nothing is listening on {endpoint}, or a firewall is rejecting the connection", _START
    NO_WAY = ("this host has no route to {endpoint} ({error})",
        "connect this host to a network that can reach that address")
    HOST_SILENT = ("{endpoint} is not responding at all ({error})",
        "check that {name} is up, that it still has this address, and that no firewall at either end is dropping the "
        "packets")
    PORTS_CLOSED = ("the host responds to ping, but {endpoint} is not responding over TCP or UDP",
        "either end may be dropping the packets: if other nodes reach {name}, this host's network may allow only web "
        "traffic, so use another network or port 443 (/usr/share/doc/wesher/docs/guides/blocked-udp.md); otherwise, "
        f"on {{name}}, open TCP and UDP port {{port}} and UDP port {{wireguard_port}}; {_SHOWS_COMMAND}")
    TCP_CLOSED = ("{endpoint} responds over UDP but not over TCP",
        f"on {{name}}, open TCP port {{port}}; {_SHOWS_COMMAND}")
    UDP_CLOSED = ("{endpoint} responds over TCP but not over UDP",
        "either end may be dropping the packets: check that this host's network allows outbound UDP; if it does, then "
        f"on {{name}}, open UDP port {{port}}; {_SHOWS_COMMAND}")
    ONLY_TCP = ("{endpoint} responds over TCP but not over UDP, so this node will use TCP, which is slower and needs a "
        "relay at that end",
        "if this host's network blocks UDP, there is nothing to fix; otherwise, on {name}, open UDP ports {port} and "
        "{wireguard_port}")
    OTHER_PORT_SILENT = (
        "wesher responds on port {port} of {name} but not on port {other_port}, so it cannot be reached from networks "
        "that allow only that port", f"check that {{name}} {_REDIRECTS}")
    BOTH_PORTS_SILENT = ("wesher is not responding on port {other_port} or {port} of {name}",
        f"check this host's network, that wesher is running on {{name}}, and that it {_REDIRECTS}")
    UDP_BLOCKED = ("UDP is not getting through between this host and {name}, although it works for {other}",
        "allow outbound UDP to ports {port} and {wireguard_port} in this host's network, or use another network; if "
        "that is already allowed, check whether the firewall on {name} filters by source address")
    ONLY_ANSWERS_ARRIVE = ("{endpoint} responds over TCP and UDP, but its own requests are not reaching this host",
        "{open_ports}")
    WIREGUARD_CLOSED = ("UDP port {wireguard_port} on {name} is closed",
        f"{_SAME_PORT}; if so, on {{name}}, open this port; {_SHOWS_COMMAND}")

    # the tunnel between two nodes
    STRANGER = ("{far} is not in the member list of {near}",
        "if {far} is a Linux host, run `sudo wesher status` there, and join it to this mesh if it is in none")
    LEFT = ("{name} left the mesh{since}",  # as a node also does at every shutdown
        f"{_START}; if wesher was uninstalled there, install it and join again; if it is running but has a new "
        f"public ADDRESS, {_JOIN_AGAIN}")
    HIDDEN = ("{name} advertises {ip} but is not responding at that address, and its packets are coming from {source}",
        f"on {{name}}, {_ENABLE_NAT_TRAVERSAL}")
    HIDDEN_SILENT = ("{name} has not opened its tunnel to {other}, so it is either not running or cut off",
        f"{_START}; if it is already running, run this on that node: sudo wesher why {{other.argument}}")
    HIDDEN_BLOCKED = ("no packets from {hidden} are reaching {name} through the tunnel",
        f"{_SAME_PORT}; if so, open UDP port {{port}} on {{name}} and in its security group; if it is already open, "
        "allow outbound traffic to that port in the router or firewall in front of {hidden}")
    CLOSED_THERE = ("{asking} cannot reach {ports} port {port} on {name}",
        f"on {{name}}, open this port; {_SHOWS_COMMAND}")
    CLOSED_HERE = "{asking} cannot reach {ports} port {port} on {name}", "{open_ports}"
    FIREWALL_CLOSED = "this host's firewall closes {ports}", "{open_ports}"
    OTHER_ROUTE = ("{address} is not routed through {interface}: {path}",
        "remove the conflicting route or rule shown by `ip route get {address}`")
    OWN_ADDRESS_DIVERTED = (
        "packets for this host's own address {address} don't arrive, because another routing rule comes before the "
        "one for the table `local`",
        "run: sudo ip -{version} rule add pref 0 to {address} lookup local")
    RULE_IN_FRONT = (
        "mesh traffic is bypassing {interface} because another program's routing rule takes precedence over wesher's",
        "give that rule a priority number above 100, or remove it: ip -{version} rule del pref {number}")
    TUNNEL_LOOPS = ("the tunnel to {name} loops back into itself because its endpoint is its overlay address",
        "[restart]")
    TUNNELLED_DROPPED = ("the tunnel works, but {name} is dropping the packets that come through it",
        "on {name}, allow the interface {interface} in the firewall; `sudo wesher check` there shows how")
    NOTHING_ARRIVES_THERE = ("no packets are reaching {names} through the tunnel",
        f"{_SAME_PORT}; if so, open UDP port {{port}} on the remote node; {_SHOWS_COMMAND}; if the port is already "
        "open, check that this host's network allows outbound UDP")
    NOTHING_ARRIVES_HERE = ("no packets are arriving through the tunnel from {names}",
        f"{_SAME_PORT}; if so, and unless the other end's network is blocking UDP, {{open_ports}}")
    HIDDEN_ALL_SILENT = ("no packets are arriving through the tunnel from {names}",
        "the cause may be at either end: run `sudo wesher why {name.argument}` on the remote node, and "
        f"{_SAME_PORT}; if neither explains it, {{open_ports}}")
    HIDDEN_SOME_SILENT = (
        "no packets are arriving through the tunnel from {names}, although other nodes behind NAT are getting through",
        "run this on the remote node: sudo wesher why {name.argument}")
    OVER_TCP = ("the tunnel to {names} runs over TCP, because UDP failed at the last attempt",
        "if this host's network blocks UDP, there is nothing to do; otherwise, "
        f"{_OPEN_UDP_THERE}")
    NEEDLESSLY_OVER_TCP = (
        "the tunnel to {names} runs over TCP, because UDP failed at the last attempt, although it works with {other}",
        _OPEN_UDP_THERE)
    ONLY_TCP_ARRIVES = ("the tunnel from {names} runs over TCP, and no other tunnel shows that UDP reaches this host",
        f"the other end {_RETRIES_UDP}; if its network blocks UDP, there is nothing to do; otherwise, "
        f"{_SAME_PORT}; if so, {{open_ports}}")
    TUNNEL_DOWN = "the tunnel to {name} is down", "to see why, run: sudo wesher why {name.argument}"
    NO_TUNNEL_ANSWER = ("no response through the tunnel from {names}",
        f"{_SAME_PORT}; if so, on the remote node, open UDP port {{port}}, and here, {{open_ports}}")
    RELAYED_SILENT = "no response from {name} through a relay", "run `sudo wesher why` with that name"
    SERVICE_REFUSES = ("{name} is refusing connections to TCP port {port}",
        "on {name}, make the service listen on {address}; if it does, let the firewall accept that port from the mesh "
        "only")
    SERVICE_SILENT = ("{name} is not responding on TCP port {port} ({error})",
        "unless this host blocks outgoing connections, allow the port in the firewall of {name}, but only on "
        "{interface}; `sudo wesher check` there shows how, and with ufw you would usually run: "
        "sudo ufw allow in on {interface} to any port {port} proto tcp")
    NOT_ALLOWED = ("the access rules of {name} do not allow {other_name} to reach {target}",
        "add a rule on {name}: `sudo wesher set allow+={rule}`; if its rules come from a mesh file or a container's "
        "environment, add it there instead")
    GUEST_SILENT = "{name} has had no recent handshake with this node", _CONNECT_GUEST
    GUEST_GONE = "{name} was connected a moment ago, but has sent nothing for {duration}", _CONNECT_GUEST
    GUEST_PORT_CLOSED = "this host's firewall closes the guests' UDP port {port}", "{open_ports}"
    GUEST_SHARED = (
        "the packets of {name} alternate between {endpoint} and {other}, so two devices probably use its key",
        "delete the tunnel on one of them, and give that device its own with `wesher-owner guest add`; if you know of "
        "only one, run: wesher-owner revoke {name.argument}")
    GUEST_EXPIRED = ("the access of {name} expired at {date}",
        "to extend it, change `expires` in its section of the mesh file, and run `wesher-owner trust` and "
        "`wesher-owner apply`")
    BRIDGE_NOT_TRUSTED = (
        "the access rules close this node's overlay address to the bridge {bridge}, whose name they do not recognize",
        "if its containers need that address, give the bridge a name that starts with `docker`, or each time it is "
        "created, run: sudo ip link set dev {bridge} group {group}")
    OUTSIDERS_DROPPED = (
        "this node drops what other hosts on {link} send to the mesh",
        "to give all of {network} this node's access, [--forward-from +{network}]; or if {link} only leads to this "
        "host's own containers or virtual machines, each time it is created, run: sudo ip link set dev {link} group "
        "{group}")
    NOT_A_GATEWAY = ("this node drops what the mesh sends to {network}",
        "to make it a gateway for that subnet, [--routes +{network}]")
    LARGE_PACKETS_LOST = "small packets get through the tunnel, but large ones do not", "on both nodes, [--mtu {mtu}]"
    PATH_TOO_NARROW = ("the path MTU to {name} is too small for tunnels with --mtu {old_mtu}",
        "on both nodes, [--mtu {mtu}]")

    # `wesher-owner why`
    NODE_DOWN = ("{name} is down, or wesher is not running there",
        "start the host and wesher; if that fails, `sudo wesher check` there shows why")
    NOT_APPLIED = "{difference}, unlike in the mesh file", "run: wesher-owner apply"
    GUEST_REVOKED = ("the key or address of {name} has been revoked",
        "update your copy of the mesh file; to admit the device again, delete its section, and run "
        "`wesher-owner trust` and `wesher-owner guest add {name}`")
    FILE_LACKS_RULE = "no rule in the mesh file opens {target} to {other_name}", _ADD_RULE
    FILE_DENIES = ("`must-deny` in the mesh file keeps {other_name} from {target}",
        f"if that is no longer wanted, change the assertion in the section {{section}}, {_ADD_RULE}")
    FILE_LACKS_ROUTE = ("the mesh file gives {name} no route to {address}",
        'add "{route}" to `accept-routes` in the section of {name}, and run: wesher-owner apply')
    FILE_LACKS_ALIAS = ("the mesh file does not give {name} the alias {other_name}",
        'add "{other_name}={target}" to `aliases` in the section of {name}, and run: wesher-owner apply')
    GUEST_WITHOUT_NAMES = ("{name} does not ask its hub for names",
        "use the address, or put names = true into the section of {name}, and run: wesher-owner apply")
    MEMBER_LACKS_ROUTE = ("{name} does not accept a route to {address}",
        "run this on {name}: sudo wesher set accept-routes+={route}")
    SERVICE_ABSENT = ("nothing is listening on TCP port {port} of {name}",
        "start the service; `sudo ss -ltnp` there lists the ports that are in use")
    SERVICE_ELSEWHERE = ("the service on TCP port {port} of {name} listens only on {addresses}",
        "make it listen on {address} too, and restart it")

    # another firewall, between the tunnels and this host's programs
    INGRESS_CLOSED = ("this host's firewall ({firewall}) drops all connections from other nodes to its services",
        "{unless}{open_ingress}")
    GUEST_INGRESS_CLOSED = (
        "this host's firewall ({firewall}) opens {ports} to other nodes, but not to the guests in {address}",
        "{open_ingress}")
    ALLOWED_PORT_CLOSED = (
        "the access rules open {ports}, which this host's firewall ({firewall}) closes to other nodes",
        "{open_ingress}")
    CONNECTION_DROPPED = "this host's firewall ({firewall}) closes TCP port {port} to {address}", "{open_ingress}"
    FORWARDING_DROPPED = "this host's firewall does not forward the connection to {address}", "{open_ingress}"
    INGRESS_LIMITED = "this host's firewall ({firewall}) lets other nodes reach only {ports}", "{open_ingress}"
    OUTPUT_CLOSED = ("this host's firewall drops all IPv{version} packets that it sends to other nodes",
        "allow outgoing packets on {interface}; for IPv6, ufw also needs IPV6=yes in /etc/default/ufw")
    GOSSIP_INGRESS_CLOSED = (
        "this host's firewall ({firewall}) closes wesher's own TCP port {port} to the tunnels, so while this node is "
        "behind NAT or a firewall, the others cannot ask it for its state", "run: {command}")
    INGRESS_UNKNOWN = ("cannot read this host's firewall, which may be dropping connections from other nodes",
        "check that nftables is installed, and that this works: sudo nft list ruleset")

    # `wesher status --check`
    CONNTRACK_SMALL = (
        "access rules make the kernel track all of this host's connections, even outside the mesh, and it drops new "
        "ones once it has about {limit}", _ENLARGE_CONNTRACK)
    CONNTRACK_FULL = ("the kernel is tracking {count} of at most {limit} connections, and drops new ones at that limit",
        _ENLARGE_CONNTRACK)
    NOT_BLOCKED_AT_BOOT = (f"blocking failed at boot, {_MAY_HAVE_LEAKED}",
        "`sudo journalctl -b -u {unit}` shows why; once that is fixed, reboot or run: sudo rm {path}")
    MOUNTED_TOO_LATE = (f"blocking failed at boot because {{directory}} is mounted too late, {_MAY_HAVE_LEAKED}",
        "move wesher's files there to a local disk; to dismiss this until the next boot, run: sudo rm {path}")
    DISK_READ_ONLY = ("the file system at {directory} is read-only",
        "look for disk errors in `sudo dmesg`, repair it or make it writable, and then reboot")
    GUARD_REFUSED = (
        "the kernel refuses wesher's nftables rules ({reason}), so nothing keeps other hosts from the overlay address, "
        "or the agent from this host's local services",
        "boot a kernel that has the modules nf_tables and nft_fib_inet, or load them and [restart-helper]")
    GUARD_GONE = "the nftables rules that keep other hosts from the overlay address are gone", "[restart-helper]"
    GUARD_INTERRUPTED = (
        "a firewall reload has removed wesher's nftables rules for a moment, in which other hosts could reach the "
        "overlay address",
        "upgrade to Linux 5.12 and nft 0.9.9, or have your firewall flush only its own tables; then [restart-helper]")
    ROUTE_NOT_GUARDED = ("this node advertises {network}, but its helper doesn't let the other nodes through to it",
        "give the helper's environment the agent's routes, then [restart]")
    AGENT_NOT_CONFINED = (
        "the nftables table that keeps the agent from this host's local services is gone, as after a firewall reload",
        "[restart]")
    EGRESS_UNIT_FAILED = ("{unit}.service has failed, so nothing keeps the agent from this host's local services",
        "`sudo journalctl -b -u {unit}` shows why; it tries again every few seconds")
    NAMES_KEEP_VANISHING = (
        "another program keeps removing the nodes' names from the hosts file, and until they are back, connections by "
        "name follow the DNS, unencrypted",
        "on every node, [--hosts-suffix mesh], and use names such as db1.mesh, which the DNS doesn't answer; if you "
        "have stopped that program instead, run: sudo truncate -s 0 {path}")
    HOSTS_MOUNT_STALE = ("names are out of date in containers that mounted the hosts file before it was replaced",
        "restart these containers: {containers}")
    SWARM_PORT_TAKEN = ("Docker Swarm needs port {port} for its overlay networks, but wesher is using it",
        "choose another PORT and open it for TCP and UDP; on every node, log in from outside the mesh and "
        "[--cluster-port PORT]; then restart Docker (/usr/share/doc/wesher/docs/reference/neighbours.md)")
    BAD_SETTINGS_FILE = ("no change in the settings file takes effect, because of {mistake}",
        "once the file is right, [restart]")
    BAD_KEY_FILE = ("the key file does not take effect: {mistake}", "correct it, and then [restart]")
    SETTINGS_NOT_IN_FORCE = ("{path} has changes that are not in force: {names}", "[restart]")
    SETTINGS_WITHHELD = ("this node does not run with the settings that root has written", "run: sudo wesher status")
    ACCEPTS_UNSIGNED = ("unsigned=all admits anyone who has the cluster key, even without the owner's approval",
        "rerun the interrupted `wesher-owner init` or, if all nodes are approved, [without --unsigned]")
    IMPLIED_RULES = ("wesher 1.0 is still running, so rules without a destination also open {target}", "[restart]")
    FEW_ANSWERS = ("this node is receiving too few replies (health score {number})",
        "check for high CPU load or packet loss")
    SHARED_ADDRESS = ("{names} advertise the same address, {endpoint}, so other nodes can reach only one of them",
        f"if they are different hosts, then on each one, {_ENABLE_NAT_TRAVERSAL}")
    NO_HANDSHAKE = "no recent handshake with {names}", "to see why, run: sudo wesher status --check"
    RENAMED = "{name} failed{since}, and {other} now has its address", f"if the host was renamed, {_FORGET}"
    FAILED = "{name} failed{since}", f"{{cure}}; if it will not come back, {_FORGET}"
    STOPPED = "{name} was stopped or shut down{since}", f"start it; if it will not come back, {_FORGET}"
    INSTANCE_GONE = ("{name}, which joined with a token, has been terminated or cut off",
        "if it is still running, run `sudo wesher status --check` on it; otherwise there is nothing to clean up")
    FAILED_TOGETHER = ("{names} failed at the same time{since}",
        "{cure}; if their addresses have changed, look up the new ADDRESS of one of them, then [--join ADDRESS]")
    PUBLIC_FAILED = ("{names} failed{since}, and this node is behind NAT and has no other public node",
        f"{{cure}}; if it has a new ADDRESS, {_JOIN_AGAIN}")
    HIDDEN_FAILED_TOGETHER = ("{names} failed at the same time{since}",
        "{cure}; they are behind NAT, so also check that this host's ports are open and that its address has not "
        "changed")
    SUSPECT = "{name} is not responding", "check that it is running and that its gossip port is open"
    GOSSIP_SILENT = ("{name} is alive but is not responding to this node over {protocol} ({number} failures in a row)",
        "open its gossip port ({protocol} {port}) between the two nodes")

    # `wesher join`
    OLD_TOKEN = "{host} now has a different cluster key", "run `sudo wesher invite` on that node and use the new token"
    NO_CONTACT_ANSWERS = ("no node responded ({failures})",
        f"{_CHECK_CONTACTS}, or create a new token with an ADDRESS that this host "
        f"can reach: sudo wesher invite --at ADDRESS{_IF_ONLY_443}")
    NO_PORT_ANSWERS = ("no node responded ({failures})",
        f"check this host's network, that one of these nodes is running, and that it {_REDIRECTS}")
    NO_TOKEN_CONTACT_ANSWERS = ("no node responded ({failures})",
        f"{_CHECK_CONTACTS}, or have the owner create a token with an ADDRESS that "
        f"this host can reach: wesher-owner invite --for '{{prefix}}*' --at ADDRESS{_IF_ONLY_443}")
    NO_ROUTE_TO_CONTACTS = ("this host has no {version} route to any node in the token ({failures})",
        "connect this host to the network; if it only supports the other IP version, create the token on a node that "
        "supports both")
    NO_PRIVATE_CONTACT_ANSWERS = ("no node responded ({failures})",
        "if these addresses belong to another network, run `sudo wesher invite --at ADDRESS` on that node with its "
        "public ADDRESS and use the new token; otherwise start the node and open its TCP port {port}")
    NAMESAKE = ("the node at {ip} has the same name, {name}",
        "choose another NAME for this host, run `sudo hostnamectl set-hostname NAME`, and try again")
    NAMESAKE_BY_OPTION = ("the node at {ip} has the same name, {name}",
        "choose another NAME, run `sudo wesher set node-name=NAME`, and try again")
    IN_OTHER_MESH = ("this host is already in another mesh, or has missed a replacement of the cluster key",
        "if the key was replaced, see /usr/share/doc/wesher/docs/reference/keys.md; to leave the old mesh "
        "permanently, run this and try again: "
        "sudo wesher leave --interface {interface}; sudo mv {path} {path}.left")
    IN_OTHER_NETWORK = ("this host has no route to {name} at {ip}, the address that the other nodes use",
        "connect this host to the network of {ip} or, instead of joining, make this host reachable through a gateway "
        "that is on both networks (/usr/share/doc/wesher/docs/guides/subnets.md)")
    ONLY_MEMBER = "this host created the token and is the only node", "use the token on another host"
    # fmt: on

    def __init__(self, cause: str, remedy: str) -> None:
        self.cause = cause
        self.remedy = remedy

    @property
    def fields(self) -> tuple[str, ...]:
        """The names in braces, in the order of the text."""
        return tuple(dict.fromkeys(re.findall(r"\{(\w+)", self.cause + self.remedy)))

    def __call__(self, **values: object) -> Diagnosis:
        return Diagnosis(self, values)

    def encode(self, *values: object) -> str:
        """Return the fault as the agent sends it. `values` must be in the order of `fields`."""
        return " ".join((self.name, *map(str, values)))


class Diagnosis(NamedTuple):
    """A fault with its values filled in. It prints as "cause; fix", and is false for Fault.ACCEPTED."""

    fault: Fault
    values: Mapping[str, object]

    @property
    def cause(self) -> str:
        return self.fault.cause.format_map(self.values)

    @property
    def remedy(self) -> str:
        """The fix, worded for this host."""
        setup = get_setup()
        template = setup.expand_steps(self.fault.remedy)
        return setup.adapt_commands(template.format_map(self.values))

    def __str__(self) -> str:
        return "; ".join(part for part in (self.cause, self.remedy) if part)

    def __bool__(self) -> bool:
        return self.fault is not Fault.ACCEPTED


class Explanation(Diagnosis):
    """A diagnosis that is quoted as the reason for something else, and so prints without its fix."""

    def __str__(self) -> str:
        return self.cause


_FORMS: Final = {
    "name": SHOWN_NAME,
    "address": r"[0-9a-f.:/[\]]{2,50}",
    "number": r"[0-9]{1,20}",
    "date": r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}Z",
    "key": r"[0-9a-f]{8}",
    "path": r"/[0-9A-Za-z._/@+-]*",
    "word": r"[a-z_]{1,20}",
    "error": r"[0-9]{1,3}",
}
"""What the agent may send as a value, by the last word of the field's name. Faults with other fields, such as a whole
command, can only be raised by the command that prints them."""


def read_reason(text: str) -> Explanation:
    """Like `read_fault`, but the result prints without its fix."""
    return Explanation(*read_fault(text))


def read_fault(text: str) -> Diagnosis:
    """Parse a fault that the agent sent. An unknown code or a malformed value yields Fault.UNKNOWN."""
    if not text:
        return Fault.ACCEPTED()

    code, *words = text.split(" ")
    fault = Fault.__members__.get(code, Fault.UNKNOWN)
    try:
        values = {field: _read_value(field, word) for field, word in zip(fault.fields, words, strict=True)}
        return fault(**values)
    except (KeyError, ValueError):
        return Fault.UNKNOWN()


def _read_value(field: str, word: str) -> object:
    """Return the value of `field` that the agent has sent as `word`. Raises ValueError if that has the wrong form, and
    KeyError if the agent may not send such a field at all."""
    _, _, kind = field.rpartition("_")
    if kind == "names":
        return _read_name_list(word)
    if re.fullmatch(_FORMS[kind], word) is None:
        raise ValueError(field)
    if kind == "error":
        return strerror(int(word))
    return word


def _read_name_list(word: str) -> NameList:
    """Decode what `encode_names` returns. Raises ValueError if it is malformed."""
    listed_names, _, more = word.partition("+")
    names = tuple(str(_read_value("name", name)) for name in listed_names.split(","))
    return NameList(names, int(more or 0))


class NameList(NamedTuple):
    """The first few names of a list, and how many were left out."""

    names: tuple[str, ...]
    more: int

    def __format__(self, _: str) -> str:
        text = ", ".join(self.names)
        if self.more:
            text += f" and {self.more} more"
        return text


def encode_names(names: Iterable[str], limit: int = 3) -> str:
    """Encode node or host names for a `names` field, as in "a,b,c+2"."""
    escaped_names = [escape_name(name) for name in names]
    text = ",".join(escaped_names[:limit])
    if len(escaped_names) > limit:
        text += f"+{len(escaped_names) - limit}"
    return text


class CommandRefused(Exception):
    """The agent refuses a command. The message must be an encoded fault, because the commands display nothing else."""
