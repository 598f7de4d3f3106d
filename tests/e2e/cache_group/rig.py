"""One server on the stand-in for S3, and the members of a group on loopback."""

import json
import os
import random
import time
import zlib
from contextlib import contextmanager
from pathlib import Path

import harness
from harness.s3_emulator import NEAR, S3_VARIABLES, Store, wait_quiet

MIB = 1 << 20
GROUP = ("--cache-group", "job")


def metric(mount, name):
    lines = os.getxattr(mount.point, "pando.metrics").decode().splitlines()
    return next(json.loads(line.split()[1]) for line in lines if line.startswith(f"pando_{name} "))


def wait_for_members(mounts, count=None):
    def know_each_other():
        return {metric(mount, "cache_group_members") for mount in mounts} == {count or len(mounts)}

    harness.wait_until("the list of members", know_each_other)


def write(path, size_bytes):
    """Returns the checksum."""
    block = random.Random(path.name).randbytes(min(MIB, size_bytes))
    checksum = 0
    with path.open("wb", buffering=0) as file:
        for number in range(size_bytes // len(block)):
            data = block[number:] + block[:number]
            file.write(data)
            checksum = zlib.crc32(data, checksum)
    return checksum


def read(path, waits=None):
    """Returns the checksum, and leaves no page in the kernel. `waits` gets each call's time."""
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while True:
            began = time.monotonic()
            data = file.read(MIB)
            if waits is not None:
                waits.append(time.monotonic() - began)
            if not data:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                return checksum
            checksum = zlib.crc32(data, checksum)


def damage(folder):
    """Overwrites some bytes of each piece in a local cache."""
    pieces = list(folder.glob("*/pieces/*/*"))
    assert pieces
    for piece in pieces:
        with piece.open("r+b") as file:
            file.seek(-16, os.SEEK_END)
            file.write(bytes(16))


def pages_reclaimed_early():
    """Rises if the kernel takes lazily freed pages although no memory is short, as DAMON does."""
    counters = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return int(counters["pglazyfreed"]) - int(counters["pgsteal_direct"])


@contextmanager
def memory_limit(limit_bytes):
    """Yields the words that run a command in a new control group, or None if there is none."""
    name = f"pando-group-{os.getpid()}"
    old = Path("/sys/fs/cgroup/memory")
    limit = (
        old / name / "memory.limit_in_bytes" if old.exists() else old.parent / name / "memory.max"
    )
    try:
        limit.parent.mkdir()
        limit.write_text(str(limit_bytes))
    except OSError:
        yield None
    else:
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(limit.with_name("cgroup.procs"))]
    finally:
        if limit.parent.exists():
            limit.parent.rmdir()


class Rig(harness.Cluster):
    store: Store

    def node_arguments(self, node):
        store = ["--object-store", "s3://group", "--s3-endpoint", self.store.url]
        return ["server", "--config", str(self._write_config(node)), *store]

    def member(self, name, *flags, cache_mib=0):
        if cache_mib:
            flags += ("--local-cache", self.folder / f"{name}.cache")
            flags += ("--local-cache-size", f"{cache_mib}M")
        return self.mount_at(self.folder / name, *GROUP, "--machine", name, *flags)

    def members(self, count, *flags, cache_mib=0):
        mounts = [self.member(f"m{n}", *flags, cache_mib=cache_mib) for n in range(count)]
        wait_for_members(mounts)
        return mounts

    def stager(self, name, *flags):
        return self.member(
            name, "--staging", self.folder / f"{name}.staging", "--staged", "/", *flags
        )

    def fill(self, count, size_bytes, *flags):
        """Writes files without the group. Returns the checksum for each name."""
        # Small files must not go through the servers' log.
        with self.mounted(*flags, env={"PANDO_STORE_DISTANCE": "near"}) as root:
            files = {f"file-{n}": write(root / f"file-{n}", size_bytes) for n in range(count)}
        self.store.reset(NEAR)
        return files

    def fetched_mib(self):
        """Since the last call."""
        wait_quiet([self.store], 0.1)
        fetched = self.store.counters().fetched_bytes
        self.store.reset(NEAR)
        return round(fetched / MIB)

    def epoch(self, mount, files):
        """Reads all files, and returns the MiB that the store has sent."""
        assert {name: read(mount.point / name) for name in files} == files
        return self.fetched_mib()


@contextmanager
def started(*flags):
    with (
        harness.folder() as folder,
        harness.Process(list(Store.COMMAND), folder / "store.log") as store,
    ):
        store.start()
        rig = Rig(folder, harness.under_test(S3_VARIABLES))
        rig.store = Store(store.ready["port"])
        try:
            rig.add_node(*flags)
            yield rig
        finally:
            rig.kill()
