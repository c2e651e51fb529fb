"""The nodes that have left the mesh, and taken their records with them. Neither the mesh file nor a revocation says
when a node was there, so we ask a few *witnesses*, whose recorders note each node that their helper knows."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from privhelper.bounds import Address
from wesher.common.admission.statements import Statements
from wesher.common.connections.entries import Excerpt, Gap, SearchRecord, Seen
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet import census

MAX_WITNESSES: Final = 8
"""Each lists every node. It takes several, because one that was off has missed whoever came and went meanwhile."""

UNKNOWN_NODE: Final = "*"


def choose_witnesses(facts: Mapping[str, Facts]) -> list[str]:
    """Return some of the nodes that keep a record, and know the others' names."""
    witnesses = []
    for name, node in facts.items():
        if node.running is not None and node.running.allow and not node.saved_settings.parse("no-etc-hosts"):
            witnesses.append(name)
    return witnesses[:MAX_WITNESSES]


def list_former_nodes(
    file: MeshFile,
    facts: Mapping[str, Facts],
    testimonies: Collection[Excerpt],
    question: SearchRecord,
    *,
    targets: Sequence[str],
    covered: Collection[str],
    now: int,
) -> Iterator[tuple[str, Gap]]:
    """Yield each former node whose record may have had an answer to the `question`, with the time for which it was in
    the mesh. UNKNOWN_NODE stands for all of them in the time that no witness remembers.

    testimonies   the answers of the witnesses
    targets       the patterns of the nodes in question
    covered       the present nodes whose record, or the lack of it, is part of the answer
    """
    inventory = file.inventory
    nodes = census.list_running(facts)
    holders: dict[Address | None, str] = {node.address: name for name, node in nodes.items()}
    holders |= {member.address: member.name.raw for member in census.list_others(nodes.values(), known=nodes)}
    without_address = set(covered).difference(holders.values())
    revoked = {member.address: member for member in census.chain_members(nodes.values()) if member.state == "revoked"}

    statements = Statements()
    if inventory.net is not None:
        statements = Statements(census.pool_statements(nodes.values(), inventory.owner_keys, inventory.net))
    tokens = statements.tokens

    remembered_since = now
    stays: dict[tuple[str, Address], tuple[int, int]] = {}
    for excerpt in testimonies:
        if excerpt.surroundings is None:
            continue
        lapses = [gap.last for gap in excerpt.gaps if gap.reason in ("stopped", "clock", "skew")]
        remembered_since = min(remembered_since, max([excerpt.surroundings.since, *lapses]))
        for sighting in excerpt.surroundings.select(Seen.NODE):
            if sighting.name is not None:
                key = sighting.name.raw, sighting.network.network_address
                first, last = stays.get(key, (now, 0))
                stays[key] = min(first, sighting.first), max(last, now if sighting.last is None else sighting.last)

    is_about_one_address = inventory.net is not None and question.destination and question.destination in inventory.net
    for (name, address), (first, last) in stays.items():
        # A renamed node keeps its record, and one that has taken another's address has a gap before its own start.
        holder = holders.get(address)
        if holder in covered or name in without_address:
            continue
        if is_about_one_address and address != question.destination:
            continue

        # Any other node matters if it may have been a gateway or a hub. Only for a few days do the agents remember.
        has_routes = bool(file.select_written(name).list_subnets("routes"))
        if holder is not None:
            may_have_forwarded = False
        elif address in revoked:
            may_have_forwarded = has_routes or bool(revoked[address].subnets)
        else:
            is_instance = any(address in token.addresses for token in tokens)
            may_have_forwarded = has_routes or not is_instance
        if matches(targets, name) or may_have_forwarded:
            yield name, Gap(first=max(first, question.since), last=min(last, now), reason="former")

    # A node that an owner has approved is listed until it is revoked.
    if remembered_since > question.since and (revoked or statements.revoked or tokens):
        yield UNKNOWN_NODE, Gap(first=question.since, last=remembered_since, reason="forgotten")
