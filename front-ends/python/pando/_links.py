"""The two transports, with the same calls: through a mount, and a client in this process.

A link belongs to one process. Connections with the same settings share a client. Paths are
bytes that begin with `/`.
"""

import os
import threading
import weakref
from typing import IO, Any, NamedTuple

from . import _mounts, _native, _pando
from ._types import Stat


class Settings(NamedTuple):
    """All that another process needs to make the same link."""

    # A real path on a mount, or META with an optional directory.
    target: str
    tls: str | None
    tenant: str | None
    memory_max: int | None


def _fields(found: os.stat_result) -> tuple[int, ...]:
    return tuple(getattr(found, name) for name in Stat._fields)


class MountCalls:
    """The single calls of `_pando.ClusterSession`, as system calls on a mount."""

    def __init__(self, point: str) -> None:
        self._point = os.fsencode(point.rstrip("/"))

    def local(self, path: bytes) -> str:
        return os.fsdecode(self._point + path)

    def stat(self, path: bytes) -> tuple[int, ...]:
        return _fields(os.stat(self._point + path))

    def lstat(self, path: bytes) -> tuple[int, ...]:
        return _fields(os.lstat(self._point + path))

    def mkdir(self, path: bytes, mode: int) -> None:
        os.mkdir(self._point + path, mode)

    def rmdir(self, path: bytes) -> None:
        os.rmdir(self._point + path)

    def remove(self, path: bytes) -> None:
        os.remove(self._point + path)

    def rename(self, path: bytes, new_path: bytes, replace: bool) -> None:
        (os.rename if replace else _pando.rename_new)(self.local(path), self.local(new_path))

    def symlink(self, target: bytes, path: bytes) -> None:
        os.symlink(target, self._point + path)

    def readlink(self, path: bytes) -> str:
        return os.readlink(self.local(path))

    def touch(self, path: bytes) -> None:
        os.utime(self._point + path)

    def sync_directory(self, path: bytes) -> None:
        directory = os.open(self._point + path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


class MountLink:
    def __init__(self, settings: Settings) -> None:
        self.process = os.getpid()
        self.point, self.has_mounts_below = _mounts.mount_of(settings.target)
        self.prefix = os.fsencode(settings.target.removeprefix(self.point.rstrip("/")).rstrip("/"))
        self.calls = MountCalls(self.point)
        # The socket would show the files that another mount hides.
        self.batches = _pando.Batches(self.point, not self.has_mounts_below)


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
        address, _, directory = settings.target.partition("/")
        self.calls = _native.session_class()(address, f"/{directory}", *settings[1:], _umask())
        self.batches = self.calls.batches()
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
