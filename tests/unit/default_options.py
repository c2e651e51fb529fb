"""The default values of the options."""

from __future__ import annotations

from ipaddress import ip_network

from wesher.warden.options import Pinned

DEFAULTS = Pinned("node-a", ip_network("10.0.0.0/8"), "wgoverlay", 51820, 1420, 1000, 0, True, "/etc/hosts", "")
