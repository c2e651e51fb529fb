"""Find the real cause of a failed login, and what to do about it.

A `probe` is the outcome of our first command on a host, a script that learns how to become root there. A host's
`route` is its own connection, followed by those to its jump hosts. A proxy is *opaque* if it is a ProxyCommand other
than a plain jump host, so that we can't tell where it connects.

A server or an opaque proxy could fake the prompt for the user's passphrase. Their prompts are therefore turned off,
unless the user lists the host in WESHER_OWNER_PROMPTS (`allows_prompts`).
"""

from __future__ import annotations

import os
import re
from typing import Final

from wesher.common.mesh_file.inventory import Inventory
from wesher.owner.local.this_node import find_held_address, find_local_name, find_local_peer
from wesher.owner.process import Outcome
from wesher.owner.remote.connection import REFUSED, SSH_FAILED
from wesher.owner.remote.own_tunnel import explain_own_exit
from wesher.owner.remote.ssh import Host, HostError, Root, Unreachable

PROMPTS_VARIABLE: Final = "WESHER_OWNER_PROMPTS"
NO_GREETING: Final = "timed out during banner exchange"

_NO_CONNECTION: Final = re.compile(
    "timed out|No route to host|Network is unreachable|Connection refused|Could not resolve"
    "|no answer within|its jump host"
)
_NO_PATH: Final = re.compile("connect to host .*(?:timed out|No route|unreachable)")
_NO_ANSWER: Final = re.compile(
    r"ssh: connect to host (?P<host>[\w.:-]+) port (?P<port>[0-9]+): .*(?:timed out|No route)", re.ASCII
)
_DROPPED: Final = re.compile("_exchange_identification|Connection (closed|reset) by")

_SUDO_FIXES: Final = {
    "must have a tty": "remove requiretty from its sudoers file",
    "not in the sudoers|is not allowed to|may not run sudo|I can't do that": "give your user full sudo rights",
    "setuid bit|nosuid|no new privileges": "repair sudo",
}


def may_need_terminal(host: Host, probe: Outcome) -> bool:
    """Return whether a login that has failed without the terminal is worth repeating with it.

    It is if ssh may have a question, such as for a passphrase or about a new host key, and is allowed to ask. It isn't
    if ssh has got no connection at all.
    """
    may_ask = any(hop.may_have_terminal for hop in host.route)
    if not may_ask or probe.status != SSH_FAILED:
        return False
    return not _NO_CONNECTION.search(probe.errors) and not _is_dropped(probe)


def may_be_limited(host: Host, probe: Outcome, *, any_works: bool) -> bool:
    """Return whether a login may only have failed because of a limit on logins, so that waiting could help.

    A rate limit looks like a closed port, and sshd's MaxStartups like a dropped connection. An opaque proxy that fails
    silently looks like the latter too, so behind such a proxy, a drop only counts if another login works (`any_works`).
    """
    is_busy = _is_dropped(probe) and (any_works or not has_opaque_proxy(host))
    return probe.status == SSH_FAILED and (is_busy or bool(REFUSED.search(probe.errors)))


def _is_dropped(probe: Outcome) -> bool:
    """Return whether ssh has only said that the other end has closed the connection."""
    return bool(probe.error_lines) and all(map(_DROPPED.search, probe.error_lines))


def has_opaque_proxy(host: Host) -> bool:
    """Return whether the login goes through a ProxyCommand that is more than a plain jump host."""
    return any(hop.is_opaque for hop in host.route)


def judge_probe(host: Host, probe: Outcome, trusted: Inventory) -> Root:
    """Return how to become root, by the outcome of `Host.probe`. Raises HostError, with a fix, if that is impossible.

    The `trusted` inventory only serves to explain a failure: if this computer is a guest in it, and sends its traffic
    through an exit node, that may have broken the login.
    """
    if probe.status == SSH_FAILED:
        explanation = _explain_own_tunnel(host, probe.errors, trusted) or _explain_ssh(host, probe.errors)
        raise Unreachable(*probe.error_lines, explanation)

    has_run_script = probe.status in tuple(Root)  # the probe's script always exits with a value of `Root`
    if not has_run_script:
        raise HostError(
            *probe.output.decode(errors="replace").splitlines()[:3],
            *probe.error_lines[:3],
            "it accepts the login, but does not run commands; use an account that has a shell, and no ForceCommand or "
            "command= in authorized_keys",
        )
    if probe.status == Root.NO_SUDO:
        raise HostError(f"sudo is not installed; log in as root@{host.login.host}")
    if probe.status == Root.PASSWORD:
        check_sudo(host, probe)  # the script gives this status for any failure of sudo, even if no password helps
    return Root(probe.status)


def check_sudo(host: Host, done: Outcome) -> None:
    """Look through sudo's errors for a cause against which no password would help, and raise HostError with its fix."""
    for symptom, fix in _SUDO_FIXES.items():
        if re.search(symptom, done.errors):
            raise HostError(*done.error_lines, f"cannot become root; {fix}, or log in as root@{host.login.host}")


def _explain_own_tunnel(host: Host, errors: str, trusted: Inventory) -> str:
    """Return the cause and the fix if ssh may have got no connection because this computer is a guest, and sends its
    traffic through an exit node. Otherwise return ""."""
    if "Could not resolve hostname" in errors:  # the exit can break DNS queries too
        return explain_own_exit(host, trusted, is_resolved=False)
    if _NO_PATH.search(errors):
        return explain_own_exit(host, trusted, is_resolved=True)
    return ""


def _explain_ssh(host: Host, errors: str) -> str:
    """Return the likeliest cause of a failed login, with its fix, from ssh's `errors`."""
    # The user is only asked for consent if a login may lead to or through a host that is being revoked. Even with
    # consent, such a login needs a key and known host keys, so these restrictions are the likeliest cause.
    is_restricted = host.connection.has_consent
    if is_restricted:
        return (
            "a host that may be locked out only gets a login with a key, and all host keys from there on must be "
            f"known; if that fails, give {host.login.destination} another route in your ssh configuration"
        )
    if explanation := _explain_disabled_prompts(host, errors):
        return explanation
    if NO_GREETING in errors:
        return "its sshd does not answer; if it is only slow, give it a longer ConnectTimeout in your ssh configuration"
    if refusal := re.search(r"Permission denied \((.*)\)", errors):
        return _explain_refusal(host, methods=refusal[1])

    if host.login.host in (os.uname().nodename, find_local_name()):
        return f"cannot log in; for this computer, write {host.name}=local, which needs no ssh"
    if "Could not resolve hostname" in errors:
        return f"ssh cannot find {host.login.host}; name each host as you do for ssh, or write local for this computer"
    if no_answer := _NO_ANSWER.search(errors):
        explanation = _explain_no_answer(host, tried=no_answer["host"], port=no_answer["port"])
        if explanation:
            return explanation
    return f"cannot log in; try again once this works: ssh {host.login.destination}"


def _explain_disabled_prompts(host: Host, errors: str) -> str:
    """Return the cause and the fix if the login may have failed because its prompts are turned off, or else ""."""
    if host.connection.allows_prompts:
        return ""
    fix = _suggest_allowing_prompts(host)
    if "no answer within" in errors and host.route:  # our own timeout, on a login that uses ssh
        return f"the login did not finish; if it waits for you, as in a browser, let it show its prompts: {fix}"
    if has_opaque_proxy(host) and not _NO_CONNECTION.search(errors):
        return (
            f"ssh may not ask you anything behind this proxy; if `ssh {host.login.destination}` does, and you trust "
            f"the proxy's prompts, {fix}"
        )
    return ""


def _explain_refusal(host: Host, methods: str) -> str:
    """Return the fix for a refused login. ssh ends its error with the `methods` that the host would accept."""
    if host.connection.allows_prompts or "keyboard-interactive" not in methods:
        return "it refused the login; check your user name and key"
    fix = _suggest_allowing_prompts(host)
    if methods == "keyboard-interactive":
        return f"it requires an interactive login, such as a second factor; to allow its prompts, {fix}"
    return f"it refused the login; check your user name and key or, if it normally prompts you, {fix}"


def _suggest_allowing_prompts(host: Host) -> str:
    """Return how to add this host to those whose prompts the user has allowed."""
    listed = os.environ.get(PROMPTS_VARIABLE)
    value = f"{listed},{host.name}" if listed else host.name
    return f"set {PROMPTS_VARIABLE}={value}"


def _explain_no_answer(host: Host, tried: str, port: str) -> str:
    """Return why ssh got no answer, with the fix, if the name or address that it has `tried` leads into the mesh.
    Otherwise return "".

    If this computer is a node, wesher writes each peer's name and overlay address into the hosts file. The entry stays
    while the peer is away, so ssh keeps trying the overlay address, and never asks the DNS for another.
    """
    address_in_hosts_file = find_held_address(tried)
    peer = find_local_peer(address_in_hosts_file or tried)
    if peer is not None and peer.is_alive:
        return (
            f"{peer.name} is in the mesh, but its port {port} does not answer; if it has just started, try again; "
            f"otherwise its firewall or an access rule may be in the way, so run: sudo wesher why {peer.name}:{port}"
        )

    fix = _suggest_outside_login(host, tried, is_in_hosts_file=bool(address_in_hosts_file))
    if peer is not None:  # known, but not alive
        return f"{peer.name} is offline, was rebuilt, or has no contact with this computer; {fix}"
    if address_in_hosts_file:  # the entry has outlived its peer
        return f"the name {tried} still points into the mesh, but has no tunnel here; {fix}"
    return ""


def _suggest_outside_login(host: Host, tried: str, *, is_in_hosts_file: bool) -> str:
    """Return how to log in without the mesh, to a host that ssh has looked for under the name or address `tried`."""
    fix = (
        "to log in from outside the mesh, make the host's own address its ssh in the mesh file "
        f"(with add, you can write {host.name}=ADDRESS)"
    )
    if is_in_hosts_file:
        fix += f" or, if the DNS knows it, run: sudo wesher release-name {tried}"
    return fix
