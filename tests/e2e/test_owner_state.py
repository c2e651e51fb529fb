"""A node keeps what owners have signed in its state file."""

from __future__ import annotations

import json
import signal
from base64 import b64decode
from collections.abc import Callable

import pytest

from tests.lab import Lab, until
from tests.lab.faults import expect_cause
from tests.lab.mesh import start, status
from tests.lab.owned_daemons import OTHER_OWNER, OWNER, certify, find, publish
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="the state file does not depend on the networks")]

STATE_FILE = "/var/lib/wesher/wgoverlay.json"


def test_a_node_is_still_signed_after_a_kill_and_after_a_run_with_a_wrong_owner(make_lab: Callable[[int], Lab]) -> None:
    """The node is alone, so no member can help it. It also remembers whom the owner has evicted."""
    (node,) = make_lab(1).nodes
    daemon = start(node, "--owner", OWNER.option)
    find(node, expect_cause(Fault.NOT_SIGNED_HERE))
    evicted = OWNER.revoke(bytes(range(32)))
    publish(node, certify(node), evicted)
    until(lambda: status(node)["node"]["approved"], 20, "it is signed")
    daemon.kill()

    daemon = start(node, "--owner", OTHER_OWNER.option)
    find(node, expect_cause(Fault.NOT_SIGNED_HERE))
    daemon.signal(signal.SIGTERM)
    daemon.wait(20)

    start(node, "--owner", OWNER.option)
    until(lambda: status(node)["node"]["approved"], 20, "it is signed again")
    statements = json.loads(node.read(STATE_FILE))["Wesher"]["Statements"]
    assert bytes(evicted) in map(b64decode, statements)
