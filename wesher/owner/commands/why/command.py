"""Run `why`, and show its verdict."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from wesher.common.findings import COLOURS, STEP_LABELS, STEP_STATES, Finding, Severity
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.wording.text import Span
from wesher.owner import terminal
from wesher.owner.commands.why.question import Arguments, Question, resolve
from wesher.owner.commands.why.walk import Walk, Witnesses, find_culprit, is_connected
from wesher.owner.fleet import census
from wesher.owner.local.project import Project

_UNTESTED_STATUS: Final = CommandError.exit_status


def why(project: Project, source: str, target: str, via: str, *, as_json: bool) -> int:
    """Show the steps from `source` to `target`, and the fix for the first broken one. `via` is the hub
    through which to test a guest, or "" for the one that it probably uses.

    Return the exit status, which is only 0 if the path was seen to be open. Raises CommandError if the arguments are
    invalid, or if the file is invalid or needs a review.
    """
    file = project.read_trusted()
    arguments = Arguments.parse(file.inventory, source, target, via, file.aliases)
    with project.open_session() as session:
        witnesses = Witnesses(session, file)  # the nodes that we ask; `meet` logs in to some, and reads their facts
        witnesses.meet(arguments.list_ends(file.inventory))
        if not census.list_running(witnesses.facts):
            # Neither end has answered, so ask all nodes. Any of them can tell us who is in the mesh, and who is down.
            witnesses.meet(list(file.inventory.nodes))
        question = resolve(arguments, file.inventory, witnesses.list_nodes(), witnesses.facts)
        findings = Walk(witnesses, question).run()

    culprit = find_culprit(findings)
    is_open = culprit is None and _is_proven_open(question, findings)
    if as_json:
        steps = [_to_json(finding) for finding in findings]
        fix = culprit.fix if culprit else None
        errors = {name: str(error) for name, error in session.failures.items()}
        terminal.show_json({"open": is_open, "steps": steps, "fix": fix, "errors": errors})
    else:
        terminal.show(_tabulate(findings), "", *_conclude(question, culprit, is_open=is_open))
        if not via:
            terminal.show(*_mention_other_hub(question, running=census.list_running(witnesses.facts)))

    if culprit is not None:
        return ProblemFound.exit_status
    return 0 if is_open else _UNTESTED_STATUS


def _is_proven_open(question: Question, findings: Sequence[Finding]) -> bool:
    """Return whether the findings prove that the path is open, and don't merely lack a broken step.

    If the source is a node, the proof is that it has connected to the destination. We can't make a guest connect, so
    for a guest, every step must be good, and the steps must have got as far as the last, which checks the service.
    """
    if question.guest is None:
        return is_connected(findings)
    return findings[-1].check == "service" and all(finding.severity is Severity.OK for finding in findings)


def _to_json(finding: Finding) -> dict[str, str]:
    """Return one step for --json. `node` is the node that it is about, and `step` is its name, such as "rules"."""
    return {
        "node": finding.subjects[0].raw,
        "step": finding.check,
        "state": STEP_STATES[finding.severity],
        "text": finding.text,
    }


def _tabulate(findings: Sequence[Finding]) -> terminal.Table:
    rows = []
    for finding in findings:
        label = Span(STEP_LABELS[finding.severity], COLOURS.get(finding.severity))
        rows.append((label, finding.subjects[0], finding.check, finding.text))
    return terminal.Table((), rows)


def _conclude(question: Question, culprit: Finding | None, *, is_open: bool) -> Iterator[str]:
    """Yield the paragraphs below the steps: the fix for the `culprit`, or else what the result means."""
    source = question.source
    if culprit is not None:
        heading = f"What to do, according to {culprit.subjects[0]}" if culprit.is_quoted else "What to do"
        fix = culprit.fix or "it has named no fix"
        yield f"{heading}: {fix}"
        return

    if not is_open:
        yield "No broken step was found, but those marked ? could not be tested."
    elif question.guest is None:
        yield f"{source} has connected to {question.target}."
    else:
        yield f"Every step from {source} to {question.target} is open."
    if question.guest is not None:
        yield (
            "No node can see the device's own routes, DNS or firewall. If it still fails, try the address instead of "
            f"the name, and compare AllowedIPs in its app with: wesher-owner guest config {source}"
        )


def _mention_other_hub(question: Question, running: Collection[str]) -> Iterator[str]:
    """If the source is a guest with two hubs, say which of its tunnels was tested."""
    if question.guest is None or question.tunnel is None:
        return
    hub = question.tunnel.via
    for other in question.guest.hubs:
        if other == hub:
            continue
        if hub in running and other not in running:
            yield f"{other} does not answer, so this was the tunnel to {hub}. Switch to that one in the device's app."
        else:
            yield f"This was the tunnel to {hub}. To test the other, add: --via {other}"
