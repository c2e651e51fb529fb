"""`wesher join`: make this host a node of a mesh (admin/joining/join.py), or write the files for a container."""

from __future__ import annotations

import os

import click

from wesher.admin.joining.containers import write_container_files
from wesher.admin.joining.first_tunnel import describe_membership
from wesher.admin.joining.join import join_with_key, join_with_token, open_service
from wesher.admin.joining.pod import admit_pod, write_pod_files
from wesher.cli.options import complete_service
from wesher.cli.secret import read_secret
from wesher.cli.terminal import say, show
from wesher.common.admission.token import Invitation, decode_token, is_token
from wesher.common.config.options import parse_cluster_key, parse_join, parse_owners
from wesher.common.output.messages import CommandError, warn


@click.command()
@click.argument("target", metavar="[HOST[:PORT]]", required=False)
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to start.",
    shell_complete=complete_service,
)
@click.option("--files", metavar="DIR", help="Only write the settings for containers to this directory.")
@click.option("--pod", is_flag=True, help="Run as an init container of a Kubernetes pod.")
@click.option("--owner", metavar="KEY,...", default="", help="Refuse a token unless it comes from these owners.")
def join(*, target: str | None, unit: str, files: str | None, pod: bool, owner: str) -> None:
    """Prompts for the token that `wesher invite` prints on an existing node. If you pass HOST, the name or address of
    such a node, it prompts for the cluster key instead. The input is hidden, and can also be piped in. A token without
    settings works as the argument too, but then other users and your shell's history can see it.

    The command checks the mesh and this host first, and changes nothing if it finds an error or there is nothing to
    update. It succeeds only once another node answers through its tunnel. Needs root.

    If the mesh has an owner, they must approve each new node. The command then prints the line for the owner to run,
    and exits with status 0 without waiting. An autoscaling token needs no approval: the command signs this node with
    it, and stores nothing that could sign another. The node then obeys only the owner who signed the token, or those in
    --owner or its settings, one of whom must have signed it.

    A token from `wesher-owner invite --name` has the node's name, which replaces the host name, and its settings from
    the mesh file. The command prints those, and takes them unless the node has joined already or you have set them by
    hand. With any other token for a mesh that has access rules, first give the host its own with `sudo wesher set`, or
    leave it open on purpose with `sudo wesher set allow=`.

    An approved node keeps its name and key, even if its host has been renamed. But if `wesher status` reports that this
    host is a copy of another node, it gets a new key and joins under its own name.

    On a host that can't run the systemd units, it writes the settings and the key, and prints the command to run.

    With --files, nothing is contacted or started. The token's contents, apart from a node's own settings, are written
    to helper.env, agent.env and cluster-key, the last of which is only for the agent's container.

    A pod runs the command twice with --pod: with --files to write `settings` and `cluster-key` before wesher starts,
    and then without, to sign the node and wait for its tunnels.
    """
    if os.geteuid() != 0 and not pod:
        raise CommandError("only root can start the service; use sudo")

    host = None
    token = None
    if target and is_token(target):
        token = target
    else:
        host = target

    try:
        # If a space splits a pasted --owner key, its second half arrives as HOST. Parse the key before checking for
        # HOST, so that the error is about the broken key.
        owners = parse_owners(owner) if owner else ()
        if owners and (host or files):
            raise click.UsageError("--owner cannot be used with HOST or --files; leave it out")
        if pod and (host or owners):
            raise click.UsageError("--pod cannot be used with HOST or --owner; set WESHER_JOIN or WESHER_OWNER instead")
        if host and files is not None:
            raise click.UsageError("--files needs a token and cannot be used with HOST; pass only one of them")

        if pod and files is None:
            show(describe_membership(admit_pod(_read_invitation(token), os.environ)))
        elif pod and files is not None:
            write_pod_files(files, _read_invitation(token), os.environ, os.uname().nodename)
            show(f"wrote settings and cluster-key to {files}")
        elif files is not None:
            write_container_files(files, _read_invitation(token))
            show(f"wrote agent.env, helper.env and cluster-key to {files}")
        else:
            service = open_service(unit)
            if host:
                parse_join(host)  # report a mistake before asking for a secret
                joined = join_with_key(service, host, read_secret("Cluster key: ", parse_cluster_key), say)
            else:
                joined = join_with_token(service, _read_invitation(token), owners, say)
            show(joined.text)
            for warning in joined.warnings:
                warn(warning)
    except ValueError as error:
        raise CommandError(str(error)) from None


def _read_invitation(token: str | None) -> Invitation:
    """Prompt for a token, or decode the one from the command line and warn that it is exposed. Raises ValueError if it
    is invalid."""
    if token is None:
        return read_secret("Token: ", decode_token)
    invitation = decode_token(token)
    exposure = "other users and your shell's history can see a token on the command line"
    if invitation.settings:
        raise ValueError(f"{exposure}; run `sudo wesher join` without it, and paste it at the prompt")
    warn(f"{exposure}; next time, paste it at the prompt")
    return invitation
