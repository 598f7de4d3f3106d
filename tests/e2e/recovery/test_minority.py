"""`pando cluster recover`: one node continues, and the old ones can do no harm."""

import errno
import itertools
import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import harness
import pytest

from . import disaster

BYTES = random.Random(1).randbytes(3 << 20)
# With three shards, these top directories lie in all of them.
TOPS = [f"top-{number}" for number in range(8)]


@pytest.fixture
def cluster():
    with harness.cluster(shards=3) as started:
        with started.mounted() as mount:
            for top in TOPS:
                (mount / top).mkdir()
                (mount / top / "file").write_bytes(BYTES)
        started.wait_healthy()
        yield started


def data(cluster, node):
    return cluster.folder / f"node-{node}"


def recovery(cluster, node, *others):
    sources = [f"--from={data(cluster, other)}" for other in others]
    return ["cluster", "recover", "--data", data(cluster, node), *sources]


def kill(cluster, *nodes):
    for node in nodes:
        cluster.servers[node].kill()
        disaster.skip_watch(cluster.objects, str(node))


def start_alone(cluster, node):
    cluster.servers = {node: cluster.servers[node]}
    cluster.address = cluster.addresses[node]
    cluster.servers[node].start()
    harness.run("fsck", "--store", cluster.address)


def test_survivor_keeps_everything_and_grows_back_to_three_replicas(cluster):
    with cluster.mount_service() as old:
        (old.point / ".snap/before").mkdir()
        harness.run("quota", "set", old.point / "top-0", "--inodes", 10)
        (old.point / "top-0/charged").touch()
        (old.point / "top-1/file").unlink()
        os.link(old.point / "top-2/file", old.point / "top-3/link")
        cluster.wait_healthy()
        kill(cluster, 1, 2, 3)
        assert harness.ask(*recovery(cluster, 1))["retired_nodes"] == [2, 3]
        start_alone(cluster, 1)
        with pytest.raises(OSError, match=os.strerror(errno.ESHUTDOWN)):
            (old.point / "late").mkdir()
        old.kill()
    cluster.program.refusal("recovered without node 2", *cluster.node_arguments(2))
    cluster.program.refusal("recovered without node 3", *recovery(cluster, 3))

    for node in (4, 5):
        cluster.addresses[node] = cluster.addresses[node - 2]
        cluster.launch_node(node).wait_ready()
    assert [shard.members for shard in cluster.wait_healthy()] == [[1, 4, 5]] * 3
    harness.run("fsck", cluster.address)
    kill(cluster, 1)
    cluster.address = cluster.addresses[4]
    with cluster.mounted() as mount:
        assert (mount / ".snap/before/top-1/file").read_bytes() == BYTES
        assert (mount / "top-3/link").read_bytes() == BYTES
        with suppress(OSError):
            for number in range(20):
                (mount / f"top-0/{number}").touch()
        assert len(os.listdir(mount / "top-0")) == 9


def test_refusals_and_a_dry_run_leave_the_cluster_whole(cluster):
    refusal = cluster.program.refusal
    refusal("in use by another process", *recovery(cluster, 3))
    refusal("not a server's data directory", *recovery(cluster, 9))
    kill(cluster, 3)
    refusal("node [12] still answers", *recovery(cluster, 3))
    kill(cluster, 1, 2)
    refusal("named twice", *recovery(cluster, 3, 3))
    with harness.cluster(nodes=1) as other:
        other.stop()
        refusal("another cluster", *recovery(cluster, 3), "--from", data(other, 1))
        refusal("nothing to recover", *recovery(other, 1))
    assert "would be lost" in harness.run(*recovery(cluster, 3, 2), "--dry-run")
    for server in cluster.servers.values():
        server.start()
    cluster.wait_healthy()
    harness.run("fsck", "--store", cluster.address)


def rename_until_failure(mount, name):
    """Moves a file from shard to shard. Returns the number of confirmed renames."""
    for step in itertools.count():
        old, new = (mount / TOPS[at % len(TOPS)] / f"{name}-{at}" for at in (step, step + 1))
        try:
            old.rename(new)
        except OSError:
            break
    return step


def test_newest_replicas_have_every_confirmed_rename_across_shards(cluster):
    kill(cluster, 3)
    with cluster.mount_service() as mount, ThreadPoolExecutor() as pool:
        for name in "abcd":
            (mount.point / f"top-0/{name}-0").touch()
        movers = {name: pool.submit(rename_until_failure, mount.point, name) for name in "abcd"}
        time.sleep(2)
        for process in (cluster.servers[1], cluster.servers[2], mount):
            process.send(signal.SIGKILL)
        mount.kill()
    kill(cluster, 1, 2)
    shards = harness.ask(*recovery(cluster, 3, 2))["shards"]
    assert [shard["from_node"] for shard in shards] == [2, 2, 2]
    start_alone(cluster, 3)
    with cluster.mounted() as mount:
        for name, mover in movers.items():
            (found,) = mount.glob(f"*/{name}-*")
            assert found.name in (f"{name}-{mover.result()}", f"{name}-{mover.result() + 1}")


def test_shard_from_another_time_is_refused_and_a_missing_one_is_named():
    with harness.cluster("--replicas", 1, nodes=1, shards=2) as cluster:
        cluster.add_node()
        harness.wait_until(
            "one shard on each node",
            lambda: sorted(list(shard.applied) for shard in cluster.shards()) == [[1], [2]],
        )
        cluster.servers[2].stop()
        shutil.copytree(data(cluster, 2), data(cluster, "outdated"))
        cluster.servers[2].start()
        with cluster.mounted() as mount:
            for top in TOPS:
                (mount / top).mkdir()
        kill(cluster, 1, 2)
        cluster.program.refusal("no replica of shard . .* node 2", *recovery(cluster, 1))
        cluster.program.refusal("do not fit together", *recovery(cluster, 1, "outdated"))
        assert harness.ask(*recovery(cluster, 1, 2))["inodes"] == 1 + len(TOPS)
        start_alone(cluster, 1)


def wait_for_a_stop(servers):
    harness.wait_until("a stop", lambda: any("stops serving" in one.output() for one in servers))


@pytest.mark.parametrize("is_reachable", [True, False])
def test_old_majority_that_returns_stops_and_deletes_nothing(cluster, is_reachable):
    old = [cluster.servers[1], cluster.servers[2]]
    for server in old:
        server.pause()
    kill(cluster, 3)
    disaster.skip_watch(cluster.objects)
    try:
        harness.run(*recovery(cluster, 3))
        start_alone(cluster, 3)
        with cluster.mounted() as mount:
            (mount / "new").write_bytes(BYTES)
        if not is_reachable:
            kill(cluster, 3)
        for server in old:
            server.resume()
        if not is_reachable:
            cluster.address = cluster.addresses[1]
            with cluster.mount_service() as stale:
                (stale.point / "top-0/file").unlink()
                wait_for_a_stop(old)
                stale.kill()
        wait_for_a_stop(old)
    finally:
        for server in old:
            server.kill()
    kill(cluster, 3)
    start_alone(cluster, 3)
