"""wesher-owner gets a token from one node, and has another join with it, without reading any command's prose."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.lab import Lab, Node, until, wesher_command
from tests.lab.mesh import USERS, await_mesh, start, status
from wesher.common.admission.token import decode_token, encode_token
from wesher.common.rpc.protocol import Done, Invite, Join, Refusal, Token, decode, encode
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]


def ask(node: Node, request: object) -> Any:
    node.write("/run/request", encode(request))
    done = node.run("sh", "-c", f"{wesher_command()} rpc </run/request")
    return decode(done.stdout.encode(), Done, Refusal, Token)


def test_a_host_joins_with_a_requested_token_and_names_its_faults_by_code(make_lab: Callable[[int], Lab]) -> None:
    first, second = nodes = make_lab(2).nodes
    start(first)
    until(lambda: status(first), 10, "the first node is up")
    second.write("/etc/default/wesher", f"WESHER_USER={USERS}\n".encode())

    assert ask(first, Invite(at="10.1.2.3")).text.startswith("--at: 10.1.2.3 is inside the overlay")
    assert decode_token(ask(first, Invite(at="hub.example.org")).text).contacts[0].address == "hub.example.org"
    token = ask(first, Invite()).text

    refusal = ask(second, Join(token=encode_token(replace(decode_token(token), cluster_port=7001))))
    assert refusal.is_about(Fault.NO_CONTACT_ANSWERS, Fault.NO_PRIVATE_CONTACT_ANSWERS), refusal
    assert refusal.text.startswith(f"{refusal.cause}; ")
    assert "token" not in refusal.cause

    answer = ask(second, Join(token=token))
    assert answer.needs_restart
    second.start_program(*shlex.split(answer.warnings[-1])[1:])
    await_mesh(nodes)
    assert ask(second, Join(token=token)) == Done()
