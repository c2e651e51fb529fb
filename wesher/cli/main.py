"""The entry point of `wesher`: the table of commands, and the translation of errors into one line and an exit status.

`wesher` alone means `wesher agent`. The exit status is 0 for success, 1 for an error, 2 for wrong usage, 3 if no daemon
is running, 4 if a check finds something, and 5 if a container would have to be recreated.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from importlib import import_module
from inspect import cleandoc
from typing import Any, Final, NamedTuple, NoReturn

import click
from click.shell_completion import CompletionItem

from wesher.common.config.options import parse_cluster_key, unquote_variables
from wesher.common.host.reader import keep_root, read_without_root
from wesher.common.host.release import is_in_container
from wesher.common.host.signals import obey_stop_signals
from wesher.common.output import messages
from wesher.common.output.messages import UserError, fill_standard_descriptors
from wesher.common.wording.advice import update_setup
from wesher.version import VERSION

_GROUP_OPTIONS: Final = ("--version", "--help", "-h")
_COMMANDS_WITH_CLUSTER_KEY: Final = ("agent", "check")
_DAEMON_COMMANDS: Final = ("agent", "wireguard-go")
_NO_DAEMON_STATUS: Final = 3

_COMMANDS_THAT_KEEP_ROOT: Final = ("guest", "join", "leave", "service", "set", "uninstall")
"""These change the host after the agent has answered. All others drop root before they read its answer."""

_LATE_IMPORTS: Final = (
    "encodings.idna",
    "nacl.bindings",
    "wesher.admin.diagnosis.hidden_networks",
    "wesher.admin.diagnosis.remedies",
    "wesher.common.dns.contacts",
    "wesher.common.policy.policy",
    "wesher.common.service.running_helper",
    "wesher.gateway.kernel_routes",
    "wesher.launcher.identity.keys",
    "wesher.launcher.routing.overlaps",
)
"""What commands import on demand once they have dropped root. If only root can read it, it is loaded beforehand."""


class _Entry(NamedTuple):
    module: str  # in wesher.cli
    summary: str  # the command's line in `wesher --help`, and the first line of its own help; empty if it is hidden


_SECTIONS: Final = {
    "Set up the mesh": {
        "invite": _Entry("setup.invite", "Print a token that lets another node join the mesh."),
        "join": _Entry("setup.join", "Join a mesh and start the installed service."),
        "set": _Entry("setup.set", "Show or change the settings of this node."),
        "guest": _Entry("setup.guest", "Connect phones and laptops that run the WireGuard app."),
        "key": _Entry("setup.key", "Show or rotate the cluster key."),
    },
    "Inspect and troubleshoot": {
        "status": _Entry("troubleshooting.status", "Show this node, its tunnels and any problems."),
        "members": _Entry("troubleshooting.members", "List all nodes, including those that failed or left."),
        "ip": _Entry("troubleshooting.ip", "Print the overlay address of this node, or of another."),
        "ping": _Entry("troubleshooting.why.command", "Test the tunnel to a node, or to all nodes."),
        "why": _Entry("troubleshooting.why.command", "Explain why this node cannot reach another."),
        "graph": _Entry("troubleshooting.graph.command", "Show which nodes can see each other."),
        "events": _Entry("troubleshooting.events", "Follow what happens in the mesh."),
        "connections": _Entry("troubleshooting.connections", "Show who has connected to this node, or was refused."),
        "whois": _Entry("troubleshooting.connections", "Name the node or guest that has an address."),
        "use-local": _Entry("troubleshooting.use_local", "Reach a local network that an accepted subnet hides."),
        "check": _Entry("troubleshooting.check", "Check whether the daemon can start on this host."),
    },
    "Remove a node": {
        "leave": _Entry("removal.leave", "Leave the mesh and stop the daemon."),
        "forget": _Entry("removal.forget", "Remove a failed node from the whole mesh."),
        "release-name": _Entry("removal.release_name", "Let the name of an absent node resolve through the DNS."),
        "uninstall": _Entry("removal.uninstall", "Leave the mesh and remove wesher from this host."),
    },
    "Normally run for you by systemd or a container": {
        "agent": _Entry("daemon.run", "Start the daemon. This is the default command."),
        "gateway": _Entry("daemon.gateway", "Forward traffic to the subnets that this node advertises."),
        "wireguard-go": _Entry("daemon.run", "Run userspace WireGuard for a separate helper."),
    },
    "About wesher": {
        "help": _Entry("about", "Show the help for wesher, or for one of its commands."),
        "version": _Entry("about", "Show the version."),
    },
}
"""The commands under their headings in `wesher --help`."""

_COMMANDS: Final = {
    **{name: entry for section in _SECTIONS.values() for name, entry in section.items()},
    "rpc": _Entry("internal.rpc", ""),
    "service": _Entry("internal.service", ""),
    "upgrade": _Entry("internal.upgrade", ""),
    "wesher-guests": _Entry("daemon.guests", ""),
}


class CommandTable(Mapping[str, click.Command]):
    """The commands by name. Imports dominate the start-up time, so a module is only loaded when it is looked up."""

    def __getitem__(self, name: str) -> click.Command:
        """Import the command, and return a copy whose help starts with its summary."""
        module, summary = _COMMANDS[name]
        command: click.Command = copy(getattr(import_module(f"wesher.cli.{module}"), name.replace("-", "_")))
        command.help = f"{summary}\n\n{cleandoc(command.help or '')}".strip()
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


class DefaultAgentGroup(click.Group):
    """A command group that runs `agent` if no command is named, as the Go wesher does."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, with `agent` inserted if they name no command."""
        is_completing = ctx.resilient_parsing
        if is_completing and not args:  # the first word may still become a command
            return super().parse_args(ctx, args)
        return super().parse_args(ctx, _put_command_first(args))

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands from the table, without importing any of them."""
        width = max(len(name) for section in _SECTIONS.values() for name in section)
        for heading, section in _SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in section.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the first word, which may be a command or one of the daemon's options. Commands come from the
        table, since click would import them all."""
        if not incomplete.startswith("-"):
            entries = {name: entry for name, entry in _COMMANDS.items() if entry.summary}
            names = sorted(name for name in entries if name.startswith(incomplete))
            return [CompletionItem(name, help=entries[name].summary) for name in names]

        agent = self.commands["agent"]
        group_items = click.Command.shell_complete(self, ctx, incomplete)
        agent_items = agent.shell_complete(click.Context(agent, parent=ctx), incomplete)
        items_by_word = {item.value: item for item in agent_items + group_items}  # both offer --help, for example
        return list(items_by_word.values())


def _put_command_first(args: list[str]) -> list[str]:
    """Return `args` with the command first. Without a command, that is `agent`, which runs the daemon.

    (nothing)                  becomes  agent
    --log-level debug agent    becomes  agent --log-level debug    (the Go wesher accepts this order)
    --join HOST                becomes  agent --join HOST
    status, --help, --version  stay as they are
    """
    if not args:
        return ["agent"]

    log_level_length = 0
    if args[0] == "--log-level":
        log_level_length = 2
    elif args[0].startswith("--log-level="):
        log_level_length = 1
    log_level_words = args[:log_level_length]
    later_words = args[log_level_length:]
    if later_words and later_words[0] == "agent":
        return ["agent", *log_level_words, *later_words[1:]]

    # The daemon takes only options, so a first word that isn't an option must be a command.
    starts_with_daemon_option = args[0].startswith("-") and args[0] not in _GROUP_OPTIONS
    if starts_with_daemon_option:
        return ["agent", *args]
    return args


@click.group(
    cls=DefaultAgentGroup,
    commands=CommandTable(),
    options_metavar="[COMMAND]",
    subcommand_metavar="[OPTIONS]",
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(VERSION, message="v%(version)s", help="Show the version and exit.")
def cli() -> None:
    """Connect Linux servers in an encrypted WireGuard mesh.

    Without a command, wesher starts the daemon; `wesher agent --help` lists its options. Run `wesher help COMMAND`
    for help with any other command. To manage the whole mesh from your own computer, use `wesher-owner`.
    """


def main() -> NoReturn:
    """Run the command and exit, printing any error as one line.

    If `agent` or `check` was passed a cluster key, the program first restarts itself; see `restart_without_key`.
    """
    fill_standard_descriptors()  # before anything opens a file
    _reopen_closed_streams()
    with read_without_root(_LATE_IMPORTS):
        _run_command()


def _run_command() -> NoReturn:
    """Run the command in sys.argv and exit, turning an exception into a message and an exit status."""
    update_setup(needs_sudo=os.geteuid() != 0 or _is_sudo_installed())
    try:
        os.environ.update(unquote_variables(os.environ))
    except ValueError as error:
        _exit_with_error(str(error), 2)

    first_word = sys.argv[1] if len(sys.argv) > 1 else ""
    command = first_word if first_word in (*_COMMANDS, *_GROUP_OPTIONS) else "agent"
    if command in _COMMANDS_THAT_KEEP_ROOT:
        keep_root()

    # Newer versions of click raise this for a group without arguments. Click 8.1 prints the help itself and lacks the
    # class, so the fallback is an empty tuple, which catches nothing.
    no_args_error: Any = getattr(click.exceptions, "NoArgsIsHelpError", ())
    try:
        if command in _COMMANDS_WITH_CLUSTER_KEY:
            restart_without_key()
        obey_stop_signals(is_daemon=command in _DAEMON_COMMANDS)  # after the exec, which would drop a handled signal
        if is_in_container():
            from wesher.cli.container import refuse_host_command  # noqa: PLC0415 - a host never needs it

            update_setup(is_container=True)
            refuse_host_command(command, sys.argv[2:])
        cli.main(prog_name="wesher", standalone_mode=False)
    except no_args_error as error:
        click.echo(error.format_message(), err=True)
        sys.exit(2)
    except click.UsageError as error:
        _exit_with_error(_add_help_hint(error), error.exit_code)
    except click.ClickException as error:
        _exit_with_error(error.format_message(), error.exit_code)
    except click.Abort:
        sys.exit(130)
    except UserError as error:
        if command in ("status", "why") and error.exit_status == _NO_DAEMON_STATUS:
            from wesher.admin.diagnosis.hidden_networks import describe_blocked_overlaps  # noqa: PLC0415

            for line in describe_blocked_overlaps():  # stopping wesher is what people try first at a login page
                messages.warn(line)
        _exit_with_error(str(error), error.exit_status)
    except OSError as error:
        if command == "agent":
            raise
        _exit_with_error(_handle_system_error(error), 1)
    sys.exit(0)


class ExtractedKey(NamedTuple):
    """A cluster key, and the arguments and the environment from which it has been removed."""

    key: str | None  # None if only an empty or overridden variable was removed
    argv: list[str]
    environment: dict[str, str]


def extract_cluster_key(argv: Sequence[str], environment: Mapping[str, str]) -> ExtractedKey | None:
    """Take the cluster key out of `argv` and `environment`. Return None if both are to stay as they are.

    As with every option, the command line wins over the environment. An empty --cluster-key is left for the parser to
    refuse.
    """
    option_key, clean_argv = _split_off_key_option(argv)
    has_key_file = any(argument.partition("=")[0] == "--cluster-key-file" for argument in clean_argv)
    clean_environment = dict(environment)
    variable_key = clean_environment.pop("WESHER_CLUSTER_KEY", None)

    if option_key is not None:
        if has_key_file:
            return None  # the parser will refuse the two options together
        return ExtractedKey(option_key, clean_argv, clean_environment)

    if variable_key is None:
        return None
    if has_key_file or not variable_key:
        # The variable is overridden or empty. Remove it, but don't use it as the key.
        return ExtractedKey(key=None, argv=clean_argv, environment=clean_environment)
    return ExtractedKey(variable_key, clean_argv, clean_environment)


def _split_off_key_option(argv: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the value of the last --cluster-key, or None, and the other arguments."""
    key = None
    other_arguments = []
    remaining = iter(argv)
    for argument in remaining:
        if argument == "--cluster-key":
            key = next(remaining, None)
        elif argument.startswith("--cluster-key="):
            key = argument.partition("=")[2]
        else:
            other_arguments.append(argument)
    return key, other_arguments


def restart_without_key() -> None:
    """If the arguments or the environment hold a cluster key, exec this program again with the key in a memfd instead.

    Every user can read a process's arguments, and root can read its environment. Raises UsageError if the key is
    invalid.
    """
    extracted = extract_cluster_key(sys.argv[1:], os.environ)
    if extracted is None:
        return

    # An empty or overridden WESHER_CLUSTER_KEY gives no key to pass on. We still restart, to get rid of the variable.
    argv = [sys.executable, "-I", "-m", "wesher", *extracted.argv]
    if extracted.key is not None:
        from wesher.common.host.syscalls import make_memfd  # noqa: PLC0415 - most commands don't need ctypes

        try:
            parse_cluster_key(extracted.key)
        except ValueError as error:
            raise click.UsageError(f"--cluster-key: {error}") from None
        fd = make_memfd("cluster-key", extracted.key.encode("utf-8", "surrogateescape"))
        os.fchmod(fd, 0o600)
        os.set_inheritable(fd, True)
        argv.append(f"--cluster-key-file=/proc/self/fd/{fd}")

    os.execve(sys.executable, argv, extracted.environment)  # noqa: S606 - this program


def _handle_system_error(error: OSError) -> str:
    """Return the message for an OSError that no command caught. If writing the output failed, which a `click.echo`
    frame reveals, also redirect standard output to /dev/null."""
    frames = traceback.walk_tb(error.__traceback__)
    if any(frame.f_code is click.echo.__code__ for frame, _ in frames):
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # or Python would try to flush again on exit
        return f"cannot write the output: {error.strerror}; redirect it elsewhere"
    subject = "" if error.filename is None else f"{error.filename}: "
    return f"unexpected system error: {subject}{error.strerror or error}"


def _is_sudo_installed() -> bool:
    return any(os.path.exists(f"{directory}/sudo") for directory in ("/usr/bin", *os.get_exec_path()))


def _reopen_closed_streams() -> None:
    """Give sys.stdout and sys.stderr a file if they are None, as Python leaves them when their file descriptor was
    closed at startup. By now, such a file descriptor is open on /dev/null."""
    if not sys.stdout:
        sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115 - open until the end
    if not sys.stderr:
        sys.stderr = open(2, "w", closefd=False)  # noqa: SIM115


def _add_help_hint(error: click.UsageError) -> str:
    """Return the error's message, pointing to --help unless it already suggests a fix. Few of click's own do."""
    text = error.format_message()
    suggests_fix = "; " in text or text.endswith("?")
    if suggests_fix or error.ctx is None:
        return text
    return f"{text.removesuffix('.')}; see {error.ctx.command_path} --help"


def _exit_with_error(text: str, code: int) -> NoReturn:
    plain = "".join(character if character.isprintable() else " " for character in text)
    messages.error(plain)
    sys.exit(code)
