"""Using the files in dist/container as their readers would."""

from __future__ import annotations

import json
import re

from tests.deploy.machine import CHECKOUT
from tests.kubernetes.cluster import Cluster


def list_commands(file: str) -> list[str]:
    """Return the commands in the comment that opens a file."""
    return re.findall(r"(?m)^#   (\S.*)$", (CHECKOUT / "dist/container" / file).read_text())


def kustomize(cluster: Cluster, resource: str, **patches: dict[str, object]) -> None:
    """Edit ~/mesh so that it has `resource` in place of web.yaml, `patches` by kind, and wireguard-go."""
    entries = [
        {"target": {"kind": kind}, "patch": json.dumps({"kind": kind, "metadata": {"name": "any"}, **patch})}
        for kind, patch in patches.items()
    ]
    text = cluster.desk.run("cat ~/mesh/kustomization.yaml")
    text = text.replace("- web.yaml", f"- {resource}").replace("# - wireguard-go", "- wireguard-go")
    cluster.desk.write("~/mesh/kustomization.yaml", f"{text}patches: {json.dumps(entries)}\n")


def patch_application(command: list[str], **fields: object) -> dict[str, object]:
    """Return a patch that gives the example's container something to do."""
    return {"spec": {"template": {"spec": {"containers": [{"name": "app", "command": command, **fields}]}}}}
