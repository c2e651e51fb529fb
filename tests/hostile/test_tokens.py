"""An attacker who controls the agent and has a token gets tunnels for the token's names, and nothing else."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

import pytest

from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, member
from tests.hostile.peer_verdicts import Row, check_verdict, rows
from tests.lab.owner import Owner
from wesher.warden.owner import PROOF, Proof
from wesher.warden.protocol import Peer
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

P = PeerVerdict
TOKEN, OTHER_TOKEN = Owner(b"t" * 32, OWNER.net), Owner(b"u" * 32, OWNER.net)
WEB = OWNER.certify(member("web-admin"), TOKEN, "web-")
STATIC = OWNER.certify(replace(WEB, overlay_addr=GAMMA.overlay_addr), TOKEN, "web-")
OUTSIDER = OWNER.certify(WEB, TOKEN, "web-", ip_network(GAMMA.overlay_addr))
SQUATTER = OWNER.certify(replace(WEB, overlay_addr=ALPHA.overlay_addr), TOKEN, "web-", ip_network(ALPHA.overlay_addr))


def forge(peer: Peer, **fields: object) -> Peer:
    return replace(peer, certificate=PROOF.pack(*(Proof.unpack(peer.certificate)._asdict() | fields).values()))


@rows(
    Row("as signed", WEB, P.ACCEPTED),
    *(Row(f"a prefix length of {n}", forge(WEB, prefix_length=n), P.NOT_SIGNED) for n in (0, 3, 5, 255)),
    Row(
        "the grant of another token",
        forge(WEB, token_signature=OWNER.grant(OTHER_TOKEN, "web-", OWNER.net).signature),
        P.NOT_SIGNED,
    ),
    Row("an address outside its range", OUTSIDER, P.NOT_SIGNED),
    *(Row(f"a netmask length of {n}", forge(OUTSIDER, netmask_length=n), P.NOT_SIGNED) for n in (0, 16, 33, 255)),
    Row("an approved node's address inside its range", SQUATTER, P.ADDRESS_RESERVED),
    Row("a static address", STATIC, P.NOT_SIGNED, options=("--static-addresses",)),
)
def test_a_token_vouches_only_for_its_prefix_and_its_range(machine: HelperMachine, row: Row) -> None:
    check_verdict(machine, replace(row, options=(*OWNED, *row.options)), active=[*map(OWNER.certify, (ALPHA, BETA))])
