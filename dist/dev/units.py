"""`python -m dist.dev.units`: write the template units in dist/systemd, such as wesher@.service, from the plain ones.

A template runs a further mesh on the same host, so it only differs in the names of its files, users and sibling units.
The results are committed, because an installation with pip takes its units straight from that directory.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

UNITS: Final = Path(__file__).resolve().parents[1] / "systemd"

_INTERFACE: Final = "WESHER_INTERFACE=%i"
_USERS: Final = "WESHER_USER=wesher-%i:wesher-priv-%i"
_KEY_DIR: Final = "WESHER_KEY_DIR=/var/lib/wesher-priv-%i"

_VARIABLES: Final[Mapping[str, tuple[str, ...]]] = {
    "wesher.service": (_INTERFACE, "WESHER_STATE_DIR=/var/lib/wesher-%i", "WESHER_RUNTIME_DIR=/run/wesher-%i"),
    "wesher-block.service": (_INTERFACE, _KEY_DIR),
    "wesher-connections.service": (_INTERFACE, _KEY_DIR),
    "wesher-domains.service": (),
    "wesher-egress.service": (),
    "wesher-privhelper.service": (_INTERFACE, _USERS, _KEY_DIR),
    "wesher-privhelper.socket": (),
    "wesher-settings.path": (),
    "wesher-settings.service": (),
    "wesher-wireguard-go.service": (_INTERFACE, _USERS),
}
"""The units that each mesh has for itself, with the variables that a template sets, since their defaults don't fit."""

_ASSERTIONS: Final = {
    "wesher.service": (
        "# Refuse instance names such as priv or priv-lab, for which systemd would give a helper's directories to this "
        "agent.\nAssertPathExistsGlob=!/var/lib/wesher-%i/*.blocked\n"
    )
}

_RENAMINGS: Final = (
    (r"^Description=.*", r"\g<0> %i"),
    (r"^(User|Group|SocketUser|StateDirectory|RuntimeDirectory)=wesher[\w.-]*$", r"\g<0>-%i"),
    (r"^RuntimeDirectory=wesher-priv/settings$", r"\g<0>@%i"),
    (r"/usr/bin/wesher service [a-z-]+ wesher$", r"\g<0>@%i"),
    (r"/etc/default/wesher\b|/var/lib/wesher(-priv|\.connections)\b", r"\g<0>-%i"),
    (r"/wesher\.(settings|cluster-key)\b", r"/wesher-%i.\1"),
    (r"/wgoverlay\.sock\b", "/%i.sock"),
    (r"^Environment=WESHER_INTERFACE=wgoverlay\n", ""),
)
"""A pattern for each name that belongs to the first mesh, and its replacement."""


def make_templates() -> dict[Path, str]:
    """Return the text of each template by its path."""
    templates = {}
    for name, variables in _VARIABLES.items():
        text = (UNITS / name).read_text()
        for sibling in _VARIABLES:
            text = re.sub(rf"\b{re.escape(sibling)}\b", sibling.replace(".", "@%i."), text)
        for pattern, replacement in _RENAMINGS:
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)

        text = text.replace("[Unit]\n", f"[Unit]\n{_ASSERTIONS.get(name, '')}")
        if variables:
            text = text.replace("[Service]\n", f"[Service]\nEnvironment={' '.join(variables)}\n")
        header = f"# Generated from {name} by `python -m dist.dev.units`. %i is the name of the mesh's interface.\n#\n"
        templates[UNITS / name.replace(".", "@.")] = header + text
    return templates


if __name__ == "__main__":
    for path, template in make_templates().items():
        path.write_text(template)
