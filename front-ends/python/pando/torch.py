# mypy: disable-error-code="import-not-found, misc"
"""PyTorch datasets of files that read many at once: one by index, and one as a stream."""

import operator
import os
import random
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.utils.data import Dataset, IterableDataset, get_worker_info

from ._connection import Connection, connect
from ._names import means_absent
from ._types import PathName

if TYPE_CHECKING:
    from typing_extensions import Self

Transform = Callable[[str, bytes], Any]

# Enough small files to hide the time of a request. The memory holds twice as many.
PREFETCH_FILES = 64


class FileDataset(Dataset[Any]):
    """A sample is the bytes of one file, or `transform(path, data)`.

    It works with every start method of a DataLoader, without a `worker_init_fn`.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        """If a subclass overrides one way to get samples, the other way uses it too."""
        super().__init_subclass__(**options)
        ways = {"__getitem__", "__getitems__"}
        overridden = next(filter(None, (ways & vars(base).keys() for base in cls.__mro__)))
        sample = cls.__getitem__
        batch = cls.__getitems__
        subclass: Any = cls
        if "__getitems__" not in overridden:
            subclass.__getitems__ = lambda self, indices: [sample(self, at) for at in indices]
        if "__getitem__" not in overridden:
            subclass.__getitem__ = lambda self, index: batch(self, [index])[0]

    def __init__(
        self,
        paths: Iterable[PathName],
        transform: Transform | None = None,
        *,
        fs: Connection | None = None,
    ) -> None:
        if isinstance(paths, str | bytes | os.PathLike):
            raise TypeError("give a list of paths, or use FileDataset.from_directory")
        self.fs, self.transform = fs or connect(), transform
        encoded = [os.fsencode(path) for path in paths]
        # In a list, reference counts would make each forked worker copy all the paths.
        self._paths = b"".join(encoded)
        self._starts = array("Q", accumulate(map(len, encoded), initial=0))

    @classmethod
    def from_directory(
        cls,
        directory: PathName,
        transform: Transform | None = None,
        *,
        suffixes: str | Iterable[str] = "",
        fs: Connection | None = None,
    ) -> "Self":
        """The files, and symlinks to files, below a directory, sorted by path.

        `suffixes` such as `(".jpg", ".png")` select files, whatever the case of their letters. A
        dangling symlink is left out.
        """
        fs = fs or connect()
        endings = tuple(map(str.lower, [suffixes] if isinstance(suffixes, str) else suffixes))
        files: list[str] = []
        links: list[str] = []
        for path, status in fs.list_tree(directory):
            if path.lower().endswith(endings) and (status.is_file() or status.is_symlink()):
                (files if status.is_file() else links).append(path)
        for path, target in zip(links, fs.stat_many(links, return_exceptions=True), strict=True):
            if isinstance(target, OSError):
                if not means_absent(target):
                    raise target
            elif target.is_file():
                files.append(path)
        return cls(sorted(files), transform, fs=fs)

    def __len__(self) -> int:
        return len(self._starts) - 1

    def path(self, index: int) -> str:
        """The path of a sample."""
        at = range(len(self))[index]
        return os.fsdecode(self._paths[self._starts[at] : self._starts[at + 1]])

    def __getitem__(self, index: int) -> Any:
        return self._samples([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """A DataLoader calls this with the indices of a whole batch."""
        return self._samples(indices)

    def _samples(self, indices: Sequence[int]) -> list[Any]:
        paths = [self.path(index) for index in indices]
        contents = self.fs.read_many(paths)
        return contents if self.transform is None else list(map(self.transform, paths, contents))


class _Rank(NamedTuple):
    number: int
    of: int


class ShardedDataset(IterableDataset[Any]):
    """The samples of a `FileDataset` as a stream, divided among ranks and DataLoader workers.

    Each epoch gives each sample once. `drop_last` leaves out fewer than `ranks` samples, so that
    all ranks get the same number. With `shuffle`, the order follows from `seed` and `set_epoch`.
    `rank` and `ranks` are by default those of `torch.distributed`, or else 0 and 1.

    Each worker reads the next `prefetch` files with one call, while it transforms the last ones.
    """

    def __init__(
        self,
        files: FileDataset,
        *,
        shuffle: bool = False,
        seed: int = 0,
        drop_last: bool = False,
        prefetch: int = PREFETCH_FILES,
        rank: int | None = None,
        ranks: int | None = None,
    ) -> None:
        if not isinstance(files, FileDataset):
            raise TypeError("give a FileDataset, as in ShardedDataset(FileDataset(paths))")
        if operator.index(prefetch) < 1:
            raise ValueError(f"prefetch at least 1 file, not {prefetch}")
        self.files = files
        self._shuffle = shuffle
        self._seed = operator.index(seed)
        self._drop_last = drop_last
        self._prefetch = prefetch
        self._given_rank = _checked_rank(rank, ranks)
        self._inherited_rank = _Rank(0, 1)
        # In shared memory, `set_epoch` also reaches persistent workers.
        self._epoch = torch.zeros((), dtype=torch.int64, device="cpu").share_memory_()

    def __getstate__(self) -> dict[str, Any]:
        # A worker that is not forked has no process group.
        return {**vars(self), "_inherited_rank": self._rank()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._epoch.share_memory_()

    def set_epoch(self, epoch: int) -> None:
        """Chooses the order of the next iteration. Call it on all ranks, between iterations."""
        self._epoch.fill_(operator.index(epoch))

    def _rank(self) -> _Rank:
        if self._given_rank is not None:
            return self._given_rank
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            return _Rank(torch.distributed.get_rank(), torch.distributed.get_world_size())
        return self._inherited_rank

    def _own_indices(self) -> Any:
        """A tensor, because it takes 8 bytes for each sample, and a list 40."""
        count = len(self.files)
        if self._shuffle:
            # The generator uses 32 bits. With a sum, seed 1 would repeat the epochs of seed 0.
            seed = random.Random(f"{self._seed} {int(self._epoch)}").getrandbits(32)
            order = torch.randperm(
                count, generator=torch.Generator().manual_seed(seed), device="cpu"
            )
        else:
            order = torch.arange(count, device="cpu")
        rank = self._rank()
        if self._drop_last:
            order = order[: count - count % rank.of]
        own = order[rank.number :: rank.of]
        if worker := get_worker_info():
            own = own[worker.id :: worker.num_workers]
        return own.clone()

    def __iter__(self) -> Iterator[Any]:
        indices = self._own_indices()
        starts = range(0, len(indices), self._prefetch)
        steps = (indices[start : start + self._prefetch].tolist() for start in starts)
        if type(self.files).__getitems__ is FileDataset.__getitems__:
            return self._read_ahead(steps)
        # A subclass may choose other files for an index, so none can be read ahead.
        return (sample for step in steps for sample in self.files.__getitems__(step))

    def _read_ahead(self, steps: Iterator[list[int]]) -> Iterator[Any]:
        """Transforms on the caller's thread, so that a seeded transform stays reproducible."""
        with ThreadPoolExecutor(1, "pando-prefetch") as reader:
            reading = reader.submit(self._read, next(steps, []))
            while files := reading.result():
                reading = reader.submit(self._read, next(steps, []))
                transform = self.files.transform
                for path, data in files:
                    yield data if transform is None else transform(path, data)

    def _read(self, indices: list[int]) -> list[tuple[str, bytes]]:
        paths = [self.files.path(index) for index in indices]
        return list(zip(paths, self.files.fs.read_many(paths), strict=True)) if paths else []


def _checked_rank(rank: int | None, ranks: int | None) -> _Rank | None:
    if rank is None and ranks is None:
        return None
    if rank is None or ranks is None:
        raise ValueError("give both rank and ranks, or neither")
    if not 0 <= operator.index(rank) < operator.index(ranks):
        raise ValueError(f"there is no rank {rank} of {ranks}; they are counted from 0")
    return _Rank(rank, ranks)
