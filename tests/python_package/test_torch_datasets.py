# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""Which samples a DataLoader gets from the datasets."""

from pando.torch import FileDataset
from torch.utils.data import DataLoader, Subset


def number(path, data):
    return int(data)


def write_numbers(fs, count):
    files = {f"{at:03}": b"%d" % at for at in range(count)}
    fs.write_many(files)
    return list(files)


def test_batches_and_single_samples_of_a_subclass_agree(fs):
    class Single(FileDataset):
        def __getitem__(self, index):
            return super().__getitem__(index) + 100

    class Batched(FileDataset):
        def __getitems__(self, indices):
            return [sample + 100 for sample in super().__getitems__(indices)]

    class Both(FileDataset):
        def __getitem__(self, index):
            return super().__getitem__(index) + 100

        def __getitems__(self, indices):
            return [sample + 100 for sample in super().__getitems__(indices)]

    class Mixin:
        def __getitem__(self, index):
            return super().__getitem__(index) + 100

    class Mixed(Mixin, Batched):
        pass

    paths = write_numbers(fs, 3)
    for subclass, first in ((Single, 100), (Batched, 100), (Both, 100), (Mixed, 200)):
        dataset = subclass(paths, number, fs=fs)
        expected = [first, first + 1, first + 2]
        assert [dataset[at] for at in range(3)] == expected
        for source in (dataset, Subset(dataset, range(3))):
            assert next(iter(DataLoader(source, 3))).tolist() == expected


def test_directory_with_dangling_symlinks_gives_its_other_files(fs):
    write_numbers(fs, 1)
    for name, target in {"good": "000", "gone": "absent", "loop": "loop", "odd": "000/x"}.items():
        fs.symlink(target, name)
    dataset = FileDataset.from_directory("/", lambda path, data: path, fs=fs)
    assert list(dataset) == ["/000", "/good"]
