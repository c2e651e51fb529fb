"""Warn if a host's own firewall closes what the mesh file opens."""

from __future__ import annotations

from collections.abc import Mapping

from wesher.common.findings import Severity
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.owner import terminal
from wesher.owner.fleet.drift import predict_settings


def quote_closed_ports(file: MeshFile, facts: Mapping[str, Facts], *, with_notes: bool = False) -> None:
    """Warn where a node's own firewall closes a port that the file's rules or assertions open.

    The warnings contain the nodes' own words, so they are shown as quotes. Findings that are mere notes are only
    included `with_notes`.
    """
    for name, node_facts in facts.items():
        firewalls = node_facts.ingress  # those between the mesh's interface and the host's programs
        if firewalls is None:
            continue

        settings = predict_settings(file, node_facts)  # as they will be once the file is applied
        # While wesher itself still lets everything in, no fix may suggest relying on its rules instead of the firewall.
        runs_wide_open = node_facts.running is not None and Policy.of(node_facts.settings_in_force).is_wide_open
        findings = firewalls.judge(
            Policy.of(settings),
            has_owner=bool(settings.get_explicit("owner")),
            is_gateway=bool(settings.get_explicit("routes")),
            asserted=file.select_assertions(name, "must-allow"),
            is_in_force=not runs_wide_open,
        )
        warnings = [
            f"warning: {finding.text}" for finding in findings if with_notes or finding.severity is not Severity.NOTE
        ]
        terminal.quote(name, warnings)
