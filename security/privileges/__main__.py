"""Read the processes, and write the file. The package describes the command."""

from __future__ import annotations

import sys

from security.privileges import FILE, facts
from security.privileges.document import cells, reconcile, render
from tests.lab.requirements import missing


def main() -> None:
    """Write the file. If this machine cannot show a fact that the file lacks, write nothing."""
    if (reason := missing()) is not None:
        sys.exit(f"processes cannot be started to be looked at: {reason}")
    tables = reconcile(facts.read(), cells(FILE.read_text(encoding="utf-8")))
    try:
        FILE.write_text(render(tables), encoding="utf-8")
    except ValueError as error:
        sys.exit(f"{error}; a kernel that has all of it is 6.12 or later, on x86-64")


if __name__ == "__main__":
    main()
