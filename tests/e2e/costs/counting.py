"""Counts the requests and bytes of a workload on a new mount, and compares them with limits.

Nothing here measures time. A busy machine can still add requests, in two ways. A silent request
is sent again; these hedged requests are subtracted. A timer fires in the middle of the work, or a
lease expires; so a workload that exceeds a limit is repeated. A regression fails each attempt.
"""

import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from harness.s3_emulator import NEAR, wait_quiet
from harness.waiting import wait_until

from e2e.cache_group.rig import MIB, Rig

# Takes the root of a mount.
Step = Callable[[Path], object]

ATTEMPTS = 4
# The largest request of these workloads: 4 MiB of data with their checksums.
REQUEST_BYTES_MAX = 4 * MIB + 4096
# Read-ahead has ended when the store has had no request for this long.
QUIET_SECONDS = 0.2
# A mount copies a whole directory only if that has not changed for two seconds.
SETTLING_SECONDS = 2.1
# The default follows the machine's memory.
MEMORY = ("--memory-max", "512M")


@dataclass
class Costs:
    gets: int = 0
    fetched_bytes: float = 0
    puts: int = 0
    stored_bytes: float = 0
    metadata_requests: int = 0


def _metric(mount: Path, name: str) -> int:
    """The sum over all labels."""
    page = os.getxattr(mount, "pando.metrics").decode()
    values = re.findall(rf"^pando_{name}\b\S* (\d+)$", page, re.MULTILINE)
    assert values, f"the mount has no metric {name}"
    return sum(map(int, values))


def store_logged_data(rig: Rig) -> None:
    """Returns when the server has uploaded the small files and appends in its log."""
    rig.program.run("gc", rig.address)


def _has_lease(mount: Path) -> bool:
    """Until a new mount has a lease on its root, each path costs a request."""
    before = _metric(mount, "metadata_call_seconds_count")
    mount.stat()
    return _metric(mount, "metadata_call_seconds_count") == before


@contextmanager
def counted(rig: Rig, mount: Path) -> Iterator[Costs]:
    """The costs are filled in at the end. They include the server's requests to the store."""
    costs = Costs()
    wait_until("a lease on the root", lambda: _has_lease(mount))
    rig.store.reset(NEAR)
    requests_before = _metric(mount, "metadata_call_seconds_count")
    hedges_before = _metric(mount, "store_hedges_total")
    yield costs
    costs.metadata_requests = _metric(mount, "metadata_call_seconds_count") - requests_before
    wait_quiet([rig.store], QUIET_SECONDS)
    store = rig.store.counters()
    hedges = _metric(mount, "store_hedges_total") - hedges_before
    costs.gets = max(0, store.gets - hedges)
    costs.puts = max(0, store.puts - hedges)
    costs.fetched_bytes = max(0, store.fetched_bytes - hedges * REQUEST_BYTES_MAX)
    costs.stored_bytes = max(0, store.stored_bytes - hedges * REQUEST_BYTES_MAX)


def _nothing(_: Path) -> None:
    pass


def assert_costs(
    rig: Rig, work: Step, limits: Costs, given: Step = _nothing, warm_up: Step = _nothing
) -> None:
    """A cost that `limits` does not name must be zero. Another mount writes the `given` files.

    Each attempt has a new directory, because a timer can also change how its files are stored.
    """
    attempts = []
    for _ in range(ATTEMPTS):
        with rig.mounted(*MEMORY) as root:
            directory = Path(tempfile.mkdtemp(dir=root))
            given(directory)
        store_logged_data(rig)
        if given is not _nothing:
            time.sleep(SETTLING_SECONDS)
        with rig.mounted(*MEMORY, below=f"/{directory.name}") as root:
            warm_up(root)
            with counted(rig, root) as costs:
                work(root)
        print(costs)
        if all(count <= getattr(limits, name) for name, count in asdict(costs).items()):
            return
        attempts.append(str(costs))
    raise AssertionError("\n".join([f"each attempt exceeds {limits}:", *attempts]))
