"""Sign again what an owner has signed, before that owner is removed or replaced.

The nodes forget all that a former owner has signed, including the revocations. But that owner may be hostile, or their
key may have been stolen, so nothing is repeated merely because it has their signature. The *leaver* is the owner who is
being removed, and `signing` is the batch of statements that the user is about to sign.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner.fleet import census
from wesher.owner.local.key import OwnerKey
from wesher.owner.rollout.signing import Signing

_REVOKED_BEFORE: Final = "a key that was revoked before"


def format_removal_arguments(owner: bytes) -> str:
    """Return the arguments with which `wesher set` drops this owner, and no other."""
    return f"--force owner-={describe_value((owner,))}"


def open_succession(
    key: OwnerKey, leaver: OwnerEntry, new_inventory: Inventory, nodes: Mapping[str, Running]
) -> Signing:
    """Open the batch in which the user signs in the leaver's place. Raises CommandError if the user is the leaver, or
    isn't an owner of every node."""
    own_key = key.read_public().key
    if own_key == leaver.key:
        raise CommandError("this is your own key; an owner who stays has to remove it, and sign in your place")
    unaware_nodes = [name for name, node in nodes.items() if own_key not in node.owners]
    if unaware_nodes:
        raise CommandError(
            f"your key is not an owner of {abbreviate_list(unaware_nodes)}; first pass it to "
            "`wesher-owner owners add`, or revoke a node that you don't trust"
        )

    # The batch skips whatever a remaining owner has signed already. That is only safe if every node accepts that
    # owner's signatures, so leave out the owners that some node lacks.
    successors = census.list_unanimous_owners(new_inventory.owners, nodes.values())
    return Signing.open(key, replace(new_inventory, owners=successors), nodes)


def revoke_again(signing: Signing, leaver: OwnerEntry, leavers_statements: Statements) -> None:
    """Revoke again the keys that no owner but the leaver has revoked.

    When an owner is removed, the nodes forget that owner's revocations, so a stolen machine could come back with its
    certificate.

    A key that is still in use is revoked too, but the user is warned before signing. The mesh as a whole has never
    accepted that revocation, so the leaver may have set a trap:

    1. Most nodes have dropped the leaver as an owner already, but node A hasn't.
    2. The leaver revokes the key of a good node B. Only A accepts that revocation.
    3. We find the revocation on A and sign it again. Every node accepts our signature, and locks B out.
    """
    statements = signing.ledger.statements
    nodes = signing.nodes.values()
    labels = {member.public_key: f"{member.name}, as the nodes call it" for member in census.chain_members(nodes)}

    keys_in_use = {node.public_key for node in nodes}
    keys_in_use.update(approval.public_key for approval in statements.approvals.values())

    for key in leavers_statements.revoked:
        if key in statements.revoked:  # an owner who stays has revoked it too
            continue

        # The user sees each key with the names that it was signed for. If we know of none, this label is shown instead.
        fallback_label = labels.get(key, _REVOKED_BEFORE)
        signing.revoke(encode_key(key), unknown=fallback_label)
        if key in keys_in_use:
            signing.warnings.append(
                f"the key {encode_key(key)} is still in use, and this locks it out for good. To drop the owner from a "
                f"node without signing anything, run: wesher-owner run NODE set {format_removal_arguments(leaver.key)}"
            )


def approve_again(signing: Signing, leavers_statements: Statements) -> list[Certificate]:
    """Renew the approvals that no owner but the leaver has signed, and return the certificates that aren't renewed.

    The leaver may have approved a machine of their own under a node's name. So a certificate is only renewed if we have
    logged in to the node with that name, and the node has reported the certificate's key.
    """
    lapsing = []
    renewed_names = set()  # a node may have several certificates, but needs just one new approval
    for certificate in leavers_statements.certificates:
        name = certificate.name
        is_revoked = certificate.public_key in signing.ledger.statements.revoked
        if is_revoked:
            continue
        if signing.find_certificate(name, certificate.public_key):  # an owner who stays has approved it too
            continue

        node = signing.nodes.get(name)
        if node is None or node.public_key != certificate.public_key:
            lapsing.append(certificate)
        elif name not in renewed_names:
            signing.approve_in_place(name, node)
            renewed_names.add(name)
    return lapsing


def sign_anew(signing: Signing, old_key: OwnerKey, former_statements: Statements) -> None:
    """Fill the batch that the user's new key signs when it replaces the former owners.

    The batch gets an approval for each node that stays, and repeats all the former owners' revocations. Without the
    revocations, nodes that were renamed or stolen would reappear as failed members.

    Each node is checked against two sources. The record of the user's `old_key` is trusted, because the user's own
    commands have written it. The former certificates aren't, because an attacker may have signed them with a stolen
    owner key, so a conflict with one merely adds a warning.

    Raises CommandError if a node's key is revoked, or if the record says that the key belongs to another node.
    """
    net = signing.ledger.net
    old_record = old_key.read_record(net)
    revoked_keys = old_record.revoked | {encode_key(key) for key in former_statements.revoked}

    # The old record also has entries that involve no signature: revoked guests, and the addresses that the user has
    # given for nodes with --at. These are just copied to the new key's record.
    lines = [f"revoked-guest {key}" for key in sorted(old_record.revoked_guests)]
    lines += [f"at {contact} {key}" for key, contact in old_record.contacts.items()]
    signing.key.add_to_record(net, lines)

    for name, node in signing.nodes.items():
        key = encode_key(node.public_key or b"")
        if key in revoked_keys:
            raise CommandError(f"the key of {name} was revoked; leave it out, by naming the nodes to keep")
        holder = old_record.names.get(key, name)
        if holder != name:
            raise CommandError(f"{name} has the key of {Name(holder)}; leave it out, by naming the nodes to keep")

    # Repeat the revocations that the new key hasn't signed yet, and copy the names of those keys into its record.
    revoked_already = {encode_key(key) for key in signing.ledger.statements.revoked}
    for key in sorted(revoked_keys - revoked_already):
        if key in old_record.names:
            line = f"signed {old_record.names[key]} {key}"
            signing.ledger.record.add(line)
            signing.key.add_to_record(net, [line])
        signing.revoke(key, unknown=_REVOKED_BEFORE)

    # Approve each node where it is, with a warning if its key had no approval, or if its address was another node's.
    certificates = former_statements.certificates
    formerly_approved = {(certificate.name, certificate.public_key) for certificate in certificates}
    recorded_holders = {
        address: old_record.names[key] for address, key in old_record.keys.items() if key not in revoked_keys
    }
    for name, node in signing.nodes.items():
        if (name, node.public_key) not in formerly_approved and not signing.find_certificate(name, node.public_key):
            signing.warnings.append(f"no approval is known for the key of {name}; make sure that it was not revoked")
        certified_holders = {other.address: other.name for other in certificates if other.name != name}
        signing.approve_in_place(name, node, former_holders=certified_holders | recorded_holders)
