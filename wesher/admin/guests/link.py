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
from base64 import b64decode
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address, ip_interface, ip_network
from typing import Final

from nacl.public import PrivateKey

from privhelper.bounds import Address, Network
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.guests.tunnels import GuestTunnel, parse_tunnel
from wesher.common.admission.encoding import encode_key
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.options import DEFAULT_USERS, GUESTS_FILE
from wesher.common.host import clock
from wesher.common.host.files import prepare_file, read_text, sync_directory
from wesher.common.host.programs import find_own_command, find_program, run_program, start_detached
from wesher.common.host.users import BadUsers, Credentials, choose_guests_user, resolve_users
from wesher.common.output.messages import CommandError, UserError
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import has_systemd
from wesher.common.waiting import retry
from wesher.common.wire.endpoint import is_private
from wesher.gateway import state, upkeep
from wesher.gateway.exit_filter import EXIT_FILTER_FILE, format_exit_filter, read_exit_filter
from wesher.gateway.guests import (
    GuestsLink,
    has_peers,
    make_file,
    read_claim,
    read_guests,
    read_link,
    remove_all_peers,
    remove_peers,
    select_peers,
)
from wesher.gateway.health import judge, read_plan_out_interfaces
from wesher.gateway.kernel_routes import is_catch_all
from wesher.gateway.names import service as names
from wesher.gateway.rules import NAMES_PORT
from wesher.gateway.running_rules import adopt_running_rules
from wesher.gateway.settings import read_forwarding

SERVICE: Final = f"wg-quick@{GUESTS_INTERFACE}"
_DROP_IN_DIR: Final = f"/etc/systemd/system/{SERVICE}.service.d"
_DROP_IN: Final = f"{_DROP_IN_DIR}/wesher.conf"
_UAPI_SOCKET: Final = f"/run/wireguard/{GUESTS_INTERFACE}.sock"
_LOCK_FILE: Final = "/run/wesher.guests.lock"

_PACKAGES: Final = {"wg": "wireguard-tools", "wg-quick": "wireguard-tools", "nft": "nftables", "ip": "iproute2"}
_INSTALLERS: Final = ("apt install", "dnf install", "zypper install", "pacman -S", "apk add")

_USERSPACE_VARIABLE: Final = "WG_QUICK_USERSPACE_IMPLEMENTATION"
"""Names the program that wg-quick runs, as root, if the kernel has no WireGuard; see cli/daemon/guests.py."""

_NAMES_START_S: Final = 20.0
_NAMES_TIMEOUT_S: Final = 2.0


@contextmanager
def lock_file() -> Iterator[str]:
    """Lock the guests' file against other commands, and yield its text, which is empty if there are no guests.
    Raises CommandError if this isn't root, or the lock file can't be opened."""
    if os.geteuid() != 0:
        raise CommandError("only root can manage guests; use sudo")
    try:
        lock = os.open(_LOCK_FILE, os.O_WRONLY | os.O_CREAT, 0o600)
    except OSError as error:
        raise CommandError(f"{_LOCK_FILE} cannot be written: {error.strerror}; fix that and try again") from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield read_text(GUESTS_FILE)
    finally:
        os.close(lock)


def serve(before: str, after: str) -> Sequence[str]:
    """Change the guests' file from `before` to `after`, update the link and the firewall to match, and return warnings.

    `before` is empty if there is no file yet. Access is withdrawn first and granted last, so nothing has to be rolled
    back if a step fails with UserError. Peers are added and removed one by one, since `wg syncconf` would make
    wireguard-go reopen its socket and lose packets.
    """
    link = read_link(after)
    wanted_peers = _list_peers(after)
    # Disconnect the peers that are no longer wanted, or whose address changes.
    disconnect(
        {key for key, addresses in read_routed_peers().items() if wanted_peers.get(key) not in addresses.split(",")}
    )

    # Stop the link if its key, address or port changes, or if there is no old file to tell. It is started again below.
    if is_up() and (not before or read_link(before) != link):
        save_file(before or after)  # wg-quick can't stop a link without a file
        _stop_link()

    save_file(after)
    warnings = _apply_forwarding()  # the link must never come up without its firewall rules
    if not is_up():
        _start_link()
        # Apply the forwarding again, because some routes can only be added while the link is up. Those routes cut the
        # guests off if the firewall rules are ever deleted (gateway/interlock.py).
        warnings = _apply_forwarding()  # these supersede the first call's warnings
    upkeep.warn_and_start_services(upkeep.Outcome())  # the watcher and the name server; the caller has the warnings

    # The whole section counts, because the administrator may have added a preshared key to it.
    if missing_keys := {key for key, _ in wanted_peers.items() - read_routed_peers().items()}:
        _run("wg", "addconf", GUESTS_INTERFACE, "/dev/stdin", given=select_peers(after, missing_keys))
    return warnings


def roll_back(before: str, after: str) -> None:
    """Undo `serve` as far as possible. If the link only came up for that change, it goes down again."""
    with suppress(UserError):
        if has_peers(before):
            serve(after, before)
            return
        try:
            _stop_link()
        finally:
            save_file(before)
        _update_firewall()


def cut_off(text: str, keys: Collection[str]) -> tuple[str, ...]:
    """Remove these peers from the link and from its file, which has this `text`, and return any warnings.

    Unlike `serve`, this works with a damaged file. If no guest is left, the link goes too, unless a mesh file has
    claimed it. Raises UserError if the file can't be written, but the guests are disconnected even then.
    """
    new_text = remove_peers(text, keys)
    if new_text == text:  # none of them is in the file, but they may still be on the running link
        disconnect(keys)
        return ()

    try:
        save_file(new_text)
    except UserError as error:
        raise make_unsaved_error(error) from None
    finally:
        disconnect(keys)

    # The guests are cut off by now, so a failure to update the firewall or to tear the link down is only a warning.
    try:
        if not has_peers(new_text) and not read_claim(new_text):
            _stop_link()
            save_file("")
        _update_firewall()
    except UserError as error:
        return (str(error),)
    return ()


def make_unsaved_error(cause: UserError) -> CommandError:
    return CommandError(f"the removed guests cannot connect here now, but that may not last, because {cause}")


def enforce_exit_filter(text: str, exit_filter: ExitFilter) -> None:
    """Save the exit's filter and, if the file's `text` has guests, update the firewall. Raises UserError if either
    fails."""
    _write_durably(EXIT_FILTER_FILE, format_exit_filter(exit_filter))
    if has_peers(text):
        _apply_forwarding()


def _apply_forwarding() -> Sequence[str]:
    """Set up the firewall rules and routes for the subnets and guests in this host's files, and return the warnings.

    A mesh with invalid settings causes no error, and keeps the subnets that it has now.
    """
    ignored_mistakes: list[UserError] = []
    forwarding = read_forwarding(interface=None, routes=None, mistakes=ignored_mistakes)
    return upkeep.apply(forwarding).warnings


def is_in_force(text: str) -> bool:
    """Return whether the link and the firewall have exactly the file's guests. Raises CommandError if wg fails, and
    ValueError if the `text` or the saved plan is damaged."""
    plan = state.read_plan()
    if read_routed_peers() != _list_peers(text):
        return False
    guests_in_firewall = plan.guests if plan else []
    if guests_in_firewall != read_guests(text):
        return False
    has_exit = any(guest.has_exit for guest in guests_in_firewall)
    return not has_exit or (plan is not None and plan.exit_filter == read_exit_filter())


def disconnect(keys: Collection[str]) -> None:
    """Remove these peers from the running link, which ends their sessions. Raises CommandError if any is left."""
    connected_keys = read_tunnels().keys() & keys
    if not connected_keys:
        return

    arguments = []
    for key in connected_keys:
        arguments += ["peer", key, "remove"]
    _run("wg", "set", GUESTS_INTERFACE, *arguments)
    if read_tunnels().keys() & keys:
        raise CommandError(f"a removed guest is still connected; run: sudo wg-quick down {GUESTS_INTERFACE}")


def _list_peers(text: str) -> dict[str, str]:
    """Return the allowed IPs of the guests in the file's `text`, by public key."""
    return {guest.public_key: str(ip_network(guest.address)) for guest in read_guests(text)}


def read_routed_peers() -> dict[str, str]:
    """Return the allowed IPs of the live peers that have any, by public key. A probe (rpc/probes.py) has none. Raises
    CommandError if wg fails."""
    return {key: tunnel.allowed_ips for key, tunnel in read_tunnels().items() if tunnel.allowed_ips}


def list_unrouted_peers() -> set[str]:
    """Return the keys of the live peers without allowed IPs. Raises CommandError if wg fails."""
    return {key for key, tunnel in read_tunnels().items() if not tunnel.allowed_ips}


def add_probe(key: str, preshared_key: str, lifetime_s: int) -> None:
    """Add a peer without allowed IPs to the running link, and start a timer that removes it. Raises CommandError if wg
    fails, and OSError if the timer can't be started."""
    removal = ("wg", "set", GUESTS_INTERFACE, "peer", key, "remove")
    start_detached("sh", "-c", f'sleep {lifetime_s}; exec "$@"', "sh", *removal)
    _run("wg", "set", GUESTS_INTERFACE, "peer", key, "preshared-key", "/dev/stdin", given=preshared_key)


def dismiss_guests_of(interface: str) -> bool:
    """Make the link dormant if the file of this mesh has claimed it, and return whether it has. Raises UserError if
    this isn't root, or `make_dormant` fails."""
    with lock_file() as text:
        claim = read_claim(text)
        if claim is None:
            return False
        claimant_settings = Instance.of_unit(claim.unit).read_settings()
        if claimant_settings.get_text("interface") != interface:
            return False
        make_dormant(text)
    return True


def make_dormant(text: str) -> None:
    """Stop the link, and keep only its key and settings from the file's `text`. Raises UserError if the link, the file
    or the firewall can't be changed."""
    _stop_link()
    save_file(remove_all_peers(text))
    # The warnings are ignored, because it is expected that the guests' network now has no route.
    _apply_forwarding()


def is_dormant(text: str) -> bool:
    """Return whether the file merely keeps the link's key, so that no device needs a new one if the node comes back."""
    return read_claim(text) is not None and not has_peers(text) and not is_up()


def require_unclaimed(text: str) -> None:
    """Check that no mesh file is using the link, and raise CommandError if one is. A dormant link counts as unused."""
    claim = read_claim(text)
    if claim and not is_dormant(text):
        raise CommandError(
            f"this host's guests belong to the mesh file of {claim.unit}.service; add this one there, with "
            "`wesher-owner guest add`, or choose another node"
        )


def await_name_server(address: Address, outcome: str = "") -> None:
    """Wait for the name server at this address. If it doesn't answer, raise CommandError, which says the `outcome`."""
    if not retry(_NAMES_START_S, lambda: names.is_answering(address, _NAMES_TIMEOUT_S)):
        log = f"sudo journalctl -u {names.SERVICE}" if has_systemd() else f"sudo ss -lntup sport = {NAMES_PORT}"
        raise CommandError(f"the guests' name server is not responding{outcome}; see: {log}")


def _stop_link() -> None:
    if has_systemd():
        _disable_service("--now")
    if is_up():  # somebody has started it without the service
        _run("wg-quick", "down", GUESTS_INTERFACE)


def save_file(text: str) -> None:
    """Write the guests' file, or delete it if the text is empty. Raises CommandError if that fails."""
    _write_durably(GUESTS_FILE, text)


def _write_durably(path: str, text: str) -> None:
    """Write a private file, or delete it if the text is empty. Raises CommandError if that fails."""
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        if text:
            with prepare_file(path, text, mode=0o600) as commit:
                commit()
        else:
            with suppress(FileNotFoundError):
                os.unlink(path)
        sync_directory(os.path.dirname(path))
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}; fix that and try again") from None


def _update_firewall() -> None:
    """Apply the configured forwarding, print any warnings, and start the services, as `wesher gateway` does."""
    outcome = upkeep.apply(read_forwarding(interface=None, routes=None))
    upkeep.warn_and_start_services(outcome)


def _start_link() -> None:
    if has_systemd():
        try:
            _write_drop_in(find_own_command())
            _run("systemctl", "enable", "--quiet", SERVICE)  # this also makes systemd read the drop-in
            # `start` would do nothing if somebody has removed the link while the service still counts as active.
            _run("systemctl", "restart", SERVICE)
        except CommandError:
            _disable_service()
            raise CommandError(
                f"{SERVICE}.service failed to start, so no guest can connect; see: sudo journalctl -u {SERVICE}"
            ) from None
    else:
        _run("wg-quick", "up", GUESTS_INTERFACE)


def renew_service() -> None:
    """Bring the service up to date after an installation. Raises UserError if its drop-in can't be written, or
    systemctl fails.

    The link only restarts if the recorder has no access to its wireguard-go, as when that is older than the record.
    Changing the socket's owner instead is no way out, because wireguard-go exits when that happens.
    """
    if not os.path.exists(_DROP_IN):
        return
    _write_drop_in("wesher")  # the installer itself runs from a directory that won't last
    _run("systemctl", "daemon-reload")

    with suppress(FileNotFoundError):  # the link is down, or the kernel's
        if os.lstat(_UAPI_SOCKET).st_uid != choose_socket_user(read_text(GUESTS_FILE)).uid:
            _run("systemctl", "try-restart", SERVICE)


def choose_socket_user(text: str) -> Credentials:
    """Return who may use the socket of the guests' wireguard-go besides root, given the `text` of their file.

    The recorder's lister asks it who is connected. That runs as the helper's user, whose CAP_NET_ADMIN would give it
    as much with the kernel's WireGuard.
    """
    claim = read_claim(text)
    name = Instance.of_unit(claim.unit).name if claim else ""
    try:
        _, helper = resolve_users(f"wesher-{name}:wesher-priv-{name}" if name else DEFAULT_USERS)
    except BadUsers:  # wesher isn't installed as a service
        return choose_guests_user()
    return helper


def _is_served_by_root() -> bool:
    """Return whether wg-quick has started wireguard-go without us. Its control socket belongs to its user."""
    with suppress(OSError):
        return os.lstat(_UAPI_SOCKET).st_uid == 0
    return False


def _write_drop_in(wesher: str) -> None:
    """Have wg-quick's service run `wesher gateway` before and after it starts. `wesher` is the command to run."""
    text = (
        "[Service]\n"
        f"ExecStartPre={wesher} gateway\n"
        f"ExecStartPost={wesher} gateway\n"
        f"Environment={_USERSPACE_VARIABLE}={wesher}\n"
    )
    try:
        os.makedirs(_DROP_IN_DIR, exist_ok=True)
        with prepare_file(_DROP_IN, text) as commit:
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


def measure_age_s() -> int | None:
    """Return for how long the link has existed at least, or None if it is down.

    sysfs dates a directory from its first lookup. That follows the link's start at once, but happens again if the
    kernel has dropped its caches.
    """
    try:
        age_s = time.time() - os.stat(f"/sys/class/net/{GUESTS_INTERFACE}").st_mtime
    except OSError:
        return None
    return max(0, int(min(age_s, clock.uptime())))  # the wall clock may have been set since


def describe_link_down() -> str:
    """Return the message that the guests' link is down, with the fix."""
    if has_systemd() and not os.path.exists(_DROP_IN) and read_claim(read_text(GUESTS_FILE)):
        return "the guests have no access, because their interface is not set up; run: wesher-owner apply"
    start = f"systemctl start {SERVICE}" if has_systemd() else describe_manual_start()
    return f"the guests have no access, because their interface is down; run: sudo {start}"


def find_problems(text: str) -> Iterator[str]:
    """Yield what keeps the guests in the file's `text` from working, each with its fix."""
    try:
        if is_up():
            yield from _find_link_problems(text)
            yield from _find_forwarding_problems()
        elif not is_dormant(text):
            yield describe_link_down()
    except (UserError, ValueError) as error:
        yield str(error)


def _find_link_problems(text: str) -> Iterator[str]:
    """Yield what is wrong with the running link and its name server."""
    if read_claim(text) and not is_in_force(text):
        yield "a change to this node's guests is incomplete; on the owner's computer, run: wesher-owner apply"

    if _is_served_by_root():
        start = f"systemctl restart {SERVICE}" if has_systemd() else describe_manual_start()
        yield f"the guests' wireguard-go runs as root; run: sudo wg-quick down {GUESTS_INTERFACE} && sudo {start}"

    needs_name_server = any(guest.names for guest in read_guests(text))
    if needs_name_server and not names.is_answering(read_link(text).address.ip, _NAMES_TIMEOUT_S):
        yield "the guests' name server is not responding; run: sudo wesher gateway"


def _find_forwarding_problems() -> Iterator[str]:
    """Yield a problem if the guests' access rules are out of date, and for each firewall that drops their packets."""
    applied_plan = state.read_plan()
    if applied_plan is not None and adopt_running_rules(applied_plan) != applied_plan:
        yield "this node's current access rules don't apply to its guests yet; run: sudo wesher gateway"

    plan = read_forwarding(interface=None, routes=None)
    exits = read_plan_out_interfaces(plan)
    # Without the subnets, only the guests' own traffic is judged.
    overlays = [overlay._replace(subnets=()) for overlay in plan.overlays]
    _, warnings = judge(replace(plan, overlays=overlays), exits)
    yield from warnings


def read_tunnels() -> dict[str, GuestTunnel]:
    """Return the tunnel of each guest by its public key. Raises CommandError if wg fails."""
    if not is_up():
        return {}
    lines = _run("wg", "show", GUESTS_INTERFACE, "dump").splitlines()

    tunnels = {}
    for line in lines[1:]:  # the first describes the link itself
        key, _preshared_key, *fields = line.split("\t")
        tunnels[key] = parse_tunnel(fields)
    return tunnels


def list_outer_addresses(daemon: Daemon, host: str, former: Collection[Network] = ()) -> tuple[Network, ...]:
    """Return the public IPv4 addresses of this node and of `host`, the endpoint that the guests connect to.

    Guests who use this node as their exit must not reach these addresses: they may be a router's, which shows its
    settings to whoever asks from the inside.

    This node's address comes from the agent. The worst that a hostile agent can do is keep that address off the list.
    If the agent or the resolver doesn't answer, the addresses that were listed before, `former`, are included.
    """
    addresses: set[Address] = set()
    networks: set[Network] = set()
    try:
        addresses.add(daemon.get(NodeStatus).node.gossip_addr.ip)
    except UserError:
        networks.update(former)

    try:
        for *_, socket_address in socket.getaddrinfo(host, None, socket.AF_INET):
            addresses.add(ip_address(socket_address[0]))
    except (OSError, UnicodeError):
        networks.update(former)

    for address in addresses:
        if address.version == 4 and not is_private(address):
            networks.add(ip_network(address))
    return tuple(sorted(networks, key=str))


def list_routed_networks(version: int) -> list[Network]:
    """Return the networks and addresses in this host's routes, other than the guests'. Raises CommandError if ip(8)
    fails."""
    networks = []
    for route in _run("ip", f"-{version}", "route", "show", "table", "all").splitlines():
        words = route.split()
        if GUESTS_INTERFACE in words:
            continue
        for word in words:
            with suppress(ValueError):
                networks.append(ip_network(word))
    return [network for network in networks if not is_catch_all(network)]


def make_initial_text(net: Network, port: int) -> str:
    """Return the text of a file without guests, in which this node has a new key and the first address of `net`."""
    address = ip_interface(f"{net[1]}/{net.prefixlen}")
    hook = "" if has_systemd() else f"{find_own_command()} gateway"
    return make_file(GuestsLink(generate_private_key(), address, port), hook)


def generate_private_key() -> str:
    return encode_key(bytes(PrivateKey.generate()))


def derive_public_key(private_key: str) -> str:
    """Raises CommandError for an invalid key, which can only be the one in the link's file."""
    try:
        return encode_key(bytes(PrivateKey(b64decode(private_key, validate=True)).public_key))
    except ValueError:
        raise CommandError(f"{GUESTS_FILE}: PrivateKey is not a WireGuard key; correct this line") from None


def require_programs() -> None:
    """Check that the programs that guests need are installed. Raises one CommandError for all that are missing."""
    missing = [program for program in _PACKAGES if not find_program(program)]
    if missing:
        raise _make_missing_error(*missing)


def describe_missing_programs() -> str:
    """Return the error of `require_programs`, or "" if nothing is missing."""
    try:
        require_programs()
    except CommandError as error:
        return str(error)
    return ""


def _make_missing_error(*programs: str) -> CommandError:
    """Return an error that names the first of the missing `programs`, and says how to install them all."""
    packages = " ".join(dict.fromkeys(_PACKAGES.get(program, program) for program in programs))

    fix = "install"
    for installer in _INSTALLERS:
        if find_program(installer.split()[0]):
            fix = f"run: sudo {installer}"
            break
    if "dnf" in fix:
        packages = packages.replace("iproute2", "iproute")
    return CommandError(f"{programs[0]} is not installed, but guests need it; {fix} {packages}")


def _run(*command: str, given: str = "") -> str:
    """Run a program with `given` as its input, and return its output. Raises CommandError if it is missing or fails."""
    try:
        done = run_program(*command, given=given, variables={_USERSPACE_VARIABLE: find_own_command()})
    except FileNotFoundError:
        raise _make_missing_error(command[0]) from None
    if done.returncode != 0:
        # wg-quick prints each of its steps in a line that starts with a bracket.
        reasons = [line for line in done.stderr.splitlines() if line and not line.startswith("[")]
        reason = reasons[0] if reasons else f"exit status {done.returncode}"
        raise CommandError(f"the guest interface cannot be changed; {command[0]} {command[1]} reports: {reason}")
    return done.stdout.strip()
