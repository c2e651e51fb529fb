"""A cluster with the networks of k3s: members reach its services through two of its machines, or it runs on the mesh.

Both networks lie in the default overlay net. kube-proxy and flannel have their own rules for forwarded packets.
"""

from __future__ import annotations

import time
import tomllib
from functools import partial

import pytest

from tests.deploy.kubernetes import API, KUBECONFIG, Cluster, call, find_missing_programs, is_open, kubectl
from tests.lab import Lab, pages, until
from tests.lab.mesh import INTERFACE, managed_names, start, start_mesh, status

pytestmark = [
    pytest.mark.root,
    pytest.mark.needs(
        not find_missing_programs(),
        f"{', '.join(find_missing_programs())}: dist/test.sh installs them if there is micromamba",
    ),
]

SECTIONS = tomllib.loads(pages.SUBNETS.list_blocks("toml")[-1])
ROUTES = ",".join(SECTIONS["kube*"]["routes"])
ACCEPTED = ",".join(SECTIONS["@developers"]["accept-routes"])
WITHIN_S = 6.0
"""Seconds after which another gateway is in use, at most."""


@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_members_reach_services_also_after_the_machine_of_the_api_server_has_failed(mode: str) -> None:
    """The other gateway asks the API server whether the network is there. Without an answer, it is still used."""
    with Lab(4) as lab:
        server, other, worker, member = lab.nodes
        cluster = Cluster([server, other, worker], mode)
        services = [cluster.serve(lab, f"on-{node.name}", node) for node in (server, worker)]
        for gateway in (server, other):
            gateway.write("/etc/default/wesher", f"WESHER_ROUTES={ROUTES}\n".encode())
            gateway.run("mkdir", "-p", "/var/lib/kubelet")
            assert gateway.wesher("gateway").stderr == ""
            gateway.start("gateway", "--watch")
        start(server, "--routes", ROUTES)
        until(lambda: status(server), 10, "the first gateway is up")
        start(member, "--join", server.address, "--accept-routes", ACCEPTED)
        for address in (services[0].address, services[0].pod, services[1].address, services[1].pod):
            until(partial(call, member.inside, address), 15, f"the member reaches {address}")
        start(other, "--join", server.address, "--routes", ROUTES)
        until(lambda: managed_names(member).keys() == {server.name, other.name}, 10, "there is another gateway")

        member.write("/run/kubeconfig", KUBECONFIG.format(server=API).encode())
        assert "node/node3" in kubectl(member, "get", "nodes", "-o", "name")
        assert len(kubectl(member, "get", "--raw", "/openapi/v2")) > 1_000_000, "packets of full size arrive"
        answer = call(server.inside, services[1].address)
        assert answer == f"on-node3 to 10.42.{server.number}.0", "the cluster is as before"

        server.link_down()

        until(partial(call, member.inside, services[1].address), WITHIN_S, "the member reaches a service again")
        time.sleep(WITHIN_S)  # meanwhile, the other gateway says that there is no answer
        assert call(member.inside, services[1].address)


@pytest.mark.parametrize("net", ["10.70.0.0/16", "10.0.0.0/8"], ids=["narrow", "around the pods"])
def test_a_cluster_runs_on_top_of_the_mesh_and_lets_no_neighbour_in(net: str) -> None:
    """Flannel's VXLAN and the API server use the overlay addresses, as with `k3s --flannel-iface=wgoverlay`."""
    with Lab(4) as lab:
        server, worker, member, neighbour = lab.nodes
        start_mesh([server, worker, member], "--overlay-net", net)
        overlay = {node: str(status(node)["node"]["overlay_addr"]) for node in (server, worker, member)}
        cluster = Cluster([server, worker], interface=INTERFACE)
        near = cluster.serve(lab, "near", server)
        far = cluster.serve(lab, "far", worker)

        until(partial(call, near.inside_pod, far.address), 15, "a pod reaches a service on the other machine")
        until(partial(call, far.inside_pod, near.address), 15, "and the other way round")
        assert call(near.inside_pod, far.pod) == f"far to {near.pod}"
        assert call(server.inside, far.address).startswith("far to ")
        assert is_open(far.inside_pod, API, 443)
        assert server.run("ping", "-c1", "-W5", "-Mdo", "-s1342", far.pod).returncode == 0, "a full packet arrives"

        assert is_open(far.inside_pod, overlay[member], 7946), "a pod connects into the mesh"
        for service, name in ((near, "near"), (far, "far")):
            assert call(member.inside, overlay[server], service.node_port).startswith(name)
            assert call(neighbour.inside, server.address, service.node_port).startswith(name)
        assert [node.wesher("status", "--check").stdout for node in (server, worker)] == ["", ""]

        neighbour.inside.ip(f"route add {net} via {server.address}")
        for address, port in ((overlay[server], far.node_port), (overlay[member], 7946)):
            with pytest.raises(TimeoutError):
                is_open(neighbour.inside, address, port)
