"""Set up forwarding for this host's subnets and guests, as `wesher gateway` and a change of settings do."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from privhelper.bounds import Network
from wesher.common.config.options import Route
from wesher.common.host import clock
from wesher.common.ipc.verdicts import VERDICT_LIFETIME_S
from wesher.common.output.messages import UserError
from wesher.common.service.systemd import has_systemd
from wesher.gateway import upkeep
from wesher.gateway.guests import describe_reach
from wesher.gateway.rules import Forwarding
from wesher.gateway.settings import read_forwarding


def update_forwarding(
    show: Callable[[str], None],
    routes: Sequence[Route] | None = None,
    forward_from: Sequence[Network] | None = None,
    interface: str | None = None,
    *,
    remove: bool = False,
    watch: bool = False,
) -> None:
    """Make the forwarding rules follow the settings, and `show` who can now reach what. The other arguments are the
    options of `wesher gateway`; with `watch`, the caller goes on to become the watcher. Raises UserError if that fails,
    or if the settings of any mesh have a mistake."""
    # A typo in one mesh's settings must not leave the other meshes without their rules. So `read_forwarding` collects
    # such errors in `mistakes`, and the first is raised only after the rules have been applied. A watcher
    # would never get that far, so it raises them at once.
    mistakes: list[UserError] = []
    forwarding = read_forwarding(interface, routes, None if watch else mistakes, forward_from)

    if remove:  # forward nothing: keep the meshes, but without their subnets and without guests
        overlays_without_subnets = [overlay._replace(subnets=(), forward_from=()) for overlay in forwarding.overlays]
        forwarding = Forwarding(overlays_without_subnets)

    outcome = upkeep.apply(forwarding)
    if not mistakes:
        show("\n".join(_describe_forwarding(forwarding, outcome)))

    if not watch:
        if not has_systemd() and any(overlay.subnets for overlay in forwarding.overlays):
            show(
                "this host has no systemd, so keep `sudo wesher gateway --watch` running; without it, the gateway "
                f"counts as unhealthy after {VERDICT_LIFETIME_S:.0f} s"
            )
        upkeep.warn_and_start_services(outcome)
    if mistakes:
        raise mistakes[0]


def _describe_forwarding(forwarding: Forwarding, outcome: upkeep.Outcome) -> Iterator[str]:
    """Yield the lines that say who can now reach what through this host."""
    if forwarding.is_empty():
        yield "nothing is forwarded for other nodes or guests"

    for overlay in forwarding.overlays:
        reachable = [str(subnet) for subnet in overlay.subnets if subnet != forwarding.guests_net]
        if reachable:
            yield f"nodes on {overlay.interface} may reach {', '.join(reachable)}"
        if overlay.forward_from:
            yield f"hosts in {', '.join(map(str, overlay.forward_from))} may enter {overlay.interface} as this node"
        for subnet in overlay.subnets:
            if subnet == forwarding.guests_net:
                yield f"nodes on {overlay.interface} may reply to the guests in {subnet}"

    for guest in forwarding.guests:
        reach = describe_reach(guest, clock.wall()) or "nothing"
        yield f"guest {guest.name} may reach {reach}"

    if outcome.is_left_on_for_others:
        yield (
            "forwarding stays on until the next reboot, because another program may need it; until then, the nftables "
            "table `wesher` keeps other hosts from using this one as a router"
        )
