"""How long a new laptop behind NAT takes from its start until a public server and another laptop answer its pings."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.lab import Lab, Router, make_public, until
from tests.lab.pinging import read_exchanges
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import SETTLE_S, Program
from tests.tools.bench.table import Result

CLUSTER_PORT: Final = 7946

PING: Final = 'until ping -nD -c1 -i0.05 -w60 "$0"; do sleep 0.05; done'
"""With -w, ping sends until there is an answer. It still gives up while there is no name or no route."""


def measure_first_ping(program: Program | Nebula, *, has_udp: bool) -> Iterator[Result]:
    """Without UDP, the laptop's router lets out only TCP to the cluster port, which is of no use to Nebula."""
    if isinstance(program, Nebula) and not has_udp:
        return
    with Lab(3) as lab:
        server, desk, laptop = lab.nodes
        make_public(server)
        Router(lab, [desk])
        router = Router(lab, [laptop])
        if not has_udp:
            router.allow_only_tcp(CLUSTER_PORT)
        if isinstance(program, Nebula):
            program.enrol(server, [desk, laptop])
        program.start(server)
        until(lambda: server.run("ss", "-Hlun").stdout, 20, "the server listens")
        contact = () if isinstance(program, Nebula) else ("--join", server.address)
        program.start(desk, *contact)
        until(lambda: desk.ping(server.name), 60, "the desk pings the server")
        time.sleep(SETTLE_S)

        began = time.time()
        program.start(laptop, *contact)
        targets = {"a public node": server, "a node behind NAT": desk}
        pings = {whom: laptop.start_program("sh", "-c", PING, node.name) for whom, node in targets.items()}
        for whom, ping in pings.items():
            until(partial(read_exchanges, ping), 60, f"{whom} answers")
            what = f"start behind NAT to first ping of {whom}{'' if has_udp else ', UDP blocked'}, s"
            yield Result(what, read_exchanges(ping)[0].answered_at - began)
