"""A dense stream of datagrams between two network namespaces, to find the briefest gap in a firewall or a tunnel."""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from tests.lab.namespaces import inside_network
from tests.lab.until import until

_DRAIN_S: Final = 2.0
_SO_RCVBUFFORCE: Final = 33


@dataclass
class Tally:
    """How many datagrams went to each port, and how many arrived at which."""

    sent: int = 0
    arrived: Counter[int] = field(default_factory=Counter)

    def is_arriving(self, port: int) -> bool:
        """Return whether any of the next 20 datagrams arrive there, after those that are on their way."""
        self._await_more()
        earlier_count = self.arrived[port]
        self._await_more()
        return self.arrived[port] > earlier_count

    def _await_more(self) -> None:
        goal = self.sent + 20
        until(lambda: self.sent >= goal, 10, "more datagrams are sent")


@contextmanager
def stream_datagrams(
    source_pid: int, target_pid: int, address: str, ports: Sequence[int], interval_s: float = 0.005
) -> Iterator[Tally]:
    """Send to each of the target's `ports` during the block. The tally is complete after it. A pid of 0 stands
    for this machine, which is only for tests in the VM."""
    tally = Tally()
    is_over = threading.Event()
    with ExitStack() as stack:
        sender = stack.enter_context(open_socket(source_pid))
        receivers = {port: stack.enter_context(open_socket(target_pid)) for port in ports}
        for port, receiver in receivers.items():
            receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 8 << 20)
            receiver.bind(("", port))

        def collect() -> None:
            for port, receiver in receivers.items():
                with suppress(BlockingIOError):
                    while receiver.recv(1, socket.MSG_DONTWAIT):
                        tally.arrived[port] += 1

        def send() -> None:
            while not is_over.wait(interval_s):
                tally.sent += 1
                for port in ports:
                    with suppress(OSError):  # counts as lost
                        sender.sendto(b"x", (address, port))
                collect()

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield tally
        finally:
            is_over.set()
            thread.join()
        time.sleep(_DRAIN_S)
        collect()
    print(f"{tally.sent} datagrams to each of the ports {ports}; arrived: {dict(tally.arrived)}")


def open_socket(pid: int, posing_as: str = "", kind: int = socket.SOCK_DGRAM) -> socket.socket:
    """Return a socket in the network namespace of a process. It can send from an address that the host doesn't have."""
    with ExitStack() as stack:
        if pid:
            stack.enter_context(inside_network(stack.enter_context(open(f"/proc/{pid}/ns/net", "rb")).fileno()))
        opened = socket.socket(type=kind)
    if posing_as:
        opened.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        opened.bind((posing_as, 0))
    return opened
