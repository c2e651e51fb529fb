"""Draw the README's picture: `dist/dev/screenshot.sh`.

A laptop and a NAS in different homes share a mesh with two public servers. Each command in the picture is run as shown,
on a terminal of the laptop, and its output is not edited. The laptop's processes follow, as the demo lists them.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterator, Sequence
from html import escape
from pathlib import Path
from typing import Final

from tests.lab import Backbone, Lab, Node, Router, make_public, until, wesher_command
from tests.lab.demo import add_users, describe_processes
from tests.lab.mesh import CLUSTER_KEY_TEXT, KEY_FILE, managed_names, rename
from tests.lab.terminal import run_on_terminal
from wesher.common.output.screen import ERASE_LINE

COLUMNS: Final = 100
MAX_LINES: Final = 24
SETTLE_S: Final = 20  # until the round-trip times no longer reflect the load of starting up
CELL_WIDTH, LINE_HEIGHT, MARGIN = 8.5, 20, 20  # pixels, for a 14 px font
COLOURS: Final = {
    "0": "#e6edf3",
    "1": "#ffffff",
    "31": "#ff7b72",
    "32": "#3fb950",
    "33": "#d29922",
    "34": "#79c0ff",
    "90": "#9198a1",
}
"""By ANSI code."""

INSTALL: Final = """
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' "$(hostname)" >/etc/hosts
mount -t tmpfs -o mode=0755 tmpfs /usr/local/bin
ln -s "$0" /usr/local/bin/wesher
"""


def start_mesh(nodes: Sequence[Node]) -> None:
    """Start the nodes, and use every tunnel but the one between laptop and NAS, which has to stay relayed."""
    *servers, laptop, nas = nodes
    for node, name in zip(nodes, ("db1", "web1", "laptop", "nas"), strict=True):
        rename(node, name)
        add_users(node)
        node.run("sh", "-euc", INSTALL, wesher_command())
        node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
        join = () if node is nodes[0] else ("--join", nodes[0].address)
        node.start("--cluster-key-file", KEY_FILE, "--overlay-net", "10.70.0.0/16", *join)
    for node in nodes:
        until(lambda n=node: len(managed_names(n)) == len(nodes) - 1, 20, f"{node.name} knows the others")
    for node in (laptop, nas):
        until(lambda n=node: all(n.ping(server.name) for server in servers), 20, f"{node.name} reaches the servers")
    time.sleep(SETTLE_S)


def type_command(node: Node, command: str, comment: str, *expected: str) -> list[str]:
    """Return the lines on the screen, with ANSI colours. Fail unless the output contains all that is `expected`."""
    session = run_on_terminal(node.inside.enter("sh", "-c", f"stty cols {COLUMNS} rows {MAX_LINES}; {command}"), {})
    output = session.screen.encode("latin-1").decode()
    output = re.sub(f".*{re.escape(ERASE_LINE)}", "", output)
    assert session.status == 0, f"{command}: exit {session.status}"
    assert all(text in output for text in expected), f"{command}: expected {expected}"
    return [f"\x1b[34m{node.name}$\x1b[0m {command}  \x1b[90m# {comment}", *output.splitlines()]


def record(laptop: Node) -> list[str]:
    return [
        *type_command(laptop, "sudo wesher status", "laptop and nas are both behind NAT", "via "),
        "",
        *type_command(laptop, "sudo wesher ping nas", "traffic turns the relayed path into a direct one", "direct to"),
        "",
        "\x1b[90m# wesher's processes on the laptop: none runs as root, and only the helper has a capability",
        *describe_processes(laptop.daemons[-1]).splitlines(),
    ]


def split_colours(line: str) -> Iterator[tuple[str, str]]:
    """Yield the colour and the text of each part of a line."""
    parts = ["0", *re.split(r"\x1b\[(\d+)m", line)]
    return ((COLOURS[code], text) for code, text in zip(parts[::2], parts[1::2], strict=True) if text)


def draw(lines: Sequence[str]) -> str:
    """Return an SVG that needs only the viewer's own monospace font."""
    rows = [list(split_colours(line)) for line in lines]
    columns = max(sum(len(text) for _, text in row) for row in rows)
    assert columns <= COLUMNS, f"{columns} columns are too many"
    assert len(rows) <= MAX_LINES, f"{len(rows)} lines are too many"

    width = round(columns * CELL_WIDTH) + 2 * MARGIN
    height = len(rows) * LINE_HEIGHT + 2 * MARGIN
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        ' font-family="ui-monospace, Menlo, Consolas, DejaVu Sans Mono, Liberation Mono, monospace" font-size="14">',
        '<rect width="100%" height="100%" rx="8" fill="#151b23"/>',
    ]
    for number, row in enumerate(rows):
        spans = _draw_spans(row)
        if spans:
            svg.append(
                f'<text x="{MARGIN}" y="{MARGIN + 15 + number * LINE_HEIGHT}" xml:space="preserve">{spans}</text>'
            )
    return "\n".join([*svg, "</svg>", ""])


def _draw_spans(row: Sequence[tuple[str, str]]) -> str:
    """Return the SVG for the coloured texts of a row. If one of them is bold, all are."""
    is_bold = any(colour == COLOURS["1"] for colour, _ in row)
    weight = ' font-weight="bold"' if is_bold else ""
    return "".join(f'<tspan fill="{colour}"{weight}>{escape(text)}</tspan>' for colour, text in row)


def main() -> None:
    with Lab(4) as lab:
        *servers, laptop, nas = lab.nodes
        for server in servers:
            make_public(server)
        Router(lab, [laptop])
        Router(lab, [nas])
        with Backbone(lab):
            start_mesh(lab.nodes)
            lines = record(laptop)
    Path(sys.argv[1]).write_text(draw(lines))
    print(f"wrote {sys.argv[1]}")


if __name__ == "__main__":
    main()
