"""`manpages.py DIRECTORY` writes wesher(1), wesher-owner(1) and wesher-privhelper(1). dist/build.sh runs it.

The texts of options and commands come from the program. This file has the other sections, such as the examples.
The pages have the date of $SOURCE_DATE_EPOCH.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from wesher.cli.main import cli
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, LOG_OPTIONS, Option, OptionGroup
from wesher.owner.main import cli as owner_cli
from wesher.version import VERSION

WESHER = r"""
.SH NAME
wesher \- connect Linux servers into one encrypted network
.SH SYNOPSIS
.B wesher
.RB [ agent ]
.RI [ option ...]
.br
.B wesher
.I command
.RI [ option ...]
.SH DESCRIPTION
Each server gets a WireGuard tunnel to every other server, a private address, and the others' names in the hosts file.
The servers find each other by gossip, and one cluster key admits them. Without a command, wesher starts the daemon.
.PP
The daemon has two parts. The agent talks to the network, and has no privileges. The helper,
.BR wesher\-privhelper (1),
changes tunnels, routes and names. Without
.BR \-\-helper\-socket ,
wesher starts both, and they exit together. With it, wesher starts only the agent, and the helper keeps running when the
agent exits.
.PP
SIGTERM and Ctrl\-C stop the daemon. If wesher started the helper, the node then leaves the mesh. Otherwise the
tunnels stay up. On SIGHUP, the agent resolves the names in
.B \-\-join
again, and tries to reach all missing nodes.
.SH EXAMPLES
Start the first node of a mesh as a service, and show the new cluster key:
.PP
.nf
.RS
systemctl enable \-\-now wesher
wesher key show
.RE
.fi
.PP
Start every other node. The second command waits for the cluster key:
.PP
.nf
.RS
wesher set join=192.0.2.11
install \-D \-m 600 /dev/stdin /etc/credstore/wesher.cluster\-key
systemctl enable \-\-now wesher
.RE
.fi
.PP
Start a node without a service manager:
.PP
.nf
.RS
wesher \-\-cluster\-key\-file /etc/wesher.key \-\-join 192.0.2.11
.RE
.fi
"""

COMMANDS = r"""
.SH COMMANDS
Most commands ask a running daemon. If several daemons run on this host, choose one with
.B \-\-interface
.IR DEV .
If its control socket is in another directory, also pass
.B \-\-runtime\-dir
.IR DIR .
"""

WESHER_END = r"""
.SH EXIT STATUS
0: success. 1: error. 2: wrong usage. 3: no daemon is running. 4:
.B status \-\-check
has found a problem.
.SH FILES
.TP
.I /etc/default/wesher
Variables for the services, as NAME=VALUE without export. With a mistake in it, they use the last good settings.
Each additional mesh has /etc/default/wesher\-INTERFACE.
.TP
.I /var/lib/wesher/INTERFACE.json
The cluster key and the known nodes. With this file, a restart needs no option.
.TP
.I /run/wesher/INTERFACE.sock
The control socket, for root and the agent's group. The commands connect to it.
.TP
.I /run/wesher/INTERFACE.public
What status, members and ip show to every other user.
.TP
.I /usr/share/doc/wesher/docs/README.md
The list of the guides and reference pages.
.SH NOTES
These ports must be open on at least one node: 7946 TCP, 7946 UDP and 51820 UDP.
.PP
A systemd credential with the name
.B cluster\-key
has the same effect as
.BR \-\-cluster\-key\-file .
.SH SEE ALSO
.BR wesher\-owner (1),
.BR wesher\-privhelper (1),
.BR wg (8),
.BR systemctl (1)
"""

PRIVHELPER = r"""
.SH NAME
wesher\-privhelper \- change tunnels, routes and names for the agent of wesher
.SH SYNOPSIS
.B wesher\-privhelper
.RI [ option ...]
.SH DESCRIPTION
The helper creates the WireGuard interface with its address, peers and routes, and writes the nodes' names to the
hosts file. It needs CAP_NET_ADMIN, and reads nothing from the network. The agent,
.BR wesher (1),
can send it seven kinds of requests.
.PP
It runs as two processes. The main one, the warden, has no capability, takes the signals, and checks each request
against its own options. Its child keeps CAP_NET_ADMIN and makes the changes.
.PP
The helper waits for one agent on the socket that a service manager passes, or on that of
.BR \-\-listen .
If the agent exits without leaving the mesh, the tunnels, routes and names remain for the duration of
.BR \-\-linger .
.PP
After SIGTERM, the agent leaves the mesh, and the helper removes everything. The helper passes SIGHUP on to the agent.
.PP
If root starts the helper, it opens all files and sockets, and then changes to its own user. It can get the hosts file
as its standard input.
.SH EXAMPLES
Start a helper, and then its agent in another terminal:
.PP
.nf
.RS
install \-d \-o wesher\-priv \-m 755 /run/wesher\-priv
wesher\-privhelper \-\-listen /run/wesher\-priv/wgoverlay.sock
wesher \-\-helper\-socket /run/wesher\-priv/wgoverlay.sock
.RE
.fi
"""

PRIVHELPER_END = r"""
.SH EXIT STATUS
0: success. 1: error. 2: wrong usage.
.SH FILES
.TP
.I /etc/default/wesher
Variables for the services. The helper ignores those of the agent.
.TP
.I /run/wesher\-priv/INTERFACE.sock
The socket on which the helper of the services waits for its agent.
.SH SEE ALSO
.BR wesher (1),
.BR wg (8)
"""

OWNER = r"""
.SH NAME
wesher\-owner \- manage a wesher mesh from one file, over ssh
.SH SYNOPSIS
.B wesher\-owner
.RI [ option ...]
.I command
.RI [ argument ...]
.SH DESCRIPTION
"""

OWNER_END = r"""
.SH EXAMPLES
Make a mesh of two servers on which you can become root:
.PP
.nf
.RS
wesher\-owner init web1 db1
.RE
.fi
.PP
After you have edited mesh.toml, see what would change, and then change it:
.PP
.nf
.RS
wesher\-owner plan
wesher\-owner apply
.RE
.fi
.SH EXIT STATUS
0: success. 1: error. 2: wrong usage. 4:
.BR status ,
.B plan
or
.B why
has found a problem or something to change. 6: a member without a login differs from the mesh file.
.SH FILES
.TP
.I mesh.toml
The mesh file, with the nodes, guests, settings and access rules. It has no secrets, so you can keep it in git.
.TP
.I ~/.ssh/wesher.d/owner
Your owner key. Back up the whole directory, because the next files lie beside it.
.TP
.I ~/.ssh/wesher.d/owner.signed
What you have approved and revoked.
.TP
.I ~/.ssh/wesher.d/owner.trusted
The logins, owners and guests that you have reviewed in each mesh file.
.TP
.I ~/.ssh/wesher.d/owner.guest\-key.*
Encrypted copies of the keys by which guests know their nodes.
.TP
.I /usr/share/doc/wesher/docs/README.md
The list of the guides and reference pages.
.SH SEE ALSO
.BR wesher (1),
.BR ssh (1),
.BR ssh\-keygen (1)
"""


def roff(text: str) -> str:
    """Return `text` for a paragraph, with all characters escaped that roff could take for a command."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")
    return re.sub(r"^\.", r"\\&.", escaped)


def option_rows(options: Sequence[Option]) -> Iterator[str]:
    """Yield a heading for each group, and a paragraph for each of its options that is not hidden."""
    for group in OptionGroup:
        members = [option for option in options if option.group is group and not option.hidden]
        if members:
            yield f".SS {group}"
        for option in members:
            metavar = "" if option.metavar is None else rf" \fI{roff(option.metavar)}\fR"
            default = f" Default: {option.default}." if option.default else ""
            yield ".TP"
            yield rf"\fB{roff('--' + option.name)}\fR{metavar}"
            yield roff(f"{option.help_text}{default} Variable: {option.env_var}.")


class CommandHelp(NamedTuple):
    """What the manual says about a command. Each of `options` is a flag, its metavar or "", and its description."""

    name: str
    arguments: list[str]
    paragraphs: list[str]
    options: list[tuple[str, str, str]]


def describe_commands(group: click.Group = cli, before: str = "") -> Iterator[CommandHelp]:
    """Yield the commands other than `agent` in alphabetical order, without the options that are documented once."""
    for word, command in sorted(group.commands.items()):
        if word == "agent" or command.hidden:
            continue
        if isinstance(command, click.Group):
            yield from describe_commands(command, f"{before}{word} ")
        else:
            yield describe_command(f"{before}{word}", command)


def describe_command(name: str, command: click.Command) -> CommandHelp:
    """Return what the manual says about a command, without the options that are documented once for all commands."""
    context = click.Context(command)
    daemon_flags = {f"--{option.name}" for option in DAEMON_OPTIONS}
    flags = set()
    arguments = []
    for parameter in command.params:
        flags.update(parameter.opts)
        arguments += parameter.get_usage_pieces(context)

    if flags > daemon_flags:
        shared_flags = daemon_flags
        arguments.append("[daemon's options]")
    else:
        shared_flags = {"--interface", "--runtime-dir"}

    texts = [*(command.help or "").split("\n\n"), command.epilog]
    paragraphs = [" ".join(text.split()) for text in texts if text]
    return CommandHelp(name, arguments, paragraphs, list(_describe_options(context, shared_flags)))


def _describe_options(context: click.Context, shared_flags: set[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the flag, the metavar and the description of each of a command's documented options that isn't shared."""
    for option in context.command.params:
        if not isinstance(option, click.Option) or not option.help:
            continue
        if option.hidden or option.opts[0] in shared_flags:
            continue

        metavar = "" if option.is_flag else option.make_metavar(context)
        description = option.help
        if option.show_default and option.default:
            description += f" Default: {option.default}."
        yield max(option.opts, key=len), metavar, description


def command_rows(group: click.Group) -> Iterator[str]:
    """Yield the paragraphs of each command, and one for each of its own options."""
    for command in describe_commands(group):
        yield ".TP"
        yield rf"\fB{roff(command.name)}\fR" + "".join(rf" \fI{roff(word)}\fR" for word in command.arguments)
        yield "\n.IP\n".join(map(roff, command.paragraphs))
        if command.options:
            yield from (".RS", *flag_rows(command), ".RE")


def flag_rows(command: CommandHelp) -> Iterator[str]:
    """Yield a paragraph for each of a command's own options."""
    for flag, metavar, text in command.options:
        value = metavar and rf" \fI{roff(metavar)}\fR"
        yield from (".TP", rf"\fB{roff(flag)}\fR{value}", roff(text))


def page(name: str, *parts: Iterable[str]) -> str:
    """Return a manual page of section 1."""
    date = time.strftime("%Y-%m-%d", time.gmtime(int(os.environ.get("SOURCE_DATE_EPOCH", time.time()))))
    head = f'.TH {roff(name.upper())} 1 "{date}" "wesher {VERSION}" "User Commands"'
    return "\n".join([head, *(line.strip("\n") for part in parts for line in part), ""])


def pages() -> dict[str, str]:
    """Return the manual pages by file name."""
    variable = "Each option is also an environment variable. If both are given, the command line wins."
    every = [".SH OPTIONS", variable]
    owner = describe_command("wesher-owner", owner_cli)
    return {
        "wesher.1": page(
            "wesher", [WESHER, COMMANDS], command_rows(cli), every, option_rows(DAEMON_OPTIONS), [WESHER_END]
        ),
        "wesher-owner.1": page(
            "wesher-owner",
            [OWNER, "\n.PP\n".join(map(roff, owner.paragraphs))],
            [".SH OPTIONS", *flag_rows(owner)],
            [".SH COMMANDS", *command_rows(owner_cli)],
            [OWNER_END],
        ),
        "wesher-privhelper.1": page(
            "wesher-privhelper", [PRIVHELPER], every, option_rows((*HELPER_OPTIONS, *LOG_OPTIONS)), [PRIVHELPER_END]
        ),
    }


if __name__ == "__main__":
    for file, text in pages().items():
        Path(sys.argv[1], file).write_text(text, encoding="ascii")
