"""How long a new laptop behind NAT takes from its start until a public server and another laptop answer its pings."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from tests.lab import Lab, Node, Router, make_public, until
from tests.lab.pinging import read_exchanges
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import SETTLE_S, Contender
from tests.tools.bench.table import OVER, Result

GIVE_UP_S: Final = 60

PING: Final = 'until ping -nD -c1 -i0.05 -w60 "$0"; do sleep 0.05; done'
"""With -w, ping sends until there is an answer. It still gives up while there is no name or no route."""


def measure_first_ping(program: Contender) -> Iterator[Result]:
    """A second laptop follows in a hotel that lets out only the program's TCP port, which Nebula doesn't have."""
    with Lab(4) as lab:
        server, desk, at_home, in_hotel = lab.nodes
        make_server(server)
        Router(lab, [desk])
        Router(lab, [at_home])
        laptops = {"": at_home}
        if not isinstance(program, Nebula):
            Router(lab, [in_hotel]).allow_only_tcp(program.tcp_port)
            laptops[", UDP blocked"] = in_hotel
        program.start_server(server, [desk, *laptops.values()])
        program.start_laptop(desk, server)
        until(lambda: desk.ping(server.name), 60, "the desk pings the server")
        time.sleep(SETTLE_S)

        for where, laptop in laptops.items():
            began = time.time()
            program.start_laptop(laptop, server)
            for whom, seconds in time_first_pings(laptop, server, desk, began).items():
                yield Result(f"start behind NAT to first ping of {whom}{where}, s", seconds)


def make_server(node: Node) -> None:
    """Make the node public. The lab's Internet is one Ethernet, on which it would also answer ARP for its overlay
    address, and so a laptop could ping that before it has a tunnel."""
    make_public(node)
    node.run("sysctl", "net.ipv4.conf.eth0.arp_ignore=1")


def time_first_pings(laptop: Node, server: Node, desk: Node, began: float) -> dict[str, float | str]:
    """Return the seconds from `began` until the public server and the desk behind NAT answer."""
    targets = {"a public node": server, "a node behind NAT": desk}
    pings = {whom: laptop.start_program("sh", "-c", PING, node.name) for whom, node in targets.items()}
    with suppress(AssertionError):  # which is a result too
        until(lambda: all(map(read_exchanges, pings.values())), GIVE_UP_S, "both nodes answer")

    times: dict[str, float | str] = {}
    for whom, ping in pings.items():
        exchanges = read_exchanges(ping)
        if exchanges:
            times[whom] = exchanges[0].answered_at - began
        else:
            times[whom] = f"{OVER}{GIVE_UP_S}"
    return times
