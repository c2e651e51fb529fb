"""Owners' keys from the real ssh-keygen."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.lab.ci import needs


def make_ssh_key(path: Path, passphrase: str = "") -> str:
    """Make a key pair, and return the path of the private key. Skip the test if that isn't possible here."""
    needs(shutil.which("ssh-keygen") is not None, "ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", passphrase, "-f", path], check=True, timeout=60)
    return str(path)
