"""Limits on the requests and bytes of the workloads in `benches/far`, at small sizes.

Each limit is a little above the measured count. A change that lowers a count lowers its limit.
"""

import mmap
import os
import random
from functools import partial

import pytest
from harness.s3_emulator import wait_quiet

from benches.far.files import Checkpoint, SmallFile, check, content, read_tree, write_tree
from benches.far.mapped import MappedDataset, ShardedModel
from e2e.cache_group.rig import MIB, started

from .counting import QUIET_SECONDS, Costs, assert_costs, store_logged_data

CHECKPOINT = Checkpoint("step", ranks=2, size=32 * MIB)
MODEL = ShardedModel(layers=1, shards=2)
DATASET = MappedDataset(batches=8)
SAMPLES = [SmallFile(number, 50_000) for number in range(100)]
SAMPLES_BYTES = sum(file.size for file in SAMPLES)
LINES = [content(number, 1000) for number in range(50)]
LOG_BYTES = sum(map(len, LINES))

needs_read_ahead = pytest.mark.skipif(
    not os.access("/sys/class/bdi", os.W_OK), reason="needs a writable /sys, to set the read-ahead"
)


@pytest.fixture(scope="module")
def rig():
    # A backup would upload at times of its own.
    with started("--backup-keep=off") as rig:
        yield rig


def write_samples(root):
    write_tree(root / "samples", SAMPLES)


def append_lines(root):
    with (root / "log").open("ab", buffering=0) as log:
        for line in LINES:
            log.write(line)
            os.fsync(log.fileno())


def read_samples(root, order=SAMPLES):
    read_tree(root / "samples", order, workers=1)


def test_saving_a_checkpoint_uploads_each_byte_once(rig):
    limits = Costs(puts=8, stored_bytes=1.01 * CHECKPOINT.size, metadata_requests=12)
    assert_costs(rig, CHECKPOINT.save, limits)


def test_loading_a_checkpoint_fetches_each_byte_once(rig):
    limits = Costs(gets=14, fetched_bytes=1.01 * CHECKPOINT.size, metadata_requests=6)
    assert_costs(rig, CHECKPOINT.load, limits, given=CHECKPOINT.save)


@needs_read_ahead
def test_loading_a_mapped_model_stays_within_its_limits(rig):
    limits = Costs(gets=44, fetched_bytes=1.1 * MODEL.size, metadata_requests=8)
    assert_costs(rig, MODEL.load, limits, given=MODEL.save)


@needs_read_ahead
def test_shuffled_rows_of_a_mapped_dataset_stay_within_their_limits(rig):
    read = partial(DATASET.read_shuffled, rows=200, workers=1)
    limits = Costs(gets=60, fetched_bytes=1.15 * DATASET.size, metadata_requests=6)
    assert_costs(rig, read, limits, given=DATASET.save)


def test_few_page_faults_do_not_fetch_the_whole_file(rig):
    def touch_pages(root):
        path = CHECKPOINT.path(root, rank=0)
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
            for block in 9, 3, 14:
                check(mapped[block * MIB : block * MIB + 100], content(block, 100), path)

    limits = Costs(gets=6, fetched_bytes=3.1 * MIB, metadata_requests=4)
    assert_costs(rig, touch_pages, limits, given=CHECKPOINT.save)


def test_footers_of_numbered_parquet_files_are_prefetched(rig):
    def footer(number):
        return bytes(content(number, 65_532)) + b"PAR1"

    def write(root):
        for number in range(6):
            data = bytes(8 * MIB + 1000 * number) + footer(number)
            (root / f"part-{number}.parquet").write_bytes(data)

    def read_footers(numbers, root):
        for number in numbers:
            path = root / f"part-{number}.parquet"
            with path.open("rb", buffering=0) as file:
                file.seek(-65_536, os.SEEK_END)
                check(file.read(65_536), footer(number), path)
            wait_quiet([rig.store], QUIET_SECONDS)

    first = partial(read_footers, range(2))
    others = partial(read_footers, range(2, 6))
    assert_costs(rig, others, Costs(gets=0, metadata_requests=8), given=write, warm_up=first)


def test_small_files_share_their_uploads(rig):
    def write(root):
        write_samples(root)
        store_logged_data(rig)

    # A name travels with its file's commit, unless the mount's timer of 5 ms comes first.
    requests = 2 * len(SAMPLES) + 10
    limits = Costs(puts=4, stored_bytes=1.01 * SAMPLES_BYTES, metadata_requests=requests)
    assert_costs(rig, write, limits)


def test_small_files_in_order_share_requests(rig):
    limits = Costs(gets=7, fetched_bytes=1.1 * SAMPLES_BYTES, metadata_requests=10)
    assert_costs(rig, read_samples, limits, given=write_samples)


def test_shuffled_small_files_share_requests(rig):
    shuffled = random.Random(1).sample(SAMPLES, len(SAMPLES))
    limits = Costs(gets=16, fetched_bytes=1.25 * SAMPLES_BYTES, metadata_requests=10)
    assert_costs(rig, partial(read_samples, order=shuffled), limits, given=write_samples)


def test_second_epoch_needs_no_store(rig):
    limits = Costs(metadata_requests=3)
    assert_costs(rig, read_samples, limits, given=write_samples, warm_up=read_samples)


def test_synced_appends_take_one_request_each_and_a_shared_upload(rig):
    def write(root):
        append_lines(root)
        store_logged_data(rig)

    limits = Costs(puts=2, stored_bytes=1.01 * LOG_BYTES, metadata_requests=len(LINES) + 6)
    assert_costs(rig, write, limits)


def test_log_of_many_appends_is_read_with_few_requests(rig):
    def read(root):
        check((root / "log").read_bytes(), b"".join(LINES), root / "log")

    limits = Costs(gets=2, fetched_bytes=1.01 * LOG_BYTES, metadata_requests=4)
    assert_costs(rig, read, limits, given=append_lines)


def test_listing_with_sizes_needs_no_request_for_each_file(rig):
    def list_sizes(root):
        assert sum(file.stat().st_size for file in root.glob("samples/*/*")) == SAMPLES_BYTES

    limits = Costs(metadata_requests=5)
    assert_costs(rig, list_sizes, limits, given=write_samples)
