"""Runs functions in processes of their own, as the ranks of a job."""

import multiprocessing
import os
import re

SECONDS_MAX = 60


def run_ranks(work, directories):
    """Returns the results of `work(rank, directory, barrier)`, one for each directory."""
    forks = multiprocessing.get_context("fork")
    barrier = forks.Barrier(len(directories), timeout=SECONDS_MAX)
    results = forks.Queue()

    def run(rank):
        try:
            results.put((rank, work(rank, directories[rank], barrier.wait)))
        except Exception as error:
            results.put((rank, error))
            barrier.abort()

    processes = [forks.Process(target=run, args=(rank,)) for rank in range(len(directories))]
    try:
        for process in processes:
            process.start()
        by_rank = dict(results.get(timeout=SECONDS_MAX) for _ in processes)
        for process in processes:
            process.join(SECONDS_MAX)
    finally:
        for process in processes:
            process.kill()
    assert not any(isinstance(result, Exception) for result in by_rank.values()), by_rank
    return [by_rank[rank] for rank in range(len(directories))]


def metadata_requests(mount):
    page = os.getxattr(mount.point, "pando.metrics").decode()
    counts = re.findall(r"^pando_metadata_call_seconds_count\S* (\d+)$", page, re.MULTILINE)
    return sum(map(int, counts))
