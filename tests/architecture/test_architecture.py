"""The rules for imports that go beyond .importlinter: each library has one home. The last tests compare the documents
with the code."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Set
from functools import cache
from pathlib import Path

import pytest

from wesher.cli.main import _LATE_IMPORTS

ROOT = Path(__file__).parent.parent.parent

Graph = Mapping[str, Set[str]]

PROGRAMS = {"admin": "cli"} | {name: name for name in ("agent", "cli", "gateway", "launcher", "owner")}
HOMES = {  # a library, and the only modules that may import it
    "ctypes": {
        "privhelper.sandbox",
        "wesher.common.host.release",
        "wesher.common.host.syscalls",
        "wesher.launcher.sandbox.sonames",
    },
    "prctl": {"privhelper.sandbox", "wesher.common.host.users"},
    "pyseccomp": {"wesher.launcher.sandbox.seccomp"},
    "landlockpy": {"wesher.launcher.sandbox.landlock"},
    "cryptography": {"wesher.common.wire.keyring"},
    "nacl": {
        "wesher.warden.owner",
        "wesher.admin.guests.link",
        "wesher.common.wire.envelope",
        "wesher.common.rpc.key_proof",
        "wesher.common.rpc.sealing",
        "wesher.launcher.identity.approved_name",
        "wesher.launcher.wireguard.link_setup",
        "wesher.common.admission.grants",
        "wesher.owner.commands.guest_add",
        "wesher.owner.local.key_copies",
        "wesher.owner.remote.handshake",
    },
    "pyroute2": {"wesher.launcher.wireguard.link_setup", "wesher.launcher.names.domain_handover"},
    "msgpack": {"wesher.common.wire.structs", "wesher.common.wire.codec", "wesher.common.admission.token"},
    "jeepney": {"wesher.common.service.dbus"},
    "dns": {"wesher.common.dns.messages", "wesher.gateway.names.answers"},
    "h11": {"wesher.agent.api.server"},
    "click": {"wesher.cli", "wesher.common.output.guest_app", "wesher.owner.main"},
    "asyncio": {"wesher.agent"},
    "segno": {"wesher.common.output.guest_app"},
    "pwd": {"wesher.common.host.users"},
    "jinja2": {"wesher.owner.views.report.page"},
    "rich": {"wesher.owner.terminal", "wesher.owner.tables"},
    "tomlkit": {"wesher.owner.views.guests", "wesher.owner.local.editor"},
    "subprocess": {"wesher.common.host.programs", "wesher.owner.process"},
    "shutil": {
        "wesher.launcher.wireguard.wireguard_go",
        "wesher.admin.installer",
        "wesher.owner.remote.session",
        "wesher.owner.terminal",
    },
}


def find_imports(source: str) -> Iterator[str]:
    """Yield the modules that a source imports at run time."""
    pending: list[ast.AST] = [ast.parse(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            pending += node.orelse
            continue
        pending += (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def build_graph() -> dict[str, set[str]]:
    """Return the imports of each module of the product. Names that are imported from a module count only if they are
    modules."""
    paths = [path for package in ("wesher", "privhelper") for path in (ROOT / package).rglob("*.py")]
    names = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    found: dict[str, set[str]] = {}
    for name, path in names.items():
        targets = set(find_imports(path.read_text()))
        own = {target for target in targets if target.split(".")[0] in ("wesher", "privhelper")}
        found[name] = {target for target in own if target in names} | (targets - own)
    return found


def is_inside(name: str, roots: tuple[str, ...] | Set[str]) -> bool:
    """Return whether the module is one of `roots`, or inside one of them."""
    return any(name == root or name.startswith(root + ".") for root in roots)


def find_dependencies(name: str, modules: Graph) -> set[str]:
    """Return the module, and all modules of the product that it imports directly or indirectly."""
    seen: set[str] = set()
    pending = [name]
    while pending:
        module = pending.pop()
        if module not in seen and module in modules:
            seen.add(module)
            pending += modules[module]
    return seen


def find_cycles(modules: Graph) -> set[str]:
    """Return the modules that import themselves indirectly."""
    return {
        name
        for name, targets in modules.items()
        if any(name in find_dependencies(t, modules) for t in targets if t != name)
    }


def find_misplaced_imports(modules: Graph) -> set[tuple[str, str]]:
    """Return the imports of libraries outside their home."""
    misplaced = set()
    for name, targets in modules.items():
        for target in targets:
            home = HOMES.get(target.split(".")[0])
            if home is not None and not is_inside(name, home):
                misplaced.add((name, target))
    return misplaced


@pytest.mark.full
def test_nothing_that_root_can_import_loads_the_agent_or_the_owners_tool() -> None:
    """Unlike the linter, this sees what Python loads. tests/deploy/test_privileges.py watches the real processes."""
    unprivileged = "wesher.agent", "wesher.owner"
    others = [name for name in build_graph() if not is_inside(name, unprivileged) and not name.endswith("__main__")]
    script = f"import sys, {', '.join([*others, *_LATE_IMPORTS])}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True).split()
    assert "wesher.launcher.launch" in loaded
    assert [name for name in loaded if is_inside(name, unprivileged)] == []


def test_each_module_in_common_is_needed_by_two_programs() -> None:
    """Otherwise it belongs in the folder of the one that needs it."""
    modules = build_graph()
    shared = {name: set() for name in modules if name.startswith("wesher.common.") and modules[name]}
    for folder, program in PROGRAMS.items():
        own = {name for name in modules if is_inside(name, {f"wesher.{folder}"})}
        for name in find_dependencies(folder, {folder: own} | {n: modules[n] for n in own | {*shared}}) & {*shared}:
            shared[name].add(program)

    # Nodes are to carry out their own part of a change with this package. Once they do, this exception fails.
    for_nodes = {name for name in shared if name.startswith("wesher.common.node_config.")}
    assert {name for name, programs in shared.items() if len(programs) < 2} == for_nodes


def test_the_folders_of_the_unit_tests_mirror_the_source() -> None:
    folders = {path.parent.relative_to(ROOT / "tests/unit") for path in ROOT.glob("tests/unit/**/*.py")}
    assert {folder for folder in folders if not (ROOT / "wesher" / folder).is_dir()} == {
        Path("privhelper"),
        Path("owner/model"),
    }


def test_each_answer_of_another_process_is_read_by_its_types() -> None:
    """An attacker may control the agent, and the commands run as root. So no command can read an answer itself. One
    module makes values of JSON, and returns no dictionaries."""
    trusted = {  # modules that read JSON with json.loads, and where it comes from
        "wesher.admin.installer.supervisor": "root's own record of an upgrade",
        "wesher.admin.settings.identity_record": "root's own record of a rename",
        "wesher.common.parsing.bounded_json": "untrusted processes",
        "wesher.agent.api.server": "users of the control socket",
        "wesher.common.config.agent": "the launcher",
        "wesher.warden.configuration": "the launcher",
        "wesher.warden.reload": "root's file of new rules",
        "wesher.common.host.confinement": "the launcher",
        "wesher.launcher.names.domain_handover": "root's own record of the split domains",
        "wesher.launcher.names.rival_domains": "systemd-networkd, and root's own record of other links' domains",
        "wesher.agent.helper.client": "the helper",
        "wesher.admin.diagnosis.host.firewall": "nft",
        "wesher.admin.joining.service": "root's own `wesher check`",
        "wesher.owner.local.this_node": "the user's own `wesher members`",
        "wesher.owner.local.trust": "the user's own record of what they have reviewed",
        "wesher.gateway.state": "root's own `wesher gateway`",
        "wesher.gateway.exit_filter": "root's own `wesher rpc`",
        "wesher.admin.diagnosis.host.swarm": "Docker's daemon.json, which is root's",
        "wesher.common.state.saved_state": "the state file, which has a reader of its own",
    }
    readers = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in (ROOT / "wesher").rglob("*.py")
        if re.search(r"json\.loads?\b|import loads?\b|JSONDecoder", path.read_text())
    }
    assert readers == trusted.keys()
    modules = build_graph()
    commands = {
        "wesher.cli",
        "wesher.admin.control",
        "wesher.admin.diagnosis",
        "wesher.admin.joining",
        "wesher.admin.approvals",
        "wesher.admin.rpc",
        "wesher.common.ipc",
    }
    connecting = {n for n, targets in modules.items() if is_inside(n, commands) and "socket" in targets}
    assert connecting == {
        "wesher.common.ipc.control_socket",
        "wesher.admin.control.client",
        "wesher.admin.diagnosis.examiner",  # this and the next two only resolve names and connect
        "wesher.admin.diagnosis.targets",
        "wesher.admin.diagnosis.proof",
        "wesher.admin.diagnosis.echo",  # only compares replies with what it sent
        "wesher.admin.diagnosis.host.firewall",  # these two only list the interfaces
        "wesher.admin.diagnosis.host.resolved",
        "wesher.admin.diagnosis.contacts",  # these read from the network, but in an unprivileged child
        "wesher.admin.diagnosis.probes",
        "wesher.admin.diagnosis.split_domains",
        "wesher.admin.joining.mesh_view",
    }


def test_each_library_has_one_home() -> None:
    """So it can be replaced in one place."""
    assert find_misplaced_imports(build_graph()) == set()


def test_no_module_imports_itself_indirectly() -> None:
    """If two modules need each other, a third one is missing."""
    assert find_cycles(build_graph()) == set()


def test_only_the_command_line_starts_processes() -> None:
    """One module makes the plan, and another one carries it out."""
    modules = build_graph()

    starting = {n for n, targets in modules.items() if "wesher.launcher.launch" in targets}
    assert starting == {"wesher.cli.daemon.run", "wesher.launcher.plan"}


def test_the_checks_themselves_can_fail() -> None:
    """Each check finds its kind of fault in an invented graph."""
    assert find_cycles({"a": {"b"}, "b": {"a"}})
    assert find_misplaced_imports({"wesher.agent.mesh.peers.peer_selection": {"cryptography.hazmat"}})
    assert set(find_imports("if TYPE_CHECKING:\n    import os\nelse:\n    import time\nfrom socket import socket")) == {
        "time",
        "socket",
        "socket.socket",
    }


def test_each_imported_library_is_a_declared_dependency() -> None:
    """Otherwise it would be there only because another package needs it."""
    declared = {
        *"click cryptography dns h11 jeepney landlockpy msgpack nacl prctl pyroute2 pyseccomp".split(),
        "jinja2",
        "rich",
        "segno",
        "tomlkit",
    }
    found = {target.split(".")[0] for targets in build_graph().values() for target in targets}

    assert found - set(sys.stdlib_module_names) - {"wesher", "privhelper"} == declared


def test_each_numbered_claim_of_the_documents_has_a_test() -> None:
    """Threats and differences from Go have numbers. Their tests have the same numbers in a marker."""
    pages = [*ROOT.glob("security/*.md"), ROOT / "docs" / "internals" / "compatibility.md"]
    claimed = set(re.findall(r"\b[TC]-\d+\b", read(pages)))
    tests = read(ROOT.glob("tests/**/test_*.py"))
    markers = re.findall(r"^(?:@|pytestmark = .*)pytest\.mark\.covers\(([^)]+)\)", tests, re.MULTILINE)
    carried = set(re.findall(r'"(.+?)"', " ".join(markers)))
    assert len(claimed) > 100
    assert claimed - carried == set()
    assert carried - claimed == set()


def test_each_module_that_the_documents_name_exists() -> None:
    """The names are paths from the root of the checkout."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("security/*.md"), *ROOT.glob("tests/*.md")]
    named = set(re.findall(r"`((?:tests|wesher|privhelper)/[\w/]+\.py)`", read(pages)))
    assert len(named) > 50
    assert {path for path in named if not (ROOT / path).exists()} == set()


def test_each_file_that_the_source_or_its_map_refers_to_exists() -> None:
    """A reference may leave out the start of the path."""
    files = [
        path for top in ("wesher", "privhelper", "tests", "security", "dist") for path in ROOT.glob(f"{top}/**/*.py")
    ]
    endings = {"/".join(path.parts[start:]) for path in files for start in range(len(path.parts))}
    text = read([ROOT / "ARCHITECTURE.md", *ROOT.glob("wesher/**/*.py"), *ROOT.glob("privhelper/*.py")])
    assert set(re.findall(r"[\w/]+\.py\b", text)) - endings == set()


def read(paths: Iterable[Path]) -> str:
    """Return the text of all files."""
    return "\n".join(path.read_text() for path in paths)
