"""Staged bytes in a group, while the store takes no upload."""

import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import harness
import pytest
from harness.s3_emulator import NEAR

from .rig import MIB, metric, read, wait_for_members, write

# No upload that begins under this distance ends during a test.
NO_UPLOADS = replace(NEAR, put_seconds=1000)
TWO_COPIES = ("--staged-copies", "2")


def save(mount, name, size_bytes=12 * MIB):
    path = mount.point / "run" / name
    checksum = write(Path(harness.run("checkpoint", "begin", path).strip()) / "rank", size_bytes)
    harness.run("checkpoint", "done", path)
    return checksum


def pair(rig):
    mounts = [rig.stager(name, *TWO_COPIES) for name in ("writer", "partner")]
    wait_for_members(mounts)
    return mounts


def wait_for_audit(root):
    """The servers ask the store for each segment, once the writer's session has ended."""
    harness.wait_until("the audit", lambda: os.getxattr(root, "pando.uploading") == b"0", 120)


def test_another_member_reads_staged_bytes_at_once(rig):
    writer = rig.stager("writer")
    reader = rig.member("reader")
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    assert read(reader.point / "run/1/rank") == checksum
    assert os.getxattr(reader.point / "run/1/rank", "pando.uploading") == b"1"


def test_partner_uploads_for_a_writer_that_is_lost_with_its_folder(rig):
    writer, partner = pair(rig)
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    writer.kill()
    shutil.rmtree(rig.folder / "writer.staging")
    rig.store.reset(NEAR)
    with rig.mounted() as root:
        harness.run("checkpoint", "verify", root / "run/1")
        assert read(root / "run/1/rank") == checksum
        wait_for_audit(root)
    assert metric(partner, "staging_bytes") == 0


def test_copies_outlast_a_crash_of_the_partner_too(rig):
    writer, partner = pair(rig)
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    partner.kill()
    writer.kill()
    rig.store.reset(NEAR)
    partner.start()
    with rig.mounted() as root:
        assert read(root / "run/1/rank") == checksum


def test_partner_uploads_for_a_live_writer_whose_folder_is_gone(rig):
    writer, partner = pair(rig)
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    rig.store.reset(NEAR)
    shutil.rmtree(rig.folder / "writer.staging")
    harness.wait_until("the upload", lambda: metric(partner, "staging_bytes") == 0, 20)
    assert read(writer.point / "run/1/rank") == checksum == save(writer, "2")
    assert os.getxattr(writer.point / "run/2/rank", "pando.uploading") == b"0"


def test_writer_that_returns_with_damaged_segments_reports_no_loss(rig):
    writer, _ = pair(rig)
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    writer.kill()
    rig.store.reset(NEAR)
    for segment in rig.folder.glob("writer.staging/*/??/*"):
        os.truncate(segment, 100_000)
    writer.start()
    assert read(writer.point / "run/1/rank") == checksum
    harness.run("umount", writer.point)
    assert writer.wait() == 0 and "bytes are lost" not in writer.output()


def test_copies_go_when_the_writer_has_uploaded(rig):
    writer, partner = pair(rig)
    save(writer, "1")
    harness.wait_until("the release", lambda: metric(partner, "staging_bytes") == 0)
    assert metric(writer, "cache_group_copied_bytes_total") >= 12 * MIB
    assert metric(partner, "stored_bytes_total") == 0


def test_close_waits_for_the_store_without_a_partner_that_has_room(rig):
    def is_stored_at_close(name):
        write(writer.point / name, 2 * MIB)
        return os.getxattr(writer.point / name, "pando.uploading") == b"0"

    writer = rig.stager("writer", *TWO_COPIES)
    rig.store.reset(replace(NEAR, put_seconds=0.5))
    assert is_stored_at_close("alone")
    partner = rig.stager("partner", "--staging-size", "1M")
    wait_for_members([writer, partner])
    assert is_stored_at_close("full")
    partner.kill()
    assert is_stored_at_close("dead")
    assert metric(writer, "cache_group_uncopied_segments_total") == 3


def test_prune_keeps_the_last_checkpoint_that_the_store_has(rig):
    def left_by_prune():
        harness.run("checkpoint", "prune", writer.point / "run", "--keep", "1")
        return sorted(os.listdir(writer.point / "run"))

    writer = rig.stager("writer")
    for name in "12":
        save(writer, name, 2 * MIB)
    harness.run("flush", writer.point)
    rig.store.reset(NO_UPLOADS)
    for name in "34":
        save(writer, name, 2 * MIB)
    prune = ("checkpoint", "prune", writer.point / "run", "--keep", "1")
    planned = harness.ask(*prune, "--dry-run")
    assert planned["would_delete"] == [f"{writer.point}/run/1"]
    assert planned["kept_for_upload"] == [f"{writer.point}/run/3", f"{writer.point}/run/2"]
    assert "2 checkpoints kept until the store has all of a newer one\n  3\n" in harness.run(*prune)
    assert left_by_prune() == ["2", "3", "4"]
    rig.store.reset(NEAR)
    writer.crash()
    harness.run("flush", writer.point)
    assert left_by_prune() == ["4"]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_next_mount_notices_a_segment_that_has_left_the_folder(rig, is_damaged):
    def is_uploaded():
        return metric(writer, "staging_bytes") == 0 and "writer.staging" not in status()

    def status():
        return harness.attempt("status", rig.address).stdout

    writer = rig.stager("writer")
    save(writer, "1")
    harness.run("flush", writer.point)
    rig.store.reset(NO_UPLOADS)
    save(writer, "2")
    assert "writer.staging" in status()
    writer.kill()
    if is_damaged:
        max(rig.folder.glob("writer.staging/*/??/*"), key=os.path.getsize).unlink()
    rig.store.reset(NEAR)
    writer.start()
    harness.wait_until("the uploads", is_uploaded)
    assert ("segments are gone" in writer.output()) == is_damaged
    harness.run("checkpoint", "prune", writer.point / "run", "--keep", "1")
    assert (writer.point / "run/1").exists() == is_damaged
    if is_damaged:
        harness.wait_until("the audit", lambda: os.getxattr(writer.point, "pando.lost") == b"1")
        assert os.getxattr(writer.point, "pando.uploading") == b"1"
    else:
        wait_for_audit(writer.point)
    writer.stop()
    writer.start()
    assert "segments are gone" not in writer.output()


def delete_segments(rig, name):
    for segment in rig.folder.glob(f"{name}.staging/*/??/*"):
        segment.unlink()


def staged_folders(rig):
    return harness.ask("status", rig.address)["staged"]


@pytest.mark.parametrize("whole_folder", [False, True])
def test_next_worker_publishes_no_file_whose_staged_bytes_are_gone(rig, whole_folder):
    writer = rig.stager("writer")
    good = write(writer.point / "latest", 2 * MIB)
    harness.run("flush", writer.point)
    rig.store.reset(NO_UPLOADS)
    write(writer.point / "new", 2 * MIB)
    writer.pause()
    if whole_folder:
        shutil.rmtree(rig.folder / "writer.staging")
    delete_segments(rig, "writer")
    rig.store.reset(NEAR)
    writer.crash()
    harness.wait_until("the loss", lambda: os.getxattr(writer.point, "pando.lost") == b"1")
    with pytest.raises(OSError, match="Input/output"):
        os.rename(writer.point / "new", writer.point / "latest")
    assert read(writer.point / "latest") == good
    harness.wait_until("the record's end", lambda: not staged_folders(rig))
    write(writer.point / "later", 2 * MIB)
    assert "uploading directly" not in writer.output()
    rig.program.refusal("has lost bytes before their upload", "umount", writer.point)
    writer.wait()


def test_writer_that_returns_without_its_segments_leaves_them_to_its_partner(rig):
    writer, _ = pair(rig)
    # The partner's uploads must end when the store is back.
    rig.store.reset(replace(NEAR, put_seconds=12))
    checksum = save(writer, "1")
    writer.kill()
    delete_segments(rig, "writer")
    writer.start()
    # It looks at its records every 2 s.
    time.sleep(5)
    assert b"lost" not in os.getxattr(writer.point / "run/1/rank", "pando.staged")
    rig.store.reset(NEAR)
    harness.wait_until("the record's end", lambda: not staged_folders(rig), 90)
    wait_for_audit(writer.point)
    with rig.mounted() as root:
        assert read(root / "run/1/rank") == checksum


def test_partner_uploads_for_a_restarted_worker_whose_folder_is_then_deleted(rig):
    writer, _ = pair(rig)
    rig.store.reset(NO_UPLOADS)
    checksum = save(writer, "1")
    writer.crash()
    rig.store.reset(NEAR)
    shutil.rmtree(rig.folder / "writer.staging")
    harness.run("flush", "--this-mount", writer.point)
    with rig.mounted() as root:
        assert read(root / "run/1/rank") == checksum


def test_flush_of_a_mount_waits_for_its_own_earlier_bytes_only(rig):
    writer = rig.stager("writer")
    other = rig.stager("other")
    rig.store.reset(NO_UPLOADS)
    write(writer.point / "file", 2 * MIB)
    harness.run("flush", "--this-mount", other.point, "--timeout", "1s")
    rig.program.refusal("still only", "flush", "--this-mount", writer.point, "--timeout", "1s")
    rig.store.reset(NEAR)
    writer.crash()
    harness.run("flush", "--this-mount", writer.point)
    assert os.getxattr(other.point / "file", "pando.uploading") == b"0"
