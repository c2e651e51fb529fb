"""Keep a release's own glibc from loading the host's NSS modules (systemd, sss, myhostname, ...).

They were built for another glibc, so a release sticks to the built-in sources, whatever nsswitch.conf says. A Python
that runs on the host's C library, glibc or musl, is left alone. The helper looks up no names.
"""

from wesher.host.release import find_release

_BUILT_IN_SOURCES = {b"hosts": b"files dns", b"passwd": b"files", b"group": b"files"}


def restrict_bundled_glibc() -> None:
    if find_release():
        import ctypes  # noqa: PLC0415 - other installations don't need to load it

        configure = ctypes.CDLL(None)["__nss_configure_lookup"]
        for database, sources in _BUILT_IN_SOURCES.items():
            configure(database, sources)
