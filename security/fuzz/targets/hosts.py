"""Read and write a hosts file. Any program may have left managed lines between the operator's lines.

The first byte of the input says whether the launcher removes the Go wesher 0.2's lines first, as it does if no other
instance runs on the host. The other bytes are the file. Promises:

- At the end, each byte of the operator's and of other instances is as before, except that the last line is ended.
- Until then, the lines of this interface that are on are exactly the requested ones.
- A second write changes nothing.
- A name is one ASCII word in lower case.
"""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path
from tempfile import NamedTemporaryFile, _TemporaryFileWrapper
from typing import Final

from privhelper.hosts import OLD_BANNER, HostsFile, make_banner, parse_names
from wesher.launcher.names.hosts_cleanup import RetiredLines

INTERFACE: Final = "wgoverlay"
LINES: Final = {ip_address("10.1.2.3"): "node-b", ip_address("fd00::1"): "node-c.mesh.example"}
FURTHER: Final = {"a": ip_address("10.1.2.3")}
OURS: Final = (
    b"10.1.2.3\ta\t# ! managed automatically by wesher interface wgoverlay\n",
    b"10.1.2.3\tnode-b\t# ! managed automatically by wesher interface wgoverlay\n",
    b"fd00::1\tnode-c.mesh.example\t# ! managed automatically by wesher interface wgoverlay\n",
)
_BANNERS: Final = (b"# ! managed automatically by wesher interface ", b"# ! MANAGED AUTOMATICALLY !")


def open_file(content: bytes) -> _TemporaryFileWrapper[bytes]:
    """Return a new file with this content, in memory. It disappears when it is closed."""
    file = NamedTemporaryFile(dir="/dev/shm", buffering=0)  # noqa: SIM115 - the caller closes it
    file.write(content)
    return file


def check(data: bytes) -> None:
    """Read the file, write it twice, and clear it."""
    alone = bool(data[:1] and data[0] & 1)
    content = data[1:]
    with open_file(content) as file:
        path = Path(file.name)
        if alone:
            RetiredLines(file.fileno(), OLD_BANNER).remove()

        hosts = HostsFile(file.fileno(), make_banner(INTERFACE))
        names = parse_names(hosts.read())
        assert all(name == name.lower() and name and set(name).isdisjoint(" \t\n\v\f\r\0#") for name in names)

        hosts.write(LINES, FURTHER)
        new = path.read_bytes()
        on = [line for line in _lines(new) if _is_ours(line, alone=alone) and not line.startswith(b"#")]
        assert sorted(on) == sorted(OURS), "our lines are not those asked for"
        assert parse_names(hosts.read()) == names

        hosts.write(LINES, FURTHER)
        assert path.read_bytes() == new, "written twice is not written once"

        RetiredLines(file.fileno(), make_banner(INTERFACE)).remove()
        kept = b"".join(line for line in _lines(content) if not _is_ours(line, alone=alone))
        ended = kept if kept.endswith(b"\n") else kept + b"\n"
        assert path.read_bytes() in (kept, ended), "a byte that is not ours"


def _lines(content: bytes) -> list[bytes]:
    *whole, last = content.split(b"\n")
    return [*(line + b"\n" for line in whole), last]


def _is_ours(line: bytes, *, alone: bool) -> bool:
    """Return whether this instance manages the line. This does not use the parser's own definitions."""
    stripped = line.strip()
    return stripped.endswith(_BANNERS[0] + INTERFACE.encode()) or (alone and stripped.endswith(_BANNERS[1]))
