"""`invite` and `approve`, for machines that wesher-owner doesn't log in to."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_network

from privhelper.addressing import Address, Network, derive, is_derived
from wesher.common.admission.encoding import encode_key, parse_node_keys
from wesher.common.admission.fingerprint import drop_address, matches_fingerprint, read_fingerprint
from wesher.common.admission.grants import Grant
from wesher.common.admission.statements import Statements
from wesher.common.admission.token import Invitation, decode_token, encode_token
from wesher.common.config.changes import BY_VARIABLE, SETTABLE
from wesher.common.config.options import describe_value
from wesher.common.host.clock import format_date
from wesher.common.host.files import is_output_exposed
from wesher.common.mesh_file.inventory import Inventory, check_node_name
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.effects import WIDE_OPEN
from wesher.owner.commands.reach import describe_reach
from wesher.owner.commands.signing import Decision, Signing, check_is_owner, pool_statements, require_net
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.signing.token_ranges import MAX_HOST_BITS


@dataclass(frozen=True, slots=True)
class Inviter:
    """How to get a token: from the node `via` if the user has chosen one, and with the public address `at`."""

    via: str = ""
    at: str = ""

    def fetch(self, session: Session, file: MeshFile, nodes: Mapping[str, Running]) -> Invitation:
        """Get the cluster key and the contacts from a node, or raise CommandError. It has no say about the owners, the
        net, the new node's name, or the ports, which no access rule filters."""
        inventory = file.inventory
        census.require_current_owners(nodes, inventory)
        names = sorted(nodes, key=lambda name: (not nodes[name].is_approved, nodes[name].is_hidden))
        for name in (one for one in names if self.via in ("", one)):
            for found in session.each(
                "creating a token", partial(self._ask, values=file.select(name)), [name]
            ).values():
                net = str(inventory.net or found.overlay_net)
                return replace(
                    found, overlay_net=net, owners=inventory.owner_keys, grant=None, needs_rules=False, node_name=""
                )
        raise CommandError(f"cannot get a token from {self.via or 'any node'}; see: wesher-owner status")

    def _ask(self, host: Host, values: Mapping[str, str]) -> Invitation:
        at = self.at or find_public_address(host)
        output = host.run_ok(["wesher", "invite", *[f"--at={at}"] * bool(at)], timeout_s=TEST_TIMEOUT_S).output
        try:
            found = decode_token(output[-(1 << 14) :].decode("latin-1"))
        except ValueError:
            raise HostError("it has printed no token") from None
        for name, port in (("cluster-port", found.cluster_port), ("wireguard-port", found.wireguard_port)):
            if port != int(values.get(SETTABLE[name].env_var) or SETTABLE[name].default):
                raise HostError(f'it uses another port than the file; if all nodes do, put {name} = {port} into ["*"]')
        return found


def find_public_address(host: Host) -> str:
    """A server in a cloud doesn't know its public address, but ssh does."""
    with suppress(ValueError):
        if not host.proxy and not is_private(address := ip_address(host.configuration.get("hostname", ""))):
            return str(address)
    return ""


def survey_mesh(session: Session, inventory: Inventory) -> dict[str, Facts]:
    """Return what the nodes know, with their statements. Raises CommandError unless one is running."""
    session.log_in(list_logins(inventory))
    facts = session.survey(with_statements=True)
    if not census.list_running(facts):
        raise CommandError("no node of the mesh answers")
    return facts


def invite(project: Project, inviter: Inviter) -> None:
    file = project.read_trusted()
    require_net(file.inventory)
    with project.open_session() as session:
        invitation = inviter.fetch(session, file, census.list_running(survey_mesh(session, file.inventory)))
    _show_token(invitation, file)
    terminal.say(
        "On the new host, run `sudo wesher set --file` with the mesh file, then `sudo wesher join` with the token.",
        "It prints the fingerprint for `wesher-owner approve`. Treat the token like a password.",
    )


def invite_by_name(project: Project, inviter: Inviter, name: str) -> None:
    """Print a token with which a machine joins under this name, and then waits for `approve` like any other. Raises
    CommandError."""
    file = project.read_trusted()
    inventory = file.inventory
    require_net(inventory)
    if name.lower() in inventory.guests:
        raise CommandError(f"{name} is already the name of a guest; choose another")
    if listed := inventory.find_node(name):
        name = listed
        terminal.warn(f"the file already has a node called {name}, and approving another machine would lock it out")

    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        invitation = inviter.fetch(session, file, census.list_running(facts))
    terminal.say(*describe_reach([name], file, facts))
    _show_token(replace(invitation, node_name=name), file)

    commands = [f"sudo wesher set node-name={name}", "sudo wesher set --file mesh.toml", "sudo wesher join"]
    terminal.say(
        "Send this token and the mesh file to the machine's user, who installs wesher and runs:",
        terminal.Verbatim([f"    {command}" for command in commands]),
        f"The last command prints the fingerprint for `wesher-owner approve {name}`. Treat the token like a password.",
    )


def invite_machines(
    project: Project, inviter: Inviter, prefix: str, wanted: Network | None, expires_at: int, *, yes: bool
) -> None:
    """The token's key is created here, so no node ever sees it."""
    file = project.read_trusted()
    inventory = file.inventory
    check_is_owner(project.key, inventory)
    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        signing = Signing.open(project.key, inventory, nodes := census.list_running(facts))
        invitation = inviter.fetch(session, file, nodes)
        used = {
            *(net for one in facts.values() for net in one.networks),
            *(net for one in census.list_others(nodes.values(), ()) for net in one.subnets),
            *map(ip_network, inventory.addresses.values()),
        }
        grant = Grant.make_unsigned(prefix, signing.ledger.choose_token_range(prefix, wanted, used), expires_at)
        key, until = encode_key(grant.public_key), f" until {format_date(expires_at)}" if expires_at else ""
        signing.warnings += _list_token_warnings(signing, grant, file)
        row = f"admit{until}", f"any {prefix}*", grant.addresses, f"key {key}"
        signing.add(Decision(grant.signed.statement, f"signed {prefix}* {grant.addresses} {key}", row))
        (signed,) = signing.sign(reach=describe_reach([f"{prefix}*"], file, facts), yes=yes)
        signing.deliver(session, [signed])
    _show_token(replace(invitation, grant=replace(grant, signature=signed.signature)), file)
    terminal.say(
        f"Anyone who has this token can join as any {prefix}*{until}. Treat it like a password.",
        "Give each instance the mesh file first, with `wesher set --file`. That sets its access rules and its owners.",
    )
    if not file.has_rules:
        terminal.say(
            f"Without the file, pin the owners with: wesher join --owner {describe_value(inventory.owner_keys)}"
        )


def _show_token(invitation: Invitation, file: MeshFile) -> None:
    terminal.show(encode_token(replace(invitation, needs_rules=file.has_rules)))
    if is_output_exposed():
        terminal.warn("other users can read the file that the token went to; run `chmod 600` on it")


def _list_token_warnings(signing: Signing, grant: Grant, file: MeshFile) -> Iterator[str]:
    ledger, addresses = signing.ledger, grant.addresses
    if addresses.num_addresses > min(1 << MAX_HOST_BITS, ledger.net.num_addresses // 4):
        yield "this range is larger than any that wesher would choose"
    if names := sorted(Name(name) for one, name in ledger.list_taken_addresses("").items() if one in addresses):
        yield f"this range includes the address of {abbreviate_list(names)}"
    others = {one.prefix for one in ledger.list_tokens() if one.addresses.overlaps(addresses)} - {grant.prefix}
    for prefix in sorted(others):
        yield f"this range overlaps that of a revoked token for {Name(prefix)}*; check that its nodes are gone"
    if file.overlooks(f"{grant.prefix}*"):
        yield f'the mesh file has no access rules for these nodes; add a section ["{grant.prefix}*"]'


def list_tokens(project: Project) -> None:
    inventory = project.read_trusted().inventory
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
    tokens = Statements(pool_statements(nodes.values(), inventory.owner_keys, require_net(inventory))).tokens
    live = (one for one in census.list_others(nodes.values(), ()) if one.is_live)
    counts, rows = Counter(one.token_key for one in live), {}
    for one in sorted(tokens, key=lambda token: token.prefix):
        key, expiry = encode_key(one.public_key), format_date(one.expires_at) if one.expires_at else "never"
        rows[key] = f"{Name(one.prefix)}*", one.addresses, key, counts[one.public_key], expiry
    table = terminal.Table(("FOR", "RANGE", "KEY", "NODES", "EXPIRES"), [*rows.values()])
    terminal.show(table if rows else "there are no tokens")


def approve(project: Project, name: str, proof: str, address: Address | None, *, yes: bool) -> None:
    """Approve a node without logging in to it. `proof` is a fingerprint, which makes it harmless that any node may
    supply the keys, or the keys themselves. Raises CommandError."""
    file = project.read_trusted()
    inventory = file.inventory
    check_is_owner(project.key, inventory)
    try:
        fingerprint, name = read_fingerprint(proof), check_node_name(name)
        typed = [] if fingerprint else [parse_node_keys(proof)]
    except ValueError as error:
        raise CommandError(str(error)) from None

    def list_node(editor: Editor) -> None:
        if inventory.find_node(name) is None:
            editor.set_value(name, "ssh", False)

    project.read_trusted(list_node)  # a file that can't be edited stops us before we sign
    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        signing = Signing.open(project.key, inventory, census.list_running(facts))
        own = address or derive(signing.ledger.net, name.encode(), 0)
        (keys,) = typed or [_find_keys(signing, name, fingerprint or "", own)]
        address = address or inventory.addresses.get(name.lower()) or own
        if address == own and (holder := signing.ledger.list_taken_addresses(name).get(own)):
            words = f"{name} {drop_address(fingerprint) if fingerprint else proof} {signing.choose_address(name)}"
            raise CommandError(f"{own} belongs to {Name(holder)}; run: wesher-owner approve {words}")
        signing.approve(name, *keys, address, countersign=True)
        needs_address = address != own and not is_derived(signing.ledger.net, name.encode(), address)
        preparations = _describe_preparations(file, name, address if needs_address else None)
        signed = signing.sign(*preparations, reach=describe_reach([name], file, facts), yes=yes)
        project.edit(list_node)
        signing.deliver(session, signed)
    terminal.show(f"{name} is approved, and gets its tunnels as soon as it is in contact with the mesh.")


def _find_keys(signing: Signing, name: str, fingerprint: str, address: Address) -> tuple[bytes, bytes]:
    offered = {
        *((one.public_key, one.gossip_key) for node in signing.nodes.values() for one in node.applicants),
        *((one.public_key, one.gossip_key) for one in signing.ledger.statements.certificates if one.name == name),
    }
    for keys in offered:
        if matches_fingerprint(fingerprint, name, *keys, address):
            return keys
    raise CommandError(
        f"no node named {name} with this fingerprint is waiting; compare it with `sudo wesher status` on that node, "
        "and if it is right, pass the long KEY that is shown there instead"
    )


def _describe_preparations(file: MeshFile, name: str, address: Address | None) -> Iterator[str]:
    values = file.select(name)
    words = [f"{BY_VARIABLE[variable].name}={value}" for variable, value in values.items() if value]
    if words := [*words, *[f"address={address}"] * bool(address)]:
        yield f"This command does not log in to {name}. Before you sign, make sure that this has been run there:"
        yield f"    sudo wesher set {shlex.join(words)}"
    if not values.get(ALLOW):
        yield f"The file has no access rules for {name}, so unless it has its own, {WIDE_OPEN} of it."
