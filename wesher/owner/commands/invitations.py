"""`invite`, which prints a token for machines that wesher-owner doesn't log in to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from ipaddress import ip_network

from privhelper.bounds import Network
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.grants import Grant
from wesher.common.admission.statements import Statements
from wesher.common.admission.token import Invitation, encode_token
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.config.names import get_first_label
from wesher.common.config.options import describe_value
from wesher.common.host.clock import EPOCH_2020, format_date
from wesher.common.host.deadlines import describe_deadline
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import pool_statements
from wesher.owner.local.project import Project
from wesher.owner.rollout.signing import Decision, Signing, check_is_owner, require_net
from wesher.owner.signing.token_ranges import MAX_HOST_BITS
from wesher.owner.survey.hosts import excuse_future_nodes, survey_mesh
from wesher.owner.survey.tokens import Inviter
from wesher.owner.views.reach import describe_reach


def invite(project: Project, inviter: Inviter, name: str | None) -> None:
    """Print a token with which a machine joins, and then waits for `approve`. With a `name`, the token also has that
    node's settings from the file.

    Raises CommandError if a guest or an alias has that name, or if no node supplies a token.
    """
    file = project.read_trusted()
    inventory = file.inventory
    net = require_net(inventory)
    if name and name.lower() in inventory.guests:
        raise CommandError(f"{name} is already the name of a guest; choose another")
    if name and get_first_label(name) in file.aliases:
        raise CommandError(f"{get_first_label(name)} is already an alias in the mesh file; choose another name")

    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        nodes = census.list_running(facts)
        excuse_future_nodes(session, nodes)  # a failed login is no error if that machine has yet to join
        invitation = inviter.fetch(session, project.key, file, nodes)

    if not name:
        _show_token(invitation, file)
        terminal.say(
            "On the new host, run `sudo wesher set --file` with the mesh file, then `sudo wesher join` with the token.",
            "It prints the fingerprint for `wesher-owner approve`. Treat the token like a password.",
        )
        return

    name = inventory.find_node(name) or name  # as the file spells it
    certificates = Statements(pool_statements(nodes.values(), inventory.owner_keys, net)).certificates
    if any(certificate.name.lower() == name.lower() for certificate in certificates):
        terminal.warn(f"the mesh already has a node called {name}, and approving another machine would lock it out")
    terminal.say(*describe_reach([name], file, facts))
    if file.overlooks(name):
        terminal.warn(
            f'the file has no access rules for {name}, so it will refuse this token; add a section ["{name}"] with '
            "allow = [], and invite it again"
        )

    # An empty `allow` says that the node is open on purpose. Any other empty setting only has its default.
    in_file = file.select(name).with_values({"address": describe_value(inventory.addresses.get(name.lower()))})
    settings = [(BY_VARIABLE[variable].name, text) for variable, text in in_file.items() if text or variable == ALLOW]
    _show_token(replace(invitation, node_name=name, settings=tuple(settings)), file)
    terminal.say(
        "Send this token to the machine's user, who installs wesher, runs `sudo wesher join`, and pastes it there.",
        f"That prints the fingerprint for `wesher-owner approve {name}`. Treat the token like a password.",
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
        excuse_future_nodes(session, nodes)  # a failed login is no error if that machine has yet to join
        invitation = inviter.fetch(session, project.key, file, nodes)

        addresses = signing.ledger.choose_token_range(prefix, wanted, _list_used_networks(facts, inventory))
        # The grant is the token's right to approve these names and addresses.
        grant = Grant.make_unsigned(prefix, addresses, expires_at)
        key = encode_key(grant.public_key)
        until = f" until {format_date(expires_at)}" if expires_at else ""
        # A decision is a statement to sign, with its `line` for the owner's record and a `row` to show the user.
        decision = Decision(
            statement=grant.signed.statement,
            line=f"signed {prefix}* {grant.addresses} {key}",
            row=(f"admit{until}", f"any {prefix}*", grant.addresses, f"key {key}"),
        )

        if expires_at:
            terminal.say(f"The token will admit machines until {describe_deadline(EPOCH_2020 + expires_at)}.")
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
    all_members = census.list_others(census.list_running(facts).values(), known=())
    for member in all_members:
        networks.update(member.subnets)
    for address in inventory.addresses.values():
        networks.add(ip_network(address))
    return networks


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


def _show_token(invitation: Invitation, file: MeshFile) -> None:
    """Print the token. If the file has access rules, a machine can only use it once it has its own."""
    make_output_private()
    terminal.show(encode_token(replace(invitation, needs_rules=file.has_rules)))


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

    all_members = census.list_others(nodes.values(), known=())
    node_counts = Counter(member.token_key for member in all_members if member.is_live)
    rows_by_key = {}  # so that a token which several owners have signed gets a single row
    for token in tokens:
        key = encode_key(token.public_key)
        expiry = format_date(token.expires_at) if token.expires_at else "never"
        rows_by_key[key] = f"{Name(token.prefix)}*", token.addresses, key, node_counts[token.public_key], expiry
    terminal.show(terminal.Table(("FOR", "RANGE", "KEY", "NODES", "EXPIRES"), list(rows_by_key.values())))
