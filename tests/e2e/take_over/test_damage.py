"""The loss of one mount's crash is known on every mount, until somebody repairs the file."""

import errno
import json
import os
from pathlib import Path

import harness
import pytest

from .support import LARGE, errno_of


def damage(mount, path):
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(file, LARGE)
    mount.crash_and_lose_buffers()
    assert errno_of(os.close, file) == errno.EIO


def save(checkpoint):
    files = Path(harness.run("checkpoint", "begin", checkpoint).strip())
    (files / "model").mkdir()
    (files / "model/rank").write_text("weights")
    harness.run("checkpoint", "done", checkpoint)


def damaged(where):
    done = harness.attempt("damaged", where, "--json")
    paths = [file["path"] for file in json.loads(done.stdout)["files"]]
    assert done.returncode == int(bool(paths))
    return paths


@pytest.mark.parametrize(
    "repair",
    [lambda path: path.write_text("new"), lambda path: os.removexattr(path, "pando.lost")],
    ids=["rewrite", "accept"],
)
def test_no_mount_publishes_a_damaged_file_until_it_is_repaired(up, mount, other, repair):
    (other / "step").mkdir()
    damage(mount, mount.point / "step/model")
    mount.stop()
    file = other / "step/model"
    with file.open("a") as log:
        log.write("an append repairs nothing")
    assert errno_of(os.rename, file, other / "published") == errno.EIO
    assert errno_of(os.link, file, other / "published") == errno.EIO
    assert errno_of(os.rename, other / "step", other / "published") == errno.EIO
    assert str(file) in harness.attempt("flush", other).stderr
    assert damaged(other) == [str(file)]
    assert f"/{other.name}/step/model" in damaged(up.address)
    assert harness.ask("status", up.address)["damaged_files"] > 0

    repair(file)
    assert damaged(other) == []
    os.rename(other / "step", other / "published")


@pytest.mark.parametrize("size", [0, 5, 2 << 20])
def test_clone_of_a_damaged_file_is_damaged_and_its_neighbours_are_whole(mount, other, size):
    (other / "step").mkdir()
    for name in ["a", "model", "z"]:
        (other / "step" / name).write_bytes(b"x" * size)
    damage(mount, mount.point / "step/model")
    harness.run("clone", other / "step", other / "copy")
    assert damaged(other / "copy") == [f"{other}/copy/model"]
    assert [path.read_bytes() for path in (other / "copy").iterdir()] == [b"x" * size] * 3
    assert errno_of(os.rename, other / "copy", other / "published") == errno.EIO
    for tree in ["step", "copy"]:
        (other / tree / "model").write_text("new")
    os.rename(other / "copy", other / "published")


@pytest.mark.parametrize("has_link", [False, True])
def test_restore_gives_a_file_the_damage_that_it_had_in_the_snapshot(mount, other, has_link):
    file = other / "model"
    file.write_text("old weights")
    if has_link:
        os.link(file, other / "link")
    harness.run("snapshot", "create", other, "whole")
    damage(mount, mount.point / "model")
    harness.run("snapshot", "create", other, "damaged")
    file.write_text("new")
    harness.run("snapshot", "restore", other, "damaged")
    assert str(file) in damaged(other)
    harness.run("snapshot", "restore", other, "whole")
    assert damaged(other) == []
    assert file.read_text() == "old weights"


def test_job_resumes_before_a_damaged_step_and_saves_it_again(mount, other):
    assert harness.run("checkpoint", "latest", other) == ""
    save(other / "1")
    save(other / "2")
    damage(mount, mount.point / "2/model/rank")
    listed = harness.ask("checkpoint", "list", other)["checkpoints"]
    assert [checkpoint["state"] for checkpoint in listed] == ["damaged", "stored"]
    assert harness.attempt("checkpoint", "verify", other / "2").returncode == 1
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert harness.run("checkpoint", "latest", other) == f"{other}/1\n"
    assert harness.run("checkpoint", "list", other, "-z") == f"{other}/1\0"

    save(other / "2")
    harness.run("flush", other)
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert os.listdir(other) == ["2"]
    (other / "2/model/rank").unlink()
    assert "can be read" in harness.attempt("checkpoint", "latest", other).stderr


def test_unfinished_save_to_the_same_path_does_not_fail_verify(mount, other):
    Path(harness.run("checkpoint", "begin", other / "last").strip(), "rank").write_text("weights")
    harness.run("checkpoint", "done", other / "last")
    attempt = mount.point / "last/.pando-attempts/1"
    attempt.mkdir(parents=True)
    damage(mount, attempt / "rank")
    assert "1 file is intact" in harness.run("checkpoint", "verify", other / "last")


def test_protected_damaged_step_is_saved_again_and_stays(other):
    save(other / "1")
    save(other / "2")
    (other / "2/.snap/keep").mkdir()
    (other / "2/model/rank").write_text("cut")
    save(other / "2")
    harness.run("checkpoint", "prune", other, "--keep", "1")
    [hidden] = other.glob(".2.*.replaced")
    assert (hidden / "model/rank").read_text() == "cut"
    (hidden / ".snap/keep").rmdir()
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert os.listdir(other) == ["2"]


def test_snapshot_of_a_subdirectory_does_not_fail_prune(other):
    save(other / "1")
    save(other / "2")
    (other / "1/model/.snap/keep").mkdir()
    for _ in range(2):
        harness.run("checkpoint", "prune", other, "--keep", "1")
    snapshot = other / ".1.deleted/model/.snap/keep"
    assert (snapshot / "rank").read_text() == "weights"
    snapshot.rmdir()
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert os.listdir(other) == ["2"]
