"""`wesher service`: the steps that the systemd units and the installers run.

A start of the service runs several of them in a row, so each imports only what it uses.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import os
import sys
from contextlib import suppress

import click

from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.loading import load_settings
from wesher.cli.release import require_release
from wesher.common.config.settings import Settings
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.wording.advice import adapt_commands


@click.group(hidden=True)
def service() -> None:
    """Run a step of the systemd units or of an installer."""


@service.command()
@click.argument("unit")
def load(unit: str) -> None:
    """Hand UNIT's settings, or its last good ones, to systemd."""
    load_settings(Instance.of_unit(unit))


@service.command()
def run() -> None:
    """Start the daemon with the settings file, without systemd."""
    from wesher.admin.settings.starting import run_by_hand

    if os.geteuid() != 0:
        raise UserError("this needs root; use sudo")
    run_by_hand(_echo_if_possible)


@service.command()
def block() -> None:
    """Block known nodes' addresses and the accepted subnets."""
    from wesher.launcher.units import block_known_addresses

    block_known_addresses()


@service.command()
def names() -> None:
    """Put the held names back into the hosts file."""
    from wesher.launcher.units import restore_held_names

    restore_held_names(click.echo)

    # systemd misses any rewrite until this process has gone, and Python takes a tenth of a second to shut down.
    os._exit(0)


@service.command()
@click.argument("unit")
def refresh(unit: str) -> None:
    """Load UNIT's settings, and restart its helper if need be."""
    from wesher.admin.settings.service import undo_abandoned_trial_at_start
    from wesher.admin.settings.starting import prepare_agent_start

    undo_abandoned_trial_at_start(unit, click.echo)
    prepare_agent_start(unit, click.echo)


@service.command("conclude-start")
@click.argument("unit")
def conclude_start(unit: str) -> None:
    """Fail the start of UNIT if its settings have a mistake."""
    from wesher.admin.settings import alarm

    alarm.conclude_start(Instance.of_unit(unit))


@service.command()
@click.argument("unit")
def verify(unit: str) -> None:
    """Fail unless UNIT's settings are in force."""
    from wesher.admin.settings import alarm

    alarm.verify(Instance.of_unit(unit))


@service.command("hold-domains")
@click.argument("unit")
def hold_domains(unit: str) -> None:
    """Block the queries for UNIT's split domains."""
    from wesher.launcher.names import domain_handover

    domain_handover.hold_domains(Instance.of_unit(unit), Settings(os.environ))


@service.command("keep-domains")
@click.argument("unit")
def keep_domains(unit: str) -> None:
    """Keep UNIT's split domains from other DNS servers."""
    from wesher.launcher.names import domain_handover

    domain_handover.keep_domains(Instance.of_unit(unit), Settings(os.environ))


@service.command("release-domains")
@click.argument("unit")
def release_domains(unit: str) -> None:
    """Leave UNIT's split domains to its tunnels."""
    from wesher.launcher.names import domain_handover

    domain_handover.release_domains(Instance.of_unit(unit), Settings(os.environ))


@service.command()
@click.argument("unit")
def confine(unit: str) -> None:
    """Limit where the agent of UNIT can connect."""
    from wesher.common.service.systemd import NoUnit
    from wesher.launcher.firewall.egress_unit import confine_agent
    from wesher.launcher.sandbox.egress import NO_TABLE_STATUS

    try:
        is_confined = confine_agent(unit)
    except NoUnit as error:
        raise UserError(str(error)) from None
    if not is_confined:
        sys.exit(NO_TABLE_STATUS)


@service.command()
@click.argument("unit")
def disconnect(unit: str) -> None:
    """Remove the tunnels that the helper of UNIT has left behind."""
    from wesher.launcher.units import remove_abandoned_tunnels

    remove_abandoned_tunnels(unit, click.echo)


@service.command()
@click.argument("unit")
def keep(unit: str) -> None:
    """Keep the guard of UNIT's helper, which has exited."""
    from wesher.launcher.units import keep_guard

    keep_guard(unit)


@service.command()
@click.argument("unit")
def record(unit: str) -> None:
    """Record who connects to the node of UNIT."""
    from wesher.recorder.launch import exec_recorder

    exec_recorder(unit)


@service.command()
@click.argument("unit")
def supervise(unit: str) -> None:
    """Undo the change to UNIT if `wesher set` exits too early."""
    from wesher.admin.settings.identity_record import IdentityRecord
    from wesher.admin.settings.service import undo_abandoned_trial

    file = SettingsFile.of_service(unit)
    with file.locked(on_wait=lambda: None):
        undo_abandoned_trial(unit, file, click.echo)
    if IdentityRecord.load(file) is not None:
        from wesher.admin.settings.identity import retire_loser_when_possible

        retire_loser_when_possible(file)


@service.command()
@click.option("--package", is_flag=True, help="The release was unpacked by dpkg or rpm.")
@click.option("--take-over", is_flag=True, help="Replace an installed Go wesher.")
@click.option("--no-hints", is_flag=True, help="Do not print the commands to run next.")
def install(*, package: bool, take_over: bool, no_hints: bool) -> None:
    """Make this release the installed one."""
    from wesher.admin.installer.install import install, list_next_steps

    ignore_signals()
    install(require_release(), is_packaged=package, take_over=take_over, say=_echo_if_possible)
    if not no_hints:
        for line in list_next_steps():
            click.echo(adapt_commands(line))


@service.command()
def remove() -> None:
    """Stop everything before dpkg or rpm deletes the files."""
    from wesher.admin.approvals.reminders import remind_of_installed_approvals
    from wesher.admin.installer.uninstall import shut_down

    ignore_signals()
    reminders = remind_of_installed_approvals()
    shut_down(require_release())
    for line in reminders:
        _echo_if_possible(line)


def _echo_if_possible(line: str) -> None:
    with suppress(OSError):  # the login may be gone
        click.echo(line)
