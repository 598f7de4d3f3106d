"""The loads. Each gets an empty file system, and reads only on a new mount.

Pando's server uploads small files and appended bytes some seconds after they were written. So a
load that writes them yields `UPLOADS` once, and continues when its store has become quiet. Only
then does it count the PUTs or read the files. All loads share this one wait.
"""

import mmap
import os
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from harness.s3_emulator import BUSY_EVERY, FAR, NEAR, SLOW_EVERY, Distance
from harness.sandbox import tool

from . import floors
from .files import Checkpoint, SmallFile, check, content, read_tree, write_tree
from .floors import MIB
from .mapped import MappedDataset, ShardedModel
from .report import NO_LATENCY, Figure
from .systems import Cost, System

UPLOADS = None
Steps = Iterator[Figure | None]

GIB = 1 << 30
# Pando's default on a machine with up to 25 GiB of memory. Only the floors use it.
DEFAULT_BUFFER_BYTES = 512 * MIB
LARGE_BUFFER_MIB = 2048
LARGE_MACHINE_CORES = 200
# The CPU time of a checkpoint is then shorter than one of its requests.
SLOW_MOTION = 30
WORKERS = 8
LINE_BYTES = 200

CHECKPOINT = Checkpoint("step-1", ranks=4, size=GIB)
MODEL = ShardedModel(layers=11, shards=4)
MODEL_ROW = f"from_pretrained, {MODEL.size // MIB} MiB in {MODEL.shards} shards"
LARGE_MODEL = ShardedModel(layers=94, shards=8)
MAPPED_DATASET = MappedDataset(batches=64)
# From 5 to 200 KB, evenly on a logarithmic scale, and in a mixed order.
SOURCES = [SmallFile(n, round(5000 * 40 ** (n * 77 % 200 / 199))) for n in range(200)]
SAMPLES = [SmallFile(n, 100_000) for n in range(800)]
IMAGES = [SmallFile(n, 315 << 10) for n in range(800)]


def _size(files: list[SmallFile]) -> int:
    return sum(file.size for file in files)


def _epoch(tree: Path, files: list[SmallFile], seed: int, workers: int = WORKERS) -> None:
    read_tree(tree, random.Random(seed).sample(files, len(files)), workers)


def _small_writes(
    system: System, row: str, unit: str, count: int, work: Callable[[Path], object]
) -> Steps:
    with system.mounted() as root:
        system.store.reset(FAR)
        began = time.monotonic()
        work(root)
        yield Figure(row, unit, count / (time.monotonic() - began))
        yield UPLOADS
        yield Figure(row, "PUTs", system.store.counters().puts)
        system.store.reset(NEAR)


def _copy_sources(system: System, row: str, *command: object) -> Steps:
    """The command takes the new directory as its last argument."""

    def copy(root: Path) -> None:
        (root / "tree").mkdir()
        tool(*command, root / "tree")

    yield from _small_writes(
        system, f"{row}, 200 files of 5 to 200 KB", "files/s", len(SOURCES), copy
    )
    with system.mounted() as root:
        read_tree(root / "tree", SOURCES, WORKERS)


def tar(system: System) -> Steps:
    write_tree(system.folder / "tree", SOURCES)
    archive = system.folder / "tree.tar"
    tool("tar", "-cf", archive, "--sort=name", "-C", system.folder / "tree", ".")
    yield from _copy_sources(system, "tar -x", "tar", "-xf", archive, "-C")


def cp(system: System) -> Steps:
    write_tree(system.folder / "tree", SOURCES)
    yield from _copy_sources(system, "cp -r", "cp", "-rT", system.folder / "tree")


def clone(system: System) -> Steps:
    origin = system.folder / "tree"
    write_tree(origin, SOURCES)
    git = ("git", "-C", origin, "-c", "user.name=bench", "-c", "user.email=bench@localhost")
    for words in ["init"], ["add", "."], ["commit", "-m", "tree"], ["repack", "-d"]:
        tool(*git, *words)
    yield from _copy_sources(system, "git clone", "git", "clone", "--no-local", origin)


def _lines(first: int, end: int) -> list[memoryview]:
    return [content(number, LINE_BYTES) for number in range(first, end)]


def _append_with_fsync(file: Path, lines: list[memoryview]) -> None:
    with file.open("ab", buffering=0) as out:
        for line in lines:
            out.write(line)
            os.fsync(out.fileno())


def _append_with_close(file: Path, lines: list[memoryview]) -> None:
    for line in lines:
        with file.open("ab") as out:
            out.write(line)


def log(row: str, append: Callable[[Path, list[memoryview]], None], system: System) -> Steps:
    # The log begins with 20 KB, since Pando keeps a file of up to 16 KiB in its metadata for good.
    # A late PUT of these bytes counts against the load.
    with system.mounted() as root:
        (root / "log").write_bytes(b"".join(_lines(0, 100)))
    lines = _lines(100, 200)
    yield from _small_writes(
        system, row, "lines/s", len(lines), lambda root: append(root / "log", lines)
    )
    with system.mounted() as root:
        check((root / "log").read_bytes(), b"".join(_lines(0, 200)), root / "log")


def log_read(system: System) -> Steps:
    lines = _lines(0, 1100)
    with system.mounted() as root:
        _append_with_close(root / "log", lines)
        yield UPLOADS
    with system.mounted() as root, system.measured() as cost:
        check((root / "log").read_bytes(), b"".join(lines), root / "log")
    row = "read a log of 1,100 appends"
    floor = floors.read_seconds(FAR, len(lines) * LINE_BYTES, DEFAULT_BUFFER_BYTES)
    yield Figure(row, "ms", cost.seconds * 1000, floor * 1000)
    yield Figure(row, "GETs", cost.store.gets, 1)


def _write_dataset(system: System, files: list[SmallFile]) -> Steps:
    with system.mounted() as root:
        write_tree(root / "data", files)
        yield UPLOADS


def _ordered_figures(row: str, files: list[SmallFile], cost: Cost) -> Steps:
    floor = floors.read_seconds(FAR, _size(files), DEFAULT_BUFFER_BYTES)
    yield Figure(row, "files/s", len(files) / cost.seconds, len(files) / floor)
    yield Figure(row, "GETs", cost.store.gets)


def _shuffled_figures(row: str, files: list[SmallFile], cost: Cost) -> Steps:
    floor = floors.random_read_seconds(FAR, len(files), files[0].size, WORKERS)
    yield Figure(row, "files/s", len(files) / cost.seconds, len(files) / floor)
    yield Figure(row, "GETs a file", cost.store.gets / len(files), 1)
    yield Figure(row, "bytes fetched a byte", cost.store.fetched_bytes / _size(files), 1)


def dataset(system: System) -> Steps:
    yield from _write_dataset(system, SAMPLES)
    with system.mounted() as root, system.measured() as cost:
        read_tree(root / "data", SAMPLES[:200], workers=1)
    yield from _ordered_figures("200 files of 100 KB in order", SAMPLES[:200], cost)
    with system.mounted() as root:
        with system.measured() as cost:
            system.warm(root / "data")
        read_tree(root / "data", SAMPLES, WORKERS)
    yield from _ordered_figures("warm 800 files", SAMPLES, cost)
    with system.mounted() as root, system.measured() as cost:
        _epoch(root / "data", SAMPLES, seed=1)
    yield from _shuffled_figures(f"cold shuffled epoch, {WORKERS} workers", SAMPLES, cost)


def _later_epochs_bytes(system: System, place: Path, cache_mib: int) -> int:
    """The bytes that the second and third epoch fetch."""
    # The default buffers would hold the whole dataset.
    with system.mounted(buffer_mib=64, cache_mib=cache_mib) as root:
        # The first epoch fills the cache. More workers only shorten the run.
        with system.measured():
            _epoch(root / "data" / place, SAMPLES, seed=1, workers=32)
        with system.measured() as cost:
            for seed in 2, 3:
                _epoch(root / "data" / place, SAMPLES, seed, workers=32)
    return cost.store.fetched_bytes


def cache(system: System) -> Steps:
    yield from _write_dataset(system, SAMPLES)
    places = {"shuffled epochs, cache of half the dataset": Path()}
    with system.mounted() as root:
        if snapshot := system.snapshot(root / "data"):
            places["the same below .snap"] = snapshot
    # A miss fetches more than the file: the whole blocks around it.
    uncached = _later_epochs_bytes(system, Path(), cache_mib=0)
    for row, place in places.items():
        fetched = _later_epochs_bytes(system, place, _size(SAMPLES) // 2 // MIB)
        yield Figure(row, "% fewer bytes than uncached", 100 * (1 - fetched / uncached), 50)
        yield Figure(row, "bytes fetched a byte", fetched / (2 * _size(SAMPLES)), 0.5)


def retinanet(system: System) -> Steps:
    """The shape of MLPerf Storage's RetinaNet. The dataset is four times the mount's buffers."""
    yield from _write_dataset(system, IMAGES)
    with system.mounted(buffer_mib=64, cache_mib=0) as root, system.measured() as cost:
        _epoch(root / "data", IMAGES, seed=1)
    row = "RetinaNet: shuffled files of 315 KiB"
    yield from _shuffled_figures(row, IMAGES, cost)
    yield Figure(row, "files a CPU second", len(IMAGES) / cost.cpu_seconds)


def _load(system: System, distance: Distance) -> Cost:
    with system.mounted() as root, system.measured(distance) as cost:
        CHECKPOINT.load(root)
    return cost


def checkpoint(note: str, distance: Distance, slowdown: int, system: System) -> Steps:
    def rate(row: str, cost: Cost, floor: float) -> Figure:
        megabytes = CHECKPOINT.size / 1e6 * slowdown
        return Figure(row + note, "MB/s", megabytes / cost.seconds, megabytes / floor)

    with system.mounted() as root, system.measured(distance) as cost:
        CHECKPOINT.save(root)
    floor = floors.write_seconds(distance, CHECKPOINT.size, DEFAULT_BUFFER_BYTES)
    yield rate("save a checkpoint, 4 ranks", cost, floor)
    second = replace(CHECKPOINT, name="step-2")
    with system.mounted(buffer_mib=LARGE_BUFFER_MIB) as root, system.measured(distance) as cost:
        second.save(root)
    floor = floors.write_seconds(distance, second.size, LARGE_BUFFER_MIB * MIB)
    yield rate("save it with 2 GiB of buffers", cost, floor)
    with system.mounted(cache_mib=0) as root:
        second.load(root)
    floor = floors.read_seconds(distance, CHECKPOINT.size, DEFAULT_BUFFER_BYTES)
    yield rate("load it", _load(system, distance), floor)


def _slow_distance() -> Distance:
    times = (FAR.get_seconds, FAR.put_seconds, FAR.byte_seconds)
    return Distance(*(seconds * SLOW_MOTION for seconds in times), tail_seconds=0)


def slow_motion(system: System) -> Steps:
    """Takes the CPU out of the rates, because a few cores cannot reach what the store allows."""
    return checkpoint(", slow motion", _slow_distance(), SLOW_MOTION, system)


def no_latency(system: System) -> Steps:
    """What the processors allow: the loads that they limit, with a store that answers at once."""
    for row, work in ("save a checkpoint", CHECKPOINT.save), ("load it", CHECKPOINT.load):
        with system.mounted() as root, system.measured(NEAR) as cost:
            work(root)
        yield Figure(row + NO_LATENCY, "MB/s", CHECKPOINT.size / 1e6 / cost.seconds)
    yield from _write_dataset(system, SAMPLES)
    with system.mounted() as root, system.measured(NEAR) as cost:
        read_tree(root / "data", SAMPLES[:200], workers=1)
    yield Figure("200 files in order" + NO_LATENCY, "files/s", 200 / cost.seconds)
    with system.mounted() as root, system.measured(NEAR) as cost:
        system.warm(root / "data")
    yield Figure("warm 800 files" + NO_LATENCY, "files/s", len(SAMPLES) / cost.seconds)


def stalls(system: System) -> Steps:
    with system.mounted() as root:
        CHECKPOINT.save(root)
    calm = _load(system, replace(FAR, tail_seconds=0))
    stalled = _load(system, replace(FAR, tail_seconds=2))
    row = "load a checkpoint, 1 % of requests take 2 s"
    yield Figure(row, "times as long", stalled.seconds / calm.seconds, 1)
    yield Figure(
        row, "% more GETs", 100 * (stalled.store.gets / calm.store.gets - 1), 100 / SLOW_EVERY
    )


def busy(system: System) -> Steps:
    """In slow motion, where the number of concurrent requests decides."""
    calm = _slow_distance()
    seconds = {False: 0.0, True: 0.0}
    # Later runs are slower, because the stand-in's memory grows. This order cancels that out.
    for number, is_busy in enumerate((False, True, True, False)):
        distance = replace(calm, is_busy=is_busy)
        with system.mounted(buffer_mib=LARGE_BUFFER_MIB) as root, system.measured(distance) as cost:
            replace(CHECKPOINT, name=f"step-{number}").save(root)
        seconds[is_busy] += cost.seconds
    row = f"save a checkpoint, one request in {BUSY_EVERY:,} gets 503"
    yield Figure(row, "times as long", seconds[True] / seconds[False], 1)


def faults(system: System) -> Steps:
    model = Checkpoint("model", ranks=1, size=256 * MIB)
    blocks = random.Random(1).sample(range(model.size // MIB), 12)
    page = mmap.PAGESIZE
    with system.mounted() as root:
        model.save(root)
    with (
        system.mounted() as root,
        model.path(root, 0).open("rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped,
        system.measured() as cost,
    ):
        for block in blocks:
            check(mapped[block * MIB : block * MIB + page], content(block, page), Path(file.name))
    row = "12 page faults in a mapped file"
    floor = floors.random_read_seconds(FAR, len(blocks), page, workers=1)
    yield Figure(row, "ms", cost.seconds * 1000, floor * 1000)
    yield Figure(row, "MB fetched", cost.store.fetched_bytes / 1e6, len(blocks) * page / 1e6)


def _mapped_read(system: System, row: str, size: int, read: Callable[[Path], None]) -> Steps:
    """With the buffers of a GPU node, which hold all the data."""
    with system.mounted(buffer_mib=LARGE_BUFFER_MIB) as root, system.measured() as cost:
        read(root)
    floor = floors.read_seconds(FAR, size, LARGE_BUFFER_MIB * MIB)
    yield Figure(row, "ms", cost.seconds * 1000, floor * 1000)
    yield Figure(row, "GETs", cost.store.gets)
    yield Figure(row, "round trips", cost.store.round_trips, 1)
    yield Figure(row, "MB fetched", cost.store.fetched_bytes / 1e6)


def pretrained(system: System) -> Steps:
    with system.mounted() as root:
        MODEL.save(root)
    yield from _mapped_read(system, MODEL_ROW, MODEL.size, MODEL.load)


def large_model(system: System) -> Steps:
    """Four times the buffers."""
    buffer_mib = DEFAULT_BUFFER_BYTES // MIB
    with system.mounted() as root:
        LARGE_MODEL.save(root)
    with system.mounted(buffer_mib, cache_mib=0) as root, system.measured() as cost:
        LARGE_MODEL.load(root)
    row = f"from_pretrained, {LARGE_MODEL.size // MIB} MiB through {buffer_mib} MiB of buffers"
    floor = floors.read_seconds(FAR, LARGE_MODEL.size, DEFAULT_BUFFER_BYTES)
    yield Figure(row, "ms", cost.seconds * 1000, floor * 1000)
    yield Figure(row, "round trips", cost.store.round_trips)
    yield Figure(row, "bytes fetched a byte", cost.store.fetched_bytes / LARGE_MODEL.size, 1)


def mapped_dataset(system: System) -> Steps:
    with system.mounted() as root:
        MAPPED_DATASET.save(root)
    row = f"1,600 shuffled rows of a mapped {MAPPED_DATASET.size // MIB} MiB"
    read = partial(MAPPED_DATASET.read_shuffled, rows=1600, workers=WORKERS)
    yield from _mapped_read(system, row, MAPPED_DATASET.size, read)


def cpu(suffix: str, system: System) -> Steps:
    """Without a cache on the disk, so that both systems do the same work."""
    for row, work in ("write 1 GiB", CHECKPOINT.save), ("read it cold", CHECKPOINT.load):
        with system.mounted(cache_mib=0) as root, system.measured() as cost:
            work(root)
        yield Figure(row + suffix, "CPU seconds a GiB", cost.cpu_seconds * GIB / CHECKPOINT.size)
        yield Figure(row + suffix, "requests", cost.store.gets + cost.store.puts)


def large_machine(system: System) -> Steps:
    """The busiest thread limits a mount that has enough cores: 0.05 s per GiB allow 20 GiB/s."""
    checkpoint = replace(CHECKPOINT, ranks=32, size=4 * GIB)
    for tasks, work in ("32 writers", checkpoint.save), ("32 readers", checkpoint.load):
        with (
            system.mounted(LARGE_BUFFER_MIB, cache_mib=0, cores=LARGE_MACHINE_CORES) as root,
            system.measured() as cost,
        ):
            work(root)
        seconds = cost.thread_cpu_seconds * GIB / checkpoint.size
        row = f"busiest thread, {tasks}, sized for {LARGE_MACHINE_CORES} cores"
        yield Figure(row, "CPU seconds a GiB", seconds)


# In the order of the run. The timed writes of small files come before the datasets are written,
# whose late uploads would disturb them.
LOADS: dict[str, Callable[[System], Steps]] = {
    "checkpoint": partial(checkpoint, "", FAR, 1),
    "slow-motion": slow_motion,
    "stalls": stalls,
    "busy": busy,
    "cpu": partial(cpu, ""),
    "cpu-https": partial(cpu, ", HTTPS"),
    "large-machine": large_machine,
    "faults": faults,
    "pretrained": pretrained,
    "large-model": large_model,
    "mapped-dataset": mapped_dataset,
    "tar": tar,
    "cp": cp,
    "clone": clone,
    "log-fsync": partial(log, "log, 100 lines with fsync", _append_with_fsync),
    "log-append": partial(log, "log, 100 lines with >>", _append_with_close),
    "log-read": log_read,
    "no-latency": no_latency,
    "dataset": dataset,
    "cache": cache,
    "retinanet": retinanet,
}
