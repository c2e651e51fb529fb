"""`wesher graph`: ask the daemon which nodes see each other, and print the result as text, DOT or JSON."""

from __future__ import annotations

import json

import click

from wesher.admin.control.command_answers import GraphReport
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import render, show_text
from wesher.cli.troubleshooting.graph.dot import format_graph_as_dot
from wesher.cli.troubleshooting.graph.text import format_graph_as_text
from wesher.common.parsing.bounded_json import to_json


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["text", "dot"]),
    default="text",
    show_default=True,
    help="Print text, or input for Graphviz: wesher graph --format dot | dot -Tsvg.",
)
@pass_daemon
def graph(*, as_json: bool, form: str, daemon: Daemon) -> None:
    """Asks every node which others it sees in gossip, and when each of its tunnels last had a handshake. This takes a
    few seconds. Needs root or the agent's group."""
    if as_json and form != "text":
        raise click.UsageError("--json cannot be used with --format; pass only one of them")
    drop_root(daemon)
    answer = daemon.get(GraphReport)
    if as_json:
        click.echo(json.dumps(to_json(answer), indent=2))
    elif form == "dot":
        click.echo("\n".join(format_graph_as_dot(answer)))
    else:
        show_text(render(answer, format_graph_as_text))
