"""Write `security/privileges.md`: the privileges of each process, read from running processes.

    python -m security.privileges        as root: start one machine in each layout, read, and write the file

- `calls` renders the seccomp profiles.
- `asked` makes system calls in a live process.
- `questions` lists these calls.
- `facts` reads everything.
- `document` has the text.

tests/e2e/test_privileges.py reads the processes again and compares.
tests/unit/launcher/sandbox/test_profiles_document.py compares the table of the profiles, and needs no root.
"""

from pathlib import Path
from typing import Final

REWRITE: Final = "python -m security.privileges"
"""The command that writes the file again, as root."""
FILE: Final = Path(__file__).parent.with_suffix(".md")
