"""Run real daemons with real WireGuard in network namespaces, without a change to the host."""

from tests.lab.backbone import Backbone
from tests.lab.clouds import Cloud
from tests.lab.host_firewall import close_firewall
from tests.lab.internet import make_public
from tests.lab.lab import Daemon, Lab, Node, wesher_command
from tests.lab.namespaces import children, command_line, processes_in
from tests.lab.pinging import Pinging
from tests.lab.routers import Kind, Router, connect_ipv6
from tests.lab.until import bound, until

__all__ = [
    "Backbone",
    "Cloud",
    "Kind",
    "Lab",
    "Node",
    "Pinging",
    "Daemon",
    "Router",
    "close_firewall",
    "connect_ipv6",
    "make_public",
    "until",
    "bound",
    "children",
    "command_line",
    "processes_in",
    "wesher_command",
]
