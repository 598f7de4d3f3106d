"""The values that calls take and return, and their checks."""

import operator
import os
import stat
import sys
from typing import Any, NamedTuple

PathName = str | bytes | os.PathLike[str] | os.PathLike[bytes]
# Anything with the buffer protocol, or a PyTorch tensor. Only Python 3.12 has a type for that.
Buffer = Any

OFFSET_MAX = 2**63 - 1


class Stat(NamedTuple):
    """The attributes of a file, under the names of `os.stat`."""

    st_mode: int
    st_ino: int
    st_nlink: int
    st_uid: int
    st_gid: int
    st_size: int
    st_mtime_ns: int
    st_ctime_ns: int

    @property
    def st_mtime(self) -> float:
        """The last change of the content, in seconds."""
        return self.st_mtime_ns / 1e9

    def is_file(self) -> bool:
        """Whether this is a regular file."""
        return stat.S_ISREG(self.st_mode)

    def is_dir(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.st_mode)

    def is_symlink(self) -> bool:
        """Whether this is a symbolic link."""
        return stat.S_ISLNK(self.st_mode)


def checked_offset(what: str, value: int) -> int:
    number = operator.index(value)
    if not 0 <= number <= OFFSET_MAX:
        raise ValueError(f"the {what} must be between 0 and 2**63 - 1, not {number}")
    return number


def memory_of(buffer: Buffer) -> memoryview:
    """A view of the memory of `buffer`."""
    torch = sys.modules.get("torch")
    numpy = sys.modules.get("numpy")
    if torch is not None and isinstance(buffer, torch.Tensor):
        buffer = _memory_of_tensor(buffer, torch)
    elif numpy is not None and isinstance(buffer, numpy.ndarray):
        buffer = _memory_of_array(buffer, numpy)
    view = memoryview(buffer)
    return view if view.ndim else view.cast("B")


def _memory_of_array(array: Any, numpy: Any) -> Buffer:
    """A memoryview needs a format for the items, which datetime64 and bfloat16 do not have."""
    if array.dtype.hasobject:
        raise ValueError("the array holds Python objects; pass an array of numbers")
    if not array.flags.c_contiguous:
        raise ValueError("the buffer is not contiguous; pass a contiguous array")
    return numpy.asarray(array).reshape(-1).view(numpy.uint8)


def _memory_of_tensor(buffer: Any, torch: Any) -> Buffer:
    if buffer.device.type != "cpu":
        raise ValueError(f"the tensor is on {buffer.device}; use one on the CPU, and copy it")
    is_plain = buffer.layout == torch.strided and not (buffer.is_conj() or buffer.is_neg())
    if not (is_plain and buffer.is_contiguous()):
        raise ValueError("the tensor is not contiguous; pass tensor.contiguous()")
    if buffer.nbytes == 0:
        return bytearray()
    if buffer.data_ptr() == 0:
        raise ValueError("the tensor has no memory of its own; pass its local tensor")
    import ctypes

    # This works for every dtype and without numpy. The attribute keeps the memory alive.
    memory: Any = (ctypes.c_char * buffer.nbytes).from_address(buffer.data_ptr())
    memory.owner = buffer
    return memory
