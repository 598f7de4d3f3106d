"""Many restarts under real programs.

`TAKE_OVER_ROUNDS` sets the number of replacements. There are twice as many kills.
Each load is one step that is repeated in a process of its own.
"""

import errno
import fcntl
import itertools
import mmap
import multiprocessing
import os
import random
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing, contextmanager
from pathlib import Path

import harness
import pytest
from harness.program import NEAR_STORE

from .support import OLD_KERNEL, is_locked, replace

ROUNDS = int(os.environ.get("TAKE_OVER_ROUNDS", "8"))
BYTES = random.Random(1).randbytes(1 << 20)
# The keeper gives up if no worker lives for two seconds for a long time.
STABLE_SECONDS = 2.5
UNSTABLE_SECONDS_MAX = 15
CRASH_POINTS = 40
SMALL_TREE = Path(harness.__file__).parent


def names(folder, step):
    first, second, third = (folder / f"{step}{letter}" for letter in "abc")
    first.mkdir()
    (first / "f").touch(exist_ok=False)
    (first / "f").rename(first / "g")
    os.link(first / "g", second)
    os.setxattr(second, "user.a", b"1", os.XATTR_CREATE)
    second.rename(third)
    assert third.stat().st_nlink == 2
    third.unlink()
    shutil.rmtree(first)
    assert os.listdir(folder) == []


def creates(folder, step):
    (folder / str(step)).mkdir()
    for number in range(50):
        (folder / f"{step}/{number}").touch(exist_ok=False)
    assert len(os.listdir(folder / str(step))) == 50


def reads(folder, _):
    with open(folder.parent / "bytes", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
            assert mapping[:] == BYTES


def locks(folder, _):
    with open(folder.parent / "bytes") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        (folder.parent / "holder").mkdir()
        (folder.parent / "holder").rmdir()


def writes(folder, step):
    content = BYTES[step % 100 : 10 ** (3 + step % 4)]
    (folder / "new").write_bytes(content)
    (folder / "new").rename(folder / "whole")
    assert (folder / "whole").read_bytes() == content


def appends(folder, step):
    with open(folder / "log", "a") as file:
        file.write(f"{step}\n")
    lines = [int(line) for line in (folder / "log").read_text().split()]
    assert lines[-1] == step and lines == sorted(set(lines))


def database(folder, step):
    with closing(sqlite3.connect(folder / "db")) as connection:
        with connection:
            connection.execute("CREATE TABLE IF NOT EXISTS rows (step PRIMARY KEY, bytes)")
            connection.execute("INSERT INTO rows VALUES (?, ?)", (step, BYTES[:3000]))
            connection.execute("DELETE FROM rows WHERE step < ?", (step - 20,))
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def run(command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-2000:]


def archive(folder, _):
    run(["sh", "-c", 'tar -cC "$0" . | tar -xC "$1" && diff -r "$0" "$1"', SMALL_TREE, folder])


def fsx(folder, step):
    with harness.folder() as reports:
        run(["fsx", "-N", "300", "-S", str(step), "-P", reports, folder / "f"])


READERS = [names, creates, reads]
WRITERS = [writes, appends, database, archive, fsx]


def repeat(load, folder, may_fail, stop):
    successes = 0
    for step in itertools.count():
        try:
            load(folder, step)
            successes += 1
        except OSError as error:
            if not may_fail or error.errno != errno.EIO:
                raise
        if stop.wait(0.01) and successes:
            return


@contextmanager
def running(loads, may_fail=()):
    """`loads` are pairs of a load and a mount's root."""
    stop = multiprocessing.Event()
    processes = []
    for number, (load, root) in enumerate(loads):
        (root / str(number)).mkdir()
        arguments = (load, root / str(number), load in may_fail, stop)
        processes.append(multiprocessing.Process(target=repeat, args=arguments, name=load.__name__))
        processes[-1].start()
    try:
        yield
    finally:
        stop.set()
        for process in processes:
            process.join(60)
            process.kill()
    assert [process.name for process in processes if process.exitcode != 0] == []


def restart_often(mount, restart, rounds):
    pauses = random.Random(1)
    stable = time.monotonic()
    for _ in range(rounds):
        time.sleep(pauses.uniform(0.05, 0.3))
        if time.monotonic() - stable > UNSTABLE_SECONDS_MAX:
            time.sleep(STABLE_SECONDS)
            stable = time.monotonic()
        restart(mount)


@pytest.mark.parametrize("is_far", [False, True], ids=["near store", "far store and async names"])
def test_programs_go_on(start, other, restart, is_far):
    (other / "bytes").write_bytes(BYTES)
    (other / "held").touch()
    mount = start("--async-names") if is_far else start(env=NEAR_STORE)
    loads = [(load, mount.point) for load in [*READERS, *WRITERS, locks, locks]] + [(locks, other)]
    is_crash = restart is not replace
    with running(loads), open(mount.point / "held") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        restart_often(mount, restart, 2 * ROUNDS if is_crash else ROUNDS)
        assert is_locked(other / "held")


@pytest.mark.parametrize("seed", range(ROUNDS // 8))
@pytest.mark.parametrize(
    ("flags", "env"),
    [([], NEAR_STORE), (["--async-names"], {}), (["--async-names", "--async-close"], {})],
    ids=["near store", "async names", "async close"],
)
def test_crashes_between_any_two_records_fail_no_call(start, other, flags, env, seed):
    (other / "bytes").write_bytes(BYTES)
    points = ",".join(map(str, random.Random(seed).choices(range(1, 1000), k=CRASH_POINTS)))
    mount = start(*flags, env=env | {"PANDO_CRASH_POINTS": points})
    mount.crash()
    with running([(load, mount.point) for load in [*READERS, *WRITERS, locks, locks]]):
        harness.wait_until("the last crash", lambda: mount.output().count("crashed") > CRASH_POINTS)


def stores(folder, step):
    """Sets the even bytes of a file through a mapping."""
    with open(folder.parent / "table", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        assert mapping[::2] == bytes([step % 256]) * 10
        for offset in range(0, 20, 2):
            mapping[offset] = (step + 1) % 256
            mapping.flush()


def direct_writes(folder, step):
    """Sets its odd bytes."""
    for offset in range(1, 20, 2):
        with open(folder.parent / "table", "r+b", buffering=0) as file:
            assert os.pread(file.fileno(), 1, offset) == bytes([step % 256])
            os.pwrite(file.fileno(), bytes([(step + 1) % 256]), offset)


def test_crashes_between_any_two_records_lose_no_byte_of_a_mapped_page(start, other):
    (other / "table").write_bytes(bytes(20))
    points = random.Random(1).choices(range(50, 500), k=4 * CRASH_POINTS)
    mount = start(env={"PANDO_CRASH_POINTS": ",".join(map(str, points))})
    mount.crash()
    with running([(stores, mount.point), (direct_writes, mount.point)]):
        harness.wait_until("the last crash", lambda: mount.output().count("crashed") > len(points))


def test_kernel_without_resend_loses_nothing_in_a_replacement(start, other):
    (other / "bytes").write_bytes(BYTES)
    mount = start(env=OLD_KERNEL)
    replace(mount)
    with running([(load, mount.point) for load in READERS + WRITERS]):
        restart_often(mount, replace, ROUNDS)


def test_kernel_without_resend_leaves_no_caller_waiting_after_a_crash(start):
    mount = start(env=OLD_KERNEL)
    loads = [creates, writes, appends]
    with running([(load, mount.point) for load in loads], loads):
        restart_often(mount, harness.Mount.crash, ROUNDS)
