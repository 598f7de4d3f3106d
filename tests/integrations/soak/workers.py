"""The programs of the load. Each step returns the change that the file system has acknowledged.

A change is described from the written data, never from data that is read back.
"""

import fcntl
import os
import shutil
import stat
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import BinaryIO, Protocol

from harness.waiting import HarnessError

from . import tree
from .journal import Change, History
from .tree import DIRECTORIES, require_same

# Bounds the tree, and with it the time of the final check.
NAMES_PER_WORKER_MAX = 750
# Upper bounds and weights of sizes: in the inode, moved out of it later, packed, streamed.
SIZES = {4096: 120, 16_384: 50, 200_000: 29, 3_000_000: 1}
LINES_PER_FILE = 400
FILE_MODE = 0o600
# The kind of lock of each counter, and the mount of each of its workers. The servers keep the locks
# of a file that both mounts use; a mount keeps those of a file that it uses alone.
COUNTERS = {
    "d0/counter-flock": ("flock", [0, 0, 1, 1]),
    "d7/counter-fcntl": ("fcntl", [0, 1]),
    "d15/counter-local": ("flock", [0, 0, 0]),
}


class Worker(Protocol):
    # Once in each interval, the worker takes `burst` steps without a pause.
    interval_seconds: float
    burst: int

    def step(self) -> Change | None: ...


def write_file(path: Path, content: bytes) -> str:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE)
    with open(descriptor, "wb") as file:
        file.write(content)
    return tree.file_description(content, FILE_MODE)


class Editor:
    """Changes its own files in shared directories, each time through a random mount.

    It compares a name before it changes it, so a later change cannot hide a lost one.
    """

    interval_seconds, burst = 0.1, 1

    def __init__(self, name: str, mounts: list[Path], random: Random) -> None:
        self._name, self._mounts, self._random = name, mounts, random
        self._history = History()
        self._serial = 0

    def step(self) -> Change:
        count = len(self._history.names)
        actions: list[Callable[[Path], Change]] = []
        if count < NAMES_PER_WORKER_MAX:
            actions += [self._create, self._create, self._make_directory, self._symlink]
        if count > 0:
            actions += [self._rename, self._rename, self._remove]
        if self._names("file"):
            actions += [self._overwrite, self._truncate, self._chmod, self._replace, self._relink]
        change = self._random.choice(actions)(self._random.choice(self._mounts))
        self._history.add(change)
        return change

    def _names(self, kind: str) -> list[str]:
        return [name for name, known in self._history.names.items() if known.startswith(kind)]

    def _new_name(self) -> str:
        self._serial += 1
        return f"{self._random.choice(DIRECTORIES)}/{self._name}-{self._serial}"

    def _old_name(self, root: Path, kind: str = "") -> str:
        # Half of the choices are recent names, which a mount may still have in its caches.
        names = self._names(kind)
        name = self._random.choice(self._random.choice([names, names[-4:]]))
        require_same(root / name, self._history.names[name], tree.describe(root / name))
        return name

    def _old_file(self, root: Path) -> tuple[str, bytes, int]:
        name = self._old_name(root, "file")
        content, mode = (root / name).read_bytes(), stat.S_IMODE((root / name).stat().st_mode)
        require_same(root / name, self._history.names[name], tree.file_description(content, mode))
        return name, content, mode

    def _content(self) -> bytes:
        [bound] = self._random.choices(list(SIZES), list(SIZES.values()))
        return self._random.randbytes(self._random.randrange(bound))

    def _create(self, root: Path) -> Change:
        name, content = self._new_name(), self._content()
        return Change(
            "create", {name: write_file(root / name, content)}, written_bytes=len(content)
        )

    def _make_directory(self, root: Path) -> Change:
        name, files = self._new_name(), {"a": self._content(), "b": self._content()}
        (root / name).mkdir()
        description = tree.directory_description(
            {child: write_file(root / name / child, content) for child, content in files.items()}
        )
        return Change("mkdir", {name: description}, written_bytes=sum(map(len, files.values())))

    def _symlink(self, root: Path) -> Change:
        name, target = self._new_name(), self._random.randbytes(8).hex()
        (root / name).symlink_to(target)
        return Change("symlink", {name: tree.link_description(target)})

    def _rename(self, root: Path) -> Change:
        old, new = self._old_name(root), self._new_name()
        (root / old).rename(root / new)
        return Change("rename", {old: None, new: self._history.names[old]})

    def _relink(self, root: Path) -> Change:
        old, new = self._old_name(root, "file"), self._new_name()
        os.link(root / old, root / new)
        (root / old).unlink()
        return Change("link", {old: None, new: self._history.names[old]})

    def _remove(self, root: Path) -> Change:
        name = self._old_name(root)
        if self._history.names[name].startswith("directory"):
            shutil.rmtree(root / name)
        else:
            (root / name).unlink()
        return Change("remove", {name: None})

    def _replace(self, root: Path) -> Change:
        name, draft, content = self._old_name(root, "file"), self._new_name(), self._content()
        description = write_file(root / draft, content)
        (root / draft).rename(root / name)
        return Change("replace", {name: description}, written_bytes=len(content))

    def _overwrite(self, root: Path) -> Change:
        name, content, mode = self._old_file(root)
        offset, piece = self._random.randint(0, len(content)), self._content()
        with (root / name).open("r+b") as file:
            file.seek(offset)
            file.write(piece)
        content = content[:offset] + piece + content[offset + len(piece) :]
        description = tree.file_description(content, mode)
        return Change("overwrite", {name: description}, written_bytes=len(piece))

    def _truncate(self, root: Path) -> Change:
        name, content, mode = self._old_file(root)
        size = self._random.randrange(len(content) + 4096)
        os.truncate(root / name, size)
        content = content[:size].ljust(size, b"\0")
        return Change("truncate", {name: tree.file_description(content, mode)})

    def _chmod(self, root: Path) -> Change:
        name, content, _ = self._old_file(root)
        mode = FILE_MODE | self._random.randrange(0o100)
        (root / name).chmod(mode)
        return Change("chmod", {name: tree.file_description(content, mode)})


def appended_file(number: int) -> str:
    return f"{DIRECTORIES[number % len(DIRECTORIES)]}/appended-{number}"


class Appender:
    """Appends numbered lines to the newest of the files that all appenders share."""

    interval_seconds, burst = 0.25, 1

    def __init__(self, name: str, root: Path, random: Random) -> None:
        self._name, self._root, self._random = name, root, random
        self._file = self._serial = 0

    def step(self) -> Change:
        if self._serial == LINES_PER_FILE or (self._root / appended_file(self._file + 1)).exists():
            self._file, self._serial = self._file + 1, 0
        self._serial += 1
        name, padding = appended_file(self._file), "x" * self._random.randrange(400)
        line = f"{self._name} {self._serial} {padding}\n"
        with (self._root / name).open("ab") as file:
            file.write(line.encode())
        return Change("append", appended=(name, line), written_bytes=len(line))


class Follower:
    """Keeps the newest appended file open, like `tail -f`. Nobody writes a zero byte to it."""

    interval_seconds, burst = 0.05, 1

    def __init__(self, root: Path) -> None:
        self._root = root
        self._next = 0
        self._file: BinaryIO | None = None

    def step(self) -> None:
        if self._file and b"\0" in self._file.read():
            raise HarnessError(f"{self._file.name}: zero bytes before offset {self._file.tell()}")
        path = self._root / appended_file(self._next)
        if path.exists():
            if self._file:
                self._file.close()
            self._file, self._next = path.open("rb", buffering=0), self._next + 1


class Incrementer:
    """Adds one to a shared counter under a file lock, without fsync."""

    interval_seconds, burst = 2.0, 6

    def __init__(self, name: str, kind: str, root: Path, random: Random) -> None:
        self._name, self._kind, self._root, self._random = name, kind, root, random
        self._lock: Callable[[int, int], object] = fcntl.flock if kind == "flock" else fcntl.lockf

    def step(self) -> Change:
        file = os.open(self._root / self._name, os.O_RDWR | os.O_CREAT, FILE_MODE)
        with open(file, "rb"):
            self._lock(file, fcntl.LOCK_EX)
            value = int(os.pread(file, 32, 0) or 0) + 1
            # Sometimes hold the lock long enough for a fault to happen meanwhile.
            time.sleep(self._random.choice([0, 0, 0, 0.1]))
            written = os.pwrite(file, str(value).encode(), 0)
            if self._random.choice([True, False]):
                self._lock(file, fcntl.LOCK_UN)
        return Change(self._kind, counted=(self._name, value), written_bytes=written)


def make_workers(mounts: list[Path], seed: int) -> dict[str, Worker]:
    """Makes the shared directories and returns the workers by name."""

    def random(name: str) -> Random:
        return Random(f"{seed} {name}")

    for directory in DIRECTORIES:
        (mounts[0] / directory).mkdir()
    workers: dict[str, Worker] = {}
    for number, root in enumerate(mounts):
        editor, appender = f"editor{number}", f"appender{number}"
        workers[editor] = Editor(editor, mounts, random(editor))
        workers[appender] = Appender(appender, root, random(appender))
        workers[f"follower{number}"] = Follower(root)
    for counter, (kind, users) in COUNTERS.items():
        for number, mount in enumerate(users):
            name = f"{Path(counter).name}{number}"
            workers[name] = Incrementer(counter, kind, mounts[mount], random(name))
    return workers
