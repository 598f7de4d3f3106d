"""Finds the Pando mounts that this process sees."""

import errno
import os
from typing import NamedTuple

MOUNT_TABLE = "/proc/self/mountinfo"
MOUNT_TYPE = "fuse.pando"
# In a virtual machine the guest cannot tell whether Pando serves it, so it must be named.
GUEST_TYPE = "virtiofs"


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


def _is_within(path: str, directory: str) -> bool:
    return (path + "/").startswith(directory.rstrip("/") + "/")


def default_mount() -> str:
    """The only mount, or else the one that has the working directory."""
    points = [mount.point for mount in _table() if mount.kind == MOUNT_TYPE]
    if not points:
        reason = 'Pando is not mounted here; run `pando mount`, or use pando.connect("META")'
        raise FileNotFoundError(errno.ENOENT, reason)
    around = points if len(points) == 1 else [p for p in points if _is_within(os.getcwd(), p)]
    if not around:
        raise ValueError(
            f"Pando is mounted at {', '.join(points)}; name one, as in pando.connect({points[0]!r})"
        )
    return max(around, key=len)


def mount_of(directory: str) -> tuple[str, bool]:
    """The mount point above a real path, and whether other mounts lie below that path."""
    mounts = _table()
    above = [mount for mount in mounts if _is_within(directory, mount.point)]
    mount = max(above, key=lambda mount: len(mount.point), default=None)
    if mount is None or mount.kind not in (MOUNT_TYPE, GUEST_TYPE):
        reason = "this is not on a Pando mount; name a directory of one, or the servers"
        raise FileNotFoundError(errno.ENOENT, reason, directory)
    if not os.path.isdir(directory):
        os.stat(directory)
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), directory)
    return mount.point, any(m != mount and _is_within(m.point, directory) for m in mounts)
