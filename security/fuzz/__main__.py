"""Run one target under atheris, with libFuzzer's options. The package describes the commands."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable

from security.fuzz.targets import TARGETS

DEFAULTS = ("-max_len=8192", "-timeout=25", "-print_final_stats=1")
"""Options that apply if the user gives no others. An input usually takes a few milliseconds, and never a second."""

INSTRUMENTED = (
    *("wesher.common", "wesher.agent.mesh", "wesher.agent.swim", "wesher.warden", "privhelper"),
    *("wesher.admin.control", "wesher.admin.guests", "wesher.gateway", "wesher.owner.local", "wesher.owner.signing"),
)


def main() -> None:
    """Fuzz one target: `TARGET [libFuzzer options] [corpus directories | files]`."""
    if len(sys.argv) < 2 or sys.argv[1] not in TARGETS:
        sys.exit("give a target: " + " ".join(TARGETS))
    try:
        import atheris  # type: ignore[import-untyped, import-not-found, unused-ignore]
    except ImportError:
        sys.exit("atheris is not installed here: pip install atheris (it has wheels for some versions of Python only)")
    name = sys.argv.pop(1)
    if name != "lzw":
        importlib.import_module("wesher.common.wire.lzw")  # if instrumented, its loops would take most of the time
    # Instrument only the code under test. Otherwise coverage of the standard library would count as progress.
    with atheris.instrument_imports(include=list(INSTRUMENTED)):
        check = importlib.import_module(TARGETS[name]).check
    given = {option.partition("=")[0] for option in sys.argv}
    sys.argv += [option for option in DEFAULTS if option.partition("=")[0] not in given]
    atheris.Setup(sys.argv, _saying_how_to_replay(name, check))
    atheris.Fuzz()


def _saying_how_to_replay(name: str, check: Callable[[bytes], None]) -> Callable[[bytes], None]:
    def checked(data: bytes) -> None:
        try:
            check(data)
        except Exception:
            print(f"replay: python -m security.fuzz {name} FILE, with the file written below", file=sys.stderr)
            raise

    return checked


if __name__ == "__main__":
    main()
