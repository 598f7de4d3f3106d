# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""How many requests, fetches and bytes of memory a call takes."""

import errno
import http.client
import os
import random
import re
import subprocess
import time
from contextlib import closing
from pathlib import Path

import fsspec
import harness
import pando
import pytest
from harness.waiting import WAIT_SECONDS, wait_until

from .support import as_user, content, errnos, in_child, outcome

MIB = 1 << 20


def count(metrics, series):
    counts = re.findall(rf"^pando_{series}_seconds_count\S* (\d+)$", metrics.decode(), re.MULTILINE)
    assert counts
    return sum(map(int, counts))


def server_requests(monitor):
    with closing(http.client.HTTPConnection(monitor, timeout=WAIT_SECONDS)) as connection:
        connection.request("GET", "/metrics")
        return count(connection.getresponse().read(), "server_request")


def store_calls(point):
    return count(os.getxattr(point, "pando.metrics"), "store_call")


@pytest.mark.parametrize("through_fsspec", [False, True])
@pytest.mark.parametrize("is_mounted", [True, False])
def test_tree_is_removed_with_a_few_requests(is_mounted, through_fsspec):
    monitor = f"127.0.0.1:{harness.free_port()}"
    with harness.up("--http", monitor) as up, pando.connect(up.address) as writer:
        writer.mkdir("top")
        writer.write_many({f"top/{number}": b"x" for number in range(1000)})
        target = str(up.mount) if is_mounted else up.address
        files = fsspec.filesystem("pando", target=target, skip_instance_cache=True)
        with files.connection as fs:
            before = server_requests(monitor)
            if through_fsspec:
                files.rm("top", recursive=True)
            else:
                fs.remove_tree("top")
            assert 0 < server_requests(monitor) - before < 50
        assert not writer.exists("top")


def test_tree_is_removed_only_with_the_permissions_of_rm(local):
    for directory in ("mine/open", "mine/closed", "empty"):
        (local / directory).mkdir(parents=True)
    (local / "mine/open/f").touch()
    (local / "mine/closed/f").touch()
    for directory in (".", "mine", "mine/open"):
        os.chown(local / directory, 1234, 1234)

    def remove(name):
        return as_user(1234, [], lambda: outcome(pando.connect(local).remove_tree, name))

    assert remove("mine") == errno.EACCES
    assert (local / "mine/open/f").exists()
    assert remove("mine/open") is None
    assert remove("empty") is None
    assert os.listdir(local) == ["mine"]


def test_remove_tree_deletes_nothing_outside_pando(local, tmp_path):
    (tmp_path / "tree/inner").mkdir(parents=True)
    (local / "out").symlink_to(tmp_path)
    assert outcome(pando.connect(local).remove_tree, "out/tree") == errno.EXDEV
    assert (tmp_path / "tree/inner").exists()


def test_remove_tree_deletes_no_snapshot(fs):
    fs.mkdir("data")
    assert outcome(fs.remove_tree, fs.create_snapshot("data", "v1")) == errno.EROFS
    fs.symlink("data/.snap", "link")
    assert outcome(fs.remove_tree, "link/v1") == errno.EROFS
    assert outcome(fs.remove_tree, "link") == errno.ENOTDIR
    assert outcome(fs.remove_tree, "data/.snap") == errno.EROFS
    assert outcome(fs.remove_tree, "data") == errno.ENOTEMPTY
    assert fs.snapshots("data") == ["v1"]


def test_second_epoch_fetches_nothing_without_a_local_cache(up, local):
    files = {f"f{number}": content(number, 100_000) for number in range(100)}
    pando.connect(local).write_many(files)
    # This moves the bytes from the log to the store, whose calls are counted.
    up.ask("gc")
    with up.mounted(below=f"/{local.name}") as point:
        fs = pando.connect(point)
        assert fs.read_many(files) == list(files.values())
        before = store_calls(point)
        assert fs.read_many(files) == list(files.values())
        assert store_calls(point) - before < 10


def test_kept_files_make_room_for_reads_and_writes(up, local):
    files = {f"f{number}": content(number, 1_000_000) for number in range(80)}
    pando.connect(local).write_many(files)
    with up.mounted("--memory-max", "64M", below=f"/{local.name}") as point:
        fs = pando.connect(point)
        for _ in range(2):
            assert fs.read_many(files) == list(files.values())
        fs.write("all", b"".join(files.values()))
    assert (local / "all").read_bytes() == b"".join(files.values())


def test_kept_file_shows_the_changes_of_another_mount(up, local):
    (local / "f").write_bytes(content("old", 100_000))
    with up.mounted(below=f"/{local.name}") as point:

        def read():
            return as_user(1234, [], lambda: outcome(pando.connect(point).read, "f"))

        assert read() == read() == content("old", 100_000)
        with (local / "f").open("r+b") as file:
            file.write(b"new")
        assert read() == b"new" + content("old", 100_000)[3:]
        (local / "f").write_bytes(content("other", 100_000))
        assert read() == content("other", 100_000)
        (local / "f").chmod(0o600)
        assert read() == errno.EACCES
        (local / "f").unlink()
        assert read() == errno.ENOENT


@pytest.mark.parametrize("top", ["data", "data/.snap/v1"])
def test_warm_batch_over_many_directories_needs_few_requests_and_sees_changes(up, local, top):
    names = [f"{kind}/{number}" for kind in range(100) for number in range(2)]
    for kind in range(100):
        (local / f"data/{kind}").mkdir(parents=True)
    with pando.connect(f"{up.address}/{local.name}") as other:
        other.write_many({f"data/{name}": name.encode() for name in names})
        other.create_snapshot("data", "v1")
        with up.mounted(below=f"/{local.name}") as point:
            fs = pando.connect(point)

            def calls_of_an_epoch():
                random.shuffle(names)
                before = count(os.getxattr(point, "pando.metrics"), "metadata_call")
                read = fs.read_many(f"{top}/{name}" for name in names)
                assert read == [name.encode() for name in names]
                return count(os.getxattr(point, "pando.metrics"), "metadata_call") - before

            assert calls_of_an_epoch() >= 100
            harness.wait_until("a warm epoch", lambda: calls_of_an_epoch() < 20)
            other.write("data/0/0", b"theirs")
            fs.write("data/1/0", b"mine")
            fs.rename("data/2/1", "data/2/0")
            changed = [b"theirs", b"mine", b"2/1"] if top == "data" else [b"0/0", b"1/0", b"2/0"]
            assert fs.read_many(f"{top}/{kind}/0" for kind in range(3)) == changed
            other.delete_snapshot("data", "v1")
            assert outcome(fs.read_many, ["data/.snap/v1/5/0"]) == errno.ENOENT


@pytest.mark.parametrize("is_own_change", [True, False])
def test_warm_batch_obeys_new_permissions(up, local, is_own_change):
    for name in ("mode", "owner", "acl"):
        (local / name).write_text(name)
    os.chown(local / "owner", 1234, 0)
    (local / "owner").chmod(0o600)
    with up.mounted(below=f"/{local.name}") as point:

        def read():
            fs = pando.connect(point)
            return errnos(fs.read_many(["mode", "owner", "acl"], return_exceptions=True))

        for _ in range(3):
            assert as_user(1234, [], read) == [b"mode", b"owner", b"acl"]
        top = point if is_own_change else local
        (top / "mode").chmod(0o600)
        os.chown(top / "owner", 0, 0)
        subprocess.run(["setfacl", "-m", "u:1234:-", top / "acl"], check=True)
        assert as_user(1234, [], read) == [errno.EACCES] * 3


def test_batch_in_a_snapshot_obeys_the_directories_that_were_above_it(local):
    (local / "shut/open").mkdir(parents=True)
    (local / "shut/open/f").write_text("secret")
    (local / "shut").chmod(0o700)
    (local / ".snap/v1").mkdir()
    (local / "shut").chmod(0o755)
    path = "shut/open/.snap/v1/f"
    assert pando.connect(local).read_many([path]) == [b"secret"]
    assert as_user(1234, [], lambda: outcome((local / path).read_bytes)) == errno.EACCES
    assert (
        as_user(1234, [], lambda: outcome(pando.connect(local).read_many, [path])) == errno.EACCES
    )


def test_new_client_that_only_reads_obeys_a_limit(up, local):
    files = {f"f{number}": content(number, MIB) for number in range(6)}
    pando.connect(local).write_many(files)
    harness.run("qos", "set", local, "--read", "1M")
    with pando.connect(f"{up.address}/{local.name}") as fs:
        began = time.monotonic()
        assert fs.read_many(files) == list(files.values())
        assert time.monotonic() - began > 1.5


def test_large_read_holds_its_bytes_once(fs):
    with fs.open("f", "wb") as file:
        file.write(b"first")
        file.seek(256 * MIB - 4)
        file.write(b"last")

    def peak_bytes():
        return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) << 10

    def growth():
        fs.stat("f")
        before = peak_bytes()
        data = fs.read("f")
        assert (len(data), data[:5], data[-4:]) == (256 * MIB, b"first", b"last")
        return peak_bytes() - before

    assert in_child(growth) < 320 * MIB


def has_lease(file, monitor):
    """Until a new session has leases, each read costs a request."""
    before = server_requests(monitor)
    file.seek(0)
    file.read(1)
    return server_requests(monitor) == before


def test_reads_of_an_open_file_need_no_requests():
    monitor = f"127.0.0.1:{harness.free_port()}"
    with harness.up("--http", monitor) as up, pando.connect(up.address) as fs:
        # Each read of a small file needs a request while its bytes are still in the log.
        samples = content(1, MIB)
        for name in ("probe", "samples"):
            (up.mount / name).write_bytes(samples)
        with fs.open("probe", "rb", buffering=0) as probe:
            wait_until("a lease", lambda: has_lease(probe, monitor))
        with fs.open("samples", "rb", buffering=0) as file:
            before = server_requests(monitor)
            assert b"".join(file.read(1024) for _ in range(1024)) == samples
            assert server_requests(monitor) - before < 100
