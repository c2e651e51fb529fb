"""What the record of connections costs a tunnel, and how long a search takes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from tests.lab import Lab, Node, until
from tests.lab.datagrams import open_socket
from tests.lab.mesh import managed_names
from tests.lab.owned_daemons import OWNED, OWNER, approve
from tests.tools.bench.fleet import NET, write_hosts
from tests.tools.bench.node import Program, pings_by_name, run_iperf
from tests.tools.bench.table import Result
from tests.tools.bench.throughput import CUBIC
from wesher.admin.connections import files
from wesher.common.connections.entries import DAY_S, Connection, Excerpt
from wesher.common.rpc.protocol import encode
from wesher.common.service.instance import Instance
from wesher.common.wording.text import Name

MAX_COST_PERCENT: Final = 3
MAX_SEARCH_S: Final = 30

_DIRECTORY: Final = files.locate_record(Instance())
_PORT: Final = 5432
_RULES: Final = f"*:5201+{_PORT}"
_CONNECTIONS_PER_ROUND: Final = 1000


def measure_record_cost(program: Program, *, rounds: int) -> Iterator[Result]:
    """Compare one tunnel with and without the recorder, in short turns, because the speed of a machine drifts."""
    with Lab(2) as lab:
        server, client = lab.nodes
        program.start(server, *OWNED, "--allow", _RULES)
        approve(server, server)
        program.start(client, *OWNED, "--join", server.address)
        approve(client, client)
        until(lambda: pings_by_name(client, server), 60, "the tunnel works")
        server.run("mkdir", _DIRECTORY, os.path.dirname(files.locate_socket(Instance())))

        speeds: dict[tuple[str, bool], list[float]] = defaultdict(list)
        for number in range(rounds):
            for is_recording in (True, False) if number % 2 else (False, True):
                with _recording(program, server) if is_recording else nullcontext():
                    speeds["throughput", is_recording].append(run_iperf(client, server, 1, *CUBIC))
                    speeds["new connections per second", is_recording].append(_connect_repeatedly(client, server))

        answer = json.loads(server.run(program.path, "connections", "--json", "--to", f":{_PORT}").stdout)
        assert sum(entry["count"] for entry in answer["connections"]) == rounds * _CONNECTIONS_PER_ROUND

    for what in ("throughput", "new connections per second"):
        ratios = [on / off for on, off in zip(speeds[what, True], speeds[what, False], strict=True)]
        print(f"{what}, with the record against without: {sorted(round(ratio, 3) for ratio in ratios)}")
        yield Result(f"cost of the record in {what}, %", 100 * (1 - median(ratios)), limit=MAX_COST_PERCENT)


@contextmanager
def _recording(program: Program, node: Node) -> Iterator[None]:
    settings = {"WESHER_OWNER": OWNER.option, "WESHER_ALLOW": _RULES}
    node.run("rm", "-f", files.locate_socket(Instance()))
    recorder = node.start_program(program.path, "service", "record", "wesher", env=settings)
    until(lambda: node.run("test", "-S", files.locate_socket(Instance()), check=False).returncode == 0, 20, "it counts")
    yield
    recorder.signal(signal.SIGTERM)
    recorder.wait(20)


def _connect_repeatedly(client: Node, server: Node) -> float:
    """Return how many TCP connections are opened and closed in a second, one after the other."""
    address = managed_names(client)[server.name]
    with open_socket(server.inside.pid, kind=socket.SOCK_STREAM) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", _PORT))
        listener.listen()
        sockets = [open_socket(client.inside.pid, kind=socket.SOCK_STREAM) for _ in range(_CONNECTIONS_PER_ROUND)]

        began = time.perf_counter()
        for connection in sockets:
            with connection:
                connection.connect((address, _PORT))
                listener.accept()[0].close()
        return len(sockets) / (time.perf_counter() - began)


def _make_entries(sources: int, ports: int, first: int, last: int) -> Iterator[Connection]:
    for number in range(sources):
        for port in range(1, ports + 1):
            yield Connection(
                first=first,
                last=last,
                count=100,
                source=Name(f"node{number}"),
                address=NET[number + 1],
                kind="node",
                destination=NET[1],
                protocol=socket.IPPROTO_TCP,
                port=port,
                is_admitted=True,
                rule=f"node*:{port}",
            )


def measure_record_search(program: Program, *, size: int) -> Iterator[Result]:
    """Search a week on a node to which all others connect on three ports in every hour. Then collect the answers of
    all nodes, each of which a quarter of the others has reached on two ports, through fleet.py's slow ssh."""
    now = int(time.time())
    days: dict[str, list[str]] = defaultdict(lambda: [files.HEADER])
    for hour in range(now - 7 * DAY_S, now, 3600):
        days[files.locate_day(_DIRECTORY, hour)] += map(files.encode_line, _make_entries(size, 3, hour - 3600, hour))

    with Lab(1) as lab:
        (node,) = lab.nodes
        node.run("mkdir", _DIRECTORY)
        for path, lines in days.items():
            Path(f"/proc/{node.inside.pid}/root{path}").write_text("".join(lines))
        began = time.monotonic()
        output = node.run(program.path, "connections", "--json", "--since", "7d").stdout
        yield Result("wesher connections over a week, s", time.monotonic() - began, size, limit=MAX_SEARCH_S)
        assert len(json.loads(output)["connections"]) == 3 * size

    with TemporaryDirectory() as directory:
        names = [f"node{number}" for number in range(size)]
        write_hosts(Path(directory), names, names)
        excerpt = Excerpt(connections=tuple(_make_entries(size // 4, 2, now - 7 * DAY_S, now)))
        for name in names:
            Path(directory, f"{name}.SearchRecord").write_bytes(encode(excerpt))

        command = [Path(program.path).with_name("wesher-owner"), "--file=mesh.toml", "--key=owner"]
        environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
        subprocess.run([*command, "trust", "--yes"], cwd=directory, capture_output=True, check=True)
        began = time.monotonic()
        output = subprocess.check_output(
            [*command, "connections", "--since=7d"], cwd=directory, env=environment, text=True
        )
        yield Result("wesher-owner connections over a week, s", time.monotonic() - began, size, limit=MAX_SEARCH_S)
        assert output.count(" admitted ") == size * len(excerpt.connections)
