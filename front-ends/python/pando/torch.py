# mypy: disable-error-code="import-not-found, misc"
"""A PyTorch Dataset of files that reads each batch at once."""

import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from torch.utils.data import Dataset

from ._connection import Connection, connect
from ._names import means_absent
from ._types import PathName

if TYPE_CHECKING:
    from typing_extensions import Self

Transform = Callable[[str, bytes], Any]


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
