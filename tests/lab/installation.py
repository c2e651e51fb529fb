"""The parts of the installation under test, which is a virtual environment or a release (.ci/with-release)."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.lab.backends import AUTO, KERNEL, choose_backend
from tests.lab.lab import Node, wesher_command
from wesher.common.host import release
from wesher.launcher.wireguard.link import has_kernel_wireguard


def find_python() -> str:
    """Return the interpreter that wesher runs on, which need not be the one that runs the tests."""
    return str(Path(wesher_command()).with_name("python"))


def is_release() -> bool:
    return Path(wesher_command()).is_relative_to(release.ROOT)


def find_wireguard_go() -> str:
    return str(Path(wesher_command()).with_name("wireguard-go")) if is_release() else "wireguard-go"


def has_faulty_wireguard_go() -> bool:
    """Return whether `wesher check` rightly warns on every node, as it does with Debian 13's wireguard-go."""
    if is_release() or choose_backend() == KERNEL:
        return False
    version = subprocess.check_output(["wireguard-go", "--version"], text=True).split()[1]
    return version >= "v0.0.20230223" and not version.endswith("+wesher")


def patch_package(node: Node, package: str, **additions: str) -> None:
    """Append source code to modules of an installed package, or create them. Only this node sees the change."""
    directory = node.run(find_python(), "-Ic", f"import {package}; print(*{package}.__path__)").stdout.strip()
    copy = f"/run/patched-{package}"
    node.run("cp", "-a", directory, copy)
    for module, source in additions.items():
        # A release's bytecode is never checked against its source.
        script = 'printf "\\n%s" "$2" >>"$0/$1.py"; chmod 644 "$0/$1.py"; rm -f "$0/__pycache__/$1".*'
        node.run("sh", "-ec", script, copy, module, source)
    node.run("mount", "--bind", "-o", "ro", copy, directory)


def without_system_call(call: str) -> tuple[str, ...]:
    """Return a prefix for a command, for which `call` then fails, as under a container engine that doesn't know it."""
    script = """
import errno, os, sys, pyseccomp
filters = pyseccomp.SyscallFilter(pyseccomp.ALLOW)
filters.set_attr(pyseccomp.Attr.CTL_NNP, 0)
filters.add_rule(pyseccomp.ERRNO(errno.EPERM), sys.argv[1])
filters.load()
os.execv(sys.argv[2], sys.argv[2:])
"""
    return (find_python(), "-c", script, call)


def remove_kernel_wireguard(node: Node) -> None:
    """Leave the choice of backend to wesher, on what it takes for a kernel without WireGuard."""
    node.backend = AUTO
    if has_kernel_wireguard():
        link = "def find_wireguard_family(): return None"
        backend = "def predict_kernel_wireguard(): return False"
        patch_package(node, "wesher.launcher.wireguard", link=link, backend=backend)
