"""Tells a name that is absent from a failure to look it up, and makes temporary names."""

import errno
import posixpath
import uuid

from ._connection import Connection
from ._types import Stat


def status_if_present(fs: Connection, path: str, *, follow_symlinks: bool) -> Stat | None:
    """Raises if the answer is unknown, as during an outage."""
    try:
        return fs.stat(path, follow_symlinks=follow_symlinks)
    except OSError as error:
        if means_absent(error):
            return None
        raise


def means_absent(error: OSError) -> bool:
    return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


def is_broken_link(error: OSError) -> bool:
    """Whether the failure to follow a symlink is the link's own, and not an outage."""
    return means_absent(error) or isinstance(error, PermissionError)


def hidden_name_beside(path: str) -> str:
    return posixpath.join(posixpath.dirname(path), f".pando-{uuid.uuid4().hex}")
