"""One replacement under load, and one with staged files that the store has not taken.

A mount commits a file five seconds after its last write. A round in which a busy machine lets that
happen proves too little, so it is repeated. Every other fault fails the job at once.
"""

import multiprocessing
import os
from multiprocessing.pool import Pool
from pathlib import Path

import harness
from harness.program import Program
from harness.sandbox import tool
from harness.waiting import WAIT_SECONDS, HarnessError, wait_until

from .. import content
from ..deployment import metric
from ..jobs import ROOT, require, say
from ..traffic import Traffic
from . import locks, rollback
from .unsaved import DELEGATED, OLD_BYTES, PLAIN, STAGED, FileSet, OpenFile

DISTANCES = ("far", "near")
SERVERS = ("old", "new")
ROUNDS_MAX = 5
SHARDS = 2
LOAD = "load"
LOCKS = "locks"
# A mount of the release sees only what is committed. A newer one would have the writer commit.
OBSERVER = ROOT / "observer"
STAGED_BYTES = 5_000_000
# A create in a delegated directory takes less than a millisecond.
CREATE_SECONDS_MAX = 2


def run(old: str, new: str, servers: str, distance: str, seed: str) -> None:
    variables = {"PANDO_STORE_DISTANCE": distance}
    programs = {"old": Program(old, variables), "new": Program(new, variables)}
    cluster = harness.Cluster(ROOT, programs[servers])
    cluster.add_node()
    cluster.split(SHARDS)
    other = cluster.mount_at(ROOT / "other").point
    (other / LOAD).mkdir()
    traffic = Traffic(other / LOAD, seed)

    cluster.program = programs["old"]
    cluster.mount_at(OBSERVER)
    for number in range(1, ROUNDS_MAX + 1):
        replacement = Replacement(cluster, programs["new"], other / f"round-{number}")
        unproven = replacement.run_under_load(traffic)
        if not unproven:
            break
        say(f"round {number} has not handed over {', '.join(unproven)}")
    else:
        raise HarnessError("no round has handed over all unsaved changes")
    Replacement(cluster, programs["new"], other / "waiting").run_with_waiting_uploads()
    rollback.run(cluster, programs["old"], programs["new"], other)

    cluster.program = programs[servers]
    compared = traffic.compare(other / LOAD)
    cluster.program.run("fsck", "--store", cluster.address)
    cluster.kill()
    say(f"no call has failed, {compared}, and fsck is clean")


class Replacement:
    """A new mount of the release. `other` is its working directory, as another mount sees it."""

    def __init__(self, cluster: harness.Cluster, new: Program, other: Path) -> None:
        self._cluster = cluster
        self._new = new
        self._other = other
        self._saved = OBSERVER / other.name
        for name in (PLAIN, STAGED, LOCKS):
            (other / name).mkdir(parents=True)
        self._mount = cluster.mount_service(
            *("--staging", ROOT / f"staging-{other.name}", "--staged", f"/{other.name}/{STAGED}"),
            *("--local-cache", ROOT / f"cache-{other.name}"),
        )
        self._root = self._mount.point / other.name
        self._command = ("mount", "--replace", self._mount.point)
        # The unlinked files that stay open until the load has ended.
        self._unlinked: list[OpenFile] = []
        self._require_worker(cluster.program)

    def _require_worker(self, program: Program) -> None:
        running = Path(f"/proc/{self._mount.serving_pid}/exe")
        require(running.samefile(program.path), f"the worker runs {running.readlink()}")

    def run_under_load(self, traffic: Traffic) -> list[str]:
        """Returns the changes that were committed too early to be part of the hand-over."""
        with (
            traffic.running([self._mount.point / LOAD, self._other.parent / LOAD]),
            # These processes are older than the open files, so they inherit none.
            multiprocessing.get_context("fork").Pool(len(locks.KINDS) + 1) as pool,
        ):
            held = locks.HeldLocks(self._root / LOCKS, self._other / LOCKS, pool)
            unproven = self._replace_with_unsaved_files(pool)
            held.check_and_release()
            traffic.wait_for_progress()
        self._close_unlinked_files()
        self._finish()
        return unproven

    def _close_unlinked_files(self) -> None:
        """No other mount sees them, so the count of the idle mount proves that they are unsaved."""
        count = len(self._unlinked)
        wait_until(
            f"{count} unsaved files", lambda: metric(self._root, "uncommitted_files") == count
        )
        for file in self._unlinked:
            file.check_descriptor()
            file.close()

    def _replace_with_unsaved_files(self, pool: Pool) -> list[str]:
        (self._root / DELEGATED).mkdir()
        # One set is only closed afterwards, so that no new write marks its files as changed.
        closed = FileSet(self._root, "closed")
        continued = FileSet(self._root, "continued")
        log = OpenFile(self._root, f"{PLAIN}/log", OLD_BYTES, os.O_APPEND)
        files = [*closed.files, *continued.files, log]
        unproven = [] if self._is_delegated(pool) else ["the delegation"]

        def postpone_write_back() -> None:
            for file in files:
                file.write_more()

        closed.change(postpone_write_back)
        continued.change(postpone_write_back)
        postpone_write_back()

        pool.apply(self._new.run, self._command)

        # A change that is unsaved now was unsaved at the hand-over.
        linked = [file for file in files if file.is_linked]
        unproven += [file.name for file in linked if not file.is_unsaved(self._saved)]
        self._continue_and_close(continued, closed)
        wait_until("the write-back of a file that stays open", lambda: log.is_saved(self._saved))
        log.close()
        for file in linked:
            require(file.is_saved(self._other), f"another mount reads {file.name} differently")
        require((self._other / DELEGATED / "probe").exists(), "a delegated name is lost")
        return unproven

    def _continue_and_close(self, continued: FileSet, closed: FileSet) -> None:
        # These writes come first, so that they meet the inherited changes before their write-back.
        for file in continued.files:
            file.write_more(5000)
        for file in closed.files:
            if file.is_linked:
                file.close()
                require(file.is_saved(self._saved), f"the close has not saved {file.name}")
            else:
                self._unlinked.append(file)
        for file in continued.files:
            file.check_descriptor()
            os.fsync(file.descriptor)
            file.check_descriptor()
            file.close()

    def _is_delegated(self, pool: Pool) -> bool:
        """Only in a delegated directory does a create need no server."""
        server = self._cluster.servers[1]
        server.pause()
        create = pool.apply_async(os.mkdir, [self._root / DELEGATED / "probe"])
        create.wait(CREATE_SECONDS_MAX)
        is_delegated = create.ready()
        server.resume()
        create.get(WAIT_SECONDS)
        return is_delegated

    def run_with_waiting_uploads(self) -> None:
        """The file is committed, and only the staging folder has its data."""
        objects = self._cluster.objects
        name = f"{STAGED}/waiting"
        written = content.pattern("waiting", STAGED_BYTES)
        tool("mount", "-n", "--bind", "-o", "ro", objects, objects)
        content.write(self._root / name, STAGED_BYTES)
        self._new.run(*self._command)
        waiting = os.getxattr(self._root / name, "pando.staged")
        require(waiting == b"%d" % STAGED_BYTES, f"{waiting!r} bytes are staged")
        require((self._root / name).read_bytes() == written, "the staged file has other bytes")
        tool("umount", "-nl", objects)
        require((self._other / name).read_bytes() == written, "the uploaded file has other bytes")
        self._finish()

    def _finish(self) -> None:
        self._require_worker(self._new)
        counts = {"mount_replacements_total": 1, "mount_crashes_total": 0, "io_errors_total": 0}
        found = {name: metric(self._root, name) for name in counts}
        require(found == counts, f"the mount counts {found}")
        require(os.getxattr(self._mount.point, "pando.lost") == b"0", "files have lost bytes")
        # The layout of this request depends on what the release has agreed on with the kernel.
        os.setxattr(self._root, "user.replaced", b"yes")
        require(os.getxattr(self._root, "user.replaced") == b"yes", "an attribute is not set")
        # The keeper stays at the release, and must go on starting workers of the new build.
        self._mount.crash()
        self._require_worker(self._new)
        self._cluster.mounts.pop(self._mount.point).stop()
