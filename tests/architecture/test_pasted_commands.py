"""A user can paste the commands of the documents. They have `sudo` if they need root. A block can be pasted as a whole.
If one of its commands reads the cluster key or a token, it must not read the commands after it."""

from __future__ import annotations

import os
import pty
import re
import subprocess
from ipaddress import ip_network
from pathlib import Path
from typing import Final

import pytest

from tests.lab import pages, until

ROOT: Final = Path(__file__).parent.parent.parent
KEY: Final = "bm90IGEga2V5LCBidXQgYXMgbG9uZyBhcyBvbmUgaXM="

READS_TERMINAL: Final = re.compile(r"^(?!\$ )[^|]*(/dev/stdin|wesher join$)", re.MULTILINE)
"""A command that reads from the terminal. After a pipe, the same command reads from the pipe."""

DOCUMENTS: Final = (*ROOT.glob("*.md"), *sorted(ROOT.glob("docs/**/*.md")))

NEEDS_ROOT: Final = (
    "(?:adduser|apt(?:-get)? install|ch(?:mod|own)|install -|ip (?:address|link|route) (?:add|del)|journalctl|modprobe|"
    "ss -|systemctl (?:daemon-reload|enable|reload|restart|start|stop|unmask)|"
    r"wesher (?!(?:ip|members|status)\b(?! --check))[a-z])"
)
"""The beginning of a command that an ordinary user cannot run, or that shows such a user less than it should."""

PODMAN: Final = ip_network("10.88.0.0/13"), ip_network("10.96.0.0/11"), ip_network("10.128.0.0/9")
"""The networks that Podman gives to containers. The first is the one of every container that root starts."""

SUDO: Final = """#!/bin/sh
case "$*" in
  *"install "*/dev/stdin* | "wesher join") cat >"$READ" ;;
  *) echo "$*" >>"$DONE" ;;
esac
"""


def find_blocks(path: Path) -> list[str]:
    """Return the blocks of commands in which a command reads from the terminal. A document has them between fences. A
    comment, or the output of a script, has them indented."""
    text = path.read_text()
    fenced = pages.Page(str(path)).list_blocks()
    indented = re.findall(r"(?:^#? {2,}\S.*\n)+", text, re.MULTILINE)
    return [block for block in (*fenced, *indented) if READS_TERMINAL.search(block)]


def find_commands_without_sudo(text: str) -> list[int]:
    """Return the places of commands that need root and have no sudo: in blocks, and after words such as "run"."""
    in_line = re.finditer(rf"\b(?:[Rr]un|with|[Tt]hen) `({NEEDS_ROOT})", text)
    blocks = [block.span(1) for block in re.finditer(r"(?ms)^```\n(.*?)^```$", text)]
    in_blocks = [found for block in blocks for found in re.compile(rf"(?m)^({NEEDS_ROOT})").finditer(text, *block)]
    return sorted(found.start(1) for found in (*in_line, *in_blocks))


def test_a_command_that_needs_root_has_sudo() -> None:
    """The user who reads the page is not root."""
    assert find_commands_without_sudo("Then run `modprobe tun`, as `wesher status` says.\n") == [10]
    texts = [path.read_text() for path in DOCUMENTS]
    assert [text[start : start + 60] for text in texts for start in find_commands_without_sudo(text)] == []


def test_each_container_command_chooses_a_network() -> None:
    """podman's own network needs iptables, which Debian 12 does not install with it."""
    text = (pages.CONTAINERS.read() + pages.CONTAINER_SETUPS.read()).replace("\\\n", "")
    commands = re.findall(r"(?m)^sudo podman (?:run|build) .*", text)
    assert len(commands) > 5
    assert [command for command in commands if " --network " not in command] == []


def test_no_manifest_names_an_image_that_a_stranger_could_publish() -> None:
    """A bare name is looked up on Docker Hub."""
    text = "\n".join(path.read_text() for path in (ROOT / "dist/container").rglob("*.*"))
    images = re.findall(r"(?:image: |newName: |Image=)(\w\S+)", text)
    assert len(images) > 20
    assert [image for image in images if not image.startswith(("localhost/", "docker.io/library/debian:"))] == []


def test_a_command_that_reads_the_terminal_is_the_last_of_its_block() -> None:
    """Such blocks are in the documents, and in the first lines of files for containers."""
    files = [*DOCUMENTS, *(ROOT / "dist" / "container").rglob("*.*")]
    found = [(path.name, block) for path in files if path.is_file() for block in find_blocks(path)]
    assert {"installation.md", "get-started.md", "compose.yaml"} <= {name for name, _ in found}
    # If a line ends like this, the shell reads the next one, too, before it runs the commands.
    commands = [(name, re.sub(r"(&&|\\)\n", "", block).splitlines()) for name, block in found]
    assert [name for name, lines in commands if any(map(READS_TERMINAL.search, lines[:-1]))] == []


@pytest.mark.parametrize(
    "block",
    [pytest.param(block, id=f"{path.stem}-{block.split()[-1]}") for path in DOCUMENTS for block in find_blocks(path)],
)
def test_a_command_in_a_pasted_block_reads_only_the_key(block: str, tmp_path: Path) -> None:
    """The shell does not recognize pasted text. `sudo` is replaced by a script that only notes its arguments."""
    (tmp_path / "sudo").write_text(SUDO)
    (tmp_path / "sudo").chmod(0o755)
    read, done = tmp_path / "read", tmp_path / "done"
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "READ": str(read), "DONE": str(done), "PS1": ""}
    terminal, other = pty.openpty()
    shell = subprocess.Popen(
        ["bash", "--norc", "--noediting", "-i"],
        env=environment,
        stdin=other,
        stdout=other,
        stderr=other,
        process_group=0,
    )
    os.write(terminal, block.encode())
    until(read.exists, 10, "a command waits for the key")
    os.write(terminal, f"{KEY}\n\x04".encode())
    until(lambda: KEY in read.read_text(), 10, "it has the key")
    os.write(terminal, b"exit\n")
    shell.wait(10)
    assert read.read_text() == f"{KEY}\n"


def test_no_overlay_net_in_the_documents_is_one_of_podman() -> None:
    """With such a network, the first container on a node would end its tunnels."""
    text = "\n".join(path.read_text() for path in DOCUMENTS)
    nets = set(re.findall(r"(?i:overlay.net)[=: ]+(10\.[1-9][\d./]+)", text))
    assert len(nets) >= 2
    assert [net for net in nets for taken in PODMAN if ip_network(net).overlaps(taken)] == []
