"""`invite` and `approve`, for machines that wesher-owner doesn't log in to."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Final

from privhelper.addressing import Address, Network, derive, is_derived
from wesher.common.admission.encoding import encode_key, parse_node_keys
from wesher.common.admission.fingerprint import drop_address, matches_fingerprint, read_fingerprint
from wesher.common.admission.grants import Grant
from wesher.common.admission.statements import Statements
from wesher.common.admission.token import Invitation, decode_token, encode_token
from wesher.common.config.changes import BY_VARIABLE, SETTABLE
from wesher.common.config.options import describe_value
from wesher.common.host.clock import format_date
from wesher.common.mesh_file.inventory import Inventory, check_node_name
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import pool_statements
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.rollout.signing import Decision, Signing, check_is_owner, require_net
from wesher.owner.signing.token_ranges import MAX_HOST_BITS
from wesher.owner.views.effects import WIDE_OPEN
from wesher.owner.views.reach import describe_reach

_MAX_TOKEN_OUTPUT_BYTES: Final = 1 << 14  # the token is looked for in this much of the end of a node's output


@dataclass(frozen=True, slots=True)
class Inviter:
    """How to get a token: from the node `via` if the user has chosen one, and with the public address `at`."""

    via: str = ""
    at: str = ""

    def fetch(self, session: Session, file: MeshFile, nodes: Mapping[str, Running]) -> Invitation:
        """Return an invitation with the cluster key and the contacts from one of the `nodes`. Raises CommandError if
        none supplies them, or if the file's owners are out of date.

        The node may be hostile, so the fields of its answer that the owner decides are overwritten.
        """
        inventory = file.inventory
        census.require_current_owners(nodes, inventory)

        for name in self._list_candidates(nodes):
            answers = session.each("creating a token", partial(self._ask, file_settings=file.select(name)), [name])
            if name in answers:
                invitation = answers[name]
                return replace(
                    invitation,
                    overlay_net=str(inventory.net or invitation.overlay_net),
                    owners=inventory.owner_keys,
                    # These three are reset. The command that prints the token fills in those that apply.
                    grant=None,
                    needs_rules=False,
                    node_name="",
                )
        raise CommandError(f"cannot get a token from {self.via or 'any node'}; see: wesher-owner status")

    def _list_candidates(self, nodes: Mapping[str, Running]) -> list[str]:
        """Return the nodes to ask for a token: approved ones first, and among those, the public ones."""
        if self.via:
            return [name for name in nodes if name == self.via]
        return sorted(nodes, key=lambda name: (not nodes[name].is_approved, nodes[name].is_hidden))

    def _ask(self, host: Host, file_settings: Mapping[str, str]) -> Invitation:
        """Run `wesher invite` on a node. Raises HostError unless it prints a token with the file's ports.

        The new node will use the token's ports, and no access rule filters those. So a hostile node must not get to
        choose them.
        """
        command = ["wesher", "invite"]
        public_address = self.at or find_public_address(host)
        if public_address:
            command.append(f"--at={public_address}")
        output = host.run_ok(command, timeout_s=TEST_TIMEOUT_S).output

        try:
            invitation = decode_token(output[-_MAX_TOKEN_OUTPUT_BYTES:].decode("latin-1"))
        except ValueError:
            raise HostError("it has printed no token") from None

        ports = {"cluster-port": invitation.cluster_port, "wireguard-port": invitation.wireguard_port}
        for name, port in ports.items():
            option = SETTABLE[name]
            file_port = int(file_settings.get(option.env_var) or option.default)
            if port != file_port:
                raise HostError(f'it uses another port than the file; if all nodes do, put {name} = {port} into ["*"]')
        return invitation


def find_public_address(host: Host) -> str:
    """Return the public IP address that ssh connects to directly, or "". A server in a cloud doesn't know that address
    itself."""
    with suppress(ValueError):  # ssh has a name for the host
        if not host.proxy:
            address = ip_address(host.configuration.get("hostname", ""))
            if not is_private(address):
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
    """Print a token with which a machine joins, and then waits for `approve`. Raises CommandError if no node supplies
    one."""
    file = project.read_trusted()
    require_net(file.inventory)
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, file.inventory))
        invitation = inviter.fetch(session, file, nodes)

    _show_token(invitation, file)
    terminal.say(
        "On the new host, run `sudo wesher set --file` with the mesh file, then `sudo wesher join` with the token.",
        "It prints the fingerprint for `wesher-owner approve`. Treat the token like a password.",
    )


def invite_by_name(project: Project, inviter: Inviter, name: str) -> None:
    """Print a token with which a machine joins under this name, and then waits for `approve` like any other. Raises
    CommandError if a guest has the name, or if no node supplies a token."""
    file = project.read_trusted()
    inventory = file.inventory
    require_net(inventory)
    if name.lower() in inventory.guests:
        raise CommandError(f"{name} is already the name of a guest; choose another")
    if listed_name := inventory.find_node(name):
        name = listed_name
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
    """Print a token with which machines approve themselves, under any name that starts with `prefix`.

    Their addresses come from the `wanted` range, or else from a free one. The token never expires if `expires_at` is 0.
    Its key is created here, so no node ever sees it.
    """
    file = project.read_trusted()
    inventory = file.inventory
    check_is_owner(project.key, inventory)

    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        nodes = census.list_running(facts)
        signing = Signing.open(project.key, inventory, nodes)
        invitation = inviter.fetch(session, file, nodes)

        addresses = signing.ledger.choose_token_range(prefix, wanted, _list_used_networks(facts, inventory))
        grant = Grant.make_unsigned(prefix, addresses, expires_at)
        key = encode_key(grant.public_key)
        until = f" until {format_date(expires_at)}" if expires_at else ""
        decision = Decision(
            statement=grant.signed.statement,
            line=f"signed {prefix}* {grant.addresses} {key}",
            row=(f"admit{until}", f"any {prefix}*", grant.addresses, f"key {key}"),
        )

        signing.warnings += _list_token_warnings(signing, grant, file)
        signing.add(decision)
        (signed,) = signing.sign(reach=describe_reach([f"{prefix}*"], file, facts), yes=yes)
        signing.deliver(session, [signed])

    signed_grant = replace(grant, signature=signed.signature)
    _show_token(replace(invitation, grant=signed_grant), file)
    terminal.say(
        f"Anyone who has this token can join as any {prefix}*{until}. Treat it like a password.",
        "Give each instance the mesh file first, with `wesher set --file`. That sets its access rules and its owners.",
    )
    if not file.has_rules:
        terminal.say(
            f"Without the file, pin the owners with: wesher join --owner {describe_value(inventory.owner_keys)}"
        )


def _list_used_networks(facts: Mapping[str, Facts], inventory: Inventory) -> set[Network]:
    """Return what a token's range should avoid: the hosts' own networks, the advertised subnets, and the addresses that
    the file fixes."""
    networks: set[Network] = set()
    for node_facts in facts.values():
        networks.update(node_facts.networks)
    for member in census.list_others(census.list_running(facts).values(), ()):
        networks.update(member.subnets)
    for address in inventory.addresses.values():
        networks.add(ip_network(address))
    return networks


def _show_token(invitation: Invitation, file: MeshFile) -> None:
    make_output_private()
    terminal.show(encode_token(replace(invitation, needs_rules=file.has_rules)))


def _list_token_warnings(signing: Signing, grant: Grant, file: MeshFile) -> Iterator[str]:
    """Yield what the user should know about a new token's range and access rules before signing it."""
    ledger = signing.ledger
    addresses = grant.addresses
    usual_max_size = min(1 << MAX_HOST_BITS, ledger.net.num_addresses // 4)
    if addresses.num_addresses > usual_max_size:
        yield "this range is larger than any that wesher would choose"

    names_by_address = ledger.list_taken_addresses("")  # "" exempts no node's name
    holders = [Name(name) for address, name in names_by_address.items() if address in addresses]
    if holders:
        yield f"this range includes the address of {abbreviate_list(sorted(holders))}"

    overlapping_prefixes = {token.prefix for token in ledger.list_tokens() if token.addresses.overlaps(addresses)}
    # `choose_token_range` allows no overlap with another prefix's valid token, so these tokens are all revoked.
    for prefix in sorted(overlapping_prefixes - {grant.prefix}):
        yield f"this range overlaps that of a revoked token for {Name(prefix)}*; check that its nodes are gone"

    if file.overlooks(f"{grant.prefix}*"):
        yield f'the mesh file has no access rules for these nodes; add a section ["{grant.prefix}*"]'


def list_tokens(project: Project) -> None:
    """Print a table of the tokens that aren't revoked, each with the number of its live nodes."""
    inventory = project.read_trusted().inventory
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))

    signed = pool_statements(nodes.values(), inventory.owner_keys, require_net(inventory))
    tokens = sorted(Statements(signed).tokens, key=lambda token: token.prefix)
    if not tokens:
        terminal.show("there are no tokens")
        return

    members = census.list_others(nodes.values(), known=())  # all the members
    node_counts = Counter(member.token_key for member in members if member.is_live)
    rows_by_key = {}  # so that a token which several owners have signed gets a single row
    for token in tokens:
        key = encode_key(token.public_key)
        expiry = format_date(token.expires_at) if token.expires_at else "never"
        rows_by_key[key] = f"{Name(token.prefix)}*", token.addresses, key, node_counts[token.public_key], expiry
    terminal.show(terminal.Table(("FOR", "RANGE", "KEY", "NODES", "EXPIRES"), list(rows_by_key.values())))


def approve(project: Project, name: str, proof: str, address: Address | None, *, yes: bool) -> None:
    """Approve a node without logging in to it, and add it to the file.

    `proof` is either the node's keys or their fingerprint. With a fingerprint, we look the keys up in the mesh. Any
    node may supply them, because we check them against the fingerprint.

    Raises CommandError if no such node is waiting, or if another node has its address.
    """
    file = project.read_trusted()
    inventory = file.inventory
    check_is_owner(project.key, inventory)
    try:
        fingerprint = read_fingerprint(proof) or ""
        check_node_name(name)
        typed_keys = None if fingerprint else parse_node_keys(proof)
    except ValueError as error:
        raise CommandError(str(error)) from None

    def write_node(editor: Editor) -> None:
        if inventory.find_node(name) is None:
            editor.set_value(name, "ssh", value=False)  # a node without a login

    project.read_trusted(write_node)  # a file that can't be edited stops us before we sign
    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        signing = Signing.open(project.key, inventory, census.list_running(facts))
        net = signing.ledger.net

        # `expected_address` is where we take the node to be now. Its fingerprint depends on that address.
        if address:
            expected_address = address
            approved_address = address
        else:
            expected_address = derive(net, name.encode(), attempt=0)  # the default for its name
            approved_address = inventory.addresses.get(name.lower(), expected_address)  # the file may fix another
        public_key, gossip_key = typed_keys or _find_keys(signing, name, fingerprint, expected_address)

        if approved_address == expected_address:
            _refuse_taken_address(signing, name, approved_address, _make_proof_for_any_address(proof, fingerprint))
        address_to_set = _find_address_to_set(net, name, expected_address, approved_address)
        signing.approve(name, public_key, gossip_key, approved_address, countersign=True)

        preparations = _describe_preparations(file, name, address_to_set)
        signed = signing.sign(*preparations, reach=describe_reach([name], file, facts), yes=yes)
        project.edit(write_node)
        signing.deliver(session, signed)
    terminal.show(f"{name} is approved, and gets its tunnels as soon as it is in contact with the mesh.")


def _find_keys(signing: Signing, name: str, fingerprint: str, address: Address) -> tuple[bytes, bytes]:
    """Return the public key and the gossip key that match the fingerprint, from a node that waits for its approval or
    from an earlier certificate for this name. Raises CommandError if there are none."""
    candidates: set[tuple[bytes, bytes]] = set()
    for node in signing.nodes.values():
        candidates.update((applicant.public_key, applicant.gossip_key) for applicant in node.applicants)
    for certificate in signing.ledger.statements.certificates:
        if certificate.name == name:
            candidates.add((certificate.public_key, certificate.gossip_key))

    for public_key, gossip_key in candidates:
        if matches_fingerprint(fingerprint, name, public_key, gossip_key, address):
            return public_key, gossip_key
    raise CommandError(
        f"no node named {name} with this fingerprint is waiting; compare it with `sudo wesher status` on that node, "
        "and if it is right, pass the long KEY that is shown there instead"
    )


def _make_proof_for_any_address(proof: str, fingerprint: str) -> str:
    """Return the `proof` in a form that fits any address. `fingerprint` is "" if the proof consists of the keys."""
    if fingerprint:
        return drop_address(fingerprint)
    return proof


def _refuse_taken_address(signing: Signing, name: str, address: Address, proof: str) -> None:
    """Raise CommandError if the address is another node's.

    `signing.approve` would refuse that address too. But this error also has the command that approves the node, with
    its `proof`, at a free address.
    """
    holder = signing.ledger.list_taken_addresses(name).get(address)
    if holder:
        arguments = f"{name} {proof} {signing.choose_address(name)}"
        raise CommandError(f"{address} belongs to {Name(holder)}; run: wesher-owner approve {arguments}")


def _find_address_to_set(net: Network, name: str, expected: Address, approved: Address) -> Address | None:
    """Return the `approved` address if the user must set it on the node by hand, or else None."""
    if approved == expected:  # the node has it already
        return None
    if is_derived(net, name.encode(), approved):  # the node can pick it by itself
        return None
    return approved


def _describe_preparations(file: MeshFile, name: str, address: Address | None) -> Iterator[str]:
    """Yield the lines that say what to set on a node before it is approved: the file's settings, and any `address`."""
    settings = file.select(name)
    arguments = [f"{BY_VARIABLE[variable].name}={value}" for variable, value in settings.items() if value]
    if address:
        arguments.append(f"address={address}")

    if arguments:
        yield f"This command does not log in to {name}. Before you sign, make sure that this has been run there:"
        yield f"    sudo wesher set {shlex.join(arguments)}"
    if not settings.get(ALLOW):
        yield f"The file has no access rules for {name}, so unless it has its own, {WIDE_OPEN} of it."
