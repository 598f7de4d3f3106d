"""A mount goes back to the release and forward again, while a program stores into a mapping."""

import mmap
import multiprocessing
from pathlib import Path

import harness
from harness.program import Program

from ..jobs import require

FILE_BYTES = 1 << 20


def run(cluster: harness.Cluster, old: Program, new: Program, other: Path) -> None:
    """`other` is the root of another mount."""
    point = cluster.mount_service().point
    (point / "mapped").write_bytes(b"-" * FILE_BYTES)
    workers = [new, old, new]
    with (
        # This process is older than the mapping, so it does not inherit the file.
        multiprocessing.get_context("fork").Pool(1) as pool,
        (point / "mapped").open("r+b") as file,
        mmap.mmap(file.fileno(), FILE_BYTES) as mapping,
    ):
        for worker in workers:
            mapping.write(b"dirty")
            pool.apply(worker.run, ("mount", "--replace", point))
            mapping.write(b"synced")
            mapping.flush()
    expected = (b"dirtysynced" * len(workers)).ljust(FILE_BYTES, b"-")
    require((other / "mapped").read_bytes() == expected, "stores into a mapping are lost")
    cluster.mounts.pop(point).stop()
