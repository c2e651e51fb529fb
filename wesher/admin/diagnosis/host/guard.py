"""Check that the guard (launcher/firewall/guard.py) is in place. This doesn't ask the agent."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from wesher.common.host import nftables as nft
from wesher.common.service.running_helper import ConfiguredSettings, find_helper
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.launcher.firewall.names import RESTORED_CHAIN


def find_gap_in_guard(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if the running helper has no guard. With CAP_NET_ADMIN, check for gaps since then too."""
    helper = find_helper(interface)
    if helper is None:
        return

    if reason := helper.settings.get("firewall-failure"):
        yield Fault.GUARD_REFUSED(reason=reason)
    elif table := helper.settings.get("firewall-table"):
        with suppress(OSError):  # reading nftables takes the capability
            chains = nft.read_chain_names(table)
            if not chains:
                yield Fault.GUARD_GONE()
            elif RESTORED_CHAIN in chains:
                yield Fault.GUARD_INTERRUPTED()


def find_unguarded_routes(settings: ConfiguredSettings, advertised: Iterable[str]) -> Iterator[Diagnosis]:
    """Yield a fault for each subnet that the agent advertises, but that a separate helper hasn't been told of."""
    guarded = settings.find("guard-routes")
    if guarded is None:
        return
    for subnet in advertised:
        if subnet not in guarded.split(","):
            yield Fault.ROUTE_NOT_GUARDED(network=subnet)
