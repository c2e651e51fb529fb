"""The socket of `--metrics`, which is opened with those of gossip, and kept with them."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from functools import partial
from ipaddress import ip_address, ip_network

import pytest

from wesher.common.config.options import MetricsEndpoint
from wesher.launcher.sockets import bind, open_metrics_socket, open_with_metrics

NET = ip_network("10.0.0.0/8")


def free_endpoint(address: str = "127.0.0.1") -> MetricsEndpoint:
    """Return an endpoint that no program uses."""
    with socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        return MetricsEndpoint(ip_address(address), probe.getsockname()[1])


def open_sockets(
    gossip: MetricsEndpoint, metrics: MetricsEndpoint, restored: Sequence[socket.socket] = ()
) -> list[socket.socket]:
    """Return the sockets that an agent gets, as duplicates of the descriptors that a service manager keeps."""
    copies = [opened.dup() for opened in restored]
    return list(open_with_metrics(partial(bind, gossip.ip, gossip.port), metrics, NET, copies))


def close(*sockets: socket.socket) -> None:
    """Close all sockets."""
    for opened in sockets:
        opened.close()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_the_next_start_uses_the_same_sockets(address):
    """No other user can take a port between the two starts."""
    gossip, metrics = free_endpoint(), free_endpoint(address)
    first = open_sockets(gossip, metrics)
    second = open_sockets(gossip, metrics, first)
    assert [opened.getsockname()[1] for opened in second] == [gossip.port, gossip.port, metrics.port]
    close(*first)
    with socket.create_connection((address, metrics.port)):  # it listens, although the first ones are closed
        close(*second)


def test_a_taken_port_is_reported_and_gossip_goes_on(capsys):
    """The machine may be reachable only through its tunnels."""
    gossip, metrics = free_endpoint(), free_endpoint()
    with socket.create_server((str(metrics.ip), metrics.port)):
        found = open_sockets(gossip, metrics)
    assert [opened.getsockname()[1] for opened in found] == [gossip.port, gossip.port]
    close(*found)
    assert capsys.readouterr().err == (
        f"wesher: warning: cannot serve metrics at {metrics}: Address already in use; choose another address or "
        "port for --metrics\n"
    )


@pytest.mark.parametrize("ip", [None, ip_address("10.1.2.3")])
def test_the_overlay_address_is_served_before_the_host_has_it(ip):
    """It can change later. Another address that the host does not have is a mistake."""
    port = free_endpoint().port
    with open_metrics_socket(MetricsEndpoint(ip, port), NET), socket.create_connection(("127.0.0.1", port)):
        pass
    with pytest.raises(Exception, match="Cannot assign requested address"):
        open_metrics_socket(MetricsEndpoint(ip_address("192.0.2.77"), port), NET)
