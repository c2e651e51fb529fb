"""Run `wesher why` and `wesher status --check`, and parse their verdicts."""

from __future__ import annotations

import json
from typing import NamedTuple

from tests.lab import Node, until
from tests.lab.faults import Wording, as_wording, expect_cause, expect_fix
from wesher.common.wording.faults import Fault


class Answer(NamedTuple):
    """The output of `wesher why`: the name and text of the first broken link, and the remedy. Both are empty if no link
    is broken."""

    link: str
    text: str
    remedy: str
    links: dict[str, str]


def why(node: Node, *names: str) -> Answer:
    """Run `wesher why`. The exit status must agree with the output."""
    done = node.wesher("why", *names, "--json", check=False)
    answer = json.loads(done.stdout)
    broken = [(step["step"], step["text"]) for step in answer["steps"] if step["state"] == "broken"]
    assert done.returncode == (4 if answer["fix"] else 0)

    link, text = broken[0] if broken else ("", "")
    links = {step["step"]: step["state"] for step in answer["steps"]}
    return Answer(link, text, answer["fix"] or "", links)


def assert_good(node: Node, other: Node) -> None:
    """Wait until no link is broken, and all could be tested."""
    until(lambda: set(why(node, other.name).links.values()) == {"ok"}, 30, "no link is broken")


def find(node: Node, other: Node, words: str | Wording) -> Answer:
    """Wait until `wesher why` names a cause with these words, and return its answer. No remedy asks for a forwarded
    port, or for an option that NAT traversal makes unnecessary."""
    found: list[Answer] = []

    def look() -> bool:
        found[:] = [why(node, other.name)]
        return as_wording(words).is_in(found[0].text)

    until(look, 60, f"{node.name} finds: {words}")
    assert not any(word in found[0].remedy for word in ("forward", "--advertise-addr", "--keepalive"))
    return found[0]


def assert_blocked(hidden: Node, public: Node) -> None:
    """Check the remedies for a tunnel that a hidden member cannot open. The public one cannot ask it, and names the
    command for it. This command has both remedies."""
    found = find(public, hidden, expect_cause(Fault.HIDDEN_SILENT))
    assert found.remedy == expect_fix(Fault.HIDDEN_SILENT, name=hidden.name, other=public.name)
    found = find(hidden, public, expect_cause(Fault.HIDDEN_BLOCKED))
    assert found.remedy == expect_fix(Fault.HIDDEN_BLOCKED, name=public.name, hidden=hidden.name, port=51820)


def findings(node: Node) -> list[str]:
    """Return the lines of `wesher status --check`. Assert that its exit status agrees with them."""
    done = node.wesher("status", "--check", check=False)
    lines = done.stdout.splitlines()
    assert done.returncode == (4 if lines else 0), done.stderr
    return lines
