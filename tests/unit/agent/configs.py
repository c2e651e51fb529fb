"""An agent's configuration, with defaults for all that a test doesn't care about."""

from __future__ import annotations

from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import (
    Contact,
)

KEY = bytes(range(32))


def config(**changes: object) -> AgentConfig:
    """Return a configuration with these changes."""
    values = {
        "cluster_key": KEY,
        "join": (Contact("node-b", 0), Contact("fd00::1", 7946)),
        "init": False,
        "bind_addr": "0.0.0.0",
        "advertised_addr": bytes(10) + b"\xff\xff\xc0\x00\x02\x01",
        "is_advertised_addr_automatic": True,
        "guest_interfaces": {"eth0": False, "docker0": True},
        "is_relay": True,
        "allows_direct": True,
        "bind_iface": "",
        "cluster_port": 7946,
        "profile": "mesh",
        "meta_format": "auto",
        "retain_failed": 300.0,
        "forget_after": 259200.0,
        "interface": "wgoverlay",
        "state_file": "/var/lib/wesher/wgoverlay.json",
        "runtime_dir": "/run/wesher",
        "log_level": "info",
        "log_format": "text",
        "sandbox": "strict",
        "show_key": False,
        "has_separate_helper": False,
        "watchdog_interval": 60.0,
        "expected_pinned_options": (("interface", "wgoverlay"),),
    }
    return AgentConfig(**(values | changes))
