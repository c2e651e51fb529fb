"""Take away the copy of a node's firewall that the helper's socket owns, while the node keeps running."""

from __future__ import annotations

import os
import socket

from privhelper.access import commit
from privhelper.netlink import Netlink
from privhelper.sandbox import LIBC
from tests.lab import Node
from tests.lab.layouts import Running
from tests.lab.mesh import INTERFACE
from tests.lab.namespaces import inside
from tests.lab.processes import find_helper
from wesher.common.host import nftables
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.launcher.firewall.names import name_owned_table

_SYS_PIDFD_GETFD = 438  # the same on all architectures


def delete_owned_table(node: Node, running: Running) -> None:
    """Only the owning socket can delete the table, so this borrows the helper's sockets, as root can."""
    helper = find_helper(running.pid)
    process = os.pidfd_open(helper)
    try:
        for fd in os.listdir(f"/proc/{helper}/fd"):
            if not os.readlink(f"/proc/{helper}/fd/{fd}").startswith("socket:"):
                continue
            with socket.socket(fileno=LIBC.syscall(_SYS_PIDFD_GETFD, process, int(fd), 0)) as borrowed:
                if (borrowed.family, borrowed.proto) != (socket.AF_NETLINK, NETLINK_NETFILTER):
                    continue
                netfilter = Netlink(borrowed)
                table = name_owned_table(INTERFACE, netfilter.port)
                with inside(node.inside):
                    if nftables.has_table(table):
                        commit(netfilter, [nftables.delete_table(table)])
                        return
    finally:
        os.close(process)
    raise AssertionError("the helper owns no copy of the firewall")
