"""The separate consent that it takes to leave every port of a node open. --yes never gives it."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from wesher.common.output.messages import CommandError
from wesher.owner import terminal


def confirm_opening_to_guests(names: Sequence[str], consented: Collection[str], *, yes: bool) -> None:
    """Like `confirm_opening`, for nodes without a filter that get their first guests."""
    confirm_opening(names, consented, "no access rules keep guests from", yes=yes, who="every guest, now and later,")


def confirm_opening(
    names: Sequence[str], consented: Collection[str], problem: str, *, yes: bool, who: str = "every node"
) -> None:
    """Raise CommandError unless the user agrees to leave every port of these nodes open to `who`.

    The `consented` nodes were passed to --open, and we ask about the others, stating the `problem`. --yes is no consent
    here: it only means not to ask.
    """
    unconfirmed = [name for name in names if name not in consented]
    if not unconfirmed:
        return

    listed = ", ".join(unconfirmed)
    if yes or not terminal.has_terminal():
        options = " ".join(f"--open {name}" for name in unconfirmed)
        raise CommandError(f"nothing was changed, because {problem} {listed}; if you want that, pass {options}")
    question = f"Let {who} reach every port of {listed}?"
    terminal.confirm(question, f"WARNING: {problem} {listed}.", no="nothing was changed")
