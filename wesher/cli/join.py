"""`wesher join`: make this machine a member of a mesh, and start its service.

    1   A member in the token shows the mesh (wesher/joining/mesh_view.py), and `wesher check` tests this machine.
    2   The command writes the state file and the settings, and starts the service.
    3   The command waits until a member answers through its tunnel.

The first step changes nothing. The second one happens as a whole or not at all. If this machine is a member already,
only the last step happens.
"""

from __future__ import annotations

import base64
import errno
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from typing import Final, NoReturn

import click

from wesher.cli.options import complete_service
from wesher.cli.terminal import read_secret
from wesher.control.answers import NodeStatus
from wesher.control.client import ControlSocketError, DaemonNotRunning
from wesher.diagnosis.examiner import TunnelExaminer
from wesher.diagnosis.proof import prove_tunnels
from wesher.diagnosis.remedies import complete_remedies
from wesher.faults import Diagnosis, Fault, use_interface
from wesher.host.bind_address import is_private
from wesher.host.clock import seconds_since_2020
from wesher.host.files import prepare_file, read_text
from wesher.host.systemd import read_variables
from wesher.joining.mesh_view import NOT_WESHER, OTHER_KEY, UNRESOLVED, MeshView, view_mesh
from wesher.joining.service import InstalledService
from wesher.joining.settings import check_owner, merge_settings, remove_written
from wesher.joining.token import Invitation, decode_token, is_token
from wesher.launcher.keys import read_key_file
from wesher.mesh.cluster_keys import ClusterKeys, fingerprint, merge_record
from wesher.mesh.saved_state import SavedNode, SavedState
from wesher.messages import CommandError, UserError, warn
from wesher.options import Contact, describe_value, parse_cluster_key, parse_join
from wesher.text import Name, abbreviate_list
from wesher.wire.extensions import KeyPhase, KeyRecord

WAIT_S: Final = 30.0  # seconds until the command reports why no member answers

_STATUS_INTERVAL_S: Final = 0.2  # seconds between two looks at the status of the new node

_MAX_TESTED_TUNNELS: Final = 5

AGENT_UID_IN_IMAGES: Final = 61001  # from dist/container/Containerfile


@click.command()
@click.argument("target", metavar="[HOST]", required=False)
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="Start this installed service.",
    shell_complete=complete_service,
)
@click.option("--files", metavar="DIR", help="Only write the settings for containers into this directory.")
def join(target: str | None, unit: str, files: str | None) -> None:
    """The command asks for the token that `wesher invite` prints on a member. If you give HOST, the name or address of
    a member, it asks for the cluster key instead. The input is not shown. It can also come from a pipe. A token works
    as the argument too, but there other users and your shell's history can see it.

    The command first looks at the mesh, and checks this machine. If it finds an error, nothing is changed. If the
    machine is a member already, nothing is changed either. The exit status is 0 only if a member answers through its
    tunnel. The command needs root.

    If the mesh has an owner, the owner must approve each new machine. The command then ends with the line for the owner
    and the exit status 0. It does not wait for the approval.

    With --files, the command starts and checks nothing. It writes the token's content into three files: helper.env,
    agent.env, and cluster-key, which only the agent's container gets.
    """
    if os.geteuid() != 0:
        raise CommandError("only root can start the service; use sudo")
    host, token = (None, target) if target and is_token(target) else (target, None)
    try:
        if files is None:
            _join(InstalledService.read(unit), host, token)
        elif host is None:
            _write_container_files(files, _read_invitation(token))
        else:
            raise click.UsageError("--files needs a token, and HOST has none; give only one of them")
    except ValueError as error:
        raise CommandError(str(error)) from None


def _read_invitation(token: str | None) -> Invitation:
    """Decode the `token` from the command line, or ask for one. Raises ValueError."""
    if token is None:
        return read_secret("Token: ", decode_token)
    warn("other users and your shell's history can see a token on the command line; next time, paste it at the prompt")
    return decode_token(token)


def _join(service: InstalledService, host: str | None, token: str | None) -> None:
    use_interface(service.interface)
    if not host:
        invitation = _read_invitation(token)
        key, variables = invitation.cluster_key, _list_shared_settings(invitation)
        contacts = [Contact(contact.address, invitation.cluster_port) for contact in invitation.contacts]
    else:
        port = int(service.get_value("WESHER_CLUSTER_PORT"))
        contacts = [Contact(contact.host, contact.port or port) for contact in parse_join(host)]
        key, variables = read_secret("Cluster key: ", parse_cluster_key), {"WESHER_JOIN": host}
    saved = service.load_state()
    is_same_mesh = _has_key(saved, key)
    former = read_text(service.settings_file)
    if not host and (read_variables(remove_written(former)).get("WESHER_JOIN") or service.get_option("WESHER_JOIN")):
        variables["WESHER_JOIN"] = ""  # the administrator's own contacts take precedence over a token's
    has_new_names = not host and variables["WESHER_JOIN"] not in ("", read_variables(former).get("WESHER_JOIN"))
    status = service.read_status() if is_same_mesh else None
    is_split = status is not None and _is_split_off(service, status, contacts, key)
    if is_same_mesh and not (has_new_names or is_split) and (_report_approval(service) or _report_tunnel(service)):
        return
    if not host:  # a machine that has left its mesh may get another owner
        written = remove_written(former) if saved.cluster_key is None else former
        pinned = read_variables(written).get("WESHER_OWNER") or service.get_option("WESHER_OWNER")
        check_owner(service.settings_file, pinned, variables["WESHER_OWNER"])
    others = {name: service.get_option(name) for name in variables}
    settings = merge_settings(service.settings_file, former, variables, others)
    name = service.get_option("WESHER_NODE_NAME") or os.uname().nodename
    wait_s = 0.0  # if a start would not help, the user gets the reason at once
    if status is None or status.cluster.size == 1 or is_split or status.node.name.raw != name or settings != former:
        view = _look_at_mesh(service, contacts, key, name, status)
        if not is_same_mesh:
            _check_former_mesh(service, saved, view)
        _check_given_key(service, key)
        assert view.cluster_key is not None  # noqa: S101 - a member has answered
        record = KeyRecord(view.cluster_key, view.epoch, view.grace, KeyPhase.USED)
        keys = merge_record(ClusterKeys.from_key(key), record, seconds_since_2020())
        members = ",".join(f"[{contact.addr}]" for contact in view.contacts)
        service.check_start({**variables, "WESHER_JOIN": members}, view.cluster_key)
        nodes = tuple(SavedNode(contact.name.raw, str(contact.addr), None) for contact in view.contacts)
        service.start(settings, nodes, None if is_same_mesh else keys)
        wait_s = WAIT_S
    _wait_for_tunnel(service, wait_s)


def _list_shared_settings(invitation: Invitation) -> dict[str, str]:
    """Return the settings of the mesh. WESHER_JOIN has only DNS names, because the state file keeps the addresses."""
    return {
        "WESHER_JOIN": ",".join(invitation.dns_names),
        "WESHER_OVERLAY_NET": invitation.overlay_net,
        "WESHER_CLUSTER_PORT": str(invitation.cluster_port),
        "WESHER_WIREGUARD_PORT": str(invitation.wireguard_port),
        "WESHER_HOSTS_SUFFIX": invitation.hosts_suffix,
        "WESHER_OWNER": describe_value(invitation.owners),
    }


# --- for containers


def _write_container_files(directory: str, invitation: Invitation) -> None:
    """Write the files for the two containers (docs/containers.md). Raises CommandError."""
    helper = _list_shared_settings(invitation)
    agent = {
        "WESHER_CLUSTER_KEY_FILE": "/run/secrets/cluster-key",
        "WESHER_CLUSTER_PORT": helper.pop("WESHER_CLUSTER_PORT"),
        "WESHER_JOIN": ",".join(f"[{contact.address}]" for contact in invitation.contacts),
        "WESHER_OWNER": helper["WESHER_OWNER"],
    }
    key, key_file = base64.b64encode(invitation.cluster_key).decode("ascii"), f"{directory}/cluster-key"
    try:
        if (read_text(key_file) or key).strip() != key:
            raise CommandError(f"{key_file} has the key of another mesh; move the file away")
        with ExitStack() as files:
            changes = [files.enter_context(prepare_file(key_file, f"{key}\n", mode=0o400, owner=AGENT_UID_IN_IMAGES))]
            for path, values in ((f"{directory}/agent.env", agent), (f"{directory}/helper.env", helper)):
                former = read_text(path)
                check_owner(path, read_variables(former).get("WESHER_OWNER", ""), values["WESHER_OWNER"])
                text = merge_settings(path, former, values, {})
                changes.append(files.enter_context(prepare_file(path, text)))
            for change in changes:
                change()
    except OSError as error:
        raise CommandError(f"{directory} cannot be written: {error.strerror}; give another --files") from None
    click.echo(f"{directory} has the files agent.env, helper.env and cluster-key")


# --- before the start


def _refuse(fault: Diagnosis) -> NoReturn:
    raise CommandError(f"nothing was changed, because {fault}")


def _has_key(saved: SavedState, key: bytes) -> bool:
    """Return whether this machine is or was in the mesh that has or had this cluster key."""
    if saved.cluster_key is None:
        return False
    keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
    return key in keys.raw_keys or fingerprint(key) in {gone.fingerprint for gone in keys.dropped}


def _is_split_off(service: InstalledService, status: NodeStatus, contacts: Sequence[Contact], key: bytes) -> bool:
    """Return whether this node has company, but not that of the contacts that answer. Neighbours that have lost their
    server still have each other."""
    live = {peer.name for peer in status.peers if peer.state in ("alive", "suspect")}
    if not live:
        return False
    with suppress(OSError, ValueError):
        view = view_mesh(service.user, contacts, key, status.node.name.raw, base64.b64decode(status.node.public_key))
        return bool(view.contacts) and live.isdisjoint(contact.name for contact in view.contacts)
    return False


def _look_at_mesh(
    service: InstalledService, contacts: Sequence[Contact], key: bytes, own_name: str, status: NodeStatus | None
) -> MeshView:
    """Return the mesh as a contact sees it. Raise CommandError if this machine, `own_name`, cannot join it. `status` is
    that of its service if it is a member already."""
    own_public_key = b"" if status is None else base64.b64decode(status.node.public_key)
    try:
        view = view_mesh(service.user, contacts, key, own_name, own_public_key)
    except (OSError, ValueError) as error:
        raise CommandError(f"the members could not be asked: {error}; nothing was changed, so try again") from None
    if view.cluster_key is None:
        hosts = [contact.host for contact in contacts]
        if OTHER_KEY in view.failures:
            _refuse(Fault.OLD_TOKEN(host=hosts[view.failures.index(OTHER_KEY)]))
        if NOT_WESHER in view.failures:
            _refuse(Fault.NOT_WESHER(endpoint=hosts[view.failures.index(NOT_WESHER)]))
        reasons = {number: os.strerror(number) for number in view.failures} | {UNRESOLVED: "unknown name"}
        failures = [f"{host}: {reasons[number]}" for host, number in zip(hosts, view.failures, strict=True)]
        if set(view.failures) <= {errno.ENETUNREACH, errno.EADDRNOTAVAIL} and len(set(map(_get_version, hosts))) == 1:
            _refuse(Fault.NO_ROUTE_TO_CONTACTS(version=_get_version(hosts[0]), failures=abbreviate_list(failures)))
        are_private = all(map(_is_private_address, hosts))
        fault = Fault.NO_PRIVATE_CONTACT_ANSWERS if are_private else Fault.NO_CONTACT_ANSWERS
        _refuse(fault(failures=abbreviate_list(failures), port=contacts[0].port))
    if view.namesake is not None:
        fault = Fault.NAMESAKE_BY_OPTION if service.get_option("WESHER_NODE_NAME") else Fault.NAMESAKE
        _refuse(fault(ip=view.namesake.addr, name=view.namesake.name, path=service.settings_file))
    if not view.contacts:
        _refuse(Fault.ONLY_MEMBER())
    if view.unreached is not None:
        _refuse(Fault.IN_OTHER_NETWORK(name=view.unreached.name, ip=view.unreached.addr))
    return view


def _get_version(host: str) -> str:
    """Return what a machine needs to reach `host`."""
    try:
        return f"IPv{ip_address(host).version}"
    except ValueError:
        return "IP"


def _is_private_address(host: str) -> bool:
    try:
        return is_private(ip_address(host))
    except ValueError:
        return False


def _check_former_mesh(service: InstalledService, saved: SavedState, view: MeshView) -> None:
    """Raise CommandError if this machine was in another mesh, because its state is the only way back there. If it was
    only away while the members changed their key, it knows some of them."""
    members = {(member.name.raw, str(member.addr)) for member in view.members}
    if saved.cluster_key is None or any((node.name, node.gossip_addr) in members for node in saved.nodes):
        return
    _refuse(Fault.IN_OTHER_MESH(interface=service.interface, path=service.state_file.path))


def _check_given_key(service: InstalledService, key: bytes) -> None:
    """Raise CommandError if the administrator gives the service another cluster key. It would begin another mesh."""
    text, path = (service.get_option(f"WESHER_CLUSTER_KEY{end}") for end in ("", "_FILE"))
    is_other = text != base64.b64encode(key).decode("ascii") if text else bool(path) and read_key_file(path) != key
    if is_other:
        source = "WESHER_CLUSTER_KEY" if text else path
        raise CommandError(f"{source} has another cluster key, which the service would use; move that key away")


# --- after the start


def _wait_for_tunnel(service: InstalledService, wait_s: float) -> None:
    """Wait until a member answers through its tunnel, or until only an owner can continue. After `wait_s`, print why no
    member answers, and raise CommandError."""
    deadline = time.monotonic() + wait_s
    while time.monotonic() < deadline:
        if _report_approval(service) or _report_tunnel(service):
            return
        time.sleep(_STATUS_INTERVAL_S)
    try:
        examiner = TunnelExaminer(service.daemon)
        for line in examiner.explain_status() or _explain_choice(service, examiner):
            click.echo(line, err=True)
    except (DaemonNotRunning, ControlSocketError):
        raise CommandError(f"the service does not answer; it keeps trying. See: journalctl -u {service.name}") from None
    raise CommandError("no member answers through its tunnel yet; correct the cause above. The service keeps trying")


def _explain_choice(service: InstalledService, examiner: TunnelExaminer) -> Iterator[str]:
    """Yield the reason why there is no tunnel to a member. If --peers there leaves this node out, that is no problem in
    the status."""
    status = service.read_status()
    names = [peer.name for peer in status.peers if peer.state == "alive"] if status else []
    steps = examiner.examine_tunnel(examiner.own_name, names[0]) if names else {}
    yield from [f"{step.text}; {step.fault.remedy}" for step in steps.values() if step.fault is not None][:1]


def _report_approval(service: InstalledService) -> bool:
    """If this node knows the mesh, but an owner must approve it, print the command for the owner, and return True."""
    status = service.read_status()
    if status is None or status.cluster.size == 1:
        return False
    status = complete_remedies(status, service.daemon)
    commands = [one.values["command"] for one in status.problems if "command" in one.values]
    if commands:
        others = status.cluster.size - 1
        click.echo(
            f"{status.node.name} knows {others} member{'s' * (others > 1)}, and waits for the owner, who "
            f"runs this line on a member:\n    {commands[0]}"
        )
    return bool(commands)


def _report_tunnel(service: InstalledService) -> bool:
    """If a member answers through its tunnel, print that this node is in the mesh, and return True."""
    status = service.read_status()
    alive = [peer for peer in status.peers if peer.state == "alive"] if status else []
    try:
        proofs = prove_tunnels(alive[:_MAX_TESTED_TUNNELS], service.daemon)
    except UserError:  # the daemon has ended since, or is starting again
        return False
    answering = [name for name, proof in proofs.items() if proof.works]
    if status is None or not answering:
        return False
    click.echo(f"{status.node.name} is in the mesh: {status.node.overlay_addr}, {status.cluster.size} members")
    if status.node.hidden:
        _warn_of_own_firewall(service, answering[0])
    return True


def _warn_of_own_firewall(service: InstalledService, member: Name) -> None:
    """Print a warning if this host's firewall drops gossip that comes through the tunnels. Members reach a hidden node
    only there, and would consider it failed."""
    with suppress(UserError):
        examiner = TunnelExaminer(service.daemon)
        step = examiner.examine_tunnel(examiner.own_name, member).get("way back")
        if step is not None and step.fault is not None:
            click.echo(f"warning: firewall: {step.fault}", err=True)
