"""A job without retry code trains on two mounts through outages.

`PANDO_OUTAGE_SECONDS=300` makes each outage last five minutes.
"""

import mmap
import multiprocessing
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from e2e.cache_group import rig
from harness.s3_emulator import NEAR, Distance

from .ranks import on_ranks

OUTAGE_SECONDS = int(os.environ.get("PANDO_OUTAGE_SECONDS", "12"))
STEPS = 6
SAMPLE_BYTES = 8 << 20
WEIGHTS = 1 << 20
TIME_MAX_SECONDS = 3 * OUTAGE_SECONDS + 120


def train(points, run, before_step):
    rank = dist.get_rank()
    point = points[rank]
    os.dup2(os.open(point / f"{run}-{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
    with (point / "dataset").open("rb") as file:
        dataset = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    state = {"even": torch.zeros(WEIGHTS), "odd": torch.ones(WEIGHTS)}
    for step in range(STEPS):
        before_step()
        start = (2 * step + rank) * SAMPLE_BYTES
        sample = torch.frombuffer(bytearray(dataset[start : start + WEIGHTS]), dtype=torch.uint8)
        for weights in state.values():
            gradient = weights - sample
            dist.all_reduce(gradient)
            weights.sub_(0.1 * gradient)
        os.write(1, f"step {step} loss {gradient.square().mean()}\n".encode())
        dcp.save(state, checkpoint_id=point / f"{run}/{step}")
        state = {name: torch.empty(WEIGHTS) for name in state}
        dcp.load(state, checkpoint_id=point / f"{run}/{step}")
    return [hash(tuple(weights.tolist())) for weights in state.values()]


def disturb(cluster, mounts, barrier):
    """Each fault begins between two steps, and the next step runs into it."""

    def replace():
        for mount in mounts:
            cluster.program.run("mount", "--replace", cluster.address, mount.point)

    def step(fault=lambda: None, seconds=0):
        barrier.wait()
        fault()
        barrier.wait()
        time.sleep(seconds)
        assert not seconds or barrier.n_waiting == 0, "the job has not met the fault"

    step()
    step(lambda: cluster.store.reset(Distance(is_down=True)), OUTAGE_SECONDS)
    cluster.store.reset(NEAR)
    step(cluster.servers[1].kill, OUTAGE_SECONDS)
    cluster.launch_node(1).wait_ready()
    step(lambda: cluster.store.reset(Distance(0, 0, 0, 0, expired_key="old")), OUTAGE_SECONDS / 5)
    replace()
    step()
    replace()
    step()


def test_job_ends_with_the_weights_and_the_log_of_an_undisturbed_one():
    barrier = multiprocessing.Barrier(3, timeout=TIME_MAX_SECONDS)

    def before_step():
        barrier.wait()
        barrier.wait()

    with rig.started() as cluster, ThreadPoolExecutor() as pool:
        with cluster.mounted() as root:
            (root / "dataset").write_bytes(random.Random(1).randbytes(2 * STEPS * SAMPLE_BYTES))
        mounts = [cluster.mount_service(env={"AWS_ACCESS_KEY_ID": "old"}) for _ in range(2)]
        points = [mount.point for mount in mounts]
        faults = pool.submit(disturb, cluster, mounts, barrier)
        try:
            weights = on_ranks(2, train, points, "hit", before_step, seconds=TIME_MAX_SECONDS)
        finally:
            barrier.abort()
            faults.result()
        assert weights == on_ranks(2, train, points, "calm", lambda: None)
        for rank in range(2):
            log = (points[0] / f"hit-{rank}.log").read_text()
            assert log.count("\n") == STEPS
            assert log == (points[0] / f"calm-{rank}.log").read_text()
