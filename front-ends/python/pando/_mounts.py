"""Finds the Pando mounts that this process sees."""

import errno
import os
import stat
from typing import NamedTuple

MOUNT_TABLE = "/proc/self/mountinfo"
MOUNT_TYPE = "fuse.pando"
# In a virtual machine the guest cannot tell whether Pando serves it, so it must be named.
GUEST_TYPE = "virtiofs"
TARGET_VARIABLE = "PANDO_PYTHON_TARGET"


class Mount(NamedTuple):
    point: str
    kind: str


def _unescape(field: bytes) -> str:
    first, *rest = field.split(b"\\")
    return os.fsdecode(first + b"".join(bytes([int(part[:3], 8)]) + part[3:] for part in rest))


def parse(table: bytes) -> list[Mount]:
    """The last mount at each point, which hides the earlier ones. Skips other lines."""
    mounts = {}
    for line in table.split(b"\n"):
        fields = line.split(b" ")
        try:
            point, kind = _unescape(fields[4]), fields[fields.index(b"-", 6) + 1]
        except (IndexError, ValueError):
            continue
        mounts[point] = Mount(point, os.fsdecode(kind))
    return list(mounts.values())


def _table() -> list[Mount]:
    with open(MOUNT_TABLE, "rb") as table:
        return parse(table.read())


def is_within(path: str, directory: str) -> bool:
    return (path + "/").startswith(directory.rstrip("/") + "/")


def default_mount() -> str:
    """The only mount, or else the one that has the working directory."""
    points = [mount.point for mount in _table() if mount.kind == MOUNT_TYPE]
    if not points:
        reason = 'Pando is not mounted here; run `pando mount`, or use pando.connect("META")'
        raise FileNotFoundError(errno.ENOENT, reason)
    around = points if len(points) == 1 else [p for p in points if is_within(os.getcwd(), p)]
    if not around:
        raise ValueError(
            f"Pando is mounted at {', '.join(points)}; name one, as in pando.connect({points[0]!r})"
            f" or in {TARGET_VARIABLE}, or name '/' for all of them"
        )
    return max(around, key=len)


def all_points() -> list[str]:
    """The mount points for the root `/`, longest first. Empty if that root is a mount itself."""
    points = [mount.point for mount in _table() if mount.kind in (MOUNT_TYPE, GUEST_TYPE)]
    return [] if "/" in points else sorted(points, key=len, reverse=True)


def _point_above(path: str, mounts: list[Mount]) -> str | None:
    above = [mount for mount in mounts if is_within(path, mount.point)]
    mount = max(above, key=lambda mount: len(mount.point), default=None)
    return mount.point if mount and mount.kind in (MOUNT_TYPE, GUEST_TYPE) else None


def point_above(path: str) -> str | None:
    """The point of the Pando mount that has a real path, which need not exist."""
    return _point_above(path, _table())


def mount_of(directory: str, earlier_point: str | None) -> tuple[str, bool]:
    """The mount point above a real path, and whether other mounts lie below that path.

    `earlier_point` is the mount point that the path had when its connection was made.
    """
    mounts = _table()
    point = _point_above(directory, mounts)
    if earlier_point is not None and len(point or "") < len(earlier_point):
        # With ENOENT, `exists` would deny files that exist.
        reason = f"Pando is no longer mounted at {earlier_point}; mount it again"
        raise OSError(errno.ENOTCONN, reason)
    if point is None:
        reason = "this is not on a Pando mount; name a directory of one, or the servers"
        raise FileNotFoundError(errno.ENOENT, reason, directory)
    if not stat.S_ISDIR(os.stat(directory).st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), directory)
    return point, any(m.point != point and is_within(m.point, directory) for m in mounts)
