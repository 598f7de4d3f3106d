# mypy: disable-error-code="import-not-found, misc"
"""A PyTorch Dataset of files that reads each batch at once."""

import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Any, Self

from torch.utils.data import Dataset

from ._connection import Connection, connect
from ._types import PathName

Transform = Callable[[str, bytes], Any]


class FileDataset(Dataset[Any]):
    """A sample is the bytes of one file, or `transform(path, data)`.

    It works with every start method of a DataLoader, without a `worker_init_fn`.
    """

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
    ) -> Self:
        """The files, and symlinks to files, below a directory, sorted by path.

        `suffixes` such as `(".jpg", ".png")` select files, whatever the case of their letters.
        """
        fs = fs or connect()
        endings = tuple(map(str.lower, [suffixes] if isinstance(suffixes, str) else suffixes))
        files: list[str] = []
        links: list[str] = []
        for path, status in fs.list_tree(directory):
            if path.lower().endswith(endings) and (status.is_file() or status.is_symlink()):
                (files if status.is_file() else links).append(path)
        targets = zip(links, fs.stat_many(links), strict=True)
        files += (path for path, target in targets if target.is_file())
        return cls(sorted(files), transform, fs=fs)

    def __len__(self) -> int:
        return len(self._starts) - 1

    def path(self, index: int) -> str:
        """The path of a sample."""
        at = range(len(self))[index]
        return os.fsdecode(self._paths[self._starts[at] : self._starts[at + 1]])

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """A DataLoader calls this with the indices of a whole batch."""
        paths = [self.path(index) for index in indices]
        contents = self.fs.read_many(paths)
        return contents if self.transform is None else list(map(self.transform, paths, contents))
