"""The state file on disk. After any failure, a complete file remains. The targets of links are neither read nor
changed."""

from __future__ import annotations

import base64
import io
import json
import os
import random
import resource
import signal
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.lab.ci import skip_but_in_ci
from wesher.common.metadata.node import MetaFormat
from wesher.common.state.cluster_keys import ClusterKeys, advance_time, fingerprint, install_key, use_key
from wesher.common.state.file import StateFile
from wesher.common.state.saved_state import (
    MAX_STATE_FILE_BYTES,
    SavedLocalNode,
    SavedNode,
    SavedState,
    StateError,
    parse_state,
    render_state,
)

KEY = b"\x01" * 32
OLD = SavedState(KEY, (SavedNode("node-b", "192.0.2.1", None),), None)
NEW = SavedState(KEY, (), SavedLocalNode("node-a", 1, 0, 1))
OTHER_KEY = b"\x02" * 32
OTHER = SavedState(OTHER_KEY, (), None)
NEWER = json.dumps(
    json.loads(render_state(OLD)) | {"Keys": ["data that this version does not know"]}, indent=2
).encode()
DAMAGED = render_state(OLD)[:-20]
LONGER = SavedState(KEY, OLD.nodes * 9, None)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return the path of the state file. Its directory exists."""
    return tmp_path / "wgoverlay.json"


def test_a_saved_state_can_be_loaded(path):
    """The second `StateFile` is that of a later process."""
    StateFile(str(path)).save(OLD)
    assert StateFile(str(path)).load() == OLD


def test_a_missing_file_is_no_error(path):
    """Every node has a first start."""
    assert StateFile(str(path)).load() is None


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o777])
def test_only_the_owner_can_read_the_file(path, umask):
    """It has the cluster key. The umask and the mode of an older file do not change this."""
    path.write_bytes(render_state(OTHER))
    path.chmod(0o644)
    before = os.umask(umask)
    try:
        StateFile(str(path)).save(OLD)
    finally:
        os.umask(before)
    assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
    if umask != 0o777:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize("call", ["open", "fsync", "rename"])
def test_a_failed_save_keeps_the_old_file(path, monkeypatch, call):
    """The disk may be full or broken. No temporary file remains, and the next save works."""
    file = StateFile(str(path))
    file.save(OLD)
    original = getattr(os, call)

    def fail(*arguments, **options):
        if call == "open" and not arguments[1] & os.O_WRONLY:
            return original(*arguments, **options)
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(f"wesher.common.state.file.os.{call}", fail)
        with pytest.raises(OSError, match="No space left"):
            file.save(NEW)
    assert StateFile(str(path)).load() == OLD
    assert os.listdir(path.parent) == [path.name]
    file.save(NEW)
    assert StateFile(str(path)).load() == NEW


@contextmanager
def limit_file_size(size: int) -> Iterator[None]:
    """Simulate a full disk: this process cannot make any file larger than `size` bytes."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_write_that_stops_at_any_byte_keeps_the_old_file(path):
    """The disk becomes full during the write."""
    file = StateFile(str(path))
    file.save(OLD)
    for size in range(len(render_state(NEW))):
        with limit_file_size(size), pytest.raises(OSError, match="File too large"):
            file.save(NEW)
        assert path.read_bytes() == render_state(OLD)
        assert os.listdir(path.parent) == [path.name]
    with limit_file_size(len(render_state(NEW))):
        file.save(NEW)
    assert StateFile(str(path)).load() == NEW


@pytest.mark.parametrize("former", [NEWER, DAMAGED], ids=["newer", "damaged"])
def test_a_backup_that_stops_at_any_byte_keeps_the_original_file(path, former):
    """The original is not replaced before its copy is complete. Each later save tries to copy it again."""
    path.write_bytes(former)
    file = StateFile(str(path))
    file.load()
    for size in range(len(former)):
        with limit_file_size(size), pytest.raises(OSError, match="File too large"):
            file.save(NEW)
        assert path.read_bytes() == former
        assert os.listdir(path.parent) == [path.name]
    assert file.save(NEW) == f"{path}.old-1"
    assert (path.read_bytes(), Path(f"{path}.old-1").read_bytes()) == (render_state(NEW), former)


def test_a_replaced_key_is_in_no_backup(path):
    """The state file has the replaced key until its grace is over. After that, no file may have it. If a key would be
    lost without a rotation, the file is copied."""
    ring = install_key(ClusterKeys.from_key(KEY), OTHER_KEY, 200_000_000, 60)
    used = use_key(ring, fingerprint(OTHER_KEY))
    file = StateFile(str(path))
    file.save(SavedState(KEY, (), None))
    file.load()  # as after a restart
    for keys in (ring, used, advance_time(used, 61)):
        assert file.save(SavedState(keys.primary.key, (), None, keys=keys)) is None
    assert os.listdir(path.parent) == [path.name]
    assert base64.b64encode(KEY) not in path.read_bytes()
    assert file.save(OLD) == f"{path}.old-1"


def run_in_child(work: Callable[[], object]) -> int:
    """Run `work` in a child process. Return its exit status, or the negative number of the signal that ended it. The
    status is 1 after an exception."""
    if (pid := os.fork()) == 0:
        status = 1
        try:
            work()
            status = 0
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def kill_at_step(step: int, work: Callable[[], object]) -> bool:
    """Run `work` in a child process, and kill it at the given step. A step is a call of a system function, or the
    return from one. Return False if `work` ended before this step."""

    def count(_, event, function):
        nonlocal step
        if event.startswith("c_") and is_system_function(function):
            step -= 1
            if step < 0:
                os.kill(os.getpid(), signal.SIGKILL)

    def run_counted():
        sys.setprofile(count)
        work()
        sys.setprofile(None)

    status = run_in_child(run_counted)
    assert status in (0, -signal.SIGKILL)
    return status != 0


def is_system_function(function: object) -> bool:
    """Return whether `function` belongs to `os` or to a file."""
    owner = getattr(function, "__self__", None)
    return isinstance(owner, io.IOBase) or getattr(owner, "__name__", None) in {"posix", "io", "_io"}


@pytest.mark.full
@pytest.mark.parametrize("former", [render_state(OLD), NEWER, DAMAGED, None], ids=["ours", "newer", "damaged", "none"])
def test_a_kill_at_any_step_of_a_start_keeps_a_complete_file_and_loses_nothing(path, former):
    """The file is the old one or the new one. The new one appears only after a necessary backup is complete."""

    def start():
        file = StateFile(str(path))
        file.load()
        file.save(NEW)

    contents, step = [], 0
    while True:
        for name in os.listdir(path.parent):
            os.unlink(path.parent / name)
        if former is not None:
            path.write_bytes(former)
        killed = kill_at_step(step, start)
        content = path.read_bytes() if path.exists() else None
        contents.append(content)
        assert content in (former, render_state(NEW))
        backups = [backup.read_bytes() for backup in path.parent.glob("*.old-*")]
        assert set(backups) <= {former, b""}  # empty if the process was killed before it wrote the copy
        if content == render_state(NEW) and former in (NEWER, DAMAGED):
            assert backups == [former]
        start()  # the next start works
        assert StateFile(str(path)).load() == NEW
        assert not os.path.lexists(f"{path}.new")
        if not killed:
            break
        step += 1
    print(f"killed at {step} steps, {contents.count(former)} of them before the new file had the name")
    assert contents[0] == former
    assert contents[-2:] == [render_state(NEW)] * 2  # the last kills came after the rename


ROUNDS = 150


@pytest.mark.full
def test_a_writer_killed_at_random_moments_keeps_a_complete_file_with_the_key(path):
    """The process does nothing but write long and short states. Each round begins with the files that the last one has
    left."""
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    states = [SavedState(KEY, (SavedNode("node-b", "192.0.2.1", b"m" * n),), None) for n in (1, 300, 20_000)]
    StateFile(str(path)).save(states[0])
    leftovers = 0
    for _ in range(ROUNDS):
        reader, writer = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                while True:
                    for state in states:
                        StateFile(str(path)).save(state)
                        os.write(writer, b".")
            finally:
                os._exit(1)
        os.close(writer)
        for _ in range(rng.randrange(1, 6)):
            assert os.read(reader, 1) == b"."
        for _ in range(rng.randrange(30_000)):
            pass
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(reader)
        leftovers += os.path.lexists(f"{path}.new")
        assert parse_state(path.read_bytes()) in states
        assert StateFile(str(path)).load().remark is None
    print(f"{leftovers} of {ROUNDS} kills came in the middle of a write")


def test_a_new_file_is_synced_before_its_rename_and_the_directory_after_it(path, monkeypatch):
    """Otherwise a power failure can leave an empty file. The backup is complete before the original is replaced."""
    path.write_bytes(NEWER)
    file = StateFile(str(path))
    file.load()
    steps = []
    fsync, rename = os.fsync, os.rename

    def record_fsync(fd):
        kind = "directory" if stat.S_ISDIR(os.fstat(fd).st_mode) else "file"
        steps.append(f"sync {kind}")
        fsync(fd)

    def record_rename(source, target):
        steps.append(f"rename to {os.path.basename(target)}")
        rename(source, target)

    monkeypatch.setattr("wesher.common.state.file.os.fsync", record_fsync)
    monkeypatch.setattr("wesher.common.state.file.os.rename", record_rename)
    file.save(OLD)
    copied = ["sync file", f"rename to {path.name}.old-1", "sync directory"]
    assert steps == [*copied, "sync file", f"rename to {path.name}", "sync directory"]


def test_the_same_state_is_written_once(path):
    """Unnecessary writes wear out flash memory."""
    file = StateFile(str(path))
    file.save(OLD)
    first = path.stat().st_ino
    file.save(OLD)
    assert path.stat().st_ino == first
    file.save(NEW)
    assert StateFile(str(path)).load() == NEW


def test_the_state_is_written_again_after_an_error_although_it_is_the_last_saved_one(path):
    """Only a write shows that the disk has space again."""
    file = StateFile(str(path))
    file.save(OLD)
    with limit_file_size(1), pytest.raises(OSError, match="File too large"):
        file.save(NEW)
    file.save(OLD)
    assert file.write_error is None


def test_a_save_removes_the_temporary_file_of_a_killed_one(path):
    """The file may also be a link. Its target does not change."""
    victim = path.parent / "victim"
    victim.write_text("untouched")
    temporary = path.parent / f"{path.name}.new"
    for make_leftover in (lambda: temporary.write_text("half"), lambda: temporary.symlink_to(victim)):
        make_leftover()
        StateFile(str(path)).save(OLD)
        assert StateFile(str(path)).load() == OLD
        assert not os.path.lexists(temporary)
    assert victim.read_text() == "untouched"


def test_a_link_is_neither_read_nor_followed(path):
    """The agent owns the directory, but perhaps not the target of a link in it."""
    target = path.parent / "target"
    target.write_bytes(render_state(OLD))
    path.symlink_to(target)
    with pytest.raises(StateError, match=r"^cannot be opened: it is a symbolic link$"):
        StateFile(str(path)).load()
    StateFile(str(path)).save(NEW)
    assert not path.is_symlink()
    assert target.read_bytes() == render_state(OLD)


def test_a_save_removes_the_temporary_file_of_another_user(path):
    """The agent owns the directory, so it may remove any file in it."""
    if os.geteuid() != 0:
        skip_but_in_ci("needs root")
    temporary = path.parent / f"{path.name}.new"
    temporary.write_text("half")
    temporary.chmod(0)
    os.chown(temporary, 61001, 61001)
    os.chown(path.parent, 61002, 61002)

    def save_as_other_user():
        os.chdir(path.parent)  # only root can use the absolute path
        os.setgroups([])
        os.setresgid(61002, 61002, 61002)
        os.setresuid(61002, 61002, 61002)
        StateFile(f"./{path.name}").save(OLD)

    assert run_in_child(save_as_other_user) == 0
    assert path.stat().st_uid == 61002
    assert StateFile(str(path)).load() == OLD


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda path: path.write_bytes(b""), "^empty$"),
        (lambda path: path.write_bytes(b'{"ClusterKey": "c2hvcnQ="}'), "^ClusterKey is not the base64 of 32 bytes$"),
        (lambda path: path.mkdir(), "^cannot be opened: not a regular file$"),
        (os.mkfifo, "^cannot be opened: not a regular file$"),
    ],
)
def test_an_unusable_file_is_an_error_and_never_a_new_cluster(path, make, reason):
    """A named pipe is not read, because this could block forever."""
    make(path)
    descriptors = len(os.listdir("/proc/self/fd"))
    with pytest.raises(StateError, match=reason):
        StateFile(str(path)).load()
    assert len(os.listdir("/proc/self/fd")) == descriptors


@pytest.mark.parametrize("make", [Path.mkdir, os.mkfifo, lambda path: path.symlink_to("elsewhere")])
def test_a_file_that_cannot_be_copied_is_not_overwritten(path, make):
    """If the user gives a cluster key, the node runs without a state file. So it destroys no unknown data."""
    make(path)
    before = path.lstat()
    file = StateFile(str(path))
    with pytest.raises(StateError):
        file.load()
    for _ in range(2):
        with pytest.raises(OSError, match=r"not a regular file|symbolic links"):
            file.save(NEW)
    assert path.lstat() == before
    assert os.listdir(path.parent) == [path.name]


@pytest.mark.parametrize(
    "former", [NEWER, DAMAGED, render_state(OTHER), b"rubbish"], ids=["newer", "damaged", "other key", "rubbish"]
)
def test_a_file_with_content_that_would_be_lost_is_copied_once(path, former):
    """`save` returns the path of the copy once. After a restart, the file is a normal state file, and needs no copy."""
    path.write_bytes(former)
    for backup_path in (f"{path}.old-1", None):
        file = StateFile(str(path))
        try:
            file.load()
        except StateError:
            assert former == b"rubbish"
        assert file.save(OLD) == backup_path
        assert file.save(NEW) is None
    assert Path(f"{path}.old-1").read_bytes() == former
    assert stat.S_IMODE(os.stat(f"{path}.old-1").st_mode) == 0o600
    assert sorted(os.listdir(path.parent)) == [path.name, f"{path.name}.old-1"]


@pytest.mark.covers("T-35")
@pytest.mark.parametrize("size", [MAX_STATE_FILE_BYTES + 1, 1 << 40])
def test_a_file_that_is_too_large_for_a_state_is_neither_copied_nor_overwritten(path, size):
    """A sparse file can have a size of one TiB. Its copy would fill the disk."""
    make_sparse_file(path, size)
    file = StateFile(str(path))
    with pytest.raises(StateError, match=r"^larger than 16 MiB$"):
        file.load()
    before, reason = path.stat(), "^.Errno 27. the existing file is larger than 16 MiB, so move it away$"
    with limit_file_size(MAX_STATE_FILE_BYTES):
        for write in (file.back_up, lambda: file.save(NEW), lambda: file.save(NEW)):
            with pytest.raises(OSError, match=reason):
                write()
    assert (path.stat().st_ino, path.stat().st_size, path.stat().st_blocks) == (before.st_ino, size, before.st_blocks)
    assert os.listdir(path.parent) == [path.name]
    path.unlink()
    assert file.save(NEW) is None
    assert StateFile(str(path)).load() == NEW


def test_a_file_with_the_largest_allowed_size_is_copied(path):
    make_sparse_file(path, MAX_STATE_FILE_BYTES)
    assert StateFile(str(path)).back_up() == f"{path}.old-1"
    assert os.path.getsize(f"{path}.old-1") == MAX_STATE_FILE_BYTES


def make_sparse_file(path: Path, size: int) -> None:
    """Make a file of this size that uses one block of the disk."""
    path.write_bytes(b"x")
    try:
        os.truncate(path, size)
    except OSError:
        skip_but_in_ci("files on this disk cannot be so large")


def test_a_backup_is_reported_even_if_the_write_after_it_fails_at_first(path):
    """The second save makes no second backup."""
    path.write_bytes(DAMAGED)
    file = StateFile(str(path))
    file.load()
    with limit_file_size(len(DAMAGED)), pytest.raises(OSError, match="File too large"):
        file.save(LONGER)
    assert path.read_bytes() == DAMAGED
    assert file.save(LONGER) == f"{path}.old-1"
    assert sorted(os.listdir(path.parent)) == [path.name, f"{path.name}.old-1"]


def test_no_backup_is_made_after_a_user_has_removed_the_damaged_file(path):
    """All later files are from this agent, so nothing is lost with them."""
    path.write_bytes(b"rubbish")
    file = StateFile(str(path))
    with pytest.raises(StateError):
        file.load()
    path.unlink()
    assert [file.save(OLD), file.save(NEW)] == [None, None]
    assert os.listdir(path.parent) == [path.name]


@pytest.mark.parametrize("former", [render_state(OLD), render_state(NEW), b'{"ClusterKey": null}'])
def test_a_file_without_content_to_lose_is_not_copied(path, former):
    """Each start writes the file, and would make one more copy."""
    path.write_bytes(former)
    file = StateFile(str(path))
    file.load()
    assert file.save(OLD) is None
    assert os.listdir(path.parent) == [path.name]


GO_0_2_6 = f"""{{
  "ClusterKey": "{base64.b64encode(KEY).decode()}",
  "Nodes": [
    {{
      "Name": "node-b",
      "Addr": "192.0.2.1",
      "OverlayAddr": {{
        "IP": "10.221.153.165",
        "Mask": "/////w=="
      }},
      "PubKey": "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
    }}
  ]
}}""".encode()


@pytest.mark.parametrize("interface", ["wgoverlay", "wg7"])
def test_the_file_of_wesher_0_2_6_is_read_if_the_interface_has_none(tmp_path, interface):
    """It is read only once. It stays unchanged, so that the user can go back to the old version."""
    former = tmp_path / "state.json"
    former.write_bytes(GO_0_2_6)
    file = StateFile(str(tmp_path / f"{interface}.json"))

    state = file.load()

    assert state == replace(OLD, meta_format=MetaFormat.V02)
    assert state.remark == f"missing, so wesher fell back to {former}"
    assert file.save(NEW) is None
    assert former.read_bytes() == GO_0_2_6
    assert StateFile(file.path).load() == NEW
    assert StateFile(file.path).load().remark is None


def test_the_cluster_key_in_a_damaged_file_of_wesher_0_2_6_is_used(tmp_path):
    """The remark names the file and the damage."""
    former = tmp_path / "state.json"
    former.write_bytes(GO_0_2_6[:-5])

    state = StateFile(str(tmp_path / "wgoverlay.json")).load()

    assert state == SavedState(KEY, (), None, MetaFormat.V02)
    assert state.remark.startswith(f"missing, so wesher fell back to {former}; not JSON: ")
    assert state.remark.endswith("; only its cluster key can be used")


def test_an_unusable_file_of_wesher_0_2_6_is_an_error_that_names_it(tmp_path):
    """It does not lead to a new cluster. If the user gives a key, the old file stays in its place, and needs no
    copy."""
    former = tmp_path / "state.json"
    former.write_bytes(GO_0_2_6[:50])
    file = StateFile(str(tmp_path / "wgoverlay.json"))

    with pytest.raises(StateError, match=f"^missing, and the fallback {former} is unusable: not JSON: "):
        file.load()

    assert file.save(NEW) is None
    assert sorted(os.listdir(tmp_path)) == ["state.json", "wgoverlay.json"]


def test_a_damaged_file_of_the_interface_is_not_replaced_by_the_older_one(tmp_path):
    """The file of wesher 0.2.6 may belong to another cluster."""
    (tmp_path / "state.json").write_bytes(GO_0_2_6)
    (tmp_path / "wgoverlay.json").write_bytes(b"")

    with pytest.raises(StateError, match=r"^empty$"):
        StateFile(str(tmp_path / "wgoverlay.json")).load()


def test_an_interface_named_state_can_save_its_state(tmp_path):
    """Its file has the same name as the one of wesher 0.2.6."""
    file = StateFile(str(tmp_path / "state.json"))
    assert file.load() is None
    file.save(OLD)
    assert (file.load(), file.load().remark) == (OLD, None)


def test_a_backup_never_replaces_another_file(path):
    """Each backup gets a free name. A broken link also uses up its name."""
    (path.parent / f"{path.name}.old-2").symlink_to("nowhere")
    backup_path = []
    for state in (OLD, NEW, OLD):
        file = StateFile(str(path))
        file.save(state)
        backup_path.append(file.back_up())
    assert backup_path == [f"{path}.old-1", f"{path}.old-3", f"{path}.old-4"]
    assert [StateFile(name).load() for name in backup_path] == [OLD, NEW, OLD]
    assert StateFile(str(path)).load() == OLD  # the backup is a copy, so the file itself stays


def test_without_a_file_there_is_no_backup(path):
    """This happens with `--init` on a new machine."""
    assert StateFile(str(path)).back_up() is None


def test_the_next_save_after_a_backup_makes_no_second_one(path):
    """The next state may have another cluster key."""
    file = StateFile(str(path))
    file.save(OLD)
    assert file.back_up() == f"{path}.old-1"
    assert file.save(OTHER) is None
    assert StateFile(str(path)).load() == OTHER
    assert sorted(os.listdir(path.parent)) == [path.name, f"{path.name}.old-1"]
