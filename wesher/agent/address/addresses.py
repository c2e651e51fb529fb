"""Wires together the two parts that choose this node's advertised address: advertised.py and nat_detection.py."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from wesher.agent.address.advertised import AddressAdvertiser
from wesher.agent.address.nat_detection import NatDetector
from wesher.agent.core import Core
from wesher.agent.swim.event import (
    DozeEnded,
    Event,
    LocalNodeSuspected,
    MemberEvicted,
    MemberGone,
    MemberJoined,
    MemberUpdated,
    PingsMissed,
    PushPullFinished,
    ReportRequested,
)
from wesher.common.host.addresses import InterfaceReader
from wesher.common.wire.extensions import AddressRequest


class Addresses:
    """This node's address, seen from both sides. `on_moved` is called when the host's own address has changed.

    advertiser     follows the addresses of the host's interfaces
    nat_detector   asks other nodes how they reach this one, which detects NAT and firewalls
    """

    def __init__(self, core: Core, interfaces: InterfaceReader, on_moved: Callable[[], None]) -> None:
        self._on_moved = on_moved
        self.nat_detector = NatDetector(
            core.config, core.node, core.gossip, core.local_node, core.known_nodes, core.rng
        )
        self.advertiser = AddressAdvertiser(
            core.config,
            interfaces,
            core.node,
            core.gossip,
            core.local_node,
            core.known_nodes,
            self._on_host_address_changed,
            core.rng,
        )

    def tasks(self) -> list[Coroutine[Any, Any, None]]:
        return [self.advertiser.run(), self.nat_detector.run()]

    def on_event(self, event: Event) -> None:
        """Detect NAT again if the result may be wrong or a better member appears, and learn from address requests."""
        match event:
            case MemberJoined() | MemberUpdated() | MemberGone() | MemberEvicted():
                self.nat_detector.on_member_changed(event.member)
            case LocalNodeSuspected() | PingsMissed():
                self.nat_detector.ask_soon()
            case DozeEnded():
                self.nat_detector.on_doze_ended()
            case PushPullFinished() if not event.failure and event.responder:
                self.nat_detector.on_push_pull_answered(event.endpoint.ip)
            case ReportRequested(AddressRequest() as request):
                self.nat_detector.on_address_request(request)

    def _on_host_address_changed(self) -> None:
        self.nat_detector.ask_soon()
        self._on_moved()
