"""`wesher help` and `wesher version`, which print the same as `--help` and `--version`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from wesher.version import VERSION


@click.command()
@click.argument("words", nargs=-1, metavar="[COMMAND]")
@click.pass_context
def help(ctx: click.Context, words: Sequence[str]) -> None:
    # Walk down to the context of the command that the words name, such as `guest add`.
    subject = ctx.find_root()
    for word in words:
        if not isinstance(subject.command, click.Group):
            break
        subject.command.resolve_command(subject, [word])  # raises click's usual error for an unknown command
        subject = click.Context(subject.command.commands[word], parent=subject, info_name=word)
    click.echo(subject.get_help())


@click.command()
def version() -> None:
    click.echo(f"v{VERSION}")
