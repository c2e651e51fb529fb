"""Run parts one after the other, and remember those that pass, so that a long run can be resumed."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from tests.ci.inputs import hash_inputs
from tests.ci.parts import Part


def run_parts(parts: Mapping[str, Part], resumable: Collection[str], checkout: Path, cache: Path) -> bool:
    """Return whether all parts pass. One that fails doesn't stop the others, and a `resumable` one is skipped if it
    has passed with the same content in the files that it uses. Raises CalledProcessError outside a git work tree."""
    cache.mkdir(parents=True, exist_ok=True)
    summary = []
    failed = []

    for name, part in parts.items():
        files = hash_inputs(checkout, part.list_modules(checkout))
        record = cache / f"{files}.{name}"
        if name in resumable and record.exists():
            outcome = "passed earlier with the same files; --again repeats it"
        else:
            record.unlink(missing_ok=True)
            start = time.monotonic()
            has_passed = all(_run(name, command, checkout) for command in part.commands)
            minutes, seconds = divmod(round(time.monotonic() - start), 60)
            outcome = f"{'passed' if has_passed else 'FAILED'} in {minutes} min {seconds} s"
            if not has_passed:
                failed.append(name)
            elif hash_inputs(checkout, part.list_modules(checkout)) == files:  # or the result may be of other code
                record.touch()

        print(f".ci/run: {name} {outcome}", flush=True)
        summary.append(f"{name:14}{outcome}")

    print("", *summary, sep="\n")
    if failed:
        print(f"To repeat what failed, run: sudo .ci/run {' '.join(failed)}")
    return not failed


def _run(name: str, command: str, checkout: Path) -> bool:
    print(f".ci/run: {name}: {command}", flush=True)
    return subprocess.call(["bash", "-c", command], cwd=checkout, stdin=subprocess.DEVNULL) == 0
