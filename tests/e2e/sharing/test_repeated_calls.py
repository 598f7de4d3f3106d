"""A mount that repeats its calls needs few requests, and still sees the changes of others."""

import errno
import os
import re
import subprocess
from pathlib import Path

import harness
import pytest

from .ranks import metadata_requests

FILES = 600


def kernel_requests(mount):
    page = os.getxattr(mount.point, "pando.metrics").decode()
    counts = re.findall(r"^pando_operation_seconds_count\S* (\d+)$", page, re.MULTILINE)
    return sum(map(int, counts))


def sizes(folder):
    """As `ls -l` gets them."""
    found = {}
    for entry in os.scandir(folder):
        found[entry.name] = entry.stat().st_size
        with pytest.raises(OSError, match="No data"):
            os.getxattr(entry.path, "system.posix_acl_access")
    return found


def wait_for_lease(mount, path):
    """A directory that another mount has just changed has none."""

    def is_cached():
        before = metadata_requests(mount)
        path.stat()
        return metadata_requests(mount) == before

    harness.wait_until("a lease", is_cached)


def append(path, line):
    with path.open("ab") as file:
        file.write(line)


def redirect(path, data):
    """As `>` does it in a shell."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        assert os.write(file, data) == len(data)
    finally:
        os.close(file)


def test_repeated_listing_asks_for_no_file_and_shows_each_change(mounts, nodes):
    expected = {f"file-{number}": 0 for number in range(FILES)}
    for name in expected:
        (nodes[1] / name).touch()
    wait_for_lease(mounts[1], nodes[1] / "file-0")
    assert sizes(nodes[1]) == sizes(nodes[1]) == expected
    before = kernel_requests(mounts[1])
    assert sizes(nodes[1]) == expected
    assert kernel_requests(mounts[1]) - before < FILES / 10

    for number, node in enumerate(nodes):
        times = node.stat()
        (node / f"file-{number}").rename(node / f"moved-{number}")
        os.truncate(node / f"moved-{number}", 7)
        os.utime(node, ns=(times.st_atime_ns, times.st_mtime_ns))
        expected[f"moved-{number}"] = expected.pop(f"file-{number}") + 7
        assert sizes(nodes[1]) == sizes(nodes[1]) == expected


def test_absent_selinux_label_is_unsupported_only_without_selinux(nodes):
    has_selinux = "selinuxfs" in Path("/proc/filesystems").read_text()
    (nodes[0] / "file").touch()
    with pytest.raises(OSError, match=r"No data|not supported") as absent:
        os.getxattr(nodes[1] / "file", "security.selinux")
    assert has_selinux or absent.value.errno == errno.EOPNOTSUPP
    subprocess.run(["ls", "-l", nodes[1]], check=True, stdout=subprocess.DEVNULL)


def test_rename_takes_one_request_and_finds_the_names_of_others(mounts, nodes):
    names = [f"file-{number}" for number in range(100)]
    for name in names:
        (nodes[1] / name).touch()
    wait_for_lease(mounts[1], nodes[1] / names[0])
    assert len(sizes(nodes[1])) == len(names)
    before = metadata_requests(mounts[1])
    for name in names:
        (nodes[1] / name).rename(nodes[1] / f"{name}.old")
    assert metadata_requests(mounts[1]) - before < 1.3 * len(names)

    for number in range(30):
        (nodes[1] / f"own-{number}").touch(exist_ok=False)
        (nodes[1] / f"link-{number}").hardlink_to(nodes[1] / f"own-{number}")
        if number % 10 == 9:
            assert not (nodes[1] / f"other-{number}").exists()
            (nodes[0] / f"other-{number}").touch()
            assert (nodes[1] / f"other-{number}").exists()
    assert all((nodes[1] / name).exists() for name in os.listdir(nodes[2]))


@pytest.mark.parametrize("start", [b"", b"a long log\n" * 2000], ids=["inline", "stored"])
def test_append_takes_one_request_and_follows_other_changes(mounts, nodes, start):
    (nodes[1] / "log").write_bytes(start)
    wait_for_lease(mounts[1], nodes[1] / "log")
    append(nodes[1] / "log", b"first\n")
    before = metadata_requests(mounts[1])
    for _ in range(100):
        append(nodes[1] / "log", b"line\n")
    assert metadata_requests(mounts[1]) - before < 150
    expected = start + b"first\n" + b"line\n" * 100

    for number in range(30):
        node = nodes[number % 3]
        if number % 4 == 3:
            expected = expected[:-3]
            os.truncate(node / "log", len(expected))
        for writer in (node, nodes[1], nodes[1]):
            append(writer / "log", b"%d\n" % number)
            expected += b"%d\n" % number
        assert (node / "log").read_bytes() == expected
    assert [(node / "log").read_bytes() for node in nodes] == [expected] * 3


@pytest.mark.parametrize("size", [100, 20_000], ids=["inline", "stored"])
def test_replacement_takes_one_request_and_follows_other_changes(mounts, nodes, size):
    (nodes[1] / "status").write_bytes(b"first")
    wait_for_lease(mounts[1], nodes[1] / "status")
    before = metadata_requests(mounts[1])
    for number in range(100):
        redirect(nodes[1] / "status", bytes([number]) * size)
    assert metadata_requests(mounts[1]) - before < 150

    for number in range(30):
        for writer in (nodes[number % 3], nodes[1], nodes[1]):
            expected = os.urandom(size - number)
            redirect(writer / "status", expected)
        append(nodes[number // 10] / "status", b"end")
        assert (nodes[number % 2] / "status").read_bytes() == expected + b"end"


def test_lease_that_outlasts_a_close_ends_with_the_recall_of_a_later_one(mounts, nodes):
    own, other = nodes[1] / "file", nodes[0] / "file"
    own.touch()
    wait_for_lease(mounts[1], own)
    for _ in range(20):
        own.write_bytes(b"old")
        # After this change the next open asks the shard, and gets a new lease.
        own.chmod(0o666)
        file = os.open(own, os.O_WRONLY)
        assert other.read_bytes() == b"old"
        os.close(file)
        file = os.open(own, os.O_WRONLY)
        try:
            os.write(file, b"new")
            assert other.read_bytes() == b"new"
        finally:
            os.close(file)
