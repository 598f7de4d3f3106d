"""Lets a batch wait while a killed mount is started again.

After the crash of a worker, the kernel makes each call wait. This is for the death of the whole
mount. A mount that was unmounted on purpose is not waited for.
"""

import errno
import os
import time

from . import _mounts

# The packaged unit starts a killed mount again after 5 s.
RESTART_SECONDS_MAX = 15
POLL_SECONDS = 0.05
# The mounts that have not come back in time, so that further calls fail at once.
_given_up: set[str] = set()


def is_disconnection(result: object) -> bool:
    """A call that was under way when the mount died gets ECONNABORTED."""
    return isinstance(result, OSError) and result.errno in (errno.ENOTCONN, errno.ECONNABORTED)


def _answers(point: str) -> bool:
    try:
        os.statvfs(point)
    except OSError:
        return False
    return _mounts.point_above(point) == point


def note_alive(point: str) -> None:
    _given_up.discard(point)


def wait_for_mount(point: str) -> bool:
    """Returns whether Pando answers at a mount point again."""
    if not point or point in _given_up or _mounts.point_above(point) != point:
        return False
    deadline = time.monotonic() + RESTART_SECONDS_MAX
    while not _answers(point):
        if time.monotonic() > deadline:
            _given_up.add(point)
            return False
        time.sleep(POLL_SECONDS)
    return True
