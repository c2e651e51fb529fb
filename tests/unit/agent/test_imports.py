"""A mesh without an owner runs none of the code for owners that faces the network, and pays nothing for it."""

from __future__ import annotations

import subprocess
import sys

import pytest

OWNERS_ONLY = {"nacl", "wesher.agent.swim.door", "wesher.agent.swim.waiting_list", "wesher.common.wire.envelope"}

SCRIPT = """
import asyncio, ipaddress, sys
import wesher.agent.process
from tests.unit.agent.configs import KEY, config
from wesher.agent.core import Core
from wesher.agent.helper.client import PinnedPolicy
from wesher.agent.helper.session import HelperSession
from wesher.common.host.wireguard import Backend
from wesher.common.metadata.node import AddressClaim
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.extensions import SignedStatement

async def start(owners):
    net, revocation = ipaddress.ip_network("10.0.0.0/8"), SignedStatement(b"\\2" + KEY, bytes(64))
    pinned = PinnedPolicy(
        "me", net, "wg0", 51820, 1420, 10, 0, False, owners=owners,
        backend=Backend.KERNEL, public_key=KEY, private_gossip_key=KEY if owners else b"",
    )
    session = HelperSession(pinned, net[7], AddressClaim(0, 0), {})
    core = Core(config(), None, SavedState(KEY, (), None, statements=(revocation,)), session, (None, None), print)
    core.local_node.ownership.merge([revocation])

asyncio.run(start((KEY,) * int(sys.argv[1])))
print(*sys.modules)
"""


@pytest.mark.full
@pytest.mark.parametrize(("owners", "loaded"), [(0, set()), (1, OWNERS_ONLY)])
def test_the_agent_loads_pynacl_and_the_door_only_with_an_owner(owners: int, loaded: set[str], pytestconfig) -> None:
    """That holds even if its state file or another node has an owner's statements."""
    modules = subprocess.check_output([sys.executable, "-c", SCRIPT, str(owners)], cwd=pytestconfig.rootpath, text=True)
    assert OWNERS_ONLY & set(modules.split()) == loaded
