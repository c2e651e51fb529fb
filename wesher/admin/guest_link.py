"""The guests' WireGuard link on this host: choose its settings, and keep it and the firewall in step with its file.

The link belongs to the distribution's wg-quick@.service. Without systemd, wesher starts and stops the link itself, but
nothing brings it back after a reboot.

The link must never come up without its firewall rules, so `wesher gateway` runs first, and again afterwards for the
interlock, which needs the link. A drop-in has the service do that, because Ubuntu's AppArmor profile restricts what
wg-quick may run. Without systemd, it is up to wg-quick's hooks.
"""

from __future__ import annotations

import fcntl
import os
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address, ip_interface, ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Address, Network
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import InvitationData
from wesher.admin.control.daemon import Daemon
from wesher.common.config.options import GUESTS_FILE, parse_accepted_routes
from wesher.common.host.files import prepare_file, read_text
from wesher.common.host.programs import find_own_command, run_program
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.systemd import has_systemd
from wesher.common.wire.endpoint import is_private
from wesher.gateway import state, upkeep
from wesher.gateway.exits import is_catch_all
from wesher.gateway.guests import GUESTS_INTERFACE, GuestsLink, make_file, read_guests, read_link
from wesher.gateway.health import judge, read_plan_exits
from wesher.gateway.names import service as names
from wesher.gateway.rules import NAMES_PORT
from wesher.gateway.settings import adopt_running_rules, read_forwarding, read_overlays

SERVICE: Final = f"wg-quick@{GUESTS_INTERFACE}"
_DROP_IN_DIR: Final = f"/etc/systemd/system/{SERVICE}.service.d"
_DROP_IN: Final = f"{_DROP_IN_DIR}/wesher.conf"
_UAPI_SOCKET: Final = f"/run/wireguard/{GUESTS_INTERFACE}.sock"

_USERSPACE_VARIABLE: Final = "WG_QUICK_USERSPACE_IMPLEMENTATION"
"""Names the program that wg-quick runs, as root, if the kernel has no WireGuard; see cli/internal/guests.py."""

_DEFAULT_NETS: Final = {
    4: ("172.31.87.0/24", "192.168.187.0/24", "10.187.187.0/24"),
    6: ("fc57:6573:6865::/64",),  # outside fd00::/8, which is often the overlay net
}
"""Candidates for the guests' network, by IP version. The first free one is used: clouds and Docker also take parts of
172.16.0.0/12."""

_NAMES_START_S: Final = 20.0
_NAMES_TIMEOUT_S: Final = 2.0


class GuestTunnel(NamedTuple):
    """The tunnel to a guest, as WireGuard sees it. Both fields are None before the first handshake."""

    endpoint: str | None
    last_handshake_s: int | None


@contextmanager
def lock_file() -> Iterator[str]:
    """Lock the guests' file against other commands, and yield its text, which is empty if there are no guests.
    Raises CommandError."""
    if os.geteuid() != 0:
        raise CommandError("only root can manage guests; use sudo")
    try:
        lock = os.open(os.path.dirname(GUESTS_FILE), os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        raise _make_missing_error("wg-quick") from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield read_text(GUESTS_FILE)
    finally:
        os.close(lock)


def replace_file_and_apply(before: str, after: str) -> None:
    """Write the file's new text, and update the link, the service and the firewall to match. If that fails, roll
    everything back. Raises UserError."""
    _write_or_delete_file(after)
    try:
        _update_firewall()
        _update_link()
    except UserError:
        _write_or_delete_file(before)
        with suppress(UserError):
            _update_firewall()
        raise


def await_name_server(address: Address, before: str, after: str) -> None:
    """Wait until the name server answers. If it doesn't, go back to the file's text `before`, and raise UserError."""
    deadline = time.monotonic() + _NAMES_START_S
    while time.monotonic() < deadline:
        if names.is_answering(address, _NAMES_TIMEOUT_S):
            return
        time.sleep(0.2)
    if before:
        replace_file_and_apply(after, before)
    else:
        tear_down()
    see = f"sudo journalctl -u {names.SERVICE}" if has_systemd() else f"sudo ss -lntup sport = {NAMES_PORT}"
    raise CommandError(f"the guests' name server is not responding, so nothing was changed; see: {see}")


def tear_down() -> None:
    """Stop the link, disable its service, remove its file, and update the firewall. Raises UserError."""
    if has_systemd():
        _disable_service("--now")
    if is_up():  # somebody has started it without the service
        _run("wg-quick", "down", GUESTS_INTERFACE)
    _write_or_delete_file("")
    _update_firewall()


def _write_or_delete_file(text: str) -> None:
    try:
        if text:
            with prepare_file(GUESTS_FILE, text, mode=0o600) as commit:
                commit()
        else:
            with suppress(FileNotFoundError):
                os.unlink(GUESTS_FILE)
    except OSError as error:
        raise CommandError(f"{GUESTS_FILE} cannot be written: {error.strerror}; fix that and try again") from None


def _update_firewall() -> None:
    """Apply the configured forwarding, print any warnings, and start the services, as `wesher gateway` does."""
    upkeep.warn_and_start_services(upkeep.apply(read_forwarding(None, None)))


def _update_link() -> None:
    """Enable and start the link or, if it is up, sync its peers with the file without interrupting other guests."""
    if is_up():
        _run("wg", "syncconf", GUESTS_INTERFACE, "/dev/stdin", given=_run("wg-quick", "strip", GUESTS_INTERFACE))
    elif has_systemd():
        try:
            _enable_service()
            _run("systemctl", "restart", SERVICE)  # it may count as active if somebody has removed the link
        except CommandError:
            _disable_service()
            raise CommandError(
                f"{SERVICE}.service failed to start, so nothing was changed; see: sudo journalctl -u {SERVICE}"
            ) from None
    else:
        _run("wg-quick", "up", GUESTS_INTERFACE)


def renew_service() -> None:
    """Bring the service's drop-in up to date after an installation, and restart the link only if root is serving it.
    Raises UserError."""
    if os.path.exists(_DROP_IN):
        _write_drop_in("wesher")  # the installer itself runs from a directory that won't last
        _run("systemctl", "daemon-reload")
        if _is_served_by_root():
            _run("systemctl", "try-restart", SERVICE)


def _is_served_by_root() -> bool:
    """Return whether wg-quick has started wireguard-go without us. Its control socket belongs to its user."""
    with suppress(OSError):
        return os.lstat(_UAPI_SOCKET).st_uid == 0
    return False


def _enable_service() -> None:
    _write_drop_in(find_own_command())
    _run("systemctl", "enable", "--quiet", SERVICE)  # this also makes systemd read the drop-in


def _write_drop_in(wesher: str) -> None:
    lines = ["[Service]", *(f"ExecStart{when}={wesher} gateway" for when in ("Pre", "Post"))]
    lines.append(f"Environment={_USERSPACE_VARIABLE}={wesher}")
    try:
        os.makedirs(_DROP_IN_DIR, exist_ok=True)
        with prepare_file(_DROP_IN, "\n".join([*lines, ""])) as commit:
            commit()
    except OSError as error:
        raise UserError(f"{_DROP_IN} cannot be written: {error.strerror}; fix that and try again") from None


def _disable_service(*options: str) -> None:
    _run("systemctl", "disable", "--quiet", *options, SERVICE)
    with suppress(OSError):  # the administrator may have drop-ins of their own
        os.unlink(_DROP_IN)
        os.rmdir(_DROP_IN_DIR)
    _run("systemctl", "daemon-reload")


def describe_manual_start() -> str:
    """Return the command that brings the link up without systemd."""
    return f"{_USERSPACE_VARIABLE}={find_own_command()} wg-quick up {GUESTS_INTERFACE}"


def is_up() -> bool:
    return os.path.exists(f"/sys/class/net/{GUESTS_INTERFACE}")


def describe_link_down() -> str:
    start = f"systemctl start {SERVICE}" if has_systemd() else describe_manual_start()
    return f"the guests have no access, because their interface is down; run: sudo {start}"


def find_problems(text: str) -> Iterator[str]:
    """Yield what keeps the guests in the file's `text` from working, each with its fix."""
    try:
        if not is_up():
            yield describe_link_down()
            return
        if _is_served_by_root():
            start = f"systemctl restart {SERVICE}" if has_systemd() else describe_manual_start()
            yield f"the guests' wireguard-go runs as root; run: sudo wg-quick down {GUESTS_INTERFACE} && sudo {start}"
        if any(guest.names for guest in read_guests(text)) and not names.is_answering(
            read_link(text).address.ip, _NAMES_TIMEOUT_S
        ):
            yield "the guests' name server is not responding; run: sudo wesher gateway"
        if (applied := state.read_plan()) is not None and adopt_running_rules(applied) != applied:
            yield "this node's current access rules don't apply to its guests yet; run: sudo wesher gateway"
        plan = read_forwarding(None, None)
        exits = read_plan_exits(plan)
        yield from judge(replace(plan, overlays=[one._replace(subnets=()) for one in plan.overlays]), exits)[1]
    except (UserError, ValueError) as error:
        yield str(error)


def read_tunnels() -> dict[str, GuestTunnel]:
    """Return the tunnel of each guest by its public key. Raises CommandError."""
    if not is_up():
        return {}
    rows = [line.split("\t") for line in _run("wg", "show", GUESTS_INTERFACE, "dump").splitlines()[1:]]
    now = int(time.time())
    return {
        key: GuestTunnel(None if endpoint == "(none)" else endpoint, max(0, now - int(seen)) if int(seen) else None)
        for key, _, endpoint, _, seen, *_ in rows
    }


def find_public_host(daemon: Daemon) -> str:
    """Return the address that this node advertises, in brackets if it is IPv6. Raises CommandError if a phone can't
    reach it."""
    node = daemon.get(NodeStatus).node
    address = node.gossip_addr.ip
    if node.hidden or is_private(address):
        raise CommandError(
            f"phones cannot reach {(node.hidden and node.local_addr) or address}; run this on a public node, or pass "
            "--endpoint"
        )
    return f"[{address}]" if address.version == 6 else str(address)


def list_outer_addresses(daemon: Daemon, host: str) -> tuple[Network, ...]:
    """Return the public IPv4 addresses of this node and of the endpoint `host`. They may be those of a router, which
    shows its settings to whoever asks from the inside. A lying agent could only leave its own address out."""
    found = {daemon.get(NodeStatus).node.gossip_addr.ip}
    with suppress(OSError, UnicodeError):
        found |= {ip_address(info[4][0]) for info in socket.getaddrinfo(host, None, socket.AF_INET)}
    return tuple(ip_network(one) for one in sorted(found, key=int) if one.version == 4 and not is_private(one))


def list_mesh_networks(daemon: Daemon) -> tuple[Network, ...]:
    """Return the overlay net, followed by the subnets that this node advertises or accepts."""
    settings = daemon.settings
    overlay_net = settings.get("overlay-net", daemon.get(InvitationData).overlay_net)
    accepted = settings.get_text("accept-routes")
    found = [network for one in read_overlays() if one.interface == daemon.interface for network in one.subnets]
    found += [one.network for one in parse_accepted_routes(accepted)] if accepted else []
    return (overlay_net, *(network for network in dict.fromkeys(found) if network.network_address not in overlay_net))


def choose_net(wanted: Network | None, version: int, networks: Sequence[Network]) -> Network:
    """Return a network for the guests that overlaps no local route and none of `networks`. Raises CommandError."""
    taken = list(networks)
    for word in _run("ip", f"-{version}", "route", "show", "table", "all").split():
        with suppress(ValueError):
            if not is_catch_all(destination := ip_network(word)):
                taken.append(destination)
    possible = map(ip_network, _DEFAULT_NETS[version]) if wanted is None else (wanted,)
    for net in possible:
        if not any(net.overlaps(other) for other in taken):
            return net
    raise CommandError(
        f"this host or the mesh already uses {wanted or _DEFAULT_NETS[version][0]}; choose another network with --net"
    )


def make_initial_text(net: Network, port: int) -> str:
    """Return the text of a file without guests, in which this node has a new key and the first address of `net`."""
    own = ip_interface(f"{net[1]}/{net.prefixlen}")
    hook = "" if has_systemd() else f"{find_own_command()} gateway"
    return make_file(GuestsLink(generate_private_key(), own, port), hook)


def check_networks(link: GuestsLink, net: Network | None, reach: Sequence[Network]) -> None:
    """Raise CommandError if --net or --reach doesn't fit the existing link."""
    own = link.address.network
    if net not in (None, own):
        raise CommandError(f"the guests already have addresses from {own}; leave out --net")
    for network in reach:
        if network.version != own.version:
            raise CommandError(
                f"guests with an address from {own} cannot reach {network}; pass IPv{own.version} networks to --reach"
            )


def generate_private_key() -> str:
    return _run("wg", "genkey")


def derive_public_key(private_key: str) -> str:
    return _run("wg", "pubkey", given=private_key)


def _make_missing_error(program: str) -> CommandError:
    project = "iproute2" if program == "ip" else "wireguard-tools"
    return CommandError(f"{program} is not installed, but guests need it; install {project}")


def _run(*command: str, given: str = "") -> str:
    """Run a program and return its output. Raises CommandError."""
    try:
        done = run_program(*command, given=given, variables={_USERSPACE_VARIABLE: find_own_command()})
    except FileNotFoundError:
        raise _make_missing_error(command[0]) from None
    if done.returncode != 0:
        reasons = [line for line in done.stderr.splitlines() if line and not line.startswith("[")]  # wg-quick's steps
        reason = reasons[0] if reasons else f"exit status {done.returncode}"
        raise CommandError(f"the guest interface cannot be changed; {command[0]} {command[1]} reports: {reason}")
    return done.stdout.strip()
