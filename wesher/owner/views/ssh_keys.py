"""Advice on the ssh key that a lost computer or a leaving owner still has.

wesher-owner logs in to each node as root, and root there chooses the node's owners. So such a key is enough for
`owners replace`, whatever has been revoked. We can't tell which key it is, and leave its removal to the user.
"""

from __future__ import annotations

from wesher.common.mesh_file.inventory import Inventory


def advise_removing_ssh_key(inventory: Inventory, holder: str) -> list[str]:
    """Return the advice, with every ssh destination in the `inventory`, or nothing if there is none. `holder` starts a
    sentence, and says who may have the key."""
    destinations = sorted({login.destination for login in inventory.logins.values() if not login.is_local})
    if not destinations:
        return []
    return [
        f"{holder} an ssh key for the nodes. That is root there, and enough to take the mesh over.",
        f"Remove it from authorized_keys, or revoke it at your ssh CA, on: {', '.join(destinations)}",
    ]
