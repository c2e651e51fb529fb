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

## Change a setting

On an installed node, `wesher set` takes the options below without their dashes:

```
$ sudo wesher set accept-routes=192.168.7.0/24 metrics=overlay:17946
done; other nodes answer
$ sudo wesher set metrics=          # back to the default
done; other nodes answer
$ sudo wesher set                   # what differs from the defaults
accept-routes=192.168.7.0/24
$ sudo wesher set wireguard-port=51999
wesher: error: with these settings, no other node answers. The previous ones are back, and work. To keep the new \
ones, add --force
```

A switch is `1` or `0`, and a list has commas but no spaces. For a second mesh, add `--unit wesher@lab`.

The command checks the values, writes `/etc/default/wesher`, and restarts the service, which keeps the tunnels up. If \
the service is stopped, or the host has no systemd, it only writes the file. A second command waits for the first.

**It is safe to run over the mesh.** The previous settings come back, and the exit status is 1, unless all of this \
holds within 20 seconds of the start:

- Both of wesher's processes are running.
- If another node answered before, one answers both gossip and through its tunnel, and there is no new problem or \
refused node in `wesher status`. After a change of the advertised address, the other nodes get 75 seconds to follow.
- Everyone who had a TCP connection to this host, such as an ssh login, still has the same route. If it leads through \
a tunnel, that tunnel works, and after a change of `mtu` it carries packets of that size.

Your login may freeze for up to a few minutes meanwhile. If it drops, the command carries on. If the command is killed, \
the previous settings come back at once, and after a power cut, they do when the service next starts.

`--force` skips these tests and never goes back. You need it for a change that has to cut the node off until the \
others follow, such as a new `overlay-net` or port, so log in from outside the mesh for that.

The tests have limits:

- They only know the TCP connections that end on this host. They miss mosh, someone who logs in later, and traffic \
that this node only relays or forwards, which `no-relay=1` or `routes=` can cut off.
- A wrong `advertise-addr` can pass, because nodes that already know this one fall back on its last working address. \
New nodes don't have that.
- The MTU can only be tested with a peer that answers pings.
- After a `node-name` is taken back, the other nodes list that name as failed until you `sudo wesher forget` it.
- The way back is the file as it was. If it has hand-made changes that were never applied, they take effect either way.
- In the boot after a power cut, [the early blocking](services.md#boot-and-shutdown) still follows the abandoned \
settings. Anything you write into the file before the service has started is lost along with them.

`wesher set` refuses [keys](keys.md), `init`, `interface`, users, sockets, and the options for files and directories, \
including `no-etc-hosts`, which [need a drop-in](services.md#options-that-need-a-drop-in). It also refuses a setting \
that a unit or a drop-in already makes.

## Environment variables

Each option is also an environment variable. For example, `--bind-addr` is `WESHER_BIND_ADDR`. If both are set, \
the command line wins.

- **Services** read the variables from `/etc/default/wesher`, and `wesher@lab` from `/etc/default/wesher-lab`.
- **A switch**, such as `--static-addresses`, has the value `1` or `0` as a variable.
- **A time** is a number of seconds, or a number with `s`, `m`, `h` or `d`, such as `5m`.
- **An empty variable** counts as unset.
- **Quotes** around a variable's value are removed.
- **An unknown variable** whose name begins with `WESHER_` is ignored with a warning.

If you edit the file yourself, test it with `sudo wesher check --unit wesher`, and apply it with \
`sudo systemctl restart wesher`. The tunnels stay up, unless the interface, the overlay address or WireGuard's port \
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
