# mypy: disable-error-code="import-not-found, misc"
"""A storage writer and reader for `torch.distributed.checkpoint`.

The files have PyTorch's own format, so its `FileSystemReader` and `FileSystemWriter` can stand in
for either on a mount.

Invariant: the path of a checkpoint holds the whole previous save or the whole new one, whenever a
process dies.
"""

import copy
import dataclasses
import io
import itertools
import os
import posixpath
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.filesystem import FileSystemBase
from torch.distributed.checkpoint.planner import LoadItemType

from ._connection import Connection, connect
from ._types import PathName, memory_of

METADATA = ".metadata"
DATA_SUFFIX = ".distcp"
# By this file `pando checkpoint list` and `prune` know a complete checkpoint.
MARKER = ".pando-checkpoint"
STAGING_SUFFIX = ".saving"
WRITE_BUFFER_BYTES = 1 << 20
# Smaller items are read in batches, each of at most LOAD_STEP_BYTES.
SMALL_ITEM_BYTES_MAX = 256 << 10
LOAD_STEP_BYTES = 16 << 20
# From this size on, reading a tensor in parallel is worth opening its file again.
PARALLEL_ITEM_BYTES_MIN = 32 << 20


class _DurableWriter(io.BufferedWriter):
    """Syncs only its own file. Without a descriptor, PyTorch would sync the whole machine."""

    def __init__(self, connection: Connection, path: str) -> None:
        raw: Any = connection.open(path, "wb", buffering=0)
        super().__init__(raw, WRITE_BUFFER_BYTES)
        self._connection = connection

    def close(self) -> None:
        try:
            if not self.closed:
                self._connection.sync(self)
        finally:
            super().close()


class _Files(FileSystemBase):
    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    @contextmanager
    def create_stream(self, path: str, mode: str) -> Iterator[Any]:
        is_written = mode == "wb"
        opened = _DurableWriter(self.connection, path) if is_written else None
        with opened or self.connection.open(path, mode) as stream:
            yield stream

    def concat_path(self, path: str, suffix: str) -> str:
        return posixpath.join(path, suffix)

    def init_path(self, path: PathName) -> str:
        return "/" + os.fsdecode(path).removeprefix("pando://").strip("/")

    def rename(self, path: str, new_path: str) -> None:
        self.connection.rename(path, new_path)

    def mkdir(self, path: str) -> None:
        self.connection.makedirs(path, exist_ok=True)

    def exists(self, path: str) -> bool:
        return self.connection.exists(path)

    def rm_file(self, path: str) -> None:
        self.connection.remove(path)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: PathName) -> bool:
        return "://" not in os.fsdecode(checkpoint_id).removeprefix("pando://")


class PandoWriter(FileSystemWriter):
    """Writes into a hidden directory, and publishes the checkpoint when all ranks are done.

    A new directory appears complete. In an existing one, the checkpoint is replaced at once, and
    other files stay. Only one job may save to a path at a time. Further arguments are those of
    `FileSystemWriter`, except `sync_files`: the files are always synced.
    """

    def __init__(self, path: PathName, *, fs: Connection | None = None, **options: Any) -> None:
        super().__init__("/", sync_files=False, **options)
        self.connection = fs or connect()
        self.fs = _Files(self.connection)
        self.path = self._published = self.fs.init_path(path)

    def reset(self, checkpoint_id: PathName | None = None) -> None:
        super().reset(checkpoint_id)
        self._published = self.path

    @property
    def checkpoint_id(self) -> str:
        return self._published

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: PathName) -> bool:
        return _Files.validate_checkpoint_id(checkpoint_id)

    def _stagings(self) -> tuple[str, str]:
        """The hidden directory if the checkpoint's own exists, and the one if it does not."""
        parent, name = posixpath.split(self.path)
        inside = posixpath.join(self.path, f".pando{STAGING_SUFFIX}")
        return inside, posixpath.join(parent, f".{name}{STAGING_SUFFIX}")

    def _staged(self) -> "PandoWriter":
        """This writer, turned to the hidden directory that the coordinator has made."""
        inside, beside = self._stagings()
        staged = copy.copy(self)
        staged.path = posixpath.join(inside if self.connection.exists(inside) else beside, "files")
        return staged

    def prepare_local_plan(self, plan: Any) -> Any:
        if not getattr(self, "use_collectives", True):
            raise ValueError("one rank publishes the checkpoint; leave use_collectives on")
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> Any:
        """Runs on the coordinator before any rank writes."""
        if not self.overwrite and self.connection.exists(posixpath.join(self.path, METADATA)):
            raise FileExistsError(f"{self.path} has a checkpoint; set overwrite=True to replace it")
        inside, beside = self._stagings()
        for remains in (inside, beside):
            with suppress(FileNotFoundError):
                self.connection.remove_tree(remains)
        staging = inside if self.connection.exists(self.path) else beside
        self.connection.makedirs(posixpath.join(staging, "files"))
        return super().prepare_global_plan(plans)

    def write_data(self, plan: Any, planner: Any) -> Any:
        # With new names, no file of the previous save is overwritten.
        prefix = f"{plan.storage_data.prefix}{uuid.uuid4().hex[:12]}_"
        storage_data = dataclasses.replace(plan.storage_data, prefix=prefix)
        plan = dataclasses.replace(plan, storage_data=storage_data)
        return FileSystemWriter.write_data(self._staged(), plan, planner)

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        """Runs on the coordinator after all ranks have written."""
        fs, staged = self.connection, self._staged()
        data = {result.storage_data.relative_path for rank in results for result in rank}
        fs.stat_many([posixpath.join(staged.path, name) for name in data])
        FileSystemWriter.finish(staged, metadata, results)
        fs.write(posixpath.join(staged.path, MARKER), f"{len(results)}\n".encode())
        self._remove_other_data(staged.path, data)
        fs.sync_directory(staged.path)
        try:
            if fs.exists(self.path):
                raise FileExistsError
            fs.rename(staged.path, self.path, replace=False)
        except FileExistsError:
            self._replace(staged.path, data)
        else:
            fs.sync_directory(posixpath.dirname(self.path))
        fs.remove_tree(posixpath.dirname(staged.path))

    def _replace(self, staged: str, data: set[str]) -> None:
        fs = self.connection
        names = {name for name, _ in fs.list_directory(self.path)}
        # A marker lets `prune` delete the directory, so one with other files does not get it.
        is_ours = MARKER in names or names <= {posixpath.basename(self._stagings()[0])}
        for step in (data, [METADATA], [MARKER] * is_ours):
            for name in step:
                fs.rename(posixpath.join(staged, name), posixpath.join(self.path, name))
            fs.sync_directory(self.path)
        self._remove_other_data(self.path, data)

    def _remove_other_data(self, directory: str, data: set[str]) -> None:
        for name, _ in self.connection.list_directory(directory):
            if name.startswith("__") and name.endswith(DATA_SUFFIX) and name not in data:
                self.connection.remove(posixpath.join(directory, name))


class PandoReader(FileSystemReader):
    """Reads small items in batches, and large CPU tensors straight into their memory."""

    def __init__(self, path: PathName, *, fs: Connection | None = None, **options: Any) -> None:
        super().__init__("/", **options)
        self.connection = fs or connect()
        self.fs = _Files(self.connection)
        self.path = self.fs.init_path(path)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: PathName) -> bool:
        return _Files.validate_checkpoint_id(checkpoint_id)

    def read_data(self, plan: Any, planner: Any) -> Any:
        transformed, plain = [], []
        for item in plan.items:
            stored = self.storage_data[item.storage_index]
            if getattr(stored, "transform_descriptors", None):
                transformed.append(item)
            else:
                plain.append((item, stored))
        plain.sort(key=lambda pair: (pair[1].relative_path, pair[1].offset))
        for step in _steps([pair for pair in plain if pair[1].length <= SMALL_ITEM_BYTES_MAX]):
            ranges = [(self._file(stored), stored.offset, stored.length) for _, stored in step]
            for (item, _), data in zip(step, self.connection.read_many(ranges), strict=True):
                self._load(planner, item, io.BytesIO(data), None)
        large = [pair for pair in plain if pair[1].length > SMALL_ITEM_BYTES_MAX]
        for path, pairs in itertools.groupby(large, lambda pair: self._file(pair[1])):
            with self.connection.open(path, "rb") as file:
                for item, stored in pairs:
                    self._load(planner, item, self._slice_file(file, stored), file)
        return super().read_data(dataclasses.replace(plan, items=transformed), planner)

    def _file(self, stored: Any) -> str:
        return posixpath.join(self.path, str(stored.relative_path))

    def _load(self, planner: Any, item: Any, stream: Any, file: Any) -> None:
        """`stream` has the item. If it is a part of an open file, that is `file`."""
        if item.type == LoadItemType.BYTE_IO:
            planner.load_bytes(item, io.BytesIO(stream.read(-1)))
            return
        target = planner.resolve_tensor(item).detach()
        start = _start_of_same_layout(item, stream, target) if file else None
        if start is None:
            value = _decode(item, stream, "cpu")
            if target.size() != value.size():
                name = item.storage_index.fqn
                raise ValueError(f"{name} has the size {value.size()}, not {target.size()}")
            target.copy_(value)
        else:
            self._fill(target, file, self.storage_data[item.storage_index], start)
        planner.commit_tensor(item, target)

    def _fill(self, target: Any, file: Any, stored: Any, start: int) -> None:
        if target.nbytes >= PARALLEL_ITEM_BYTES_MIN:
            count = self.connection.read_into(self._file(stored), target, stored.offset + start)
        else:
            file.seek(stored.offset + start)
            count = file.readinto(memory_of(target))
        if count < target.nbytes:
            raise EOFError(f"{self._file(stored)} is too short; load another checkpoint")


def _steps(pairs: list[tuple[Any, Any]]) -> Iterator[list[tuple[Any, Any]]]:
    step: list[tuple[Any, Any]] = []
    size = 0
    for pair in pairs:
        if step and size + pair[1].length > LOAD_STEP_BYTES:
            yield step
            step, size = [], 0
        step.append(pair)
        size += pair[1].length
    yield step


def _decode(item: Any, stream: Any, device: str) -> Any:
    stream.seek(0)
    tensor = torch.load(stream, map_location=device, weights_only=True)
    for axis, (start, length) in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
        tensor = tensor.narrow(axis, start, length)
    return tensor


def _is_plain(tensor: Any) -> bool:
    """Whether the tensor's memory is just its values in order."""
    if type(tensor) is not torch.Tensor or tensor.layout != torch.strided or tensor.is_quantized:
        return False
    return bool(tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg())


def _start_of_same_layout(item: Any, stream: Any, target: Any) -> int | None:
    """Where `stream` has the bytes of `target`, if they need no conversion."""
    if not (target.is_cpu and _is_plain(target) and sys.byteorder == "little"):
        return None
    # For the device `meta`, PyTorch reads only the description, and notes where the values are.
    saved = _decode(item, stream, "meta")
    if not _is_plain(saved) or (saved.dtype, saved.size()) != (target.dtype, target.size()):
        return None
    start = getattr(saved.untyped_storage(), "_checkpoint_offset", None)
    return None if start is None else int(start + saved.storage_offset() * saved.element_size())
