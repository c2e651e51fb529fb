"""The agent's sandbox, and what it allows.

    files    write the state file, remove the control socket on exit, and read the resolver's files;
             with --routes, read the verdicts of `wesher gateway`
    TCP      connect to the cluster port, to the ports in --join and --routes, and to 53 for long DNS answers;
             egress.py narrows that down, and covers UDP

Landlock rules follow files rather than names, and the resolver's files are replaced by rename whenever the network
changes. The agent therefore gets to read whatever its uid can in /etc, and in the directory of the real resolv.conf,
which is often under /run.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from typing import Final

from wesher.common.config.agent import FIRST_SOCKET_FD, AgentConfig
from wesher.common.config.options import DNS_PORT
from wesher.common.host.files import umask
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import (
    PreparedSandbox,
    prepare_sandbox,
)
from wesher.launcher.sandbox.profiles import AGENT_PROFILE

_RESOLV_CONF: Final = "/etc/resolv.conf"


def build_grants(config: AgentConfig) -> Grants:
    """Return the files and TCP ports that Landlock allows the agent, by the table at the top of this module."""
    resolver_directories = os.path.dirname(_RESOLV_CONF), os.path.dirname(os.path.realpath(_RESOLV_CONF))
    ports = {destination.port for destination in config.destinations}
    return Grants(
        read=(*resolver_directories, GATEWAY_DIR) if config.routes else resolver_directories,
        write=(os.path.dirname(config.state_file),),
        remove=(config.runtime_dir,),
        tcp_ports=sorted(ports | {DNS_PORT}),
    )


def prepare_agent_sandbox(config: AgentConfig) -> PreparedSandbox:
    """Build the agent's sandbox. With --routes, also create GATEWAY_DIR. Raises NoSandbox."""
    if config.routes:  # Landlock can only grant what exists, and `wesher gateway` may run later
        with suppress(OSError), umask(0o022):
            os.mkdir(GATEWAY_DIR)
    return prepare_sandbox(config.sandbox, AGENT_PROFILE, build_grants(config))


def add_sandbox_to_config(config: AgentConfig, prepared: PreparedSandbox, socket_count: int) -> AgentConfig:
    """Return `config` with the sandbox, whose file descriptors follow `socket_count` sockets. An agent with a separate
    helper also gets the sandbox's warning, which it then logs itself."""
    return replace(
        config,
        socket_count=socket_count,
        prepared_sandbox=prepared.to_sandbox(FIRST_SOCKET_FD + socket_count)._asdict(),
        sandbox_remark=prepared.remark if config.has_separate_helper else None,
    )
