"""An operator's mistakes, and procedures that meet each other, lose nothing."""

import random
import shutil

import harness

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
        cluster.stop()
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
            cluster.make_point()
            ids.append(cluster.ask("status")["cluster"])
        for cluster, own in zip((one, two), ids, strict=True):
            assert harness.ask(*cluster.backup("verify", url=cluster.address))["cluster"] == own
        two.destroy()
        restore = [*two.backup("restore", url=url), "--data", two.data(2)]
        assert two.url in two.program.refusal("choose one with --cluster", *restore)
        two.program.refusal("cluster 7 in .* has no restore point", *restore, "--cluster=7")
        assert two.restore("--cluster", ids[1], url=url)["object_store"] == two.url
