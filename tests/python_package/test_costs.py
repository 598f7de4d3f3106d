# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""How many requests a call takes."""

import errno
import http.client
import os
import re
from contextlib import closing

import fsspec
import harness
import pando
import pytest
from harness.waiting import WAIT_SECONDS

from .support import as_user, outcome


def count(metrics, series):
    counts = re.findall(rf"^pando_{series}_seconds_count\S* (\d+)$", metrics.decode(), re.MULTILINE)
    assert counts
    return sum(map(int, counts))


def server_requests(monitor):
    with closing(http.client.HTTPConnection(monitor, timeout=WAIT_SECONDS)) as connection:
        connection.request("GET", "/metrics")
        return count(connection.getresponse().read(), "server_request")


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


def test_remove_tree_deletes_no_snapshot(fs):
    fs.mkdir("data")
    assert outcome(fs.remove_tree, fs.create_snapshot("data", "v1")) == errno.EROFS
    fs.symlink("data/.snap", "link")
    assert outcome(fs.remove_tree, "link/v1") == errno.EROFS
    assert outcome(fs.remove_tree, "link") == errno.ENOTDIR
    assert outcome(fs.remove_tree, "data/.snap") == errno.EROFS
    assert outcome(fs.remove_tree, "data") == errno.ENOTEMPTY
    assert fs.snapshots("data") == ["v1"]
