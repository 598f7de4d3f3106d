"""Programs on several mounts that have one file open at the same time."""

import errno
import mmap
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import harness
import pytest

from .ranks import metadata_requests, run_ranks


@pytest.mark.parametrize("append", [0, os.O_APPEND])
def test_truncation_spares_what_another_mount_writes_after_it(nodes, append):
    (nodes[0] / "out").write_bytes(b"old" * 100_000)
    first = os.open(nodes[0] / "out", os.O_WRONLY | os.O_TRUNC | append)
    os.write(first, b"A" * 10)
    second = os.open(nodes[1] / "out", os.O_WRONLY | append)
    os.pwrite(second, b"B" * 10, 10)
    os.close(second)
    os.close(first)
    assert (nodes[2] / "out").read_bytes() == b"A" * 10 + b"B" * 10


def overwrite(stack, path, offset):
    """Leaves an uncommitted write within the file."""
    file = stack.enter_context(path.open("r+b", buffering=0))
    os.pwrite(file.fileno(), b"new", offset)
    return file


def test_stat_sees_the_time_of_an_overwrite_on_another_mount(nodes):
    (nodes[0] / "out").write_bytes(b"old" * 100_000)
    os.utime(nodes[0] / "out", (7, 7))
    with ExitStack() as stack:
        overwrite(stack, nodes[0] / "out", 0)
        assert (nodes[1] / "out").stat().st_mtime > 7


@pytest.mark.parametrize("writers", [[0], [0, 2], [0, 1], [1, 0], [2, 1, 0]])
def test_close_undoes_no_later_change_of_attributes_on_another_mount(nodes, writers):
    (nodes[0] / "out").write_bytes(b"old" * 100_000)
    with ExitStack() as stack:
        files = [overwrite(stack, nodes[rank] / "out", 100_000 * rank) for rank in writers]
        os.chmod(files[0].fileno(), 0o600)
        overwrite(stack, nodes[0] / "out", 10)
        os.chmod(nodes[1] / "out", 0o640)
        os.utime(nodes[1] / "out", (7, 7))
    for node in nodes:
        found = (node / "out").stat()
        assert (found.st_mode & 0o777, found.st_mtime) == (0o640, 7)


@pytest.mark.parametrize(
    "step",
    [
        lambda file, path: None,
        lambda file, path: os.fstat(file),
        lambda file, path: [entry.stat() for entry in os.scandir(path.parent)],
        lambda file, path: os.fchmod(file, 0o600),
        lambda file, path: os.truncate(path, 300_000),
    ],
    ids=["nothing", "fstat", "listing", "fchmod", "truncate"],
)
@pytest.mark.parametrize("keeps_mtime", [True, False])
def test_reader_sees_an_overwrite_of_the_same_size(nodes, step, keeps_mtime):
    (nodes[0] / "weights").write_bytes(b"old" * 100_000)
    os.utime(nodes[0] / "weights", (7, 7))
    with (nodes[1] / "weights").open("rb", buffering=0) as reader:
        assert reader.read() == b"old" * 100_000
        with ExitStack() as stack:
            overwrite(stack, nodes[0] / "weights", 0)
        if keeps_mtime:
            os.utime(nodes[0] / "weights", (7, 7))
        step(reader.fileno(), nodes[1] / "weights")
        assert os.pread(reader.fileno(), 6, 0) == b"newold"


@pytest.mark.parametrize(
    "call",
    [lambda file: os.pread(file, 8, 0), lambda file: os.fchmod(file, 0o644)],
    ids=["pread", "fchmod"],
)
def test_reader_sees_each_overwrite_while_another_thread_uses_the_file(nodes, call):
    (nodes[0] / "counter").write_bytes(bytes(65_536))
    is_over = threading.Event()

    def repeat(file):
        while not is_over.wait(0.0002):
            call(file)

    with ExitStack() as stack:
        writer = stack.enter_context((nodes[0] / "counter").open("r+b", buffering=0)).fileno()
        reader = stack.enter_context((nodes[1] / "counter").open("rb", buffering=0)).fileno()
        repeating = stack.enter_context(ThreadPoolExecutor(1)).submit(repeat, reader)
        stack.callback(is_over.set)
        for number in range(300):
            os.pwrite(writer, number.to_bytes(8, "big") * 8192, 0)
            assert int.from_bytes(os.pread(reader, 8, 0), "big") == number
    repeating.result()


@pytest.mark.parametrize("stride", [0, 512], ids=["overwrite", "growth"])
def test_reader_sees_each_write_while_its_own_mount_commits(nodes, stride):
    (nodes[0] / "counters").write_bytes(bytes(512))
    is_over = threading.Event()

    def poll(file):
        while not is_over.wait(0.001):
            os.pread(file, 8, 0)

    def count(writer, reader, start):
        for number in range(1, 500):
            offset = start + number * stride
            os.pwrite(writer, number.to_bytes(8, "big"), offset)
            assert int.from_bytes(os.pread(reader, 8, offset), "big") == number
            time.sleep(number % 5 / 1000)

    with ExitStack() as stack:
        paths = [node / "counters" for node in nodes[:2]]
        writers = [stack.enter_context(path.open("r+b", buffering=0)).fileno() for path in paths]
        readers = [stack.enter_context(path.open("rb", buffering=0)).fileno() for path in paths]
        threads = stack.enter_context(ThreadPoolExecutor(4))
        stack.callback(is_over.set)
        polls = threads.map(poll, readers)
        list(threads.map(count, writers, reversed(readers), [0, 256]))
    list(polls)


STORE_UNTIL_INPUT_ENDS = """
import mmap, select, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
    print(flush=True)
    while not select.select([sys.stdin], [], [], 0.0001)[0]:
        mapping[0] = (mapping[0] + 1) % 256
"""


def test_mapped_page_undoes_no_write_that_waits_for_its_lease(nodes):
    path = nodes[0] / "table"
    path.write_bytes(bytes(65_536))
    command = [sys.executable, "-c", STORE_UNTIL_INPUT_ENDS, path]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        stack.enter_context(subprocess.Popen(command, **pipes)).stdout.readline()
        writer = stack.enter_context(path.open("r+b", buffering=0)).fileno()
        reader = stack.enter_context((nodes[1] / "table").open("rb", buffering=0)).fileno()
        for offset in range(1, 301):
            os.pwrite(writer, b"w", offset)
            os.pread(reader, 1, offset)
    assert (nodes[2] / "table").read_bytes()[1:301] == b"w" * 300


def test_new_mode_on_another_mount_does_not_break_a_replacement(nodes):
    (nodes[0] / "model").write_bytes(b"old")
    with (nodes[0] / "model").open("wb", buffering=0) as model:
        model.write(b"header\0")
        os.chmod(nodes[1] / "model", 0o640)
        assert (nodes[2] / "model").read_bytes() == b"old"
    assert (nodes[2] / "model").stat().st_mode & 0o777 == 0o640


def test_truncation_right_after_a_refused_msync_ends_the_damage(nodes):
    harness.run("quota", "set", nodes[0], "--bytes", "100K")
    for name, fitting in (("refused", b""), ("partly-refused", b"x")):
        descriptor = os.open(nodes[0] / name, os.O_RDWR | os.O_CREAT)
        os.ftruncate(descriptor, 400_000)
        os.fsync(descriptor)
        with mmap.mmap(descriptor, 0) as mapping:
            mapping[: len(fitting)] = fitting
            mapping[100_000:] = b"x" * 300_000
            with pytest.raises(OSError, match="quota"):
                mapping.flush()
            os.truncate(nodes[1] / name, 0)
        with pytest.raises(OSError, match="quota"):
            os.close(descriptor)
        (nodes[1] / name).rename(nodes[1] / "published")


def test_reader_does_not_break_a_replacement(nodes):
    (nodes[0] / "model").write_bytes(b"old")
    with (nodes[0] / "model").open("wb", buffering=0) as model:
        for part in (b"header", bytes(range(256)), b"a last line\n"):
            model.write(part)
            time.sleep(0.6)
            assert [(node / "model").read_bytes() for node in nodes[1:]] == [b"old", b"old"]
    assert (nodes[1] / "model").read_bytes().startswith(b"header")


def test_log_that_replaces_an_old_one_can_be_followed(nodes):
    (nodes[0] / "log").write_text("the last run\n")
    with (nodes[0] / "log").open("w", buffering=1) as log:
        log.write("step 1\n")
        time.sleep(1.1)
        with (nodes[1] / "log").open() as follower:
            assert follower.read() == "step 1\n"
            log.write("step 2\n")
            assert follower.read() == "step 2\n"


def test_follower_on_a_mount_that_appends_gets_each_line_once(nodes):
    def append(rank, node, barrier):
        seen = b""
        with (node / "log").open("ab", 0) as log, (node / "log").open("rb", 0) as follower:
            barrier()
            for step in range(200):
                log.write(b"rank %d step %d\n" % (rank, step))
                seen += follower.read()
            barrier()
            return seen + follower.read()

    seen = run_ranks(append, nodes)
    whole = (nodes[0] / "log").read_bytes()
    assert len(set(whole.splitlines())) == 600
    assert seen == [whole] * 3


def test_mapped_file_is_complete_once_its_writer_has_unmapped_it(nodes):
    for number in range(20):
        with (nodes[0] / f"array-{number}").open("w+b") as file:
            file.truncate(100_000)
            array = mmap.mmap(file.fileno(), 0)
        array[:] = b"x" * 100_000
        array.close()
        assert (nodes[1] / f"array-{number}").read_bytes() == b"x" * 100_000


@pytest.mark.parametrize(
    ("publish", "source", "target", "published"),
    [
        (os.rename, "step/array", "array", "array"),
        (os.link, "step/array", "array", "array"),
        (os.rename, "step", "done", "done/array"),
    ],
)
def test_published_file_has_the_stores_into_its_mapping(nodes, publish, source, target, published):
    (nodes[0] / "step").mkdir()
    with ExitStack() as stack:
        arrays = []
        for name in ("step/array", "other"):
            with (nodes[0] / name).open("w+b") as file:
                file.truncate(100_000)
                arrays.append(stack.enter_context(mmap.mmap(file.fileno(), 0)))
            arrays[-1][:] = b"x" * 100_000
        publish(nodes[0] / source, nodes[0] / target)
        assert (nodes[1] / published).read_bytes() == b"x" * 100_000
        assert (nodes[1] / "other").read_bytes() == bytes(100_000)
        arrays[0][:] = b"y" * 100_000
    assert (nodes[1] / published).read_bytes() == b"y" * 100_000


def test_ranks_write_the_columns_of_a_table_again_and_again(nodes):
    def write_columns_and_header(rank, directory, barrier):
        for run in range(3):
            file = os.open(directory / "table", os.O_RDWR | os.O_CREAT)
            for cell in range(rank, 1200, 3):
                os.pwrite(file, b"%08d" % cell, 300 + 8 * cell)
            barrier()
            os.pwrite(file, b"%d" % run * 100, 100 * rank)
            barrier()
            os.close(file)

    run_ranks(write_columns_and_header, nodes)
    cells = b"".join(b"%08d" % cell for cell in range(1200))
    assert (nodes[0] / "table").read_bytes() == b"2" * 300 + cells


def test_mapping_beyond_its_page_copies_survives_an_overwrite_of_its_segments(cluster, nodes):
    size = 24 << 20
    small = cluster.mount_at(cluster.folder / "small", "--memory-max", "64M")
    with (nodes[0] / "array").open("w+b", buffering=0) as other:
        other.write(b"." * size)
        path = small.point / nodes[0].name / "array"
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as array:
            assert array.find(b"B") == -1
            os.pwrite(other.fileno(), b"B" * size, 0)
            os.fsync(other.fileno())
            cluster.program.run("gc", cluster.address)
            array[::4096] = b"A" * (size // 4096)
            array.flush()
    small.kill()
    assert (nodes[2] / "array").read_bytes().count(b"A" + b"B" * 4095) == size // 4096


def test_dirty_page_that_no_other_mount_has_changed_survives_a_crash(cluster, nodes):
    mount = cluster.mount_at(cluster.folder / "crashing")
    (nodes[0] / "array").write_bytes(b"." * 16384)
    path = mount.point / nodes[0].name / "array"
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as array:
        array[:2] = b"AA"
        array.flush()
        array[2:4] = b"aa"
        with (nodes[1] / "array").open("r+b") as other:
            os.pwrite(other.fileno(), b"BBBB", 16380)
        mount.crash()
        array.flush()
    mount.kill()
    assert (nodes[2] / "array").read_bytes() == b"AAaa" + b"." * 16376 + b"BBBB"


@pytest.mark.parametrize(
    ("restart", "theirs"), [("replace", b"BBBB"), ("crash", b"BBBB"), ("crash", bytes(4))]
)
def test_dirty_page_from_before_a_take_over_is_merged_with_another_mount(
    cluster, nodes, restart, theirs
):
    mount = cluster.mount_at(cluster.folder / f"{restart}-{theirs.hex()}")
    (nodes[0] / "array").write_bytes(bytes(4) + b"." * 8)
    file = os.open(mount.point / nodes[0].name / "array", os.O_RDWR)
    array = mmap.mmap(file, 0)
    array[:4] = b"AAAA"
    with (nodes[1] / "array").open("r+b") as other:
        os.pwrite(other.fileno(), theirs, 8)
    if restart == "replace":
        worker = mount.serving_pid
        harness.under_test().run("mount", "--replace", mount.point)
        mount.wait_for_successor(worker)
    else:
        mount.crash()
    array.flush()
    assert (nodes[2] / "array").read_bytes() == b"AAAA...." + theirs
    array.close()
    os.close(file)
    mount.kill()


@pytest.mark.parametrize("size", [0, 300, 200_000])
def test_frozen_writer_delays_others_briefly_and_overwrites_nothing(cluster, nodes, size):
    frozen = cluster.mount_at(cluster.folder / f"frozen-{size}")
    names = ["overlapping", "apart"]
    for name in names:
        (nodes[0] / name).write_bytes(b"." * size)
    files = [os.open(frozen.point / nodes[0].name / name, os.O_WRONLY) for name in names]
    for file in files:
        os.pwrite(file, b"early", 0)
    frozen.pause()
    try:
        for name, offset in zip(names, [0, 100], strict=True):
            with (nodes[1] / name).open("r+b") as file:
                os.pwrite(file.fileno(), b"later", offset)
    finally:
        frozen.resume()
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        os.close(files[0])
    os.close(files[1])
    assert (nodes[2] / "overlapping").read_bytes()[:5] == b"later"
    apart = (nodes[2] / "apart").read_bytes()
    assert (apart[:5], apart[100:105]) == (b"early", b"later")
    frozen.kill()


def test_file_of_one_mount_costs_no_request_for_its_lease(mounts, nodes):
    paths = [nodes[0] / f"file-{number}" for number in range(300)]
    os.listdir(nodes[1])

    def requests_for(work):
        before = metadata_requests(mounts[0])
        for path in paths:
            work(path)
        return (metadata_requests(mounts[0]) - before) / len(paths)

    def update(path):
        with path.open("r+b", buffering=0) as file:
            for offset in range(20):
                os.pwrite(file.fileno(), os.pread(file.fileno(), 1, offset + 1), offset)

    # Without write leases, each of these costs three requests.
    assert requests_for(lambda path: path.write_text("a" * 50)) < 3.2
    time.sleep(2.5)
    requests_for(lambda path: path.read_text())
    assert requests_for(lambda path: path.write_text("b" * 50)) < 2.5
    assert requests_for(update) < 3.2


def test_rewriting_all_files_of_a_directory_costs_little_more_than_their_commits(mounts, nodes):
    paths = [nodes[0] / f"file-{number:03}" for number in range(300)]
    os.listdir(nodes[1])
    requests = []
    for text in "abcd":
        before = metadata_requests(mounts[0])
        for path in paths:
            file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            os.write(file, text.encode())
            os.close(file)
        requests.append(metadata_requests(mounts[0]) - before)
    assert sum(requests[1:]) < 1.5 * 3 * len(paths), requests
    assert {(nodes[1] / path.name).read_text() for path in paths} == {"d"}


@pytest.mark.parametrize("changer", [0, 1])
def test_fstat_of_a_reopened_file_shows_each_change(nodes, changer):
    os.listdir(nodes[1])
    time.sleep(2.5)
    changes = [
        (lambda path: path.chmod(0o600), "st_mode", 0o100600),
        (lambda path: os.utime(path, (5, 5)), "st_mtime", 5),
        (lambda path: os.truncate(path, 1), "st_size", 1),
        (lambda path: os.link(path, f"{path}.link"), "st_nlink", 2),
        (lambda path: path.unlink(), "st_nlink", 0),
    ]
    for number, (change, field, value) in enumerate(changes):
        (nodes[0] / str(number)).write_text("text")
        with (nodes[0] / str(number)).open("r+b") as file:
            change(nodes[changer] / str(number))
            assert getattr(os.fstat(file.fileno()), field) == value


def test_overlay_can_have_its_upper_layer_on_a_mount(nodes, tmp_path):
    if os.geteuid() != 0 or "overlay" not in Path("/proc/filesystems").read_text():
        pytest.skip("needs root and overlayfs")
    for layer in ("lower", "upper", "work"):
        (nodes[0] / layer).mkdir()
    (nodes[0] / "lower/old").write_text("text")
    options = ",".join(f"{layer}dir={nodes[0] / layer}" for layer in ("lower", "upper", "work"))
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", tmp_path], check=True)
    try:
        (tmp_path / "old").rename(tmp_path / "new")
        assert os.listdir(tmp_path) == ["new"]
    finally:
        subprocess.run(["umount", tmp_path], check=True)
    assert sorted(os.listdir(nodes[1] / "upper")) == ["new", "old"]
    assert (nodes[1] / "upper/old").is_char_device()


def test_copy_and_seek_see_what_another_mount_writes_after_the_open(nodes):
    (nodes[0] / "source").write_bytes(b"old")
    with (
        (nodes[1] / "source").open("rb") as source,
        (nodes[1] / "copy").open("wb") as copy,
        (nodes[0] / "source").open("r+b") as writer,
    ):
        os.pwrite(writer.fileno(), b"new", 0)
        assert os.copy_file_range(source.fileno(), copy.fileno(), 3) == 3
        os.pwrite(writer.fileno(), b"far", 1 << 20)
        assert os.lseek(source.fileno(), 1 << 19, os.SEEK_DATA) == 1 << 20
    assert (nodes[1] / "copy").read_bytes() == b"new"
