"""The entry point of `wesher-owner`. The verb always comes first, and the exit statuses extend those of `wesher`.

Imports dominate the start-up time, and the shell runs this module for each Tab. So a command imports its own code, and
does that first, because `upgrade` may remove the release that it runs from.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import click
from click.core import ParameterSource

from wesher.common.config.options import parse_address_range, parse_name_pattern, parse_overlay_addr, parse_overlay_net
from wesher.common.host import clock
from wesher.common.host.deadlines import parse_deadline
from wesher.common.host.signals import INTERRUPTING_SIGNALS
from wesher.common.mesh_file.guests import check_guest_name, parse_guest_endpoint, parse_guest_key, parse_guest_net
from wesher.common.mesh_file.inventory import check_node_name
from wesher.common.mesh_file.syntax import MAX_FILE_BYTES, decode_mesh_file, parse_toml
from wesher.common.output.messages import UserError
from wesher.owner.invocation import DEFAULT_MESH_FILE, Invocation, set_invocation
from wesher.version import VERSION

if TYPE_CHECKING:
    from privhelper.bounds import Address, Network
    from wesher.owner.local.project import Project
    from wesher.owner.rollout.enrolment import Choices

_NAME_OR_GROUP: Final = re.compile(r"@?[A-Za-z0-9_][A-Za-z0-9_.-]*")

_HEADINGS: Final = {
    "Look at the mesh": ("status", "plan", "access", "why", "connections", "report"),
    "Change it": ("apply", "rename", "address", "upgrade", "run"),
    "Add and remove devices": ("init", "add", "guest", "approve", "invite", "remove", "revoke"),
    "Work as a team": ("trust", "owners"),
}

_FOR_GUESTS_TOO: Final = {"list": "status", "remove": "remove NAME", "revoke": "revoke NAME"}
"""What to suggest for the subcommands that `guest` lacks, because the main commands also cover guests."""


class _Group(click.Group):
    """A group that suggests a fix for an unknown command, and lists the main commands under headings."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        is_unknown = name not in self.commands and not name.startswith("-")
        if is_unknown and not ctx.resilient_parsing:  # that is set during shell completion
            raise click.UsageError(f"there is no command {name!r}; {self._suggest_fix(ctx, name)}")
        return super().resolve_command(ctx, args)

    def _suggest_fix(self, ctx: click.Context, name: str) -> str:
        """Return what to try instead of the unknown command `name`."""
        if ctx.command is guest and name in _FOR_GUESTS_TOO:
            return f"use: wesher-owner {_FOR_GUESTS_TOO[name]}"
        similar = get_close_matches(name, self.commands, 1)
        if similar:
            return f"did you mean {similar[0]}?"
        return f"see {ctx.command_path} --help"

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in --help: the main ones under _HEADINGS, and those of a subgroup under one heading."""
        headings = _HEADINGS if ctx.parent is None else {"Commands": tuple(self.commands)}
        for heading, names in headings.items():
            with formatter.section(heading):
                rows = [(name.ljust(7), self.commands[name].get_short_help_str(100)) for name in names]
                formatter.write_dl(rows)


def _parsing(parse: Callable[[str], Any]) -> Callable[[click.Context, click.Parameter, str | None], Any]:
    """Return a click callback that calls `parse` on each value, and turns its ValueError into a usage error."""

    def callback(_ctx: click.Context, _param: click.Parameter, value: str | tuple[str, ...] | None) -> Any:
        try:
            if isinstance(value, tuple):
                return [parse(text) for text in value]
            return None if value is None else parse(value)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return callback


def _complete_node(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the file's nodes, guests and groups that start with `incomplete`, for shell completion.

    The file is neither checked nor trusted, so only titles that mean nothing to a shell count. Errors are ignored,
    because a message would appear in the middle of the user's command.
    """
    try:
        with open(ctx.find_root().params["path"], "rb") as file:
            tables = parse_toml(decode_mesh_file(file.read(MAX_FILE_BYTES + 1)))
    except (ValueError, OSError):
        return []
    titles = [title for title, table in tables.items() if isinstance(table, dict)]
    return [title for title in titles if title.startswith(incomplete) and _NAME_OR_GROUP.fullmatch(title)]


def _parse_token_pattern(text: str) -> str:
    from wesher.common.admission.grants import parse_pattern

    return parse_pattern(text)


def _parse_token_expiry(text: str) -> int:
    from wesher.common.admission.grants import parse_expiry

    return parse_expiry(text)


_nodes: Final = click.argument("nodes", nargs=-1, shell_complete=_complete_node)
_node: Final = click.argument("node", shell_complete=_complete_node)
_names: Final = click.argument(
    "names", nargs=-1, required=True, callback=_parsing(parse_name_pattern), shell_complete=_complete_node
)
_yes: Final = click.option("--yes", is_flag=True, help="Do not ask, unless there is a security warning.")
_json: Final = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
_cut_off: Final = click.option(
    "--cut-off",
    multiple=True,
    metavar="SOURCE",
    help="Agree to cut off this command's own logins, if they come from this name or address.",
)
_open: Final = click.option(
    "--open",
    "may_open",
    metavar="NODE",
    multiple=True,
    shell_complete=_complete_node,
    help="Agree that every node and guest can reach every port of NODE. --yes never implies this. With `apply`, you "
    "can instead name a node's former public address, which the exit nodes then stop filtering.",
)
_allow_drift: Final = click.option(
    "--allow-drift",
    "waived",
    metavar="PATTERN",
    multiple=True,
    shell_complete=_complete_node,
    help="Do not fail if these members without a login differ from the file.",
)
_at: Final = click.option("--at", metavar="HOST[:PORT]", default="", help="The public address or DNS name of a node.")
_via: Final = click.option(
    "--via", metavar="NODE", default="", shell_complete=_complete_node, help="The node that supplies the token."
)


def _pass_choices(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that `init` and `add` share, and pass them to it as one argument, `choices`."""

    @click.option(
        "--release",
        "releases",
        metavar="FILE",
        multiple=True,
        type=click.Path(),
        help="The release to install where wesher is missing, one for each architecture. Defaults to this computer's.",
    )
    @click.option("--installer-from", metavar="NODE", default="", help="Run this node's copy as root there instead.")
    @_at
    @_via
    @_open
    @_yes
    @wraps(command)
    def wrapper(
        *,
        hosts: Sequence[str],
        releases: Sequence[str],
        installer_from: str,
        at: str,
        via: str,
        may_open: Sequence[str],
        yes: bool,
        **other_arguments: Any,
    ) -> None:
        from wesher.owner.rollout.enrolment import Choices
        from wesher.owner.survey.tokens import Inviter

        release_files: list[str] = []
        if releases:
            # If the shell expands `--release wesher-*.run` to several files, click takes only the first as the option's
            # value, and the others as HOSTS.
            hosts, release_files = _separate_releases(hosts)
        choices = Choices(
            releases=(*releases, *release_files),
            installer_from=installer_from,
            inviter=Inviter(via, at),
            may_open=may_open,
            yes=yes,
        )
        command(hosts=list(hosts), choices=choices, **other_arguments)

    return wrapper


def _separate_releases(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the HOSTS of a command with --release into the hosts and the release files.

    When a shell expands `--release wesher-*.run`, all files but the first end up among the HOSTS. Raises UsageError for
    any other file, since a commit may have added it to have its name taken for a host.
    """
    from wesher.owner.rollout.releases import is_release_file

    release_files = [word for word in words if is_release_file(word)]
    hosts = [word for word in words if word not in release_files]
    for word in hosts:
        if os.path.lexists(word):
            raise click.UsageError(f"{word!r} is a file, and not a release; if you mean a host, write NAME=DESTINATION")
    return hosts, release_files


def _find_key_path(key_option: str | None) -> str:
    """Return the path of the owner's private key. --key may name that, or the .pub file next to it."""
    from wesher.owner.signing.record import OWNER_KEY_IN_HOME

    if key_option:
        return os.path.abspath(key_option.removesuffix(".pub"))
    return os.path.expanduser(f"~/{OWNER_KEY_IN_HOME}")


@click.group(cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "-f",
    "--file",
    "path",
    metavar="FILE",
    type=click.Path(),
    default=DEFAULT_MESH_FILE,
    envvar="WESHER_MESH_FILE",
    show_default=True,
    show_envvar=True,
    help="The mesh file.",
)
@click.option(
    "--key",
    metavar="FILE",
    type=click.Path(),
    envvar="WESHER_OWNER_KEY",
    show_envvar=True,
    help="Your owner key. Defaults to ~/.ssh/wesher.d/owner.",
)
@click.version_option(VERSION, message="v%(version)s", help="Show the version and exit.")
@click.pass_context
def cli(context: click.Context, path: str, key: str | None) -> None:
    """Manage a wesher mesh from your own computer, over ssh, with one file that you can keep in git.

    NODES are names, patterns such as 'web*', or groups such as @admins, and default to all. A HOST is an ssh
    destination where you can become root, `local` for this computer, or NAME=DESTINATION.
    """
    from wesher.owner import terminal
    from wesher.owner.local.key import OwnerKey
    from wesher.owner.local.project import Project

    context.call_on_close(terminal.show_remarks)

    is_default_file = context.get_parameter_source("path") is ParameterSource.DEFAULT
    # When a message suggests another command, that command has to repeat these options.
    set_invocation(Invocation(cli.commands, mesh_file=None if is_default_file else path, key_file=key))

    key_path = _find_key_path(key)
    project = Project(path, OwnerKey(key_path))
    context.obj = project

    # Beside the key are its public half, the inventory that the user has reviewed, the record of what it has signed,
    # and the list of hosts that share a sudo password. A commit must not be able to replace any of them.
    if key:
        for suffix in ("", ".pub", ".trusted", ".signed", ".sudo"):
            project.refuse_in_repository(key_path + suffix, "keep your key, and the files next to it, somewhere else")


@cli.command()
@_nodes
@_allow_drift
@_json
@click.pass_obj
def status(project: Project, nodes: Sequence[str], waived: Sequence[str], *, as_json: bool) -> None:
    """Show each node's health, version and drift from the file.

    Members without a login are asked for their access rules through another node, and those that wait for approval are
    named. Each guest-endpoint is tested with a handshake from this computer. Exits with status 4 if a node has a
    problem, differs from the file, or is missing from it.
    """
    from wesher.owner.commands.status import show_status

    show_status(project, nodes, waived, as_json=as_json)


@cli.command()
@_nodes
@click.option(
    "--against",
    metavar="OLD",
    type=click.Path(exists=True, dir_okay=False),
    help="Compare with this earlier mesh file instead of the nodes.",
)
@_cut_off
@_allow_drift
@_json
@click.pass_obj
def plan(
    project: Project,
    nodes: Sequence[str],
    against: str | None,
    cut_off: Sequence[str],
    waived: Sequence[str],
    *,
    as_json: bool,
) -> None:
    """Show what apply would change, and what that opens.

    The file and its assertions are checked before any login. Exits with status 4 if anything would change, with 6 if
    a member without a login differs from the file, and with 1 if a node can't be checked. Needs no owner key.

    With --against, it needs no login or `trust` either, and runs nothing, which makes it safe for a pull request. It
    then also shows changed owners, logins and guests, and deleted assertions.
    """
    from wesher.owner.commands.comparison import compare_files
    from wesher.owner.commands.plan import show_plan

    if against is None:
        show_plan(project, nodes, cut_off, waived, as_json=as_json)
    elif nodes or cut_off or waived:
        raise click.UsageError("--against compares whole files; leave out NODES, --cut-off and --allow-drift")
    else:
        compare_files(project, against, as_json=as_json)


@cli.command()
@_nodes
@click.option(
    "--from",
    "source",
    metavar="NAME",
    default="",
    shell_complete=_complete_node,
    help="Only for this node, guest, group or pattern.",
)
@_json
@click.pass_obj
def access(project: Project, nodes: Sequence[str], source: str, *, as_json: bool) -> None:
    """Show who can reach which ports, by the rules that are in force.

    To ask about one port, write NODE:PORT, as in db1:5432.
    """
    from wesher.owner.commands.access import show_access

    show_access(project, nodes, source, as_json=as_json)


@cli.command()
@click.argument("source", shell_complete=_complete_node)
@click.argument("destination", metavar="DESTINATION:PORT", shell_complete=_complete_node)
@click.option(
    "--via",
    metavar="NODE",
    default="",
    shell_complete=_complete_node,
    help="For a guest with two hubs: test its tunnel to this one. Defaults to the one that it has used last.",
)
@_json
@click.pass_obj
def why(project: Project, source: str, destination: str, via: str, *, as_json: bool) -> None:
    """Find out why a device can't reach a service, as in: why bob-mac db1:5432.

    SOURCE is a guest or a node, DESTINATION a node or an address in a subnet, and PORT a TCP port. This asks the nodes
    on the path, and prints the fix for the first broken step. It changes nothing, and may wait a minute for a guest.

    Exits with status 4 if a step is broken, and with 1 if none is, but some could not be tested. Needs no owner key.
    """
    from wesher.owner.commands.why import command as diagnosing

    sys.exit(diagnosing.why(project, source, destination, via, as_json=as_json))


@cli.command()
@click.option(
    "--from",
    "source",
    metavar="NAME",
    default="",
    shell_complete=_complete_node,
    help="Only from this node, guest, group, pattern or address.",
)
@click.option(
    "--to",
    "target",
    metavar="NODES[:PORT]",
    default="",
    shell_complete=_complete_node,
    help="Only to these nodes and their subnets, or to an address or alias, as in db1:5432.",
)
@click.option("--since", metavar="TIME", default="24h", show_default=True, help="A duration such as 7d, or a date.")
@_json
@click.pass_obj
def connections(project: Project, source: str, target: str, since: str, *, as_json: bool) -> None:
    """Show who has connected to what, and who was refused.

    Nodes with access rules keep this record, and hubs add when each guest was connected. Any node or period that the
    answer doesn't cover is listed as a gap. Exits with status 1 if a node can't be asked. Needs no owner key.
    """
    from wesher.common.connections.arguments import Destination
    from wesher.common.host.deadlines import parse_start
    from wesher.owner.commands.connections import show_connections

    try:
        destination = Destination.parse(target)
        start = parse_start(since, clock.wall())
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    show_connections(project, source, destination, start, as_json=as_json)


@cli.command()
@click.pass_obj
def report(project: Project) -> None:
    """Print an HTML page with problems, paths and who can reach what.

    Save it, as in `wesher-owner report >~/mesh.html`, and open it in a browser. The page needs no network and has no
    script, but it would guide an attacker, so don't publish it. Exits with status 0 even if it shows problems.
    """
    from wesher.owner.commands.report import write_report

    write_report(project)


@cli.command()
@_nodes
@_yes
@_open
@_cut_off
@_allow_drift
@_json
@click.pass_obj
def apply(
    project: Project,
    nodes: Sequence[str],
    *,
    yes: bool,
    may_open: Sequence[str],
    cut_off: Sequence[str],
    waived: Sequence[str],
    as_json: bool,
) -> None:
    """Give the nodes their settings and access rules from the file.

    Access rules and guests change on all nodes at once. Nodes that have to restart go in turns, and one that loses a
    tunnel rolls back by itself, which stops the run. If a node fails, the others still take away the access that the
    file doesn't give. A guest that the file lacks is cut off until the file has it again. A node's owners, name,
    address and overlay net never change.

    Exits with status 6 if a member without a login still differs from the file, and prints its fix. Needs an owner key
    only to give a node its guest-key.
    """
    from wesher.owner.commands.apply import apply_file

    apply_file(project, nodes, may_open, cut_off, waived, yes=yes, as_json=as_json)


@cli.command()
@_node
@click.argument("name")
@_yes
@click.pass_obj
def rename(project: Project, node: str, name: str, *, yes: bool) -> None:
    """Rename a node, or leave it as it was if that would cut it off."""
    from wesher.owner.commands import identity

    identity.change_identity(project, node, name, None, yes=yes)


@cli.command()
@_node
@click.argument("address", callback=_parsing(parse_overlay_addr))
@_yes
@click.pass_obj
def address(project: Project, node: str, address: Address, *, yes: bool) -> None:
    """Give a node a fixed overlay address, which it keeps through a rebuild."""
    from wesher.owner.commands import identity

    identity.change_identity(project, node, None, address, yes=yes)


@cli.command()
@click.argument("words", nargs=-1, required=True, metavar="[NODES]... FILES...", type=click.Path())
@click.option("--yes", is_flag=True, help="Agree to what the release closes or opens behind the gateways.")
@click.pass_obj
def upgrade(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """Upgrade one node at a time, with the relays last.

    Pass one release file for each architecture and format in your mesh. If the mesh file names a publisher, SHA256SUMS
    and SHA256SUMS.sig must be next to them. Without a publisher, the release files must be outside the mesh file's git
    repository. A node that fails goes back to its previous release, and the run stops.

    To try a release on a few nodes first, name them. The members that are left as they were are listed at the end.
    """
    from wesher.owner.commands import upgrade as upgrading

    upgrading.upgrade(project, words, yes=yes)


@cli.command(context_settings={"allow_interspersed_args": False})
@click.argument("nodes", shell_complete=_complete_node)
@click.argument("words", nargs=-1, required=True, metavar="COMMAND...")
@click.option("--yes", is_flag=True, help="Do not ask. This must come before NODES.")
@click.pass_obj
def run(project: Project, nodes: str, words: Sequence[str], *, yes: bool) -> None:
    """Run a wesher command on some nodes, as in: run 'web*,db1' why db2.

    Unless the command only shows something, you are asked first.
    """
    from wesher.owner.commands import run as running

    sys.exit(running.run(project, nodes.split(","), words, yes=yes))


@cli.command()
@click.argument("hosts", nargs=-1)
@click.option(
    "--overlay-net",
    metavar="ADDR/MASK",
    callback=_parsing(parse_overlay_net),
    help="For a new mesh. Defaults to a random /16 in 10.0.0.0/8.",
)
@_pass_choices
@click.pass_obj
def init(project: Project, hosts: Sequence[str], overlay_net: Network | None, choices: Choices) -> None:
    """Start a new mesh, or become the owner of a running one.

    This creates your key and the mesh file if you have none. List every node of a running mesh; its tunnels stay up.
    Hosts that are in no mesh are added as with `add`.
    """
    from wesher.owner.commands import founding

    founding.init(project, hosts, overlay_net, choices)


@cli.command()
@click.argument("hosts", nargs=-1, required=True, shell_complete=_complete_node)
@_pass_choices
@click.pass_obj
def add(project: Project, hosts: Sequence[str], choices: Choices) -> None:
    """Install wesher on new or rebuilt hosts, join them, and approve them.

    Each has its settings, access rules and address from the file before its first tunnel. The key of a node that it
    replaces is revoked.
    """
    from wesher.owner.commands import adding

    adding.add(project, hosts, choices)


@cli.command()
@click.argument("name")
@click.argument("fingerprint")
@click.argument("address", required=False, callback=_parsing(parse_overlay_addr))
@_yes
@click.pass_obj
def approve(project: Project, name: str, fingerprint: str, address: Address | None, *, yes: bool) -> None:
    """Approve a machine that you can't log in to.

    Its `wesher join` and `wesher status` print the arguments. Take them from the machine itself, or from someone you
    trust to read them out, because anyone with a token can wait under any name.
    """
    from wesher.owner.commands import approval

    approval.approve(project, name, fingerprint, address, yes=yes)


@cli.command()
@click.option(
    "--name", metavar="NAME", callback=_parsing(check_node_name), help="The new node's name, instead of its host name."
)
@click.option(
    "--for", "prefix", metavar="PREFIX*", callback=_parsing(_parse_token_pattern), help="Admit such names unasked."
)
@click.option(
    "--range", "addresses", metavar="ADDR/MASK", callback=_parsing(parse_address_range), help="At these addresses."
)
@click.option(
    "--expires", metavar="WHEN", callback=_parsing(_parse_token_expiry), help="Until then: 90d or 2027-06-30."
)
@click.option("--list", "is_list", is_flag=True, help="List the tokens from --for that are not revoked.")
@_at
@_via
@_yes
@click.pass_obj
def invite(
    project: Project,
    name: str | None,
    prefix: str | None,
    addresses: Network | None,
    expires: int | None,
    *,
    is_list: bool,
    at: str,
    via: str,
    yes: bool,
) -> None:
    """Print a token for `wesher join`.

    A node that joins with it waits for `approve`. With --name, the token also carries that node's settings. With --for
    'web-*', any number of machines with such names admit themselves, until the token expires or you revoke 'web-*'.
    """
    from wesher.owner.commands import invitations
    from wesher.owner.survey.tokens import Inviter

    if prefix is None and (addresses or expires):
        raise click.UsageError("--range and --expires belong to a token that admits machines; add --for 'PREFIX*'")
    if name and prefix:
        raise click.UsageError("--name is for one machine, and --for is for many; pass only one of them")
    if is_list and (name or prefix or at):
        raise click.UsageError("--list creates no token; leave out the other options")

    inviter = Inviter(via, at)
    if is_list:
        invitations.list_tokens(project)
    elif prefix is None:
        invitations.invite(project, inviter, name)
    else:
        expires_at = expires or 0  # 0 means never
        invitations.invite_machines(project, inviter, prefix, addresses, expires_at, yes=yes)


@cli.command()
@_names
@_yes
@_cut_off
@click.pass_obj
def remove(project: Project, names: Sequence[str], *, yes: bool, cut_off: Sequence[str]) -> None:
    """Retire nodes, guests or a group's devices, and delete their sections.

    A node is revoked along with its guests, and stopped if it answers. That takes a login, so use `revoke` for a stolen
    one. Exits with status 1 if a node answers, but can't be stopped. A guest is revoked, and taken out of its groups
    and the nodes' settings.
    """
    from wesher.owner.commands import removal

    removal.remove(project, names, cut_off, yes=yes)


@cli.command()
@_names
@_yes
@_cut_off
@click.pass_obj
def revoke(project: Project, names: Sequence[str], *, yes: bool, cut_off: Sequence[str]) -> None:
    """Lock nodes, guests or a group's devices out for good, without logging in to them.

    A NAME can also be a key, or the pattern of a token, such as 'web-*'. A node's login is removed from the file, and
    its settings stay. A guest's section is removed, and its place in groups and rules stays.
    """
    from wesher.owner.commands import removal

    removal.revoke(project, names, cut_off, yes=yes)


@cli.command()
@_yes
@click.pass_obj
def trust(project: Project, *, yes: bool) -> None:
    """Review the file's logins, owners, guests, overlay net and publisher.

    You need to do this after a clone, and after any edit or pull that changes them. Otherwise a commit could send a
    node's password or approval to another machine. No other command's --yes implies it.
    """
    project.review(yes=yes)


@cli.group(cls=_Group)
def guest() -> None:
    """Add a phone, Mac or Windows PC that has the WireGuard app.

    To take one out again, use `wesher-owner remove` or `revoke`. `wesher-owner status` lists them.
    """


_expires: Final = partial(
    click.option,
    "--expires",
    "expires_at",
    metavar="WHEN",
    callback=_parsing(lambda text: parse_deadline(text, clock.wall())),
    help="When its access ends: 12h, 2w, friday, 2027-01-15 or '2027-01-15 17:00'. A day counts until its end, in this "
    "computer's time zone.",
)
_no_apply: Final = click.option(
    "--no-apply", "is_file_only", is_flag=True, help="Only write the file, for your CI to apply."
)
_tunnel_output: Final = partial(
    click.option,
    "--output",
    metavar="FILE",
    type=click.Path(),
    help="Write a file instead of a QR code. The apps need NAME.conf, with a NAME of up to 15 characters.",
)
_tunnel_key: Final = partial(
    click.option,
    "--public-key",
    metavar="KEY",
    callback=_parsing(parse_guest_key),
    help="Use a key that the device has made itself.",
)
_tunnel_endpoint: Final = partial(
    click.option,
    "--endpoint",
    metavar="HOST[:PORT]",
    callback=_parsing(parse_guest_endpoint),
    help="For a node's first guest: where devices reach it. Defaults to where ssh does, on UDP port 51821.",
)
_tunnel_net: Final = partial(
    click.option,
    "--net",
    metavar="ADDR/MASK",
    callback=_parsing(parse_guest_net),
    help="For a node's first guest: the network of their addresses. Defaults to an unused /22.",
)


@guest.command("add")
@click.argument("name", callback=_parsing(check_guest_name))
@click.option(
    "--via",
    metavar="NODE",
    multiple=True,
    shell_complete=_complete_node,
    help="The public node that serves it. Optional if only one has guests. Pass it twice for two hubs, and then any "
    "--output, --public-key, --endpoint or --net too, in the same order.",
)
@click.option("--names", "has_names", is_flag=True, help="Answer its DNS queries, so it knows the nodes as NAME.mesh.")
@click.option("--exit", "has_exit", is_flag=True, help="Route its Internet traffic through that node. Implies --names.")
@_expires()
@_tunnel_output(multiple=True)
@_tunnel_key(multiple=True)
@_tunnel_endpoint(multiple=True)
@_tunnel_net(multiple=True)
@_no_apply
@_yes
@_open
@click.pass_obj
def add_guest(project: Project, /, *, yes: bool, **arguments: Any) -> None:
    """Put a device into the file, apply that, and show its QR code.

    It reaches whatever the access rules open to its NAME. Its private key is made on this computer, and goes neither to
    a node nor into the file. Needs no owner key. Exits with status 4 if the device was added, but a handshake shows
    that its endpoint is certainly wrong.
    """
    from wesher.owner.commands import guest_add

    tunnels = guest_add.pair_options(*map(arguments.pop, ("via", "endpoint", "net", "public_key", "output")))
    guest_add.add_guest(project, guest_add.NewGuest(tunnels=tunnels, **arguments), yes=yes)


@guest.command("add-hub")
@click.argument("name", shell_complete=_complete_node)
@click.option(
    "--via", metavar="NODE", shell_complete=_complete_node, help="The second hub. Optional if there is only one other."
)
@_tunnel_output()
@_tunnel_key()
@_tunnel_endpoint()
@_tunnel_net()
@_no_apply
@_yes
@_open
@click.pass_obj
def add_hub(
    project: Project, /, *, name: str, may_open: Sequence[str], is_file_only: bool, yes: bool, **options: Any
) -> None:
    """Give a guest a tunnel to a second hub, and show its QR code.

    Its user switches to that in the app when the first hub is down. Both tunnels have the same rights and expiry, and
    `revoke` ends both. Otherwise this works like `guest add`.
    """
    from wesher.owner.commands import guest_add

    guest_add.add_hub(project, name, guest_add.NewTunnel(**options), may_open, is_file_only=is_file_only, yes=yes)


@guest.command()
@click.argument("name", shell_complete=_complete_node)
@click.option("--via", metavar="NODE", default="", shell_complete=_complete_node, help="Only the tunnel to this hub.")
@click.pass_obj
def config(project: Project, name: str, via: str) -> None:
    """Print a guest's current configuration, without its private key.

    Then its endpoint is tested with a handshake. Exits with status 4 if the endpoint is certainly wrong.
    """
    from wesher.owner.commands.guest_config import show_config

    show_config(project, name, via)


@guest.command()
@click.argument("name", shell_complete=_complete_node)
@_expires(required=True)
@_no_apply
@_yes
@click.pass_obj
def extend(project: Project, name: str, expires_at: int, *, is_file_only: bool, yes: bool) -> None:
    """Let a guest's access last longer, even if it has expired.

    A duration counts from now. The device keeps its configuration.
    """
    from wesher.owner.commands.guest_extend import extend_guest

    extend_guest(project, name, expires_at, is_file_only=is_file_only, yes=yes)


@guest.command("new-key")
@_node
@_yes
@_cut_off
@click.pass_obj
def new_key(project: Project, node: str, *, yes: bool, cut_off: Sequence[str]) -> None:
    """Replace the key by which the devices know NODE, and retire the old one.

    Use this if somebody else may have the key. Each device must be edited afterwards. If NODE itself was broken into,
    revoke it first; it gets the new key once you have rebuilt it.
    """
    from wesher.owner.commands.guest_new_key import replace_key

    replace_key(project, node, cut_off, yes=yes)


@cli.group(cls=_Group)
def owners() -> None:
    """List, add, remove or replace the owners' keys."""


@owners.command("list")
@click.pass_obj
def list_owners(project: Project) -> None:
    """Show the owners in the file."""
    from wesher.owner.commands import owners as ownership

    ownership.list_owners(project)


@owners.command()
@click.pass_obj
def keygen(project: Project) -> None:
    """Print your public key for `owners add`, and create the key if you have none."""
    from wesher.owner import terminal

    terminal.show_verbatim(project.key.create_if_missing().line)


@owners.command("add")
@click.argument("key")
@_yes
@click.pass_obj
def add_owner(project: Project, key: str, *, yes: bool) -> None:
    """Make the holder of this key an owner too. A mesh can have four.

    KEY is the line from their `owners keygen`, in quotes, or a file with that line outside the git repository.
    """
    from wesher.owner.commands import owners as ownership

    ownership.add_owner(project, key, yes=yes)


@owners.command("remove")
@click.argument("owner")
@_yes
@click.option("--cut-off", is_flag=True, help="With --yes, agree that the members that are named may be cut off.")
@click.pass_obj
def remove_owner(project: Project, owner: str, *, yes: bool, cut_off: bool) -> None:
    """Remove an owner, by their name or fingerprint in `owners list`.

    Your key signs that owner's revocations again, and their approvals of the nodes that you can log in to. Other nodes
    that they approved are listed, so that you can `approve` them first. Their tokens stop working, along with the nodes
    that these admitted.
    """
    from wesher.owner.commands import owners as ownership

    ownership.remove_owner(project, owner, yes=yes, cut_off=cut_off)


@owners.command("replace")
@_nodes
@_yes
@click.pass_obj
def replace_owners(project: Project, nodes: Sequence[str], *, yes: bool) -> None:
    """Make a new key the only owner, after a loss or a theft.

    If a computer was stolen, first remove its ssh key from the nodes, because root there can replace the owner too.

    You don't need the old key. Nodes without a login are locked out and, if you name NODES, so are all others.
    """
    from wesher.owner.commands import owners as ownership

    ownership.replace_owners(project, nodes, yes=yes)


def _interrupt(*_: object) -> NoReturn:
    """Handle a stop signal by raising KeyboardInterrupt, and ignore any further one.

    A second signal must not keep the connections from being closed. It gets an empty handler, because with SIG_IGN,
    Python would print a traceback for one that has already arrived.
    """
    for number in INTERRUPTING_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt


class _Ending(NamedTuple):
    """How a command has ended. `failure` is the exception whose notes (see `terminal.noting`) should be shown."""

    status: int
    error_text: str = ""
    failure: BaseException | None = None


def _run_cli(arguments: Sequence[str]) -> _Ending:
    """Run a command, and return how it has ended. Only an unexpected exception propagates."""
    # From version 8.2, click raises this error for a command without arguments, and leaves it to us to print the help.
    # For click 8.1, which prints the help itself, the empty tuple catches nothing.
    no_arguments_error = getattr(click.exceptions, "NoArgsIsHelpError", ())
    try:
        status = cli.main(arguments, prog_name="wesher-owner", standalone_mode=False)
    except no_arguments_error as error:
        click.echo(error.format_message(), err=True)
        return _Ending(2)
    except SystemExit as error:
        return _Ending(int(error.code or 0))
    except click.ClickException as error:
        return _Ending(error.exit_code, error.format_message())
    except click.Abort as error:
        return _Ending(130, "interrupted", error.__cause__)
    except UserError as error:
        return _Ending(error.exit_status, str(error), error)
    except OSError as error:
        subject = error.filename or "system error"
        reason = error.strerror or error
        return _Ending(1, f"{subject}: {reason}", error)
    return _Ending(status or 0)


def run_command(arguments: Sequence[str]) -> int:
    """Run a command, show any error, and return the exit status."""
    ending = _run_cli(arguments)

    lines = []
    if ending.error_text:
        lines.append(f"wesher-owner: error: {ending.error_text}")
    for note in getattr(ending.failure, "__notes__", ()):
        lines += note.splitlines()
    if lines:
        from wesher.owner import terminal

        terminal.say(*lines)
    return ending.status


def main() -> NoReturn:
    """Run wesher-owner, and exit with the command's status.

    SIGTERM and SIGHUP are treated like Ctrl-C, so that the command can close its connections and say what it has done.
    """
    for number in INTERRUPTING_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, _interrupt)
    sys.exit(run_command(sys.argv[1:]))
