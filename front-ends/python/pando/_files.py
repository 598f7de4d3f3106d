"""Open files without a mount. Python's own buffering and text classes are put on top."""

import errno
import io
import os
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Any

from . import _pando
from ._types import Buffer, Stat, checked_offset, memory_of

BUFFER_BYTES = 256 << 10
_FLAGS = {"r": 0, "w": os.O_CREAT | os.O_TRUNC, "x": os.O_CREAT | os.O_EXCL}
_FLAGS["a"] = os.O_CREAT | os.O_APPEND

# Opens the file with these flags. Also returns an object that keeps the session alive.
Opener = Callable[[int], tuple[_pando.ClusterFile, object]]


class RawClusterFile(io.RawIOBase):
    """Like `io.FileIO`, but without a descriptor."""

    def __init__(self, name: str, mode: str, opener: Opener) -> None:
        self.name, self.mode = name, mode
        self._opener, self._position, self._process = opener, 0, 0
        self._reads, self._writes = "r" in mode or "+" in mode, "r" not in mode or "+" in mode
        access = os.O_RDWR if "+" in mode else os.O_WRONLY if self._writes else os.O_RDONLY
        self._opened, self._session = opener(access | _FLAGS[mode[0]])
        self._process = os.getpid()
        status = self._stat()
        self._inode = status.st_ino
        if "a" in mode:
            self._position = status.st_size

    def _file(self) -> _pando.ClusterFile:
        """After a fork, a file that is only read is opened again."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._process != os.getpid() and not self._writes:
            opened, session = self._opener(os.O_RDONLY)
            if Stat(*opened.stat()).st_ino != self._inode:
                reason = "the file was replaced after the parent process opened it; open it again"
                raise OSError(errno.ESTALE, reason, self.name)
            self._opened, self._session, self._process = opened, session, os.getpid()
        return self._opened

    def _stat(self) -> Stat:
        return Stat(*self._file().stat())

    def readable(self) -> bool:
        return self._reads

    def writable(self) -> bool:
        return self._writes

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        if not self._reads:
            raise io.UnsupportedOperation("File not open for reading")
        count = self._file().read_into(memory_of(buffer), self._position)
        self._position += count
        return count

    def readall(self) -> bytes:
        expected = self.read(max(self._stat().st_size - self._position, 0))
        return (expected or b"") + super().readall()

    def write(self, buffer: Buffer, /) -> int:
        if not self._writes:
            raise io.UnsupportedOperation("File not open for writing")
        count = self._file().write(memory_of(buffer), self._position)
        self._position += count
        if "a" in self.mode:
            # The bytes are taken. After an error, a buffer would append them again.
            with suppress(OSError):
                self._position = self._stat().st_size
        return count

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._file()
        if whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        start = self._stat().st_size if whence == os.SEEK_END else whence * self._position
        if start + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = checked_offset("position", start + offset)
        return self._position

    def truncate(self, size: int | None = None, /) -> int:
        if not self._writes:
            raise io.UnsupportedOperation("File not open for writing")
        size = self._position if size is None else checked_offset("size", size)
        self._file().truncate(size)
        return size

    def sync(self) -> None:
        self._file().sync()

    def close(self) -> None:
        try:
            if not self.closed and self._process == os.getpid():
                self._opened.close()
        finally:
            super().close()
            self._session = None


def open_file(
    name: str, mode: str, buffering: int, text: dict[str, Any], opener: Opener
) -> IO[Any]:
    """Like the built-in `open`. All arguments are checked before the file is touched."""
    kinds = [letter for letter in mode if letter in _FLAGS]
    letters = set(mode)
    is_valid = len(letters) == len(mode) and letters <= set("rwxabt+") and len(kinds) == 1
    if not is_valid or letters >= set("bt"):
        raise ValueError(f"invalid mode: {mode!r}")
    if "b" in mode and any(value is not None for value in text.values()):
        raise ValueError("binary mode takes no encoding, errors or newline argument")
    if "b" not in mode:
        if buffering == 0:
            raise ValueError("can't have unbuffered text I/O")
        io.TextIOWrapper(io.BytesIO(), **text)
    file: Any = RawClusterFile(name, kinds[0] + "b" + "+" * ("+" in mode), opener)
    if buffering != 0:
        one_way = io.BufferedReader if "r" in mode else io.BufferedWriter
        size = buffering if buffering > 1 else BUFFER_BYTES
        file = (io.BufferedRandom if "+" in mode else one_way)(file, size)
    if "b" not in mode:
        file = io.TextIOWrapper(file, line_buffering=buffering == 1, **text)
        file.mode = mode
    result: IO[Any] = file
    return result
