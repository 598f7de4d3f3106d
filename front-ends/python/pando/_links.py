"""The two transports, with the same calls: through a mount, and a client in this process.

A link belongs to one process. Connections with the same settings share a client. Paths are
bytes that begin with `/`.
"""

import errno
import os
import threading
import weakref
from collections.abc import Callable
from typing import IO, Any, NamedTuple, TypeVar

from . import _mounts, _native, _pando
from ._types import Stat

T = TypeVar("T")


class Settings(NamedTuple):
    """All that another process needs to make the same link."""

    # A real path on a mount, `/` for all mounts, or META with an optional directory.
    target: str
    tls: str | None
    tenant: str | None
    memory_max: int | None
    # The mount point above the target, once a link has found it.
    point: str | None = None
    cache_group: str | None = None
    outage_timeout: float | None = None


def _fields(found: os.stat_result) -> tuple[int, ...]:
    return tuple(getattr(found, name) for name in Stat._fields)


def _sync_directory(path: bytes, dir_fd: int) -> None:
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=dir_fd)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def _by_descriptor(path: bytes, dir_fd: int) -> str:
    """For the functions that take no `dir_fd`."""
    return f"/proc/self/fd/{dir_fd}/{os.fsdecode(path)}"


class MountCalls:
    """The single calls of `_pando.ClusterSession`, as system calls on a mount.

    Each starts at a descriptor of the mount's root, so none reaches the local directory below the
    mount point if the mount has gone.
    """

    def __init__(self, point: str) -> None:
        self._point = os.fsencode(point.rstrip("/"))
        self.mount = _pando.MountHandle(point)

    def _at(self, call: Callable[..., T], path: bytes, *arguments: Any) -> T:
        root = self.mount.open_root()
        try:
            return call(b"." + path, *arguments, dir_fd=root)
        finally:
            os.close(root)

    def local(self, path: bytes) -> str:
        os.close(self.mount.open_root())
        return os.fsdecode(self._point + path)

    def open(self, path: bytes, mode: str, buffering: int, text: dict[str, Any]) -> IO[Any]:
        def opener(_: str, flags: int) -> int:
            return self._at(os.open, path, flags, 0o666)

        return open(os.fsdecode(self._point + path), mode, buffering, opener=opener, **text)

    def create_like(self, path: bytes, model: bytes, buffering: int) -> IO[Any]:
        def opener(*_: object) -> int:
            return self.mount.create_like(path, model)

        return open(os.fsdecode(self._point + path), "wb", buffering, opener=opener)

    def mkdir_like(self, path: bytes, model: bytes) -> None:
        self.mount.mkdir_like(path, model)

    def stat(self, path: bytes) -> tuple[int, ...]:
        return _fields(self._at(os.stat, path))

    def lstat(self, path: bytes) -> tuple[int, ...]:
        return _fields(self._at(os.lstat, path))

    def names(self, path: bytes) -> list[str]:
        return self._at(lambda at, dir_fd: os.listdir(_by_descriptor(at, dir_fd)), path)

    def mkdir(self, path: bytes, mode: int) -> None:
        self._at(os.mkdir, path, mode)

    def rmdir(self, path: bytes) -> None:
        self._at(os.rmdir, path)

    def remove(self, path: bytes) -> None:
        self._at(os.remove, path)

    def remove_tree(self, path: bytes) -> None:
        parent = os.path.realpath(self.local(os.path.dirname(path)))
        if _mounts.point_above(parent) is None:
            raise OSError(errno.EXDEV, f"this path leads to {parent}, which is not in Pando")
        self.mount.remove_tree(path)

    def rename(self, path: bytes, new_path: bytes, replace: bool) -> None:
        def rename_at(at: bytes, dir_fd: int) -> None:
            os.rename(at, b"." + new_path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)

        if replace:
            self._at(rename_at, path)
        else:
            self.mount.rename_new(path, new_path)

    def symlink(self, target: bytes, path: bytes) -> None:
        self._at(lambda at, dir_fd: os.symlink(target, at, dir_fd=dir_fd), path)

    def readlink(self, path: bytes) -> str:
        return os.fsdecode(self._at(os.readlink, path))

    def touch(self, path: bytes) -> None:
        self._at(os.utime, path)

    def sync_directory(self, path: bytes) -> None:
        self._at(_sync_directory, path)


class MountLink:
    def __init__(self, settings: Settings, shown_root: str = "") -> None:
        """The caller's paths begin with `shown_root`, which stands for the target."""
        self.process = os.getpid()
        self.shown_root = os.fsencode(shown_root)
        self.point, self.has_mounts_below = _mounts.mount_of(settings.target, settings.point)
        self.prefix = os.fsencode(settings.target.removeprefix(self.point.rstrip("/")).rstrip("/"))
        self.calls = MountCalls(self.point)
        # The socket would show the files that another mount hides.
        self.batches = self.calls.mount.batches(not self.has_mounts_below)
        self.checkpoints = self.calls.mount.checkpoints()


def _umask() -> int:
    """`os.umask` would change it for a moment, also for other threads."""
    with open("/proc/self/status", "rb") as status:
        return next((int(line[6:], 8) for line in status if line.startswith(b"Umask:")), 0o022)


def _end_session(session: _pando.ClusterSession, files: "weakref.WeakSet[IO[Any]]") -> None:
    from contextlib import ExitStack

    with ExitStack() as closing:
        closing.callback(session.close)
        for file in list(files):
            closing.callback(file.close)


class ClusterLink:
    def __init__(self, settings: Settings) -> None:
        from multiprocessing.util import Finalize

        self.process, self.prefix = os.getpid(), b""
        self.point = ""
        self.shown_root = b""
        address, _, directory = settings.target.partition("/")
        self.calls = _native.session_class()(
            address, f"/{directory}", settings.tls, settings.tenant, settings.memory_max, _umask()
        )
        if settings.outage_timeout is not None:
            self.calls.set_outage_timeout(settings.outage_timeout)
        if settings.cache_group:
            remote = os.environ.get("PANDO_CACHE_ALLOW_REMOTE", "").strip().lower()
            rack = os.environ.get("PANDO_RACK")
            self.calls.join_cache_group(
                settings.cache_group, rack, remote in ("1", "true", "yes", "on")
            )
        self.batches = self.calls.batches()
        self.checkpoints = self.calls.checkpoints()
        # The files that are still open at the exit get their buffered bytes stored.
        self.files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        # Unlike `atexit`, this also runs in the workers of `multiprocessing`, and not after a fork.
        Finalize(self, _end_session, (self.calls, self.files), exitpriority=-100)


Link = MountLink | ClusterLink
_links: "weakref.WeakValueDictionary[tuple[int, Settings], Link]" = weakref.WeakValueDictionary()
_lock = threading.RLock()


def _replace_lock() -> None:
    global _lock  # noqa: PLW0603
    _lock = threading.RLock()


os.register_at_fork(after_in_child=_replace_lock)


def link_for(settings: Settings) -> Link:
    if settings.target.startswith("/"):
        return MountLink(settings)
    with _lock:
        key = (os.getpid(), settings)
        link = _links.get(key)
        if link is None:
            link = _links[key] = ClusterLink(settings)
        return link
