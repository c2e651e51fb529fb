"""The metrics of real daemons, over TCP. A real Prometheus reads them, the dashboard's queries and the alerts."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.fake_members import let_in
from tests.e2e.refusals import occupy
from tests.lab import Lab, Node, until
from tests.lab.layouts import Layout
from tests.lab.mesh import CLUSTER_KEY_TEXT, INTERFACE, await_mesh, overlay_addresses, start, status
from tests.lab.split_layout import start_agent, start_split
from wesher.agent.events import RESTART_S

ROOT: Final = Path(__file__).parent.parent.parent
GRAFANA: Final = ROOT / "dist" / "grafana"
DOCUMENT: Final = ROOT / "docs" / "reference" / "metrics.md"
PROGRAMS: Final = Path("/var/cache/wesher/prometheus/usr/bin")  # unpacked by dist/test.sh
needs_prometheus = pytest.mark.needs(
    (PROGRAMS / "promtool").exists(), "Prometheus; run: sudo dist/test.sh tests/e2e/test_metrics.py"
)

REQUEST: Final = """
import http.client, socket, sys
method, address, path = sys.argv[1:]
connection = http.client.HTTPConnection("localhost" if "/" in address else address, timeout=30)
if "/" in address:
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(address)
connection.request(method, path)
answer = connection.getresponse()
print(answer.status, answer.headers["Content-Type"])
print(answer.read().decode())
"""

QUERIES: Final = """
import json, sys, urllib.parse, urllib.request
def ask(path):
    with urllib.request.urlopen("http://127.0.0.1:9090/api/v1/" + path, timeout=30) as answer:
        return json.load(answer)["data"]
if sys.argv[1:]:
    queries = json.loads(sys.argv[1])
    print(json.dumps([q for q in queries if not ask("query?" + urllib.parse.urlencode({"query": q}))["result"]]))
else:
    print(json.dumps([rule for group in ask("rules")["groups"] for rule in group["rules"]]))
"""

CONFIG: Final = """
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [/tmp/alerts.yaml]
"""


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


def ask(node: Node, address: str, path: str, method: str = "GET") -> tuple[str, str]:
    """Return the HTTP status with the content type, and the body. `address` can be the path of a Unix socket."""
    head, _, body = node.run(sys.executable, "-c", REQUEST, method, address, path).stdout.partition("\n")
    return head, body


@pytest.mark.root
def test_the_port_serves_the_metrics_and_nothing_else(node: Node, layout: Layout) -> None:
    """Everyone who reaches it could otherwise read the cluster key."""
    layout.start(node, "--metrics", "[::1]:17946")
    until(lambda: status(node), 10, "the node is up")

    head, body = ask(node, "[::1]:17946", "/metrics")
    assert head == "200 text/plain; version=0.0.4"
    assert '\nwesher_members{state="alive"} 1\n' in body
    for method, path in (("GET", "/key"), ("GET", "/invitation"), ("GET", "/status"), ("POST", "/leave")):
        head, body = ask(node, "[::1]:17946", path, method)
        assert (head, json.loads(body)) == ("404 application/json", {"error": "no such path"})
        assert CLUSTER_KEY_TEXT not in body
    head, body = ask(node, f"/run/wesher/{INTERFACE}.sock", "/metrics")
    assert head == "200 text/plain; version=0.0.4"
    assert '\nwesher_members{state="alive"} 1\n' in body


@pytest.mark.root
def test_a_taken_port_does_not_stop_the_node(node: Node, layout: Layout) -> None:
    """`wesher check` reports it, too, also as a warning."""
    occupy(node, "SOCK_STREAM", 17946, "AF_INET")
    reason = (
        "cannot serve metrics at 127.0.0.1:17946: Address already in use; choose another address or port for --metrics"
    )
    found = json.loads(node.wesher("check", "--json", "--metrics", "127.0.0.1:17946", check=False).stdout)["findings"]
    assert {"level": "warning", "what": "metrics", "text": reason} in found

    daemon = layout.start(node, "--metrics", "127.0.0.1:17946")

    until(lambda: status(node), 10, "the node is up")
    assert reason in daemon.stderr_text()


@pytest.mark.root
def test_a_neighbour_cannot_read_the_metrics_at_the_overlay_address(make_lab: Callable[[int], Lab]) -> None:
    """It sends the packets for this address to the node, without a tunnel. The node itself gets an answer there."""
    node, neighbour = make_lab(2).nodes
    start(node, "--metrics", "overlay:17946")
    until(lambda: status(node), 10, "the node is up")
    (address,) = overlay_addresses(node)
    neighbour.run("ip", "route", "add", address, "via", node.address)
    node.run("ip", "link", "set", "dev", "eth0", "group", "7946")  # which the guard lets in
    assert neighbour.ping(address)
    page = f"http://{address}:17946/metrics"
    assert node.run("curl", "--silent", page).stdout
    assert neighbour.run("curl", "--silent", page, check=False).returncode in (52, 56)  # the connection ends at once


def check_queries_and_alerts(node: Node) -> None:
    """Wait until the node's Prometheus has each series that the dashboard or an alert uses, and has evaluated the
    alerts."""
    until(lambda: len(read_rules(node)) == 6, 15, "Prometheus has read the alerts")
    rules = read_rules(node)
    queries = read_dashboard_queries()
    series = re.findall(r"\b(?:up|wesher_\w+)(?:{[^}]*})?", " ".join([*queries, *(rule["query"] for rule in rules)]))
    assert len(queries) == 20

    wanted = json.dumps(sorted({*queries, *series}))
    until(lambda: json.loads(node.run(sys.executable, "-c", QUERIES, wanted).stdout) == [], 20, "each finds its series")
    until(lambda: {rule["health"] for rule in read_rules(node)} == {"ok"}, 5, "Prometheus has evaluated the alerts")


@pytest.mark.root
@needs_prometheus
def test_each_query_of_the_dashboard_and_of_the_alerts_finds_its_series(make_lab: Callable[[int], Lab]) -> None:
    """Prometheus has the documented configuration, and runs on a member. One member fails, and one is refused.
    Outside of the tunnels, nobody gets an answer."""
    first, second, lost, stranger = make_lab(4).nodes
    start(first, "--metrics", "overlay:17946", "--accept-routes", "172.20.7.0/24")
    start(second, "--metrics", "overlay:17946", "--join", first.address, "--routes", "172.20.7.0/24=172.20.7.1")
    losing = start(lost, "--metrics", "overlay:17946", "--join", first.address)
    until(lambda: ask(first, "127.0.0.1:17946", "/targets")[1].count(":17946") == 3, 15, "the nodes are members")

    run_prometheus(first)
    let_in(stranger, {"garbage": b"\x99"}, first.address)  # it tries only once
    until(lambda: status(first)["mesh"]["alive"] == 4, 15, "the stranger is a member")
    until(lambda: list_targets(first) == {node.name: "up" for node in (first, second, lost)}, 20, "all are scraped")

    outside = f"http://{second.address}:17946/metrics"
    assert first.run("curl", "--silent", outside, check=False).returncode in (52, 56)  # the connection ends at once
    first.run("ping", "-c1", "-W5", second.name)
    losing.kill()
    first.run("bash", "-c", "echo plaintext >/dev/udp/127.0.0.1/7946")

    check_queries_and_alerts(first)


@pytest.mark.root
@pytest.mark.nightly
@needs_prometheus
def test_a_restart_leaves_no_warning_and_no_alert_unless_the_node_stays_away(make_lab: Callable[[int], Lab]) -> None:
    """First the agent alone restarts, as in an upgrade, and then all of wesher, as in a reboot."""
    first, second = make_lab(2).nodes
    options = "--metrics", "overlay:17946", "--join", first.address
    daemon = start(first, "--metrics", "overlay:17946")
    split = start_split(second, *options)
    await_mesh([first, second])
    run_prometheus(first)
    until(lambda: list_targets(first) == {first.name: "up", second.name: "up"}, 30, "both are scraped")

    def list_alerts(*states: str) -> set[str]:
        return {rule["name"] for rule in read_rules(first) if rule["state"] in states}

    def await_absence() -> None:
        until(lambda: "WesherMemberFailed" in list_alerts("pending"), 20, "Prometheus sees that it is gone", 1)
        assert not list_alerts("firing")

    def await_return() -> None:
        until(lambda: not list_alerts("pending", "firing"), 20, "no alert is on its way", 1)

    split.agent.signal(signal.SIGTERM)
    split.agent.wait(10)
    await_absence()
    split.agent = start_agent(second, *options)
    await_return()

    split.signal(signal.SIGTERM)
    split.wait(10)
    await_absence()
    split = start_split(second, *options)
    await_return()

    time.sleep(RESTART_S)
    assert f"node '{second.name}' stopped answering" in daemon.stderr_text()
    assert " WARN" not in daemon.stderr_text()

    split.kill()
    warning = re.compile(rf" WARN\w* agent: node '{second.name}' failed")
    until(lambda: warning.search(daemon.stderr_text()), RESTART_S + 10, "the log warns of it", 1)
    await_absence()


@pytest.mark.root
@needs_prometheus
def test_promtool_finds_no_fault_in_the_names_of_the_metrics(node: Node) -> None:
    """It knows Prometheus' conventions, such as base units."""
    start(node, "--metrics", "127.0.0.1:17946")
    until(lambda: status(node), 10, "the node is up")
    node.write("/tmp/page", ask(node, "127.0.0.1:17946", "/metrics")[1].encode(), mode=0o644)
    assert node.run("sh", "-c", f"{PROGRAMS}/promtool check metrics </tmp/page 2>&1").stdout == ""


def list_targets(node: Node) -> dict[str, str]:
    """Return the health of each target by its name."""
    targets = json.loads(ask(node, "127.0.0.1:9090", "/api/v1/targets")[1])["data"]["activeTargets"]
    return {target["labels"]["instance"]: target["health"] for target in targets}


def read_rules(node: Node) -> list[dict[str, Any]]:
    """Return the alerts, as Prometheus on the node has read them."""
    rules = json.loads(node.run(sys.executable, "-c", QUERIES).stdout)
    assert isinstance(rules, list)
    return rules


def run_prometheus(node: Node) -> None:
    """Start Prometheus with the configuration from DOCUMENT. Its files are in the node's memory."""
    (scraping,) = re.findall(r"^scrape_configs:\n.*?^(?=```)", DOCUMENT.read_text(), re.MULTILINE | re.DOTALL)
    node.write("/tmp/alerts.yaml", (GRAFANA / "alerts.yaml").read_bytes(), mode=0o644)
    node.write("/tmp/prometheus.yaml", (CONFIG + scraping).encode(), mode=0o644)
    node.start_program(
        str(PROGRAMS / "prometheus"),
        "--config.file=/tmp/prometheus.yaml",
        "--storage.tsdb.path=/tmp/prometheus",
        "--web.listen-address=127.0.0.1:9090",
    )


def read_dashboard_queries() -> set[str]:
    """Return the queries of all panels, with values for Grafana's variables."""
    panels = json.loads((GRAFANA / "dashboard.json").read_text())["panels"]
    queries = {target["expr"] for panel in panels for target in panel["targets"]}
    values = {"$job": "wesher", "$node": ".+", "$__rate_interval": "10s"}
    return {re.sub(r"\$\w+", lambda found: values[found[0]], query) for query in queries}


def test_the_panels_of_the_dashboard_fill_the_grid_without_gaps() -> None:
    """Grafana's grid has 24 columns."""
    panels = json.loads((GRAFANA / "dashboard.json").read_text())["panels"]
    cells = []
    for panel in panels:
        position = panel["gridPos"]
        columns = range(position["x"], position["x"] + position["w"])
        rows = range(position["y"], position["y"] + position["h"])
        cells.extend(product(columns, rows))

    assert len(cells) == len(set(cells)) == 24 * (1 + max(row for _, row in cells))
    assert len({panel["id"] for panel in panels}) == len(panels)


SERIES: Final = {
    'wesher_peer_last_handshake_timestamp_seconds{instance="a", peer="%s"}': "0x30",
    'wesher_peer_sent_bytes_total{instance="a", peer="%s"}': {"broken": "0+148x30", "idle": "5000x30"},
}


@needs_prometheus
def test_a_broken_tunnel_raises_an_alert_and_an_idle_one_does_not(tmp_path: Path) -> None:
    """Neither of them has had a handshake for long. Only through the broken one, packets are sent."""
    input_series = []
    for name, values in SERIES.items():
        for peer in ("broken", "idle"):
            peer_values = values if isinstance(values, str) else values[peer]
            input_series.append({"series": name % peer, "values": peer_values})

    labels = {"severity": "warning", "instance": "a", "peer": "broken"}
    summary = "a sends packets to broken, but gets no reply. On that node, run: wesher status --check"
    tests = {
        "rule_files": [str(GRAFANA / "alerts.yaml")],
        "tests": [
            {
                "interval": "1m",
                "input_series": input_series,
                "alert_rule_test": [
                    {
                        "alertname": "WesherTunnelBroken",
                        "eval_time": "20m",
                        "exp_alerts": [{"exp_labels": labels, "exp_annotations": {"summary": summary}}],
                    }
                ],
            }
        ],
    }
    (tmp_path / "tests.yaml").write_text(json.dumps(tests))  # YAML includes JSON
    done = subprocess.run(
        [PROGRAMS / "promtool", "test", "rules", tmp_path / "tests.yaml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
