"""Detect whether this process runs from a release directory, which has its own Python and glibc (dist/build.sh)."""

import os
import sys
from typing import Final

ROOT: Final = "/opt/wesher"
"""Has a directory for each version, and the link `current`."""

_BUILT_IN_SOURCES: Final = {b"hosts": b"files dns", b"passwd": b"files", b"group": b"files"}


def find_release() -> str | None:
    """Return a path such as /opt/wesher/1.0.0-1, or None if wesher was installed some other way, such as with pip."""
    directory = os.path.dirname(os.path.dirname(os.path.realpath(sys.executable)))
    return directory if os.path.isfile(f"{directory}/build-id") else None


def is_in_container() -> bool:
    """Return whether this is one of the images in dist/container. The engines' own markers won't do, because a system
    container has them too, and there wesher is installed as on any host."""
    return os.path.exists(f"{ROOT}/container")


def restrict_bundled_glibc() -> None:
    """Keep a release from loading the host's NSS modules (systemd, sss, myhostname, ...), whatever nsswitch.conf says.

    They were built for another glibc. A Python that runs on the host's own C library is left alone.
    """
    if find_release():
        import ctypes  # noqa: PLC0415 - other installations don't need to load it

        configure = ctypes.CDLL(None)["__nss_configure_lookup"]
        for database, sources in _BUILT_IN_SOURCES.items():
            configure(database, sources)
