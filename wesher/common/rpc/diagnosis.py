"""The requests of `wesher-owner why`. Each has a node take some steps of `wesher why`, and changes nothing."""

from dataclasses import dataclass
from typing import Annotated

from wesher.common.findings import STEP_STATES, Severity, StepState
from wesher.common.parsing.fields import Address, MemberName, Port, Subnet, make_pattern_validator
from wesher.common.rpc.protocol import Text


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamineTunnel:
    """Test the tunnel to another node, and connect to its `port`. For port 0, the answer has only one step."""

    name: MemberName
    port: Port = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamineRoute:
    """Test the path to an address in a subnet, and connect to its `port` unless that is 0."""

    address: Address
    port: Port = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamineDevice:
    """Wait for a packet from one of this node's guests, which wants to reach `destination`."""

    name: MemberName
    destination: Address | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamineFirewall:
    """Predict what this host's firewall does with a TCP connection that ends here or passes through."""

    source: Address
    source_net: Subnet
    is_own_guest: bool
    address: Address
    port: Port


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamineService:
    """Find out whether a program on this node accepts TCP connections at its overlay address."""

    port: Port


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedStep:
    """One step with its verdict. Of the steps in one answer, only the one to fix first has a `fix`."""

    name: Annotated[str, make_pattern_validator("[a-z ]{1,16}")]
    state: StepState
    text: Text
    fix: Text = ""

    @property
    def severity(self) -> Severity:
        return next(severity for severity, state in STEP_STATES.items() if state == self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class Steps:
    """The answer to each of these requests. For ExamineRoute, `gateway` is the node that routes to the address."""

    steps: tuple[ReportedStep, ...]
    gateway: MemberName | None = None
