# mypy: disable-error-code="import-not-found, import-untyped, misc"
"""`pando://PATH` for fsspec, and so for pandas, dask, datasets and zarr.

The wheel registers the protocol. The storage options are the arguments of `pando.connect`.
"""

import errno
import glob
import io
import os
import posixpath
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import PurePosixPath
from typing import Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.spec import AbstractBufferedFile, make_instance
from fsspec.utils import stringify_path, tokenize

from ._connection import Range, connect
from ._files import BUFFER_BYTES
from ._moves import MovePlan
from ._names import hidden_name_beside, is_broken_link, means_absent, status_if_present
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
        cache_group: str | None = None,
        outage_timeout: float | None = None,
        auto_mkdir: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.connection = connect(
            target,
            tls=tls,
            tenant=tenant,
            memory_max=memory_max,
            cache_group=cache_group,
            outage_timeout=outage_timeout,
        )
        self.auto_mkdir = auto_mkdir

    def __reduce__(self) -> tuple[Any, ...]:
        """The copy gets this root, whatever the mounts and working directory of its process."""
        settings = self.connection._settings
        options = {**self.storage_options, "target": settings.target, "tls": settings.tls}
        return make_instance, (type(self), (), options)

    @property
    def _fs_token(self) -> Any:
        """Decides equality, and dask's keys. fsspec's own has the arguments, and not the root."""
        return tokenize(type(self), self.connection._settings, self.auto_mkdir)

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
        target = status_if_present(self.connection, path, follow_symlinks=True)
        return _details(path, target or status, True)

    # fsspec's own versions of these calls take every error for a missing file.

    def _status(self, path: Any, *, follow_symlinks: bool = True) -> Stat | None:
        path = self._strip_protocol(path)
        return status_if_present(self.connection, path, follow_symlinks=follow_symlinks)

    def exists(self, path: Any, **_: Any) -> bool:
        return self._status(path) is not None

    def lexists(self, path: Any, **_: Any) -> bool:
        return self._status(path, follow_symlinks=False) is not None

    def isdir(self, path: Any) -> bool:
        status = self._status(path)
        return status is not None and status.is_dir()

    def isfile(self, path: Any) -> bool:
        status = self._status(path)
        return status is not None and status.is_file()

    def walk(
        self,
        path: Any,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = "omit",
        **more: Any,
    ) -> Iterator[Any]:
        """`omit` skips only a missing directory, and a subdirectory that the user may not read."""
        top = self._strip_protocol(path)

        def omit(error: OSError) -> None:
            is_private = isinstance(error, PermissionError) and error.filename != top
            if not (means_absent(error) or is_private):
                raise error

        # fsspec calls `walk` for each subdirectory with `more`, but without `on_error`.
        handler = more.setdefault("on_error_below", omit if on_error == "omit" else on_error)
        yield from super().walk(path, maxdepth, topdown, on_error=handler, **more)

    def ls(self, path: Any, detail: bool = True, **_: Any) -> list[Any]:
        """A symlink to a file is listed as a file. No walk follows a symlink to a directory."""
        path = self._strip_protocol(path)
        try:
            if not detail:
                return [posixpath.join(path, name) for name in self.connection.list_names(path)]
            listing = self.connection.list_directory(path)
        except NotADirectoryError:
            info = self.info(path)
            return [info if detail else path]
        entries = {posixpath.join(path, name): status for name, status in listing}
        links = {name for name, status in entries.items() if status.is_symlink()}
        targets = self.connection.stat_many(links, return_exceptions=True)
        for name, target in zip(links, targets, strict=True):
            if isinstance(target, Stat) and target.is_file():
                entries[name] = target
            elif isinstance(target, OSError) and not is_broken_link(target):
                raise target
        return [_details(name, status, name in links) for name, status in entries.items()]

    def modified(self, path: Any) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def mkdir(self, path: Any, create_parents: bool = True, **_: Any) -> None:
        create = self.connection.makedirs if create_parents else self.connection.mkdir
        create(self._strip_protocol(path))

    def makedirs(self, path: Any, exist_ok: bool = False) -> None:
        self.connection.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: Any) -> None:
        self.connection.rmdir(self._strip_protocol(path))

    def rm_file(self, path: Any) -> None:
        self.connection.remove(self._strip_protocol(path))

    def _is_pattern(self, path: Any) -> bool:
        """A name that exists is never a pattern, so the names of a listing can be passed on."""
        return glob.has_magic(self._strip_protocol(path)) and not self.lexists(path)

    def _expand(self, path: Any, maxdepth: int | None) -> dict[str, int | None]:
        """The names that one path or pattern gives, each with the depth that is left below it."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        name = self._strip_protocol(path)
        if not self._is_pattern(name):
            return {name: maxdepth}
        directory = posixpath.dirname(name)
        while self._is_pattern(directory):
            directory = posixpath.dirname(directory)
        pattern = glob.escape(directory) + name.removeprefix(directory)
        matches = self.glob(pattern + "/" * _ends_in_slash(path), maxdepth=maxdepth)
        if maxdepth is None:
            return dict.fromkeys(matches)
        # `**` has already gone down to `maxdepth`.
        return dict.fromkeys(matches, 0 if "**" in pattern else maxdepth - 1)

    def _expand_all(self, paths: Any, maxdepth: int | None) -> dict[str, int | None]:
        depths = {}
        for one in [paths] if _is_one(paths) else paths:
            depths.update(self._expand(one, maxdepth))
        if not depths:
            raise _not_found(paths)
        return depths

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> list[str]:
        depths = self._expand_all(path, maxdepth)
        if not recursive:
            return sorted(depths)
        found: set[str] = set()
        for name, depth in depths.items():
            # fsspec's copies count the depth again below each match, also after `**`.
            below = maxdepth - 1 if maxdepth and depth == 0 else depth
            if below != 0:
                found.update(self.find(name, maxdepth=below, withdirs=True))
            if name not in found and self.exists(name):
                found.add(name)
        if not found:
            raise _not_found(path)
        return sorted(found)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Follows no symlink. With `maxdepth`, a directory stays unless it becomes empty."""
        depths = self._expand_all(path, maxdepth)
        for name in sorted(depths, reverse=True):
            status = self.connection.stat(name, follow_symlinks=False)
            if status.is_dir() and not recursive:
                reason = "this is a directory; set recursive=True"
                raise IsADirectoryError(errno.EISDIR, reason, name)
            self._remove(name, status, depths[name])

    def _remove(self, path: str, status: Stat, depth: int | None) -> None:
        if not status.is_dir():
            self.connection.remove(path)
        elif depth is None:
            self.connection.remove_tree(path)
        else:
            if depth > 0:
                for name, child in self.connection.list_directory(path):
                    self._remove(posixpath.join(path, name), child, depth - 1)
            if not self.connection.list_directory(path):
                self.connection.rmdir(path)

    def copy(self, path1: Any, path2: Any, *options: Any, **more: Any) -> None:
        super().copy(*self._copy_arguments(path1, path2, self.isdir), *options, **more)

    def get(self, rpath: Any, lpath: Any, *options: Any, **more: Any) -> None:
        super().get(*self._copy_arguments(rpath, lpath, os.path.isdir), *options, **more)

    def _copy_arguments(self, source: Any, target: Any, isdir: Callable[[Any], bool]) -> Any:
        """fsspec takes the target for a directory whenever the source looks like a pattern."""
        if not (isinstance(source, str) and glob.has_magic(source) and _is_one(target)):
            return source, target
        if not self.isfile(source):
            return source, target
        target = stringify_path(target)
        if _ends_in_slash(target) or isdir(target):
            target = posixpath.join(target, posixpath.basename(source))
        return [source], [target]

    def cp_file(self, path1: Any, path2: Any, **_: Any) -> None:
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.connection.stat(source).is_dir():
            self.connection.makedirs(target, exist_ok=True)
        else:
            self._with_parent(target, lambda: self.connection.copy(source, target))

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Renames each entry. The move of one name to a free name, or over a file, is atomic."""
        is_one_name = _is_one(path1) and not self._is_pattern(path1)
        creates_parents = self.auto_mkdir or not is_one_name
        plan = MovePlan(self.connection, creates_parents=creates_parents)
        if not _is_one(path2):
            sources = self._expand_all(path1, None) if _is_one(path1) else path1
            if len(sources) != len(path2):
                raise ValueError(f"there are {len(sources)} sources, but {len(path2)} targets")
            for source, target in zip(sources, path2, strict=True):
                plan.add(self._strip_protocol(source), self._strip_protocol(target), maxdepth)
        elif is_one_name:
            ((source, depth),) = self._expand(path1, maxdepth).items()
            plan.add(source, self._target_of_name(path1, path2), depth)
        else:
            self._plan_matches(plan, path1, self._strip_protocol(path2), recursive, maxdepth)
        plan.run(may_copy=not is_one_name or maxdepth is not None)

    def _target_of_name(self, path1: Any, path2: Any) -> Any:
        source = self._strip_protocol(path1)
        target = self._strip_protocol(path2)
        is_into = _ends_in_slash(path2) or self.isdir(target)
        is_directory = self.connection.stat(source, follow_symlinks=False).is_dir()
        # `directory/` stands for the directory's entries.
        if source == target or not is_into or (is_directory and _ends_in_slash(path1)):
            return target
        return posixpath.join(target, posixpath.basename(source))

    def _plan_matches(
        self, plan: MovePlan, paths: Any, target: str, recursive: bool, maxdepth: int | None
    ) -> None:
        """The matches of a pattern keep their paths below their common directory."""
        depths = self._expand_all(paths, maxdepth)
        common = posixpath.commonpath(list(depths))
        # `d/**` also matches `d`, which then stands for its entries.
        if common in depths and not (_is_one(paths) and self._strip_protocol(paths).endswith("**")):
            common = posixpath.dirname(common)
        for source, depth in depths.items():
            moves_with_parent = depth is None and _has_ancestor(source, depths)
            # `d/*` also matches the target `d/old`.
            if source == target or (recursive and moves_with_parent):
                continue
            if _is_one(paths):
                below = posixpath.relpath(source, common)
                moved = target if below == "." else posixpath.join(target, below)
                plan.add(source, moved, depth if recursive else 0)
            else:
                plan.add(source, posixpath.join(target, posixpath.basename(source)), depth)

    def touch(self, path: Any, truncate: bool = True, **_: Any) -> None:
        path = self._strip_protocol(path)
        if truncate:
            self.pipe_file(path, b"")
        else:
            self._with_parent(path, lambda: self.connection.touch(path))

    def _open(self, path: Any, mode: str = "rb", autocommit: bool = True, **options: Any) -> Any:
        """In a transaction a file is written under a hidden name, which the commit renames."""
        path = written = self._strip_protocol(path)
        if mode == "rb":
            # `blockcache::` passes this, and then puts a cache of its own into the file.
            if options.get("cache_type") == "none":
                return _BlockReader(self, path, options.get("block_size"))
            return _Reader(self, path)
        if not autocommit:
            if mode not in ("wb", "xb"):
                raise ValueError(f"a transaction writes whole files; use wb or xb, not {mode}")
            written = hidden_name_beside(path)
        file: Any
        if "r" in mode:
            file = self.connection.open(path, mode)
            file.size = file.seek(0, os.SEEK_END)
            file.seek(0)
        elif written == path:
            file = self._with_parent(path, lambda: self.connection.open(path, mode))
        else:
            file = self._with_parent(written, lambda: self.connection._create_like(written, path))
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


class _Reader(io.BufferedReader):
    """A pickled file opens its path again, at the same position."""

    def __init__(self, fs: PandoFileSystem, path: str, position: int = 0) -> None:
        raw: Any = fs.connection.open(path, "rb", 0)
        # On a mount, the size that `open` would choose. Without one, each read is a request.
        is_local = isinstance(raw, io.FileIO)
        block_bytes = os.fstat(raw.fileno()).st_blksize if is_local else BUFFER_BYTES
        super().__init__(raw, block_bytes)
        self.fs = fs
        self.path = path
        self.size = self.seek(0, os.SEEK_END)
        self.seek(position)

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return _Reader, (self.fs, self.path, self.tell())


class _BlockReader(AbstractBufferedFile):
    """Reads through its attribute `cache`, as fsspec's caches expect."""

    def __init__(self, fs: PandoFileSystem, path: str, block_size: int | None) -> None:
        self._file = _Reader(fs, path)
        super().__init__(fs, path, "rb", block_size, cache_type="none", size=self._file.size)

    def _fetch_range(self, start: int, end: int) -> bytes:
        self._file.seek(start)
        return self._file.read(end - start)

    def close(self) -> None:
        # `__del__` also calls this if the file could not be opened.
        if hasattr(self, "_file"):
            self._file.close()
            super().close()


def _is_one(paths: Any) -> bool:
    return isinstance(paths, str | os.PathLike)


def _ends_in_slash(path: Any) -> bool:
    return bool(stringify_path(path).endswith("/"))


def _has_ancestor(path: str, among: Container[str]) -> bool:
    return any(str(parent) in among for parent in PurePosixPath(path).parents)


def _not_found(paths: Any) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), paths)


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
