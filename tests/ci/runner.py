"""Run parts one after the other, and remember those that pass, so that a long run can be resumed."""

from __future__ import annotations

import hashlib
import os
import subprocess
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from tests.ci.parts import Part


def run_parts(parts: Mapping[str, Part], resumable: Collection[str], checkout: Path, cache: Path) -> bool:
    """Return whether all parts pass. One that fails doesn't stop the others, and a `resumable` one is skipped if it
    has passed with the same files in the checkout. Raises CalledProcessError if that isn't a git work tree."""
    cache.mkdir(parents=True, exist_ok=True)
    summary = []
    failed = []

    for name, part in parts.items():
        files = _hash_files(checkout)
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
            elif _hash_files(checkout) == files:  # or the result might be that of other code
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


def _hash_files(checkout: Path) -> str:
    """Return 16 digits that change with any file that git doesn't ignore, whether or not it is committed."""
    command = "git", "-c", f"safe.directory={checkout}", "ls-files", "-z", "--cached", "--others", "--exclude-standard"
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(command, cwd=checkout).split(b"\0")):
        if (path := checkout / os.fsdecode(name)).is_file():
            digest.update(name + bytes([0, os.access(path, os.X_OK)]) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]
