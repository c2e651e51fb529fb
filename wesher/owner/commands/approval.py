"""`approve`, for a machine that wesher-owner doesn't log in to."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from privhelper.bounds import Address
from wesher.common.admission.encoding import parse_node_keys
from wesher.common.admission.fingerprint import drop_address, matches_fingerprint, read_fingerprint
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.mesh_file.inventory import check_node_name
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.rollout.signing import Signing, check_is_owner, require_net
from wesher.owner.survey.hosts import excuse_future_nodes, survey_mesh
from wesher.owner.views.effects import WIDE_OPEN
from wesher.owner.views.reach import describe_reach
from wesher.warden.addressing import derive, is_derived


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

    # Try the edit in memory, so that a file that can't be edited stops us before we sign.
    project.read_trusted(edit=write_node)

    # Two addresses matter. The fingerprint covers the node's present one, which is derived from its name unless the
    # user has typed an address. The certificate gets the same one, unless the file assigns the node another.
    # The node moves by itself to an address that derives from its name, but any other must be set there by hand.
    net = require_net(inventory)
    present_address = address or derive(net, name.encode(), attempt=0)
    approved_address = address or inventory.addresses.get(name.lower(), present_address)
    file_assigns_other_address = approved_address != present_address
    finds_address_itself = not file_assigns_other_address or is_derived(net, name.encode(), approved_address)

    with project.open_session() as session:
        facts = survey_mesh(session, inventory)
        signing = Signing.open(project.key, inventory, census.list_running(facts))
        excuse_future_nodes(session, signing.nodes)  # it's no error if we can't log in to a machine that hasn't joined
        public_key, gossip_key = typed_keys or _find_keys(signing, name, fingerprint, present_address)

        # If another node has the address, suggest a command with a free one. If the file has assigned the address,
        # `signing.approve` reports the conflict instead.
        holder = signing.ledger.list_taken_addresses(name).get(approved_address)
        if holder and not file_assigns_other_address:
            proof_for_any_address = drop_address(fingerprint) if fingerprint else proof
            arguments = shlex.join([name, proof_for_any_address, str(signing.choose_address(name))])
            raise CommandError(f"{approved_address} belongs to {Name(holder)}; run: wesher-owner approve {arguments}")
        # `countersign` has the user sign even if another owner has approved this node already.
        signing.approve(name, public_key, gossip_key, approved_address, countersign=True)

        address_to_set_by_hand = None if finds_address_itself else approved_address
        preparations = _describe_preparations(file, name, address_to_set_by_hand)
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


def _describe_preparations(file: MeshFile, name: str, address: Address | None) -> Iterator[str]:
    """Yield the lines that tell the user what must be set on the node before it is approved, since we can't log in to
    set it: the file's settings, and the `address` if there is one."""
    settings = file.select(name)
    arguments = [f"{BY_VARIABLE[variable].name}={value}" for variable, value in settings.items() if value]
    if address:
        arguments.append(f"address={address}")

    if arguments:
        yield f"This command does not log in to {name}. Before you sign, make sure that this has been run there:"
        yield f"    sudo wesher set {shlex.join(arguments)}"
    if not file.select_policy(name).is_filtering:
        yield f"The file has no access rules for {name}, so unless it has its own, {WIDE_OPEN} of it."
