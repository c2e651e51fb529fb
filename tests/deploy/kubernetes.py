"""A Kubernetes cluster with the networks and settings of k3s, on machines of the lab.

k3s itself is in no package source. These are the programs that it contains: the API server, etcd, and on each machine a
kube-proxy, which makes the service addresses. It has the options of k3s. The shell scripts make the links, routes and
rules of flannel, as k3s does. The pods are namespaces, because no kubelet runs.

    cluster = Cluster([server, worker])
    service = cluster.serve(lab, "web", worker)   # the addresses of a service and of its only pod
    call(node.inside, service.address)            # what the pod answers
"""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from tests.lab import Lab, Node, until
from tests.lab.namespaces import Namespaces, inside

PROGRAMS: Final = ("etcd", "kube-apiserver", "kube-proxy", "kubectl", "iptables", "conntrack", "openssl")
PODS: Final = "10.42.0.0/16"
SERVICES: Final = "10.43.0.0/16"
API: Final = "10.43.0.1"
"""The address of the service `kubernetes`, which each cluster has at port 443."""

VXLAN_OVERHEAD: Final = 50

ANSWER_S: Final = 2.0
"""Seconds to wait for an answer. The callers ask again, because packets get lost while no gateway is known."""

KUBECONFIG: Final = """
apiVersion: v1
kind: Config
clusters: [{{name: here, cluster: {{server: "https://{server}", insecure-skip-tls-verify: true}}}}]
users: [{{name: admin, user: {{token: secret}}}}]
contexts: [{{name: here, context: {{cluster: here, user: admin}}}}]
current-context: here
"""
API_SERVER: Final = f"""
cd /var/lib
openssl genrsa -out accounts.key 2048 2>/dev/null
echo secret,admin,admin,system:masters > tokens
etcd --data-dir etcd --log-level error &
exec kube-apiserver --etcd-servers http://127.0.0.1:2379 --service-cluster-ip-range {SERVICES} --advertise-address $1 \
  --cert-dir certificates --token-auth-file tokens --authorization-mode RBAC --service-account-issuer https://here \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
"""
PROXY: Final = f"""
exec kube-proxy --proxy-mode $1 --cluster-cidr {PODS} --kubeconfig /run/kubeconfig --hostname-override $2 \
  --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0s --conntrack-tcp-timeout-close-wait 0s
"""
FLANNEL: Final = f"""
here=10.42.$1
echo 1 > /proc/sys/net/ipv4/ip_forward
ip route replace default via 192.168.77.254 # k3s needs one
ip link add flannel.1 address 02:00:00:00:00:0$1 mtu $4 type vxlan id 1 local $2 dev $3 dstport 8472 nolearning
ip address add $here.0/32 dev flannel.1
ip link set flannel.1 up
ip link add cni0 mtu $4 type bridge
ip address add $here.1/24 dev cni0
ip link set cni0 up
iptables -N FLANNEL-FWD
iptables -A FORWARD -j FLANNEL-FWD
iptables -A FLANNEL-FWD -s {PODS} -j ACCEPT
iptables -A FLANNEL-FWD -d {PODS} -j ACCEPT
iptables -t nat -N FLANNEL-POSTRTG
iptables -t nat -A POSTROUTING -j FLANNEL-POSTRTG
iptables -t nat -A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
iptables -t nat -A FLANNEL-POSTRTG -s $here.0/24 -d {PODS} -j RETURN
iptables -t nat -A FLANNEL-POSTRTG -s {PODS} -d $here.0/24 -j RETURN
iptables -t nat -A FLANNEL-POSTRTG ! -s {PODS} -d $here.0/24 -j RETURN
iptables -t nat -A FLANNEL-POSTRTG -s {PODS} ! -d 224.0.0.0/4 -j MASQUERADE --random-fully
iptables -t nat -A FLANNEL-POSTRTG ! -s {PODS} -d {PODS} -j MASQUERADE --random-fully
"""
NEIGHBOUR: Final = """
ip neighbour add 10.42.$1.0 lladdr 02:00:00:00:00:0$1 dev flannel.1 nud permanent
bridge fdb append 02:00:00:00:00:0$1 dev flannel.1 dst $2
ip route add 10.42.$1.0/24 via 10.42.$1.0 dev flannel.1 onlink
"""
POD: Final = """
ip link set dev lo up
python3 -c '
import socket, sys
with socket.create_server(("", 80)) as server:
    while True:
        connection, (address, _) = server.accept()
        with connection:
            connection.sendall(f"{sys.argv[1]} to {address}".encode())
' "$1" >/dev/null 2>&1 &
"""
MACHINE: Final = """
apiVersion: v1
kind: Node
metadata: {{name: {name}}}
status: {{addresses: [{{type: InternalIP, address: {address}}}]}}
"""
SERVICE: Final = """
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{type: NodePort, ports: [{{port: 80}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}
addressType: IPv4
ports: [{{port: 80}}]
endpoints: [{{addresses: [{address}]}}]
"""


class Service(NamedTuple):
    """A service with one pod. Both answer at port 80, and so does every machine at `node_port`."""

    address: str
    pod: str
    node_port: int
    inside_pod: Namespaces


def find_missing_programs() -> Sequence[str]:
    """Return the programs that a cluster needs, and that are not in PATH."""
    return [program for program in PROGRAMS if shutil.which(program) is None]


class Cluster:
    """A cluster on `nodes`. The first one has the API server. `mode` is the way in which kube-proxy makes the service
    addresses, and the machines reach each other on `interface`, as with k3s's --flannel-iface."""

    def __init__(self, nodes: Sequence[Node], mode: str = "iptables", interface: str = "eth0") -> None:
        links = {node: json.loads(node.run("ip", "-4", "-json", "address", "show", interface).stdout) for node in nodes}
        addresses = {node: link["addr_info"][0]["local"] for node, (link,) in links.items()}
        self._server = nodes[0]
        self._mtu = links[self._server][0]["mtu"] - VXLAN_OVERHEAD

        for node in nodes:
            node.run("sh", "-euc", FLANNEL, "flannel", str(node.number), addresses[node], interface, str(self._mtu))
            node.write("/run/kubeconfig", KUBECONFIG.format(server=f"{addresses[self._server]}:6443").encode())
            for other in nodes:
                if other is not node:
                    node.run("sh", "-euc", NEIGHBOUR, "flannel", str(other.number), addresses[other])
        self._start(self._server, API_SERVER, addresses[self._server])
        until(lambda: kubectl(self._server, "get", "--raw", "/readyz") == "ok", 60, "the API server is ready")
        for node in nodes:
            self._create(MACHINE.format(name=node.name, address=addresses[node]))
            self._start(node, PROXY, mode, node.name)
        for node in nodes:
            until(partial(is_open, node.inside, API, 443), 60, f"{node.name} reaches the API by its service address")

    @staticmethod
    def _start(node: Node, script: str, *arguments: str) -> None:
        node.start_program("sh", "-euc", script, "cluster", *arguments, env={"PATH": os.environ["PATH"]})

    def _create(self, manifest: str) -> None:
        self._server.write("/run/manifest", manifest.encode())
        kubectl(self._server, "create", "-f", "/run/manifest")

    def serve(self, lab: Lab, name: str, node: Node) -> Service:
        """Start a pod on a node, and a service for it with this name."""
        pod = Namespaces(POD, name)
        lab.routers.append(pod)  # so that it ends with the lab
        address = f"10.42.{node.number}.{len(lab.routers) + 1}"
        port = f"pod{len(lab.routers)}"
        node.inside.ip(
            f"link add {port} mtu {self._mtu} type veth peer name eth0 mtu {self._mtu} netns {pod.pid}",
            f"link set {port} master cni0 up",
            f"link set {port} type bridge_slave hairpin on",
        )
        pod.ip(
            f"address add {address}/24 dev eth0",
            "link set eth0 up",
            f"route add default via 10.42.{node.number}.1",
        )
        self._create(SERVICE.format(name=name, address=address))
        spec = json.loads(kubectl(self._server, "get", "service", name, "-o", "json"))["spec"]
        return Service(spec["clusterIP"], address, spec["ports"][0]["nodePort"], pod)


def kubectl(node: Node, *words: str) -> str:
    """Run kubectl on a node with a /run/kubeconfig, and return its output."""
    return node.run("env", f"PATH={os.environ['PATH']}", "kubectl", "--kubeconfig", "/run/kubeconfig", *words).stdout


def is_open(caller: Namespaces, address: str, port: int) -> bool:
    """Return whether a port accepts a connection."""
    with inside(caller), socket.create_connection((address, port), ANSWER_S):
        return True


def call(caller: Namespaces, address: str, port: int = 80) -> str:
    """Return what a pod answers: the name of its service, and the address from which the packets come."""
    with inside(caller), socket.create_connection((address, port), ANSWER_S) as connection:
        return connection.makefile().read()
