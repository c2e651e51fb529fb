"""Send ssh to a node's overlay address, whatever the user's configuration says about where the host is."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from privhelper.bounds import Address
from wesher.owner.process import Unresponsive
from wesher.owner.remote import paths
from wesher.owner.remote.connection import Connection, Target


def redirect_to(address: Address, configuration: Mapping[str, str]) -> list[str]:
    """Return the options that make ssh connect to `address`, but still check the host key of the usual login.

    ssh would otherwise look that key up under the new address. `configuration` is what `ssh -G` says about the usual
    login.
    """
    hostname = configuration.get("hostname", "")
    port = configuration.get("port", "22")
    known_as = hostname if port == "22" else f"[{hostname}]:{port}"
    return [f"-oHostName={address}", f"-oHostKeyAlias={configuration.get('hostkeyalias') or known_as}"]


def suggest_login_through_mesh(name: str, address: Address) -> str:
    """Return a command that logs in to a node through the mesh, or "" if a plain `ssh NAME` does that already.

    On a computer that is a node, the hosts file leads `NAME` to the overlay `address`. But ssh never looks that name up
    if its configuration has a HostName or a proxy for it.
    """
    connection = Connection(Target(name), "", {})  # only to read ssh's configuration; it never logs in
    try:
        hostname = connection.configuration.get("hostname", name)
    except Unresponsive:  # without the configuration, we have nothing better to suggest
        return ""
    if not connection.proxy and (hostname.lower() == name.lower() or str(address) in paths.look_up(hostname)):
        return ""

    options = redirect_to(address, connection.configuration)
    if connection.proxy:
        options.append("-oProxyCommand=none")  # which overrides a ProxyJump too
    return shlex.join(["ssh", *options, name])
