"""The helper's entry point, `python -m privhelper`: enter the sandbox, and carry out commands until the warden is gone.

The launcher has opened every file descriptor, and blocked all signals that stop a node, because the warden still needs
us to take the node down. We have no log. Standard error leads to the warden, which logs it once we have exited.
"""

import errno
import json
import os
import socket
import traceback
from functools import partial
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Any, NoReturn

from privhelper.bounds import Bounds
from privhelper.commands import Commands
from privhelper.hosts import HostsFile, make_banner
from privhelper.netlink import Netlink, decode_changes, wait_until_readable
from privhelper.protocol import CONFIGURATION_FD, REPLY, receive_command
from privhelper.routing import Routing
from privhelper.sandbox import NET_ADMIN, NoSandbox, Sandbox, drop_privileges

if TYPE_CHECKING:
    from privhelper.keeper import Keeper
    from privhelper.wireguard_go import UserspaceDevice
    from privhelper.wireguard_kernel import KernelDevice

Configuration = dict[str, Any]
"""JSON from the launcher (wesher/launcher/helper/helper_start.py). Its `descriptors` are the file descriptors by name:

    warden                      the socket on which commands arrive
    routing                     an rtnetlink socket
    wireguard                   a generic netlink socket, or the connection to wireguard-go
    wireguard-go lifeline       with wireguard-go, a socket that we close when that exits, which the warden sees
    hosts                       the hosts file, if it is managed
    netfilter                   with access rules, the socket that owns their table
    rules                       root's file of new access rules, if this node can take them while it runs
    keeper, keeper's changes    netfilter sockets for requests and for notifications, if there is a `keeper`
    firewall                    the socket that owns a copy of the guard, which only has to stay open
"""


def main() -> NoReturn:
    """Exit with 0 when the warden has closed its socket, and with 1 after an error. Neither undoes anything."""
    status = 1
    try:
        with os.fdopen(CONFIGURATION_FD, "rb") as file:
            config = json.load(file)
        warden = _open_socket(config, "warden")
        commands = _build_commands(config)
        keeper = _build_keeper(config)

        sandbox = Sandbox(**config["sandbox"])
        drop_privileges([NET_ADMIN])
        warnings = [config["remark"], sandbox.restrict_files(), sandbox.restrict_calls()]
        _reply(warden, 0, "\n".join(filter(None, warnings)).encode())  # tells the warden that we are ready

        serve(warden, commands, keeper, config["descriptors"])
    except (EOFError, ConnectionError):
        status = 0
    except NoSandbox as error:
        os.write(2, str(error).encode())
    except Exception:
        os.write(2, traceback.format_exc().encode())
    os._exit(status)  # not sys.exit, whose cleanup needs more system calls


def serve(warden: socket.socket, commands: Commands, keeper: "Keeper | None", fds: dict[str, int]) -> NoReturn:
    """Answer commands. Raises EOFError or ConnectionError once the warden is gone, and ValueError if it sends a
    malformed command."""
    wait = wait_until_readable if keeper is None else keeper.keep_until_readable
    watched = [warden.fileno()]
    if "wireguard-go lifeline" in fds:
        watched.append(fds["wireguard"])  # it never speaks first, so this only becomes readable when it exits

    while True:
        readable = wait(watched)
        if fds["wireguard"] in readable:
            watched.remove(fds["wireguard"])
            os.close(fds["wireguard-go lifeline"])
            continue

        command, action, records = receive_command(partial(_receive, warden))
        try:
            result = commands.run(command, action, records)
        except OSError as error:
            _reply(warden, error.errno or errno.EIO, str(error.strerror).encode())
        else:
            _reply(warden, 0, result)


def _receive(warden: socket.socket, size: int) -> bytes:
    """Return exactly `size` bytes. With recv instead of recvmsg, the kernel drops any passed file descriptors."""
    data = bytearray()
    while len(data) < size:
        part = warden.recv(size - len(data))
        if not part:
            raise EOFError
        data += part
    return bytes(data)


def _reply(warden: socket.socket, error_number: int, result: bytes) -> None:
    warden.sendall(REPLY.pack(error_number, len(result)) + result)


def _build_commands(config: Configuration) -> Commands:
    fds = config["descriptors"]
    bounds = Bounds(
        overlay_net=ip_network(config["overlay_net"]),
        own_addresses=frozenset(map(ip_address, config["own_addresses"])),
        accepted_subnets=tuple(map(ip_network, config["accepted_subnets"])),
        advertised_subnets=tuple(map(ip_network, config["advertised_subnets"])),
        wireguard_port=config["wireguard_port"],
        node_name=config["node_name"],
        hosts_suffix=config["hosts_suffix"],
        extra_suffix=config["extra_suffix"],
    )
    routing = Routing(
        Netlink(_open_socket(config, "routing")),
        instance=config["instance"],
        overlay_net=bounds.overlay_net,
        link=config["link"],
        mtu=config["mtu"],
        keeps_link=config["keeps_link"],
    )
    hosts = HostsFile(fds["hosts"], make_banner(config["interface"])) if "hosts" in fds else None

    access = None
    if "netfilter" in fds:
        from privhelper.access import AccessTable  # noqa: PLC0415 - other nodes don't need it

        netfilter = Netlink(_open_socket(config, "netfilter"))
        access = AccessTable(netfilter, config["access_table"], config["node_sets"], fds.get("rules"))
    return Commands(bounds, _build_device(config), routing, hosts, access)


def _build_device(config: Configuration) -> "KernelDevice | UserspaceDevice":
    connection = _open_socket(config, "wireguard")
    if "wireguard-go lifeline" in config["descriptors"]:
        from privhelper.wireguard_go import UserspaceDevice  # noqa: PLC0415 - a node needs one of the two

        return UserspaceDevice(connection, config["wireguard_port"], config["keepalive"])

    from privhelper.wireguard_kernel import KernelDevice  # noqa: PLC0415 - a node needs one of the two

    return KernelDevice(
        Netlink(connection),
        family=config["family"],
        index=config["link"],
        port=config["wireguard_port"],
        keepalive=config["keepalive"],
        public_key=bytes.fromhex(config["public_key"]),
    )


def _build_keeper(config: Configuration) -> "Keeper | None":
    job = config["keeper"]
    if job is None:
        return None

    from privhelper.keeper import Keeper  # noqa: PLC0415 - under systemd, few nodes need it

    requests = Netlink(_open_socket(config, "keeper"))
    notifications = _open_socket(config, "keeper's changes")
    return Keeper(requests, notifications, job["table"], decode_changes(job["changes"]), job["stale_table"])


def _open_socket(config: Configuration, name: str) -> socket.socket:
    return socket.socket(fileno=config["descriptors"][name])


if __name__ == "__main__":
    main()
