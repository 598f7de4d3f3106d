# mypy: disable-error-code="import-not-found, misc"
"""A storage writer and reader for `torch.distributed.checkpoint`.

The files have PyTorch's own format, so its `FileSystemReader` and `FileSystemWriter` can stand in
for either on a mount.

Not here: attempts, and publishing a save (`client/src/checkpoint/coordinated.rs`).

Invariant: a rank reports its results only if it has written every item of its plan.
"""

import copy
import dataclasses
import errno
import functools
import io
import itertools
import os
import posixpath
import sys
import uuid
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.filesystem import FileSystemBase
from torch.distributed.checkpoint.planner import LoadItemType

from ._checkpoints import mount_point_of, process_start
from ._connection import Connection, _encode, connect
from ._links import Link
from ._types import PathName, memory_of

SCHEME = "pando://"
# An empty file in an attempt, with the protection of the data that the save replaces. The index
# does not name it, so it is deleted before the publication.
MODEL_FILE = "__model.distcp"
WRITE_BUFFER_BYTES = 1 << 20
# Smaller items are read in batches, each of at most LOAD_STEP_BYTES.
SMALL_ITEM_BYTES_MAX = 256 << 10
LOAD_STEP_BYTES = 16 << 20
# From this size on, reading a tensor in parallel is worth opening its file again.
PARALLEL_ITEM_BYTES_MIN = 32 << 20


class _DurableWriter(io.BufferedWriter):
    """Syncs only its own file. Without a descriptor, PyTorch would sync the whole machine."""

    def __init__(self, connection: Connection, path: str) -> None:
        model = posixpath.join(posixpath.dirname(path), MODEL_FILE)
        raw: Any = connection._create_like(path, model, buffering=0)
        super().__init__(raw, WRITE_BUFFER_BYTES)
        self._connection = connection
        self._has_failed = False

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._has_failed = kind is not None
        self.close()

    def close(self) -> None:
        try:
            if not (self.closed or self._has_failed):
                self._connection.sync(self)
        finally:
            super().close()


def _connection_for(path: PathName) -> Connection:
    """A connection through the mount that has the path, or else through the default one."""
    text = os.fsdecode(path)
    point = mount_point_of(text)
    connection = connect(point)
    if point is None and not text.startswith(SCHEME):
        _check_meaning(text, connection)
    return connection


def _check_meaning(path: str, connection: Connection) -> None:
    """Objects to a path that starts at the default root, if it looks like one for `open`."""
    root = connection._settings.target
    if not path.startswith("/"):
        here = os.getcwd()
        if here != root and mount_point_of(here) is not None:
            meant = os.path.abspath(path)
            reason = (
                f"{path} starts at {root}, not at the working directory; for that write {meant}"
            )
            warnings.warn(reason, stacklevel=4)
        return
    local = next(parent for parent in (Path(path), *Path(path).parents) if os.path.exists(parent))
    if root != "/" and _is_empty(local) and not connection.exists(local):
        reason = f"{local} is empty, like a mount point; mount Pando there, or write pando://{path}"
        raise OSError(errno.ENOTCONN, reason)


def _is_empty(directory: Path) -> bool:
    try:
        with os.scandir(directory) as entries:
            return next(entries, None) is None
    except OSError:
        return False


def _make_model(fs: Connection, path: str, directory: str) -> None:
    """Only the coordinator lists the old checkpoint, which has a file for each rank."""
    if not fs.exists(path):
        return
    data = [name for name in fs.list_names(path) if fnmatchcase(name, "__*.distcp")]
    if data:
        model = posixpath.join(directory, MODEL_FILE)
        fs._create_like(model, posixpath.join(path, min(data))).close()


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
        text = os.fsdecode(path)
        if text.startswith(SCHEME):
            text = text.removeprefix(SCHEME).lstrip("/")
        return self.connection._checkpoint_path(text)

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
        return "://" not in os.fsdecode(checkpoint_id).removeprefix(SCHEME)


@dataclasses.dataclass
class _Destination:
    """The `storage_data` of a rank's plan."""

    prefix: str
    # The hidden directory of the attempt. It is None once the plan has been used.
    directory: str | None


class _RankResults(list[Any]):
    """The results of a rank, with the hidden directory that has their files."""

    directory: str


class PandoWriter(FileSystemWriter):
    """Writes into a hidden directory, and publishes the checkpoint when all ranks are done.

    A new directory appears complete. In an existing one, the checkpoint is replaced at once, and
    other files stay. If two saves to one path overlap, the earlier one fails unless it ends first.
    Further arguments are those of `FileSystemWriter`. The files are always synced.
    """

    def __init__(self, path: PathName, *, fs: Connection | None = None, **options: Any) -> None:
        super().__init__("/", **{**options, "sync_files": False})
        self.connection = fs or _connection_for(path)
        self.fs = _Files(self.connection)
        self.path = self._published = self.fs.init_path(path)
        # The path of each attempt that this writer coordinates, by its hidden directory. With
        # `async_save`, there can be several at once.
        self._attempts: dict[str, str] = {}

    def reset(self, checkpoint_id: PathName | None = None) -> None:
        super().reset(checkpoint_id)
        self._published = self.path

    @property
    def checkpoint_id(self) -> str:
        return self._published

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: PathName) -> bool:
        return _Files.validate_checkpoint_id(checkpoint_id)

    def _turned_to(self, directory: str) -> "PandoWriter":
        writer = copy.copy(self)
        writer.path = directory
        return writer

    @contextmanager
    def _abandoning_on_failure(self, directory: str) -> Iterator[None]:
        """PyTorch does not tell the coordinator's writer of a failure, so each rank cleans up."""
        try:
            yield
        except Exception as error:
            self._attempts.pop(directory, None)
            with suppress(OSError):
                self.connection._call(directory, lambda link, at: link.checkpoints.abandon_save(at))
            if isinstance(error, FileNotFoundError) and directory in str(error.filename):
                reason = "another rank, a later save to this path or a discard has ended this save"
                raise OSError(errno.ESTALE, reason, self.path) from error
            raise

    def prepare_local_plan(self, plan: Any) -> Any:
        if not getattr(self, "use_collectives", True):
            raise ValueError("one rank publishes the checkpoint; leave use_collectives on")
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> Any:
        """Runs on the coordinator before any rank writes."""
        fs = self.connection
        path = self.path
        started = process_start()
        begun = fs._call(
            path, lambda link, at: link.checkpoints.begin_save(at, started, self.overwrite)
        )
        directory = fs._shown(begun, path)
        for earlier in list(self._attempts):
            if not fs.exists(earlier):
                self._attempts.pop(earlier, None)
        self._attempts[directory] = path
        with self._abandoning_on_failure(directory):
            _make_model(fs, path, directory)
        return [
            dataclasses.replace(plan, storage_data=_Destination(f"__{rank}_", directory))
            for rank, plan in enumerate(plans)
        ]

    def _take_directory(self, destination: _Destination) -> str:
        directory = destination.directory
        destination.directory = None
        if directory is not None:
            return directory
        # A planner that caches plans gives the plan of an earlier save. If this finds the attempt
        # of another save, `finish` refuses it.
        fs = self.connection
        latest = fs._call(self.path, lambda link, at: link.checkpoints.latest_save(at))
        return fs._shown(latest, self.path)

    def write_data(self, plan: Any, planner: Any) -> Any:
        directory = self._take_directory(plan.storage_data)
        # With new names, no file of the previous save is overwritten.
        prefix = f"{plan.storage_data.prefix}{uuid.uuid4().hex[:12]}_"
        plan = dataclasses.replace(plan, storage_data=_Destination(prefix, None))
        with self._abandoning_on_failure(directory):
            written = FileSystemWriter.write_data(self._turned_to(directory), plan, planner)
            results = _RankResults(written.wait())
            # Some versions of PyTorch drop the errors of their writer threads.
            missing = {item.index for item in plan.items} - {result.index for result in results}
            if missing:
                name = min(index.fqn for index in missing)
                reason = f"{name} was not written; see the error that its writer thread has printed"
                raise OSError(errno.EIO, reason, self.path)
        results.directory = directory
        future: Any = torch.futures.Future()
        future.set_result(results)
        return future

    def finish(self, metadata: Any, results: list[_RankResults]) -> None:
        """Runs on the coordinator after all ranks have written."""
        directory = results[0].directory
        is_one_attempt = all(rank.directory == directory for rank in results)
        path = self._attempts.pop(directory, None) if is_one_attempt else None
        if path is None:
            raise OSError(errno.ESTALE, "a later save to this path has ended this one", self.path)
        data_bytes: dict[str, int] = {}
        for result in itertools.chain.from_iterable(results):
            stored = result.storage_data
            end = stored.offset + stored.length
            data_bytes[stored.relative_path] = max(end, data_bytes.get(stored.relative_path, 0))

        def publish(link: Link, at: bytes) -> None:
            written = _encode(link, directory)
            link.checkpoints.publish_save(at, written, data_bytes, len(results), self.overwrite)

        with self._abandoning_on_failure(directory):
            FileSystemWriter.finish(self._turned_to(directory), metadata, results)
            self.connection._call(path, publish)


class PandoReader(FileSystemReader):
    """Reads small items in batches, and large CPU tensors straight into their memory."""

    def __init__(self, path: PathName, *, fs: Connection | None = None, **options: Any) -> None:
        super().__init__("/", **options)
        self.connection = fs or _connection_for(path)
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


class _CountingStream(io.BytesIO):
    bytes_read = 0

    def readinto(self, buffer: Any, /) -> int:
        count = super().readinto(buffer)
        self.bytes_read += count
        return count


@functools.cache
def _can_locate_values() -> bool:
    """Whether PyTorch finds a tensor's values without reading them. Older versions read them."""
    stream = _CountingStream()
    torch.save(torch.zeros(SMALL_ITEM_BYTES_MAX, dtype=torch.uint8, device="cpu"), stream)
    stream.seek(0)
    saved = torch.load(stream, map_location="meta", weights_only=True)
    start = getattr(saved.untyped_storage(), "_checkpoint_offset", None)
    return start is not None and stream.bytes_read < SMALL_ITEM_BYTES_MAX


def _start_of_same_layout(item: Any, stream: Any, target: Any) -> int | None:
    """Where `stream` has the bytes of `target`, if they need no conversion."""
    if not (target.is_cpu and _is_plain(target) and sys.byteorder == "little"):
        return None
    if not _can_locate_values():
        return None
    # For the device `meta`, PyTorch reads only the description, and notes where the values are.
    saved = _decode(item, stream, "meta")
    if not _is_plain(saved) or (saved.dtype, saved.size()) != (target.dtype, target.size()):
        return None
    start = getattr(saved.untyped_storage(), "_checkpoint_offset", None)
    return None if start is None else int(start + saved.storage_offset() * saved.element_size())
