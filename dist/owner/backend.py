"""Build the wheel of wesher-owner, as a PEP 517 backend or with `backend.py DIRECTORY`.

The wheel has only the modules that the command imports, out of packages that lie outside this directory. The usual
backends can't select them, and dist/build.sh would have to download one.
"""

from __future__ import annotations

import ast
import base64
import hashlib
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[1]
PROJECT: Final = tomllib.loads((HERE / "pyproject.toml").read_text())["project"]
TEMPLATES: Final = (ROOT / "wesher/owner/views/report/page.html", ROOT / "wesher/owner/views/report/page.css")


def list_files() -> set[Path]:
    """Return the source files that the command needs."""
    files: set[Path] = set()
    entry_points = [script.partition(":")[0] for script in PROJECT["scripts"].values()]
    pending = list(entry_points)
    while pending:
        name = pending.pop()
        package = name.rpartition(".")[0]
        base = ROOT.joinpath(*name.split("."))
        for path in (base.with_suffix(".py"), base / "__init__.py"):
            if path.is_file() and path not in files:
                files.add(path)
                if package:
                    pending.append(package)
                pending += _list_imports(path, within_functions=name in entry_points)
    return files


def _list_imports(path: Path, *, within_functions: bool) -> Iterator[str]:
    """Yield what a module imports. An entry point loads its commands on demand, whereas the shared modules do that with
    what only a node needs."""
    module = ast.parse(path.read_bytes())
    for node in ast.walk(module) if within_functions else module.body:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}", *(f"{node.module}.{alias.name}" for alias in node.names))


def _describe(version: str) -> dict[str, str]:
    metadata = [
        "Metadata-Version: 2.1",
        f"Name: {PROJECT['name']}",
        f"Version: {version}",
        f"Summary: {PROJECT['description']}",
        f"License: {PROJECT['license']['text']}",
        f"Requires-Python: {PROJECT['requires-python']}",
        *(f"Requires-Dist: {dependency}" for dependency in PROJECT["dependencies"]),
    ]
    return {
        "METADATA": "".join(f"{line}\n" for line in metadata),
        "WHEEL": "Wheel-Version: 1.0\nGenerator: wesher\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\n" + "".join(f"{n} = {at}\n" for n, at in PROJECT["scripts"].items()),
        "LICENSE": (ROOT / "LICENSE").read_text(),
    }


def build_wheel(wheel_directory: str, config_settings: object = None, metadata_directory: object = None) -> str:  # noqa: ARG001
    """Return the name of the file. The same sources give the same bytes."""
    (version,) = re.findall(r'(?m)^VERSION = "(.*)"', (ROOT / "wesher/version.py").read_text())
    stem = f"wesher_owner-{version}"
    files = {path.relative_to(ROOT).as_posix(): path.read_bytes() for path in sorted({*list_files(), *TEMPLATES})}
    files |= {f"{stem}.dist-info/{name}": text.encode() for name, text in _describe(version).items()}
    record = [f"{name},sha256={_hash(content)},{len(content)}\n" for name, content in files.items()]
    files[f"{stem}.dist-info/RECORD"] = "".join([*record, f"{stem}.dist-info/RECORD,,\n"]).encode()
    with ZipFile(path := Path(wheel_directory, f"{stem}-py3-none-any.whl"), "w") as wheel:
        for name, content in files.items():
            entry = ZipInfo(name)
            entry.external_attr = 0o100644 << 16
            wheel.writestr(entry, content, ZIP_DEFLATED)
    return path.name


def _hash(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")


if __name__ == "__main__":
    build_wheel(sys.argv[1])
