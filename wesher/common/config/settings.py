"""A node's settings, in the one form in which they travel: from the mesh file, a settings file or a node's answer.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from privhelper.bounds import Network
from wesher.common.config.changes import Change, list_changes
from wesher.common.config.destinations import Destination, list_destinations
from wesher.common.config.guests import GuestAddress
from wesher.common.config.names import SplitDomain
from wesher.common.config.options import NOBODY, OPTIONS_BY_NAME, Route, locate_state_file
from wesher.warden.options import AcceptedSubnet, AccessRule, Alias


@dataclass(frozen=True, slots=True, eq=False)
class Settings(Mapping[str, str]):
    """The text of each WESHER_ variable, and the options that they stand for.

    A variable that is missing or empty means the default. Unknown variables and invalid values are kept, because they
    may come from a later version, or be about to be corrected.
    """

    variables: Mapping[str, str] = field(default_factory=dict)

    def __getitem__(self, variable: str) -> str:
        return self.variables[variable]

    def __iter__(self) -> Iterator[str]:
        return iter(self.variables)

    def __len__(self) -> int:
        return len(self.variables)

    def __or__(self, changes: Mapping[str, str]) -> Settings:
        return Settings({**self.variables, **changes})

    def __ror__(self, earlier: Mapping[str, str]) -> Settings:
        return Settings({**earlier, **self.variables})

    def with_values(self, texts: Mapping[str, str]) -> Settings:
        """Like `|`, for texts by the names of their options."""
        return self | {OPTIONS_BY_NAME[name].env_var: text for name, text in texts.items()}

    def diff(self, new: Settings) -> list[Change]:
        """Return the changes from these settings to the `new` ones. What those lack goes back to its default."""
        return list_changes(self, dict.fromkeys(self, "") | dict(new))

    # --- Any option, by a name such as `overlay-net`

    def has(self, name: str) -> bool:
        """Return whether the option is mentioned, even if only to give it its default."""
        return OPTIONS_BY_NAME[name].env_var in self.variables

    def get_explicit(self, name: str) -> str:
        """Return the option's text, or "" if it isn't set."""
        return self.variables.get(OPTIONS_BY_NAME[name].env_var, "")

    def get_text(self, name: str) -> str:
        return self.get_explicit(name) or OPTIONS_BY_NAME[name].default

    def parse(self, name: str) -> Any:
        """Return the option's value, or None if it has neither a text nor a default. Raises ValueError if it is
        invalid."""
        text = self.get_text(name)
        return _parse(name, text) if text else None

    def parse_if_valid(self, name: str) -> Any:
        """Like `parse`, but return None for an invalid value."""
        with suppress(ValueError):
            return self.parse(name)
        return None

    def is_invalid(self, name: str) -> bool:
        return bool(self.get_explicit(name)) and self.parse_if_valid(name) is None

    # --- The options that much of the code needs. An invalid one counts as unset, since no agent starts with it.

    @property
    def allow(self) -> tuple[AccessRule, ...]:
        """The access rules, for `Policy` to evaluate. Invalid ones were meant to filter too, so they admit nobody."""
        if self.is_invalid("allow"):
            return (NOBODY,)
        return self.parse("allow") or ()

    @property
    def guests(self) -> tuple[GuestAddress, ...]:
        return self.parse_if_valid("guests") or ()

    @property
    def routes(self) -> tuple[Route, ...]:
        return self.parse_if_valid("routes") or ()

    @property
    def accept_routes(self) -> tuple[AcceptedSubnet, ...]:
        return self.parse_if_valid("accept-routes") or ()

    @property
    def direct_subnets(self) -> list[Network]:
        """The subnets that the host reaches without a tunnel: those that it advertises, or is `inside`."""
        return [*self.list_subnets("routes"), *(self.parse_if_valid("inside") or ())]

    @property
    def forward_from(self) -> tuple[Network, ...]:
        return self.parse_if_valid("forward-from") or ()

    @property
    def aliases(self) -> tuple[Alias, ...]:
        return self.parse_if_valid("aliases") or ()

    @property
    def split_dns(self) -> tuple[SplitDomain, ...]:
        return self.parse_if_valid("split-dns") or ()

    @property
    def overlay_net(self) -> Network | None:
        net: Network | None = self.parse_if_valid("overlay-net")
        return net

    @property
    def own_ports(self) -> set[int]:
        """The ports of gossip and WireGuard, to which no access rule applies."""
        return {self.parse_if_valid("cluster-port"), self.parse_if_valid("wireguard-port")} - {None}

    @property
    def state_file(self) -> str:
        return locate_state_file(self.get_text("state-dir"), self.get_text("interface"))

    def list_subnets(self, name: str) -> list[Network]:
        """Return the networks in `routes` or in `accept-routes`."""
        return [route.network for route in self.parse_if_valid(name) or ()]

    def list_destinations(self) -> list[Destination]:
        """Return where these settings make the agent open TCP connections."""
        cluster_port = self.parse_if_valid("cluster-port") or Settings().parse("cluster-port")
        return list_destinations(cluster_port, self.parse_if_valid("join") or (), self.routes)


@lru_cache(maxsize=2048)  # most nodes of a mesh have the same values, and a list of guests can be long
def _parse(name: str, text: str) -> Any:
    return OPTIONS_BY_NAME[name].parse(text)
