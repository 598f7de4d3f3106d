"""Moves many names by renaming each one. Not here: fsspec's patterns and rules for targets.

Invariant: a move that would overwrite one of its own files is refused before anything changes.
"""

import errno
import posixpath
from contextlib import suppress

from ._connection import Connection
from ._names import hidden_name_beside, status_if_present
from ._types import Stat


class MovePlan:
    """Collects renames with `add`, and makes them with `run`."""

    def __init__(self, fs: Connection, *, creates_parents: bool) -> None:
        self._fs = fs
        self._creates_parents = creates_parents
        self._targets: dict[str, str] = {}
        # By inode, because symlinks give one file several paths.
        self._source_inodes: set[int] = set()
        self._replaced: dict[str, int] = {}
        # The directories whose entries move one by one, children first, with their targets.
        self._merged: dict[str, str] = {}

    def add(self, source: str, target: str, depth: int | None = None) -> None:
        """A directory is merged into one that exists. `depth` levels below it move, or all."""
        self._fs._check_same_mount(source, target)
        status = self._fs.stat(source, follow_symlinks=False)
        if status.is_dir():
            self._add_directory(source, target, status, depth)
        else:
            self._add_rename(source, target, status)

    def _add_directory(self, source: str, target: str, status: Stat, depth: int | None) -> None:
        present = status_if_present(self._fs, target, follow_symlinks=True)
        if depth == 0 or (present and present.st_ino == status.st_ino):
            return
        if posixpath.normpath(target).startswith(posixpath.normpath(source).rstrip("/") + "/"):
            raise OSError(errno.EINVAL, "a directory cannot move into itself", source, None, target)
        if present and not present.is_dir():
            raise OSError(errno.ENOTDIR, "a directory cannot replace a file", source, None, target)
        if not present and (depth is None or self._is_within(source, depth)):
            self._add_rename(source, target, status)
            return
        below = None if depth is None else depth - 1
        for name, _ in self._fs.list_directory(source):
            self.add(posixpath.join(source, name), posixpath.join(target, name), below)
        self._merged[source] = target

    def _is_within(self, directory: str, depth: int) -> bool:
        """Whether `depth` levels below a directory are all of its tree."""
        return depth > 0 and all(
            self._is_within(posixpath.join(directory, name), depth - 1)
            for name, status in self._fs.list_directory(directory)
            if status.is_dir()
        )

    def _add_rename(self, source: str, target: str, status: Stat) -> None:
        if self._targets.get(source, target) != target:
            raise ValueError(f"{source!r} has two targets; copy it instead")
        self._source_inodes.add(status.st_ino)
        present = status_if_present(self._fs, target, follow_symlinks=False)
        # As with `rename`, nothing happens if both names lead to the same file.
        if present and present.st_ino == status.st_ino:
            return
        if present and present.is_dir():
            raise OSError(errno.EISDIR, "a file cannot replace a directory", source, None, target)
        if present and status.is_symlink():
            linked = status_if_present(self._fs, source, follow_symlinks=True)
            if linked and linked.st_ino == present.st_ino:
                raise ValueError(f"{source!r} is a symlink to {target!r}, and cannot replace it")
        if present:
            self._replaced[source] = present.st_ino
        self._targets[source] = target

    def _check(self) -> None:
        taken: set[int | str] = set(self._source_inodes)
        for source, target in self._targets.items():
            place = self._replaced.get(source, posixpath.normpath(target))
            if place in taken:
                raise ValueError(
                    f"moving {source!r} to {target!r} would overwrite another file of this move; "
                    "give each file a target of its own"
                )
            taken.add(place)

    def run(self, *, may_copy: bool) -> None:
        """With `may_copy`, a file that cannot be renamed (EXDEV) is copied and removed."""
        self._check()
        for source, target in reversed(self._merged.items()):
            if not self._fs.exists(target):
                self._fs.makedirs(posixpath.dirname(target.rstrip("/")), exist_ok=True)
                self._fs._mkdir_like(target, source)
        if self._creates_parents:
            for directory in set(map(posixpath.dirname, self._targets.values())):
                self._fs.makedirs(directory, exist_ok=True)
        for source, target in self._targets.items():
            # A target that has appeared since the check may be another file of this move.
            replace = source in self._replaced or len(self._targets) == 1
            try:
                self._fs.rename(source, target, replace=replace)
            except OSError as error:
                if error.errno != errno.EXDEV or not (may_copy or self._merged):
                    raise
                _copy_and_remove(self._fs, source, target, replace=replace)
        for source in self._merged:
            if source != "/" and not self._fs.list_directory(source):
                self._fs.rmdir(source)


def _copy_and_remove(fs: Connection, source: str, target: str, *, replace: bool) -> None:
    status = fs.stat(source, follow_symlinks=False)
    if status.is_dir():
        fs._mkdir_like(target, source)
        for name, _ in fs.list_directory(source):
            _copy_and_remove(fs, f"{source}/{name}", f"{target}/{name}", replace=False)
        fs.rmdir(source)
        return
    hidden = hidden_name_beside(target)
    try:
        if status.is_symlink():
            fs.symlink(fs.readlink(source), hidden)
        elif status.is_file():
            with fs.open(source, "rb", 0) as original, fs._create_like(hidden, source) as copy:
                fs._copy_bytes(source, original, copy)
        else:
            raise OSError(errno.EXDEV, "a special file cannot be copied", source, None, target)
        fs.rename(hidden, target, replace=replace)
    except BaseException:
        with suppress(OSError):
            fs.remove(hidden)
        raise
    # The copy must be durable before the original goes.
    fs.sync_directory(posixpath.dirname(target))
    fs.remove(source)
