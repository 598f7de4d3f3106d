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
