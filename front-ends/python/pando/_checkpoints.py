"""What the calls for checkpoints need to know about this process: its start, and its mounts.

The protocol is in the native module.
"""

import os
import time
from collections.abc import Callable

from . import _mounts


def process_start() -> float:
    """The start of this process, as from `time.time()`."""
    with open("/proc/self/stat", "rb") as status:
        ticks = int(status.read().rpartition(b") ")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age


def mount_point_of(path: str) -> str | None:
    """The point of the Pando mount in which an absolute path lies for `open`."""
    return _mounts.point_above(os.path.realpath(path)) if path.startswith("/") else None


def path_below_root(directory: str, root: str, exists: Callable[[str], bool]) -> str:
    """Turns `/mnt/pando/run` into `/run` for the root `/mnt/pando`, and leaves other paths alone.

    A directory that exists below the root as it is written keeps that meaning.
    """
    if not directory.startswith("/") or directory == "/":
        return directory
    local = os.path.realpath(directory)
    if _mounts.is_within(local, root):
        return directory if exists(directory) else local.removeprefix(root.rstrip("/"))
    point = _mounts.point_above(local)
    if point is not None and not exists(directory):
        raise ValueError(
            f"{directory} is in the mount {point}, but paths start below {root}; connect to"
            " that mount, or leave out the first /"
        )
    return directory
