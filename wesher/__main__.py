"""The entry point of `wesher` and `python -m wesher`. Imports dominate every command, so this runs before them."""

import gc
import os
import sys

from wesher.version import VERSION

_ALLOCATIONS_PER_COLLECTION = 100_000
"""More than the imports of any command need. Their objects live on, so a collection would scan them in vain."""


def main() -> None:
    if sys.argv[1:] == ["--version"] and _try_to_print(f"v{VERSION}\n"):
        return
    gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)
    from wesher.cli.main import main as run_command  # noqa: PLC0415
    from wesher.host.reader import ReaderFinished  # noqa: PLC0415

    try:
        run_command()
    except ReaderFinished as finished:
        os._exit(finished.code)  # nothing is left to do, and Python's own cleanup takes a twentieth of `wesher status`
    finally:
        gc.freeze()  # or Python would scan everything on its way out


def _try_to_print(text: str) -> bool:
    """Return whether it worked. If not, the regular path explains why."""
    try:
        os.write(1, text.encode())
    except OSError:
        return False
    return True


if __name__ == "__main__":
    main()
