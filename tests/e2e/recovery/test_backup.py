"""`pando backup`: with the store and the token, a cluster or one directory comes back."""

import errno
import os
import random
import shutil
import subprocess
import time

import harness
import pytest
from compat import content, manifest
from harness.waiting import wait_until

from . import disaster

BYTES = random.Random(1).randbytes(3 << 20)


@pytest.fixture
def cluster():
    with disaster.cluster() as started:
        yield started


def segments(cluster):
    return set(cluster.objects.glob("*/??/*"))


def write_file(cluster, path):
    """Returns the segment of a new file."""
    before = segments(cluster)
    path.write_bytes(BYTES)
    (segment,) = segments(cluster) - before
    return segment


def held_bytes(cluster):
    return cluster.ask("status")["backup"]["held_bytes"]


def flip_a_bit(path):
    stored = bytearray(path.read_bytes())
    stored[len(stored) // 2] ^= 1
    path.write_bytes(stored)


def settings(cluster):
    return [cluster.ask("s3 key list"), [each["name"] for each in cluster.ask("tenant list")]]


def test_cluster_on_s3_comes_back_with_every_byte_and_grows_again():
    with (
        disaster.bucket() as store,
        disaster.cluster_on(store, "--backup-keep=2h", nodes=3, shards=2) as cluster,
    ):
        mount = cluster.mount_service().point
        content.write_every_kind(mount)
        cluster.make_point()
        cluster.split(3)
        content.write_across_shards(mount)
        cluster.make_point()
        for directory in ("kept", "limited"):
            (mount / directory).mkdir()
            (mount / directory / "a-private-name").write_bytes(BYTES)
        (mount / "kept/.snap/before").mkdir()
        (mount / "kept/a-private-name").unlink()
        cluster.program.run("quota", "set", mount / "limited", "--inodes", 3)
        cluster.program.run("tenant", "create", "team", "--root", mount / "kept")
        cluster.ask("s3 key create")
        expected = manifest.scan(mount)
        expected_settings = settings(cluster)
        point = cluster.make_point()

        shutil.rmtree(mount / "proj")
        # The first segment becomes sparse, so it is repacked.
        with open(mount / "limited/a-private-name", "r+b") as file:
            file.write(bytes(len(BYTES) * 3 // 4))
        assert cluster.ask("gc")["held_bytes"] > len(BYTES)
        cluster.make_point()
        cluster.destroy()
        assert not any(b"a-private-name" in stored for stored in store.objects.values())

        restored = cluster.restore("--at", point)
        assert (restored["node"], restored["shards"], restored["lost_files"]) == (4, 3, [])
        cluster.ask("backup accept")
        cluster.start_node(5)
        cluster.start_node(6)
        cluster.wait_healthy()
        cluster.ask("gc")
        assert cluster.ask("fsck --store")["clean"]
        assert settings(cluster) == expected_settings
        assert cluster.ask("status")["backup"]["keep_seconds"] == 7200
        with cluster.mounted() as mount:
            manifest.require_equal("the restored tree", expected, manifest.scan(mount))
            assert (mount / "kept/.snap/before/a-private-name").read_bytes() == BYTES
            (mount / "limited/third").touch()
            with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
                (mount / "limited/fourth").touch()


def test_restore_deletes_nothing_until_it_is_accepted_and_retires_the_old_cluster(cluster):
    with cluster.mount_service() as old:
        write_file(cluster, old.point / "early")
        early = cluster.make_point()
        late_segment = write_file(cluster, old.point / "late")
        late = cluster.make_point()
        restore = [*cluster.backup("restore"), "--data"]
        cluster.program.refusal("node 1 still answers", *restore, cluster.folder / "refused")
        assert not (cluster.folder / "refused").exists()
        cluster.servers.pop(1).kill()
        cluster.program.refusal("is not empty", *restore, cluster.data(1))
        cluster.addresses[2] = cluster.addresses[1]
        cluster.restore("--at", early)
        with pytest.raises(OSError, match=os.strerror(errno.ESHUTDOWN)):
            (old.point / "stale").mkdir()
        cluster.mounts.pop(old.point).kill()
    with cluster.mounted() as mount:
        assert os.listdir(mount) == ["early"]
        (mount / "early").unlink()
    cluster.make_point()
    cluster.program.refusal("backup accept", "gc", cluster.address)
    cluster.kill()

    assert cluster.restore("--at", late)["lost_files"] == []
    with cluster.mounted() as mount:
        assert (mount / "early").read_bytes() == (mount / "late").read_bytes() == BYTES
    cluster.kill()
    for node in (1, 2):
        cluster.program.refusal(f"without node {node}", *cluster.node_arguments(node))

    cluster.restore("--at", early)
    assert cluster.ask("backup accept")["accepted"]
    assert cluster.ask("gc")["leaked_segments"] == 1
    assert not late_segment.exists()
    cluster.make_point()
    assert not {early, late} & set(cluster.points())
    assert len({path.parents[1] for path in cluster.objects.glob("*/backup/shards/*/*/*")}) == 1


def test_deleted_bytes_are_held_until_gc_gives_up_their_points(cluster):
    with cluster.mounted() as mount:
        old = write_file(cluster, mount / "old")
        point = cluster.make_point()
        young = write_file(cluster, mount / "young")
        (mount / "old").unlink()
        (mount / "young").unlink()
        wait_until("a segment that no point has is deleted", lambda: not young.exists())
        wait_until("the other is held", lambda: held_bytes(cluster) == len(BYTES))
        assert harness.ask("du", mount)["backup_held_bytes"] == len(BYTES)
    cluster.servers[1].kill()
    cluster.servers[1].start()
    cluster.make_point()
    assert old.exists()
    assert "gave up 1 restore point" in harness.run("gc", cluster.address)
    assert not old.exists()
    assert point not in cluster.points()
    assert harness.ask(*cluster.backup("verify"))["inodes"] == 1


def test_points_and_their_bytes_expire_and_go_when_the_backup_is_switched_off():
    with disaster.cluster("--backup-keep=1s") as cluster:
        with cluster.mounted() as mount:
            segment = write_file(cluster, mount / "file")
            cluster.make_point()
            (mount / "file").unlink()
            assert cluster.ask("gc")["restore_points_given_up"] == 0
            wait_until("the segment is held", lambda: held_bytes(cluster))
        point = cluster.make_point()
        wait_until("the segment is deleted", lambda: not segment.exists())
        assert cluster.points() == [point]
        cluster.kill()
        cluster.start_node(1, "--backup-keep=off")
        cluster.program.refusal("the backup is off", "backup", "create", cluster.address)
        stored = next(cluster.objects.glob("*/backup"))
        wait_until("no object is left", lambda: not list(stored.rglob("*-*-*")))


def test_nearly_full_store_gives_up_points_but_never_the_last():
    with harness.folder() as disk:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24M", "none", disk], check=True)
        try:
            with disaster.cluster(url=f"file://{disk}") as cluster, cluster.mounted() as mount:
                (mount / "file").write_bytes(BYTES * 4)
                point = cluster.make_point()
                (mount / "file").unlink()
                wait_until("the space is free", lambda: not list(disk.glob("*/??/*")))
                assert point not in cluster.points()

                (mount / "file").write_bytes(BYTES)
                last = cluster.make_point()
                (disk / "other").write_bytes(bytes(20 << 20))
                (mount / "file").unlink()
                wait_until("the bytes are deleted", lambda: not list(disk.glob("*/??/*")))
                verified = cluster.program.ask(*cluster.backup("verify"))
                assert (verified["time"], len(verified["lost_files"])) == (last, 1)
        finally:
            subprocess.run(["umount", "-l", disk], check=True)


def test_one_directory_comes_back_into_the_live_cluster():
    with disaster.cluster(shards=2) as cluster, cluster.mounted() as mount:
        (mount / "work").mkdir()
        content.write_every_kind(mount / "work")
        expected = manifest.scan(mount / "work")
        for record in expected.values():
            del record["inode"], record["ctime_ns"]
        lost = write_file(cluster, mount / "work/lost")
        os.link(mount / "work/lost", mount / "work/lost-too")
        point = cluster.make_point()
        shutil.rmtree(mount / "work")
        cluster.make_point()
        lost.unlink()

        extract = ["backup", "extract", "/work", mount / "work", "--token-file", cluster.token]
        cluster.program.refusal("a time before its removal", *extract)
        assert os.listdir(mount) == []
        copied = cluster.program.ask(*extract, "--at", point)
        assert [file["path"] for file in copied["lost_files"]] == ["/work/lost", "/work/lost-too"]
        manifest.require_equal("the copy", expected, manifest.scan(mount / "work"))
        cluster.program.refusal("exists already", *extract, "--at", point)
        assert cluster.ask("gc")["restore_points_given_up"] == 0, "a reader pins the points"


def test_directory_with_a_limit_on_operations_can_be_extracted():
    with disaster.cluster() as cluster, cluster.mounted() as mount:
        (mount / "work").mkdir()
        (mount / "work/file").write_text("saved")
        cluster.program.run("qos", "set", mount / "work", "--ops", 5000)
        cluster.make_point()
        token = ["--token-file", cluster.token]
        cluster.program.run("backup", "extract", "/work", mount / "copy", *token)
        assert (mount / "copy/file").read_text() == "saved"


def test_extract_names_a_file_that_was_damaged_in_the_point():
    with disaster.cluster() as cluster, cluster.mount_service() as service:
        mount = service.point
        (mount / "work").mkdir()
        for name in ["whole", "damaged"]:
            (mount / "work" / name).write_text("saved")
        file = os.open(mount / "work/damaged", os.O_WRONLY)
        os.write(file, b"lost" * 25_000)
        service.crash_and_lose_buffers()
        with pytest.raises(OSError, match="Input/output"):
            os.close(file)
        cluster.make_point()
        token = ["--token-file", cluster.token]
        done = cluster.program.attempt("backup", "extract", "/work", mount / "copy", *token)
        assert done.returncode == 1
        assert done.stdout.startswith("/work/damaged had lost data")
        assert "whole" not in done.stdout
        assert (mount / "copy/damaged").read_text() == "saved"


def test_verify_writes_nothing_and_names_what_is_wrong(cluster):
    verify = cluster.backup("verify")
    refusal = cluster.program.refusal
    refusal("has no restore point", *verify)
    with cluster.mounted() as mount:
        segment = write_file(cluster, mount / "file")
        first = cluster.make_point()
        early_objects = set(cluster.objects.glob("*/backup/shards/*/0/*"))
        (mount / "small").write_bytes(BYTES[:20_000])
    cluster.make_point()
    cluster.kill()
    stored = manifest.scan(cluster.objects)
    assert "restored whole" in harness.run(*verify)
    assert manifest.scan(cluster.objects) == stored
    refusal(f"the oldest is of {first}", *verify, "--at", "1h ago")
    with disaster.cluster() as other:
        refusal("the token opens no backup", *other.backup("verify", url=cluster.url))

    late_log = max(set(cluster.objects.glob("*/backup/shards/*/0/*")) - early_objects)
    flip_a_bit(late_log)
    refusal(f"{late_log.name} is damaged.*--at {first}", *verify)
    late_log.unlink()
    refusal(f"{late_log.name} is missing.*--at {first}", *verify)
    segment.unlink()
    done = harness.attempt(*verify, "--at", first)
    assert (done.returncode, done.stdout.splitlines()[0]) == (1, "the store lacks bytes of /file")

    # A new leader does not build on a chain that has lost an object.
    cluster.start_node(1)
    cluster.make_point()
    assert cluster.program.ask(*verify)["inodes"] == 3
    # Nor does a running one.
    shutil.rmtree(next(cluster.objects.glob("*/backup/shards")))
    cluster.make_point()
    assert cluster.program.ask(*verify)["inodes"] == 3
    for path in cluster.objects.glob("*/backup/shards/*/0/*"):
        flip_a_bit(path)
    whole = cluster.make_point("--full")
    cluster.make_point()
    flip_a_bit(max(cluster.objects.glob("*/backup/points/*")))
    refusal(f"is damaged.*--at {whole}", *verify)
    assert cluster.program.ask(*verify, "--at", whole)["inodes"] == 3


def test_scratch_directory_of_a_killed_command_is_removed(cluster):
    cluster.make_point()
    scratch = cluster.folder / "scratch"
    for name in ("pando-backup-killed", "pando-backup-of-a-user"):
        (scratch / name / "state").mkdir(parents=True)
    (scratch / "pando-backup-killed/RESTORING").touch()
    harness.run(*cluster.backup("verify"), "--scratch", scratch)
    assert os.listdir(scratch) == ["pando-backup-of-a-user"]


def test_backup_goes_to_another_bucket_with_keys_of_its_own():
    with disaster.bucket() as store:
        env = {f"PANDO_BACKUP_{name}": value for name, value in disaster.variables(store).items()}
        with disaster.cluster(env=env) as cluster:
            first = cluster.make_point()
            for url in (f"{cluster.url}/", disaster.URL):
                assert first in cluster.points()
                cluster.kill()
                cluster.start_node(1, "--backup-store", url)
                cluster.make_point()
            with cluster.mounted() as mount:
                write_file(cluster, mount / "file")
            cluster.make_point()
            cluster.program.refusal("has no restore point", *cluster.backup("list"))
            cluster.destroy()
            assert cluster.restore(url=disaster.URL)["object_store"] == cluster.url
            with cluster.mounted() as mount:
                assert (mount / "file").read_bytes() == BYTES
            assert cluster.ask("status")["backup"]["store"] == disaster.URL


def test_points_come_by_themselves_and_a_stalled_backup_is_only_a_problem(cluster):
    with (
        harness.folder() as disk,
        disaster.cluster("--backup-store", f"file://{disk}") as stalled,
        stalled.mounted() as mount,
    ):
        begun = time.monotonic()
        held = write_file(stalled, mount / "held")
        stalled.make_point()
        (mount / "held").unlink()
        (folder,) = disk.iterdir()
        folder.rename(disk / "away")
        write_file(stalled, mount / "first")
        stalled.program.refusal(str(disk), "backup", "create", stalled.address)
        assert stalled.ask("gc")["held_bytes"] == len(BYTES), "the only point stays"
        assert held.exists()
        # A new leader does not wait another minute for the first point.
        time.sleep(40)
        cluster.kill()
        cluster.start_node(1)
        wait_until("a point", lambda: cluster.ask("status")["backup"]["points"], seconds=50)
        wait_until("a problem", lambda: "in no backup" in str(stalled.ask("status")["problems"]))
        assert time.monotonic() - begun > 60
        write_file(stalled, mount / "second")
        (disk / "away").rename(folder)
        stalled.make_point()
        assert stalled.ask("status")["problems"] == []
        assert harness.ask(*stalled.backup("verify", url=stalled.address))["inodes"] == 3


def test_scrub_finds_damage_in_the_middle_of_a_segment_at_its_rate(cluster):
    with cluster.mounted() as mount:
        write_file(cluster, mount / "whole")
        flip_a_bit(write_file(cluster, mount / "damaged"))
    assert cluster.ask("fsck --store")["clean"]
    cluster.kill()
    begun = time.monotonic()
    cluster.start_node(1, "--scrub-rate=3M")
    wait_until("the end of a pass", lambda: list(cluster.objects.glob("*/backup/scrub/0")))
    assert time.monotonic() - begun >= 2
    assert "damaged or missing" in str(cluster.ask("status")["problems"])
    assert [file["path"] for file in cluster.ask("fsck --store")["lost_files"]] == ["/damaged"]
