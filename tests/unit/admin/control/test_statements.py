"""Handing statements to the daemon."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.lab.owner import Owner, as_argument
from tests.unit.cli.fake_daemon import serving
from wesher.admin.control.daemon import Daemon
from wesher.admin.control.statements import send_statements


def test_many_statements_arrive_in_requests_that_the_agent_can_read(tmp_path: Path) -> None:
    statements = [Owner().approve(f"{number:x<64}", bytes(32), bytes(32)) for number in range(25)]
    requests = []

    def take(arguments: Mapping[str, Any]) -> str:
        requests.append(arguments)
        return ""

    with serving(tmp_path, {}, {"/statements": take}):
        send_statements(Daemon(str(tmp_path), "wgoverlay"), statements)
    assert [one for request in requests for one in request["statements"]] == [*map(as_argument, statements)]
    assert max(len(json.dumps(request)) for request in requests) < 4096
