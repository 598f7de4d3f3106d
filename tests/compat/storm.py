"""Renames between shards that go on until everything is killed, and the check of what is left.

Each rename gives its file the next number, so a name tells how many renames have happened.
"""

import contextlib
import os
import threading
from pathlib import Path

from harness.waiting import expect, retry

from . import content, manifest
from .jobs import require
from .manifest import Manifest

DIRECTORIES = tuple(f"storm-{number}" for number in range(8))
# The kernel allows one rename between directories at a time on each mount.
MOUNTS = 8
RENAMES_MIN = 5


def name_after(file: int, renames: int) -> str:
    return f"{DIRECTORIES[(file + renames) % len(DIRECTORIES)]}/file-{file}-{renames}"


class Storm:
    """Renames one file through each mount."""

    def __init__(self, points: list[Path]) -> None:
        for name in DIRECTORIES:
            (points[0] / name).mkdir()
        paths = [points[0] / name_after(file, 0) for file in range(len(points))]
        for path in paths:
            content.write(path, 500)
        self._records = [manifest.describe(path) for path in paths]
        self._renames = [0] * len(points)
        self._threads = [
            threading.Thread(target=self._rename, args=each) for each in enumerate(points)
        ]
        for thread in self._threads:
            thread.start()
        retry("renames", lambda: expect(min(self._renames) >= RENAMES_MIN, self._renames))

    def _rename(self, file: int, point: Path) -> None:
        # The kill of the mount ends it.
        with contextlib.suppress(OSError):
            while True:
                done = self._renames[file]
                (point / name_after(file, done)).rename(point / name_after(file, done + 1))
                self._renames[file] += 1

    def acknowledged(self) -> Manifest:
        """Each file under its last acknowledged name. Call it after the kill."""
        for thread in self._threads:
            thread.join()
        for record in self._records:
            del record["ctime_ns"]
        names = (name_after(*each) for each in enumerate(self._renames))
        return dict(zip(names, self._records, strict=True))


def check(root: Path, acknowledged: Manifest) -> None:
    """Each file exists exactly once: under its acknowledged name, or under the next one."""
    paths = [f"{folder}/{name}" for folder in DIRECTORIES for name in os.listdir(root / folder)]
    expected: Manifest = {}
    for path, record in acknowledged.items():
        file, renames = map(int, path.split("-")[-2:])
        names = [name for name in paths if name in (path, name_after(file, renames + 1))]
        require(len(names) == 1, f"the renamed file {path} exists as {names}")
        expected[names[0]] = record
    found = {path: manifest.describe(root / path) for path in paths}
    manifest.require_equal("the renamed files", expected, found)
