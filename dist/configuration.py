"""`python3 -m dist.configuration`, in the checkout, writes docs/configuration.md.

The tables of options have the text, the group and the default of each option. This file has details that are too long
for `--help`. A test fails if the page is not what this program writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from wesher.mesh.advertised_subnets import MAX_ADVERTISED_SUBNETS
from wesher.options import (
    DAEMON_OPTIONS,
    HELPER_OPTIONS,
    LOG_OPTIONS,
    MAX_ACCEPTED_ROUTES,
    OWNER_OPTION,
    SANDBOX_OPTION,
    USERS_OPTION,
    Option,
    OptionGroup,
)

PAGE: Final = Path(__file__).parent.parent / "docs" / "configuration.md"

OPTIONS: Final = {option.name: option for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS) if not option.hidden}
"""The options of both programs, by name."""

HELPER_NAMES: Final = {option.name for option in (*HELPER_OPTIONS, *LOG_OPTIONS)}

HEAD: Final = """\
# Configuration

<!-- Written by `python3 -m dist.configuration`. Change the options' texts in wesher/options.py. -->

Each option is also an environment variable. For example, `--bind-addr` is `WESHER_BIND_ADDR`. If both are set, \
the command line wins.

- **Services** read the variables from `/etc/default/wesher`, which also has a comment on each. The service \
`wesher@lab` reads `/etc/default/wesher-lab`.
- **A switch**, such as `--static-addresses`, has the value `1` or `0` as a variable.
- **A time** is a number of seconds, or a number with `s`, `m`, `h` or `d`, such as `5m`.
- **An empty variable** counts as unset.
- **Quotes** around a variable's value are removed.
- **An unknown variable** whose name begins with `WESHER_` is ignored with a warning.

After a change, `sudo wesher check --unit wesher` shows whether the service can start with its options.

## Apply a change

Run `sudo systemctl restart wesher`. The tunnels stay up, unless the interface, the overlay address or WireGuard's port \
changes. A new interface name renames the node's files too, so it stays in its mesh. In containers, restart the \
process that the last column of each table names.

The helper passes its options to the agent. If the agent is started with one of them too, both must have the same \
value.

If wesher runs as one command, a restart applies all options.
"""

_NEEDS_DROP_IN: Final = "A service also needs the [drop-in](services.md#options-that-need-a-drop-in)"

_ONLY_HELPER: Final = "Only `wesher-privhelper` has this option."

DETAILS: Final = {
    "join": ("Each can have a port: `node1:7946`, `[fd00::1]:7946`. The agent keeps trying until the node answers, resolving "
    "the name again each time."),
    "cluster-key-file": "A systemd credential with the name `cluster-key` has the same effect. See [keys](keys.md).",
    "cluster-key": "wesher hides the key in its own argument list and environment, but a `sudo` with the same "
    "arguments still shows it.",
    "init": "The backup's name ends in `.old-N`. As a variable, this option creates a new mesh at every start.",
    "cluster-port": "If root starts wesher, ports below 1024 are refused, because the agent is not root.",
    "advertise-addr": "See [networking](networking.md#several-addresses-on-one-machine).",
    "routes": f"ADDR can have a TCP port, such as `10.43.0.0/16=10.43.0.1:443`. There can be up to "
    f"{MAX_ADVERTISED_SUBNETS} subnets.",
    "accept-routes": f"There can be up to {MAX_ACCEPTED_ROUTES}. With `--owner`, a subnet can name its gateways: "
    "`192.168.7.0/24=gw1+gw2`. No other node is then used for it.",
    "no-relay": "See [relays](networking.md#relays).",
    "profile": "Nodes with different profiles understand each other.",
    "meta-format": "See [Go nodes](from-go-wesher.md#meshes-with-go-nodes).",
    "retain-failed": "A tunnel can work even if gossip doesn't reach the node.",
    "forget-after": "`wesher forget` ends the search earlier.",
    "overlay-net": "It can be IPv4 or IPv6, with any prefix length. See [networking](networking.md#the-overlay-network).",
    "static-addresses": "Go nodes always accept them.",
    "hosts-suffix": "See [networking](networking.md#names).",
    "no-etc-hosts": f"{_NEEDS_DROP_IN} `no-hosts-file.conf`.",
    "hosts-file": f"{_NEEDS_DROP_IN} `other-hosts-file.conf`.",
    "mtu": "If all nodes use IPv4, 60 bytes less is enough.",
    "user": "Services have their users from systemd.",
    "sandbox": "[SECURITY.md](../SECURITY.md#sandboxes) says what each value leaves.",
    "state-dir": f"The file is `INTERFACE.json`. With it, a restart needs no option. {_NEEDS_DROP_IN} "
    "`state-directory.conf`.",
    "metrics": "See [metrics](metrics.md).",
    "runtime-dir": "The socket is `INTERFACE.sock`.",
    "owner": "See [signed members](owner.md).",
    "key-dir": "The files are `INTERFACE.blocked` and `INTERFACE.key`. If the key is lost, an owner must approve the node again.",
    "log-level": "`warn` reports errors and nodes that fail. `info` also reports nodes that join, return or leave, "
    "and tunnels that try another path.",
    "node-name": f"{_ONLY_HELPER} `wesher` as one command always uses the host name.",
    "listen": _ONLY_HELPER,
    "agent-uid": _ONLY_HELPER,
    "linger": _ONLY_HELPER,
}
"""Sentences that follow the text of an option, by its name."""

FILES: Final = """\
## Files

| file | content |
|---|---|
| `/etc/default/wesher` | variables for the services |
| `/etc/credstore/wesher.cluster-key` | the cluster key for the services; root's, mode 600 |
| `/var/lib/wesher/wgoverlay.json` | the state: cluster keys and known nodes; the agent's, mode 600 |
| `/var/lib/wesher/wgoverlay.json.relay` | on a relay, which node each relayed session belongs to; it holds no secret and needs no backup |
| `/var/lib/wesher-priv/wgoverlay.key` | with `--owner`, the private WireGuard key; the helper's, mode 600 |
| `/run/wesher/wgoverlay.sock` | the [control socket](commands.md#the-control-socket); for root and the agent's group |

`wgoverlay` is the name of the interface. For the service `wesher@lab`, each `wesher` in these paths is \
`wesher-lab`, `wesher-priv` is `wesher-priv-lab`, and `wgoverlay` is `lab`.
"""


def make_page() -> str:
    """Return the whole page."""
    return "\n".join([HEAD, *(line for group in OptionGroup for line in _make_table(group)), FILES])


def _make_table(group: OptionGroup) -> Iterator[str]:
    yield from (f"## {group}", "", "| option | meaning | default | process |", "|---|---|---|---|")
    for name, option in OPTIONS.items():
        if option.group is not group:
            continue
        syntax = f"--{name}" if option.metavar is None else f"--{name} {option.metavar}"
        text = f"{option.help_text} {DETAILS.get(name, '')}".strip()
        default = f"`{option.default}`" if option.default else ""
        yield f"| `{syntax}` | {text} | {default} | {_get_process(option)} |"
    yield ""


def _get_process(option: Option) -> str:
    if option.name not in HELPER_NAMES:
        return "agent"
    return "both" if option in (OWNER_OPTION, USERS_OPTION, SANDBOX_OPTION, *LOG_OPTIONS) else "helper"


if __name__ == "__main__":
    PAGE.write_text(make_page(), encoding="utf-8")
