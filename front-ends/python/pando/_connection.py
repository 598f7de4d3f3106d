"""`connect`, and the calls of a connection. The transports are in `_links.py`."""

import errno
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from operator import itemgetter
from typing import IO, Any, Literal, TypeVar, overload

from . import _mounts, _pando, _restarts
from ._checkpoints import path_below_root, process_start
from ._links import ClusterLink, Link, MountLink, Settings, link_for
from ._types import OFFSET_MAX, Buffer, PathName, Stat, checked_offset, memory_of

T = TypeVar("T")
C = TypeVar("C", bound="Connection")
# A whole file, or (path, offset, length). A length of None reads to the end.
Range = PathName | tuple[PathName, int, int | None]

# The directories whose listings `list_tree` has in memory at once.
DIRECTORIES_PER_STEP = 64
COPY_STEP_BYTES = 8 << 20
CLONE_STEP_BYTES = 1 << 30
# An election may take this long.
OUTAGE_SECONDS_MIN = 5


def connect(
    target: PathName | None = None,
    *,
    tls: PathName | None = None,
    tenant: str | None = None,
    memory_max: int | None = None,
    cache_group: str | None = None,
    outage_timeout: float | None = None,
) -> "Connection":
    """Connects to Pando.

    Without `target`, uses the variable `PANDO_PYTHON_TARGET`, or else the mount of this node.

    A directory on a mount, given as a `Path` or as a text that begins with `/` or `.`, uses that
    mount and becomes the root. `/` uses all mounts, and each path begins with a mount point. Any
    other text is `HOST:PORT` or `HOST:PORT/DIR` as for `pando mount`, and starts a client in this
    process.

    Only such a client takes the other arguments: the directory of its certificates (default:
    `PANDO_TLS`), its tenant, its memory for file data in bytes (default: 512 MiB), and the cache
    group that it reads from (default: `PANDO_CACHE_GROUP`). With `outage_timeout`, its calls wait
    for the servers and the store for that many seconds; `math.inf` is no limit.
    """
    if target is None:
        target = os.environ.get(_mounts.TARGET_VARIABLE) or _mounts.default_mount()
    text = os.fsdecode(target)
    if isinstance(target, os.PathLike) or text.startswith(("/", ".")):
        if (tls, tenant, memory_max) != (None, None, None):
            raise ValueError("a mount has its own tls, tenant and memory_max; leave them out")
        if cache_group is not None:
            raise ValueError("a mount has its own cache group; leave cache_group out")
        if outage_timeout is not None:
            raise ValueError("a mount has its own --outage-timeout; leave outage_timeout out")
        return Connection(Settings(os.path.realpath(text), None, None, None))
    if outage_timeout is not None and not outage_timeout >= OUTAGE_SECONDS_MIN:
        raise ValueError(f"outage_timeout must be at least {OUTAGE_SECONDS_MIN} seconds")
    for address in text.partition("/")[0].strip(", ").split(","):
        if not address.strip().rpartition(":")[2].isdigit() or ":" not in address:
            raise ValueError(
                f"{address.strip()!r} has no port; write HOST:PORT, like meta-1:7420,"
                " or a path on a mount that begins with / or ."
            )
    tls = os.environ.get("PANDO_TLS") if tls is None else tls
    folder = os.path.abspath(os.fsdecode(tls)) if tls else None
    limit = None if memory_max is None else checked_offset("memory_max", memory_max)
    group = os.environ.get("PANDO_CACHE_GROUP") if cache_group is None else cache_group
    return Connection(Settings(text.strip(), folder, tenant, limit, None, group, outage_timeout))


class Connection:
    """A file system. Paths start at its root, with or without a leading `/`.

    Threads can share it. It can be pickled and inherited by a fork: each process connects by itself
    at its first call. Errors are the `OSError`s of the same system calls.

    A batch call tries all its paths, and then raises the first failure. With `return_exceptions`
    it returns each failure in the place of its result.
    """

    _settings: Settings
    # The mount points, if the root is `/` and stands for all of them.
    _points: list[str]

    def __init__(self, settings: Settings) -> None:
        """Use `pando.connect`."""
        self.__setstate__(settings)
        if not self._points and isinstance(link := self._link("/"), MountLink):
            self._settings = settings._replace(point=link.point)

    def __getstate__(self) -> Settings:
        return self._settings

    def __setstate__(self, settings: Settings) -> None:
        self._settings = settings
        self._is_closed = False
        self._points = _mounts.all_points() if settings.target == "/" and not settings.point else []
        # By the mount point that their paths begin with. The link of the root has the empty text.
        self._links: dict[str, Link] = {}

    def __repr__(self) -> str:
        return f"pando.connect({self._settings.target!r})"

    def __enter__(self: C) -> C:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends this connection. Its open files stay usable."""
        self._is_closed = True
        self._links = {}

    def _point_of(self, path: PathName) -> str:
        """The mount point that a path begins with. Empty unless the root stands for all mounts."""
        if not self._points:
            return ""
        name = "/" + os.fsdecode(path).lstrip("/")
        for point in self._points:
            if _mounts.is_within(name, point):
                return point
        points = ", ".join(self._points)
        raise ValueError(f"{name!r} is not on a Pando mount; begin the path with one of {points}")

    def _is_mount_point(self, name: str) -> bool:
        return "/" + name.strip("/") in self._points

    def _link(self, path: PathName) -> Link:
        if self._is_closed:
            raise ValueError("the connection is closed")
        return self._link_of_process(self._point_of(path))

    def _link_of_process(self, point: str = "") -> Link:
        link = self._links.get(point)
        if link is None or link.process != os.getpid():
            if point:
                link = MountLink(Settings(point, None, None, None, point), point)
            else:
                link = link_for(self._settings)
            if not self._is_closed:
                self._links[point] = link
        return link

    def _batch(
        self,
        paths: list[PathName],
        call: Callable[[Link, list[tuple[bytes, int]]], list[T]],
    ) -> list[T]:
        """Gives each link its encoded paths with their positions, and returns results in order.

        A large batch takes several requests. Sorted, each of them meets only a few directories.
        """
        if self._is_closed:
            raise ValueError("the connection is closed")
        results: list[Any] = [None] * len(paths)
        for point, positions in self._positions_by_point(paths).items():
            link = self._link_of_process(point)
            items = [(_encode(link, paths[at]), at) for at in positions]
            # Comparing only the paths is faster than comparing the pairs.
            items.sort(key=itemgetter(0))
            for (_, at), result in zip(items, _run_batch(call, link, items), strict=True):
                results[at] = result
        return results

    def _positions_by_point(self, paths: list[PathName]) -> Mapping[str, Iterable[int]]:
        if paths and not self._points:
            return {"": range(len(paths))}
        by_point: dict[str, list[int]] = {}
        for at, path in enumerate(paths):
            by_point.setdefault(self._point_of(path), []).append(at)
        return by_point

    def _check_same_mount(self, path: PathName, new_path: PathName) -> None:
        if self._link(path).point != self._link(new_path).point:
            reason = "these paths are on two mounts; copy the file instead"
            raise OSError(errno.EXDEV, reason, os.fsdecode(path), None, os.fsdecode(new_path))

    @property
    def transport(self) -> str:
        """`socket`, `in process`, or `system calls` with the reason why the socket is not used."""
        link = self._link(self._points[0] if self._points else "/")
        if not isinstance(link, MountLink):
            return "in process"
        problem = link.calls.mount.socket_problem()
        if link.has_mounts_below:
            problem = "there are other mounts below the root"
        return f"system calls: {problem}" if problem else "socket"

    def local_path(self, path: PathName) -> str:
        """The path on the mount, for libraries that open or map files themselves."""
        link = self._link(path)
        if not isinstance(link, MountLink):
            raise OSError(errno.EOPNOTSUPP, "a local path needs a mount; connect through one")
        return link.calls.local(_encode(link, path))

    def _named(self, error: OSError, path: PathName) -> OSError:
        error.filename = name = os.fsdecode(path)
        root = self._settings.target
        if error.errno == errno.ENOENT and root.startswith("/") and name.startswith(root + "/"):
            error.strerror = f"{os.strerror(errno.ENOENT)} (paths start below {root}; leave it out)"
        return error

    def _call(self, path: PathName, call: Callable[[Link, bytes], T]) -> T:
        link = self._link(path)
        try:
            return call(link, _encode(link, path))
        except OSError as error:
            self._named(error, path)
            raise

    def _results(
        self, results: list[Any], paths: list[PathName], return_exceptions: bool
    ) -> list[Any]:
        for result, path in zip(results, paths, strict=True):
            if isinstance(result, OSError):
                self._named(result, path)
                if not return_exceptions:
                    raise result
        return results

    # Batches

    @overload
    def read_many(
        self, ranges: Iterable[Range], *, return_exceptions: Literal[False] = False
    ) -> list[bytes]: ...
    @overload
    def read_many(
        self, ranges: Iterable[Range], *, return_exceptions: bool
    ) -> list[bytes | OSError]: ...
    def read_many(self, ranges: Iterable[Range], *, return_exceptions: bool = False) -> list[Any]:
        """Reads whole files, or ranges `(path, offset, length)`, which end with their file."""
        paths: list[PathName] = []
        spans: list[tuple[int, int]] = []
        for item in _items(ranges):
            path, offset, length = item if isinstance(item, tuple) else (item, 0, None)
            length = OFFSET_MAX if length is None else checked_offset("length", length)
            paths.append(path)
            spans.append((checked_offset("offset", offset), length))
        read = self._batch(
            paths, lambda link, items: link.batches.read([(path, *spans[at]) for path, at in items])
        )
        return self._results(read, paths, return_exceptions)

    def read_many_into(self, reads: Iterable[tuple[PathName, Buffer, int]]) -> list[int]:
        """`read_into` for many `(path, buffer, offset)`. The buffers must not overlap."""
        wanted = list(reads)
        paths = [path for path, _, _ in wanted]
        targets = [(memory_of(buffer), checked_offset("offset", at)) for _, buffer, at in wanted]

        def fill(link: Link, items: list[tuple[bytes, int]]) -> list[int | OSError]:
            return link.batches.read_into([(path, *targets[at]) for path, at in items])

        return self._results(self._batch(paths, fill), paths, False)

    def read_into(self, path: PathName, buffer: Buffer, offset: int = 0) -> int:
        """Fills an array, a CPU tensor or any writable buffer from `offset` of a file.

        Returns the number of bytes, which is less than the buffer holds only at the end of the
        file. Large ranges are read in parallel.
        """
        return self.read_many_into([(path, buffer, offset)])[0]

    def read(self, path: PathName, offset: int = 0, length: int | None = None) -> bytes:
        """The bytes of one file, or of a range of it."""
        return self.read_many([(path, offset, length)])[0]

    def write_many(self, files: Mapping[Any, Buffer]) -> None:
        """Writes each value to its path, like `open(path, "wb")`, `write` and `close`."""
        paths = list(files)
        contents = [memory_of(files[path]) for path in paths]
        if len(set(self._batch(paths, _places))) < len(paths):
            raise ValueError("two keys name the same file; give each file once")

        def write(link: Link, items: list[tuple[bytes, int]]) -> list[OSError | None]:
            return link.batches.write([(path, contents[at]) for path, at in items])

        self._results(self._batch(paths, write), paths, False)

    def write(self, path: PathName, data: Buffer) -> None:
        """Writes one whole file."""
        self.write_many({path: data})

    @overload
    def stat_many(
        self, paths: Iterable[PathName], *, return_exceptions: Literal[False] = False
    ) -> list[Stat]: ...
    @overload
    def stat_many(
        self, paths: Iterable[PathName], *, return_exceptions: bool
    ) -> list[Stat | OSError]: ...
    def stat_many(self, paths: Iterable[PathName], *, return_exceptions: bool = False) -> list[Any]:
        """The attributes of many files. Follows symlinks."""
        wanted = _items(paths)
        found = self._batch(wanted, lambda link, items: link.batches.stat([p for p, _ in items]))
        stats = [one if isinstance(one, OSError) else Stat._make(one) for one in found]
        return self._results(stats, wanted, return_exceptions)

    def list_directory(self, path: PathName = "/") -> list[tuple[str, Stat]]:
        """The names in a directory, sorted, with their attributes. Does not follow symlinks."""
        link = self._link(path)
        (listing,) = self._results(
            link.batches.list_directories([_encode(link, path)]), [path], False
        )
        return [(os.fsdecode(name), Stat._make(fields)) for name, fields in listing]

    def list_names(self, path: PathName = "/") -> list[str]:
        """Like `os.listdir`, but sorted. Works also in a directory that can only be read."""
        return sorted(self._call(path, lambda link, at: link.calls.names(at)), key=os.fsencode)

    def list_tree(self, path: PathName = "/") -> Iterator[tuple[str, Stat]]:
        """Every path below a directory with its attributes, level by level, in a fixed order.

        The paths begin with `path`. Symlinks are not followed, and a directory that is removed
        meanwhile is skipped.
        """
        top = os.fsdecode(path)
        waiting = deque([top])
        while waiting:
            link = self._link(top)
            step = [waiting.popleft() for _ in range(min(len(waiting), DIRECTORIES_PER_STEP))]
            listings = link.batches.list_directories([_encode(link, one) for one in step])
            for directory, listing in zip(step, listings, strict=True):
                if isinstance(listing, OSError):
                    if directory != top and listing.errno == errno.ENOENT:
                        continue
                    raise self._named(listing, directory)
                start = os.path.join(directory, "")
                for name, fields in listing:
                    entry = (start + os.fsdecode(name), Stat._make(fields))
                    if entry[1].is_dir():
                        waiting.append(entry[0])
                    yield entry

    # Files

    def open(
        self,
        path: PathName,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any]:
        """Like the built-in `open`. Without a mount the file has no `fileno`."""
        text: dict[str, Any] = {"encoding": encoding, "errors": errors, "newline": newline}

        def open_on(link: Link, encoded: bytes) -> IO[Any]:
            if isinstance(link, MountLink):
                return link.calls.open(encoded, mode, buffering, text)
            from ._files import open_file

            def opener(flags: int) -> tuple[_pando.ClusterFile, object]:
                current = self._link_of_process()
                assert isinstance(current, ClusterLink)
                return current.calls.open(encoded, flags), current

            file = open_file(os.fsdecode(path), mode, buffering, text, opener)
            link.files.add(file)
            return file

        return self._call(path, open_on)

    def _create_like(self, path: str, model: str, buffering: int = -1) -> IO[Any]:
        """Like `open(path, "xb")`. If `model` is a file, the new one gets what was set on it."""

        def create_on(link: Link, encoded: bytes) -> IO[Any]:
            if isinstance(link, MountLink):
                return link.calls.create_like(encoded, _encode(link, model), buffering)
            from ._files import open_file

            created = link.calls.create_like(encoded, _encode(link, model))
            file = open_file(path, "wb", buffering, {}, lambda _: (created, link))
            link.files.add(file)
            return file

        return self._call(path, create_on)

    def _mkdir_like(self, path: str, model: str) -> None:
        self._call(path, lambda link, at: link.calls.mkdir_like(at, _encode(link, model)))

    def sync(self, file: IO[Any]) -> None:
        """Makes an open file durable, with its name: `flush`, and `os.fsync` on both transports."""
        file.flush()
        binary = getattr(file, "buffer", file)
        raw: Any = getattr(binary, "raw", binary)
        if hasattr(raw, "sync"):
            raw.sync()
        else:
            os.fsync(raw.fileno())

    def copy(self, path: PathName, new_path: PathName) -> None:
        """Copies the bytes of a file. On a mount, a large copy shares them with the original."""
        with self.open(path, "rb", 0) as source:
            if self.exists(new_path) and self.stat(new_path).st_ino == self.stat(path).st_ino:
                raise ValueError(f"{path!r} and {new_path!r} are the same file")
            with self.open(new_path, "wb") as target:
                self._copy_bytes(path, source, target)

    def _copy_bytes(self, path: PathName, source: IO[Any], target: IO[Any]) -> None:
        """`source` is the file at `path`, without a buffer."""
        if isinstance(self._link(path), MountLink):
            # If the kernel refuses, the loop below goes on, and meets any real failure.
            with suppress(OSError):
                while os.copy_file_range(source.fileno(), target.fileno(), CLONE_STEP_BYTES):
                    pass
        while step := source.read(COPY_STEP_BYTES):
            target.write(step)

    # Names

    def stat(self, path: PathName, *, follow_symlinks: bool = True) -> Stat:
        """The attributes of one file."""
        if follow_symlinks:
            return Stat._make(self._call(path, lambda link, at: link.calls.stat(at)))
        return Stat._make(self._call(path, lambda link, at: link.calls.lstat(at)))

    def exists(self, path: PathName) -> bool:
        """Unlike `os.path.exists`, raises if the answer is unknown, as during an outage."""
        try:
            self.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def mkdir(self, path: PathName, mode: int = 0o777) -> None:
        """Like `os.mkdir`."""
        self._call(path, lambda link, at: link.calls.mkdir(at, mode))

    def makedirs(self, path: PathName, *, exist_ok: bool = False) -> None:
        """Like `os.makedirs`."""
        name = os.fsdecode(path).rstrip("/")
        parent = os.path.dirname(name)
        if parent.strip("/") and not self._is_mount_point(name) and not self.exists(parent):
            self.makedirs(parent, exist_ok=True)
        try:
            self.mkdir(name)
        except OSError:
            if not (exist_ok and self.exists(name) and self.stat(name).is_dir()):
                raise

    def rmdir(self, path: PathName) -> None:
        """Like `os.rmdir`."""
        self._call(path, lambda link, at: link.calls.rmdir(at))

    def remove(self, path: PathName) -> None:
        """Like `os.remove`."""
        self._call(path, lambda link, at: link.calls.remove(at))

    def remove_tree(self, path: PathName) -> None:
        """Removes a directory and all below it at once, like `pando rm -r`.

        Refuses the root, a symlink and a snapshot. If a part may not be removed, nothing is.
        """
        name = os.fsdecode(path).rstrip("/")
        if os.path.basename(name) in ("", ".", "..") or self._is_mount_point(name):
            raise ValueError(f"{path!r} does not end in a name; name the directory to remove")
        self._call(name, lambda link, at: link.calls.remove_tree(at))

    def rename(self, path: PathName, new_path: PathName, *, replace: bool = True) -> None:
        """Moves a name atomically. With `replace=False`, fails if the new name exists."""
        self._check_same_mount(path, new_path)
        encoded = _encode(self._link(new_path), new_path)
        try:
            self._call(path, lambda link, at: link.calls.rename(at, encoded, replace))
        except OSError as error:
            error.filename2 = os.fsdecode(new_path)
            raise

    def symlink(self, target: PathName, path: PathName) -> None:
        """Like `os.symlink`. Only a relative target means the same on every mount."""
        self._call(path, lambda link, at: link.calls.symlink(os.fsencode(target), at))

    def readlink(self, path: PathName) -> str:
        """Like `os.readlink`."""
        return self._call(path, lambda link, at: link.calls.readlink(at))

    def touch(self, path: PathName) -> None:
        """Sets the times of a file to the present, or creates an empty file."""
        try:
            self._call(path, lambda link, at: link.calls.touch(at))
        except FileNotFoundError:
            self.open(path, "ab").close()

    def sync_directory(self, path: PathName) -> None:
        """Makes the names in a directory, and its closed files, durable."""
        self._call(path, lambda link, at: link.calls.sync_directory(at))

    # Snapshots

    def create_snapshot(self, directory: PathName, name: str) -> str:
        """Freezes a directory's tree. Returns the path at which the snapshot can be read."""
        path = _snapshot_path(directory, name)
        self.mkdir(path)
        return path

    def snapshots(self, directory: PathName) -> list[str]:
        """The names of a directory's snapshots."""
        listing = self.list_directory(os.path.join(os.fsdecode(directory), ".snap"))
        return [name for name, _ in listing]

    def delete_snapshot(self, directory: PathName, name: str) -> None:
        """Deletes a snapshot."""
        self.rmdir(_snapshot_path(directory, name))

    # Checkpoints, as with `pando checkpoint`. These calls also take a path below the mount point.

    @contextmanager
    def checkpoint(self, path: PathName, rank: int = 0, ranks: int = 1) -> Iterator[str]:
        """Gives each rank the hidden directory to write its files of the checkpoint `path` into.

        `path` appears, complete, when the last rank leaves the block without an exception. No rank
        waits for another. Close the files inside the block, and begin only after all ranks have
        started: an attempt that is older than this process counts as one of an earlier run.

        Each time that a rank enters the block, it begins another attempt. To try again, let all
        ranks enter it again.
        """
        if not 0 <= rank < ranks:
            raise ValueError(f"there is no rank {rank} of {ranks}; they are counted from 0")
        path = self._checkpoint_path(path)
        started = process_start()
        joined = self._call(path, lambda link, at: link.checkpoints.join(at, rank, started))
        yield self._shown(joined[0], path)
        self._call(path, lambda link, at: link.checkpoints.finish(at, joined, rank, ranks))

    def checkpoints(self, directory: PathName) -> list[str]:
        """The paths of the checkpoints in a directory, from the latest one that can be read."""
        return self._in_run(directory, lambda link, at: link.checkpoints.published(at))

    def prune_checkpoints(self, directory: PathName, keep: int) -> list[str]:
        """Deletes all but the latest `keep` checkpoints of a directory, and returns their paths."""
        if keep < 1:
            raise ValueError(f"keep at least 1 checkpoint, not {keep}")
        return self._in_run(directory, lambda link, at: link.checkpoints.prune(at, keep))

    def discard_checkpoints(self, directory: PathName) -> list[str]:
        """Deletes the unfinished checkpoints of a directory, and returns their paths.

        Ranks that still write to one of them get errors.
        """
        return self._in_run(directory, lambda link, at: link.checkpoints.discard(at))

    def _in_run(self, directory: PathName, call: Callable[[Link, bytes], list[str]]) -> list[str]:
        run = self._run_path(directory)
        return [self._shown(path, run) for path in self._call(run, call)]

    def _run_path(self, directory: PathName) -> str:
        """The path from the root of a directory that holds checkpoints."""
        name = os.fsdecode(directory)
        if not self._points and self._settings.target.startswith("/"):
            name = path_below_root(name, self._settings.target, self.exists)
        return "/" + name.strip("/")

    def _checkpoint_path(self, path: PathName) -> str:
        """The path from the root of a checkpoint."""
        text = os.fsdecode(path).rstrip("/")
        if text == self._settings.target and not self.exists(text):
            return "/"
        directory, name = os.path.split(text)
        return os.path.join(self._run_path(directory), name)

    def _shown(self, found: str, asked: PathName) -> str:
        """The reverse of `_encode`, for a path that a call about `asked` has returned."""
        link = self._link(asked)
        return os.fsdecode(link.shown_root + os.fsencode(found).removeprefix(link.prefix))


def _encode(link: Link, path: PathName) -> bytes:
    encoded = os.fsencode(path).lstrip(b"/")
    if link.shown_root:
        encoded = (b"/" + encoded).removeprefix(link.shown_root).lstrip(b"/")
    if 0 in encoded:
        raise ValueError("embedded null byte")
    return link.prefix + b"/" + encoded if encoded or not link.prefix else link.prefix


def _run_batch(
    call: Callable[[Link, list[tuple[bytes, int]]], list[T]],
    link: Link,
    items: list[tuple[bytes, int]],
) -> list[T]:
    """Runs a batch again if its mount has died and comes back. Each batch can be repeated."""
    results = call(link, items)
    if not any(map(_restarts.is_disconnection, results)):
        _restarts.note_alive(link.point)
    elif _restarts.wait_for_mount(link.point):
        return call(link, items)
    return results


def _places(link: Link, items: list[tuple[bytes, int]]) -> list[tuple[str, bytes]]:
    return [(link.point, path) for path, _ in items]


def _items(batch: Iterable[T]) -> list[T]:
    if isinstance(batch, str | bytes):
        raise TypeError("a batch call takes a list of paths; put the one path into a list")
    return list(batch)


def _snapshot_path(directory: PathName, name: str) -> str:
    if name in ("", ".", "..") or "/" in name:
        raise ValueError(f"{name!r} cannot be the name of a snapshot; give one name without /")
    return os.path.join(os.fsdecode(directory), ".snap", name)
