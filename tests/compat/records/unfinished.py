"""Moves between projects and purges of detached trees that are under way when the servers end.

The servers take one round for each level of a tree, so a narrow and deep tree keeps them busy.
"""

import contextlib
import os
import threading
import time
from pathlib import Path

from harness.waiting import NotYetError, expect, retry

from .. import content
from ..jobs import require
from .sets import LATE, RecordSet

DEPTH = 60
FILE_BYTES = 20_000
# The rename of this tree has returned, and its inodes are being given to the target's project.
RENAMED = "renamed"
# This tree is being counted, and its rename has not returned. Only the late set has it, because a
# clean stop waits for the rename.
PENDING = "pending"
DETACHED = "detached"
# The time for a rename to reach the servers.
HEAD_START_SECONDS = 0.02
# A purge can wait 45 s for a dead session and the next scan, and each question starts a program.
POLL_SECONDS = 1


def _moved_trees(records: RecordSet) -> list[str]:
    return [RENAMED, PENDING] if records.label == LATE else [RENAMED]


def is_moved_tree(directory: str) -> bool:
    """A tree is a project of its own, and is listed among the quotas, until its move ends."""
    return os.path.basename(directory) in (RENAMED, PENDING)


def _bottom(tree: Path) -> Path:
    return tree.joinpath(*["d"] * DEPTH)


def write(records: RecordSet) -> None:
    """Makes the trees, and the quotas by which the check sees their inodes."""
    for purpose in ("source", "target", "purged"):
        records.run("quota", "set", records.make_directory(purpose), "--inodes", "1M")
    trees = [records.path("source") / name for name in _moved_trees(records)]
    for tree in [*trees, records.path("purged") / DETACHED]:
        _bottom(tree).mkdir(parents=True)
        content.write(_bottom(tree) / "file", FILE_BYTES)


def directories(records: RecordSet) -> dict[str, set[int]]:
    """The inode numbers of the directories of each tree, before `begin`."""
    tops = {name: records.path("source") / name for name in _moved_trees(records)}
    tops[DETACHED] = records.path("purged") / DETACHED
    return {
        name: {os.stat(path).st_ino for path, _, _ in os.walk(top)} for name, top in tops.items()
    }


def begin(records: RecordSet) -> None:
    """The servers must be stopped or killed right after this."""
    (records.path("source") / RENAMED).rename(records.path("target") / RENAMED)
    if PENDING in _moved_trees(records):
        threading.Thread(target=_rename_until_killed, args=[records], daemon=True).start()
        time.sleep(HEAD_START_SECONDS)
    records.run("rm", "-r", records.path("purged") / DETACHED)


def _rename_until_killed(records: RecordSet) -> None:
    with contextlib.suppress(OSError):
        (records.path("source") / PENDING).rename(records.path("target") / PENDING)


def repeat_pending_rename(records: RecordSet) -> None:
    """As the user does whose `mv` was interrupted."""
    if PENDING in _moved_trees(records):
        (records.path("source") / PENDING).rename(records.path("target") / PENDING)


def check_finished(records: RecordSet) -> None:
    """The target has the moved trees and pays for them, and the detached tree costs nothing."""
    trees = _moved_trees(records)
    names = {"source": [], "target": sorted(trees), "purged": []}
    for purpose, expected in names.items():
        found = sorted(os.listdir(records.path(purpose)))
        require(found == expected, f"{records.path(purpose)} has {found} instead of {expected}")
    for tree in trees:
        file = _bottom(records.path("target") / tree) / "file"
        require(file.read_bytes() == content.pattern("file", FILE_BYTES), f"{file} has changed")

    def attempt() -> None:
        listed = records.deployment.ask("quota list")["quotas"]
        # For a moment, the quota of a deleted volume is listed without its directory.
        quotas = {each["directory"]: each for each in listed if each["directory"] is not None}
        moving = [name for name in quotas if is_moved_tree(name) and records.label in name]
        expect(not moving, f"{moving} is still being moved")
        for purpose, held in names.items():
            quota = quotas[f"/{records.name(purpose)}"]
            # A tree has its top, the directories below it and one file.
            expect(quota["inodes"]["used"] == 1 + len(held) * (DEPTH + 2), quota)
            expect(quota["bytes"]["used"] == len(held) * FILE_BYTES, quota)
            expect(not quota["counting"] and not quota["moving"], quota)

    def attempt_slowly() -> None:
        try:
            attempt()
        except NotYetError:
            time.sleep(POLL_SECONDS)
            raise

    retry("the end of the moves and the purge", attempt_slowly)
