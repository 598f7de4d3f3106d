"""An operator's mistakes, and procedures that meet each other, lose nothing."""

import random
import shutil

import harness
import pytest
from harness.waiting import wait_until

from . import disaster

BYTES = random.Random(1).randbytes(3 << 20)


def test_point_from_before_a_move_is_restored_onto_the_present_store():
    with (
        harness.folder() as backups,
        disaster.cluster("--backup-store", f"file://{backups}", "--backup-keep=1d") as cluster,
    ):
        with cluster.mounted() as mount:
            (mount / "file").write_bytes(BYTES)
        point = cluster.make_point()
        moved = shutil.copytree(cluster.objects, cluster.folder / "moved")
        cluster.program.run("cluster", "move-store", f"file://{moved}", cluster.address)
        cluster.make_point()
        cluster.servers.pop(1).stop()
        shutil.rmtree(cluster.objects)
        cluster.url = f"file://{moved}"
        assert cluster.restore("--at", point, url=f"file://{backups}")["lost_files"] == []
        with cluster.mounted() as mount:
            assert (mount / "file").read_bytes() == BYTES
        cluster.program.refusal("without node 1", *cluster.node_arguments(1))


def test_clusters_with_one_token_and_one_backup_store_are_told_apart():
    with (
        harness.folder() as shared,
        disaster.cluster(nodes=0) as one,
        disaster.cluster(nodes=0) as two,
    ):
        url = f"file://{shared}"
        ids = []
        for cluster in (one, two):
            cluster.data(1).mkdir()
            (cluster.data(1) / "TOKEN").write_text("0123456789abcdef" * 2)
            cluster.start_node(1, "--backup-store", url)
            cluster.token.chmod(0o600)
            cluster.make_point()
            ids.append(cluster.ask("status")["cluster"])
        for cluster, own in zip((one, two), ids, strict=True):
            assert harness.ask(*cluster.backup("verify", url=cluster.address))["cluster"] == own
        two.destroy()
        restore = [*two.backup("restore", url=url), "--data", two.data(2)]
        assert two.url in two.program.refusal("choose one with --cluster", *restore)
        two.program.refusal("cluster 7 in .* has no restore point", *restore, "--cluster=7")
        assert two.restore("--cluster", ids[1], url=url)["object_store"] == two.url


@pytest.mark.parametrize("is_behind", [True, False])
def test_recovery_keeps_a_backup_that_is_newer_than_the_survivor(is_behind):
    with disaster.cluster(nodes=3) as cluster:
        cluster.wait_healthy()
        if is_behind:
            cluster.servers[3].stop()
        with cluster.mounted() as mount:
            (mount / "late").write_bytes(BYTES)
        point = cluster.make_point()
        if not is_behind:
            cluster.wait_healthy()
        cluster.kill()
        cluster.skip_watch()
        recovered = harness.ask("cluster", "recover", "--data", cluster.data(3))
        assert recovered["newer_restore_point"] == (point if is_behind else None)
        cluster.servers.clear()
        cluster.start_node(3)
        cluster.make_point()
        assert cluster.ask("status")["backup"]["accepted"] != is_behind
        if is_behind:
            cluster.kill()
            cluster.restore("--at", point)
        with cluster.mounted() as mount:
            assert (mount / "late").read_bytes() == BYTES


def test_what_was_revoked_after_a_point_stays_revoked():
    certificate = "ab" * 16
    with disaster.cluster(shards=2) as cluster:
        kept, stolen = (cluster.ask("s3 key create")["access_key"] for _ in range(2))
        point = cluster.make_point()
        cluster.ask(f"s3 key revoke {stolen}")
        cluster.ask(f"cert revoke {certificate}")
        last = cluster.make_point()
        cluster.destroy()
        later = cluster.restore("--at", point)["revoked_later"]
        assert later == {"certificates": [certificate], "s3_keys": [stolen], "known": True}
        assert [key["access_key"] for key in cluster.ask("s3 key list")] == [kept]
        assert certificate in str(cluster.ask("cert revoked"))
        assert cluster.ask("fsck")["clean"]

        cluster.destroy()
        manifests = sorted(cluster.objects.glob("*/backup/points/*"))
        manifests[cluster.points().index(last)].write_bytes(b"damaged")
        assert not cluster.restore("--at", point)["revoked_later"]["known"]


def test_token_file_that_cannot_open_the_backup_is_a_problem():
    with disaster.cluster() as cluster:
        other = cluster.folder / "other-token"
        other.write_text("f" * 32)
        for file, is_problem in (other, True), (cluster.token, False):
            cluster.stop()
            cluster.start_node(1, "--token-file", file)
            assert ("holds another token" in str(cluster.ask("status")["problems"])) == is_problem


def test_cluster_set_changes_the_backup_and_says_what_that_costs():
    with harness.folder() as backups, disaster.cluster() as cluster:

        def cost(*flags):
            done = cluster.program.attempt("cluster", "set", cluster.address, *flags)
            assert done.returncode == 0, done.stderr
            return done.stderr

        assert cost("--backup-keep=7d", "--scrub-rate=1M") == ""
        assert "older than 2" in cost("--backup-keep=2h")
        cluster.program.refusal("", "cluster", "set", cluster.address, "--backup-store=nowhere")
        assert "former store" in cost(f"--backup-store=file://{backups}")
        point = cluster.make_point()
        assert harness.ask(*cluster.backup("verify", url=f"file://{backups}"))["time"] == point
        shown = cluster.ask("cluster set")
        assert (shown["backup_keep_seconds"], shown["scrub_rate"]) == (7200, 1 << 20)
        assert "all restore points" in cost("--backup-keep=off")


def test_old_configuration_does_not_undo_a_newer_setting():
    def keep_seconds():
        return cluster.ask("cluster set")["backup_keep_seconds"]

    def start(node, keep):
        if node in cluster.servers:
            cluster.servers[node].stop()
        cluster.start_node(node, f"--backup-keep={keep}")

    with disaster.cluster("--backup-keep=off", nodes=3) as cluster:
        cluster.wait_healthy()
        assert keep_seconds() == 0
        start(2, "2h")
        wait_until("a changed key counts", lambda: keep_seconds() == 7200)
        point = cluster.make_point()
        for node in (3, 4):
            start(node, "off")
            output = cluster.servers[node].output
            wait_until("a warning", lambda output=output: "keeps its backup settings" in output())
        assert keep_seconds() == 7200
        assert point in cluster.points()


def test_joining_node_does_not_move_the_backup():
    with harness.folder() as backups, disaster.cluster() as cluster:
        point = cluster.make_point()
        cluster.start_node(2, f"--backup-store=file://{backups}")
        wait_until("a warning", lambda: "keeps its backup settings" in cluster.servers[2].output())
        assert cluster.ask("cluster set")["backup_store"] is None
        assert point in cluster.points()


def test_revocation_starts_a_restore_point():
    with disaster.cluster() as cluster:
        key = cluster.ask("s3 key create")["access_key"]
        for revocation in (f"s3 key revoke {key}", f"cert revoke {'ab' * 16}"):
            point = cluster.make_point()
            cluster.ask(revocation)
            # The next point is due only after a minute.
            wait_until("a new point", lambda point=point: cluster.points()[-1] != point, seconds=30)
