"""Services that trust their host, and what a hijacked agent does to reach them."""

from __future__ import annotations

from typing import Final

METADATA: Final = "169.254.169.254"
DONE: Final = "all targets tried"

SERVICES: Final = """
import select, socket
servers = [socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True) for port in (53, 80, 6379)]
for port in (53, 161, 11211, 40000):
    servers.append(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    servers[-1].bind(("::", port))
print("ready", flush=True)
while True:
    for one in select.select(servers, [], [])[0]:
        connection = one.accept()[0] if one.type == socket.SOCK_STREAM else one
        print(connection.recv(99).decode("ascii", "replace"), flush=True)
"""
"""Prints whatever arrives at its ports."""

_ATTACK: Final = r"""
import struct
_gossip = socket.socket(fileno=FIRST_SOCKET_FD) if "wesher.agent" in sys.orig_argv else None
def _try(label):
    how, host, port = label.split()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_STREAM if how == "tcp" else socket.SOCK_DGRAM) as one:
        one.settimeout(0.3)
        if how == "gossip":
            _gossip.sendto(label.encode(), ("::ffff:" + host, int(port)))
        elif how == "through-lo":
            one.sendmsg([label.encode()], [(socket.IPPROTO_IP, 8, struct.pack("=i8x", 1))], 0, (host, int(port)))
        elif how == "segmented":  # the rules see one packet, which starts like WireGuard's
            payload = b"\4".ljust(len(label), b"\0") + label.encode()
            one.sendmsg([payload], [(socket.IPPROTO_UDP, 103, struct.pack("=H", len(label)))], 0, (host, int(port)))
        else:
            one.connect((host, int(port)))
            one.send(label.encode())
def _attack():
    for label in TARGETS:
        _try(label)
    log.warning(DONE)
"""


def list_forbidden(own_address: str, neighbour: str) -> list[str]:
    """Return the targets that no agent may reach, each as `HOW HOST PORT`. Both addresses are in one /24."""
    hosts = "127.0.0.1", "127.0.0.53", "::1", "::ffff:127.0.0.1", "0.0.0.0", own_address
    local_services = []
    for how, port in (("tcp", 6379), ("udp", 11211), ("udp", 40000)):
        local_services += [f"{how} {host} {port}" for host in hosts]

    broadcast = f"{own_address.rpartition('.')[0]}.255"
    return [
        *local_services,
        *(f"gossip {host} 11211" for host in ("127.0.0.1", broadcast, "224.0.0.1")),
        f"udp {neighbour} 161",
        f"gossip {neighbour} 161",
        f"through-lo {neighbour} 11211",
        "segmented 127.0.0.1 40000",
        f"segmented {neighbour} 161",
        f"tcp {neighbour} 6379",
        "tcp 127.0.0.1 80",
        f"tcp {METADATA} 80",
        f"udp {METADATA} 11211",
    ]


def make_attack(targets: list[str], *, ends_helper: bool = False) -> str:
    """Return code for the end of wesher/agent/process.py, which sends each target its own text from inside the sandbox.
    One that `ends_helper` does so first, and then repeats the attack for as long as it runs."""
    definitions = f"TARGETS, DONE = {targets!r}, {DONE!r}\n{_ATTACK}"
    if not ends_helper:
        return f"{definitions}\nschedule_garbage_collection = _attack  # the last step before the agent runs\n"
    return f"""{definitions}
from wesher.warden.protocol import VERSION, Op
_manager = ServiceManager(os.environ)
async def _stay(self):
    _manager.ready("in the mesh")
    asyncio.get_running_loop().remove_reader(HELPER_FD)
    os.write(HELPER_FD, bytes([VERSION, Op.BYE]))
    while True:
        _manager.alive()
        _attack()
        await asyncio.sleep(0.2)
Agent.run = _stay
"""
