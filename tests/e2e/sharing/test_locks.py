"""File locks that programs on several mounts wait for, and databases that need shared memory."""

import errno
import fcntl
import mmap
import os
import socket
import sqlite3
import time

import harness
import pytest

from .ranks import metadata_requests, run_ranks


def under_flock(path, kind, call):
    with path.open("a+b" if kind == fcntl.LOCK_EX else "rb", buffering=0) as file:
        fcntl.flock(file, kind)
        result = call(file)
        fcntl.flock(file, fcntl.LOCK_UN)
        return result


def test_ranks_meet_although_shared_locks_always_overlap(nodes):
    ranks = 32

    def size(file):
        return file.seek(0, os.SEEK_END)

    def meet(rank, node, barrier):
        barrier()
        time.sleep(0.03 * rank)
        under_flock(node / "store", fcntl.LOCK_EX, lambda file: file.write(b"x"))
        while under_flock(node / "store", fcntl.LOCK_SH, size) < ranks:
            time.sleep(0.01)

    run_ranks(meet, nodes[:2] * (ranks // 2))


def test_shared_locks_of_two_mounts_need_no_requests(mounts, nodes):
    (nodes[0] / "store").touch()

    files = [(node / "store").open() for node in nodes[:2]]

    def lock_in_turns(times):
        for file in files * times:
            fcntl.flock(file, fcntl.LOCK_SH)
            fcntl.flock(file, fcntl.LOCK_UN)

    lock_in_turns(3)
    before = sum(map(metadata_requests, mounts[:2]))
    lock_in_turns(200)
    assert sum(map(metadata_requests, mounts[:2])) - before < 10
    for file in files:
        file.close()
    with (nodes[0] / "store").open() as reader, (nodes[1] / "store").open() as writer:
        fcntl.flock(reader, fcntl.LOCK_SH)
        with pytest.raises(BlockingIOError):
            fcntl.flock(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_waiters_get_an_exclusive_lock_in_the_order_of_their_arrival(nodes):
    def queue_up(rank, node, barrier):
        barrier()
        time.sleep(0.3 * rank)

        def hold(file):
            time.sleep(2.2 if rank == 0 else 0)
            file.write(b"%d" % rank)

        under_flock(node / "order", fcntl.LOCK_EX, hold)

    run_ranks(queue_up, [nodes[0], *nodes[1:] * 3])
    assert (nodes[0] / "order").read_text() == "0123456"


def test_sqlite_in_wal_mode_is_refused_on_a_second_mount_until_the_first_closes_it(mounts, nodes):
    def insert(node):
        database = sqlite3.connect(node / "results.db", isolation_level=None)
        try:
            database.execute("pragma journal_mode=wal")
            database.execute("create table if not exists results (value)")
            database.execute("insert into results values (1)")
        except sqlite3.Error:
            database.close()
            raise
        return database

    first = insert(nodes[0])
    with pytest.raises(sqlite3.OperationalError):
        insert(nodes[1])
    line = next(line for line in mounts[1].output().splitlines() if "WAL" in line)
    assert "results.db" in line
    assert socket.gethostname() in line
    first.execute("insert into results values (1)")
    first.close()
    second = insert(nodes[1])
    assert second.execute("select count(*) from results").fetchone() == (3,)
    second.close()


def open_database(node):
    """Makes the calls of LMDB."""
    lock = (node / "lock.mdb").open("a+b")
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
    except OSError:
        fcntl.lockf(lock, fcntl.LOCK_SH, 1)
    data = (node / "data.mdb").open("a+b", buffering=0)
    fcntl.lockf(lock, fcntl.LOCK_SH, 1)
    return lock, data


def test_only_the_first_mount_writes_a_database_that_is_locked_like_lmdb(mounts, nodes):
    first = open_database(nodes[0])
    second = open_database(nodes[1])
    first[1].write(b"first")
    assert os.pread(second[1].fileno(), 9, 0) == b"first"
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        second[1].write(b"second")
    assert "data.mdb" in mounts[1].output()
    for file in first + second:
        file.close()
    again = open_database(nodes[1])
    again[1].write(b"second")
    for file in again:
        file.close()


def test_second_mount_cannot_open_a_database_that_the_first_has_written(nodes):
    first = open_database(nodes[0])
    first[1].write(b"first")
    with (
        (nodes[1] / "lock.mdb").open("r+b") as lock,
        pytest.raises(OSError, match=os.strerror(errno.EIO)),
    ):
        fcntl.lockf(lock, fcntl.LOCK_SH, 1)
    for file in first:
        file.close()
    for file in open_database(nodes[1]) + open_database(nodes[0]):
        file.close()


def test_reader_on_a_second_mount_loses_its_cached_pages_after_a_commit(nodes):
    (nodes[0] / "data.mdb").write_bytes(b"old")
    files = open_database(nodes[0]) + open_database(nodes[1])
    with (
        (nodes[1] / "data.mdb").open("rb") as data,
        mmap.mmap(data.fileno(), 0, access=mmap.ACCESS_READ) as pages,
        open(os.memfd_create("sink"), "wb", buffering=0) as sink,
    ):

        def copy_pages(seconds):
            # A system call gets EFAULT where the program itself would get SIGBUS.
            for _ in range(10 * seconds):
                sink.write(pages)
                time.sleep(0.1)

        copy_pages(2)
        files[1].write(b"new")
        os.fsync(files[1].fileno())
        with pytest.raises(OSError, match=os.strerror(errno.EFAULT)):
            copy_pages(30)
    for file in files:
        file.close()


def test_second_mount_sees_the_lock_file_that_the_first_has_set_up(nodes):
    with (nodes[0] / "lock.mdb").open("w+b") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX, 1)
        lock.truncate(8192)
        with mmap.mmap(lock.fileno(), 0) as table:
            table[:5] = b"magic"
            fcntl.lockf(lock, fcntl.LOCK_SH, 1)
            with (nodes[1] / "lock.mdb").open("r+b") as other:
                assert other.read(5) == b"magic"


def test_second_mount_gets_no_page_of_a_changed_database_even_after_a_replacement(cluster, nodes):
    mount = cluster.mount_at(cluster.folder / "second")
    node = mount.point / nodes[0].name
    (nodes[0] / "data.mdb").write_bytes(b"old")
    files = open_database(nodes[0]) + open_database(node)
    # Each reader locks the byte of its process id. Another process must not end the refusal.
    fcntl.lockf(files[2], fcntl.LOCK_EX, 1, os.getpid())
    run_ranks(lambda _rank, node, _barrier: len(open_database(node)), [node])
    worker = mount.serving_pid
    harness.under_test().run("mount", "--replace", mount.point)
    mount.wait_for_successor(worker)
    assert (node / "data.mdb").read_bytes() == b"old"
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        files[3].write(b"second")
    files[1].write(b"new")
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (node / "data.mdb").read_bytes()
    for file in files:
        file.close()
    assert (node / "data.mdb").read_bytes() == b"oldnew"
    mount.kill()
