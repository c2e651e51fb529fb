"""The agent's sandbox, and what it allows.

    files    the state file; the control socket, only to remove it at the end; the resolver's files, only to read them;
             with `--routes`, the verdicts of `wesher gateway`, only to read them
    TCP      connections to the cluster port, which all members have, to the ports of `--join` and `--routes`, and to
             53, because the resolver gets long answers over TCP

The agent may read all of /etc, as far as its uid may. The reason is that the resolver's files are replaced by rename
when the network changes, but landlock's rules are for files, not for names. The real resolv.conf is often under /run,
so the agent may also read the directory in which it is.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final

from wesher.agent.config import FIRST_SOCKET_FD, AgentConfig
from wesher.gateway.verdicts import GATEWAY_DIR
from wesher.host.files import umask
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import (
    PreparedSandbox,
    prepare_sandbox,
)
from wesher.launcher.sandbox.profiles import AGENT_PROFILE

_RESOLV_CONF: Final = "/etc/resolv.conf"
_DNS_PORT: Final = 53


def build_grants(config: AgentConfig) -> Grants:
    """Return what the sandbox allows for this configuration."""
    ports = {contact.port for contact in config.join if contact.port} | {route.port for route in config.routes}
    resolver = os.path.dirname(_RESOLV_CONF), os.path.dirname(os.path.realpath(_RESOLV_CONF))
    return Grants(
        read=(*resolver, GATEWAY_DIR) if config.routes else resolver,
        write=(os.path.dirname(config.state_file),),
        remove=(config.runtime_dir,),
        tcp_ports=sorted({config.cluster_port, _DNS_PORT, *ports}),
    )


def prepare_agent_sandbox(config: AgentConfig) -> PreparedSandbox:
    """Make the agent's sandbox. Raises NoSandbox."""
    if config.routes:  # landlock can only grant what exists, and `wesher gateway` may run later
        with suppress(OSError), umask(0o022):
            os.mkdir(GATEWAY_DIR)
    return prepare_sandbox(config.sandbox, AGENT_PROFILE, build_grants(config))


def add_sandbox_to_config(config: AgentConfig, prepared: PreparedSandbox, socket_count: int) -> AgentConfig:
    """Return the configuration with the agent's sandbox, whose descriptors follow `socket_count` sockets. If the helper
    is separate, also add the sandbox's remark, which the agent then logs itself."""
    return replace(
        config,
        socket_count=socket_count,
        prepared_sandbox=asdict(prepared.to_sandbox(FIRST_SOCKET_FD + socket_count)),
        sandbox_remark=prepared.remark if config.has_separate_helper else None,
    )
