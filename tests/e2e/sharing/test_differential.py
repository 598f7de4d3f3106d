"""Makes random calls on three mounts through descriptors and mappings that stay open.

A file on the local disk gets the same calls, and must give the same results.
"""

import ctypes
import mmap
import os
import random

import pytest

SEEDS = range(int(os.environ.get("PANDO_SEEDS", "4")))
STEPS = 300
PUNCH_HOLE = 3
LIBC = ctypes.CDLL(None, use_errno=True)


class Descriptors:
    def __init__(self, path):
        self.path = path
        self.both = os.open(path, os.O_RDWR | os.O_CREAT)
        self.cached = os.open(path, os.O_RDONLY)
        self.log = os.open(path, os.O_WRONLY | os.O_APPEND)

    def reopen(self, flags):
        old, self.both = self.both, os.open(self.path, os.O_RDWR | flags)
        os.close(old)

    def punch(self, offset, length):
        assert not LIBC.fallocate(
            self.both, PUNCH_HOLE, ctypes.c_long(offset), ctypes.c_long(length)
        )

    def close(self):
        for descriptor in (self.both, self.cached, self.log):
            os.close(descriptor)


def random_call(choose, scale):
    offset = choose.randrange(scale)
    length = choose.randrange(1, scale // 3)
    data = choose.randbytes(length)
    calls = {
        "pwrite": (6, lambda file: os.pwrite(file.both, data, offset)),
        "append": (3, lambda file: os.write(file.log, data[: length // 4 + 1])),
        # Readers do not see a truncation to zero before its commit.
        "ftruncate": (1, lambda file: os.ftruncate(file.both, offset + 1)),
        "truncate": (1, lambda file: os.truncate(file.path, offset + 1)),
        "fallocate": (1, lambda file: os.posix_fallocate(file.both, offset, length)),
        "punch": (1, lambda file: file.punch(offset, length)),
        "fsync": (1, lambda file: os.fsync(file.both)),
        "open": (1, lambda file: file.reopen(0)),
        "open with O_TRUNC": (0.3, lambda file: file.reopen(os.O_TRUNC)),
        "pread": (4, lambda file: os.pread(file.both, length, offset)),
        "cached pread": (4, lambda file: os.pread(file.cached, length, offset)),
        "fstat": (1, lambda file: os.fstat(file.both).st_size),
        "stat": (1, lambda file: file.path.stat().st_size),
        "lseek": (1, lambda file: os.lseek(file.both, 0, os.SEEK_END)),
        "read all": (1, lambda file: file.path.read_bytes()),
    }
    (name,) = choose.choices(list(calls), [weight for weight, _ in calls.values()])
    return f"{name} {offset} {length}", calls[name][1]


@pytest.mark.parametrize("seed", SEEDS)
def test_calls_through_descriptors_equal_those_on_a_local_disk(nodes, tmp_path, seed):
    choose = random.Random(seed)
    scale = [3000, 100_000, 3_000_000][seed % 3]
    local = Descriptors(tmp_path / "file")
    files = [Descriptors(node / "file") for node in nodes]
    history = []
    for _ in range(STEPS):
        mount = choose.randrange(len(files))
        name, call = random_call(choose, scale)
        history.append(f"{name} on mount {mount}")
        is_equal = call(files[mount]) == call(local)
        assert is_equal, history[-12:]
    for file in [local, *files]:
        file.close()
    assert all(file.path.read_bytes() == local.path.read_bytes() for file in files)


@pytest.mark.parametrize("seed", SEEDS)
def test_mounts_that_store_into_their_own_rows_of_a_mapping_keep_all_rows(nodes, seed):
    choose = random.Random(seed)
    row_bytes = choose.choice([1, 24, 3072, 5000])
    rows = 120
    expected = bytearray(choose.randbytes(rows * row_bytes) if seed % 2 else rows * row_bytes)
    with (nodes[0] / "array").open("wb") as file:
        file.write(expected) if seed % 2 else file.truncate(len(expected))
    files = [(node / "array").open("r+b", buffering=0) for node in nodes]
    arrays = [mmap.mmap(file.fileno(), 0) for file in files]
    for _ in range(STEPS):
        row = choose.randrange(rows)
        mount = row % len(arrays)
        place = slice(row * row_bytes, (row + 1) * row_bytes)
        match choose.randrange(20):
            case 0:
                arrays[mount].flush()
            case 1:
                for array in arrays + arrays:
                    array.flush()
                assert all(array[:] == expected for array in arrays), "sync, barrier, sync"
            case 2 | 3:
                expected[place] = choose.randbytes(row_bytes)
                os.pwrite(files[mount].fileno(), expected[place], place.start)
            case _:
                expected[place] = arrays[mount][place] = choose.randbytes(row_bytes)
    for each in files + arrays:
        each.close()
    assert all((node / "array").read_bytes() == expected for node in nodes)
