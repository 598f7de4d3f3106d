# mypy: disable-error-code="import-not-found, import-untyped, misc"
"""`pando://PATH` for fsspec, and so for pandas, pyarrow, datasets and zarr.

The wheel registers the protocol. The storage options are the arguments of `pando.connect`.
"""

import errno
import os
import posixpath
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.utils import stringify_path

from ._connection import Range, connect
from ._types import PathName, Stat

T = TypeVar("T")


class PandoFileSystem(AbstractFileSystem):
    """With `auto_mkdir`, writing a file creates its missing directories, as in an object store."""

    protocol = "pando"
    root_marker = "/"

    def __init__(
        self,
        target: PathName | None = None,
        *,
        tls: PathName | None = None,
        tenant: str | None = None,
        memory_max: int | None = None,
        auto_mkdir: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.connection = connect(target, tls=tls, tenant=tenant, memory_max=memory_max)
        self.auto_mkdir = auto_mkdir

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        text = stringify_path(path).removeprefix("pando://").removeprefix("pando::")
        return "/" + text.strip("/")

    def _with_parent(self, path: str, create: Callable[[], T]) -> T:
        try:
            return create()
        except FileNotFoundError as error:
            if not self.auto_mkdir or error.filename != path:
                raise
        self.connection.makedirs(posixpath.dirname(path), exist_ok=True)
        return create()

    def info(self, path: Any, **_: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        status = self.connection.stat(path, follow_symlinks=False)
        if not status.is_symlink():
            return _details(path, status, False)
        with suppress(FileNotFoundError):
            status = self.connection.stat(path)
        return _details(path, status, True)

    def exists(self, path: Any, **_: Any) -> bool:
        return self.connection.exists(self._strip_protocol(path))

    def ls(self, path: Any, detail: bool = True, **_: Any) -> list[Any]:
        """A symlink to a file is listed as a file. No walk follows a symlink to a directory."""
        path = self._strip_protocol(path)
        try:
            listing = self.connection.list_directory(path)
        except NotADirectoryError:
            info = self.info(path)
            return [info if detail else path]
        entries = {posixpath.join(path, name): status for name, status in listing}
        if not detail:
            return list(entries)
        links = {name for name, status in entries.items() if status.is_symlink()}
        targets = self.connection.stat_many(links, return_exceptions=True)
        for name, target in zip(links, targets, strict=True):
            if isinstance(target, Stat) and target.is_file():
                entries[name] = target
        return [_details(name, status, name in links) for name, status in entries.items()]

    def modified(self, path: Any) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def mkdir(self, path: Any, create_parents: bool = True, **_: Any) -> None:
        create = self.connection.makedirs if create_parents else self.connection.mkdir
        create(self._strip_protocol(path))

    def makedirs(self, path: Any, exist_ok: bool = False) -> None:
        self.connection.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: Any) -> None:
        self.connection.rmdir(self._strip_protocol(path))

    def rm_file(self, path: Any) -> None:
        self.connection.remove(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        is_limited = recursive and maxdepth is not None
        paths = self.expand_path(path, recursive=is_limited, maxdepth=maxdepth)
        for one in reversed(paths):
            if not self.connection.stat(one, follow_symlinks=False).is_dir():
                self.connection.remove(one)
            elif not recursive:
                raise IsADirectoryError(
                    errno.EISDIR, "this is a directory; set recursive=True", one
                )
            elif not is_limited:
                self.connection.remove_tree(one)
            elif not self.connection.list_directory(one):
                self.connection.rmdir(one)

    def cp_file(self, path1: Any, path2: Any, **_: Any) -> None:
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.connection.stat(source).is_dir():
            self.connection.makedirs(target, exist_ok=True)
        else:
            self._with_parent(target, lambda: self.connection.copy(source, target))

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Renames atomically. Only patterns, lists and merges of directories are copied."""
        if isinstance(path1, list) or maxdepth is not None or not self.lexists(path1):
            super().mv(path1, path2, recursive=recursive, maxdepth=maxdepth)
            return
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if source == target:
            return
        is_into = self.isdir(target) or stringify_path(path2).endswith("/")
        inside = posixpath.join(target, posixpath.basename(source))
        if is_into and self.isdir(source) and (str(path1).endswith("/") or self.isdir(inside)):
            if inside != source:
                super().mv(path1, path2, recursive=True)
            return
        target = inside if is_into else target
        if self.auto_mkdir:
            self.connection.makedirs(posixpath.dirname(target), exist_ok=True)
        self.connection.rename(source, target)

    def lexists(self, path: Any, **_: Any) -> bool:
        try:
            self.info(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def touch(self, path: Any, truncate: bool = True, **_: Any) -> None:
        path = self._strip_protocol(path)
        if truncate:
            self.pipe_file(path, b"")
        else:
            self._with_parent(path, lambda: self.connection.touch(path))

    def _open(self, path: Any, mode: str = "rb", autocommit: bool = True, **_: Any) -> Any:
        """In a transaction a file is written under a hidden name, which the commit renames."""
        path = written = self._strip_protocol(path)
        if not autocommit and mode != "rb":
            if mode not in ("wb", "xb"):
                raise ValueError(f"a transaction writes whole files; use wb or xb, not {mode}")
            written = posixpath.join(posixpath.dirname(path), f".pando-{uuid.uuid4().hex}")
        file: Any
        if "r" in mode:
            file = self.connection.open(path, mode)
            file.size = file.seek(0, os.SEEK_END)
            file.seek(0)
        else:
            file = self._with_parent(written, lambda: self.connection.open(written, mode))
        file.fs, file.path = self, path
        if written != path:
            file.commit = lambda: self._commit(file, written, path, mode == "wb")
            file.discard = lambda: self._commit(file, written, None, False)
        return file

    def _commit(self, file: Any, written: str, path: str | None, replace: bool) -> None:
        try:
            file.close()
            if path is not None:
                self.connection.rename(written, path, replace=replace)
        finally:
            with suppress(FileNotFoundError):
                self.connection.remove(written)

    def _range(self, path: Any, start: int | None, end: int | None) -> Range:
        """A negative position counts from the end of the file."""
        path, start = self._strip_protocol(path), start or 0
        if start < 0 or (end is not None and end < 0):
            start, end, _ = slice(start, end).indices(self.connection.stat(path).st_size)
        return (path, start, None if end is None else max(end - start, 0))

    def cat_file(
        self, path: Any, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        return self.connection.read_many([self._range(path, start, end)])[0]

    def cat_ranges(
        self,
        paths: list[Any],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **_: Any,
    ) -> list[Any]:
        """Reads all ranges in one batch, so `max_gap` has nothing to merge."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (at if isinstance(at, list) else [at] * len(paths) for at in (starts, ends))
        ranges: list[Range | OSError] = []
        for one in zip(paths, starts, ends, strict=True):
            try:
                ranges.append(self._range(*one))
            except OSError as error:
                if on_error != "return":
                    raise
                ranges.append(error)
        wanted = [one for one in ranges if not isinstance(one, OSError)]
        read = iter(self.connection.read_many(wanted, return_exceptions=on_error == "return"))
        return [one if isinstance(one, OSError) else next(read) for one in ranges]

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **more: Any) -> Any:
        paths = self.expand_path(path, recursive=recursive)
        start, end = more.get("start"), more.get("end")
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], start, end)
        results = {}
        for one, read in zip(paths, self.cat_ranges(paths, start, end), strict=True):
            if recursive and isinstance(read, IsADirectoryError):
                continue
            if isinstance(read, OSError) and on_error == "raise":
                raise read
            if not isinstance(read, OSError) or on_error == "return":
                results[one] = read
        return results

    def pipe_file(self, path: Any, value: Any, mode: str = "overwrite", **_: Any) -> None:
        if mode == "create" or self._intrans:
            with self.open(path, "xb" if mode == "create" else "wb") as file:
                file.write(value)
        else:
            path = self._strip_protocol(path)
            self._with_parent(path, lambda: self.connection.write(path, value))

    def pipe(self, path: Any, value: Any = None, **more: Any) -> None:
        if not isinstance(path, dict) or more or self._intrans:
            super().pipe(path, value, **more)
            return
        files = {self._strip_protocol(one): data for one, data in path.items()}
        for parent in {posixpath.dirname(one) for one in files} if self.auto_mkdir else ():
            self.connection.makedirs(parent, exist_ok=True)
        self.connection.write_many(files)


def _details(path: str, status: Stat, is_link: bool) -> dict[str, Any]:
    return {
        "name": path,
        "size": 0 if status.is_dir() else status.st_size,
        "type": "file" if status.is_file() else "directory" if status.is_dir() else "other",
        "islink": is_link,
        "mtime": status.st_mtime,
        "mode": status.st_mode,
        "uid": status.st_uid,
        "gid": status.st_gid,
        "ino": status.st_ino,
        "nlink": status.st_nlink,
    }
