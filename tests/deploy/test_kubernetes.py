"""Members reach the services of a cluster with the networks of k3s through two of its machines.

Both networks lie in the default overlay net. kube-proxy and flannel have their own rules for forwarded packets.
"""

from __future__ import annotations

import time
from functools import partial

import pytest

from tests.deploy.kubernetes import API, KUBECONFIG, Cluster, call, find_missing_programs, kubectl
from tests.lab import Lab, pages, until
from tests.lab.mesh import managed_names, start, status

pytestmark = [
    pytest.mark.root,
    pytest.mark.needs(
        not find_missing_programs(),
        f"{', '.join(find_missing_programs())}: dist/test.sh installs them if there is micromamba",
    ),
]

ROUTES = pages.SUBNETS.find("sudo wesher set routes=10.42.").partition("=")[2].strip()
ACCEPTED = pages.SUBNETS.find("sudo wesher set accept-routes+=10.42.").partition("=")[2].strip()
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
        for address in (*services[0], *services[1]):
            until(partial(call, member, address), 15, f"the member reaches {address}")
        start(other, "--join", server.address, "--routes", ROUTES)
        until(lambda: managed_names(member).keys() == {server.name, other.name}, 10, "there is another gateway")

        member.write("/run/kubeconfig", KUBECONFIG.format(server=API).encode())
        assert "node/node3" in kubectl(member, "get", "nodes", "-o", "name")
        assert len(kubectl(member, "get", "--raw", "/openapi/v2")) > 1_000_000, "packets of full size arrive"
        assert call(server, services[1].address) == f"on-node3 to 10.42.{server.number}.0", "the cluster is as before"

        server.link_down()

        until(partial(call, member, services[1].address), WITHIN_S, "the member reaches a service again")
        time.sleep(WITHIN_S)  # meanwhile, the other gateway says that there is no answer
        assert call(member, services[1].address)
