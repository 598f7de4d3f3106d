"""The loss of one mount's crash is known on every mount, until somebody repairs the file."""

import errno
import json
import os
from pathlib import Path

import harness
import pytest

from .support import errno_of


def damage(mount, path):
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(file, b"unsaved")
    mount.crash()
    assert errno_of(os.close, file) == errno.EIO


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


def test_job_resumes_before_a_damaged_step_and_saves_it_again(mount, other):
    def save(step):
        Path(harness.run("checkpoint", "begin", other / step).strip(), "rank").write_text("weights")
        harness.run("checkpoint", "done", other / step)

    assert harness.run("checkpoint", "latest", other) == ""
    save("1")
    save("2")
    damage(mount, mount.point / "2/rank")
    listed = harness.ask("checkpoint", "list", other)["checkpoints"]
    assert [checkpoint["state"] for checkpoint in listed] == ["damaged", "stored"]
    assert harness.attempt("checkpoint", "verify", other / "2").returncode == 1
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert harness.run("checkpoint", "latest", other) == f"{other}/1\n"
    assert harness.run("checkpoint", "list", other, "-z") == f"{other}/1\0"

    save("2")
    harness.run("flush", other)
    harness.run("checkpoint", "prune", other, "--keep", "1")
    assert os.listdir(other) == ["2"]
    (other / "2/rank").unlink()
    assert "can be read" in harness.attempt("checkpoint", "latest", other).stderr


def test_unfinished_save_to_the_same_path_does_not_fail_verify(mount, other):
    Path(harness.run("checkpoint", "begin", other / "last").strip(), "rank").write_text("weights")
    harness.run("checkpoint", "done", other / "last")
    attempt = mount.point / "last/.pando-attempts/1"
    attempt.mkdir(parents=True)
    damage(mount, attempt / "rank")
    assert "1 file is intact" in harness.run("checkpoint", "verify", other / "last")
