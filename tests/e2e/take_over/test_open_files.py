"""What programs have open, cached and locked goes on, and a crash reports exactly its losses."""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import signal
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest

from .support import LARGE, OLD_KERNEL, errno_of, is_locked, replace

BYTES = random.Random(1).randbytes(5 << 20)
SYS_PIDFD_GETFD = 438
FUSE_NOTIFY_INVAL_INODE = 2


def test_readers_mappings_and_unlinked_files_go_on(mount, other, restart):
    for name in ("read", "unlinked here", "unlinked there"):
        (other / name).write_bytes(BYTES)
    (other / ".snap/first").mkdir()
    (other / ".snap/second").mkdir()
    os.stat(mount.point / ".snap/first")
    names = ["read", "unlinked here", "unlinked there", ".snap/second/read"]
    files = [os.open(mount.point / name, os.O_RDONLY) for name in names]
    mapping = mmap.mmap(files[0], 0, prot=mmap.PROT_READ)
    os.unlink(mount.point / "unlinked here")
    os.unlink(other / "unlinked there")
    restart(mount)
    restart(mount)
    (other / ".snap/first").rmdir()
    assert mapping[:] == BYTES
    mapping.close()
    for file in files:
        assert os.pread(file, len(BYTES), 0) == BYTES
        os.close(file)


def test_reader_sees_an_earlier_overwrite_that_kept_the_mtime(mount, other, restart):
    def overwrite(content):
        with open(other / "weights", "r+b") as file:
            file.write(content)
        os.utime(other / "weights", (7, 7))

    (other / "weights").write_bytes(LARGE)
    overwrite(b"old")
    with open(mount.point / "weights", "rb", buffering=0) as reader:
        assert os.pread(reader.fileno(), 3, 0) == b"old"
        overwrite(b"new")
        restart(mount)
        assert os.pread(reader.fileno(), 3, 0) == b"new"


def test_open_file_of_a_deleted_snapshot_is_stale_and_reports_no_loss(mount, other, restart):
    (other / "file").write_bytes(BYTES)
    (other / ".snap/first").mkdir()
    file = os.open(mount.point / ".snap/first/file", os.O_RDONLY)
    (other / ".snap/first").rmdir()
    for _ in range(2):
        restart(mount)
        assert errno_of(os.pread, file, 4096, 4 << 20) == errno.ESTALE
    os.close(file)
    assert "lost" not in mount.output()


@pytest.mark.parametrize("kernel", [{}, OLD_KERNEL], ids=["new-kernel", "old-kernel"])
def test_mount_of_a_large_machine_is_replaced_under_many_writers(start, other, kernel):
    mount = start(env={"PANDO_CORES": "200", **kernel})
    assert "\npando_fuse_threads 32\n" in os.getxattr(mount.point, "pando.metrics").decode()
    paths = [mount.point / str(number) for number in range(32)]
    with ThreadPoolExecutor(32) as pool:
        writes = [pool.submit(path.write_bytes, BYTES[: 1 << 20]) for path in paths]
        replace(mount)
    assert [write.result() for write in writes] == [1 << 20] * 32
    assert all((other / path.name).read_bytes() == BYTES[: 1 << 20] for path in paths)


def test_crash_while_the_kernel_copies_a_large_write_fails_no_call(start):
    # Each of the many threads gets its first large write soon after the worker has started.
    mount = start(env={"PANDO_CORES": "200"})
    stop = threading.Event()

    def write():
        with open(mount.point / "f", "wb", buffering=0) as file:
            while not stop.is_set():
                os.pwrite(file.fileno(), BYTES[: 1 << 20], 0)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for round_ in range(20):
                time.sleep(0.005 + round_ / 1000)
                mount.crash()
        finally:
            stop.set()
    writer.result()


def test_listing_goes_on_while_its_names_are_removed(mount, restart):
    (mount.point / "d").mkdir()
    for number in range(400):
        (mount.point / f"d/{number:0200}").touch()
    for count, entry in enumerate(os.scandir(mount.point / "d")):
        os.unlink(entry.path)
        if count in (10, 200):
            restart(mount)
    assert os.listdir(mount.point / "d") == []


def test_held_and_awaited_locks_go_on(mount, other, restart):
    (other / "lock").touch()
    waiter = ["flock", mount.point / "lock", "true"]
    with open(mount.point / "lock") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        waiting = subprocess.Popen(waiter)
        # The mount is the lock's home at first, and the shard after the other mount has asked.
        for _ in range(2):
            restart(mount)
            assert is_locked(mount.point / "lock") and is_locked(other / "lock")
        assert waiting.poll() is None
    assert waiting.wait(30) == 0
    harness.wait_until("a free lock", lambda: not is_locked(other / "lock"), 10)


def test_cached_names_and_attributes_are_dropped_and_inner_mounts_stay(mount, other, restart):
    (other / "inner").mkdir()
    (other / "grows").touch()
    (other / "moves").touch()
    subprocess.run(["mount", "-t", "tmpfs", "none", mount.point / "inner"], check=True)
    names = [mount.point / name for name in ("grows", "moves", "moved")]
    without_handle = os.open(names[0], os.O_PATH)
    for _ in range(5):
        assert [name.exists() for name in names] == [True, True, False]
        time.sleep(0.05)
    restart(mount)
    (other / "grows").write_text("abc")
    (other / "moves").rename(other / "moved")
    assert os.fstat(without_handle).st_size == 3
    os.close(without_handle)
    assert [name.exists() for name in names] == [True, False, True]
    assert names[0].stat().st_size == 3
    subprocess.run(["umount", mount.point / "inner"], check=True)


def test_file_that_the_kernel_reads_from_the_cache_can_be_opened_again(start, other, restart, up):
    (other / "f").write_bytes(BYTES)
    mount = start("-o", "ro", "--local-cache", up.folder / f"cache-{other.name}")
    harness.run("warm", mount.point / "f")
    with open(mount.point / "f", "rb") as first:
        restart(mount)
        assert (mount.point / "f").read_bytes() == first.read() == BYTES
    (other / "f").write_bytes(BYTES[::-1])
    assert (mount.point / "f").read_bytes() == BYTES[::-1]


@pytest.mark.parametrize("size", [10, 100_000, len(BYTES)])
def test_replacement_publishes_no_half_file(mount, other, size):
    (other / "latest").write_text("old")
    with open(mount.point / "latest", "w+b", buffering=0) as file:
        for _ in range(2):
            file.write(BYTES[:size])
            replace(mount)
            assert (other / "latest").read_text() == "old"
        assert os.pread(file.fileno(), size, size) == BYTES[:size]
    assert (other / "latest").read_bytes() == BYTES[:size] * 2


@pytest.mark.parametrize("size", [1, 100_000, 9 << 20])
@pytest.mark.parametrize("flags", [os.O_TRUNC, os.O_APPEND, 0])
def test_writes_survive_crashes_and_replacements(mount, other, flags, size):
    (other / "log").write_text("old")
    log = os.open(mount.point / "log", os.O_WRONLY | flags)
    parts = [random.Random(seed).randbytes(size) for seed in range(4)]
    crash = harness.Mount.crash
    for part, restart in zip(parts, (crash, crash, replace, crash), strict=True):
        os.write(log, part)
        restart(mount)
    os.close(log)
    assert (other / "log").read_bytes() == b"old" * (flags == os.O_APPEND) + b"".join(parts)


def test_lost_buffers_fail_only_the_files_with_unsaved_bytes(mount, other):
    for name in ("replaced", "log"):
        (other / name).write_text("old")
    saved = os.open(mount.point / "saved", os.O_WRONLY | os.O_CREAT)
    replaced = os.open(mount.point / "replaced", os.O_WRONLY | os.O_TRUNC)
    log = os.open(mount.point / "log", os.O_WRONLY | os.O_APPEND)
    os.write(saved, b"1")
    os.fsync(saved)
    os.write(replaced, LARGE)
    os.write(log, LARGE)
    mount.crash_and_lose_buffers()
    written = [errno_of(os.write, file, b"2") for file in (saved, replaced, log)]
    assert written == [None, errno.EIO, None]
    assert errno_of(os.ftruncate, replaced, 1) == errno.EIO
    for call in (os.fsync, os.fsync, os.close):
        replace(mount)
        results = [errno_of(call, file) for file in (saved, replaced, log)]
        assert results == [None, errno.EIO, errno.EIO]
    contents = [(other / name).read_text() for name in ("saved", "replaced", "log")]
    assert contents == ["12", "old", "old2"]
    assert errno_of(os.rename, mount.point / "replaced", mount.point / "good") == errno.EIO
    (mount.point / "replaced").write_text("new")
    os.rename(mount.point / "replaced", mount.point / "good")


@pytest.mark.parametrize("flags", [os.O_SYNC, os.O_DSYNC, os.O_SYNC | os.O_APPEND, 0])
def test_synchronous_write_is_saved_when_it_returns(mount, other, flags):
    file = os.open(mount.point / "f", os.O_WRONLY | os.O_CREAT | flags)
    os.pwritev(file, [LARGE], 0, 0 if flags else os.RWF_DSYNC)
    mount.crash_and_lose_buffers()
    os.close(file)
    assert (other / "f").read_bytes() == LARGE


def test_refused_replacement_keeps_its_error_and_can_begin_again(up, mount, other, restart):
    (other / "f").write_text("old")
    harness.run("quota", "set", "--meta", up.address, f"/{other.name}", "--bytes", "1M")
    file = os.open(mount.point / "f", os.O_WRONLY | os.O_TRUNC)
    errno_of(os.write, file, BYTES)
    assert errno_of(os.fsync, file) == errno.EDQUOT
    for _ in range(2):
        restart(mount)
        assert errno_of(os.pwrite, file, b"x", 0) == errno.EDQUOT
        assert errno_of(os.fsync, file) == errno.EDQUOT
    assert (other / "f").read_text() == "old"
    os.ftruncate(file, 0)
    os.pwrite(file, b"new", 0)
    os.close(file)
    assert (other / "f").read_text() == "new"


def test_loss_of_an_inherited_log_does_not_stop_checkpoints(mount):
    log = os.open(mount.point / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    replace(mount)
    os.write(log, LARGE)
    mount.crash_and_lose_buffers()
    (mount.point / "partial").mkdir()
    (mount.point / "partial").rename(mount.point / "step-1")
    assert errno_of(os.close, log) == errno.EIO


@pytest.mark.parametrize("name", ["mkdir", "create", "link", "rename", "unlink", "append"])
def test_change_between_its_commit_and_its_reply_happens_once(up, mount, other, name):
    (other / "f").touch()
    old, new = mount.point / "f", mount.point / "new"
    file = os.open(old, os.O_WRONLY | os.O_APPEND)
    if name == "append":
        os.write(file, b"x")
    call, expected = {
        "mkdir": (new.mkdir, ["f", "new"]),
        "create": (lambda: new.touch(exist_ok=False), ["f", "new"]),
        "link": (lambda: os.link(old, new), ["f", "new"]),
        "rename": (lambda: old.rename(new), ["new"]),
        "unlink": (old.unlink, []),
        "append": (lambda: os.fsync(file), ["f"]),
    }[name]
    # The paused server would not answer a lookup.
    for _ in range(5):
        assert old.exists() and not new.exists()
        time.sleep(0.05)
    with ThreadPoolExecutor() as pool:
        up.process.pause()
        change = pool.submit(call)
        time.sleep(0.3)
        mount.pause()
        up.process.resume()
        time.sleep(0.3)
        mount.crash()
        change.result()
    assert os.fstat(file).st_size == (name == "append")
    os.close(file)
    assert sorted(os.listdir(other)) == expected


@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR], ids=["write", "read and write"])
@pytest.mark.parametrize("size", [1, 3], ids=["shrunk", "grown"])
def test_seek_during_a_crash_finds_the_end_that_another_mount_has_set(mount, other, access, size):
    (other / "f").write_text("ab")
    file = os.open(mount.point / "f", access)
    # The mount gets a lease on the directory, under which the kernel caches the size.
    for _ in range(5):
        assert (mount.point / "f").stat().st_size == 2
        time.sleep(0.05)
    os.truncate(other / "f", size)
    mount.pause()
    with ThreadPoolExecutor() as pool:
        seek = pool.submit(os.lseek, file, 0, os.SEEK_END)
        time.sleep(0.2)
        mount.crash()
        assert seek.result() == size
    os.close(file)


@pytest.mark.parametrize("has_reader", [False, True], ids=["alone", "beside a cached reader"])
@pytest.mark.parametrize("crashes", [0, 1])
def test_seek_finds_the_end_after_another_mount_has_truncated(mount, other, has_reader, crashes):
    path = mount.point / "f"
    path.write_text("a")
    with open(path, "r+b", buffering=0) as file, open(path if has_reader else os.devnull) as reader:
        reader.read()
        file.write(bytes(100))
        os.fsync(file.fileno())
        for _ in range(crashes):
            mount.crash()
        os.truncate(other / "f", 50)
        assert file.seek(0, os.SEEK_END) == 50


def drop_attributes(mount, inode):
    """Sends the kernel a notification in the name of the mount's worker."""
    worker = mount.serving_pid
    links = Path(f"/proc/{worker}/fd").iterdir()
    number = next(int(link.name) for link in links if os.readlink(link) == "/dev/fuse")
    process = os.pidfd_open(worker)
    device = ctypes.CDLL(None).syscall(SYS_PIDFD_GETFD, process, number, 0)
    os.write(device, struct.pack("IiQQqq", 40, FUSE_NOTIFY_INVAL_INODE, 0, inode, -1, 0))
    os.close(device)
    os.close(process)


def seek_with_ignored_reply(mount, other, access, go_on):
    (other / "f").write_bytes(bytes(100))
    file = os.open(mount.point / "f", access)
    inode = os.fstat(file).st_ino
    os.truncate(other / "f", 50)
    mount.pause()
    with ThreadPoolExecutor() as pool:
        seek = pool.submit(os.lseek, file, 0, os.SEEK_END)
        time.sleep(0.2)
        drop_attributes(mount, inode)
        go_on(mount)
    os.close(file)
    return seek.result()


@pytest.mark.parametrize("access", [os.O_RDONLY, os.O_WRONLY, os.O_RDWR], ids=["r", "w", "rw"])
@pytest.mark.parametrize("go_on", [harness.Mount.resume, harness.Mount.crash])
def test_seek_finds_a_truncation_although_its_reply_is_ignored(mount, other, access, go_on):
    assert seek_with_ignored_reply(mount, other, access, go_on) == 50


class MountInPidNamespace(harness.Mount):
    """Its process is `unshare`, whose child is the keeper."""

    def workers(self):
        def children(pid):
            return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()

        return [int(worker) for keeper in children(self.pid) for worker in children(keeper)]


@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
@pytest.mark.parametrize("capability", ["+dac_read_search", "-dac_read_search"])
def test_seek_of_an_invisible_caller_finds_a_truncation(up, other, capability):
    point = up.folder / f"hidden-{other.name}"
    command = up.program.command("mount", f"{up.address}/{other.name}", point)
    unshare = ["setpriv", f"--bounding-set={capability}", "unshare", "--pid", "--kill-child"]
    mount = MountInPidNamespace([*unshare, *command], up.logs / f"{point.name}.log", point)
    mount.start()
    try:
        assert seek_with_ignored_reply(mount, other, os.O_RDWR, harness.Mount.resume) == 50
    finally:
        mount.kill()


def test_setting_the_size_keeps_the_last_byte_of_a_mapping(mount, other):
    with open(mount.point / "f", "w+b", buffering=0) as file:
        file.write(b"aa")
        os.fsync(file.fileno())
        with mmap.mmap(file.fileno(), 2) as mapping:
            mapping[1:] = b"b"
            fcntl.flock(file, fcntl.LOCK_EX)
            assert mapping[:] == b"ab"
    assert (other / "f").read_bytes() == b"ab"


def test_quick_kills_of_waiting_successors_lose_nothing(up, mount, other):
    with open(mount.point / "f", "wb", buffering=0) as file:
        file.write(b"kept")
        up.process.pause()
        try:
            for _ in range(12):
                worker = mount.serving_pid
                os.kill(worker, signal.SIGKILL)
                while mount.serving_pid in (worker, mount.pid):
                    mount.check_alive()
                time.sleep(0.1)
        finally:
            up.process.resume()
    assert (other / "f").read_text() == "kept"


def test_locked_file_fails_if_the_session_has_expired():
    fast = {"PANDO_TIME_SCALE": "5"}
    with harness.up(env=fast) as up, up.mount_service(env=fast) as mount:
        (up.mount / "lock").write_text("x")
        locked, plain = (os.open(mount.point / "lock", os.O_RDWR) for _ in range(2))
        fcntl.flock(locked, fcntl.LOCK_EX)
        mount.pause()
        with open(up.mount / "lock") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
        mount.crash()
        assert errno_of(os.write, locked, b"y") == errno.EIO
        assert errno_of(fcntl.flock, locked, fcntl.LOCK_EX) == errno.EIO
        assert os.read(plain, 1) == b"x"
        assert [errno_of(os.close, file) for file in (locked, plain)] == [errno.EIO, None]
