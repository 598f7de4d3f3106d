"""A snapshot that is charged to the ordinary user who made it."""

import os

from harness.sandbox import tool

from .. import content
from ..jobs import require
from .sets import RecordSet

USER = 1234
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")


def write(records: RecordSet) -> None:
    home = records.make_directory("home")
    content.write(home / "file", 100)
    os.chown(home, USER, USER)
    tool(*AS_USER, "mkdir", home / ".snap/own")


def delete(records: RecordSet) -> None:
    """The next fsck reports the record of the owner if it has stayed."""
    snapshot = records.path("home") / ".snap/own"
    found = (snapshot / "file").read_bytes()
    require(found == content.pattern("file", 100), f"{snapshot} has other bytes")
    tool(*AS_USER, "rmdir", snapshot)
