"""What the store has to send for programs that map models and datasets."""

import json
import mmap
import os
import random

import harness
import pytest

from .rig import MIB, metric

BLOCK = random.Random(1).randbytes(MIB)


def save_shard(path, tensors):
    """Each tensor has 2 MiB."""
    entries = {f"t{n}": {"data_offsets": [2 * n * MIB, 2 * (n + 1) * MIB]} for n in range(tensors)}
    header = json.dumps(entries).encode().ljust(4088)
    path.write_bytes(len(header).to_bytes(8, "little") + header + BLOCK * 2 * tensors)


def load_shard(path, tensors):
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        assert len(json.loads(mapped[8:4096])) == tensors
        for start in range(4096, len(mapped), MIB):
            assert mapped[start : start + MIB] == BLOCK


@pytest.mark.parametrize("has_links", [False, True], ids=["folder", "hugging-face-cache"])
def test_load_of_one_shard_prefetches_the_following_ones(rig, has_links):
    names = [f"model-{number:05}-of-00003.safetensors" for number in (1, 2, 3)]
    with rig.mounted() as root:
        for name in names:
            save_shard(root / name, 8)
        if has_links:
            (root / "blobs").mkdir()
            for number, name in enumerate(names):
                (root / name).rename(root / f"blobs/{number}")
                (root / name).symlink_to(f"blobs/{number}")
    rig.fetched_mib()
    mount = rig.mount_at(rig.folder / "loader")
    load_shard(mount.point / names[1], 8)
    harness.wait_until("the last shard", lambda: metric(mount, "fetched_bytes_total") >= 32 * MIB)
    load_shard(mount.point / names[2], 8)
    assert metric(mount, "fetched_bytes_total") < 34 * MIB


def test_small_samples_of_a_huge_file_cost_single_pages_and_long_ones_are_whole(rig):
    places = [number << 36 for number in range(1, 121)]
    with rig.mounted() as root, (root / "tokens").open("wb") as file:
        for place in places:
            os.pwrite(file.fileno(), BLOCK, place)
    mount = rig.mount_at(rig.folder / "loader")
    sample = slice(MIB // 2, MIB // 2 + 8192)
    with (
        (mount.point / "tokens").open("rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped,
    ):
        for place in places[:100]:
            assert mapped[place + sample.start : place + sample.stop] == BLOCK[sample]
        assert metric(mount, "fetched_bytes_total") < 40 * MIB
        for place in places[100:110]:
            assert os.pread(file.fileno(), MIB, place) == BLOCK
        for place in places[110:]:
            assert mapped[place : place + MIB] == BLOCK
